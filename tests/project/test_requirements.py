"""The lock files pin the requirements of setup.cfg with hashes, and name no package index."""

import re
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.requirements import metadata, names, pins

ROOT = Path(__file__).parents[2]
LOCKS = sorted(each.name for each in (ROOT / "requirements").iterdir())


@pytest.mark.parametrize("lock", LOCKS)
def test_lock_files_name_no_index(lock):
    """A lock file names no package index, so each machine uses its own."""
    text = (ROOT / "requirements" / lock).read_text()
    assert "://" not in text
    assert "--find-links" not in text


@pytest.mark.parametrize("lock", LOCKS)
def test_every_pin_has_a_hash(lock):
    """Each pin has a hash. pip refuses the whole file if one is missing."""
    entries = re.split(r"\n(?=[a-z0-9])", (ROOT / "requirements" / lock).read_text())
    assert [entry.split()[0] for entry in entries if "--hash=sha256:" not in entry] == []


def test_run_covers_setup_cfg():
    """run.txt pins each run-time requirement of setup.cfg."""
    assert names(metadata()["options"]["install_requires"]) - pins("run.txt").keys() == set()


def test_pins_are_within_the_bounds_of_setup_cfg():
    """Otherwise the image would have a version that `pip install rykte` refuses."""
    requirements = map(Requirement, metadata()["options"]["install_requires"].strip().splitlines())
    pinned = pins("run.txt")

    outside = [
        f"{requirement.name}=={version}"
        for requirement in requirements
        for version in pinned[canonicalize_name(requirement.name)]
        if version not in requirement.specifier
    ]

    assert outside == []


def test_test_covers_setup_cfg():
    """test.txt pins each requirement of the extra `test`."""
    assert names(metadata()["options.extras_require"]["test"]) - pins("test.txt").keys() == set()


def test_tests_use_the_same_versions_as_users():
    """The tests use the same versions as users."""
    test = pins("test.txt")
    assert {name: test.get(name) for name in pins("run.txt")} == pins("run.txt")
