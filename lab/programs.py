"""Returns the paths of the programs that `lab/setup/programs.sh` gets."""

import os
from pathlib import Path


def directory(name: str) -> Path:
    """Return the directory of a program's binaries. It may be missing."""
    cache = Path(os.environ.get("RYKTE_CACHE") or Path.home() / ".cache/rykte")
    return cache / "programs" / name / "bin"


def program(name: str, binary: str = "") -> Path:
    """Return the path of a program, or of another `binary` of its package. Raises `RuntimeError` if it is missing."""
    path = directory(name) / (binary or name)
    if not path.exists():
        raise RuntimeError(f"{path} is missing: run `lab/setup/programs.sh {name}`")
    return path
