"""Tests for a coordinator's server: it holds requests, asks roots, and refuses messages that no mirror would send.

`network.py` explains the terms. A *long poll* is a request that the coordinator may hold until it has a parent. A
mirror gets a new member name at each start, such as "b-1" and "b-2", and its tag `node` says on which node it runs.
"""

from itertools import count

import gevent
import pytest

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
from tests.app.herd.network import DIGEST, MIB, NAMES, Network, NullListener, parent_request, registry_report

WILL_DOWNLOAD = RootQueryReply(is_pulled=True)


@pytest.fixture
def network() -> Network:
    return Network(*NAMES)


def _send_directly(network: Network, message: PeerMessage, *, from_host: str) -> PeerMessage:
    """Give a message to the server of "a", whichever node coordinates the digest. Return the reply."""
    reply = network.nodes["a"].server.answer(type(message).__name__, message.to_json(), from_host)
    return parse_message(reply, Advice | ReportReply | CurrentRoot)


def _offer_as_root(network: Network, node: str, *, lost: str = "", registry: str = "") -> CurrentRoot:
    return network.nodes[node].client.replace_root(ReplaceRoot(DIGEST, node, lost, registry=registry))


def _run_on_node(network: Network, member: str, *, node: str, started_at: int) -> None:
    network.nodes[member].membership.set_tags({"http": "7950", "node": node, "herd": str(started_at)})


def test_different_registries_are_not_shared(network: Network) -> None:
    """Nodes that pull a digest from different registries don't share it, since one registry could send wrong bytes."""
    evil = "attacker.example"
    real = "registry.example"
    assert type(network.ask("a", registry=evil)) is UseRegistry
    network.nodes["a"].client.report(registry_report("a", MIB, registry=evil))

    assert type(network.ask("b", registry=real)) is UseRegistry
    network.nodes["b"].client.report(registry_report("b", 1000, registry=real))

    advice = network.ask("c", registry=real)
    assert isinstance(advice, UseParent)
    assert advice.node == "b"

    assert _offer_as_root(network, "a", registry=evil) == CurrentRoot("a")
    assert _offer_as_root(network, "b", registry=real) == CurrentRoot("b")
    assert _offer_as_root(network, "c", registry=real) == CurrentRoot("b")


# -- long polls --


def test_a_long_poll_ends_as_soon_as_the_downloading_node_has_its_first_bytes() -> None:
    clock = FakeClock()
    network = Network(*NAMES, clock=clock)
    network.ask("a")
    polls = [gevent.spawn(network.ask, name, long_poll_ms=2000) for name in ("b", "c")]
    gevent.sleep(0)
    assert not any(poll.ready() for poll in polls)

    network.nodes["a"].client.report(registry_report("a", MIB))
    gevent.idle()
    assert any(poll.ready() for poll in polls)

    clock.now += 2 * FORK_DELAY_S  # only then does a parent get a second child
    for poll in polls:
        advice = poll.get(timeout=10)
        assert type(advice) is UseParent
        assert advice.node == "a"


def test_long_polls_beyond_the_limit_get_their_reply_at_once() -> None:
    network = Network("a", "b", clock=FakeClock())
    _send_directly(network, parent_request("a"), from_host=network.nodes["a"].host)
    long_poll = parent_request("b", long_poll_ms=2000)

    polls = [
        gevent.spawn(_send_directly, network, long_poll, from_host=network.nodes["b"].host)
        for _ in range(MAX_LONG_POLLS + 10)
    ]
    answered = gevent.joinall(polls, timeout=20, count=10)

    assert answered == polls[MAX_LONG_POLLS:]
    assert {type(poll.get()) for poll in answered} == {AskAgain}
    gevent.killall(polls)


def test_long_polls_for_different_roots_do_not_wake_each_other_in_a_loop(network: Network) -> None:
    network.nodes["a"].reply_as_root = WILL_DOWNLOAD
    network.nodes["b"].reply_as_root = WILL_DOWNLOAD

    polls = [
        gevent.spawn(network.ask, "c", root="a", long_poll_ms=100),
        gevent.spawn(network.ask, "d", root="b", long_poll_ms=100),
    ]
    gevent.joinall(polls, raise_error=True)

    root_queries = [message for message in network.sent if message.kind == "RootQuery"]
    assert len(root_queries) < 10


# -- roots --


@pytest.mark.parametrize(
    ("reply_of_root", "advice_type"),
    [
        pytest.param(WILL_DOWNLOAD, AskAgain, id="it will download the blob"),
        pytest.param(RootQueryReply(is_pulled=True, size=10 * MIB), UseParent, id="it has the blob"),
        pytest.param(RootQueryReply(is_pulled=False), RootLost, id="it will not download the blob"),
    ],
)
def test_the_coordinator_asks_the_root_before_a_node_waits_for_it(
    network: Network, reply_of_root: RootQueryReply, advice_type: type
) -> None:
    network.nodes["a"].reply_as_root = reply_of_root

    assert type(network.ask("b", root="a", long_poll_ms=10)) is advice_type


@pytest.mark.parametrize("long_poll_ms", [0, 20])
def test_a_coordinator_that_asks_a_frozen_root_replies_before_the_node_gives_up(long_poll_ms: int) -> None:
    network = Network("a", "b", "c")
    coordinator, root, node = (member.name for member in network.nodes["a"].members.coordinators(DIGEST))
    network.down = {root}

    assert type(network.ask(node, root=root, long_poll_ms=long_poll_ms)) is AskAgain

    request, root_query = network.sent
    assert (request.receiver, request.kind) == (coordinator, "ParentRequest")
    assert (root_query.receiver, root_query.kind) == (root, "RootQuery")
    latest_reply_s = long_poll_ms / 1000 + root_query.timeout_s  # if the root is asked at the end of the long poll
    assert latest_reply_s + 0.1 < request.timeout_s


def test_all_nodes_get_the_same_new_root_if_the_old_one_is_no_member(network: Network) -> None:
    assert type(network.ask("b", root="gone")) is RootLost

    for node in "b", "c", "d":
        assert _offer_as_root(network, node, lost="gone") == CurrentRoot("b")


@pytest.mark.parametrize(
    ("failure", "restarts", "later_advice_type"),
    [
        pytest.param("timeout", False, RootLost, id="frozen"),
        pytest.param("refused", False, RootLost, id="stopped"),
        pytest.param("refused", True, AskAgain, id="restarted"),
    ],
)
def test_a_root_whose_mirror_does_not_respond_is_lost_unless_it_restarts_within_seconds(
    failure: Reason, restarts: bool, later_advice_type: type
) -> None:
    clock = FakeClock()
    network = Network("a", "b", "successor", clock=clock)
    network.down = {"b"}
    network.failure_reason = failure
    network.nodes["successor"].reply_as_root = WILL_DOWNLOAD
    request = parent_request("a", root="b")
    assert type(_send_directly(network, request, from_host=network.nodes["a"].host)) is AskAgain

    if restarts:
        _run_on_node(network, "successor", node="b", started_at=1)
    clock.now += PROGRESS_TTL_S

    assert type(_send_directly(network, request, from_host=network.nodes["a"].host)) is later_advice_type


def test_only_the_latest_member_of_a_node_coordinates_and_any_earlier_name_leads_to_it() -> None:
    network = Network("a", "b-1", "b-2")
    _run_on_node(network, "b-1", node="b", started_at=1)
    _run_on_node(network, "b-2", node="b", started_at=2)
    network.nodes["b-2"].reply_as_root = WILL_DOWNLOAD

    assert {member.name for member in network.nodes["a"].members.coordinators(DIGEST)} == {"a", "b-2"}
    assert type(network.ask("a", root="b-0")) is AskAgain  # an even earlier name, which the gossip has forgotten


def test_a_node_that_was_the_root_under_an_earlier_name_does_not_wait_for_itself() -> None:
    network = Network("a", "b-2")
    _run_on_node(network, "b-2", node="b", started_at=2)
    network.nodes["b-2"].reply_as_root = WILL_DOWNLOAD

    assert type(network.ask("b-2", root="b-1")) is RootLost


# -- who may send a message --


def test_the_messages_of_a_member_are_answered_also_if_nat_has_changed_their_address(network: Network) -> None:
    messages = [parent_request("b"), registry_report("b", offset=1), ReplaceRoot(DIGEST, "b", lost="")]

    replies = [_send_directly(network, message, from_host="192.0.2.1") for message in messages]

    assert [type(reply) for reply in replies] == [UseRegistry, ReportReply, CurrentRoot]


@pytest.mark.parametrize(
    "message",
    [
        parent_request("nobody"),
        registry_report("nobody", offset=1),
        ReplaceRoot(DIGEST, "nobody", lost=""),
        CurrentRoot("c"),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_message_of_an_unknown_node_is_refused_and_so_is_a_reply(message: PeerMessage) -> None:
    # The clock jumps at each reading, so that the server does not wait for the gossip to make the node known.
    times = count(step=SETTLE_TIMEOUT_S)
    network = Network(*NAMES, clock=lambda: next(times))

    with pytest.raises(BadMessage):
        network.nodes["a"].server.answer(type(message).__name__, message.to_json(), network.nodes["c"].host)


def test_an_unknown_holder_is_ignored_so_that_it_cannot_fill_the_tables(network: Network) -> None:
    request = parent_request("b", holder="nobody", total=9 * MIB)

    assert type(_send_directly(network, request, from_host=network.nodes["b"].host)) is UseRegistry


def test_the_coordinator_waits_a_moment_for_a_node_that_has_just_joined(network: Network) -> None:
    host = "10.0.0.99"
    response = gevent.spawn(_send_directly, network, parent_request("new"), from_host=host)
    gevent.sleep(0)

    newcomer = network.cluster.node("new", {"http": "7950"}, host=host)
    newcomer.start(NullListener())
    newcomer.join([network.nodes["a"].membership.address])

    assert type(response.get(timeout=10)) is UseRegistry
