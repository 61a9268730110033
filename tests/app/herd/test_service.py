"""Nodes that ask coordinators for downloads, on a simulated network in one process."""

import time
from collections.abc import Callable
from dataclasses import replace
from math import inf

import gevent
import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.herd import service
from app.herd.coordinator import LEASE_S
from app.herd.messages import PREFIX, BadMessage, HerdReply, ParentRequest, Progress, ReplaceRoot, Report, Wants
from app.herd.service import MOST_HELD, HerdService
from app.key import Digest
from app.peers.errors import Declined, PeerError, Reason
from gossip.membership import Member, MemberState
from tests.fake_clock import FakeClock
from tests.fake_membership import FakeCluster

DIGEST = Digest.of(b"layer")
MIB = 1024 * 1024


class Listener:
    """A listener that ignores everything."""

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_: None


class FakePulls:
    """The downloads of a node. `wanted` says whether the node will download the content that it is asked about."""

    wanted = "no"

    def wants(self, _digest: Digest, _registry: str) -> HerdReply:
        return HerdReply(self.wanted, total=10 * MIB)


class Network:
    """Delivers messages between the services. The nodes in `down` do not respond."""

    def __init__(self, *names: str) -> None:
        self.down: set[str] = set()
        self.failure: Reason = "timeout"
        self.sent: list[tuple[str, str]] = []
        self.renewed: list[str] = []
        self.connect_s: list[float] = []
        self.timeout_s: list[float] = []
        self.pulls = {name: FakePulls() for name in names}
        self.cluster = cluster = FakeCluster()
        self.members = {name: cluster.started(name, {"http": "7950", "herd": "0"}, Listener()) for name in names}
        self.services = {
            name: HerdService(self.members[name], self.client(name), self.pulls[name], time.monotonic, most_downloads=1)
            for name in names
        }

    def client(self, sender: str) -> "Client":
        return Client(self, sender)


class Client:
    """Sends requests through the network, like `Peers.post`."""

    def __init__(self, network: Network, sender: str) -> None:
        self._network = network
        self._sender = sender

    def forget(self, member: Member, idle_s: float) -> None:
        self._network.renewed.append(member.name)

    def post(self, member: Member, path: str, body: bytes, limit: int, timeout_s: float, connect_s: float) -> bytes:
        what = path.removeprefix(f"{PREFIX}/")
        self._network.sent.append((member.name, what))
        self._network.connect_s.append(connect_s)
        self._network.timeout_s.append(timeout_s)
        if member.name in self._network.down:
            raise PeerError(self._network.failure, member.name, "did not answer in time")
        try:
            return self._network.services[member.name].answer(
                what, body, self._network.members[self._sender].local().host
            )
        except BadMessage as error:
            raise Declined(member.name, 400, str(error)) from error


NAMES = ("a", "b", "c", "d")


@pytest.fixture
def network() -> Network:
    return Network(*NAMES)


def ask(node: str, **changes: object) -> ParentRequest:
    fields: dict[str, object] = {"offset": 0, "root": "", "avoid": (), "holder": "", "total": 0, "hold_ms": 0}
    return ParentRequest(DIGEST, node, **(fields | changes))  # type: ignore[arg-type]


def report(node: str, offset: int, *, ended: bool = False) -> Report:
    return Report(DIGEST, node, offset, 10 * MIB, upstream=True, received=0, complete=False, ended=ended)


def decision(reply: HerdReply | None) -> str:
    assert reply is not None
    return reply.decision


def test_all_ask_the_same_coordinator(network: Network) -> None:
    """All nodes ask the same coordinator about a digest, so only one of them uses the registry."""
    decisions = [decision(network.services[name].send(ask(name))) for name in NAMES]
    assert decisions == ["upstream", "again", "again", "again"]
    assert len({name for name, _ in network.sent}) == 1


def test_different_registries_are_not_shared(network: Network) -> None:
    """Nodes that pull a digest from different registries don't share it, since one registry could send wrong bytes."""
    attacker, victim, other = network.services["a"], network.services["b"], network.services["c"]
    assert decision(attacker.send(ask("a", registry="attacker.example"))) == "upstream"
    attacker.send(replace(report("a", MIB), registry="attacker.example"))
    assert decision(victim.send(ask("b", registry="registry.example"))) == "upstream"
    victim.send(replace(report("b", 1000), registry="registry.example"))
    reply = other.send(ask("c", registry="registry.example"))
    assert reply is not None
    assert (reply.decision, reply.node) == ("parent", "b")
    roots = [
        network.services[name].send(ReplaceRoot(DIGEST, name, "", registry=f"{registry}.example"))
        for name, registry in (("a", "attacker"), ("b", "registry"), ("c", "registry"))
    ]
    assert [each.node for each in roots if each is not None] == ["a", "b", "b"]


def test_waiting_request_ends_with_the_first_bytes(network: Network) -> None:
    """A waiting request gets its response as soon as the downloading node has the first bytes."""
    network.services["a"].send(ask("a"))
    waiting = [gevent.spawn(network.services[name].send, ask(name, hold_ms=2000)) for name in "bc"]
    gevent.sleep(0)
    assert not any(greenlet.ready() for greenlet in waiting)
    network.services["a"].send(report("a", MIB))
    replies = [greenlet.get(timeout=1) for greenlet in waiting]
    assert [(reply.decision, reply.node, reply.total) for reply in replies] == [("parent", "a", 10 * MIB)] * 2


@pytest.mark.parametrize(("wanted", "expected"), [("yes", "again"), ("has", "parent"), ("no", "lost")])
def test_root_has_to_confirm(network: Network, wanted: str, expected: str) -> None:
    """Before other nodes wait for the root, the coordinator asks it whether it will download the content."""
    network.pulls["a"].wanted = wanted
    assert decision(network.services["b"].send(ask("b", root="a", hold_ms=10))) == expected


@given(st.integers(0, 2000))
def test_root_is_frozen(hold_ms: int) -> None:
    """Even if the coordinator asks a frozen root at the last moment, it responds before the asking node gives up."""
    network = Network("a", "b", "c")
    coordinator, root, node = (member.name for member in network.services["a"]._coordinators(DIGEST))
    network.down = {root}
    assert decision(network.services[node].send(ask(node, root=root, hold_ms=hold_ms))) == "lost"
    assert network.sent == [(coordinator, "ask"), (root, "wants")]
    assert hold_ms / 1000 + network.timeout_s[1] + 0.1 < network.timeout_s[0]


def test_held_requests_are_limited() -> None:
    """A coordinator holds only a limited number of requests. It responds to further ones at once."""
    network = Network("a", "b")
    it = HerdService(network.members["a"], network.client("a"), network.pulls["a"], FakeClock(), most_downloads=1)
    it.answer("ask", ask("a").to_json(), network.members["a"].local().host)
    request = ("ask", ask("b", hold_ms=2000).to_json(), network.members["b"].local().host)
    waiting = [gevent.spawn(it.answer, *request) for _ in range(MOST_HELD + 10)]
    assert gevent.joinall(waiting, timeout=20, count=10) == waiting[MOST_HELD:]
    assert {HerdReply.parse(each.get()).decision for each in waiting[MOST_HELD:]} == {"again"}
    gevent.killall(waiting)


def test_root_is_gone(network: Network) -> None:
    """If the root is gone, all nodes get the same new one."""
    assert decision(network.services["b"].send(ask("b", root="gone"))) == "lost"
    roots = [network.services[name].send(ReplaceRoot(DIGEST, name, "gone")) for name in "bcd"]
    assert [reply.node for reply in roots if reply is not None] == ["b"] * 3


@pytest.mark.parametrize(("failure", "restarts"), [("timeout", False), ("refused", False), ("refused", True)])
def test_mirror_of_the_root_restarts(failure: Reason, restarts: bool) -> None:
    """If the root's mirror refuses connections, the nodes wait some seconds. If it comes back, it stays the root."""
    network, clock = Network("a", "b", "new"), FakeClock()
    own, address = network.members["a"], network.members["a"].local().host
    it = HerdService(own, network.client("a"), network.pulls["a"], clock, most_downloads=1)
    network.down, network.failure, network.pulls["new"].wanted = {"b"}, failure, "yes"

    def decide() -> str:
        return HerdReply.parse(it.answer("ask", ask("a", root="b").to_json(), address)).decision

    assert decide() == ("again" if failure == "refused" else "lost")
    if restarts:
        network.members["new"].set_tags({"http": "7950", "node": "b", "herd": "1"})
    clock.now += LEASE_S
    assert decide() == ("again" if restarts else "lost")


def test_old_member_of_a_restarted_node() -> None:
    """The old member of a restarted node is no coordinator, and any old name leads to the new member."""
    network = Network("a", "b-1", "b-2")
    for start in "12":
        network.members[f"b-{start}"].set_tags({"http": "7950", "node": "b", "herd": start})
    it, network.pulls["b-2"].wanted = network.services["a"], "yes"
    assert {member.name for member in it._coordinators(DIGEST)} == {"a", "b-2"}
    assert decision(it.send(ask("a", root="b-0"))) == "again"


def test_restarted_root_does_not_wait_for_itself() -> None:
    """A node that was the root under an earlier name is told that this root is lost."""
    network = Network("a", "b-2")
    network.members["b-2"].set_tags({"http": "7950", "node": "b", "herd": "2"})
    network.pulls["b-2"].wanted = "yes"
    assert decision(network.services["b-2"].send(ask("b-2", root="b-1"))) == "lost"


def test_old_connections(network: Network) -> None:
    """A request that may be held uses no idle connection, so that it soon notices a crashed machine."""
    for name in NAMES:
        network.services[name].send(report(name, MIB))
    assert not network.renewed
    for name in NAMES:
        network.services[name].send(ask(name, hold_ms=1))
    assert network.renewed == [name for name, what in network.sent if what == "ask"] != []


def test_time_limit_for_connecting() -> None:
    """Only a request for a parent has a short time limit for connecting, and only until a coordinator has failed."""
    network = Network(*"abcdef")
    for name in "abcdef":
        network.services[name].send(report(name, MIB))
    assert set(network.connect_s) == {inf}
    network.down, limits = set("abcdef"), []
    for name in "abcdef":
        network.connect_s.clear()
        network.services[name].send(ask(name))
        limits.append(network.connect_s[:])
    assert max(limits, key=len) == [0.2, inf, inf]


def test_dead_coordinators() -> None:
    """If a coordinator does not respond, the next one is asked. After three, the registry is used."""
    network = Network(*"abcdef")
    for name in "abcdef":
        network.services[name].send(ask(name))
    (first,) = {name for name, _ in network.sent}
    second, *others = [name for name in "abcdef" if name != first]
    network.down = {first}
    assert decision(network.services[second].send(ask(second))) == "upstream"
    assert decision(network.services[others[0]].send(ask(others[0]))) == "again"
    network.down = set("abcdef")
    replies = [network.services[name].send(ask(name)) for name in others]
    assert replies.count(None) >= len(others) - 2  # up to two are coordinators, and answer themselves


@pytest.mark.parametrize(
    ("what", "message"),
    [
        ("ask", ask("b")),
        ("ask", ask("nobody")),
        ("report", report("b", 1)),
        ("replace", ReplaceRoot(DIGEST, "b", "")),
        ("progress", Progress(DIGEST, "b", 0, 1, 1, 1, 1)),
        ("other", Wants(DIGEST)),
    ],
)
def test_a_node_speaks_for_itself(
    network: Network, monkeypatch: pytest.MonkeyPatch, what: str, message: ParentRequest
) -> None:
    """A message in the name of another or an unknown node is refused."""
    monkeypatch.setattr(service, "_MEET_S", 0.0)
    with pytest.raises(BadMessage):
        network.services["a"].answer(what, message.to_json(), network.members["c"].local().host)


def test_a_suspected_coordinator_is_not_asked_again() -> None:
    """A coordinator that did not respond is asked again after some seconds, but not while the gossip suspects it."""
    network, clock = Network(*NAMES), FakeClock()
    for name in NAMES:
        network.services[name].send(ask(name))
    ((dead, _), *_) = network.sent
    own = next(name for name in NAMES if name != dead)
    it = HerdService(network.members[own], network.client(own), network.pulls[own], clock, most_downloads=1)
    network.down = {dead}
    for is_suspected in (False, False, True):
        if is_suspected:
            network.members[own].suspect(dead)
        clock.now += 10
        network.sent.clear()
        it.send(ask(own))
        assert ((dead, "ask") in network.sent) is not is_suspected


def test_no_coordinator_responds() -> None:
    """If no coordinator responds, the next requests go to the registry without waiting."""
    network = Network(*"abcdefgh")
    network.down = set("abcdefgh")
    replies = [
        network.services["a"].send(ParentRequest(Digest.of(bytes([n])), "a", 0, "", (), "", 0, 0)) for n in range(50)
    ]
    assert replies[-1] is None
    assert len(network.sent) < 10


def test_unknown_node_is_ignored(network: Network) -> None:
    """An unknown node in a message is ignored, so that it can't fill the coordinator's tables."""
    address = network.members["b"].local().host
    answer = network.services["a"].answer("ask", ask("b", holder="nobody", total=9 * MIB).to_json(), address)
    assert HerdReply.parse(answer).decision == "upstream"


def test_coordinators_share_the_work() -> None:
    """Each node is the coordinator of some digests."""
    network = Network(*NAMES)
    for number in range(200):
        network.services["a"].send(ParentRequest(Digest.of(bytes([number])), "a", 0, "", (), "", 0, 0))
    counts = [sum(name == each for each, _ in network.sent) for name in "bcd"]
    assert min(counts) > 25


def test_node_has_just_joined(network: Network) -> None:
    """If a node has just joined, the coordinator waits a moment until it knows the node."""
    body, address = ask("new").to_json(), "10.0.0.99"
    answer = gevent.spawn(network.services["a"].answer, "ask", body, address)
    gevent.sleep(0)
    node = network.cluster.node("new", {"http": "7950"}, host=address)
    node.start(Listener())
    node.join([network.members["a"].address])
    assert HerdReply.parse(answer.get(timeout=10)).decision == "upstream"


def test_members_of_large_clusters_are_not_looked_up_for_each_request() -> None:
    """With 5,000 members, which change all the time in a rolling update, the tables are updated ten times a second."""
    membership, clock = FakeCluster().started("a", {}, Listener()), FakeClock()
    crowd = [Member(f"n{number}", "10.0.0.1", 7946, MemberState.ALIVE, {"herd": "0"}) for number in range(5001)]
    membership.members = lambda: tuple(crowd)  # type: ignore[method-assign]
    it = HerdService(membership, Client(Network(), "a"), FakePulls(), clock, most_downloads=1)  # type: ignore[arg-type]
    assert it.can_share("n5000")
    crowd.pop()
    assert it.can_share("n5000")
    clock.now += 0.1
    assert not it.can_share("n5000")


def test_the_oldest_members_coordinate() -> None:
    """The coordinators are the members that started first, because all nodes know them."""
    network = Network("a")
    for number in range(50):
        tags = {"http": "7950", "node": f"node-{number}", "herd": str(number + 1)}
        network.members["a"].learn(Member(f"m{number}", "10.1.0.1", 7946, MemberState.ALIVE, tags))
    old = {"http": "7950", "node": "old"}
    network.members["a"].learn(Member("old", "10.1.0.1", 7946, MemberState.ALIVE, old))
    own = network.services["a"]
    first = {own._coordinators(Digest.of(str(number).encode()))[0].name for number in range(500)}
    assert first == {"a", *(f"m{number}" for number in range(31))}
    assert own.can_share("node-49")
    assert not own.can_share("old")
