"""Reads the *golden* files: messages that were recorded from other programs, such as Serf, and are known to be right.

README.md lists the origin of each file.
"""

from pathlib import Path

_FOLDER = Path(__file__).parent


def golden(name: str) -> bytes:
    """Return the bytes of `<name>.hex`, a path below this folder."""
    return bytes.fromhex("".join((_FOLDER / f"{name}.hex").read_text().split()))


def golden_names(prefix: str) -> list[str]:
    """Return the names of all files with this folder and prefix, such as `serf-0.9.4/datagram`."""
    return sorted(str(path.relative_to(_FOLDER).with_suffix("")) for path in _FOLDER.glob(f"{prefix}*.hex"))


def golden_text(path: str) -> str:
    """Return the text of a file below this folder."""
    return (_FOLDER / path).read_text()
