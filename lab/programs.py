"""Returns the paths of the programs that `lab/setup/programs.sh` gets."""

import os
from pathlib import Path


def cache() -> Path:
    """Return the directory in which the programs and the image's layers are kept."""
    return Path(os.environ.get("RYKTE_CACHE") or Path.home() / ".cache/rykte")


def directory(name: str) -> Path:
    """Return the directory of a program's binaries. It may be missing."""
    return cache() / "programs" / name / "bin"


def program(name: str, binary: str = "") -> Path:
    """Return the path of a program, or of another `binary` of its package. Raises `RuntimeError` if it is missing."""
    path = directory(name) / (binary or name)
    if not path.exists():
        raise RuntimeError(f"{path} is missing: run `lab/setup/programs.sh {name}`")
    return path
