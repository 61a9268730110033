"""The Makefile, the workflows and CONTRIBUTING.md agree about what each command needs, and about the periodic jobs."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
NEEDS = dict(re.findall(r"^\| `make (.+?)` \|.*\| (.+) \|$", (ROOT / "CONTRIBUTING.md").read_text(), re.MULTILINE))
#: Root without the right to mount. `grep` finds that the machine has Debian and IPv6.
PLAIN_CONTAINER = {"id": "echo 0", "unshare": "exit 1", "uname": "echo Linux x86_64", "grep": "true"}


def run_with(directory: Path, programs: dict[str, str], *command: str) -> subprocess.CompletedProcess[str]:
    """Run a command on a machine whose `programs` are these lines of shell."""
    for name, line in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{line}\n")
        (directory / name).chmod(0o755)
    environment = {"PATH": f"{directory}:{os.environ['PATH']}"}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("goals", NEEDS)
def test_without_root(tmp_path, goals):
    """A command that needs root says so in one line before it runs anything. The others begin."""
    done = run_with(tmp_path, {"id": "echo 1000"}, "make", "--dry-run", *goals.split())
    if "root" in NEEDS[goals]:
        assert (done.returncode, done.stdout) == (2, "")
        assert re.fullmatch(f".*`make {goals}` needs root.*\n", done.stderr)
    else:
        assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("status", [0, 2])
@pytest.mark.parametrize(
    ("machine", "parts", "left_out"),
    [
        ({}, "unit lint docs chart workflows ipv6", ["pulls"]),
        ({"id": "echo 1000", "unshare": "true"}, "unit lint docs chart workflows ipv6", ["pulls"]),
        ({"uname": "echo Linux aarch64"}, "unit lint docs ipv6", ["pulls", "chart", "workflows"]),
        ({"grep": "false"}, "unit lint docs workflows", ["pulls", "chart", "ipv6"]),
    ],
)
def test_parts_that_are_left_out(tmp_path, machine, parts, left_out, status):
    """`make test` has the result of the parts that can run, and its last lines name the others."""
    programs = PLAIN_CONTAINER | machine | {"submake": f'echo "$2"; exit {status}'}
    done = run_with(tmp_path, programs, "make", "test", "SUBMAKE=submake")
    lines = done.stdout.splitlines()
    assert (done.returncode, lines[0]) == (status, f"PARTS={parts}")
    assert re.findall(r"left out: (\w+), which needs \w", "".join(lines[-len(left_out) - 1 :])) == left_out
    assert lines[-1].startswith("left to `make test ALL=1`: the slow tests")


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("make test", ["quick", "containerd-2-debian"]),
        ("make test ALL=1", ["containerd-2.3"]),
        ("env RYKTE_TEST_QUICK=1 RYKTE_TEST_CONTAINERD2=/bin/other .ci/run", ["containerd-2.3"]),
    ],
)
def test_quick_or_complete(tmp_path, command, expected):
    """Only plain `make test` leaves out tests and takes Debian's containerd. The presubmit ends if a part fails."""
    submake = 'echo "${RYKTE_TEST_QUICK:+quick}"; MAKEFLAGS= make --dry-run setup-pulls; exit 1'
    machine = {"unshare": "true", "awk": "echo ffffffff", "submake": submake}
    done = run_with(tmp_path, PLAIN_CONTAINER | machine, "env", "MAKEFLAGS=SUBMAKE=submake", *command.split())
    assert re.findall(r"^(?:lab/setup/programs.sh )?(quick|containerd\S*)$", done.stdout, re.MULTILINE) == expected
    assert done.returncode == 2


@pytest.mark.parametrize("command", [".ci/run", "make demo", "make integration", "make periodic"])
def test_in_a_plain_container(tmp_path, command):
    """The presubmit, and other commands that need the lab, fail with the reason before they run a test."""
    done = run_with(tmp_path, PLAIN_CONTAINER, "env", "MAKEFLAGS=SUBMAKE=echo", *command.split())
    assert done.returncode == 2
    assert "needs root with CAP_SYS_ADMIN" in done.stdout + done.stderr
    assert "passed" not in done.stdout


def test_the_longest_targets_start_first(tmp_path):
    """Each target runs once, the known long ones before the others, and a failure is the suite's result."""
    targets = ["lint", "chart", "tests/integration/test_pull.py@containerd-1.7", "docs", "tests/fuzz"]
    done = run_with(tmp_path, {"make": 'echo "$@"; exit 2'}, "lab/setup/side_by_side.sh", "--jobs=3", *targets)
    words = done.stdout.split()
    assert words[-5:] == ["tests/fuzz", "chart", "tests/integration/test_pull.py@containerd-1.7", "lint", "docs"]
    assert all(word.startswith("--") for word in words[:-5])
    assert "--jobs=3" in words
    assert done.returncode == 2


def test_a_failed_job_stops_no_other(tmp_path):
    """`make periodic` runs all its jobs, and fails if any of them has failed."""
    make = 'case "$*" in *periodic-serf) exit 2;; esac'
    done = run_with(tmp_path, {"make": make}, "lab/setup/periodic.sh", "serf", "stress")
    assert re.findall(r"^job (\w+): (\w+)", done.stdout, re.MULTILINE) == [("serf", "FAILED"), ("stress", "passed")]
    assert done.returncode == 1


@pytest.mark.parametrize("workflow", ["nightly", "release"])
def test_workflows_run_all_periodic_jobs(workflow):
    """The nightly run and a release need each job of the Makefile, and CONTRIBUTING.md explains each."""
    (jobs,) = map(str.split, re.findall(r"^PERIODIC := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE))
    steps = yaml.safe_load((ROOT / f".github/workflows/{workflow}.yml").read_text())["jobs"]
    assert steps["periodic"]["strategy"]["matrix"]["job"] == jobs
    assert re.findall(r"^\| `(\w+)` \|", (ROOT / "CONTRIBUTING.md").read_text(), re.MULTILINE) == jobs
