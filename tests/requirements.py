"""Reads the project's requirements from setup.cfg and from the lock files."""

import configparser
import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
#: Matches a line such as `requests[socks]==2.32.0 ; python_version …`, and captures the name and the version.
_PIN = re.compile(r"^([a-z0-9-]+)(?:\[[^\]]*\])?==([^\s;\\]+)", re.MULTILINE)


def pins(lock: str) -> dict[str, set[str]]:
    """Return each package's versions in this file of `requirements/`. Platforms can have different ones."""
    found: dict[str, set[str]] = {}
    for name, version in _PIN.findall((ROOT / "requirements" / lock).read_text()):
        found.setdefault(name, set()).add(version)
    return found


def names(requirements: str) -> set[str]:
    """Return the package names in a list of setup.cfg, normalised as in the lock files: `Foo_Bar>=1` is `foo-bar`."""
    matches = [re.match(r"[A-Za-z0-9._-]+", line) for line in requirements.splitlines()]
    written_names = [match[0] for match in matches if match]
    return {re.sub(r"[-_.]+", "-", name).lower() for name in written_names}


def metadata() -> configparser.ConfigParser:
    """Return the content of setup.cfg."""
    parser = configparser.ConfigParser()
    parser.read(ROOT / "setup.cfg")
    return parser
