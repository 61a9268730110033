"""When and how `kubectl rykte pre-pull` ends. `tests/e2e/test_pre_pull.py` runs it on a cluster."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import cli
from app.plugin.kubectl import KubectlError
from app.plugin.pre_pull.daemon_set import Spec, build_daemon_set
from app.plugin.pre_pull.display import ProgressLog
from app.plugin.pre_pull.label_selectors import spec_for_selector
from app.plugin.pre_pull.pod_status import PullStatus, Stage
from app.plugin.pre_pull.progress import PrePullProgress, PrePullState
from app.plugin.pre_pull.run import wait_for_images
from app.plugin.terminal import Terminal

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def own(desired: int, nodes: Sequence[str] = (), source: Spec | None = None) -> Spec:
    manifest = build_daemon_set("a", source or {}, ["a:1"], nodes, None, {})
    manifest["metadata"] |= {"uid": "own", "generation": 1, "resourceVersion": "7"}
    return manifest | {"status": {"observedGeneration": 1, "desiredNumberScheduled": desired}}


def container(name: str, reason: str) -> Spec:
    """Without a reason to wait, it has been created."""
    return {
        "name": name,
        "imageID": "" if reason else "a@b",
        "state": {"waiting": {"reason": reason, "message": "why"}},
    }


def pod(node: str, *reasons: str, **status: object) -> Spec:
    """Return a pod whose containers wait for these reasons."""
    status["containerStatuses"] = [container(f"image-{number}", each) for number, each in enumerate(reasons)]
    spec = own(1, [node])["spec"]["template"]["spec"]
    return {"metadata": {"name": node, "uid": node}, "spec": spec, "status": status}


def event(uid: str, reason: str, message: str = "", version: str = "new") -> Spec:
    about = {"uid": uid, "kind": "ReplicaSet", "name": "rykte-pull-a" if uid == "own" else uid}
    about["fieldPath"] = "spec.containers{image-0}"
    return {"metadata": {"resourceVersion": version}, "involvedObject": about, "reason": reason, "message": message}


DONE, CREATING = pod("n1", ""), pod("n2", "ContainerCreating")
PULLING = event("n2", "Pulling")
NO_ADDRESS = event("n2", "FailedCreatePodSandBox", "sandbox: failed to allocate: no IP addresses available")
QUOTA = event("own", "FailedCreate", "exceeded quota: few")
FULL = pod("n2", conditions=[{"type": "PodScheduled", "status": "False", "message": "Too many pods. More"}])
EVICTED = {"type": "DisruptionTarget", "status": "True", "reason": "DeletionByTaintManager"}


def mesh(reason: str) -> Spec:
    return pod("n2", "PodInitializing", initContainerStatuses=[container("mesh", reason)])


def failing(node: str) -> dict[int, list[Spec]]:
    """Return a pod's three attempts, by their time."""
    reasons = {0: "ErrImagePull", 5: "ImagePullBackOff", 15: "ErrImagePull", 20: "ImagePullBackOff", 45: "ErrImagePull"}
    return {at: [pod(node, reason)] for at, reason in reasons.items()}


#: What the API server has from which second on, when the run ends, and what it last says about the second node.
STORIES: dict[str, tuple[dict[int, list[Spec] | None], int, str]] = {
    "slow": ({0: [DONE, CREATING, PULLING], 500: [pod("n2", "CreateContainerError")]}, 500, ""),
    "a Secret is missing": ({0: [DONE, pod("n2", "CreateContainerConfigError")]}, 1, ""),
    "no API server": ({0: [DONE, FULL], 5: None, 100: [pod("n2", "")]}, 100, ""),
    "full for a moment": ({0: [DONE, FULL], 20: [DONE, CREATING], 400: [pod("n2", "")]}, 400, ""),
    "one failed sandbox": ({0: [DONE, CREATING, NO_ADDRESS, PULLING]}, 600, "pulling"),
    "one of two images": ({0: [DONE, pod("n2", "", "ContainerCreating"), PULLING]}, 600, "pulling"),
    "a late kubelet": ({0: [DONE, pod("n2")]}, 600, "waiting"),
    "a late sandbox": ({0: [DONE, CREATING]}, 600, "waiting"),
    "a late controller": ({0: [DONE]}, 600, "waiting it has no pod"),
    "a slow init container": ({0: [DONE, mesh("PodInitializing")]}, 600, "waiting"),
    "full": ({0: [DONE, FULL]}, 32, "skipped the pod is not scheduled: Too many pods"),
    "no address": ({0: [DONE, CREATING, NO_ADDRESS]}, 32, "skipped the pod can't start: failed to allocate: no IP"),
    "lost": ({0: [DONE, pod("n2", "ContainerCreating", conditions=[EVICTED]), PULLING]}, 32, "skipped the node is not"),
    "an init container fails": ({0: [DONE, mesh("CrashLoopBackOff")]}, 32, "skipped the init container mesh"),
    "its image is missing": ({0: [DONE, mesh("ErrImagePull")]}, 32, "skipped the init container mesh"),
    "a quota with room for one": ({0: [pod("n1", "ContainerCreating"), QUOTA], 99: [DONE, QUOTA]}, 130, "waiting"),
}


def play(story: dict[int, list[Spec] | None], desired: int = 2) -> tuple[PrePullState, float]:
    pauses: list[float] = []
    progress = PrePullProgress(["n1", "n2"], {"old"})

    def poll() -> PrePullState:
        if (items := story[max(at for at in story if at <= sum(pauses))]) is None:
            raise KubectlError("no response")
        pods = [each for each in items if "spec" in each]
        return progress.record_poll(own(desired), pods, [each for each in items if "reason" in each], sum(pauses))

    return wait_for_images(poll, lambda *_: None, 600, lambda: sum(pauses), pauses.append), sum(pauses)


@pytest.mark.parametrize("name", STORIES)
def test_no_reason_to_fail(name: str) -> None:
    """A node is given up only for a lasting cause, never because it is late, and only its event means a pull."""
    story, ends_at, lack = STORIES[name]
    state, took_s = play(story)
    assert (took_s, state.has_pull_error, state.is_complete, bool(state.end_reason)) == (
        ends_at,
        False,
        not lack,
        bool(lack),
    )
    assert " ".join(state.lacking_nodes.get("n2", ())).startswith(lack)


def test_one_kubelet_that_can_not_pull() -> None:
    """Its third attempt is a failure. That ends the run at once, unless some node has shown that the name is right."""
    for others in [], [DONE], [pod("n1", "ContainerCreating")]:
        state, took_s = play({at: pods + others for at, pods in failing("n2").items()})
        assert (state.has_pull_error, state.lacking_nodes["n2"], took_s) == (True, PullStatus(Stage.FAILED, "why"), 45)
    _, took_s = play({at: [*pods, DONE, pod("n3", "ContainerCreating")] for at, pods in failing("n2").items()}, 3)
    assert took_s == 600


@pytest.mark.parametrize("others", [[], [DONE]])
def test_an_error_at_the_timeout(others: list[Spec]) -> None:
    """It stays in the status during the next download, so it counts only if no node has got the images."""
    state, took_s = play({0: [pod("n2", "ErrImagePull"), *others]})
    assert (state.has_pull_error, took_s) == (not others, 600)


def test_a_kubectl_that_keeps_failing() -> None:
    """The run does not wait for its timeout, which may be endless."""
    with pytest.raises(KubectlError):
        play({0: [CREATING], 5: None})


def test_the_quota_refuses_another_pod() -> None:
    """The run stops at once, but not for a refusal from before it, or for one of its own pods."""
    old, new = (event("web", "FailedCreate", "exceeded quota: few", version) for version in ("old", "new"))
    state, took_s = play({0: [CREATING, QUOTA, old], 50: [CREATING, QUOTA, new]})
    assert (took_s, state.must_delete, state.has_pull_error) == (50, True, False)
    assert "replicaset/web" in state.end_reason


@pytest.mark.parametrize(("nodes", "source"), [(["n1", "n2"], {}), ([], {}), ([], spec_for_selector("pool=gpu"))])
def test_a_node_that_is_done_leaves(nodes: list[str], source: Spec) -> None:
    """The patch names it once, and it still counts when its pod has gone."""
    progress, current = PrePullProgress(nodes, ()), own(2, nodes, source)
    progress.record_poll(current, [pod("n1", "ContainerCreating"), CREATING], [], 0)
    assert progress.next_patch(current) is None
    for desired, done in (1, DONE), (0, pod("n2", "")):
        progress.record_poll(current, [done], [], 0)
        patch = progress.next_patch(current)
        assert patch is not None
        current["metadata"] |= patch["metadata"]
        current["spec"]["template"]["spec"] |= patch["spec"]["template"]["spec"]
        current["status"]["desiredNumberScheduled"] = desired
        state = progress.record_poll(current, [], [], 0)
        assert (state.done_count, state.node_count, progress.next_patch(current)) == (2 - desired, 2, None)
    (term,) = current["spec"]["template"]["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert [each["values"] for each in term.get("matchFields", ())] == ([] if nodes else [["n1"], ["n2"]])
    assert ("matchExpressions" in term) == bool(source)


@pytest.mark.parametrize("stage", [Stage.FAILED, Stage.PULLING])
def test_a_pull_error_is_shown_among_many_reasons(capsys: pytest.CaptureFixture[str], stage: Stage) -> None:
    """The command refers to it when it fails, so the reasons of other nodes must not crowd it out."""
    blocked = {f"n{number}": PullStatus(Stage.BLOCKED, f"no address in 10.0.{number}.0/24") for number in range(9)}
    state = PrePullState(node_count=10, lacking_nodes=blocked | {"n9": PullStatus(stage, "not found")})
    ProgressLog(Terminal()).show(state, 0)
    assert f"n9: {stage} (not found)" in capsys.readouterr().out


def test_a_refusal_before_any_node_is_done() -> None:
    """The patch that wakes the controller adds no empty term, which would match no node and so delete all pods."""
    progress, current = PrePullProgress([], ()), own(2)
    progress.record_poll(current, [CREATING], [QUOTA], 0)
    patch = progress.next_patch(current)
    assert patch is not None
    assert "spec" not in patch


def run(directory: Path, script: str, words: str) -> subprocess.CompletedProcess[str]:
    """Run the command with this shell script as its kubectl."""
    (directory / "kubectl").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "kubectl").chmod(0o755)
    command = ["/usr/bin/env", "--default-signal", sys.executable, "-m", "app", "pre-pull", *words.split(), "a:1"]
    return subprocess.run(command, env={"PATH": str(directory)}, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("script", "words", "code"),
    [
        ("true", "ds/missing", 0),
        ("true", "ds/missing --require-all", 1),
        ("true", "ds/missing --dry-run=client", 1),
        ("echo 'Error from server (Forbidden): no' >&2; exit 1", "-l a", 0),
        ("echo 'Error from server (Forbidden): no' >&2; exit 1", "-l a --require-all", 1),
        ("echo 'Error from server (BadRequest): strict decoding error' >&2; exit 1", "-l a", 2),
        ("echo 'Unable to connect to the server' >&2; exit 1", "-l a", 3),
        ("echo 'Unable to connect to the server' >&2; exit 1", "ds/agent", 3),
    ],
)
def test_exit_codes(tmp_path: Path, script: str, words: str, code: int) -> None:
    """A missing workload and a refusal are warnings, which say that nothing was checked. A failing kubectl is none."""
    done = run(tmp_path, script, words)
    assert (done.returncode, "would not have been noticed" in done.stderr) == (code, code < 2)


@pytest.mark.parametrize(
    ("words", "mode"),
    [
        ("-l a --dry-run", "client"),
        ("--dry-run -l a", "client"),
        ("-l a --dry-run server", "server"),
        ("-l a --dry-run=server", "server"),
    ],
)
def test_dry_run_without_a_mode(tmp_path: Path, words: str, mode: str) -> None:
    """It does not take the workload or image that follows for its mode."""
    done = run(tmp_path, 'echo "$*"', words)
    assert (done.returncode, f"--dry-run={mode}" in done.stdout) == (0, True)


def test_an_error_after_the_daemon_set_was_stored(tmp_path: Path) -> None:
    """The API server may report a timeout for a request that takes effect, so the run cleans up after any error."""
    script = f"""case "$*" in
        create*) echo 'Error from server: etcdserver: request timed out' >&2; exit 1 ;;
        delete*-run=*) echo >{tmp_path}/deleted ;;
        *) echo '{{"items": []}}' ;;
    esac"""
    assert run(tmp_path, script, "-l a").returncode == 0
    assert (tmp_path / "deleted").exists()


def test_a_second_signal(tmp_path: Path) -> None:
    """It does not stop the clean-up. kubectl itself sends one signal as it creates, and one as it deletes."""
    script = f"""case "$*" in
        create*) kill -HUP $PPID ;;
        delete*-run=*) kill -HUP $PPID $$; /bin/sleep 0.2; echo >{tmp_path}/deleted ;;
        *) echo '{{"items": []}}' ;;
    esac"""
    assert run(tmp_path, script, "-l a").returncode == 1
    assert (tmp_path / "deleted").exists()


@pytest.mark.parametrize(
    "words",
    [
        "a:1",
        "ds/agent",
        "ds/agent a:1 -l b",
        "job/a a:1",
        "-l a=b=c a:1",
        "-l a b --timeout 5",
        "-l a b --overrides []",
    ],
)
def test_wrong_arguments(words: str) -> None:
    """They are refused before kubectl runs."""
    assert CliRunner(env={"PATH": ""}).invoke(cli, ["pre-pull", *words.split()]).exit_code == 2
