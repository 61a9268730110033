"""Tests for `rykte doctor`, which asks mirrors to inspect themselves, and prints their *findings*.

With `--api` the command asks one mirror, and with `--nodes` each address of a DNS name. `helm test` asks the pods of
the DaemonSet instead, and reads from it how many there should be.

The tests also cover `by_dns.py` and `report.py`.
"""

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
from app.doctor.diagnosis import FAULTS, Topic
from app.kubernetes.api import KubernetesApi
from app.plugin.api import ApiError
from app.plugin.doctor import by_dns
from app.plugin.doctor.daemon_set import DaemonSetReader
from app.plugin.outcome import ExitCode
from app.registry.doctor import DOCTOR_PATH
from lab.fakes.kubernetes import FakeKubernetes, write_account
from tests.app.plugin.node_api import StubApi


def _run_doctor(*arguments: str, **environment: str) -> Result:
    return CliRunner().invoke(cli, ["doctor", *arguments], env={"TTY_COMPATIBLE": "0", **environment})


def _diagnosis(node: str, findings: dict[str, str] | None = None, *, why_no_test_pull: str = "") -> dict[str, Any]:
    """Return the response of a mirror that has inspected itself. `findings` has the details by the fault's name."""
    return {
        "node": node,
        "member": f"{node}-a",
        "findings": [{"name": name, "what": what, **asdict(FAULTS[name])} for name, what in (findings or {}).items()],
        "skipped": [{"topic": "test pull", "reason": why_no_test_pull}] if why_no_test_pull else [],
    }


# -- one mirror --


def test_a_healthy_mirror_gives_one_line(stub_api: StubApi) -> None:
    stub_api.respond_with(_diagnosis("n1"))

    result = _run_doctor("--api", stub_api.url)

    assert result.stdout == "the mirror is healthy; if a pull fails, see the pod's events\n"
    assert result.exit_code == ExitCode.OK


def test_a_healthy_mirror_is_healthy_in_json(stub_api: StubApi) -> None:
    stub_api.respond_with(_diagnosis("n1"))

    result = _run_doctor("--api", stub_api.url, "--json")

    assert json.loads(result.stdout)["healthy"] is True
    assert result.exit_code == ExitCode.OK


def test_a_finding_is_printed_with_its_meaning_and_fix_but_without_control_characters(stub_api: StubApi) -> None:
    stub_api.respond_with(_diagnosis("n1", {"not-ready": "looking\x1b[2J"}))

    result = _run_doctor("--api", stub_api.url)

    fault = FAULTS["not-ready"]
    assert result.stdout.splitlines() == ["error: not-ready: looking?[2J", f"  {fault.meaning}", f"  Fix: {fault.fix}"]
    assert result.exit_code == ExitCode.FAULT


def test_a_notice_is_printed_but_is_no_fault(stub_api: StubApi) -> None:
    stub_api.respond_with(_diagnosis("n1", {"mirror-open": "n1 serves every client"}))

    result = _run_doctor("--api", stub_api.url)

    assert result.stdout.splitlines()[0] == "notice: mirror-open: n1 serves every client"
    assert result.exit_code == ExitCode.OK


def test_a_topic_that_was_not_inspected_makes_the_answer_incomplete(stub_api: StubApi) -> None:
    stub_api.respond_with(_diagnosis("n1", why_no_test_pull="no CRI"))

    result = _run_doctor("--api", stub_api.url)

    assert result.stdout.splitlines() == ["not inspected: test pull: no CRI", "nothing wrong was found"]
    assert result.exit_code == ExitCode.NO_ANSWER


@pytest.mark.parametrize("field", ["outages", "unreachable"])
def test_an_incomplete_report_does_not_say_that_nothing_is_wrong_while_a_registry_is_down(
    stub_api: StubApi, field: str
) -> None:
    stub_api.respond_with(_diagnosis("n1", why_no_test_pull="no CRI") | {field: ["a.test"]})

    result = _run_doctor("--api", stub_api.url)

    assert result.stdout.splitlines()[-1] == "nothing else was found"


def test_if_no_mirror_responds_the_command_inspects_containerd_itself(tmp_path: Path) -> None:
    missing_socket = tmp_path / "other.sock"

    result = _run_doctor("--json", RYKTE_API="http://127.0.0.1:1", RYKTE_CONTAINERD_SOCKET=str(missing_socket))

    details = {finding["name"]: finding["what"] for finding in json.loads(result.stdout)["findings"]}
    assert "http://127.0.0.1:1" in details["node-unreachable"]
    assert str(missing_socket) in details["socket-missing"]
    assert result.exit_code == ExitCode.NO_ANSWER


@pytest.mark.parametrize("document", [{}, [1], {"findings": 5}], ids=["empty", "no object", "a wrong type"])
def test_an_unreadable_response_counts_as_none(stub_api: StubApi, document: object, tmp_path: Path) -> None:
    stub_api.respond_with(document)

    result = _run_doctor("--api", stub_api.url, "--json", "--containerd-socket", str(tmp_path / "none.sock"))

    faults = {finding["name"] for finding in json.loads(result.stdout)["findings"]}
    assert faults >= {"node-unreachable", "socket-missing"}
    assert result.exit_code == ExitCode.NO_ANSWER


# -- all mirrors of a DNS name --

DNS_NAME = "mirrors.test"
ADDRESSES = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
ALL_HEALTHY = "3 nodes inspected, the mirrors are healthy; if a pull fails, see the pod's events"


@pytest.fixture
def mirrors(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[StubApi]]:
    """Three APIs with the same port, one at each of the `ADDRESSES` of `DNS_NAME`."""
    first = StubApi(ADDRESSES[0])
    stubs = [first, *(StubApi(address, first.port) for address in ADDRESSES[1:])]
    real_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(host: str, port: int, *args: Any, **kwargs: Any) -> list[Any]:
        if host != DNS_NAME:
            return real_getaddrinfo(host, port, *args, **kwargs)
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (each, port)) for each in ADDRESSES]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield stubs
    for stub in stubs:
        stub.stop()


def _run_doctor_by_dns(mirrors: list[StubApi], *options: str) -> Result:
    return _run_doctor("--nodes", f"{DNS_NAME}:{mirrors[0].port}", *options)


def _make_healthy(mirrors: list[StubApi]) -> None:
    for number, mirror in enumerate(mirrors, start=1):
        mirror.respond_with(_diagnosis(f"n{number}"))


def _make_silent(*mirrors: StubApi) -> None:
    for mirror in mirrors:
        mirror.respond_with(b"", "404 Not Found")


def test_each_mirror_is_asked_once_and_a_healthy_cluster_gives_one_line(mirrors: list[StubApi]) -> None:
    _make_healthy(mirrors)

    result = _run_doctor_by_dns(mirrors)

    assert result.stdout == f"{ALL_HEALTHY}\n"
    assert result.stderr == ""
    assert result.exit_code == ExitCode.OK
    for mirror in mirrors:
        assert mirror.requests == [(DOCTOR_PATH, "")]


def test_a_fault_of_several_nodes_is_printed_once_and_a_silent_node_is_a_fault(mirrors: list[StubApi]) -> None:
    mirrors[0].respond_with(_diagnosis("n1", {"mirror-not-asked": "not found"}))
    mirrors[1].respond_with(_diagnosis("n2", {"mirror-not-asked": "timed out"}, why_no_test_pull="no CRI"))
    _make_silent(mirrors[2])

    result = _run_doctor_by_dns(mirrors)

    assert result.exit_code == ExitCode.FAULT
    lines = result.stdout.splitlines()
    assert lines[0] == "error: node-unreachable: 127.0.0.3"
    heading = lines.index("error: mirror-not-asked: n1, n2")
    assert lines[heading + 1 :] == [
        "  n1: not found",
        "  n2: timed out",
        f"  {FAULTS['mirror-not-asked'].meaning}",
        f"  Fix: {FAULTS['mirror-not-asked'].fix}",
        "not inspected: test pull: n2: no CRI",
        "3 nodes inspected",
    ]


def test_a_mirror_with_several_addresses_is_listed_once(mirrors: list[StubApi]) -> None:
    for mirror in mirrors:
        mirror.respond_with(_diagnosis("n1", why_no_test_pull="no CRI"))

    result = _run_doctor_by_dns(mirrors, "--json")

    report = json.loads(result.stdout)
    assert [diagnosis["node"] for diagnosis in report["nodes"]] == ["n1"]
    assert report["healthy"] is False
    assert result.exit_code == ExitCode.NO_ANSWER


def test_a_real_outage_comes_before_invented_registries_and_blames_no_node(mirrors: list[StubApi]) -> None:
    """`outages` are registries that have worked before. Those that are only `unreachable` may be a tenant's typos."""
    invented = [f"a{number}.test" for number in range(250)]
    mirrors[0].respond_with(_diagnosis("n1") | {"outages": ["z.test"], "unreachable": invented})
    mirrors[1].respond_with(_diagnosis("n2") | {"unreachable": [*invented, "z.test"]})
    mirrors[2].respond_with(_diagnosis("n3") | {"unreachable": invented})

    of_cluster = _run_doctor_by_dns(mirrors)
    of_first_mirror = _run_doctor("--api", mirrors[0].url)

    outage_line, invented_line, *_, last_line = of_cluster.stdout.splitlines()
    assert outage_line == "outage: z.test is down for 2 nodes"
    assert "and 245 more" in invented_line
    assert last_line == ALL_HEALTHY
    assert of_cluster.exit_code == ExitCode.OK
    assert of_first_mirror.stdout.startswith("outage: z.test is down")


def _refused(repository: str, cause: str = "no_grant", *, pulls: int = 1, registry: str = "z.test") -> dict[str, Any]:
    return {"registry": registry, "repository": repository, "cause": cause, "pulls": pulls}


def test_the_first_line_counts_the_refused_pulls_of_all_nodes(mirrors: list[StubApi]) -> None:
    mirrors[0].respond_with(_diagnosis("n1") | {"outages": ["a.test", "z.test"], "refused": [_refused("shop/web")]})
    refused = [_refused("shop/web", pulls=2), _refused("shop/api"), _refused("shop/db", "tag_moved")]
    mirrors[1].respond_with(_diagnosis("n2") | {"outages": ["a.test", "z.test"], "refused": refused})
    mirrors[2].respond_with(_diagnosis("n3") | {"outages": ["a.test"]})

    first_line, fix_for_grants, fix_for_tags, *_ = _run_doctor_by_dns(mirrors).stdout.splitlines()

    assert first_line == (
        "outage: z.test is down for 2 nodes, and 5 pulls were refused: shop/api, shop/web (no grant; sharedRegistries"
        " opens them); shop/db (the tag's new image is on no running node; staleTags opens them)"
    )
    assert "add z.test/shop/api, z.test/shop/web to sharedRegistries" in fix_for_grants
    assert "staleTags (--stale-tags) match z.test/shop/db" in fix_for_tags


def test_refused_pulls_fail_the_doctor_but_not_the_test_of_a_release(mirrors: list[StubApi]) -> None:
    _make_healthy(mirrors)
    mirrors[0].respond_with(_diagnosis("n1") | {"outages": ["z.test"], "refused": [_refused("shop/web")]})

    of_first_mirror = _run_doctor("--api", mirrors[0].url)

    assert of_first_mirror.stdout.startswith("outage: z.test is down for 1 node, and 1 pull was refused: shop/web")
    assert "healthy" not in of_first_mirror.stdout
    assert of_first_mirror.exit_code == ExitCode.FAULT
    assert _run_doctor_by_dns(mirrors).exit_code == ExitCode.OK


def test_the_report_of_a_cluster_with_refused_pulls_does_not_end_with_healthy(mirrors: list[StubApi]) -> None:
    _make_healthy(mirrors)
    mirrors[0].respond_with(_diagnosis("n1") | {"outages": ["z.test"], "refused": [_refused("shop/web")]})

    assert _run_doctor_by_dns(mirrors).stdout.splitlines()[-1] == "3 nodes inspected"


@pytest.mark.parametrize(
    ("refused", "text"),
    [
        pytest.param([_refused("web")], "z.test has failed, and 1 pull was refused", id="the registry is not down"),
        pytest.param([_refused("web", "later_cause")], "web (later_cause)", id="a later version's cause"),
        pytest.param([_refused(f"app{n}") for n in range(200)], "add all of z.test to", id="many repositories"),
    ],
)
def test_odd_refusals_are_shown_too(stub_api: StubApi, refused: list[dict[str, Any]], text: str) -> None:
    stub_api.respond_with(_diagnosis("n1") | {"refused": refused})

    assert text in _run_doctor("--api", stub_api.url).stdout


def test_only_a_registry_that_hangs_gets_the_advice_to_pull_in_parallel(stub_api: StubApi) -> None:
    stub_api.respond_with(_diagnosis("n1") | {"outages": ["a.test", "z.test"], "hanging": ["a.test"]})

    hanging_line, advice, failing_line, _conclusion = _run_doctor("--api", stub_api.url).stdout.splitlines()

    assert hanging_line == "outage: a.test is down for 1 node"
    assert "`serializeImagePulls: false`" in advice
    assert failing_line == "outage: z.test is down for 1 node"


def test_many_addresses_give_a_warning_that_dns_may_leave_out_nodes(
    mirrors: list[StubApi], monkeypatch: pytest.MonkeyPatch
) -> None:
    _make_healthy(mirrors)
    monkeypatch.setattr(by_dns, "_MIN_ADDRESSES_TO_WARN", len(ADDRESSES))

    result = _run_doctor_by_dns(mirrors)

    assert "nodes may be missing: DNS names 3 addresses" in result.stderr
    assert result.stdout == f"{ALL_HEALTHY}\n"
    assert result.exit_code == ExitCode.OK


@pytest.mark.parametrize(
    ("value", "code"),
    [
        pytest.param("nobody.invalid:9090", ExitCode.NO_ANSWER, id="an unknown name"),
        pytest.param("mirrors.test:0", ExitCode.USAGE, id="an invalid port"),
        pytest.param(":9090", ExitCode.USAGE, id="no name"),
        pytest.param("", ExitCode.USAGE, id="empty"),
    ],
)
def test_the_error_for_a_name_without_addresses_has_the_option_and_its_value(value: str, code: ExitCode) -> None:
    result = _run_doctor("--nodes", value)

    assert f"--nodes {value!r} leads to no node" in result.stderr
    assert result.exit_code == code


# -- `helm test` --


class HelmTest:
    """Runs the doctor as `helm test` does, with a fake Kubernetes API that has a pod at each of the `ADDRESSES`."""

    def __init__(self, mirrors_port: int, account_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._mirrors_port = mirrors_port
        self._account_dir = account_dir
        self._capsys = capsys
        self._kubernetes = FakeKubernetes()
        self.set_desired_pods(3)
        for number, address in enumerate(ADDRESSES, start=1):
            self.set_pod(f"n{number}", [address])
        write_account(account_dir)
        self._server = WSGIServer(("127.0.0.1", 0), self._kubernetes.wsgi, log=None)
        self._server.start()

        #: What the run has printed.
        self.stdout = ""
        self.stderr = ""

    def set_desired_pods(self, count: int) -> None:
        self._kubernetes.objects["/apis/apps/v1/namespaces/mirrors/daemonsets/rykte"] = {
            "spec": {"selector": {"matchLabels": {"app": "rykte"}}},
            "status": {"desiredNumberScheduled": count},
        }

    def set_pod(self, node: str, addresses: list[str], phase: str = "Running") -> None:
        status = {"phase": phase, "podIPs": [{"ip": address} for address in addresses]}
        pod = {"spec": {"nodeName": node}, "status": status}
        self._kubernetes.objects[f"/api/v1/namespaces/mirrors/pods/{node}"] = pod

    def forbid_requests(self) -> None:
        self._kubernetes.verbs.clear()

    def run(self, timeout_s: float = 2) -> object:
        """Return the exit code."""
        kubernetes = KubernetesApi(f"http://127.0.0.1:{self._server.server_port}", self._account_dir)
        mirrors = by_dns.MirrorsByDns(f"{DNS_NAME}:{self._mirrors_port}", timeout_s)
        with pytest.raises(SystemExit) as ended:
            by_dns.diagnose_daemon_set(mirrors, DaemonSetReader(kubernetes, "mirrors", "rykte"), as_json=False)
        self.stdout, self.stderr = self._capsys.readouterr()
        return ended.value.code

    def stop(self) -> None:
        self._server.stop()


@pytest.fixture
def helm_test(mirrors: list[StubApi], tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[HelmTest]:
    test = HelmTest(mirrors[0].port, tmp_path, capsys)
    yield test
    test.stop()


def test_helm_test_names_the_nodes_of_silent_mirrors_and_of_pods_without_an_address(
    mirrors: list[StubApi], helm_test: HelmTest
) -> None:
    mirrors[0].respond_with(_diagnosis("n1"))
    _make_silent(mirrors[1], mirrors[2])
    helm_test.set_desired_pods(4)
    helm_test.set_pod("n3", ["::ffff:127.0.0.3", "127.0.0.3"])
    helm_test.set_pod("n4", [])

    assert helm_test.run() == ExitCode.FAULT

    first, *_, last = helm_test.stdout.splitlines()
    assert first == "error: node-unreachable: n2, n3"
    assert last.endswith("only 1 responded: `kubectl rykte doctor` shows the state of the pods on n2, n3, n4")


def test_helm_test_does_not_ask_the_address_of_an_evicted_pod(mirrors: list[StubApi], helm_test: HelmTest) -> None:
    _make_healthy(mirrors)
    helm_test.set_pod("n4", ["127.0.0.4"], phase="Failed")

    assert helm_test.run() == ExitCode.OK


def test_helm_test_fails_if_it_may_not_ask_kubernetes(helm_test: HelmTest) -> None:
    helm_test.forbid_requests()

    with pytest.raises(ApiError, match="bind the ServiceAccount to a Role"):
        helm_test.run(timeout_s=0.01)


def test_helm_test_fails_if_the_daemon_set_has_no_node(helm_test: HelmTest) -> None:
    helm_test.set_desired_pods(0)

    with pytest.raises(ApiError, match="the DaemonSet 'rykte' has no node"):
        helm_test.run(timeout_s=0.01)


@pytest.mark.parametrize(
    ("fault", "severity", "code"),
    [
        ("mirror-restarts", "notice", ExitCode.OK),
        ("image-outdated", "notice", ExitCode.OK),
        ("cpu-throttled", "warning", ExitCode.FAULT),
    ],
)
def test_unlike_other_warnings_those_about_the_past_do_not_fail_helm_test(
    mirrors: list[StubApi], helm_test: HelmTest, fault: str, severity: str, code: ExitCode
) -> None:
    _make_healthy(mirrors)
    mirrors[0].respond_with(_diagnosis("n1", {fault: "detail"}))

    assert helm_test.run() == code

    assert helm_test.stdout.startswith(f"{severity}: {fault}: n1\n")


def _set_dns_answers(monkeypatch: pytest.MonkeyPatch, answers: list[list[str]]) -> None:
    """Let each lookup of `DNS_NAME` remove and return the first of these lists of addresses."""
    real_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(host: str, port: int, *args: Any, **kwargs: Any) -> list[Any]:
        if host != DNS_NAME:
            return real_getaddrinfo(host, port, *args, **kwargs)
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (each, port)) for each in answers.pop(0)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def test_helm_test_asks_the_mirrors_that_dns_leaves_out(
    mirrors: list[StubApi], helm_test: HelmTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    _make_healthy(mirrors)
    _set_dns_answers(monkeypatch, [ADDRESSES[:1]])

    assert helm_test.run() == ExitCode.OK

    assert helm_test.stdout == f"{ALL_HEALTHY}\n"


def test_for_the_pull_that_follows_helm_test_waits_until_dns_has_forgotten_the_old_pods(
    mirrors: list[StubApi], helm_test: HelmTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    _make_healthy(mirrors)
    remaining_answers = [["127.0.0.9"], ADDRESSES]
    _set_dns_answers(monkeypatch, remaining_answers)

    assert helm_test.run(timeout_s=30) == ExitCode.OK

    assert remaining_answers == []


def test_helm_test_waits_for_a_mirror_that_is_starting(mirrors: list[StubApi], helm_test: HelmTest) -> None:
    _make_healthy(mirrors)
    starting = _diagnosis("n3") | {"skipped": [{"topic": Topic.NODE, "reason": "starting"}]}
    mirrors[2].documents[DOCTOR_PATH] = iter([starting, _diagnosis("n3")])

    assert helm_test.run() == ExitCode.OK

    assert [len(mirror.requests) for mirror in mirrors] == [1, 1, 2]


@pytest.mark.parametrize(
    ("nodes_of_mirrors", "desired_pods", "expected_text", "code"),
    [
        pytest.param(["a", "b", "c"], 3, "3 nodes inspected", ExitCode.OK, id="all respond"),
        pytest.param(["a", "b", "c"], 4, "has 4 nodes, but only 3 responded", ExitCode.FAULT, id="one never appears"),
        pytest.param(["a", "b", "b"], 3, "has 3 nodes, but only 2 responded", ExitCode.FAULT, id="two share a node"),
    ],
)
def test_helm_test_needs_a_mirror_for_each_node(
    mirrors: list[StubApi],
    helm_test: HelmTest,
    nodes_of_mirrors: list[str],
    desired_pods: int,
    expected_text: str,
    code: ExitCode,
) -> None:
    for number, node in enumerate(nodes_of_mirrors):
        mirrors[number].respond_with(_diagnosis(node) | {"member": f"m{number}"})
    helm_test.set_desired_pods(desired_pods)

    assert helm_test.run() == code

    assert expected_text in helm_test.stdout
    assert [len(mirror.requests) for mirror in mirrors] == [1, 1, 1]
