"""Rykte's clients of the API server, with a real server but without a cluster.

The unit tests use a fake API server, which could be wrong about conflicts, permissions or watches. So these tests run
the same code against a real one. They cover three uses of the API server, each in a section of its own: the mirrors
find each other through a Lease; a mirror reads its node's zone; and `rykte untaint` takes a taint off new nodes.

The tests share one server, and each uses a namespace or Nodes of its own. `server.create_account(NAMESPACE, NAME,
*RULES)` creates the namespace and a service account with these RBAC rules, and returns the directory with its token.
"""

import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self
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
from lab.kubernetes.api import CORE
from lab.loopback.engines import PORT as GOSSIP_PORT
from lab.loopback.engines import fresh_host, make_engine
from lab.waiting import strict_wait_until, strict_wait_until_equal
from tests.contracts.membership import Recorder
from tests.e2e.api_server import RBAC, ApiServer

# A test kills a mirror that is sending a request to the API server. Only the garbage collector closes its socket.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed <socket object:ResourceWarning")

#: Leaves room for a Lease to expire, or for a client's pause after an error.
TIMEOUT_S = 30
LEASE_DURATION_S = 10
#: The RBAC rules that a mirror needs for the Lease. The right to create can't be limited to one name.
LEASE_RULES: tuple[dict[str, Any], ...] = (
    {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["create"]},
    {
        "apiGroups": ["coordination.k8s.io"],
        "resources": ["leases"],
        "resourceNames": ["rykte"],
        "verbs": ["get", "update"],
    },
)


@pytest.fixture(scope="module")
def server() -> Iterator[ApiServer]:
    with ApiServer() as server:
        yield server


def lease_in(namespace: str) -> Resource:
    return Resource("leases", "rykte", namespace)


def read_lease_spec(server: ApiServer, namespace: str) -> dict[str, Any]:
    return server.request("GET", lease_path(namespace, "rykte"))["spec"]


# --- Mirrors find each other through a Lease (`app/bootstrap/lease.py`)
#
# Mirrors exchange news directly, by *gossip*, but a new mirror needs the address of one other to begin. So the mirrors
# compete for a Lease. The winner, the *leader*, writes its address into the Lease, and the others join through it.


class DisconnectableApi:
    """Passes requests on to a real client, or fails them once `is_disconnected` is set."""

    def __init__(self, api: KubernetesApi) -> None:
        self._api = api
        self.is_disconnected = False

    def get(self, resource: Resource) -> dict[str, Any] | None:
        self._raise_if_disconnected()
        return self._api.get(resource)

    def create(self, resource: Resource, document: dict[str, Any]) -> dict[str, Any]:
        self._raise_if_disconnected()
        return self._api.create(resource, document)

    def replace(self, resource: Resource, document: dict[str, Any]) -> dict[str, Any]:
        self._raise_if_disconnected()
        return self._api.replace(resource, document)

    def _raise_if_disconnected(self) -> None:
        if self.is_disconnected:
            raise KubernetesError("the test has disconnected this client")


class Candidate:
    """The parts of a mirror that compete for the Lease and join the gossip. They run inside a `with` block."""

    def __init__(self, name: str, server: ApiServer, account: Path, namespace: str) -> None:
        host = fresh_host()
        self.name = name
        #: What the candidate writes into the Lease when it leads.
        self.identity = f"{name}@{host}:{GOSSIP_PORT}"

        self._api = DisconnectableApi(KubernetesApi(server.url, account))
        self._election = Election(name, lambda: (host, GOSSIP_PORT))
        self.bootstrapper = LeaseBootstrapper(
            self._api, lease_in(namespace), self._election, is_candidate=lambda: True, clock=time.monotonic
        )
        self._engine = make_engine(name, host)
        self._bootstrap = Bootstrap(self._engine, self.bootstrapper, rng=random.Random(name), clock=time.monotonic)

    def __enter__(self) -> Self:
        self._engine.start(Recorder())
        self._bootstrap.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.crash()  # the test is over, so the Lease need not be given up

    def __repr__(self) -> str:
        return self.name

    def is_leader(self) -> bool:
        return self._election.is_holder

    def member_names(self) -> set[str]:
        """Return the mirrors that this candidate knows as part of the gossip, including itself."""
        return {member.name for member in self._engine.members() if member.state.takes_part}

    def leave(self) -> None:
        """Stop. A leader gives up its Lease."""
        self._bootstrap.stop()
        self._engine.stop()

    def crash(self) -> None:
        """Stop without giving up the Lease."""
        self._api.is_disconnected = True
        self.leave()


def names_of(candidates: list[Candidate]) -> set[str]:
    return {candidate.name for candidate in candidates}


@contextmanager
def three_candidates_in_namespace(server: ApiServer, namespace: str) -> Iterator[list[Candidate]]:
    """Start three candidates at the same time, and wait until each of them sees all three."""
    account = server.create_account(namespace, "rykte", *LEASE_RULES)
    candidates = [Candidate(f"{namespace}-{number}", server, account, namespace) for number in range(3)]
    with ExitStack() as stack:
        for candidate in candidates:
            stack.enter_context(candidate)
        strict_wait_until_equal(
            "the members that each candidate sees",
            lambda: [candidate.member_names() for candidate in candidates],
            [names_of(candidates)] * 3,
            timeout_s=TIMEOUT_S,
        )
        yield candidates


def wait_for_single_leader(candidates: list[Candidate]) -> Candidate:
    """Wait until a candidate leads. Fails if several do."""
    (leader,) = strict_wait_until(
        f"one of {candidates} leads",
        lambda: [candidate for candidate in candidates if candidate.is_leader()],
        timeout_s=TIMEOUT_S,
    )
    return leader


def wait_for_successor(candidates: list[Candidate], old_leader: Candidate) -> Candidate:
    started_at = time.monotonic()
    successor = wait_for_single_leader([candidate for candidate in candidates if candidate is not old_leader])
    print(f"another candidate leads after {time.monotonic() - started_at:.1f} s")
    return successor


def test_mirrors_that_start_together_elect_one_leader_and_form_one_cluster(server: ApiServer) -> None:
    with three_candidates_in_namespace(server, "found") as candidates:
        leader = wait_for_single_leader(candidates)
        lease = read_lease_spec(server, "found")

    assert lease["holderIdentity"] == leader.identity
    assert lease["leaseDurationSeconds"] == LEASE_DURATION_S
    assert lease["leaseTransitions"] == 0  # the Lease has never changed hands


def test_after_the_leaders_crash_a_new_mirror_joins_through_the_successor(server: ApiServer) -> None:
    with three_candidates_in_namespace(server, "lost") as candidates:
        leader = wait_for_single_leader(candidates)

        leader.crash()
        successor = wait_for_successor(candidates, leader)  # the others read the Lease every 2 s, until it expires

        survivors = names_of(candidates) - {leader.name}
        with Candidate("late", server, server.create_account("lost", "late", *LEASE_RULES), "lost") as late:
            strict_wait_until_equal(
                "the new mirror's members", late.member_names, {"late", *survivors}, timeout_s=TIMEOUT_S
            )
            assert successor.is_leader()


def test_a_leader_that_leaves_gives_up_its_lease_at_once(server: ApiServer) -> None:
    with three_candidates_in_namespace(server, "left") as candidates:
        leader = wait_for_single_leader(candidates)

        leader.leave()

        assert read_lease_spec(server, "left").get("holderIdentity") != leader.identity
        wait_for_successor(candidates, leader)
        lease = read_lease_spec(server, "left")
        assert lease["leaseDurationSeconds"] == LEASE_DURATION_S
        assert lease["leaseTransitions"] == 1


def test_members_and_leader_survive_an_outage_longer_than_the_lease(server: ApiServer) -> None:
    with three_candidates_in_namespace(server, "away") as candidates:
        leader = wait_for_single_leader(candidates)

        server.stop()
        try:
            time.sleep(LEASE_DURATION_S + 2)
            for candidate in candidates:
                assert candidate.member_names() == names_of(candidates)
            with pytest.raises(BootstrapError, match=r"API server at .* can't be reached \(connection refused\)"):
                leader.bootstrapper.addresses()
        finally:
            server.start()

        strict_wait_until(f"{leader} leads again", leader.is_leader, timeout_s=TIMEOUT_S)
        for candidate in candidates:
            assert candidate.member_names() == names_of(candidates)
        assert read_lease_spec(server, "away")["leaseTransitions"] == 0


def test_a_mirror_logs_a_missing_rbac_rule_and_leads_once_it_is_added(server: ApiServer) -> None:
    account_without_rules = server.create_account("rights", "rykte")

    with capture_logs() as lines, Candidate("rights-0", server, account_without_rules, "rights") as candidate:
        (reason,) = strict_wait_until(
            "the log says `bootstrap failed`",
            lambda: [line["reason"] for line in lines if line["event"] == "bootstrap failed"],
            timeout_s=TIMEOUT_S,
        )
        assert 'cannot get resource "leases" in API group "coordination.k8s.io" in the namespace "rights"' in reason
        assert "resources: [leases], resourceNames: [rykte], verbs: [get]}" in reason

        role_path = f"{RBAC}/namespaces/rights/roles/rykte"
        server.request("PUT", role_path, server.request("GET", role_path) | {"rules": list(LEASE_RULES)})
        strict_wait_until("the candidate leads", candidate.is_leader, timeout_s=TIMEOUT_S)


# --- The client (`app/kubernetes/api.py` and `zone.py`) copes with the real server's tokens and errors


def test_after_an_invalid_token_the_next_request_reads_the_file_again(server: ApiServer) -> None:
    """The kubelet replaces a pod's token from time to time."""
    account = server.create_account("token", "rykte", *LEASE_RULES)
    api = KubernetesApi(server.url, account)
    token_file = account / "token"
    valid_token = token_file.read_text()

    token_file.write_text("spoilt")
    with pytest.raises(KubernetesError, match=r"HTTP 401 \(Unauthorized\)"):
        api.get(lease_in("token"))

    token_file.write_text(valid_token)
    assert api.get(lease_in("token")) is None  # the request works, and there is no Lease


def test_the_server_refuses_the_same_requests_as_the_fake(server: ApiServer) -> None:
    """`lab/fakes/kubernetes.py` imitates each of these rules, with the same status."""
    api = KubernetesApi(server.url, server.create_account("strict", "rykte", *LEASE_RULES))
    resource = lease_in("strict")
    new_lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "rykte"}}

    # A time needs six decimals and a time zone.
    for invalid_time in ("2026-11-24T10:00:00Z", "2026-11-24T10:00:00.123Z", "2026-11-24T10:00:00.123456"):
        with pytest.raises(KubernetesError, match="HTTP 400"):
            api.create(resource, new_lease | {"spec": {"renewTime": invalid_time}})
    valid_spec = {"holderIdentity": "a", "renewTime": "2026-11-24T10:00:00.000000Z"}
    stored = api.create(resource, new_lease | {"spec": valid_spec})

    # An object can be created only once.
    with pytest.raises(Conflict):
        api.create(resource, new_lease)

    # An update needs a `resourceVersion`.
    with pytest.raises(KubernetesError, match="HTTP 422"):
        api.replace(resource, new_lease | {"spec": {"holderIdentity": "b"}})

    # An update that changes nothing keeps the version.
    assert api.replace(resource, stored)["metadata"]["resourceVersion"] == stored["metadata"]["resourceVersion"]

    # After a real change, that version is outdated.
    api.replace(resource, stored | {"spec": {"holderIdentity": "b"}})
    with pytest.raises(Conflict):
        api.replace(resource, stored | {"spec": {"holderIdentity": "c"}})


def test_the_right_to_get_nodes_is_enough_to_read_the_zone(server: ApiServer) -> None:
    get_nodes = {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}
    account = server.create_account("zone", "zone", get_nodes, cluster_wide=True)
    server.request(
        "POST", f"{CORE}/nodes", {"metadata": {"name": "n1", "labels": {"topology.kubernetes.io/zone": "a"}}}
    )
    announced_tags: dict[str, str] = {}
    poller = ZonePoller(KubernetesApi(server.url, account), Resource("nodes", "n1"), announced_tags.update)

    def poll_and_read_tags() -> dict[str, str]:
        pause_s = poller.poll()
        assert pause_s > 0
        return announced_tags

    # The new rule can need a moment to take effect.
    strict_wait_until_equal("the tags for the gossip", poll_and_read_tags, {"zone": "a"}, timeout_s=TIMEOUT_S)
    poller.stop()


# --- `rykte untaint`, the *remover*
#
# A new node has a start-up taint, so that no pod pulls an image before the node's mirror is ready. The remover takes
# the taint off when the mirror's pod is ready. If that takes too long, it does so anyway, and creates an Event.

START_UP_TAINT = {"key": "rykte.test/not-ready", "effect": "NoSchedule"}
OTHER_TAINT = {"key": "other", "effect": "NoSchedule"}
#: The remover does not give up on a mirror while a test runs.
ENDLESS_TIMEOUT_S = 3600
READY_STATUS = {"conditions": [{"type": "Ready", "status": "True"}]}


class NodePool:
    """Nodes with the start-up taint, the pods on them, and replicas of the remover. The namespace is `pool`."""

    def __init__(self, server: ApiServer) -> None:
        self._server = server
        rules = [
            {"apiGroups": [""], "resources": ["nodes"], "verbs": ["list", "watch", "patch"]},
            {"apiGroups": [""], "resources": ["events"], "verbs": ["create", "list", "watch"]},
            {"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch"]},
        ]
        self._account = server.create_account("pool", "untaint", *rules, cluster_wide=True)

    @contextmanager
    def running_remover(self, *, timeout_s: int) -> Iterator[subprocess.Popen[bytes]]:
        """Run `rykte untaint` with the files and variables of a pod. It waits `timeout_s` for a node's mirror."""
        url = urlsplit(self._server.url)
        environment = os.environ | {
            "KUBERNETES_SERVICE_HOST": str(url.hostname),
            "KUBERNETES_SERVICE_PORT": str(url.port),
        }
        # In a mount namespace of its own, the process finds its account at the path that a pod has.
        script = f'mount -t tmpfs run /run && mkdir -p {ACCOUNT.parent} && ln -s {self._account} {ACCOUNT} && exec "$@"'
        as_in_pod = ["unshare", "--mount", "sh", "-c", script, "sh"]
        options = [
            f"--key={START_UP_TAINT['key']}",
            "--namespace=pool",
            "--label=role=mirror",
            f"--timeout={timeout_s}",
        ]

        command = [*as_in_pod, sys.executable, "-m", "app", "untaint", *options]
        with subprocess.Popen(command, env=environment) as process:
            try:
                yield process
            finally:
                process.kill()

    def add_node(self, name: str) -> None:
        """Add a ready node that has the start-up taint with two effects, and another taint."""
        taints = [START_UP_TAINT, OTHER_TAINT, START_UP_TAINT | {"effect": "NoExecute"}]
        node = {"metadata": {"name": name}, "spec": {"taints": taints}, "status": READY_STATUS}
        self._server.request("POST", f"{CORE}/nodes", node)

    def add_ready_pod(self, node: str, *, role: str) -> None:
        pods = f"{CORE}/namespaces/pool/pods"
        spec = {"nodeName": node, "serviceAccountName": "untaint", "containers": [{"name": "a", "image": "a"}]}
        pod = self._server.request("POST", pods, {"metadata": {"name": node, "labels": {"role": role}}, "spec": spec})
        self._server.request("PUT", f"{pods}/{node}/status", pod | {"status": READY_STATUS})

    def taint_again(self, name: str) -> None:
        node = self._server.request("GET", f"{CORE}/nodes/{name}")
        node["spec"]["taints"].append(START_UP_TAINT)
        self._server.request("PUT", f"{CORE}/nodes/{name}", node)

    def start_up_taints_of(self, name: str) -> list[dict[str, str]]:
        """Return the node's taints with the start-up taint's key. Fails if its other taint is gone."""
        taints = self._server.request("GET", f"{CORE}/nodes/{name}")["spec"]["taints"]
        assert OTHER_TAINT in taints
        return [taint for taint in taints if taint["key"] == START_UP_TAINT["key"]]

    def wait_until_untainted(self, name: str) -> None:
        strict_wait_until_equal(
            f"the start-up taints of {name}", lambda: self.start_up_taints_of(name), [], timeout_s=TIMEOUT_S
        )

    def nodes_of_timeout_events(self) -> list[str]:
        events = self._server.request("GET", f"{CORE}/events?fieldSelector=reason=MirrorNotReady")["items"]
        return [event["involvedObject"]["name"] for event in events]


@pytest.fixture(scope="module")
def pool(server: ApiServer) -> NodePool:
    return NodePool(server)


def test_only_a_node_with_a_ready_mirror_loses_the_taint(server: ApiServer, pool: NodePool) -> None:
    for name in ("early", "late", "no-mirror"):
        pool.add_node(name)
    # These removers take only pods with the label `role=mirror` for mirrors.
    pool.add_ready_pod("no-mirror", role="other")
    pool.add_ready_pod("early", role="mirror")

    with (
        pool.running_remover(timeout_s=ENDLESS_TIMEOUT_S) as first_replica,
        pool.running_remover(timeout_s=ENDLESS_TIMEOUT_S) as second_replica,
    ):
        # A mirror can be ready before the removers start, or afterwards.
        pool.wait_until_untainted("early")
        assert pool.start_up_taints_of("late")
        pool.add_ready_pod("late", role="mirror")
        pool.wait_until_untainted("late")

        # One replica is enough to remove a taint that returns.
        first_replica.terminate()
        pool.taint_again("early")
        pool.wait_until_untainted("early")

        # That replica also outlasts a restart of the API server.
        server.stop()
        server.start()
        pool.taint_again("late")
        pool.wait_until_untainted("late")

        assert pool.start_up_taints_of("no-mirror")
        second_replica.terminate()
        assert second_replica.wait(30) == 0

    assert {"early", "late", "no-mirror"}.isdisjoint(pool.nodes_of_timeout_events())


def test_two_replicas_report_each_nodes_timeout_in_a_single_event(pool: NodePool) -> None:
    # Both replicas act at the same moment. With ten nodes, they are likely to collide.
    names = [f"stuck-{number}" for number in range(10)]

    with pool.running_remover(timeout_s=3), pool.running_remover(timeout_s=3):
        for name in names:
            pool.add_node(name)
        for name in names:
            pool.wait_until_untainted(name)
        strict_wait_until(
            "each node has an Event", pool.nodes_of_timeout_events, satisfies=set(names).issubset, timeout_s=TIMEOUT_S
        )

    assert sorted(node for node in pool.nodes_of_timeout_events() if node in names) == names
