"""The commands on a machine outside the cluster. `tests/e2e/test_cluster.py` uses the real kubectl."""

import json
import os
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from app import __version__
from app.admin.documents import DiagnosisInfo, SkippedTopic
from app.admin.reporting.new_nodes import Arrival
from app.cli import PLUGIN_NAME, cli
from app.doctor.diagnosis import FAULTS
from app.plugin.container_faults import CONTAINER_FAULTS
from app.plugin.kubernetes_objects import KubernetesNode, Pod
from app.plugin.tunnel import Tunnel
from lab.fakes.admin import FakeFleet, held_image
from tests.app.plugin.node_api import NodeApi, run, words
from tests.app.plugin.test_workload_status import MALFORMED_SECRET, RUNNING, waiting, web_pod
from tests.requirements import metadata, names

#: Reads what the cluster has from the files beside it. A pod with a file `NAME.error` can't be reached.
#: A file `KIND.next` replaces `KIND` when that has been read.
_SCRIPT = r"""#!/bin/sh
cd "${0%/*}"
printf '%s\n' "$*" >>calls
case $1 in
auth) case "$* " in *"$(cat may-list)"*) echo yes ;; *) echo no; exit 1 ;; esac ;;
get) cat "${2%/*}"; if [ -e "$2.next" ]; then mv "$2.next" "$2"; fi ;;
port-forward)
    if [ -e "$4.error" ]; then cat "$4.error" >&2; exit 1; fi
    echo $$ >pid
    echo "Forwarding from $(cat address) -> 7951"
    exec sleep 600 ;;
esac
"""


@dataclass
class FakeKubectl:
    """A program `kubectl` in the PATH, whose ports lead to the API of made-up nodes."""

    folder: Path

    def write(self, name: str, *lines: str) -> None:
        (self.folder / name).write_text("".join(f"{each}\n" for each in lines))

    def calls(self, verb: str) -> list[str]:
        return [each for each in (self.folder / "calls").read_text().splitlines() if each.startswith(verb)]

    @property
    def pid(self) -> int:
        """The process of the latest `port-forward`."""
        return int((self.folder / "pid").read_text())


def _ago(seconds: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - seconds))


def _end(reason: str, exit_code: int, age_s: float = 10) -> str:
    return f"{reason}/{exit_code}/{_ago(age_s)}"


def _container(name: str = "mirror", restarts: int = 0, *, waits: str = "", ended: str = "", last: str = "") -> str:
    """Return kubectl's entry for a container. It runs, unless it `waits` or has `ended`. `_end` makes the ends."""
    running_since = "" if waits or ended else _ago(5)
    return f"{name}/{restarts}/{running_since}/{ended or '//'}/{last or '//'}/{waits}\t"


def _pod(number: int, namespace: str = "mirrors", chart: str = "rykte-0.1.0", **changed: str) -> str:
    """Return kubectl's line for a pod that has been ready for an hour, but for the `changed` fields of `Pod`.

    Give its statuses in two parts, as `init_statuses` and `container_statuses`.
    """
    init_statuses = changed.pop("init_statuses", "")
    init_names = " ".join(entry.partition("/")[0] for entry in init_statuses.split("\t"))
    containers = (
        init_names,
        "mirror/40Mi\twatch-hosts/\t",
        "",  # needs_own_mirror
        init_statuses + changed.pop("container_statuses", _container()),
    )

    node, born = f"node-{number}", _ago(3600)
    usual = namespace, f"pod-{number}", node, chart, "rykte", "Directory", "7951", born, "True", "", born, node
    return ",".join(Pod(*usual, "Running", "", "", *containers)._replace(**changed))


def _waiting(number: int, age_s: float, **changed: str) -> str:
    """Return the line for a pod whose init container has not run yet."""
    fields = {"running_since": "", "ready": "False", "phase": "Pending", "created_at": _ago(age_s)}
    statuses = {
        "init_statuses": _container("agent-config", waits="PodInitializing"),
        "container_statuses": _container(waits="PodInitializing"),
    }
    return _pod(number, **fields | statuses | changed)


def _node(number: int, taints: str = "", age_s: float = 3600, ready: str = "True") -> str:
    return ",".join(KubernetesNode(f"node-{number}", _ago(3600), ready, _ago(age_s), taints))


def _plugin(*arguments: str) -> Result:
    return CliRunner().invoke(cli, arguments, prog_name=PLUGIN_NAME, catch_exceptions=False)


@pytest.fixture
def kubectl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, api: str) -> FakeKubectl:
    fake = FakeKubectl(tmp_path)
    fake.write("kubectl", _SCRIPT)
    (tmp_path / "kubectl").chmod(0o755)
    fake.write("address", api)
    fake.write("may-list")
    fake.write("daemonsets")
    fake.write("nodes", *map(_node, range(8)))
    fake.write("pods", _pod(0), _pod(1, "other", chart="another-1.0"))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return fake


@pytest.mark.parametrize(
    ("command", "wanted"),
    [
        ("status", "nodes 3 healthy"),
        ("pulls", "No pull running in the cluster."),
        ("images", "0 images in the cluster."),
        ("explain redis:7", "image docker.io/library/redis:7"),
        ("doctor", "3 nodes inspected, the mirrors are healthy; if a pull fails, see the pod's events"),
        ("version", f"mirrors {__version__} on 3 nodes"),
        ("status --node node-0", "node node-0"),
    ],
)
def test_the_commands_find_a_mirror(kubectl: FakeKubectl, command: str, wanted: str) -> None:
    """Each command shows the whole cluster unless a node is chosen, and ends its kubectl."""
    result = _plugin(*command.split())
    assert (result.exit_code, result.stderr) == (0, "")
    assert wanted in words(result)
    assert kubectl.calls("port-forward") == ["port-forward --namespace=mirrors --address=127.0.0.1 pod-0 :7951"]
    with pytest.raises(ProcessLookupError):
        os.kill(kubectl.pid, 0)


@pytest.mark.parametrize("arguments", ["-n a --context b status", "status -n a --context b"])
def test_the_options_of_kubectl(kubectl: FakeKubectl, arguments: str) -> None:
    """They may stand before or after the command, reach each call of kubectl, and overrule the variable RYKTE_API."""
    assert run("127.0.0.1:1", *arguments.split()).exit_code == 0
    assert all(each.endswith("--context=b") for each in kubectl.calls(""))
    assert "--namespace=a " in kubectl.calls("get")[0]


@pytest.mark.parametrize("arguments", ["pod/web -n shop", "pod/shop/web -n mirrors"])
def test_the_pulls_of_a_pod(kubectl: FakeKubectl, arguments: str) -> None:
    """The mirror on the pod's node is asked for the pod's images. A pod without a node, or no pod, is explained."""
    kubectl.write("pods", _pod(0), _pod(1))
    for pod, wanted in {
        "node-1,redis registry.example/shop/web:1.9": "shop/web:1.9  done",
        "node-1, redis": "no recent pull of docker.io/library/redis:latest",
        ", redis": "has no node yet",
        "": "the namespace shop has no pod 'web'",
    }.items():
        kubectl.write("pod", pod)
        assert wanted in _plugin("pulls", *arguments.split()).output
    assert kubectl.calls("get pod/web --namespace=shop ")
    assert not kubectl.calls("get pods --namespace=shop ")
    assert [each.split()[3] for each in kubectl.calls("port-forward")] == ["pod-1"] * 2


@pytest.mark.parametrize("image", ["redis", "registry.example/shop/web:1.9"])
def test_the_message_of_a_pod(kubectl: FakeKubectl, image: str) -> None:
    """It is shown whether or not the mirror lists a pull, and a registry's text in it can't control the terminal."""
    kubectl.write("pod", f"node-0,{image}", "", "500, try later\x1b]0;title\x07", "")
    said = _plugin("pulls", "pod/web").stderr
    assert said.startswith("The pod's status says: 500, try later?]0;title?\n")
    assert said.count("status says") == 1


def _write_deployment(kubectl: FakeKubectl, *pods: dict[str, object]) -> None:
    template = {"spec": {"containers": [{"image": "registry.example/shop/web:2.0"}]}}
    kubectl.write(
        "deployment", json.dumps({"spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template}})
    )
    kubectl.write("pod", json.dumps({"items": pods}))


@pytest.mark.parametrize("arguments", ["deployment/web -n shop", "deploy.apps/shop/web -n mirrors"])
def test_the_pulls_of_a_workload(kubectl: FakeKubectl, arguments: str) -> None:
    """The waiting pods go to stderr, without control characters. The pulls are those of old and new pods' images."""
    failing = web_pod("web-b", waiting("ErrImagePull", "denied\x1b[2J"))
    _write_deployment(kubectl, web_pod("web-a", RUNNING, image="registry.example/shop/web:1.9"), failing)

    result = _plugin("pulls", *arguments.split(), "-o", "json")

    assert result.exit_code == 0
    assert "  web-b on n1\n    ErrImagePull: denied?[2J\n" in result.stderr
    assert [pull["image"] for pull in json.loads(result.stdout)["finished"]] == ["registry.example/shop/web:1.9"] * 3
    assert kubectl.calls("get pod --namespace=shop --selector=app=web ")
    assert not kubectl.calls("get pods --namespace=shop ")


def test_a_workload_without_pods(kubectl: FakeKubectl) -> None:
    """The command searches for the images of its template."""
    _write_deployment(kubectl)

    said = _plugin("pulls", "deployment/web").stderr

    assert said.startswith("deployment/web has 0 pods.\n")
    assert "no recent pull of registry.example/shop/web:2.0 is known in the cluster" in said


def test_a_missing_workload(kubectl: FakeKubectl) -> None:
    """The error names the kind and the namespace."""
    kubectl.write("statefulset")

    result = _plugin("pulls", "sts/db", "-n", "shop")

    assert result.exit_code == 3
    assert "the namespace shop has no statefulset 'db'" in result.stderr


def test_without_the_right_to_search_everywhere(kubectl: FakeKubectl) -> None:
    """The namespace of the installation guide is tried. The command says what it could not see."""
    kubectl.write("may-list", "--namespace=rykte ")
    result = _plugin("status")
    assert (result.exit_code, "taint was not checked: you need `list` on `nodes`" in result.stderr) == (0, True)


def test_a_ready_mirror_that_can_be_reached_is_used(kubectl: FakeKubectl) -> None:
    """Pods that are not ready are named, and come last. They are used if no other can be reached."""
    kubectl.write("pods", _pod(0, ready="False"), _pod(1), _waiting(2, 5))
    kubectl.write("pod-1.error", "error: no route to host")
    result = _plugin("status")
    assert result.exit_code == 0
    assert [each.split()[3] for each in kubectl.calls("port-forward")] == ["pod-1", "pod-0"]
    assert "not ready on node-0, node-2\n" in result.stderr
    assert "mirror on node-1 (error: no route to host)" in result.stderr


@pytest.mark.parametrize(
    ("file", "lines", "wanted"),
    [
        ("pods", [], "the cluster has no mirror"),
        ("pods", [_pod(0), _pod(0, "b")], "more than once (b/rykte, mirrors/rykte): give -n"),
        ("may-list", ["nowhere"], "you need `list` on `pods`"),
        ("pod-0.error", ['error: pods "pod-0" is forbidden'], "you need `create` on `pods/portforward`"),
        ("kubectl", ["#!/bin/sh", "exit 1"], "kubectl has failed, see above"),
    ],
)
@pytest.mark.parametrize("command", ["status", "doctor", "doctor --node node-0", "ui"])
def test_no_mirror_can_be_reached(kubectl: FakeKubectl, command: str, file: str, lines: list[str], wanted: str) -> None:
    """The error says what is missing. The doctor does not inspect this machine instead."""
    kubectl.write(file, *lines)
    result = _plugin(*command.split())
    assert (result.exit_code, result.stdout) == (3, "")
    assert wanted in result.stderr


@pytest.mark.parametrize("options", ["", "--node node-0"])
def test_a_tenants_pod_is_no_mirror(kubectl: FakeKubectl, options: str) -> None:
    """A pod with the chart's labels, but without a directory of its node, is never asked."""
    impostor = _pod(0, "tenant").replace("Directory", "")
    kubectl.write("pods", impostor, _pod(0))
    result = _plugin("status", *options.split())
    assert (result.exit_code, result.stderr) == (0, "warning: using the installation mirrors/rykte, not tenant/rykte\n")
    kubectl.write("pods", impostor)
    assert "has no mirror" in _plugin("status", *options.split()).stderr
    assert [each.split()[1] for each in kubectl.calls("port-forward")] == ["--namespace=mirrors"]


def test_a_node_chooses_among_installations(kubectl: FakeKubectl) -> None:
    """The command names the installation that it uses."""
    kubectl.write("pods", _pod(0), _pod(1, "b"))
    assert "using the installation b/rykte, not mirrors/rykte" in _plugin("status", "--node", "node-1").stderr


def test_the_port_outlives_its_pod(kubectl: FakeKubectl, api: str) -> None:
    """When kubectl has ended, the same local port is forwarded to another pod."""
    tunnel = Tunnel(timeout_s=60)
    try:
        assert tunnel.open() == tunnel.open() == f"http://{api}"
        kubectl.write("pods", _pod(1))
        os.kill(kubectl.pid, 9)
        while len(kubectl.calls("port-forward")) == 1:
            assert run(api, "version").exit_code == 0  # lets the process notice the end of its child
            assert tunnel.open() == f"http://{api}"
    finally:
        tunnel.close()
    assert kubectl.calls("port-forward")[1].endswith(f"pod-1 {api.partition(':')[2]}:7951")


def test_the_doctor_of_a_cluster_names_a_silent_node(kubectl: FakeKubectl, fleet: FakeFleet) -> None:
    """A node that does not respond is the one with the fault."""
    fleet.mirrors[2].fault = "refuses"
    result = _plugin("doctor")
    assert (result.exit_code, words(result)[:2]) == (
        1,
        ["error: node-unreachable: node-2", "node-2: Connection refused"],
    )


@pytest.mark.parametrize("command", ["status", "doctor"])
@pytest.mark.parametrize("pods", [[0, 1], [0, 1, 2]], ids=["pod gone", "pod left"])
def test_a_scale_down(kubectl: FakeKubectl, fleet: FakeFleet, command: str, pods: list[int]) -> None:
    """A silent member is a fault only while its Node exists."""
    fleet.mirrors[2].fault = "refuses"
    kubectl.write("pods", *map(_pod, pods))
    assert _plugin(command).exit_code == 1
    kubectl.write("nodes", _node(0), _node(1))
    result = _plugin(command)
    assert (result.exit_code, "node-2" in result.stdout) == (0, False)


@pytest.mark.parametrize("command", ["status", "doctor"])
@pytest.mark.parametrize(
    ("number", "taints", "age_s", "ready", "code"),
    [
        (1, "gpu a.test/rykte", 100, "True", 1),
        (9, "a.test/rykte", 400, "False", 1),
        (1, "a.test/rykte", 5, "True", 0),
        (9, "a.test/rykte", 100, "False", 0),
        (1, "rykte/seed", 400, "True", 0),
    ],
)
def test_a_blocked_node(
    kubectl: FakeKubectl, command: str, number: int, taints: str, age_s: int, ready: str, code: int
) -> None:
    """A node that keeps the start-up taint for longer than its remover waits is a fault, with or without a mirror."""
    kubectl.write("nodes", _node(0), _node(number, taints, age_s, ready))
    result = _plugin(command)
    assert (result.exit_code, f"blocked: node-{number}" in result.stdout) == (code, bool(code))


@pytest.mark.parametrize("command", ["status", "doctor"])
def test_one_blocked_node(kubectl: FakeKubectl, command: str) -> None:
    """With `--node`, the command finds that node's taint too."""
    assert _plugin(command, "--node=node-0").exit_code == 0
    kubectl.write("nodes", _node(0, "a.test/rykte"))
    result = _plugin(command, "--node=node-0")
    assert (result.exit_code, "The taint a.test/rykte" in result.stdout) == (1, True)


def test_a_diagnosis_from_before_the_gossip(kubectl: FakeKubectl, fleet: FakeFleet, node: NodeApi) -> None:
    """It names no node. It is shown all the same, if the gossip has started by the time that we ask for the node."""
    node.documents["/api/v1/doctor"] = iter([DiagnosisInfo([], [SkippedTopic("peers", "not yet")])])
    node.answers(fleet.app.test_client().get("/api/v1/nodes").data)
    kubectl.write("address", f"127.0.0.1:{node.port}")
    result = _plugin("doctor", "--node=node-0")
    assert (result.exit_code, "not inspected: peers: not yet" in result.stdout) == (3, True)


def test_an_old_node_that_was_just_tainted(kubectl: FakeKubectl) -> None:
    """The remover gets a moment, before the node counts as blocked."""
    kubectl.write("nodes", _node(0, "a.test/rykte"))
    kubectl.write("nodes.next", _node(0))
    assert _plugin("status").exit_code == 0


def test_turned_off(kubectl: FakeKubectl) -> None:
    """While Rykte is off, the error has the command that turns it on."""
    kubectl.write("pods")
    kubectl.write("daemonsets", "tenant,fake,rykte-0.1.0,,turned-off", "mirrors,rykte,rykte-0.1.0,Directory,turned-off")
    said = _plugin("status").stderr
    assert "Rykte is turned off" in said
    assert "kubectl patch daemonset/rykte -n mirrors --patch '" in said


@pytest.mark.parametrize("command", ["status", "doctor"])
def test_hosts_toml_can_not_be_written(kubectl: FakeKubectl, command: str) -> None:
    """A container that fails beside a running mirror is a fault at once."""
    statuses = _container() + _container("watch-hosts", 1, waits="CrashLoopBackOff", last=_end("Error", 1))
    kubectl.write("pods", _pod(0), _pod(1, ready="False", created_at=_ago(5), container_statuses=statuses))
    result = _plugin(command)
    assert (result.exit_code, "error: container-crashed: node-1" in words(result)) == (1, True)
    assert "the container watch-hosts of the pod mirrors/pod-1" in result.stdout
    assert "CrashLoopBackOff" in result.stdout


_NOT_SCHEDULED = {"bound_node": "", "scheduling_reason": "Unschedulable", "init_statuses": "", "container_statuses": ""}


@pytest.mark.parametrize(
    ("age_s", "fields", "state", "status"),
    [
        (5, {}, "starting", "PodInitializing"),
        (5, _NOT_SCHEDULED, "starting", "Unschedulable"),
        (5, {"running_since": "now"}, "starting", "Running, not ready"),
        (5, {"init_statuses": _container("own", waits="CreateContainerError")}, "missing", "Init:CreateContainerError"),
        (5, {"container_statuses": _container(waits="RunContainerError")}, "missing", "RunContainerError"),
        (5, {"phase": "Failed", "reason": "Evicted"}, "missing", "Evicted"),
        (900, {}, "missing", "PodInitializing"),
        (900, _NOT_SCHEDULED, "missing", "Unschedulable"),
        (900, {"running_since": "noon"}, "missing", "Running, not ready"),
        (900, {"running_since": "noon", "ready": "True"}, "missing", "Running"),
    ],
)
def test_a_node_without_a_mirror(
    kubectl: FakeKubectl, age_s: int, fields: dict[str, str], state: str, status: str
) -> None:
    """A node that the mirrors don't know is listed with its pod's status. It is a fault unless the pod is starting."""
    kubectl.write("pods", _pod(0), _waiting(7, age_s, **fields))
    listed, checked = _plugin("status"), _plugin("doctor")
    assert [listed.exit_code, checked.exit_code] == [int(state == "missing")] * 2
    assert f"nodes 3 healthy, 1 {state}" in words(listed)
    assert f"{state}: node-7" in words(listed)
    assert f"pod is {status}." in listed.stdout
    assert f"node-7: The status of the mirror's pod is {status}." in checked.stdout
    assert words(checked)[-1] == "3 nodes inspected"


_IMAGE, _MEMORY, _CRASH = "container-image-unavailable", "container-out-of-memory", "container-crashed"
_CONFIGURED = _container("agent-config", ended=_end("Completed", 0))
#: The init containers and the other containers of a pod that is not ready, its fault, and a detail of that.
_FAILING_PODS = {
    "no image": ("", _container(waits="ErrImagePull"), _IMAGE, "mirror of the pod mirrors/pod-7 waits with ErrImage"),
    "no image after a crash": ("", _container(waits="ImagePullBackOff", last=_end("Error", 1)), _IMAGE, "BackOff"),
    "no image for the agent": (
        _CONFIGURED + _container("serf", waits="InvalidImageName"),
        "",
        _IMAGE,
        "container serf",
    ),
    "a malformed pull secret": ("", _container(waits=MALFORMED_SECRET), _IMAGE, f"waits with {MALFORMED_SECRET}"),
    "any text as the reason": (_container("serf", waits="a/b, c"), _container(waits="PodInitializing"), _IMAGE, "b, c"),
    "first end": ("", _container(ended=_end("OOMKilled", 137)), _MEMORY, "Its memory limit is 40Mi."),
    "the master has given up": ("", _container(ended=_end("OOMKilled", 1)), _MEMORY, "OOMKilled, exit code 1."),
    "the later end counts": ("", _container(ended=_end("Error", 2), last=_end("OOMKilled", 137)), _CRASH, "code 2."),
    "a long back-off": (
        "",
        _container(restarts=9, waits="CrashLoopBackOff", last=_end("OOMKilled", 137, age_s=250)),
        _MEMORY,
        "has 9 restarts, last end",
    ),
    "keeps ending with 0": ("", _container(waits="CrashLoopBackOff", last=_end("Completed", 0)), _CRASH, "code 0."),
    "an end without a time": ("", _container(ended="StartError/128/null"), _CRASH, "last end: StartError"),
    "an init container": (_container("agent-config", ended=_end("Error", 1)), "", _CRASH, "container agent-config"),
    "no limit": ("", _container("watch-hosts", ended=_end("OOMKilled", 137)), _MEMORY, "It has no memory limit."),
}


@pytest.mark.parametrize("case", _FAILING_PODS)
@pytest.mark.parametrize("other_pods", [[0], []], ids=["another mirror responds", "no mirror runs"])
def test_a_new_pod_that_fails(kubectl: FakeKubectl, case: str, other_pods: list[int]) -> None:
    """A pod whose container fails is never `starting`, and the doctor names only the fix for its cause."""
    init_statuses, statuses, fault, detail = _FAILING_PODS[case]
    failing = _waiting(7, 20, init_statuses=init_statuses, container_statuses=statuses)
    kubectl.write("pods", *map(_pod, other_pods), failing)

    listed, checked = _plugin("status"), _plugin("doctor")

    assert (listed.exit_code, checked.exit_code) == (1, 1)
    assert "missing: node-7" in words(listed)
    for result in (listed, checked):
        assert f"error: {fault}: node-7" in words(result)
        assert detail in result.stdout
    assert [line for line in checked.stdout.splitlines() if "Fix:" in line] == [f"  Fix: {FAULTS[fault].fix}"]
    assert words(checked)[-1].startswith("3 nodes inspected" if other_pods else "Without a response from a mirror")


@pytest.mark.parametrize("other_pods", [[0], []], ids=["another mirror responds", "no mirror runs"])
def test_a_node_that_is_locked_out(kubectl: FakeKubectl, other_pods: list[int]) -> None:
    """In an air gap, the fix for a pod without its image is the rollback, and neither a registry nor the uninstall."""
    statuses = _container(waits="ImagePullBackOff") + _container("watch-hosts", waits="ErrImagePull")
    locked_out = _waiting(7, 20, init_statuses="", container_statuses=statuses, needs_own_mirror="true")
    kubectl.write("pods", *map(_pod, other_pods), locked_out)

    checked = _plugin("doctor")

    assert checked.exit_code == 1
    assert "error: node-locked-out: node-7" in words(checked)
    (fix,) = (line for line in checked.stdout.splitlines() if "Fix:" in line)
    assert "helm rollback" in fix
    assert "Don't uninstall" in fix


@pytest.mark.parametrize(
    ("running_since", "statuses", "fault"),
    [
        pytest.param(_ago(10), _container() + _container("sidecar", waits="ErrImagePull"), _IMAGE, id="mirror runs"),
        pytest.param("", _container(ended=_end("Error", 1)), _CRASH, id="it has its image"),
    ],
)
def test_other_faults_in_an_air_gap(kubectl: FakeKubectl, running_since: str, statuses: str, fault: str) -> None:
    """A node is called locked out only if the lack of an image keeps its mirror from running."""
    fields = {"running_since": running_since, "container_statuses": statuses, "needs_own_mirror": "true"}
    kubectl.write("pods", _pod(0), _waiting(7, 20, init_statuses="", **fields))

    checked = _plugin("doctor")

    assert f"error: {fault}: node-7" in words(checked)
    assert "node-locked-out" not in checked.stdout


@pytest.mark.parametrize(
    ("reason", "exit_code", "state", "code"), [("Error", 139, "missing", 1), ("Unknown", 255, "starting", 0)]
)
def test_a_new_pod_that_runs_again(kubectl: FakeKubectl, reason: str, exit_code: int, state: str, code: int) -> None:
    """Between two crashes, a pod runs and is not ready, like one that starts. After a reboot, it does start."""
    statuses = _container(restarts=1, last=_end(reason, exit_code))
    kubectl.write("pods", _pod(0), _pod(7, ready="False", created_at=_ago(20), container_statuses=statuses))

    listed, checked = _plugin("status"), _plugin("doctor")

    assert (listed.exit_code, checked.exit_code) == (code, code)
    assert f"{state}: node-7" in words(listed)


@pytest.mark.parametrize("command", ["status", "doctor", "status --node=node-0", "doctor --node=node-0"])
@pytest.mark.parametrize(
    ("restarts", "reason", "exit_code", "age_s", "finding", "code"),
    [
        pytest.param(3, "OOMKilled", 137, 600, f"warning: {_MEMORY}", 1, id="several crashes"),
        pytest.param(2, "Error", 1, 10, f"notice: {_CRASH}", 0, id="few crashes"),
        pytest.param(9, "Error", 1, 4000, "", 0, id="crashes long ago"),
        pytest.param(9, "Unknown", 255, 10, "", 0, id="power failure"),
        pytest.param(9, "ContainerStatusUnknown", 137, 10, "", 0, id="container lost"),
        pytest.param(9, "Completed", 0, 10, "", 0, id="shutdown"),
        pytest.param(9, "Error", 143, 10, "", 0, id="shutdown without a handler"),
        pytest.param(9, "OOMKilled", 0, 10, "", 0, id="shutdown after a lost worker"),
    ],
)
def test_the_restarts_of_a_mirror_that_serves(
    kubectl: FakeKubectl, command: str, restarts: int, reason: str, exit_code: int, age_s: int, finding: str, code: int
) -> None:
    """Only several restarts with a recent crash are a fault, and a reboot is no crash. `status` shows any restart."""
    kubectl.write("nodes", _node(0, age_s=86400))
    kubectl.write(
        "pods", _pod(0, container_statuses=_container("mirror", restarts, last=_end(reason, exit_code, age_s)))
    )

    result = _plugin(*command.split())

    found = [line for line in words(result) if any(f": {fault}: " in line for fault in CONTAINER_FAULTS)]
    assert [": ".join(line.split(": ")[:2]) for line in found] == ([finding] if finding else [])
    assert result.exit_code == code
    if command == "status":
        assert f" {restarts} ({reason} " in result.stdout
    if command == "status --node=node-0":
        assert f"mirror has {restarts} restarts, last end " in result.stdout
    if command == "doctor":
        assert words(result)[-1].startswith("3 nodes inspected")


def test_a_container_that_a_shutdown_has_killed(kubectl: FakeKubectl) -> None:
    """An end from before the node became Ready is no crash, whatever its exit code is."""
    kubectl.write("nodes", _node(0, age_s=30))
    kubectl.write("pods", _pod(0, init_statuses=_container("serf", 3, last=_end("Error", 137, age_s=90))))

    result = _plugin("doctor")

    assert (result.exit_code, _CRASH in result.stdout) == (0, False)


@pytest.mark.parametrize(
    ("pod_age_s", "agent", "is_crash"),
    [
        pytest.param(3600, {"last": "end"}, False, id="runs again after a reboot"),
        pytest.param(3600, {"ended": "end"}, False, id="not restarted yet after a reboot"),
        pytest.param(3600, {"last": "end", "waits": "CrashLoopBackOff"}, True, id="keeps crashing"),
        pytest.param(100, {"last": "end"}, True, id="a new pod on a new node"),
    ],
)
def test_an_unready_pod_on_a_node_that_has_just_become_ready(
    kubectl: FakeKubectl, pod_age_s: int, agent: dict[str, str], is_crash: bool
) -> None:
    """A Serf agent exits with 1 on SIGTERM, so a reboot leaves the same end as a crash."""
    state = {key: _end("Error", 1, age_s=90) if value == "end" else value for key, value in agent.items()}
    status = _container("serf", 1, **state)
    kubectl.write("nodes", _node(0), _node(7, age_s=10))
    kubectl.write("pods", _pod(0), _pod(7, ready="False", created_at=_ago(pod_age_s), init_statuses=status))

    result = _plugin("doctor")

    assert (_CRASH in result.stdout) == is_crash


@pytest.mark.parametrize(
    "fields", [{"deleted_at": "2001-09-09T01:46:40Z"}, {"reason": "Evicted"}], ids=["deleted", "evicted"]
)
def test_a_pod_that_kubernetes_ends(kubectl: FakeKubectl, fields: dict[str, str]) -> None:
    """The kill of its containers is no crash."""
    kubectl.write("pods", _pod(0), _waiting(7, 900, container_statuses=_container(ended=_end("Error", 137)), **fields))

    result = _plugin("doctor")

    assert ("node-7" in result.stdout, _CRASH in result.stdout) == (True, False)


@pytest.mark.parametrize("command", ["status", "status --node=node-0"])
@pytest.mark.parametrize("responds", [True, False])
def test_restarts_as_json(kubectl: FakeKubectl, command: str, responds: bool) -> None:
    """Each container that has restarted is listed with its last end, whether or not a mirror responds."""
    statuses = _container("mirror", 4, last="OOMKilled/137/2001-09-09T01:46:40Z") + _container("watch-hosts")
    kubectl.write("pods", _pod(0, ready=str(responds), container_statuses=statuses))
    if not responds:
        kubectl.write("address", "127.0.0.1:1")

    nodes = json.loads(_plugin(*command.split(), "--json").stdout)["nodes"]

    (restarts,) = [node["restarts"] for node in nodes if node["node"] == "node-0"]
    assert restarts == [
        {"container": "mirror", "count": 4, "last_end_reason": "OOMKilled", "last_exit_code": 137, "last_end_at": 1e9}
    ]


@pytest.mark.parametrize("command", ["status", "doctor", "status --node=node-0", "doctor --node=node-0"])
@pytest.mark.parametrize(("file", "line"), [("address", "127.0.0.1:1"), ("pod-0.error", "error: lost connection")])
def test_a_running_mirror_that_does_not_respond(kubectl: FakeKubectl, command: str, file: str, line: str) -> None:
    """The commands report from the pods. With `--node`, they leave out the other nodes."""
    crashing = _pod(0, ready="False", container_statuses=_container("mirror", 1, last=_end("OOMKilled", 1)))
    kubectl.write("pods", crashing, _waiting(1, 900))
    kubectl.write(file, line)

    result = _plugin(*command.split())

    assert result.exit_code == 1
    assert f"error: {_MEMORY}: node-0" in words(result)
    assert ("node-1" in result.stdout) == ("--node" not in command)
    assert "does not see it" not in result.stdout
    assert json.loads(_plugin(*command.split(), "--json").stdout)["nodes"][0]["findings"][0]["name"] == _MEMORY


@pytest.mark.parametrize(("command", "wanted"), [("status", "starting: node-0"), ("doctor", "in-transition: node-0")])
def test_all_mirrors_are_starting(kubectl: FakeKubectl, command: str, wanted: str) -> None:
    """That is no fault, but neither is all well."""
    kubectl.write("pods", _waiting(0, 5))

    result = _plugin(command)

    assert (result.exit_code, wanted in result.stdout) == (3, True)


def test_another_command_without_a_running_mirror(kubectl: FakeKubectl) -> None:
    """The error has the status of a pod."""
    kubectl.write("pods", _waiting(0, 5, init_statuses=_container("agent-config", ended=_end("Error", 1))))

    result = _plugin("ui")

    assert (result.exit_code, result.stdout) == (3, "")
    assert "(Init:Error): `kubectl -n mirrors describe pod pod-0` shows why" in result.stderr


def test_a_mirror_that_has_crashed_is_asked_last(kubectl: FakeKubectl) -> None:
    """It may count as ready while it is down again."""
    crashed = _container("mirror", 1, last=_end("Error", 1))
    kubectl.write("pods", *(_pod(number, container_statuses=crashed) for number in range(1, 100)), _pod(0))

    _plugin("version")

    assert [call.split()[3] for call in kubectl.calls("port-forward")] == ["pod-0"]


@pytest.mark.parametrize(("overdue_s", "state", "code"), [(-30, "stopping", 0), (900, "missing", 1)])
def test_a_terminating_pod(kubectl: FakeKubectl, overdue_s: int, state: str, code: int) -> None:
    """A pod that is being deleted is no fault, unless it stays for long, as on a dead node."""
    kubectl.write("pods", _pod(0), _pod(7, deleted_at=_ago(overdue_s)))
    result = _plugin("status")
    assert (result.exit_code, f"{state}: node-7" in words(result)) == (code, True)


@pytest.mark.parametrize(("reason", "code"), [("PodInitializing", 0), ("ImagePullBackOff", 1)])
def test_a_surge_update(kubectl: FakeKubectl, reason: str, code: int) -> None:
    """The new pod decides, although the old mirror still responds. The node is listed once."""
    new_pod = _waiting(1, 5, name="new", init_statuses=_container("agent-config", waits=reason))
    kubectl.write("pods", _pod(0), new_pod, _pod(1))
    result = _plugin("status", "--json")
    assert (result.exit_code, len(json.loads(result.stdout)["nodes"])) == (code, 3)


@pytest.mark.parametrize("command", ["status", "doctor"])
@pytest.mark.parametrize(("age_s", "code"), [(5, 0), (900, 1)])
def test_a_mirror_that_is_silent(kubectl: FakeKubectl, fleet: FakeFleet, command: str, age_s: int, code: int) -> None:
    """A member of the gossip that does not respond is no fault while its pod is starting."""
    fleet.mirrors[2].fault = "refuses"
    kubectl.write("pods", _pod(0), _waiting(2, age_s, running_since="now"))
    assert _plugin(command).exit_code == code


@pytest.mark.parametrize(
    ("age_s", "wanted"), [(3608, "redis:latest 8s before its mirror started"), (120, "redis:latest 2m ago")]
)
def test_a_pull_that_the_mirror_has_not_seen(kubectl: FakeKubectl, fleet: FakeFleet, age_s: int, wanted: str) -> None:
    """The command says when the node has downloaded the image. Only a pull before the mirror leads to the guide."""
    own = fleet.mirrors[0]
    now = own.state.started_at + 3600
    fleet.api.wall_clock = lambda: now
    own.images = [replace(held_image("docker.io/library/redis:latest"), stored_at=now - age_s)]
    kubectl.write("pod", "node-0,redis nginx:1")
    said = _plugin("pulls", "pod/web").stderr
    assert wanted in said
    assert "The node does not have nginx:1." in said
    assert ("autoscaled-clusters.md" in said) == (age_s > 3600)


@pytest.mark.parametrize("command", ["status", "doctor"])
def test_new_nodes_that_pull_early(kubectl: FakeKubectl, fleet: FakeFleet, command: str) -> None:
    """The commands name the nodes and the guide. It is no fault."""
    for mirror in fleet.mirrors:
        mirror.state = replace(mirror.state, arrival=Arrival(time.time(), has_pulled_early=True))
    result = _plugin(command)
    assert (result.exit_code, "notice: pulls-before-mirror: node-0, node-1, node-2" in words(result)) == (0, True)
    assert "docs/how-to/autoscaled-clusters.md" in result.stdout


def test_measuring_names_the_command_for_the_pod(kubectl: FakeKubectl) -> None:
    """Only a mirror's pod has the key, so the error has the whole command to copy."""
    result = _plugin("explain", "redis:7", "--measure", "--context", "b")
    command = "kubectl exec --namespace=mirrors pod-0 --container=mirror --context=b -- rykte explain redis:7 --measure"
    assert (result.exit_code, result.stderr.endswith(f": {command}\n")) == (2, True)


def test_ui_for_an_address(api: str) -> None:
    """Without kubectl, there is nothing to keep running."""
    assert run(api, "ui", "--no-browser").stdout == f"The web UI is at http://{api}/\n"


def test_version_without_a_mirror() -> None:
    """The command's own version is shown in any case."""
    result = run("127.0.0.1:1", "version", "--json")
    assert (result.exit_code, json.loads(result.stdout)) == (0, {"client": __version__, "mirrors": {}})
    assert "connection refused" in result.stderr


def test_help_hides_what_only_the_chart_runs() -> None:
    """The plugin does not list the commands for a node either."""
    assert "  serve " in run("", "--help").stdout
    assert [each for each in ("init-secret", "init-sleeper", "uninstall") if each in run("", "--help").stdout] == []
    assert "  serve " not in _plugin("--help").stdout


def test_a_mirror_runs_only_on_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other systems lack its packages, so they get a sentence instead of an import error."""
    monkeypatch.setattr(sys, "platform", "darwin")
    assert "runs only on Linux" in run("", "serve").stderr


def test_the_commands_import_nothing_that_needs_linux() -> None:
    """They import no package that setup.cfg installs only on Linux, and no module or function that Windows lacks."""
    for_clusters = [
        f"app.plugin.{each}" for each in ("status", "pulls", "images", "explain", "doctor", "pre_pull", "ui", "version")
    ]
    for_nodes = [f"app.commands.{each}" for each in ("keygen", "token", "agent_config")]
    modules = ", ".join(for_clusters + for_nodes)
    lines = metadata()["options"]["install_requires"].splitlines()
    linux = names("\n".join(each for each in lines if "linux" in each)) - {"grpcio", "protobuf"}
    packages = *(each.replace("-", "_") for each in linux), "grpc", "google.protobuf"
    missing = *packages, "app.server", "app.transfer", "app.hosts", "fcntl", "grp", "pwd", "resource", "termios"
    script = (
        "import os, signal, socket, sys\n"
        f"sys.modules.update(dict.fromkeys({missing!r}))\n"
        "del os.splice, os.sendfile, os.O_DIRECTORY, signal.SIGHUP, socket.AF_UNIX\n"
        f"import {modules}"
    )
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False).stderr == ""
