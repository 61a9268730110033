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
from app.plugin.kubernetes_objects import KubernetesNode, Pod
from app.plugin.tunnel import Tunnel
from lab.fakes.admin import FakeFleet, held_image
from tests.app.plugin.node_api import NodeApi, run, words
from tests.app.plugin.test_workload_status import RUNNING, waiting, web_pod
from tests.project.test_requirements import metadata, names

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


def _pod(number: int, namespace: str = "mirrors", chart: str = "rykte-0.1.0", **changed: str) -> str:
    """Return kubectl's line for a pod that has been ready for an hour, but for the `changed` fields of `Pod`."""
    node, born = f"node-{number}", _ago(3600)
    usual = namespace, f"pod-{number}", node, chart, "rykte", "Directory", "7951", born, "True", "", born, node
    return ",".join(Pod(*usual, "Running", "", "", "Completed", "")._replace(**changed))


def _waiting(number: int, age_s: float, **changed: str) -> str:
    """Return the line for a pod whose init container has not run yet."""
    fields = {"running_since": "", "ready": "False", "phase": "Pending", "created_at": _ago(age_s)}
    return _pod(
        number, **fields | {"init_reasons": "PodInitializing", "container_reasons": "PodInitializing"} | changed
    )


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
        (
            "pods",
            [_waiting(0, 5, init_reasons="Error")],
            "(Init:Error): `kubectl -n mirrors describe pod pod-0` shows why",
        ),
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
    kubectl.write("pods", _pod(0), _pod(1, ready="False", created_at=_ago(5), container_reasons="CrashLoopBackOff"))
    result = _plugin(command)
    assert (result.exit_code, "pod is CrashLoopBackOff. See" in result.stdout) == (1, True)


_NOT_SCHEDULED = {"bound_node": "", "scheduling_reason": "Unschedulable", "init_reasons": "", "container_reasons": ""}


@pytest.mark.parametrize(
    ("age_s", "fields", "state", "status"),
    [
        (5, {}, "starting", "PodInitializing"),
        (5, _NOT_SCHEDULED, "starting", "Unschedulable"),
        (5, {"running_since": "now"}, "starting", "Running, not ready"),
        (5, {"init_reasons": "Completed ImagePullBackOff"}, "missing", "Init:ImagePullBackOff"),
        (5, {"init_reasons": "Completed", "container_reasons": "CrashLoopBackOff"}, "missing", "CrashLoopBackOff"),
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


@pytest.mark.parametrize(("overdue_s", "state", "code"), [(-30, "stopping", 0), (900, "missing", 1)])
def test_a_terminating_pod(kubectl: FakeKubectl, overdue_s: int, state: str, code: int) -> None:
    """A pod that is being deleted is no fault, unless it stays for long, as on a dead node."""
    kubectl.write("pods", _pod(0), _pod(7, deleted_at=_ago(overdue_s)))
    result = _plugin("status")
    assert (result.exit_code, f"{state}: node-7" in words(result)) == (code, True)


@pytest.mark.parametrize(("reason", "code"), [("PodInitializing", 0), ("ImagePullBackOff", 1)])
def test_a_surge_update(kubectl: FakeKubectl, reason: str, code: int) -> None:
    """The new pod decides, although the old mirror still responds. The node is listed once."""
    kubectl.write("pods", _pod(0), _waiting(1, 5, name="new", init_reasons=reason), _pod(1))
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
