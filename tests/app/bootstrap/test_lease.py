"""`--bootstrap lease`: how a new node finds its cluster through a Kubernetes Lease.

To join the cluster, a node needs the address of one member, and it asks its *bootstrapper* for that. With this option,
one node, the *holder*, keeps its address in a Lease ("n1@10.0.0.1:7946") and renews it. Polls by thousands of nodes
would overload the API server, so only a few *candidates* poll the Lease, and one takes over if the renewals stop.

A *poll* reads the Lease, and then takes or renews it if the node may. `addresses()` polls once, and returns the
holder's address. The fixture `cluster` has a fake API server without a Lease, and a clock that moves only when a test
moves it. A node is a candidate unless the test says otherwise. test_election.py has the finer rules of the election.
"""

import random
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

import gevent
import pytest
from gevent.event import Event
from gevent.pywsgi import WSGIServer
from structlog.testing import capture_logs

from app.bootstrap.contract import BootstrapError, Bootstrapper
from app.bootstrap.election import Election
from app.bootstrap.lease import MAX_CANDIDATES, LeaseBootstrapper, is_among_candidates, lease_bootstrapper
from app.bootstrap.loop import Bootstrap
from app.config.config import Config
from app.kubernetes.api import KubernetesApi, Resource
from app.net.address import Address
from gossip.membership import Member, MemberState
from lab.fakes.clock import FakeClock
from lab.fakes.kubernetes import FakeKubernetes, lease_path, write_account
from lab.fakes.membership import FakeCluster
from lab.waiting import wait_until
from tests.contracts.bootstrapper import BootstrapperContract
from tests.contracts.membership import Recorder

LEASE = Resource("leases", name="rykte", namespace="mirrors")
ADDRESS_OF_N1 = ("10.0.0.1", 7946)
ADDRESS_OF_N2 = ("10.0.0.2", 7946)

#: `stop` ends a request at any point. If it is connecting just then, only the garbage collector closes the socket.
may_leave_a_socket_open = pytest.mark.filterwarnings("ignore:unclosed <socket object:ResourceWarning")


class Cluster:
    """A fake API server, and the bootstrappers of the nodes that use it. They share a fake clock."""

    def __init__(self, account: Path) -> None:
        self.api_server = FakeKubernetes()
        self.clock = FakeClock()
        self._http_server = WSGIServer(("127.0.0.1", 0), self.api_server.wsgi, log=None)
        self._http_server.start()
        self._account = account
        write_account(account)
        self._bootstrappers: list[LeaseBootstrapper] = []

    def add_node(self, number: int, *, is_candidate: bool = True, poll_interval_s: float = 2.0) -> LeaseBootstrapper:
        """Return the bootstrapper of the node at 10.0.0.<number>. It polls in the background only after `start`."""
        bootstrapper = LeaseBootstrapper(
            KubernetesApi(f"http://127.0.0.1:{self._http_server.server_port}", self._account),
            LEASE,
            Election(f"n{number}", get_address=lambda: (f"10.0.0.{number}", 7946)),
            is_candidate=lambda: is_candidate,
            clock=self.clock,
            poll_interval_s=poll_interval_s,
        )
        self._bootstrappers.append(bootstrapper)
        return bootstrapper

    def lease_spec(self) -> dict[str, object]:
        return self.api_server.objects[lease_path("mirrors", "rykte")]["spec"]

    def request_count(self, method: str) -> int:
        return self.api_server.asked.get(method, 0)

    def request_counts_by_method(self) -> dict[str, int]:
        return dict(self.api_server.asked)

    def allow_only(self, *, rbac_verbs: set[str]) -> None:
        self.api_server.verbs = rbac_verbs

    def stop(self) -> None:
        for bootstrapper in self._bootstrappers:
            bootstrapper.stop()
        self._http_server.stop()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster without nodes and without a Lease."""
    cluster = Cluster(account=tmp_path)
    yield cluster
    cluster.stop()


class TestLeaseBootstrapper(BootstrapperContract):
    """Runs the tests that every bootstrapper must pass. Each method returns a bootstrapper in one situation."""

    @pytest.fixture(autouse=True)
    def _use_cluster(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def with_members(self) -> tuple[Bootstrapper, Sequence[Address]]:
        self.cluster.add_node(1).poll_lease()
        return self.cluster.add_node(2), [ADDRESS_OF_N1]

    def without_members(self) -> Bootstrapper:
        return self.cluster.add_node(1, is_candidate=False)

    def out_of_order(self) -> Bootstrapper | None:
        self.cluster.allow_only(rbac_verbs=set())
        return self.cluster.add_node(1)


# -- taking the Lease --


def test_another_node_takes_over_a_lease_that_is_not_renewed(
    cluster: Cluster,
) -> None:
    n1 = cluster.add_node(1)
    n2 = cluster.add_node(2)
    assert n1.addresses() == [ADDRESS_OF_N1]
    assert n2.addresses() == [ADDRESS_OF_N1]

    # n1 stays silent for 3 * 4 s, and a Lease lasts 10 s. n2 polls in between, because it would take one long gap
    # between its polls for an outage of the API server, during which n1 could not have renewed.
    for _ in range(2):
        cluster.clock.now += 4.0
        n2.addresses()
    cluster.clock.now += 4.0

    assert n2.addresses() == [ADDRESS_OF_N2]
    assert n1.addresses() == [ADDRESS_OF_N2]


def test_the_loser_of_a_race_returns_the_address_of_the_winner(cluster: Cluster) -> None:
    winner = cluster.add_node(1)
    loser = cluster.add_node(2)
    real_get = loser.api.get

    def find_no_lease_and_be_overtaken(_resource: Resource) -> None:
        """The loser's first read returns None for "no Lease". Just then, the winner creates the Lease."""
        loser.api.get = real_get  # later reads are real
        winner.poll_lease()

    loser.api.get = find_no_lease_and_be_overtaken

    assert loser.addresses() == [ADDRESS_OF_N1]
    # The winner reads and creates. The loser fails to create, and reads.
    assert cluster.request_counts_by_method() == {"GET": 2, "POST": 2}


def test_the_error_for_a_missing_permission_names_the_rbac_rule(cluster: Cluster) -> None:
    cluster.allow_only(rbac_verbs={"create"})

    with pytest.raises(
        BootstrapError,
        match=r"leases mirrors/rykte: .*a Role in the namespace mirrors with {apiGroups:"
        r' \["coordination.k8s.io"\], resources: \[leases\], resourceNames: \[rykte\], verbs: \[get\]}',
    ):
        cluster.add_node(1).addresses()


def test_the_lease_of_another_program_is_an_error_and_stays_unchanged(cluster: Cluster) -> None:
    node = cluster.add_node(1)
    node.api.create(LEASE, {"metadata": {"name": "rykte"}, "spec": {"holderIdentity": "x"}})

    with pytest.raises(BootstrapError, match="held by 'x', which is not a node of Rykte"):
        node.addresses()

    assert cluster.request_count("PUT") == 0


# -- polling in the background --


@may_leave_a_socket_open
def test_a_candidate_keeps_polling_despite_refused_requests(cluster: Cluster) -> None:
    cluster.allow_only(rbac_verbs=set())
    node = cluster.add_node(1, poll_interval_s=0.001)

    with capture_logs() as logs:
        node.start(report_address=lambda _address: None)
        wait_until("three refused reads", lambda: cluster.request_count("GET"), satisfies=lambda count: count >= 3)
        cluster.allow_only(rbac_verbs={"get", "create", "update"})
        wait_until("two renewals", lambda: cluster.request_count("PUT"), satisfies=lambda count: count >= 2)
        node.stop()
        node.stop()  # a second call must do nothing

    assert [log["event"] for log in logs] == ["holding the lease", "lease released"]


def test_a_node_that_is_no_candidate_does_not_poll(cluster: Cluster) -> None:
    node = cluster.add_node(1, is_candidate=False, poll_interval_s=0.001)

    node.start(report_address=lambda _address: None)
    for _ in range(20):
        gevent.sleep(0.002)

    assert cluster.request_counts_by_method() == {}


@may_leave_a_socket_open
@pytest.mark.parametrize("new_number", [pytest.param(1, id="the holder restarts"), pytest.param(3, id="a new node")])
@pytest.mark.parametrize(
    "remaining_numbers", [pytest.param([2], id="one node remains"), pytest.param([2, 4, 5], id="three remain")]
)
def test_a_holder_outside_of_the_cluster_is_joined_at_once(
    cluster: Cluster, new_number: int, remaining_numbers: list[int]
) -> None:
    """A node that is alone may take the free Lease of a running cluster, and believe that it is the first node.

    So a candidate that sees an unknown holder joins it at once, and does not wait for its next regular search.
    """
    # Step 1: a cluster is running. Its members talk over a fake gossip network, apart from the API server.
    gossip = FakeCluster()
    members = {number: gossip.node(f"n{number}", host=f"10.0.0.{number}") for number in (1, *remaining_numbers)}
    for member in members.values():
        member.start(Recorder())  # a listener for events, which this test ignores
        member.join([members[1].address])

    # Step 2: n1 holds the Lease. n2 runs `Bootstrap`, the loop that joins the addresses from its bootstrapper.
    holder = cluster.add_node(1)
    holder.poll_lease()
    n2 = cluster.add_node(2, poll_interval_s=0.001, is_candidate=False)
    join_loop_of_n2 = Bootstrap(members[2], n2, random.Random(1), clock=cluster.clock)
    join_loop_of_n2.start()
    join_loop_of_n2.wait_until_ready(timeout_s=10, first_sync=Event())  # its next regular search is a minute away

    # Step 3: n1 leaves, and releases the Lease.
    members[1].leave(timeout_s=1)
    members[1].stop()
    holder.stop()

    # Step 4: a newcomer that knows no member takes the Lease.
    newcomer = gossip.node("new", host=f"10.0.0.{new_number}")
    newcomer.start(Recorder())
    cluster.add_node(new_number).poll_lease()

    # Step 5: n2 begins to poll. As a candidate from the start, it could have taken the Lease itself.
    n2.is_candidate = lambda: True
    # One poll should be enough. The limit of 20 only ends the wait if the test fails.
    last_allowed_poll = cluster.request_count("GET") + 20
    wait_until(
        "n2 joins the newcomer, or polls 20 times without doing so",
        lambda: {"members": len(newcomer.members()), "polls": cluster.request_count("GET")},
        satisfies=lambda seen: seen["members"] > 1 or seen["polls"] >= last_allowed_poll,
    )
    join_loop_of_n2.stop()

    assert len(newcomer.members()) == len(remaining_numbers) + 1  # the newcomer counts itself


# -- releasing the Lease --
# A holder that stops clears its name from the Lease, so that the others need not wait 10 s for the Lease to expire.


def test_a_released_lease_can_be_taken_at_once(cluster: Cluster) -> None:
    n1 = cluster.add_node(1)
    n2 = cluster.add_node(2)
    assert n1.addresses() == [ADDRESS_OF_N1]
    assert n2.addresses() == [ADDRESS_OF_N1]

    n1.stop()

    assert n2.addresses() == [ADDRESS_OF_N2]
    assert cluster.lease_spec()["leaseTransitions"] == 1


def test_a_node_that_is_not_the_holder_stops_without_a_request(cluster: Cluster) -> None:
    cluster.add_node(1).poll_lease()
    other_node = cluster.add_node(2)
    other_node.poll_lease()
    requests_before = cluster.request_counts_by_method()

    other_node.stop()

    assert cluster.request_counts_by_method() == requests_before


def test_a_former_holder_does_not_release_the_lease_of_its_successor(cluster: Cluster) -> None:
    former_holder = cluster.add_node(1)
    former_holder.poll_lease()
    cluster.lease_spec()["holderIdentity"] = "n3@10.0.0.3:7946"  # n1 has not seen this yet

    former_holder.stop()

    assert cluster.request_count("PUT") == 0
    assert cluster.lease_spec()["holderIdentity"] == "n3@10.0.0.3:7946"


@pytest.mark.parametrize(
    "allowed_verbs", [pytest.param(set(), id="reading is refused"), pytest.param({"get"}, id="writing is refused")]
)
def test_a_lease_that_cannot_be_released_is_left_to_expire(cluster: Cluster, allowed_verbs: set[str]) -> None:
    holder = cluster.add_node(1)
    holder.poll_lease()
    cluster.allow_only(rbac_verbs=allowed_verbs)

    with capture_logs() as logs:
        holder.stop()

    assert [log["event"] for log in logs] == ["can't release the lease, it will expire"]


# -- who is a candidate --
# Only members that run a mirror (Rykte's registry server) count. They publish its port in the tag "http".


def _nine_members(name_prefix: str, state: MemberState, *, tags: dict[str, str]) -> list[Member]:
    return [Member(f"{name_prefix}{number}", "10.0.0.1", 7946, state, tags) for number in range(9)]


def test_only_the_first_running_mirrors_by_name_are_candidates() -> None:
    # Each group alone could fill all five places, and the two that must not count come first by name.
    members_without_mirror = _nine_members("a", MemberState.ALIVE, tags={})
    failed_mirrors = _nine_members("b", MemberState.FAILED, tags={"http": "5000"})
    mirrors = _nine_members("c", MemberState.ALIVE, tags={"http": "5000"})
    members = [*members_without_mirror, *failed_mirrors, *mirrors]

    candidates = [mirror for mirror in mirrors if is_among_candidates(mirror, members)]

    assert candidates == mirrors[:MAX_CANDIDATES]


def test_mirrors_of_all_protocol_versions_share_the_places_of_the_candidates() -> None:
    old_mirrors = _nine_members("a", MemberState.ALIVE, tags={"http": "5000", "v": "2"})
    new_mirror = Member("b", "10.0.0.1", 7946, MemberState.ALIVE, {"http": "5000", "v": "3"})

    assert not is_among_candidates(new_mirror, [*old_mirrors, new_mirror])


def test_a_mirror_that_is_alone_is_a_candidate() -> None:
    mirror = Member("c8", "10.0.0.1", 7946, MemberState.ALIVE, {"http": "5000"})

    assert is_among_candidates(mirror, members=[mirror])


# -- making the bootstrapper from the options --

LEASE_OPTIONS = {"open": "true", "bootstrap": "lease", "bootstrap_lease_name": "rykte", "advertise_addr": "127.0.0.1"}


def test_the_lease_gets_the_address_of_the_serf_agent(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """With `--engine serf`, a separate program does the gossip. New nodes need its address, not the configured one."""
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.9")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "443")
    (tmp_path / "namespace").write_text("x")
    agent = FakeCluster().node("n1", host="10.0.0.1")
    config = Config.from_options({**LEASE_OPTIONS, "engine": "serf", "node_name": "n1", "gossip_addr": ":1"})

    bootstrapper = lease_bootstrapper(config, agent, account=tmp_path)
    bootstrapper.stop()  # must also work before the agent starts, while its address is unknown
    no_lease = None
    lease = bootstrapper.election.lease_to_write(no_lease, datetime.now(UTC), is_candidate=True)

    assert lease is not None
    assert lease["spec"]["holderIdentity"] == f"n1@10.0.0.1:{agent.local().port}"


def test_outside_of_a_pod_the_error_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    config = Config.from_options(LEASE_OPTIONS)

    with pytest.raises(BootstrapError, match=r"--bootstrap lease can't be used here: .*is this a pod\?"):
        lease_bootstrapper(config, FakeCluster().node("n1"))
