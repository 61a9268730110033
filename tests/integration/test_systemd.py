"""systemd accepts `examples/rykte.service`, which runs Rykte without Kubernetes, and rates it as hardened."""

import subprocess
import sys
from pathlib import Path

import pytest

UNIT = Path(__file__).parents[2] / "examples/rykte.service"


@pytest.fixture
def unit(tmp_path: Path) -> Path:
    """The unit with the path of this installation, since systemd checks that the program exists."""
    path = tmp_path / UNIT.name
    path.write_text(UNIT.read_text().replace("/opt/rykte", sys.prefix))
    return path


def analyze(*words: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["systemd-analyze", *words], capture_output=True, text=True, check=False)


def test_the_unit_is_valid(unit: Path) -> None:
    """`systemd-analyze verify` says nothing about the unit. An unknown setting would only cause a warning."""
    done = analyze("verify", "--recursive-errors=no", unit)
    assert done.returncode == 0, done.stderr
    assert unit.name not in done.stdout + done.stderr


def test_the_unit_is_hardened(unit: Path) -> None:
    """systemd rates a unit's exposure from 0 to 10, and gives 9.6 without hardening. `--threshold=25` allows 2.5."""
    done = analyze("security", "--offline=true", "--threshold=25", unit)
    assert done.returncode == 0, done.stdout + done.stderr
