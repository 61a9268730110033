"""The Makefile, its scripts, the workflows and CONTRIBUTING.md agree about what each command needs and runs.

The Makefile examines the machine with programs such as `id` and `uname`. The tests pretend to be on another machine by
putting *stubs* of these programs first in the PATH. A stub for `$(SUBMAKE)` keeps the real work from starting.
"""

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
CONTRIBUTING = (ROOT / "CONTRIBUTING.md").read_text()
#: The first and the last column of the table of commands, such as `{"demo": "root"}`.
DOCUMENTED_NEEDS = dict(re.findall(r"^\| `make (.+?)` \|.*\| (.+) \|$", CONTRIBUTING, re.MULTILINE))
COMMANDS_FOR_ROOT = [goals for goals, needs in DOCUMENTED_NEEDS.items() if "root" in needs]
COMMANDS_FOR_ANYBODY = [goals for goals, needs in DOCUMENTED_NEEDS.items() if "root" not in needs]

#: make's exit code after any error.
MAKE_FAILED = 2

ORDINARY_USER = {"id": "echo 1000"}
PLAIN_CONTAINER = {
    "id": "echo 0",  # root…
    "unshare": "exit 1",  # …but without the right to mount
    "uname": "echo Linux x86_64",
    "grep": "true",  # finds that the machine has Debian and IPv6
}


def run_with_stubs(directory: Path, stubs: dict[str, str], *command: str) -> subprocess.CompletedProcess[str]:
    """Run a command in the project's root. `stubs` has a line of shell for each program that it replaces."""
    for name, line in stubs.items():
        (directory / name).write_text(f"#!/bin/sh\n{line}\n")
        (directory / name).chmod(0o755)
    environment = {"PATH": f"{directory}:{os.environ['PATH']}"}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("goals", COMMANDS_FOR_ROOT)
def test_a_command_that_needs_root_says_so_in_one_line_before_it_runs_anything(tmp_path, goals):
    make = run_with_stubs(tmp_path, ORDINARY_USER, "make", "--dry-run", *goals.split())

    assert make.returncode == MAKE_FAILED
    assert make.stdout == ""
    assert re.fullmatch(f".*`make {goals}` needs root.*\n", make.stderr)


@pytest.mark.parametrize("goals", COMMANDS_FOR_ANYBODY)
def test_any_other_command_starts_without_root(tmp_path, goals):
    make = run_with_stubs(tmp_path, ORDINARY_USER, "make", "--dry-run", *goals.split())

    assert make.returncode == 0, make.stderr


@pytest.mark.parametrize("exit_code", [pytest.param(0, id="parts pass"), pytest.param(MAKE_FAILED, id="a part fails")])
@pytest.mark.parametrize(
    ("machine", "parts", "left_out"),
    [
        pytest.param({}, "unit lint docs chart workflows ipv6", ["pulls"], id="plain container"),
        pytest.param(
            ORDINARY_USER | {"unshare": "true"}, "unit lint docs chart workflows ipv6", ["pulls"], id="no root"
        ),
        pytest.param({"uname": "echo Linux aarch64"}, "unit lint docs ipv6", ["pulls", "chart", "workflows"], id="ARM"),
        pytest.param(
            {"grep": "false"}, "unit lint docs workflows", ["pulls", "chart", "ipv6"], id="no Debian, no IPv6"
        ),
    ],
)
def test_make_test_runs_the_parts_that_the_machine_allows_and_names_the_others(
    tmp_path, machine, parts, left_out, exit_code
):
    print_parts = f'echo "$2"; exit {exit_code}'
    stubs = PLAIN_CONTAINER | machine | {"submake": print_parts}

    make = run_with_stubs(tmp_path, stubs, "make", "test", "SUBMAKE=submake")

    *earlier_lines, last_line = make.stdout.splitlines()
    closing_notes = "".join([*earlier_lines[-len(left_out) :], last_line])
    assert make.returncode == exit_code
    assert earlier_lines[0] == f"PARTS={parts}"
    assert re.findall(r"left out: (\w+), which needs \w", closing_notes) == left_out
    assert last_line.startswith("left to `make test ALL=1`: the slow tests")


@pytest.mark.parametrize(
    ("command", "expected_choices"),
    [
        pytest.param("make test", ["quick", "containerd-2-debian"], id="plain"),
        pytest.param("make test ALL=1", ["containerd-2.3"], id="all"),
        pytest.param(
            "env RYKTE_TEST_QUICK=1 RYKTE_TEST_CONTAINERD2=/bin/other .ci/run",
            ["containerd-2.3"],
            id="the presubmit ignores the caller's variables",
        ),
    ],
)
def test_only_plain_make_test_leaves_out_slow_tests_and_takes_debians_containerd(tmp_path, command, expected_choices):
    # Prints "quick" if slow tests are left out, and the command that would install containerd. It then fails, which
    # must end the presubmit.
    print_choices = 'echo "${RYKTE_TEST_QUICK:+quick}"; MAKEFLAGS= make --dry-run setup-pulls; exit 1'
    privileged = {"unshare": "true", "awk": "echo ffffffff"}  # awk reads the mask of the capabilities
    stubs = PLAIN_CONTAINER | privileged | {"submake": print_choices}

    result = run_with_stubs(tmp_path, stubs, "env", "MAKEFLAGS=SUBMAKE=submake", *command.split())

    choices = re.findall(r"^(?:lab/setup/programs.sh )?(quick|containerd\S*)$", result.stdout, re.MULTILINE)
    assert choices == expected_choices
    assert result.returncode == MAKE_FAILED


@pytest.mark.parametrize("command", [".ci/run", "make demo", "make integration", "make periodic"])
def test_in_a_plain_container_a_command_that_needs_the_lab_fails_before_any_test(tmp_path, command):
    result = run_with_stubs(tmp_path, PLAIN_CONTAINER, "env", "MAKEFLAGS=SUBMAKE=echo", *command.split())

    assert result.returncode == MAKE_FAILED
    assert "needs root with CAP_SYS_ADMIN" in result.stdout + result.stderr
    assert "passed" not in result.stdout


def test_side_by_side_starts_the_longest_targets_first_and_reports_a_failure(tmp_path):
    old_pulls = "tests/integration/test_pull.py@containerd-1.7"
    targets = ["lint", "chart", old_pulls, "docs", "tests/fuzz"]
    stubs = {"make": f'echo "$@"; exit {MAKE_FAILED}'}

    script = run_with_stubs(tmp_path, stubs, "lab/setup/side_by_side.sh", "--jobs=3", *targets)

    make_arguments = script.stdout.split()
    options = make_arguments[: -len(targets)]
    started_targets = make_arguments[-len(targets) :]
    assert started_targets == ["tests/fuzz", "chart", old_pulls, "lint", "docs"]
    assert all(option.startswith("--") for option in options)
    assert "--jobs=3" in options
    assert script.returncode == MAKE_FAILED


def test_a_failed_periodic_job_stops_no_other_but_fails_the_run(tmp_path):
    fail_only_serf = 'case "$*" in *periodic-serf) exit 2;; esac'

    script = run_with_stubs(tmp_path, {"make": fail_only_serf}, "lab/setup/periodic.sh", "serf", "stress")

    job_results = re.findall(r"^job (\w+): (\w+)", script.stdout, re.MULTILINE)
    assert job_results == [("serf", "FAILED"), ("stress", "passed")]
    assert script.returncode == 1


def periodic_jobs_of_the_makefile() -> list[str]:
    (names,) = re.findall(r"^PERIODIC := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    return names.split()


@pytest.mark.parametrize("name", ["nightly", "release"])
def test_a_workflow_runs_all_periodic_jobs(name):
    workflow = yaml.safe_load((ROOT / f".github/workflows/{name}.yml").read_text())

    assert workflow["jobs"]["periodic"]["strategy"]["matrix"]["job"] == periodic_jobs_of_the_makefile()


def test_contributing_explains_all_periodic_jobs():
    jobs_in_the_table = re.findall(r"^\| `(\w+)` \|", CONTRIBUTING, re.MULTILINE)

    assert jobs_in_the_table == periodic_jobs_of_the_makefile()
