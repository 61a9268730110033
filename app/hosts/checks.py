"""Writes the directories with which containerd checks whether one host is down. `check_file.py` explains them."""

from pathlib import Path

from app.hosts.atomic import FileSnapshot, FileSystem
from app.hosts.check_file import CHECKS_DIRECTORY, CONTROL_REGISTRY, DEAD_END, RegistryHeaders
from app.hosts.lookup import HOSTS_FILE, read_hosts_files
from app.hosts.registries import DEFAULT
from app.hosts.routes import parse_route

# Only root may read these files, because they have the credentials of the operator's hosts.
_DIRECTORY_MODE = 0o700
_FILE_MODE = 0o600


def write_check_directories(certs_dir: Path, file_system: FileSystem, headers: RegistryHeaders) -> None:
    """Give each host that the hosts.toml files now ask for tags its directory, and delete all others.

    The caller holds the lock of `certs_dir`. Raises `OSError`.
    """
    files_by_label: dict[str, str] = {}
    for name, content in read_hosts_files(certs_dir).items():
        files_by_label |= parse_route(name, content, headers).check_files

    root = certs_dir / CHECKS_DIRECTORY
    file_system.make_directory(root, _DIRECTORY_MODE)
    for label, text in files_by_label.items():
        # A check takes the control registry's file as proof that the host's file is there, so it comes second.
        _write_if_changed(file_system, root / label / DEFAULT / HOSTS_FILE, text)
        _write_if_changed(file_system, root / label / CONTROL_REGISTRY / HOSTS_FILE, f'server = "{DEAD_END}"\n[host]\n')

    for label in file_system.list_names(root):
        if label not in files_by_label:
            file_system.discard_tree(root / label)


def _write_if_changed(file_system: FileSystem, path: Path, text: str) -> None:
    if path.exists() and path.read_bytes() == text.encode():
        return
    file_system.make_directory(path.parent, _DIRECTORY_MODE)
    file_system.replace(path, FileSnapshot.owned_by_us(text.encode(), _FILE_MODE))
