"""A property test of the whole package: whatever an operator does to the files, Rykte leaves no trace of itself.

`rykte mirror add` edits containerd's hosts.toml files, of which there is one in each registry's directory, and one in
`_default` for all other registries. `mirror remove` undoes that. In between, the operator may edit the same files.

A *history* is a random sequence of such edits and commands, for example: write a file, add, append a line, remove. The
test applies it to one certs directory. A second one, the *control*, gets only the edits, and so shows what would be
there without Rykte. After `remove`, both must be equal. After `add`, the settings must be those of a first install on
a copy of the control.
"""

import shutil
import tomllib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from hypothesis import example, given
from hypothesis import strategies as st

from app.access.access import bearer_header
from app.hosts.files import HostsFiles
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from tests.app.hosts.certs_dir import FileSystemWithoutFsync

#: Rykte has *learned* that the node pulls from this registry. So `mirror add` creates a directory for it, with the
#: settings of `_default`.
LEARNED_REGISTRY = "learned.test"
FILE_WITH_CACHE = (
    b'# ticket 12\nserver = "https://old.test"\n\n# our cache\n[host."https://cache.test"]\n  ca = "ca.pem"\n'
)
#: Matches each registry's file, as a shell script's `*/hosts.toml` does, and so none in our hidden directories.
ALL_FILES = "[!.]*/hosts.toml"


# -- what an operator does. All functions have the same parameters, and some ignore a few. --


def write_file(certs: Path, directory: str, text: bytes) -> None:
    (certs / directory).mkdir(exist_ok=True)
    (certs / directory / "hosts.toml").write_bytes(text)


def write_private_file(certs: Path, directory: str, text: bytes) -> None:
    write_file(certs, directory, text)
    (certs / directory / "hosts.toml").chmod(0o600)


def append_to_file(certs: Path, directory: str, text: bytes) -> None:
    # If `_default` and a learned file get the very same text, Rykte assumes that a script has appended it to all files,
    # and does not count the learned file as the operator's. The comment makes each file's text different.
    unique_text = text + f"# for {directory}\n".encode()
    (certs / directory).mkdir(exist_ok=True)
    with (certs / directory / "hosts.toml").open("ab") as file:
        file.write(unique_text)


def append_to_all_files(certs: Path, _directory: str, text: bytes) -> None:
    # `mirror add` has created a `_default`, to which the loop below appends. The control needs one to get the text too.
    (certs / "_default").mkdir(exist_ok=True)
    (certs / "_default/hosts.toml").touch()
    for path in certs.glob(ALL_FILES):
        with path.open("ab") as file:
            file.write(text)


def rename_hosts_in_all_files(certs: Path, _directory: str, _text: bytes) -> None:
    for path in certs.glob(ALL_FILES):
        path.write_bytes(path.read_bytes().replace(b"cache.test", b"new.cache.test").replace(b"old.test", b"b.test"))


def delete_directory(certs: Path, directory: str, _text: bytes) -> None:
    shutil.rmtree(certs / directory, ignore_errors=True)


def add_certificate(certs: Path, directory: str, text: bytes) -> None:
    (certs / directory).mkdir(exist_ok=True)
    (certs / directory / "ca.crt").write_bytes(text)


# -- the steps of a history --


class Edit(NamedTuple):
    action: Callable[[Path, str, bytes], None]
    directory: str
    text: bytes


class Add(NamedTuple):
    """A run of `mirror add`."""

    mirrors: Mirrors


class Remove:
    """A run of `mirror remove`."""


#: The node is known to have containerd 2, for which `mirror add` refuses fewer of the operator's files.
MIRRORS = Mirrors(("http://127.0.0.1:7950",), token=bearer_header(b"key"), is_surely_2=True)
ADD = Add(MIRRORS)
#: With `--no-upstream`, the files name nothing but the mirror, so the operator's hosts have to be disabled in them.
ADD_AIR_GAP = Add(replace(MIRRORS, upstream=False))

ANY_COMMAND = st.sampled_from([ADD, ADD, ADD, ADD_AIR_GAP, Remove()])  # the usual command is the most likely
ANY_EDIT = st.builds(
    Edit,
    action=st.sampled_from(
        [write_file, append_to_file, rename_hosts_in_all_files, delete_directory, add_certificate, write_private_file]
    ),
    directory=st.sampled_from(["_default", "a.test", "b.test:1", LEARNED_REGISTRY]),
    text=st.sampled_from(
        [
            FILE_WITH_CACHE,
            b"# a comment\n",
            b"skip_verify = true\n",
            b'[host."https://a.test"]\r\ncapabilities = ["pull"]\r\n',
            b'[host."https://learned.test"]\nskip_verify = true\n',
            b'[host]\n"https://dotted.test".ca = "x"\n',
            b"not TOML\n",
        ]
    ),
)


# -- the checks --


def _install(certs: Path, mirrors: Mirrors) -> None:
    files = HostsFiles(certs, FileSystemWithoutFsync())
    files.add([Registry.parse("_default")], mirrors, replace=True, learned=[LEARNED_REGISTRY])


def _settings_by_directory(certs: Path) -> dict[str, object]:
    """Return what containerd reads in each directory: the settings and the hosts' order. None means no valid file."""
    found: dict[str, object] = {}
    for directory in certs.glob("[!.]*"):
        try:
            settings = tomllib.loads((directory / "hosts.toml").read_text())
            found[directory.name] = settings, list(settings.get("host", ()))
        except FileNotFoundError, ValueError:
            found[directory.name] = None
    return found


def _contents_by_path(certs: Path) -> dict[Path, bytes | None]:
    return {path.relative_to(certs): path.read_bytes() if path.is_file() else None for path in certs.rglob("*")}


def _add_and_compare_with_fresh_install(certs: Path, control: Path, mirrors: Mirrors) -> None:
    fresh = control.with_name("fresh")
    shutil.copytree(control, fresh)

    _install(certs, mirrors)
    _install(fresh, mirrors)

    assert _settings_by_directory(certs) == _settings_by_directory(fresh)
    shutil.rmtree(fresh)


def _remove_and_compare(certs: Path, control: Path) -> None:
    changes = HostsFiles(certs, FileSystemWithoutFsync()).remove()

    assert [change.message for change in changes if change.message] == []  # no warnings or errors
    assert _contents_by_path(certs) == _contents_by_path(control)  # so no token is left


def _assert_no_wider_modes(certs: Path, control: Path) -> None:
    for path in _contents_by_path(control):
        extra_bits = (certs / path).stat().st_mode & ~(control / path).stat().st_mode
        assert not extra_bits, f"{path} has a wider mode"


@given(st.lists(ANY_EDIT | ANY_COMMAND, min_size=6, max_size=20))
# The examples cover a script that appends to every hosts.toml, including those that Rykte has created.
@example(
    [
        Edit(write_file, "_default", FILE_WITH_CACHE),
        ADD,
        Edit(append_to_all_files, "", b'[host."https://more.test"]\n'),
        ADD,
    ]
)
@example([ADD, Edit(append_to_all_files, "", b"skip_verify = true\n")])
def test_add_equals_a_fresh_install_and_remove_leaves_no_trace(history: list[Edit | Add | Remove]) -> None:
    with TemporaryDirectory() as home:
        certs = Path(home, "certs")
        control = Path(home, "control")
        certs.mkdir()
        control.mkdir()

        for step in [*history, Remove()]:
            match step:
                case Edit(action, directory, text):
                    action(certs, directory, text)
                    action(control, directory, text)
                case Add(mirrors):
                    _add_and_compare_with_fresh_install(certs, control, mirrors)
                case Remove():
                    _remove_and_compare(certs, control)
            _assert_no_wider_modes(certs, control)
