"""The members that share downloads, and the coordinators among them."""

from app.herd.members import SharingMembers
from app.oci.key import Digest
from app.peers.cells import MAX_CELL_NODES
from gossip.membership import Member, MemberState
from lab.fakes.clock import FakeClock
from lab.fakes.membership import FakeCluster
from tests.app.herd.network import Listener, Network


def test_members_of_large_clusters_are_not_looked_up_for_each_request() -> None:
    """With 5,000 members, which change all the time in a rolling update, the tables are updated ten times a second."""
    membership, clock = FakeCluster().started("a", {}, Listener()), FakeClock()
    crowd = [Member(f"n{number}", "10.0.0.1", 7946, MemberState.ALIVE, {"herd": "0"}) for number in range(5001)]
    membership.members = lambda: tuple(crowd)  # type: ignore[method-assign]
    it = SharingMembers(membership, clock)
    assert it.member_name("n5000")
    crowd.pop()
    assert it.member_name("n5000")
    clock.now += 0.1
    assert not it.member_name("n5000")


def test_the_oldest_members_coordinate() -> None:
    """The coordinators are the members that started first, because all nodes know them."""
    network = Network("a")
    for number in range(50):
        tags = {"http": "7950", "node": f"node-{number}", "herd": str(number + 1)}
        network.members["a"].learn(Member(f"m{number}", "10.1.0.1", 7946, MemberState.ALIVE, tags))
    old = {"http": "7950", "node": "old"}
    network.members["a"].learn(Member("old", "10.1.0.1", 7946, MemberState.ALIVE, old))
    own = network.nodes["a"].members
    first = {own.coordinators(Digest.of(str(number).encode()))[0].name for number in range(500)}
    assert first == {"a", *(f"m{number}" for number in range(31))}
    assert own.member_name("node-49")
    assert not own.member_name("old")


def test_a_cell_has_its_own_coordinators() -> None:
    """Only members of a cell coordinate it, so that no mirror gets the requests of the whole cluster."""
    network = Network("a")
    for number in range(3 * MAX_CELL_NODES):
        network.members["a"].learn(Member(f"m{number}", "10.1.0.1", 7946, MemberState.ALIVE, {"herd": "1"}))
    own = network.nodes["a"].members
    coordinators = {each.name for each in own.coordinators(Digest.of(b"layer"), in_cell=True)}
    assert coordinators
    assert coordinators <= set(own.cell)
