"""The Makefile and the table of commands in CONTRIBUTING.md agree about root."""

import os
import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
NEEDS = dict(re.findall(r"^\| `make (.+?)` \|.*\| (.+) \|$", (ROOT / "CONTRIBUTING.md").read_text(), re.MULTILINE))


@pytest.mark.parametrize("goals", NEEDS)
def test_without_root(tmp_path, goals):
    """A command that needs root says so in one line before it runs anything. The others begin."""
    (tmp_path / "id").write_text("#!/bin/sh\necho 1000\n")
    (tmp_path / "id").chmod(0o755)
    command, path = ["make", "--dry-run", *goals.split()], f"{tmp_path}:{os.environ['PATH']}"
    done = subprocess.run(command, cwd=ROOT, env={"PATH": path}, capture_output=True, text=True, check=False)
    if "root" in NEEDS[goals]:
        assert (done.returncode, done.stdout) == (2, "")
        assert re.fullmatch(f".*`make {goals}` needs root.*\n", done.stderr)
    else:
        assert done.returncode == 0, done.stderr
