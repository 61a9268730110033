"""`rykte doctor`, with fake nodes."""

import json
import socket
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from gevent.pywsgi import WSGIServer

from app.cli import cli
from app.doctor.diagnosis import FAULTS
from app.kubernetes.api import KubernetesApi
from app.plugin.doctor import by_dns
from app.plugin.doctor.daemon_set import DaemonSetReader
from app.registry.doctor import DOCTOR_PATH
from lab.fakes.kubernetes import FakeKubernetes, write_account
from tests.app.plugin.node_api import NodeApi


def _run(*arguments: str, **environ: str) -> Result:
    return CliRunner().invoke(cli, ["doctor", *arguments], env={"TTY_COMPATIBLE": "0", **environ})


def test_a_healthy_node(node: NodeApi) -> None:
    """For a healthy node, the command prints one line and exits with 0."""
    node.answers(_seen("n1"))
    result = _run("--api", node.url)
    assert (result.exit_code, result.stdout) == (0, "the mirror is healthy; if a pull fails, see the pod's events\n")
    result = _run("--api", node.url, "--json")
    assert (result.exit_code, json.loads(result.stdout)["healthy"]) == (0, True)


def test_a_finding(node: NodeApi) -> None:
    """A finding is printed with its meaning and fix, without control characters. The exit code is 1."""
    node.answers(_seen("n1", ("not-ready", "looking\x1b[2J")))
    result = _run("--api", node.url)
    assert result.exit_code == 1
    fault = FAULTS["not-ready"]
    assert result.stdout.splitlines() == [
        "error: not-ready: looking?[2J",
        f"  {fault.meaning}",
        f"  Fix: {fault.fix}",
    ]


def test_a_notice_is_not_a_fault(node: NodeApi) -> None:
    """A notice is printed, but the exit code is 0."""
    node.answers(_seen("n1", ("mirror-open", "n1 serves every client")))
    result = _run("--api", node.url)
    assert (result.exit_code, result.stdout.splitlines()[0]) == (0, "notice: mirror-open: n1 serves every client")


def test_not_everything_could_be_checked(node: NodeApi) -> None:
    """Without a finding, but with a topic that could not be checked, the exit code is 3."""
    node.answers(_seen("n1", skipped="no CRI"))
    result = _run("--api", node.url)
    assert (result.exit_code, result.stdout.splitlines()) == (
        3,
        ["not inspected: test pull: no CRI", "nothing wrong was found"],
    )


def test_a_node_that_does_not_run(tmp_path: Path) -> None:
    """If no node responds, the command checks the containerd that its options or environment variables name."""
    socket = tmp_path / "other.sock"
    result = _run("--json", RYKTE_API="http://127.0.0.1:1", RYKTE_CONTAINERD_SOCKET=str(socket))
    found = {each["name"]: each["what"] for each in json.loads(result.stdout)["findings"]}
    assert result.exit_code == 3
    assert "http://127.0.0.1:1" in found["node-unreachable"]
    assert str(socket) in found["socket-missing"]


@pytest.mark.parametrize("document", [{}, [1], {"findings": 5}])
def test_a_node_of_another_version(node: NodeApi, document: object, tmp_path: Path) -> None:
    """A node whose response can't be read counts as one that does not respond."""
    node.answers(document)
    result = _run("--api", node.url, "--json", "--containerd-socket", str(tmp_path / "none.sock"))
    found = {each["name"] for each in json.loads(result.stdout)["findings"]}
    assert result.exit_code == 3
    assert {"node-unreachable", "socket-missing"} <= found


def _seen(node: str, *findings: tuple[str, str], skipped: str = "") -> dict[str, Any]:
    """Return the response of a node that has inspected itself."""
    blind = [{"topic": "test pull", "reason": skipped}] if skipped else []
    found = [{"name": name, "what": what, **asdict(FAULTS[name])} for name, what in findings]
    return {"node": node, "member": f"{node}-a", "findings": found, "skipped": blind}


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[NodeApi]]:
    """Three nodes behind the name `mirrors.test`, each at its own address."""
    nodes = [NodeApi()]
    nodes += [NodeApi(f"127.0.0.{number}", nodes[0].port) for number in (2, 3)]
    resolve = socket.getaddrinfo

    def getaddrinfo(host: str, port: int, *args: Any, **more: Any) -> list[Any]:
        if host != "mirrors.test":
            return resolve(host, port, *args, **more)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (f"127.0.0.{number}", port)) for number in (1, 2, 3)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield nodes
    for node in nodes:
        node.stop()


def test_every_diagnoses_itself(cluster: list[NodeApi]) -> None:
    """With `--nodes`, each node is told to inspect itself. If all are healthy, the output is one line."""
    for number, node in enumerate(cluster, 1):
        node.answers(_seen(f"n{number}"))
    result = _run("--nodes", f"mirrors.test:{cluster[0].port}")
    assert (result.exit_code, result.stdout) == (
        0,
        "3 nodes inspected, the mirrors are healthy; if a pull fails, see the pod's events\n",
    )
    assert [node.asked for node in cluster] == [[(DOCTOR_PATH, "")]] * 3


_DAEMON_SET = "/apis/apps/v1/namespaces/mirrors/daemonsets/rykte"


@pytest.fixture
def kubernetes() -> FakeKubernetes:
    """An API server with the mirrors' DaemonSet, which has three nodes."""
    fake = FakeKubernetes()
    selector = {"matchLabels": {"app": "rykte"}}
    fake.objects[_DAEMON_SET] = {"spec": {"selector": selector}, "status": {"desiredNumberScheduled": 3}}
    return fake


@pytest.fixture
def daemon_set(kubernetes: FakeKubernetes, tmp_path: Path) -> Iterator[DaemonSetReader]:
    """The real client, connected to the fake API server."""
    server = WSGIServer(("127.0.0.1", 0), kubernetes.wsgi, log=None)
    server.start()
    write_account(tmp_path)
    yield DaemonSetReader(KubernetesApi(f"http://127.0.0.1:{server.server_port}", tmp_path), "mirrors", "rykte")
    server.stop()


def _run_helm_test(cluster: list[NodeApi], daemon_set: DaemonSetReader) -> object:
    """Run the doctor as `helm test` does, and return its exit code."""
    with pytest.raises(SystemExit) as ended:
        by_dns.diagnose_daemon_set(by_dns.MirrorsByDns(f"mirrors.test:{cluster[0].port}", 2), daemon_set, as_json=False)
    return ended.value.code


def test_helm_test_names_silent_nodes(
    cluster: list[NodeApi], kubernetes: FakeKubernetes, daemon_set: DaemonSetReader, capsys: pytest.CaptureFixture[str]
) -> None:
    """A silent mirror is named by its node, and so is one whose pod has no address yet."""
    cluster[0].answers(_seen("n1"))
    for node in cluster[1:]:
        node.answers(b"", "404 Not Found")
    kubernetes.objects[_DAEMON_SET]["status"]["desiredNumberScheduled"] = 4
    for name, addresses in {"n1": ["127.0.0.1"], "n2": ["127.0.0.2"], "n3": ["fd00::3", "127.0.0.3"], "n4": []}.items():
        pod = {"spec": {"nodeName": name}, "status": {"podIPs": [{"ip": address} for address in addresses]}}
        kubernetes.objects[f"/api/v1/namespaces/mirrors/pods/{name}"] = pod

    code = _run_helm_test(cluster, daemon_set)

    first, *_, last = capsys.readouterr().out.splitlines()
    assert (code, first) == (1, "error: node-unreachable: n2, n3")
    assert last.endswith("only 1 responded: `kubectl rykte doctor` shows the state of the pods on n2, n3, n4")


def test_helm_test_without_the_list_of_pods(
    cluster: list[NodeApi], daemon_set: DaemonSetReader, capsys: pytest.CaptureFixture[str]
) -> None:
    """If the pods can't be listed, the report has the addresses of the silent mirrors."""
    for node in cluster:
        node.answers(b"", "404 Not Found")

    code = _run_helm_test(cluster, daemon_set)

    output = capsys.readouterr()
    assert (code, output.out.splitlines()[0]) == (1, "error: node-unreachable: 127.0.0.1, 127.0.0.2, 127.0.0.3")
    assert "warning: the names of silent nodes are unknown" in output.err


@pytest.mark.parametrize(
    ("name", "severity", "code"), [("mirror-restarts", "notice", 0), ("cpu-throttled", "warning", 1)]
)
def test_past_restarts_do_not_fail_helm_test(
    cluster: list[NodeApi],
    daemon_set: DaemonSetReader,
    capsys: pytest.CaptureFixture[str],
    name: str,
    severity: str,
    code: int,
) -> None:
    """The restarts of a mirror that responds are only a notice, unlike other warnings."""
    cluster[0].answers(_seen("n1", (name, "detail")))
    cluster[1].answers(_seen("n2"))
    cluster[2].answers(_seen("n3"))

    assert _run_helm_test(cluster, daemon_set) == code
    assert capsys.readouterr().out.startswith(f"{severity}: {name}: n1\n")


@pytest.mark.parametrize(("names", "wanted", "code"), [("abc", 3, 0), ("abc", 4, 1), ("abb", 3, 1)])
def test_all_nodes_of_the_daemonset(
    cluster: list[NodeApi],
    kubernetes: FakeKubernetes,
    daemon_set: DaemonSetReader,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    names: str,
    wanted: int,
    code: int,
) -> None:
    """The command waits for a node that DNS names late, and fails without it. Two mirrors on one node count once."""
    for number, (node, name) in enumerate(zip(cluster, names, strict=True)):
        node.answers(_seen(name) | {"member": f"m{number}"})
    resolve, counts = socket.getaddrinfo, iter([2])

    def cached(host: str, *args: Any, **more: Any) -> list[Any]:
        return resolve(host, *args, **more)[: next(counts, 3) if host == "mirrors.test" else None]

    monkeypatch.setattr(socket, "getaddrinfo", cached)
    kubernetes.objects[_DAEMON_SET]["status"]["desiredNumberScheduled"] = wanted
    exit_code = _run_helm_test(cluster, daemon_set)
    said = f"has {wanted} nodes, but only {len(set(names))} responded" if code else "3 nodes inspected"
    assert (exit_code, said in capsys.readouterr().out) == (code, True)
    assert [len(node.asked) for node in cluster] == [1] * 3


def test_an_outage_among_invented_registries(cluster: list[NodeApi]) -> None:
    """The real registry comes first, and the invented ones share a line. No node is blamed, so `helm test` passes."""
    invented = [f"a{number}.test" for number in range(250)]
    cluster[0].answers(_seen("n1") | {"outages": ["z.test"], "unreachable": invented})
    cluster[1].answers(_seen("n2") | {"unreachable": [*invented, "z.test"]})
    cluster[2].answers(_seen("n3") | {"unreachable": invented})
    result = _run("--nodes", f"mirrors.test:{cluster[0].port}")
    first, second, *_, last = result.stdout.splitlines()
    assert (result.exit_code, first) == (0, "outage: z.test is down for 2 nodes")
    assert "and 245 more" in second
    assert last == "3 nodes inspected, the mirrors are healthy; if a pull fails, see the pod's events"
    assert _run("--api", cluster[0].url).stdout.startswith("outage: z.test is down")


def test_full_dns_response(cluster: list[NodeApi], monkeypatch: pytest.MonkeyPatch) -> None:
    """If the DNS response has no room for more nodes, the command warns that some may be missing."""
    for number, node in enumerate(cluster, 1):
        node.answers(_seen(f"n{number}"))
    arguments = "--nodes", f"mirrors.test:{cluster[0].port}"
    assert not _run(*arguments).stderr
    monkeypatch.setattr(by_dns, "_FULL_DNS_RESPONSE_BYTES", 47)
    result = _run(*arguments)
    assert (result.exit_code, result.stdout) == (
        0,
        "3 nodes inspected, the mirrors are healthy; if a pull fails, see the pod's events\n",
    )
    assert "no room for more than 3 addresses" in result.stderr


def test_fault_of_several_nodes(cluster: list[NodeApi]) -> None:
    """A fault of several nodes is printed once, with their names and details. A silent node is a fault too."""
    cluster[0].answers(_seen("n1", ("mirror-not-asked", "not found")))
    cluster[1].answers(_seen("n2", ("mirror-not-asked", "timed out"), skipped="no CRI"))
    cluster[2].answers(b"", "404 Not Found")
    result = _run("--nodes", f"mirrors.test:{cluster[0].port}")
    lines = result.stdout.splitlines()
    assert result.exit_code == 1
    assert lines[0] == "error: node-unreachable: 127.0.0.3"
    start = lines.index("error: mirror-not-asked: n1, n2")
    assert lines[start + 1 :] == [
        "  n1: not found",
        "  n2: timed out",
        f"  {FAULTS['mirror-not-asked'].meaning}",
        f"  Fix: {FAULTS['mirror-not-asked'].fix}",
        "not inspected: test pull: n2: no CRI",
        "3 nodes inspected",
    ]


def test_node_with_two_addresses(cluster: list[NodeApi]) -> None:
    """A node that responds at several addresses is listed once."""
    for node in cluster:
        node.answers(_seen("n1", skipped="no CRI"))
    result = _run("--nodes", f"mirrors.test:{cluster[0].port}", "--json")
    assert result.exit_code == 3
    report = json.loads(result.stdout)
    assert (report["healthy"], [each["node"] for each in report["nodes"]]) == (False, ["n1"])


@pytest.mark.parametrize(("name", "code"), [("nobody.invalid:9090", 3), ("mirrors.test:0", 2), (":9090", 2), ("", 2)])
def test_name_without_addresses(name: str, code: int) -> None:
    """If the name of `--nodes` leads to no address, the error has the option and the value."""
    result = _run("--nodes", name)
    assert result.exit_code == code
    assert f"--nodes {name!r} leads to no node" in result.stderr
