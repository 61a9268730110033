"""The bootstrapper for `--bootstrap lease`, with an API server in memory."""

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
from lab.fakes.kubernetes import FakeKubernetes, lease_path, write_account
from lab.fakes.membership import FakeCluster
from tests.contracts.bootstrapper import BootstrapperContract
from tests.contracts.membership import Recorder

_PLACE = Resource("leases", "rykte", "mirrors")
_PATH = lease_path("mirrors", "rykte")


class _World:
    """An API server and the bootstrappers of some nodes."""

    def __init__(self, account: Path) -> None:
        self.fake = FakeKubernetes()
        self.server = WSGIServer(("127.0.0.1", 0), self.fake.wsgi, log=None)
        self.now = 0.0
        self._account = account
        self._made: list[LeaseBootstrapper] = []
        write_account(account)

    def node(self, number: int, *, is_candidate: bool = True, poll_interval_s: float = 2.0) -> LeaseBootstrapper:
        """Return a node's bootstrapper without starting it."""
        made = LeaseBootstrapper(
            KubernetesApi(f"http://127.0.0.1:{self.server.server_port}", self._account),
            _PLACE,
            Election(f"n{number}", lambda: (f"10.0.0.{number}", 7946)),
            is_candidate=lambda: is_candidate,
            clock=lambda: self.now,
            poll_interval_s=poll_interval_s,
        )
        self._made.append(made)
        return made

    def close(self) -> None:
        for each in self._made:
            each.stop()
        self.server.stop()


@pytest.fixture
def world(tmp_path: Path) -> Iterator[_World]:
    """A running API server without a Lease."""
    world = _World(tmp_path)
    world.server.start()
    yield world
    world.close()


class TestLeaseBootstrapper(BootstrapperContract):
    """Applies the tests of all bootstrappers to `lease`: with the Lease of another node, no Lease, and no rights."""

    @pytest.fixture(autouse=True)
    def _world(self, world: _World) -> None:
        self.world = world

    def with_members(self) -> tuple[Bootstrapper, Sequence[Address]]:
        self.world.node(1).poll_lease()
        return self.world.node(2), [("10.0.0.1", 7946)]

    def without_members(self) -> Bootstrapper:
        return self.world.node(1, is_candidate=False)

    def out_of_order(self) -> Bootstrapper | None:
        self.world.fake.verbs = set()
        return self.world.node(1)


def test_first_node_gets_the_lease(world: _World) -> None:
    """The first node takes the Lease. If this node stops renewing, another one takes the Lease after ten seconds."""
    one, two = world.node(1), world.node(2)
    assert (one.addresses(), two.addresses()) == ([("10.0.0.1", 7946)], [("10.0.0.1", 7946)])
    for world.now in (4.0, 8.0, 12.0):
        found = two.addresses()
    assert found == [("10.0.0.2", 7946)]
    assert one.addresses() == found


def test_a_lost_race(world: _World) -> None:
    """A node whose write is refused returns the address of the node that took the Lease first."""
    loser = world.node(2)
    get = loser.api.get

    def overtaken(place: object) -> None:
        loser.api.get = get
        world.node(1).poll_lease()

    loser.api.get = overtaken
    assert loser.addresses() == [("10.0.0.1", 7946)]
    assert world.fake.asked == {"GET": 2, "POST": 2}


def test_missing_rights(world: _World) -> None:
    """If rights are missing, the error has the RBAC rule that grants them."""
    world.fake.verbs = {"create"}
    with pytest.raises(
        BootstrapError,
        match=r"leases mirrors/rykte: .*a Role in the namespace mirrors with {apiGroups:"
        r' \["coordination.k8s.io"\], resources: \[leases\], resourceNames: \[rykte\], verbs: \[get\]}',
    ):
        world.node(1).addresses()


def test_lease_of_another_program(world: _World) -> None:
    """A Lease that another program holds is an error, and is not changed."""
    world.node(2).api.create(_PLACE, {"metadata": {"name": "rykte"}, "spec": {"holderIdentity": "x"}})
    with pytest.raises(BootstrapError, match="held by 'x', which is not a node of Rykte"):
        world.node(1).addresses()
    assert "PUT" not in world.fake.asked


# `stop` ends a request at any point. If it is connecting just then, only the garbage collector closes the socket.
@pytest.mark.filterwarnings("ignore:unclosed <socket object:ResourceWarning")
def test_lease_is_renewed_until_stop(world: _World) -> None:
    """A candidate takes and renews the Lease in the background. Errors of the API server don't end that."""
    world.fake.verbs = set()
    node = world.node(1, poll_interval_s=0.001)
    with capture_logs() as lines:
        node.start(report_address=lambda _address: None)
        while world.fake.asked.get("GET", 0) < 3:
            gevent.sleep(0.01)
        world.fake.verbs = {"get", "create", "update"}
        while world.fake.asked.get("PUT", 0) < 2:
            gevent.sleep(0.01)
        node.stop()
        node.stop()
    assert [line["event"] for line in lines] == ["holding the lease", "lease released"]


@pytest.mark.filterwarnings("ignore:unclosed <socket object:ResourceWarning")  # as above
@pytest.mark.parametrize("new_number", [1, 3], ids=["the holder restarts", "a new node"])
@pytest.mark.parametrize("cluster_size", [1, 3], ids=["one node remains", "three remain"])
def test_a_holder_outside_of_the_cluster_is_joined_at_once(world: _World, new_number: int, cluster_size: int) -> None:
    """If a node that is alone takes the free Lease of a running cluster, a candidate joins it after its next poll."""
    network = FakeCluster()
    gossip = {
        number: network.node(f"n{number}", host=f"10.0.0.{number}") for number in (1, 2, 4, 5)[: cluster_size + 1]
    }
    for each in gossip.values():
        each.start(Recorder())
        each.join([gossip[1].address])
    holder = world.node(1)
    holder.poll_lease()
    candidate = world.node(2, poll_interval_s=0.001, is_candidate=False)
    search = Bootstrap(gossip[2], candidate, random.Random(1), clock=lambda: world.now)
    search.start()
    search.wait_until_ready(timeout_s=10, first_sync=Event())  # its next regular round is a minute away

    gossip[1].leave(timeout_s=1)
    gossip[1].stop()
    holder.stop()
    newcomer = network.node("new", host=f"10.0.0.{new_number}")
    newcomer.start(Recorder())
    world.node(new_number).poll_lease()
    candidate.is_candidate = lambda: True  # only now, so that it loses the race for the Lease

    polls_before = world.fake.asked["GET"]
    while len(newcomer.members()) == 1 and world.fake.asked["GET"] < polls_before + 20:
        gevent.sleep(0.001)
    search.stop()
    assert len(newcomer.members()) == cluster_size + 1


def test_holder_stops(world: _World) -> None:
    """When a node stops, it releases the Lease, so that another node can take it at once."""
    one, two = world.node(1), world.node(2)
    assert one.addresses() == two.addresses() == [("10.0.0.1", 7946)]
    one.stop()
    assert two.addresses() == [("10.0.0.2", 7946)]
    assert world.fake.objects[_PATH]["spec"]["leaseTransitions"] == 1


def test_only_the_holder_releases_the_lease(world: _World) -> None:
    """A node that does not hold the Lease does not release it."""
    one, two = world.node(1), world.node(2)
    one.poll_lease()
    two.poll_lease()
    asked = dict(world.fake.asked)
    two.stop()
    assert world.fake.asked == asked
    world.fake.objects[_PATH]["spec"]["holderIdentity"] = "n3@10.0.0.3:7946"
    one.stop()
    assert "PUT" not in world.fake.asked
    assert world.fake.objects[_PATH]["spec"]["holderIdentity"] == "n3@10.0.0.3:7946"


@pytest.mark.parametrize("verbs", [set(), {"get"}])
def test_stop_without_the_api_server(world: _World, verbs: set[str]) -> None:
    """If the API server refuses the requests of a stopping node, the Lease is left to expire."""
    node = world.node(1)
    node.poll_lease()
    world.fake.verbs = verbs
    with capture_logs() as lines:
        node.stop()
    assert [line["event"] for line in lines] == ["can't release the lease, it will expire"]


def test_other_nodes_send_no_requests(world: _World) -> None:
    """A node that does not stand for election sends no requests in the background."""
    node = world.node(1, is_candidate=False, poll_interval_s=0.001)
    node.start(report_address=lambda _address: None)
    for _ in range(20):
        gevent.sleep(0.002)
    assert world.fake.asked == {}


def test_the_first_mirrors_by_name_stand() -> None:
    """Only the first mirrors by name are candidates for the Lease. Serf agents without a mirror don't count."""

    def member(name: str, state: MemberState = MemberState.ALIVE, **tags: str) -> Member:
        return Member(name=name, host="10.0.0.1", port=7946, tags=tags, state=state)

    agents = [member(f"a{number}") for number in range(9)]
    gone = [member(f"b{number}", MemberState.FAILED, http="5000") for number in range(9)]
    mirrors = [member(f"c{number}", http="5000") for number in range(9)]
    standing = [each for each in mirrors if is_among_candidates(each, [*agents, *gone, *mirrors])]
    assert standing == mirrors[:MAX_CANDIDATES]
    assert is_among_candidates(mirrors[8], [mirrors[8]])


def test_address_of_the_agent(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The Lease has the address that the engine gossips from. A Serf agent's port can differ from `--gossip-addr`."""
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.9")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "443")
    membership = FakeCluster().node("n1", host="10.0.0.1")
    (tmp_path / "namespace").write_text("x")
    given = {"bootstrap_lease_name": "rykte", "gossip_addr": ":1", "advertise_addr": "127.0.0.1"}
    options = {"open": "true", "engine": "serf", "bootstrap": "lease", "node_name": "n1", **given}
    made = lease_bootstrapper(Config.from_options(options), membership, tmp_path)
    made.stop()  # also works before the engine starts, while its address is unknown
    wanted = made.election.lease_to_write(None, datetime.now(UTC), is_candidate=True)
    assert wanted is not None
    assert wanted["spec"]["holderIdentity"] == f"n1@10.0.0.1:{membership.local().port}"


def test_outside_of_a_pod(monkeypatch: pytest.MonkeyPatch) -> None:
    """Outside of a pod, the error says that the variables of a pod are missing."""
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    membership = FakeCluster().node("n1")
    options = {"open": "true", "bootstrap": "lease", "bootstrap_lease_name": "rykte", "advertise_addr": "127.0.0.1"}
    config = Config.from_options(options)
    with pytest.raises(BootstrapError, match=r"--bootstrap lease can't be used here: .*is this a pod\?"):
        lease_bootstrapper(config, membership)
