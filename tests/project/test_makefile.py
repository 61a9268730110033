"""The Makefile, the workflows and CONTRIBUTING.md agree about root and about the periodic jobs."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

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


@pytest.mark.parametrize("workflow", ["nightly", "release"])
def test_workflows_run_all_periodic_jobs(workflow):
    """The nightly run and a release need each job of the Makefile, and CONTRIBUTING.md explains each."""
    (jobs,) = map(str.split, re.findall(r"^PERIODIC := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE))
    steps = yaml.safe_load((ROOT / f".github/workflows/{workflow}.yml").read_text())["jobs"]
    assert steps["periodic"]["strategy"]["matrix"]["job"] == jobs
    assert re.findall(r"^\| `(\w+)` \|", (ROOT / "CONTRIBUTING.md").read_text(), re.MULTILINE) == jobs
