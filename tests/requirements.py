"""Reads the project's requirements from setup.cfg and from the lock files."""

import configparser
import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
_PIN = re.compile(r"^([a-z0-9-]+)(?:\[[^\]]*\])?==([^\s;\\]+)", re.MULTILINE)


def pins(lock: str) -> dict[str, set[str]]:
    """Return the pinned versions of each package. A package can have several, for different platforms."""
    found: dict[str, set[str]] = {}
    for name, version in _PIN.findall((ROOT / "requirements" / lock).read_text()):
        found.setdefault(name, set()).add(version)
    return found


def names(requirements: str) -> set[str]:
    """Return the normalised names in a list of setup.cfg."""
    words = (re.match(r"[A-Za-z0-9._-]+", line) for line in requirements.splitlines())
    return {re.sub(r"[-_.]+", "-", word[0]).lower() for word in words if word}


def metadata() -> configparser.ConfigParser:
    parser = configparser.ConfigParser()
    parser.read(ROOT / "setup.cfg")
    return parser
