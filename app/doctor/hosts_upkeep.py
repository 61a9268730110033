"""Finds out whether the work of `rykte mirror add` is complete and up to date.

containerd looks up a registry's settings in the directories of its `config_path`, here `certs.d:more.d`. It takes the
first match: the registry's own subdirectory, or else `_default`. `mirror add` inserts the mirror into each hosts.toml
of the first directory, and creates the files that are missing. But a new file can *hide* settings of the operator:

    certs.d/                   the `certs_dir`
        a.test/ca.crt
        a.test/hosts.toml      hides ca.crt: beside a hosts.toml, only the certificates that it names count
        _default/hosts.toml    hides more.d/b.test, because it matches b.test first
    more.d/                    one of the `later_dirs`
        b.test/hosts.toml

So the command names `ca.crt` in its file, and copies the settings of `b.test` to `certs.d`. Two faults remain:

- `hosts-left`: the command can't tell what a registry's settings are. It has left them untouched, so that registry has
  no mirror.
- `hosts-outdated`: the operator has added or removed a certificate, or added a directory, since the command ran. It
  must run again.
"""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from app.doctor.diagnosis import Finding
from app.doctor.hosts_file import InspectedFile, read_hosts_file
from app.doctor.node import InspectedNode
from app.hosts.lookup import HOSTS_FILE, certificate_files, find_dangling_link, hosts_file
from app.hosts.registries import DEFAULT, Registry
from app.hosts.schema import certificate_options, find_ambiguity
from app.oci.key import canonical_registry


def judge_upkeep(
    certs_dir: Path,
    files: Sequence[InspectedFile],
    later_dirs: Sequence[Path],
    node: InspectedNode | None,
    *,
    in_pod: bool,
) -> Iterator[Finding]:
    """Yield the faults among the `files` of `certs_dir`, and in the `later_dirs`."""
    mirrored_registries = node.mirrored_registries if node else ()

    for file in files:
        if not file.is_edited_by_mirror_add:
            yield from _judge_unedited_file(file, mirrored_registries)
        elif _can_be_outdated(file):
            yield from _judge_created_file(file, later_dirs)

    # A `_default` matches each registry, so with one in `certs_dir`, containerd never gets to the later directories.
    if (certs_dir / DEFAULT).exists():
        return

    for later_dir in later_dirs:
        if in_pod and not later_dir.exists():
            yield Finding("hosts-left", f"{later_dir} is in containerd's config_path, and is not mounted")
        for directory in sorted(later_dir.glob("*")):
            yield from _judge_unedited_file(read_hosts_file(directory / HOSTS_FILE), mirrored_registries)


# -- Files without the mirror: `hosts-left` --


def _judge_unedited_file(file: InspectedFile, mirrored_registries: Collection[str]) -> Iterator[Finding]:
    """Yield the reason why `mirror add` can't insert the mirror into this file, if there is one."""
    registry = _registry_needing_a_mirror(file, mirrored_registries)
    if registry is None:
        return

    # A link may lead to a place that the node has, but that is not mounted in our pod.
    link = find_dangling_link(file.path.parent)
    if link is not None:
        yield Finding("hosts-left", f"{link} is a link to {link.readlink()}, which can't be seen here")
        return

    # Some files mean different things to different versions of containerd, so no edit is right for all of them.
    reason = find_ambiguity(file.document, registry)
    if reason is not None:
        yield Finding("hosts-left", f"{file.path}: {reason}")


def _registry_needing_a_mirror(file: InspectedFile, mirrored_registries: Collection[str]) -> Registry | None:
    """Return the file's registry, unless the directory's name is no registry, or `--mirrored-registry` omits it."""
    if file.is_default:
        return Registry(DEFAULT, server=None)

    registry = Registry.of_directory(file.directory_name)
    if registry is None:
        return None
    if mirrored_registries and canonical_registry(registry.host) not in mirrored_registries:
        return None
    return registry


# -- Files that `mirror add` has created: `hosts-outdated` --


def _can_be_outdated(file: InspectedFile) -> bool:
    # A file of the operator hid the same things before `mirror add` edited it.
    if not file.is_created_by_mirror_add:
        return False

    # In an air gap, containerd asks only the mirror, so the settings for the registry don't matter.
    return not file.omits_upstream


def _judge_created_file(file: InspectedFile, later_dirs: Sequence[Path]) -> Iterator[Finding]:
    """Yield what has changed around a file since `mirror add` has created it."""
    directory = file.path.parent
    with suppress(OSError):  # a directory can't be listed
        present_options = certificate_options(certificate_files(directory))
        yield from _judge_certificates(file, present_names=_certificate_names(present_options))

        # `mirror add` creates no certificates. If `_default` has some, the directory is the operator's, and would hide
        # the later ones even without the hosts.toml.
        if file.is_default and not present_options:
            for hidden in _find_hidden_directories(file, later_dirs):
                yield Finding("hosts-outdated", f"{directory} hides {hidden}", hosts_files=(file.path,))


def _judge_certificates(file: InspectedFile, present_names: set[str]) -> Iterator[Finding]:
    """Compare the certificates and keys that the file names with those that are present in its directory."""
    listed_names = _certificate_names(file.document)

    for name in sorted(present_names - listed_names):
        yield Finding("hosts-outdated", f"{file.path} does not name {name}", hosts_files=(file.path,))

    # An absolute path may be outside of what our pod mounts, so we look only for the relative ones.
    for name in sorted(listed_names):
        path = os.path.normpath(file.path.parent / name)
        if not Path(name).is_absolute() and not os.path.lexists(path):
            yield Finding("hosts-outdated", f"{file.path} names {name}, which is missing", hosts_files=(file.path,))


def _find_hidden_directories(default_file: InspectedFile, later_dirs: Sequence[Path]) -> Iterator[Path]:
    """Yield the registries' directories in `later_dirs` that containerd would use without `default_file`."""
    certs_dir = default_file.path.parent.parent
    for later_dir in later_dirs:
        if not later_dir.is_dir():
            continue

        for directory in sorted(later_dir.iterdir()):
            registry = Registry.of_directory(directory.name)
            if registry is None or not directory.is_dir():
                continue

            # If `mirror add` has copied the directory to `certs_dir`, containerd uses that copy, and not `_default`.
            if hosts_file(certs_dir, registry) == default_file.path:
                yield directory

        # containerd would stop at this `_default` of the operator, so `default_file` hides nothing behind it.
        if (later_dir / DEFAULT).exists():
            return


def _certificate_names(options: Mapping[str, Any]) -> set[str]:
    """Return the paths of all certificates and keys in the options `ca` and `client` of a hosts.toml."""
    return _flatten_paths(options.get("ca", [])) | _flatten_paths(options.get("client", []))


def _flatten_paths(value: str | Sequence[Any]) -> set[str]:
    """Return the paths in a value such as `"ca.crt"`, `["a.crt", "b.crt"]` or `[["client.cert", "client.key"]]`."""
    if isinstance(value, str):
        return {value}
    return {path for item in value for path in _flatten_paths(item)}
