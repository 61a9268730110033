"""The Makefile, its scripts, the workflows and CONTRIBUTING.md agree about what each command needs and runs.

Some tests need more than Python: pulls with real containerds need root and the right to mount, for example. A newcomer
without these must get a clear message, and still be able to run the rest. There are three levels of checks:

- `make test` runs those of its *parts* (unit, lint, docs, pulls, chart, workflows, ipv6) that the machine allows.
- `.ci/run`, the *presubmit*, checks each change in CI, and may leave nothing out.
- `make periodic` runs the long *jobs* that don't fit there.

The Makefile examines the machine with programs such as `id` and `uname`, mostly in `lab/setup/lacks.sh`. The tests
pretend to be on another machine by putting *stubs* of these programs first in the PATH. The Makefile starts the real
work by calling `$(SUBMAKE)`, which is normally make itself. The tests replace that too, so nothing really runs.
"""

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
CONTRIBUTING = (ROOT / "CONTRIBUTING.md").read_text()
#: From the row "| `make demo` | what it does | root |" of the table of commands, this has `{"demo": "root"}`.
DOCUMENTED_NEEDS = dict(re.findall(r"^\| `make (.+?)` \|.*\| (.+) \|$", CONTRIBUTING, re.MULTILINE))
COMMANDS_FOR_ROOT = [arguments for arguments, needs in DOCUMENTED_NEEDS.items() if "root" in needs]
COMMANDS_FOR_ANYBODY = [arguments for arguments, needs in DOCUMENTED_NEEDS.items() if "root" not in needs]

#: make's exit code after any error.
MAKE_FAILED = 2

# Each machine is a set of stubs: the name of a program, and the line of shell that replaces it.
ORDINARY_USER = {"id": "echo 1000"}
#: A container without `--privileged`. It allows all parts except for `pulls`.
UNPRIVILEGED_CONTAINER = {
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


# -- A command says at once what it lacks -------------------------------------


@pytest.mark.parametrize("arguments", COMMANDS_FOR_ROOT)
def test_a_command_that_needs_root_stops_at_once_with_one_line(tmp_path, arguments):
    make = run_with_stubs(tmp_path, ORDINARY_USER, "make", "--dry-run", *arguments.split())

    assert make.returncode == MAKE_FAILED
    assert make.stdout == ""  # a dry run prints each command that it would run
    assert re.fullmatch(f".*`make {arguments}` needs root.*\n", make.stderr)


@pytest.mark.parametrize("arguments", COMMANDS_FOR_ANYBODY)
def test_any_other_command_starts_without_root(tmp_path, arguments):
    make = run_with_stubs(tmp_path, ORDINARY_USER, "make", "--dry-run", *arguments.split())

    assert make.returncode == 0, make.stderr


@pytest.mark.parametrize("command", [".ci/run", "make demo", "make integration", "make periodic"])
def test_without_privileges_a_command_with_real_containerds_fails_before_any_test(tmp_path, command):
    result = run_with_stubs(tmp_path, UNPRIVILEGED_CONTAINER, "env", "MAKEFLAGS=SUBMAKE=echo", *command.split())

    assert result.returncode == MAKE_FAILED
    assert "needs root with CAP_SYS_ADMIN" in result.stdout + result.stderr
    assert "passed" not in result.stdout  # a step that had run would have printed its result


# -- `make test` runs what it can, and names the rest -------------------------


@dataclass(frozen=True, kw_only=True)
class Machine:
    """How a machine differs from `UNPRIVILEGED_CONTAINER`, and which parts `make test` must run there."""

    stubs: dict[str, str]
    runs: list[str]
    leaves_out: list[str]


MACHINES = {
    "unprivileged container": Machine(
        stubs={}, runs=["unit", "lint", "docs", "chart", "workflows", "ipv6"], leaves_out=["pulls"]
    ),
    "no root": Machine(
        stubs=ORDINARY_USER | {"unshare": "true"},
        runs=["unit", "lint", "docs", "chart", "workflows", "ipv6"],
        leaves_out=["pulls"],
    ),
    "ARM": Machine(
        stubs={"uname": "echo Linux aarch64"},
        runs=["unit", "lint", "docs", "ipv6"],
        leaves_out=["pulls", "chart", "workflows"],
    ),
    "no Debian, no IPv6": Machine(
        stubs={"grep": "false"}, runs=["unit", "lint", "docs", "workflows"], leaves_out=["pulls", "chart", "ipv6"]
    ),
}


@pytest.mark.parametrize("exit_code", [pytest.param(0, id="parts pass"), pytest.param(MAKE_FAILED, id="a part fails")])
@pytest.mark.parametrize("machine", MACHINES.values(), ids=MACHINES.keys())
def test_make_test_runs_the_possible_parts_and_names_the_others(tmp_path, machine, exit_code):
    """The notes must come last, where a user sees them, also after a failure. The output looks like this:

    PARTS=unit lint docs chart workflows ipv6
    make test (unit lint docs chart workflows ipv6): passed
    left out: pulls, which needs root with CAP_SYS_ADMIN …
    left to `make test ALL=1`: the slow tests, …
    """
    print_parts = f'echo "$2"; exit {exit_code}'  # it is called as `submake test-parts PARTS=…`
    stubs = UNPRIVILEGED_CONTAINER | machine.stubs | {"submake": print_parts}

    make = run_with_stubs(tmp_path, stubs, "make", "test", "SUBMAKE=submake")

    lines = make.stdout.splitlines()
    note_count = len(machine.leaves_out) + 1  # and one about the slow tests
    closing_notes = "".join(lines[-note_count:])
    assert make.returncode == exit_code
    assert lines[0] == "PARTS=" + " ".join(machine.runs)
    assert re.findall(r"left out: (\w+), which needs \w", closing_notes) == machine.leaves_out
    assert lines[-1].startswith("left to `make test ALL=1`: the slow tests")


@pytest.mark.parametrize(
    ("command", "expected_settings"),
    [
        pytest.param("make test", ["quick", "containerd-2-debian"], id="without ALL"),
        pytest.param("make test ALL=1", ["containerd-2.3"], id="with ALL"),
        pytest.param(
            "env RYKTE_TEST_QUICK=1 RYKTE_TEST_CONTAINERD2=/bin/other .ci/run",
            ["containerd-2.3"],
            id="the presubmit ignores the caller's variables",
        ),
    ],
)
def test_only_make_test_without_all_takes_the_shortcuts(tmp_path, command, expected_settings):
    """There are two shortcuts: `quick` skips the slow tests, and Debian's containerd saves a build of 2.3 with Go."""
    # In place of the parts, this stub shows the settings that they would get.
    print_settings = (
        'echo "${RYKTE_TEST_QUICK:+quick}"; '  # prints "quick" if the variable is set
        "MAKEFLAGS= make --dry-run setup-pulls; "  # prints "lab/setup/programs.sh containerd-…" among other lines
        "exit 1"  # ends the presubmit, which would go on to real tests
    )
    privileged = {"unshare": "true", "awk": "echo ffffffff"}  # awk reads the mask of the capabilities
    stubs = UNPRIVILEGED_CONTAINER | privileged | {"submake": print_settings}

    result = run_with_stubs(tmp_path, stubs, "env", "MAKEFLAGS=SUBMAKE=submake", *command.split())

    settings = re.findall(r"^(?:lab/setup/programs.sh )?(quick|containerd\S*)$", result.stdout, re.MULTILINE)
    assert settings == expected_settings
    assert result.returncode == MAKE_FAILED


# -- The scripts that run several targets report each failure -----------------


def test_side_by_side_starts_the_longest_targets_first_and_reports_a_failure(tmp_path):
    """The script runs targets in parallel. A long target that started last would run alone while other cores idle."""
    old_pulls = "tests/integration/test_pull.py@containerd-1.7"
    targets = ["lint", "chart", old_pulls, "docs", "tests/fuzz"]
    stubs = {"make": f'echo "$@"; exit {MAKE_FAILED}'}  # make starts its targets in the order of its arguments

    script = run_with_stubs(tmp_path, stubs, "lab/setup/side_by_side.sh", "--jobs=3", *targets)

    make_arguments = script.stdout.split()
    options = make_arguments[: -len(targets)]
    started_targets = make_arguments[-len(targets) :]
    # The first three are in the script's list `longest`, in this order. The others keep their order.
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


# -- All lists of the periodic jobs agree -------------------------------------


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
