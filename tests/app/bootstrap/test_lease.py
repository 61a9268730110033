"""Tests for `--bootstrap lease`, with which new nodes find their cluster at the address in a Kubernetes Lease.

The *holder* of the Lease renews it, and a few *candidates* poll it, so that one of them can take over. Each call of
`addresses` polls too. The rules of that election are tested in test_election.py.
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
        self.cluster.api_server.verbs = set()  # RBAC allows nothing
        return self.cluster.add_node(1)


# -- taking the Lease --


def test_the_first_node_takes_the_lease_and_another_takes_over_ten_seconds_after_its_last_renewal(
    cluster: Cluster,
) -> None:
    n1 = cluster.add_node(1)
    n2 = cluster.add_node(2)
    assert n1.addresses() == [ADDRESS_OF_N1]
    assert n2.addresses() == [ADDRESS_OF_N1]

    # A longer gap between two polls would pass for an outage of the API server.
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
        loser.api.get = real_get
        winner.poll_lease()

    loser.api.get = find_no_lease_and_be_overtaken

    assert loser.addresses() == [ADDRESS_OF_N1]
    # The winner reads and creates. The loser fails to create, and reads.
    assert cluster.api_server.asked == {"GET": 2, "POST": 2}


def test_the_error_for_a_missing_permission_has_the_rbac_rule_that_grants_it(cluster: Cluster) -> None:
    cluster.api_server.verbs = {"create"}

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
def test_a_candidate_polls_despite_errors_and_then_renews_the_lease_until_it_stops(cluster: Cluster) -> None:
    cluster.api_server.verbs = set()
    node = cluster.add_node(1, poll_interval_s=0.001)

    with capture_logs() as logs:
        node.start(report_address=lambda _address: None)
        wait_until("three refused reads", lambda: cluster.request_count("GET"), satisfies=lambda count: count >= 3)
        cluster.api_server.verbs = {"get", "create", "update"}
        wait_until("two renewals", lambda: cluster.request_count("PUT"), satisfies=lambda count: count >= 2)
        node.stop()
        node.stop()  # a second call must do nothing

    assert [log["event"] for log in logs] == ["holding the lease", "lease released"]


def test_a_node_that_is_no_candidate_does_not_poll(cluster: Cluster) -> None:
    node = cluster.add_node(1, is_candidate=False, poll_interval_s=0.001)

    node.start(report_address=lambda _address: None)
    for _ in range(20):
        gevent.sleep(0.002)

    assert cluster.api_server.asked == {}


@may_leave_a_socket_open
@pytest.mark.parametrize("new_number", [pytest.param(1, id="the holder restarts"), pytest.param(3, id="a new node")])
@pytest.mark.parametrize(
    "remaining_numbers", [pytest.param([2], id="one node remains"), pytest.param([2, 4, 5], id="three remain")]
)
def test_a_holder_outside_of_the_cluster_is_joined_at_once(
    cluster: Cluster, new_number: int, remaining_numbers: list[int]
) -> None:
    """If a node that is alone takes the free Lease of a running cluster, a candidate joins it after its next poll."""
    network = FakeCluster()
    members = {number: network.node(f"n{number}", host=f"10.0.0.{number}") for number in (1, *remaining_numbers)}
    for member in members.values():
        member.start(Recorder())
        member.join([members[1].address])
    holder = cluster.add_node(1)
    holder.poll_lease()
    n2 = cluster.add_node(2, poll_interval_s=0.001, is_candidate=False)
    search_of_n2 = Bootstrap(members[2], n2, random.Random(1), clock=cluster.clock)
    search_of_n2.start()
    search_of_n2.wait_until_ready(timeout_s=10, first_sync=Event())  # its next regular round is a minute away

    members[1].leave(timeout_s=1)
    members[1].stop()
    holder.stop()
    newcomer = network.node("new", host=f"10.0.0.{new_number}")
    newcomer.start(Recorder())
    cluster.add_node(new_number).poll_lease()
    n2.is_candidate = lambda: True  # only now, so that it loses the race for the Lease

    last_allowed_poll = cluster.request_count("GET") + 20
    wait_until(
        "n2 joins the newcomer, or polls 20 times without doing so",
        lambda: {"members": len(newcomer.members()), "polls": cluster.request_count("GET")},
        satisfies=lambda seen: seen["members"] > 1 or seen["polls"] >= last_allowed_poll,
    )
    search_of_n2.stop()
    assert len(newcomer.members()) == len(remaining_numbers) + 1


# -- releasing the Lease --


def test_a_holder_that_stops_releases_the_lease_so_that_another_node_can_take_it_at_once(cluster: Cluster) -> None:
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
    requests_before = dict(cluster.api_server.asked)

    other_node.stop()

    assert cluster.api_server.asked == requests_before


def test_a_holder_does_not_release_a_lease_that_it_has_lost_since_its_last_poll(cluster: Cluster) -> None:
    former_holder = cluster.add_node(1)
    former_holder.poll_lease()
    cluster.lease_spec()["holderIdentity"] = "n3@10.0.0.3:7946"

    former_holder.stop()

    assert cluster.request_count("PUT") == 0
    assert cluster.lease_spec()["holderIdentity"] == "n3@10.0.0.3:7946"


@pytest.mark.parametrize(
    "allowed_verbs", [pytest.param(set(), id="reading is refused"), pytest.param({"get"}, id="writing is refused")]
)
def test_a_lease_that_cannot_be_released_is_left_to_expire(cluster: Cluster, allowed_verbs: set[str]) -> None:
    holder = cluster.add_node(1)
    holder.poll_lease()
    cluster.api_server.verbs = allowed_verbs

    with capture_logs() as logs:
        holder.stop()

    assert [log["event"] for log in logs] == ["can't release the lease, it will expire"]


# -- who is a candidate --


def _nine_members(name_prefix: str, state: MemberState, *, tags: dict[str, str]) -> list[Member]:
    return [Member(f"{name_prefix}{number}", "10.0.0.1", 7946, state, tags) for number in range(9)]


def test_only_the_first_running_mirrors_by_name_are_candidates() -> None:
    agents_without_mirror = _nine_members("a", MemberState.ALIVE, tags={})
    failed_mirrors = _nine_members("b", MemberState.FAILED, tags={"http": "5000"})
    mirrors = _nine_members("c", MemberState.ALIVE, tags={"http": "5000"})
    members = [*agents_without_mirror, *failed_mirrors, *mirrors]

    candidates = [mirror for mirror in mirrors if is_among_candidates(mirror, members)]

    assert candidates == mirrors[:MAX_CANDIDATES]


def test_a_mirror_that_is_alone_is_a_candidate() -> None:
    mirror = Member("c8", "10.0.0.1", 7946, MemberState.ALIVE, {"http": "5000"})

    assert is_among_candidates(mirror, members=[mirror])


# -- making the bootstrapper from the options --

LEASE_OPTIONS = {"open": "true", "bootstrap": "lease", "bootstrap_lease_name": "rykte", "advertise_addr": "127.0.0.1"}


def test_the_lease_has_the_address_of_the_serf_agent_and_not_that_of_the_options(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.9")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "443")
    (tmp_path / "namespace").write_text("x")
    agent = FakeCluster().node("n1", host="10.0.0.1")
    config = Config.from_options({**LEASE_OPTIONS, "engine": "serf", "node_name": "n1", "gossip_addr": ":1"})

    bootstrapper = lease_bootstrapper(config, agent, account=tmp_path)
    bootstrapper.stop()  # also works before the engine starts, while its address is unknown
    lease = bootstrapper.election.lease_to_write(None, datetime.now(UTC), is_candidate=True)

    assert lease is not None
    assert lease["spec"]["holderIdentity"] == f"n1@10.0.0.1:{agent.local().port}"


def test_outside_of_a_pod_the_error_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    config = Config.from_options(LEASE_OPTIONS)

    with pytest.raises(BootstrapError, match=r"--bootstrap lease can't be used here: .*is this a pod\?"):
        lease_bootstrapper(config, FakeCluster().node("n1"))
