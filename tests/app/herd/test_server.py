"""A coordinator holds requests, asks roots, and refuses messages that no mirror would send."""

from itertools import count

import gevent
import pytest
from msgspec.structs import replace

from app.herd.messages import (
    Advice,
    AskAgain,
    CurrentRoot,
    ReplaceRoot,
    ReportReply,
    RootLost,
    RootQueryReply,
    UseParent,
    UseRegistry,
)
from app.herd.settings import FORK_DELAY_S, MAX_LONG_POLLS, PROGRESS_TTL_S, SETTLE_TIMEOUT_S
from app.peers.errors import Reason
from app.peers.messages import BadMessage, PeerMessage, parse_message
from lab.fakes.clock import FakeClock
from tests.app.herd.network import DIGEST, MIB, NAMES, Listener, Network, ask, report


@pytest.fixture
def network() -> Network:
    return Network(*NAMES)


def test_different_registries_are_not_shared(network: Network) -> None:
    """Nodes that pull a digest from different registries don't share it, since one registry could send wrong bytes."""
    attacker, victim, other = network.nodes["a"], network.nodes["b"], network.nodes["c"]
    assert type(attacker.send(ask("a", registry="attacker.example"))) is UseRegistry
    attacker.send(replace(report("a", MIB), registry="attacker.example"))
    assert type(victim.send(ask("b", registry="registry.example"))) is UseRegistry
    victim.send(replace(report("b", 1000), registry="registry.example"))
    reply = other.send(ask("c", registry="registry.example"))
    assert isinstance(reply, UseParent)
    assert reply.node == "b"
    roots = [
        network.nodes[name].send(ReplaceRoot(DIGEST, name, "", registry=f"{registry}.example"))
        for name, registry in (("a", "attacker"), ("b", "registry"), ("c", "registry"))
    ]
    assert roots == [CurrentRoot("a"), CurrentRoot("b"), CurrentRoot("b")]


def test_waiting_request_ends_with_the_first_bytes() -> None:
    """A waiting request gets its response as soon as the downloading node has the first bytes."""
    network = Network(*NAMES, clock=(clock := FakeClock()))
    network.nodes["a"].send(ask("a"))
    waiting = [gevent.spawn(network.nodes[name].send, ask(name, long_poll_ms=2000)) for name in "bc"]
    gevent.sleep(0)
    assert not any(greenlet.ready() for greenlet in waiting)
    network.nodes["a"].send(report("a", MIB))
    gevent.idle()
    assert any(greenlet.ready() for greenlet in waiting)
    clock.now += 2 * FORK_DELAY_S  # only then does a parent get a second child
    replies = [greenlet.get(timeout=10) for greenlet in waiting]
    assert [(type(reply), reply.node) for reply in replies] == [(UseParent, "a")] * 2


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [(RootQueryReply(True), AskAgain), (RootQueryReply(True, 10 * MIB), UseParent), (RootQueryReply(False), RootLost)],
)
def test_root_has_to_confirm(network: Network, wanted: RootQueryReply, expected: type) -> None:
    """Before other nodes wait for the root, the coordinator asks it whether it will download the content."""
    network.nodes["a"].wanted = wanted
    assert type(network.nodes["b"].send(ask("b", root="a", long_poll_ms=10))) is expected


@pytest.mark.parametrize("long_poll_ms", [0, 20])
def test_root_is_frozen(long_poll_ms: int) -> None:
    """Even if the coordinator asks a frozen root at the last moment, it responds before the asking node gives up."""
    network = Network("a", "b", "c")
    coordinator, root, node = (member.name for member in network.nodes["a"].members.coordinators(DIGEST))
    network.down = {root}
    assert type(network.nodes[node].send(ask(node, root=root, long_poll_ms=long_poll_ms))) is AskAgain
    assert network.sent == [(coordinator, "ParentRequest"), (root, "RootQuery")]
    assert long_poll_ms / 1000 + network.timeout_s[1] + 0.1 < network.timeout_s[0]


def test_held_requests_are_limited() -> None:
    """A coordinator holds only a limited number of requests. It responds to further ones at once."""
    network = Network("a", "b", clock=FakeClock())
    it = network.nodes["a"].server
    it.answer("ParentRequest", ask("a").to_json(), network.members["a"].local().host)
    request = ("ParentRequest", ask("b", long_poll_ms=2000).to_json(), network.members["b"].local().host)
    waiting = [gevent.spawn(it.answer, *request) for _ in range(MAX_LONG_POLLS + 10)]
    assert gevent.joinall(waiting, timeout=20, count=10) == waiting[MAX_LONG_POLLS:]
    assert {type(parse_message(each.get(), Advice)) for each in waiting[MAX_LONG_POLLS:]} == {AskAgain}
    gevent.killall(waiting)


def test_root_is_gone(network: Network) -> None:
    """If the root is gone, all nodes get the same new one."""
    assert type(network.nodes["b"].send(ask("b", root="gone"))) is RootLost
    roots = [network.nodes[name].send(ReplaceRoot(DIGEST, name, "gone")) for name in "bcd"]
    assert roots == [CurrentRoot("b")] * 3


@pytest.mark.parametrize(("failure", "restarts"), [("timeout", False), ("refused", False), ("refused", True)])
def test_mirror_of_the_root_restarts(failure: Reason, restarts: bool) -> None:
    """If the root's mirror does not respond, the nodes wait some seconds. If it comes back, it stays the root."""
    clock = FakeClock()
    network = Network("a", "b", "new", clock=clock)
    it, address = network.nodes["a"].server, network.members["a"].local().host
    network.down, network.failure, network.nodes["new"].wanted = {"b"}, failure, RootQueryReply(True)

    def decide() -> type:
        return type(parse_message(it.answer("ParentRequest", ask("a", root="b").to_json(), address), Advice))

    assert decide() is AskAgain
    if restarts:
        network.members["new"].set_tags({"http": "7950", "node": "b", "herd": "1"})
    clock.now += PROGRESS_TTL_S
    assert decide() is (AskAgain if restarts else RootLost)


def test_old_member_of_a_restarted_node() -> None:
    """The old member of a restarted node is no coordinator, and any old name leads to the new member."""
    network = Network("a", "b-1", "b-2")
    for start in "12":
        network.members[f"b-{start}"].set_tags({"http": "7950", "node": "b", "herd": start})
    it, network.nodes["b-2"].wanted = network.nodes["a"], RootQueryReply(True)
    assert {member.name for member in it.members.coordinators(DIGEST)} == {"a", "b-2"}
    assert type(it.send(ask("a", root="b-0"))) is AskAgain


def test_restarted_root_does_not_wait_for_itself() -> None:
    """A node that was the root under an earlier name is told that this root is lost."""
    network = Network("a", "b-2")
    network.members["b-2"].set_tags({"http": "7950", "node": "b", "herd": "2"})
    network.nodes["b-2"].wanted = RootQueryReply(True)
    assert type(network.nodes["b-2"].send(ask("b-2", root="b-1"))) is RootLost


def test_masqueraded_messages(network: Network) -> None:
    """A coordinator responds to each kind of message of a member, also if it comes from another address."""
    messages = ask("b"), report("b", 1), ReplaceRoot(DIGEST, "b", "")
    replies = [network.nodes["a"].server.answer(type(it).__name__, it.to_json(), "192.0.2.1") for it in messages]
    kinds = [type(parse_message(each, Advice | ReportReply | CurrentRoot)) for each in replies]
    assert kinds == [UseRegistry, ReportReply, CurrentRoot]


@pytest.mark.parametrize(
    "message", [ask("nobody"), report("nobody", 1), ReplaceRoot(DIGEST, "nobody", ""), CurrentRoot("c")]
)
def test_only_members_are_answered(message: PeerMessage) -> None:
    """A message in the name of an unknown node is refused, and so is one that is no request."""
    network = Network(*NAMES, clock=count(step=SETTLE_TIMEOUT_S).__next__)
    with pytest.raises(BadMessage):
        network.nodes["a"].server.answer(type(message).__name__, message.to_json(), network.members["c"].local().host)


def test_unknown_node_is_ignored(network: Network) -> None:
    """An unknown node in a message is ignored, so that it can't fill the coordinator's tables."""
    address = network.members["b"].local().host
    answer = network.nodes["a"].server.answer(
        "ParentRequest", ask("b", holder="nobody", total=9 * MIB).to_json(), address
    )
    assert type(parse_message(answer, Advice)) is UseRegistry


def test_node_has_just_joined(network: Network) -> None:
    """If a node has just joined, the coordinator waits a moment until it knows the node."""
    body, address = ask("new").to_json(), "10.0.0.99"
    answer = gevent.spawn(network.nodes["a"].server.answer, "ParentRequest", body, address)
    gevent.sleep(0)
    node = network.cluster.node("new", {"http": "7950"}, host=address)
    node.start(Listener())
    node.join([network.members["a"].address])
    assert type(parse_message(answer.get(timeout=10), Advice)) is UseRegistry


def test_nodes_that_wait_for_different_roots(network: Network) -> None:
    """Each root is asked a few times at most. The long polls don't wake each other in a loop."""
    network.nodes["a"].wanted = network.nodes["b"].wanted = RootQueryReply(True)
    asks = ask("c", root="a", long_poll_ms=100), ask("d", root="b", long_poll_ms=100)
    gevent.joinall([gevent.spawn(network.nodes[each.node].send, each) for each in asks], raise_error=True)
    assert sum(what == "RootQuery" for _, what in network.sent) < 10
