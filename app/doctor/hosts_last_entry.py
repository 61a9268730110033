"""Finds the hosts.toml files with which pulls fail in a registry's outage, although peers have the image.

The mirror resolves an image's name, be it a tag or a digest, only once it knows that the registry has failed. But it
is containerd that talks to the registry. So the file names the mirror a second time, behind the registry:

    [host."https://127.0.0.1:7950"]           the mirror, which serves content
    [host."https://a.test"]                   the registry
    [host."https://127.0.0.1:7950/last/v2"]   the mirror's *last entry*

containerd asks the hosts in order, so a request at the last entry tells the mirror that the registry has failed.
"""

from collections.abc import Collection, Iterator
from pathlib import Path

from app.doctor.diagnosis import Finding
from app.doctor.hosts_file import InspectedFile, read_file_for
from app.doctor.hosts_mirrors import MirrorFinder
from app.hosts.exchange import is_learnable
from app.oci.entry import Entry


def judge_last_entries(certs_dir: Path, finder: MirrorFinder, registries: Collection[str]) -> Iterator[Finding]:
    """Yield those of the `registries` whose file needs a last entry, and has none."""
    affected = {}
    for registry in sorted(registries):
        # The mirror never resolves the tags of some registries, such as those on `localhost`.
        if not is_learnable(registry):
            continue

        file = read_file_for(certs_dir, registry)
        if _needs_last_entry(file, finder) and Entry.LAST not in file.entries:
            affected[registry] = file.path

    if affected:
        what = ", ".join(f"{registry} ({path})" for registry, path in affected.items())
        yield Finding("hosts-single-entry", what, hosts_files=tuple(affected.values()))


def _needs_last_entry(file: InspectedFile, finder: MirrorFinder) -> bool:
    # A last entry is of use only if containerd may ask the mirror for tags.
    resolving_mirrors = finder.find_resolving_mirrors(file)
    if not resolving_mirrors:
        return False

    # If the mirror stands in for the registry as the file's `server`, there is no failure of the registry to notice.
    if file.omits_upstream or file.server in resolving_mirrors:
        return False

    # Bottlerocket, and nodes that download in chunks, can have no entry behind the registry. Their files name the
    # mirror as `…/single/v2`, which tells it that no last entry follows. That is enough if the file has just one host
    # besides the mirror.
    works_without_last_entry = Entry.SINGLE in file.entries and file.route.has_one_host
    return not works_without_last_entry
