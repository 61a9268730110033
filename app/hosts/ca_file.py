"""The *CA file*: the public certificates by which containerd verifies a mirror that has a key.

Each entry of that mirror names the file. **If it is missing or empty, containerd fails each pull of that hosts.toml**,
instead of asking the next host. The node then can't even pull Rykte's image. So the file is on the disk before any
block names it, and it is never deleted, not even by `rykte mirror remove`: containerd reads it a moment after the
hosts.toml, and the operator may bring back a copy of a hosts.toml at any time.

A file with the wrong certificates does less harm, since containerd then goes on to the next host.
"""

from pathlib import Path

from app.hosts.atomic import FileSnapshot, FileSystem

#: Its name in the certs directory. It has no leading dot, so that `cp -r certs.d/*` includes it. It must not end in
#: `.crt`, because containerd and Docker would trust such a file for a registry if it were copied into its directory.
CA_FILE = "rykte-ca.pem"
#: How a hosts.toml names it. A relative path still works if the certs directory moves, or has another path in a pod.
#: containerd drops the `..` with the directory's name before it, so this also works in a directory that is a link.
CA_OPTION = f"../{CA_FILE}"
_MODE = 0o644


def write_ca_file(certs_dir: Path, certificates: str, file_system: FileSystem) -> bool:
    """Put the file in place and flush it. Returns False if it was right already. Raises `OSError`."""
    path = certs_dir / CA_FILE
    current = file_system.snapshot(path)
    if current and current.content == certificates.encode():
        return False

    file_system.replace(path, FileSnapshot.owned_by_us(certificates.encode(), _MODE))
    return True


def discard_unfinished_ca_file(certs_dir: Path, file_system: FileSystem) -> None:
    """Delete what a crash or a full disk has left of `write_ca_file`."""
    file_system.discard(file_system.temporary_path(certs_dir / CA_FILE))
