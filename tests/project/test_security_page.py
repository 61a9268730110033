"""SECURITY.md names tests that exist, and the calls that the mirror makes."""

import re

import pytest

from tests.project.test_architecture import ROOT

_SECTION = (ROOT / "SECURITY.md").read_text().partition("## Attackers")[2].partition("\n## ")[0]
_CELLS = [line.strip("| ").split("|") for line in _SECTION.splitlines() if line[:1] == "|"]
ROWS = [cells for cells in _CELLS if cells[-1].strip() not in ("Test", "--")]


def test_there_are_rows():
    """The tables are found."""
    assert len(ROWS) > 10


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row[0][:40])
def test_each_protection_names_its_test(row: list[str]):
    """Each row names tests as `file::function`, unless it says that nothing stops the attack."""
    named = re.findall(r"`(tests/\S+\.py)::(test_\w+)`", row[-1])
    assert named or row[1].strip().startswith("**Nothing")
    for file, function in named:
        assert f"\ndef {function}(" in (ROOT / file).read_text()


def test_the_calls_of_containerd():
    """The page lists exactly the calls that the mirror's client of containerd has."""
    made = set(re.findall(r'\.v1\.(\w+/\w+)"', (ROOT / "app/content/containerd/api.py").read_text()))
    section = (ROOT / "SECURITY.md").read_text().partition("## What the mirror asks")[2].partition("\n## ")[0]
    assert set(re.findall(r"`([A-Z]\w+/[A-Z]\w+)`", section)) == made
    assert f"these {len(made)} calls" in section
