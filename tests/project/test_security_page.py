"""SECURITY.md and decision 11 name tests that exist, and SECURITY.md the calls that the mirror makes."""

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
    source = "".join(path.read_text() for path in ROOT.glob("app/content/containerd/*.py"))
    made = set(re.findall(r'\.v1\.(\w+/\w+)"', source))
    section = (ROOT / "SECURITY.md").read_text().partition("## What the mirror asks")[2].partition("\n## ")[0]
    assert set(re.findall(r"`([A-Z]\w+/[A-Z]\w+)`", section)) == made
    assert f"these {len(made)} calls" in section


def test_the_tests_of_undocumented_behaviour():
    """Each row of decision 11's table names tests that exist, and that run with a real containerd."""
    rows = re.findall(r"^\|.*", (ROOT / "docs/decisions/0011-tags.md").read_text(), re.MULTILINE)[2:]
    files = [*ROOT.glob("tests/integration/test_*.py"), *ROOT.glob("tests/versions/test_*.py")]
    tests = {name for file in files for name in re.findall(r"def (test_\w+)", file.read_text())}
    assert rows
    for row in rows:
        named = set(re.findall(r"`(test_\w+)`", row))
        assert named, row
        assert named <= tests
