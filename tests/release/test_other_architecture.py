"""Builds the image for the architecture that this machine does not have, twice and without a cache."""

from pathlib import Path

import pytest

from lab.built_image import PYTHON_VERSION, BuiltImage, build_image
from lab.nodes.command import run

pytestmark = pytest.mark.timeout(1800)  # each build takes about two minutes of CPU time

#: The values of the field `e_machine` in the header of a program or library, which says what CPU it needs.
ELF_MACHINES = {"amd64": 62, "arm64": 183}
#: How Debian's directories of libraries, and Python's compiled modules, name an architecture.
TRIPLETS = {"amd64": "x86_64-linux-gnu", "arm64": "aarch64-linux-gnu"}


def elf_machine_of(binary: bytes) -> int:
    return int.from_bytes(binary[18:20], "little")


def build_without_cache(directory: Path, architecture: str) -> BuiltImage:
    return build_image(directory, architecture, cache=directory / "empty-cache")


@pytest.fixture(scope="module")
def own_architecture() -> str:
    return run("dpkg", "--print-architecture").strip()


@pytest.fixture(scope="module")
def other_architecture(own_architecture: str) -> str:
    return "amd64" if own_architecture == "arm64" else "arm64"


@pytest.fixture(scope="module")
def image(other_architecture: str, tmp_path_factory: pytest.TempPathFactory) -> BuiltImage:
    return build_without_cache(tmp_path_factory.mktemp("first-build"), other_architecture)


def test_python_and_its_compiled_modules_have_the_images_architecture(
    image: BuiltImage, other_architecture: str
) -> None:
    suffix = f"{TRIPLETS[other_architecture]}.so"
    compiled_modules = [name for name, entry in image.entries().items() if entry.isfile() and name.endswith(suffix)]
    binaries = [*compiled_modules, f"usr/bin/python{PYTHON_VERSION}"]
    assert len(binaries) > 20, "the search has missed most modules"

    assert image.config["architecture"] == other_architecture
    assert {elf_machine_of(image.content(name)) for name in binaries} == {ELF_MACHINES[other_architecture]}


def test_no_file_of_the_machines_architecture_gets_into_the_image(image: BuiltImage, own_architecture: str) -> None:
    assert [name for name in image.entries() if TRIPLETS[own_architecture] in name] == []


def test_a_second_build_has_the_same_digest(image: BuiltImage, other_architecture: str, tmp_path: Path) -> None:
    second_image = build_without_cache(tmp_path, other_architecture)

    assert second_image.descriptor["digest"] == image.descriptor["digest"]
