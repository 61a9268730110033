"""Builds the image for the other architecture, twice and without a cache."""

from pathlib import Path

import pytest

from lab.built_image import PYTHON_VERSION, build_image
from lab.nodes.command import run

_MACHINES = {"amd64": 62, "arm64": 183}  # the field e_machine in the head of an ELF file
_TRIPLETS = {"amd64": "x86_64-linux-gnu", "arm64": "aarch64-linux-gnu"}


@pytest.mark.timeout(1800)  # each build takes about two minutes of CPU time
def test_other_architecture_twice(tmp_path: Path) -> None:
    """All programs and libraries have the right architecture, and a second build has the same digest."""
    own = run("dpkg", "--print-architecture").strip()
    other = "amd64" if own == "arm64" else "arm64"
    image = build_image(tmp_path, other, tmp_path / "once")
    assert image.config["architecture"] == other
    entries = image.entries()
    programs = [name for name, entry in entries.items() if entry.isfile() and (".so" in name or "bin/python" in name)]
    heads = {name: image.content(name)[:20] for name in programs if name.endswith(f"{_TRIPLETS[other]}.so")}
    heads["python"] = image.content(f"usr/bin/python{PYTHON_VERSION}")[:20]
    assert len(heads) > 20
    assert {int.from_bytes(head[18:20], "little") for head in heads.values()} == {_MACHINES[other]}
    assert [name for name in entries if _TRIPLETS[own] in name] == []
    assert build_image(tmp_path, other, tmp_path / "again").descriptor["digest"] == image.descriptor["digest"]
