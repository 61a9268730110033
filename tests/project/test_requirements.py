"""The lock files in requirements/ *pin* each package: they give its exact version and its hashes.

`make lock` makes them from setup.cfg, so run that if a test fails after you have changed a requirement there. run.txt
has what users install, and test.txt adds what the tests need. `pins` returns a file's versions by package.
"""

import re
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.requirements import metadata, names, pins

ROOT = Path(__file__).parents[2]
LOCK_FILES = sorted(file.name for file in (ROOT / "requirements").iterdir())
FILES_WITH_COMMANDS = ["Makefile", "*.md", "docs/**/*.md", ".github/workflows/*.yml", "image/*.sh", "lab/setup/*.sh"]


@pytest.mark.parametrize("lock", LOCK_FILES)
def test_a_lock_file_names_no_package_index(lock):
    """Each machine must be free to use its own index."""
    text = (ROOT / "requirements" / lock).read_text()

    assert "://" not in text
    assert "--find-links" not in text


@pytest.mark.parametrize("lock", LOCK_FILES)
def test_every_pin_has_a_hash(lock):
    """pip refuses the whole file if one hash is missing."""
    text = (ROOT / "requirements" / lock).read_text()
    entries = re.split(r"\n(?=[a-z0-9])", text)  # an entry's further lines are indented

    assert [entry.split()[0] for entry in entries if "--hash=sha256:" not in entry] == []


def test_each_command_that_installs_a_lock_file_has_no_deps():
    """Otherwise, it fails on the day that a dependency has a new release.

    Debian 12's pip overlooks the pin of a package if another asks for it with extras, as in `httpx2[ws]`. It takes the
    newest release, and then refuses it for having no hash (pypa/pip#9644). A lock file lists all packages anyway.
    """
    files = [file for pattern in FILES_WITH_COMMANDS for file in ROOT.glob(pattern)]
    commands = [command for file in files for command in re.findall(r"install .*--require-hashes.*", file.read_text())]

    assert commands
    assert [command for command in commands if "--no-deps" not in command] == []


def test_each_requirement_of_the_program_is_pinned():
    required = names(metadata()["options"]["install_requires"])

    assert required - pins("run.txt").keys() == set()


def test_pins_are_within_the_bounds_of_setup_cfg():
    """The image must not have a version that `pip install rykte` refuses."""
    requirements = map(Requirement, metadata()["options"]["install_requires"].strip().splitlines())
    pinned = pins("run.txt")

    outside = [
        f"{requirement.name}=={version}"
        for requirement in requirements
        for version in pinned[canonicalize_name(requirement.name)]
        if version not in requirement.specifier
    ]

    assert outside == []


def test_each_requirement_of_the_tests_is_pinned():
    required = names(metadata()["options.extras_require"]["test"])

    assert required - pins("test.txt").keys() == set()


def test_tests_use_the_same_versions_as_users():
    pins_of_users = pins("run.txt")
    pins_of_tests = pins("test.txt")

    assert {name: pins_of_tests.get(name) for name in pins_of_users} == pins_of_users
