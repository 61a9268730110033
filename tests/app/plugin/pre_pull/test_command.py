"""Tests for the command `kubectl rykte pre-pull`: its arguments, its exit codes, and its clean-up.

The command creates a DaemonSet whose pods pull images, and deletes it in the end. Here a shell script stands for
kubectl. `tests/e2e/test_pre_pull.py` runs the command on a cluster.
"""

import json
import subprocess
import sys
from pathlib import Path
from subprocess import PIPE

import pytest
from click.testing import CliRunner

from app.cli import cli
from app.plugin.outcome import ExitCode

FINDS_NOTHING = "true"
IS_FORBIDDEN = "echo 'Error from server (Forbidden): no' >&2; exit 1"
REJECTS_MANIFEST = """case $1 in
    create) echo 'Error from server (BadRequest): strict decoding error' >&2; exit 1 ;;
    *) echo '{"items": []}' ;;
esac"""
CAN_NOT_CONNECT = "echo 'Unable to connect to the server' >&2; exit 1"

#: Part of the warning that the command has not tried the images, so that a wrong name would pass.
NOT_CHECKED = "would not have been noticed"


def _start_pre_pull(directory: Path, arguments: str, *, kubectl_script: str) -> subprocess.Popen[str]:
    """Run the command for the image `a:1` in a process of its own. The script is put into `directory`."""
    (directory / "kubectl").write_text(f"#!/bin/sh\n{kubectl_script}\n")
    (directory / "kubectl").chmod(0o755)

    # The process must not inherit ignored signals, as it would if the tests ran under `nohup`.
    command = ["/usr/bin/env", "--default-signal", sys.executable, "-m", "app", "pre-pull", *arguments.split(), "a:1"]
    return subprocess.Popen(command, env={"PATH": str(directory)}, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True)


def _run_pre_pull(directory: Path, arguments: str, *, kubectl_script: str) -> subprocess.CompletedProcess[str]:
    process = _start_pre_pull(directory, arguments, kubectl_script=kubectl_script)
    stdout, stderr = process.communicate()
    return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param("a:1", id="no nodes"),
        pytest.param("ds/agent", id="no image"),
        pytest.param("ds/agent a:1 -l b", id="a workload and a selector"),
        pytest.param("job/a a:1", id="another kind of workload"),
        pytest.param("-l a=b=c a:1", id="an invalid selector"),
        pytest.param("-l a b --timeout 5", id="a timeout without a unit"),
        pytest.param("-l a b --overrides []", id="overrides that are no object"),
    ],
)
def test_wrong_arguments_are_refused_before_kubectl_runs(arguments: str) -> None:
    result = CliRunner(env={"PATH": ""}).invoke(cli, ["pre-pull", *arguments.split()])

    assert result.exit_code == ExitCode.USAGE


@pytest.mark.parametrize(
    ("arguments", "mode"),
    [
        ("-l a --dry-run", "client"),
        ("--dry-run -l a", "client"),
        ("-l a --dry-run server", "server"),
        ("-l a --dry-run=server", "server"),
    ],
)
def test_dry_run_takes_the_next_argument_only_if_that_is_a_mode(tmp_path: Path, arguments: str, mode: str) -> None:
    process = _run_pre_pull(tmp_path, arguments, kubectl_script='echo "$*"')

    assert f"--dry-run={mode}" in process.stdout
    assert process.returncode == ExitCode.OK


@pytest.mark.parametrize(
    ("kubectl_script", "arguments", "code"),
    [
        pytest.param(FINDS_NOTHING, "ds/missing", ExitCode.OK, id="no workload"),
        pytest.param(FINDS_NOTHING, "ds/missing --require-all", ExitCode.FAULT, id="no workload, required"),
        pytest.param(FINDS_NOTHING, "ds/missing --dry-run=client", ExitCode.FAULT, id="no workload, dry run"),
        pytest.param(IS_FORBIDDEN, "-l a", ExitCode.OK, id="forbidden"),
        pytest.param(IS_FORBIDDEN, "-l a --require-all", ExitCode.FAULT, id="forbidden, required"),
    ],
)
def test_a_missing_workload_or_a_refusal_warns_that_nothing_was_checked(
    tmp_path: Path, kubectl_script: str, arguments: str, code: ExitCode
) -> None:
    process = _run_pre_pull(tmp_path, arguments, kubectl_script=kubectl_script)

    assert NOT_CHECKED in process.stderr
    assert process.returncode == code


@pytest.mark.parametrize(
    ("kubectl_script", "arguments", "code"),
    [
        pytest.param(REJECTS_MANIFEST, "-l a", ExitCode.USAGE, id="an invalid manifest"),
        pytest.param(CAN_NOT_CONNECT, "-l a", ExitCode.NO_ANSWER, id="no server, with a selector"),
        pytest.param(CAN_NOT_CONNECT, "ds/agent", ExitCode.NO_ANSWER, id="no server, with a workload"),
    ],
)
def test_other_failures_of_kubectl_are_errors(
    tmp_path: Path, kubectl_script: str, arguments: str, code: ExitCode
) -> None:
    process = _run_pre_pull(tmp_path, arguments, kubectl_script=kubectl_script)

    assert NOT_CHECKED not in process.stderr
    assert process.returncode == code


def test_the_daemon_set_is_deleted_even_if_its_creation_seems_to_have_failed(tmp_path: Path) -> None:
    """The API server may report a timeout for a request that takes effect."""
    script = f"""case "$*" in
        create*) echo 'Error from server: etcdserver: request timed out' >&2; exit 1 ;;
        delete*-run=*) echo >{tmp_path}/deleted ;;
        *) echo '{{"items": []}}' ;;
    esac"""

    process = _run_pre_pull(tmp_path, "-l a", kubectl_script=script)

    assert process.returncode == ExitCode.OK
    assert (tmp_path / "deleted").exists()


def test_each_call_lets_a_login_talk_to_the_user_and_only_reads_heed_kuberc(tmp_path: Path) -> None:
    """The login waits for an answer to a question without a line break. A kuberc could make `delete` ask too."""
    script = f"""printf 'code?' >&2; read -r answer
        echo "$1 $answer ${{KUBERC:-on}}" >>{tmp_path}/calls
        echo '{{"items": []}}'"""

    with _start_pre_pull(tmp_path, "-l a", kubectl_script=script) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        while process.stderr.read(len("code?")) == "code?":
            print("ABC", file=process.stdin, flush=True)
        process.stderr.read()

    calls = (tmp_path / "calls").read_text().splitlines()
    assert set(calls) == {"get ABC on", "create ABC off", "delete ABC off"}
    assert calls[0] == "get ABC on", "kuberc may forbid the login's program, so the first call must heed it"


def test_a_second_signal_does_not_stop_the_clean_up(tmp_path: Path) -> None:
    # The script signals the command ($PPID) as it creates. As it deletes, it signals both the command and itself ($$).
    script = f"""case "$*" in
        create*) kill -HUP $PPID ;;
        delete*-run=*) kill -HUP $PPID $$; /bin/sleep 0.2; echo >{tmp_path}/deleted ;;
        *) echo '{{"items": []}}' ;;
    esac"""

    process = _run_pre_pull(tmp_path, "-l a", kubectl_script=script)

    assert process.returncode == ExitCode.FAULT
    assert (tmp_path / "deleted").exists()


# -- the policy Always --

#: The DaemonSet has one pod. It fails at each poll with `$ERROR` if its policy is Always, and has its image otherwise.
PULLS_ONLY_IF_NOT_PRESENT = r"""cd "${0%/*}"
case "$1 $2" in
create*) for word; do case $word in *.json) /bin/cp "${word#*=}" manifest ;; esac; done
    /bin/cat manifest >>manifests; echo >>manifests ;;
"get daemonsets")
    echo '{"items": [{"metadata": {"uid": "a", "generation": 1, "resourceVersion": "1"},
        "spec": {"template": {"spec": {}}}, "status": {"observedGeneration": 1, "desiredNumberScheduled": 1}}]}' ;;
"get pods")
    # Failures are counted by the changes of this reason.
    if [ -e odd ]; then /bin/rm odd; reason=ErrImagePull; else : >odd; reason=RegistryUnavailable; fi
    status='"imageID": "a@b"'
    if /bin/grep -q Always manifest; then
        status="\"state\": {\"waiting\": {\"reason\": \"$reason\", \"message\": \"$ERROR\"}}"
    fi
    echo '{"items": [{"spec": {"nodeName": "n1"},
        "status": {"containerStatuses": [{"name": "image-1", '$status'}]}}]}' ;;
*) echo '{"items": []}' ;;
esac"""


@pytest.mark.parametrize(
    ("arguments", "error", "policies", "exit_code"),
    [
        pytest.param("", "401 Unauthorized", ["Always"], 1, id="the registry refuses the secret"),
        pytest.param("", "503 Service Unavailable", ["Always", None], 0, id="the registry is down"),
        pytest.param("--keep", "", [None], 0, id="pods that stay must restart without the registry"),
        pytest.param(
            '--overrides={"spec":{"containers":{"imagePullPolicy":"Never"}}}', "", ["Never"], 0, id="own policy"
        ),
    ],
)
def test_the_pods_pull_always_unless_the_registry_is_down(
    tmp_path: Path, arguments: str, error: str, policies: list[str | None], exit_code: int
) -> None:
    script = f"ERROR='{error}'\n{PULLS_ONLY_IF_NOT_PRESENT}"

    process = _run_pre_pull(tmp_path, f"-l a {arguments}", kubectl_script=script)

    manifests = [json.loads(line) for line in (tmp_path / "manifests").read_text().splitlines()]
    containers = [manifest["spec"]["template"]["spec"]["containers"][0] for manifest in manifests]
    assert [container.get("imagePullPolicy") for container in containers] == policies
    assert process.returncode == exit_code, process.stderr


def test_the_registry_does_not_replace_the_image_of_a_workload_that_never_pulls(tmp_path: Path) -> None:
    template = {"spec": {"containers": [{"image": "a:1", "imagePullPolicy": "Never"}]}}
    workload = {"kind": "Deployment", "metadata": {"name": "web"}, "spec": {"template": template}}
    script = f"""[ "$2" = deployment/web ] && echo '{json.dumps(workload)}' && exit\n{PULLS_ONLY_IF_NOT_PRESENT}"""

    process = _run_pre_pull(tmp_path, "deployment/web --all-nodes", kubectl_script=script)

    assert "Always" not in (tmp_path / "manifests").read_text()
    assert process.returncode == 0, process.stderr
