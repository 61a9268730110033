"""Clients of the API server, tested with a real one: elections by a Lease, missing rights, and `rykte untaint`."""

import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from structlog.testing import capture_logs

from app.bootstrap.contract import BootstrapError
from app.bootstrap.election import Election
from app.bootstrap.lease import LeaseBootstrapper
from app.bootstrap.loop import Bootstrap
from app.kubernetes.api import ACCOUNT, Conflict, KubernetesApi, KubernetesError, Resource
from app.kubernetes.zone import ZonePoller
from lab.fakes.kubernetes import lease_path
from lab.loopback.engines import PORT, fresh_host, make_engine, wait
from tests.contracts.membership import Recorder
from tests.e2e.api_server import ApiServer

# A test kills a node that is sending a request to the API server. Only the garbage collector closes the node's socket.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed <socket object:ResourceWarning")

_GROUP = "coordination.k8s.io"
#: The RBAC rules that a node needs for the Lease. The right to create can't be limited to one name.
_RULES: tuple[dict[str, Any], ...] = (
    {"apiGroups": [_GROUP], "resources": ["leases"], "verbs": ["create"]},
    {"apiGroups": [_GROUP], "resources": ["leases"], "resourceNames": ["rykte"], "verbs": ["get", "update"]},
)


@pytest.fixture(scope="module")
def server() -> Iterator[ApiServer]:
    """One API server for all tests. Each test has its own namespace."""
    with ApiServer() as server:
        yield server


class _Line:
    """A client for the API server that fails while `is_cut` is set."""

    def __init__(self, api: KubernetesApi) -> None:
        self._api = api
        self.is_cut = False

    def get(self, resource: Resource) -> dict[str, Any] | None:
        self._check()
        return self._api.get(resource)

    def create(self, resource: Resource, document: dict[str, Any]) -> dict[str, Any]:
        self._check()
        return self._api.create(resource, document)

    def replace(self, resource: Resource, document: dict[str, Any]) -> dict[str, Any]:
        self._check()
        return self._api.replace(resource, document)

    def _check(self) -> None:
        if self.is_cut:
            raise KubernetesError("the line is cut")


class _Node:
    """A node with an engine and a bootstrap loop that uses a Lease."""

    def __init__(self, name: str, server: ApiServer, account: Path, place: Resource) -> None:
        self.name = name
        self.host = fresh_host()
        self.engine = make_engine(name, self.host)
        self.line = _Line(KubernetesApi(server.url, account))
        self.election = Election(name, lambda: (self.host, PORT))
        rng = random.Random(name)
        self.lease = LeaseBootstrapper(self.line, place, self.election, is_candidate=lambda: True, clock=time.monotonic)
        self.loop = Bootstrap(self.engine, self.lease, rng=rng, clock=time.monotonic)

    def __enter__(self) -> "_Node":
        self.engine.start(Recorder())
        self.loop.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.crash()

    def crash(self) -> None:
        """Stop the node like a crash: it does not release the Lease."""
        self.line.is_cut = True
        self.leave()

    def leave(self) -> None:
        """Stop the node. If it has the Lease, it gives it up."""
        self.loop.stop()
        self.engine.stop()

    def sees(self, *nodes: "_Node") -> bool:
        present = {each.name for each in self.engine.members() if each.state.takes_part}
        return present == {each.name for each in nodes}

    def leads(self) -> bool:
        return self.election.is_holder


def _nodes(stack: ExitStack, server: ApiServer, namespace: str, count: int) -> list[_Node]:
    account = server.account(namespace, "rykte", *_RULES)
    place = Resource("leases", "rykte", namespace)
    return [stack.enter_context(_Node(f"{namespace}-{number}", server, account, place)) for number in range(count)]


def _leader(nodes: list[_Node]) -> _Node:
    wait(lambda: any(each.leads() for each in nodes))
    (leader,) = (each for each in nodes if each.leads())
    return leader


def test_nodes_find_each_other_by_the_lease(server: ApiServer) -> None:
    """Three nodes start at the same time. One of them gets the Lease, and all form one cluster."""
    with ExitStack() as stack:
        nodes = _nodes(stack, server, "found", 3)
        wait(lambda: all(each.sees(*nodes) for each in nodes))
        leader = _leader(nodes)
        spec = server.admin("GET", lease_path("found", "rykte"))["spec"]
        assert spec["holderIdentity"] == f"{leader.name}@{leader.host}:{PORT}"
        assert (spec["leaseDurationSeconds"], spec["leaseTransitions"]) == (10, 0)


def test_leader_crashes(server: ApiServer) -> None:
    """If the leader crashes, another node gets the Lease, and new nodes join it."""
    with ExitStack() as stack:
        nodes = _nodes(stack, server, "lost", 3)
        wait(lambda: all(each.sees(*nodes) for each in nodes))
        leader = _leader(nodes)
        leader.crash()
        gone_at = time.monotonic()
        rest = [each for each in nodes if each is not leader]
        follower = _leader(rest)
        # How long this takes: the Lease expires after 10 s, and the other nodes read it every 2 s.
        print(f"another led after {time.monotonic() - gone_at:.1f} s")
        account = server.account("lost", "late", *_RULES)
        late = stack.enter_context(_Node("late", server, account, Resource("leases", "rykte", "lost")))
        wait(lambda: late.sees(late, *rest))
        assert follower.leads()


def test_leader_leaves(server: ApiServer) -> None:
    """A leader that leaves gives up its Lease, so another node gets it at once."""
    with ExitStack() as stack:
        nodes = _nodes(stack, server, "left", 3)
        wait(lambda: all(each.sees(*nodes) for each in nodes))
        leader = _leader(nodes)
        leader.leave()
        spec = server.admin("GET", lease_path("left", "rykte"))["spec"]
        assert spec.get("holderIdentity") != f"{leader.name}@{leader.host}:{PORT}"
        left_at = time.monotonic()
        _leader([each for each in nodes if each is not leader])
        print(f"another led after {time.monotonic() - left_at:.1f} s")
        spec = server.admin("GET", lease_path("left", "rykte"))["spec"]
        assert (spec["leaseDurationSeconds"], spec["leaseTransitions"]) == (10, 1)


def test_api_server_is_down(server: ApiServer) -> None:
    """If the API server is down for longer than a Lease is valid, no member is lost, and the same node leads
    afterwards.
    """
    with ExitStack() as stack:
        nodes = _nodes(stack, server, "away", 3)
        wait(lambda: all(each.sees(*nodes) for each in nodes))
        leader = _leader(nodes)
        server.stop()
        try:
            down_at = time.monotonic()
            wait(lambda: time.monotonic() - down_at > 12.0)
            assert all(each.sees(*nodes) for each in nodes)
            with pytest.raises(BootstrapError, match=r"API server at .* can't be reached \(connection refused\)"):
                leader.lease.addresses()
        finally:
            server.start()
        wait(leader.leads)
        assert all(each.sees(*nodes) for each in nodes)
        assert server.admin("GET", lease_path("away", "rykte"))["spec"]["leaseTransitions"] == 0


def test_missing_rights(server: ApiServer) -> None:
    """If a right is missing, the log names the rule. When the rule exists, the node continues without a restart."""
    account = server.account("rights", "rykte")
    with capture_logs() as lines, _Node("rights-0", server, account, Resource("leases", "rykte", "rights")) as alone:
        wait(lambda: any(line["event"] == "bootstrap failed" for line in lines))
        (line,) = [line for line in lines if line["event"] == "bootstrap failed"]
        assert (
            'cannot get resource "leases" in API group "coordination.k8s.io" in the namespace "rights"'
            in (line["reason"])
        )
        assert "resources: [leases], resourceNames: [rykte], verbs: [get]}" in line["reason"]
        roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/rights/roles/rykte"
        role = server.admin("GET", roles)
        server.admin("PUT", roles, {**role, "rules": list(_RULES)})
        wait(alone.leads)


def test_invalid_token(server: ApiServer) -> None:
    """With an invalid token, a request fails. The next one reads the file again, since the kubelet replaces it."""
    account = server.account("token", "rykte", *_RULES)
    place, good = Resource("leases", "rykte", "token"), (account / "token").read_text()
    api = KubernetesApi(server.url, account)
    (account / "token").write_text("spoilt")
    with pytest.raises(KubernetesError, match=r"HTTP 401 \(Unauthorized\)"):
        api.get(place)
    (account / "token").write_text(good)
    assert api.get(place) is None


def test_fake_is_as_strict_as_the_server(server: ApiServer) -> None:
    """The real API server refuses the same requests as `lab/fakes/kubernetes.py`, with the same status."""
    account = server.account("strict", "rykte", *_RULES)
    place = Resource("leases", "rykte", "strict")
    api = KubernetesApi(server.url, account)
    kind = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "rykte"}}
    for time_text in ("2026-11-24T10:00:00Z", "2026-11-24T10:00:00.123Z", "2026-11-24T10:00:00.123456"):
        with pytest.raises(KubernetesError, match="HTTP 400"):
            api.create(place, {**kind, "spec": {"renewTime": time_text}})
    made = api.create(place, {**kind, "spec": {"holderIdentity": "a", "renewTime": "2026-11-24T10:00:00.000000Z"}})
    with pytest.raises(Conflict):
        api.create(place, kind)
    with pytest.raises(KubernetesError, match="HTTP 422"):
        api.replace(place, {**kind, "spec": {"holderIdentity": "b"}})
    assert api.replace(place, made)["metadata"]["resourceVersion"] == made["metadata"]["resourceVersion"]
    api.replace(place, {**made, "spec": {"holderIdentity": "b"}})
    with pytest.raises(Conflict):
        api.replace(place, {**made, "spec": {"holderIdentity": "c"}})


def test_node_labels(server: ApiServer) -> None:
    """The right to get nodes is enough to read the zone."""
    account = server.account(
        "zone", "zone", {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}, cluster=True
    )
    server.admin("POST", "/api/v1/nodes", {"metadata": {"name": "n1", "labels": {"topology.kubernetes.io/zone": "a"}}})
    found = dict[str, str]()
    follower = ZonePoller(KubernetesApi(server.url, account), Resource("nodes", "n1"), found.update)
    wait(lambda: follower.poll() > 0 and found == {"zone": "a"})
    follower.stop()


_TAINT = {"key": "rykte.test/not-ready", "effect": "NoSchedule"}
_OTHER_TAINT = {"key": "other", "effect": "NoSchedule"}
_READY = {"conditions": [{"type": "Ready", "status": "True"}]}


class _Pool:
    """Nodes with the start-up taint, and their mirrors. Only the namespace `pool` has pods."""

    def __init__(self, server: ApiServer) -> None:
        self._server = server
        rules = {"nodes": ["list", "watch", "patch"], "events": ["create", "list", "watch"], "pods": ["list", "watch"]}
        granted = ({"apiGroups": [""], "resources": [kind], "verbs": verbs} for kind, verbs in rules.items())
        self._account = server.account("pool", "untaint", *granted, cluster=True)

    @contextmanager
    def remover(self, timeout_s: int) -> Iterator["subprocess.Popen[bytes]"]:
        """Run `rykte untaint` with the files and variables of a pod."""
        url = urlsplit(self._server.url)
        variables = {"KUBERNETES_SERVICE_HOST": url.hostname, "KUBERNETES_SERVICE_PORT": str(url.port)}
        as_pod = f'mount -t tmpfs run /run && mkdir -p {ACCOUNT.parent} && ln -s "$0" {ACCOUNT} && exec "$@"'
        words = [f"--key={_TAINT['key']}", "--namespace=pool", "--label=role=mirror", f"--timeout={timeout_s}"]
        command = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            as_pod,
            self._account,
            sys.executable,
            "-m",
            "app",
            "untaint",
            *words,
        ]
        with subprocess.Popen(command, env=os.environ | variables) as process:
            try:
                yield process
            finally:
                process.kill()

    def add_node(self, name: str) -> None:
        taints = [_TAINT, _OTHER_TAINT, {**_TAINT, "effect": "NoExecute"}]
        node = {"metadata": {"name": name}, "spec": {"taints": taints}, "status": _READY}
        self._server.admin("POST", "/api/v1/nodes", node)

    def add_pod(self, node: str, role: str = "mirror") -> None:
        """Add a pod that is ready."""
        spec = {"nodeName": node, "serviceAccountName": "untaint", "containers": [{"name": "a", "image": "a"}]}
        pods = "/api/v1/namespaces/pool/pods"
        pod = self._server.admin("POST", pods, {"metadata": {"name": node, "labels": {"role": role}}, "spec": spec})
        self._server.admin("PUT", f"{pods}/{node}/status", {**pod, "status": _READY})

    def taint_again(self, name: str) -> None:
        node = self._server.admin("GET", f"/api/v1/nodes/{name}")
        node["spec"]["taints"].append(_TAINT)
        self._server.admin("PUT", f"/api/v1/nodes/{name}", node)

    def is_free(self, name: str) -> bool:
        """Return whether the start-up taint is gone. Fails if another taint is gone."""
        taints = self._server.admin("GET", f"/api/v1/nodes/{name}")["spec"]["taints"]
        assert _OTHER_TAINT in taints
        return all(each["key"] != _TAINT["key"] for each in taints)

    def reported(self) -> list[str]:
        """Return the node of each Event about a timeout."""
        events = self._server.admin("GET", "/api/v1/events?fieldSelector=reason=MirrorNotReady")["items"]
        return [each["involvedObject"]["name"] for each in events]


@pytest.fixture(scope="module")
def pool(server: ApiServer) -> _Pool:
    return _Pool(server)


def test_taint_is_removed_when_the_mirror_is_ready(server: ApiServer, pool: _Pool) -> None:
    """Only nodes with a ready mirror lose the taint: again when it returns, with one replica, and after an outage."""
    for name in ("early", "late", "foreign"):
        pool.add_node(name)
    pool.add_pod("foreign", role="other")
    pool.add_pod("early")
    with pool.remover(3600) as first, pool.remover(3600) as second:
        wait(lambda: pool.is_free("early"))
        assert not pool.is_free("late")
        pool.add_pod("late")
        wait(lambda: pool.is_free("late"))
        first.terminate()
        pool.taint_again("early")
        wait(lambda: pool.is_free("early"))
        server.stop()
        server.start()
        pool.taint_again("late")
        wait(lambda: pool.is_free("late"))
        assert not pool.is_free("foreign")
        second.terminate()
        assert second.wait(30) == 0
    assert not {"early", "late", "foreign"} & set(pool.reported())


def test_taint_is_removed_at_the_timeout(pool: _Pool) -> None:
    """Nodes without a mirror lose the taint too. Each gets one Event, although two replicas act at the same moment."""
    names = [f"stuck-{number}" for number in range(10)]
    with pool.remover(3), pool.remover(3):
        for name in names:
            pool.add_node(name)
        wait(lambda: all(map(pool.is_free, names)) and set(names) <= set(pool.reported()))
    assert sorted(each for each in pool.reported() if each in names) == names
