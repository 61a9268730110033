"""Tests for `CoordinatorServer`, which answers the nodes that ask where to get a new blob.

In a typical herd, "a" asks first and gets `UseRegistry`. "b" gets `AskAgain`, until "a" has reported its first bytes.
From then on, "b" gets `UseParent("a")`, and copies the blob from "a" as its child.

A request may name the image's root. The asking node then waits for the root, or gets `RootLost` if that would be in
vain.

`Network` connects real clients and servers in one process, and the fixture has the nodes "a" to "d". All messages
are about the blob `DIGEST`, and are answered at once unless they have `long_poll_ms`. By default, a node that is
asked as the root says that it will not download the blob.

The tests of roots also cover `root_check.py`.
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
from gossip.membership import Member, MemberState
from lab.fakes.clock import FakeClock
from tests.app.herd.network import DIGEST, MIB, NAMES, Network, NullListener, parent_request, registry_report

WILL_DOWNLOAD = RootQueryReply(is_pulled=True)


@pytest.fixture
def network() -> Network:
    return Network(*NAMES)


def _send_to_a(network: Network, message: PeerMessage, *, from_host: str = "") -> PeerMessage:
    """Use "a" as the coordinator, and return its reply. By default, the message comes from its sender's address."""
    from_host = from_host or network.nodes[message.node].host
    reply = network.nodes["a"].server.answer(type(message).__name__, message.to_json(), from_host)
    return parse_message(reply, Advice | ReportReply | CurrentRoot)


def _offer_as_root(network: Network, node: str, *, lost: str = "", repository: str = "") -> CurrentRoot:
    """Let a node offer to replace the root `lost`, or to be the first root. The reply names the root from now on."""
    return network.nodes[node].client.replace_root(ReplaceRoot(DIGEST, node, lost, repository=repository))


def _place_member(network: Network, member: str, *, node: str, started_at: int) -> None:
    """Let a member say on which Kubernetes node it runs, and since when."""
    network.nodes[member].membership.set_tags({"http": "7950", "node": node, "herd": str(started_at)})


@pytest.mark.parametrize("evil", ["tenant.example/app", "registry.example/tenant", "registry.example:5000/app"])
def test_different_repositories_share_no_download(network: Network, evil: str) -> None:
    """Anybody can pull a digest from a repository of their own, and must neither get nor send the other one's bytes."""
    real = "registry.example/app"
    assert type(network.ask("a", repository=evil)) is UseRegistry
    network.nodes["a"].client.report(registry_report("a", MIB, repository=evil))

    assert type(network.ask("b", repository=real)) is UseRegistry
    network.nodes["b"].client.report(registry_report("b", 1000, repository=real))

    # "a" has more bytes, and would be the better parent if its download counted.
    advice = network.ask("c", repository=real)
    assert isinstance(advice, UseParent)
    assert advice.node == "b"

    # Each repository also has a root of its own: the first node that offers itself.
    assert _offer_as_root(network, "a", repository=evil) == CurrentRoot("a")
    assert _offer_as_root(network, "b", repository=real) == CurrentRoot("b")
    assert _offer_as_root(network, "c", repository=real) == CurrentRoot("b")


# -- long polls --
# A request with `long_poll_ms` stays open for that long, unless the coordinator finds a parent sooner.


def test_a_long_poll_ends_as_soon_as_a_parent_has_bytes() -> None:
    clock = FakeClock()
    network = Network(*NAMES, clock=clock)
    network.ask("a")
    polls = [gevent.spawn(network.ask, name, long_poll_ms=2000) for name in ("b", "c")]
    gevent.sleep(0)
    assert not any(poll.ready() for poll in polls)

    network.nodes["a"].client.report(registry_report("a", MIB))
    gevent.idle()
    # The clock stands still, so the report has ended a poll. "a" takes only one of the two nodes at first.
    assert any(poll.ready() for poll in polls)

    # A second child shares the parent's link, so the other node first waits `FORK_DELAY_S` for a childless parent.
    clock.now += 2 * FORK_DELAY_S
    for poll in polls:
        advice = poll.get(timeout=10)
        assert type(advice) is UseParent
        assert advice.node == "a"


def test_a_long_poll_ends_if_its_node_becomes_the_root() -> None:
    network = Network(*NAMES, clock=FakeClock())
    _send_to_a(network, parent_request("a"))  # "a" goes to the registry, so "b" has to wait
    earlier_poll = gevent.spawn(_send_to_a, network, parent_request("b", long_poll_ms=2000))
    gevent.idle()

    _send_to_a(network, parent_request("b", root="b"))

    # The clock stands still, so the poll's time is not over.
    assert type(earlier_poll.get(timeout=10)) is AskAgain


def test_long_polls_beyond_the_limit_get_their_reply_at_once() -> None:
    network = Network("a", "b", clock=FakeClock())
    _send_to_a(network, parent_request("a"))  # "a" goes to the registry, so "b" has to wait
    excess_polls = 10
    long_poll = parent_request("b", long_poll_ms=2000)

    polls = [gevent.spawn(_send_to_a, network, long_poll) for _ in range(MAX_LONG_POLLS + excess_polls)]
    answered = gevent.joinall(polls, timeout=20, count=excess_polls)

    assert answered == polls[MAX_LONG_POLLS:]
    assert {type(poll.get()) for poll in answered} == {AskAgain}
    gevent.killall(polls)


def test_long_polls_for_different_roots_cause_no_endless_root_queries(network: Network) -> None:
    """A coordinator remembers only one root's answer. If each answer woke the other poll, both would ask forever."""
    network.nodes["a"].reply_as_root = WILL_DOWNLOAD
    network.nodes["b"].reply_as_root = WILL_DOWNLOAD

    polls = [
        gevent.spawn(network.ask, "c", root="a", long_poll_ms=100),
        gevent.spawn(network.ask, "d", root="b", long_poll_ms=100),
    ]
    gevent.joinall(polls, raise_error=True)

    root_queries = [message for message in network.sent if message.kind == "RootQuery"]
    assert len(root_queries) < 10  # each poll asks a few times at most, whereas a loop would ask hundreds of times


# -- roots --
# A root sends no reports about a blob that it has not begun. So the coordinator sends it a `RootQuery`, to learn
# whether other nodes should wait for it.


@pytest.mark.parametrize(
    ("reply_of_root", "advice_type"),
    [
        pytest.param(WILL_DOWNLOAD, AskAgain, id="the root will download the blob"),
        pytest.param(RootQueryReply(is_pulled=True, size=10 * MIB), UseParent, id="the root has the blob"),
        pytest.param(RootQueryReply(is_pulled=False), RootLost, id="the root will not download the blob"),
    ],
)
def test_the_advice_depends_on_what_the_root_says_about_the_blob(
    network: Network, reply_of_root: RootQueryReply, advice_type: type
) -> None:
    network.nodes["a"].reply_as_root = reply_of_root

    assert type(network.ask("b", root="a", long_poll_ms=10)) is advice_type


@pytest.mark.parametrize("long_poll_ms", [0, 20])
def test_a_frozen_root_does_not_make_the_nodes_request_time_out(long_poll_ms: int) -> None:
    """If the coordinator waited for the root too long, the asking node would take the coordinator for dead."""
    network = Network("a", "b", "c")
    coordinator, root, node = (member.name for member in network.nodes["a"].members.coordinators(DIGEST))
    network.down = {root}

    assert type(network.ask(node, root=root, long_poll_ms=long_poll_ms)) is AskAgain

    request, root_query = network.sent
    assert (request.receiver, request.kind) == (coordinator, "ParentRequest")
    assert (root_query.receiver, root_query.kind) == (root, "RootQuery")
    latest_reply_s = long_poll_ms / 1000 + root_query.timeout_s  # if the root is asked at the end of the long poll
    margin_for_network_s = 0.1
    assert latest_reply_s + margin_for_network_s < request.timeout_s


def test_all_nodes_get_the_same_successor_for_a_root_that_has_left(network: Network) -> None:
    assert type(network.ask("b", root="gone")) is RootLost

    for node in "b", "c", "d":  # the first offer wins
        assert _offer_as_root(network, node, lost="gone") == CurrentRoot("b")


# -- roots whose mirror restarts --
# The *mirror* is our process on a node. containerd goes on downloading while the mirror restarts, so nodes wait
# `PROGRESS_TTL_S` for a root that does not respond. The gossip knows each run of a mirror as a *member* with a new
# name, such as "b-1" and "b-2" on the node "b".

REQUEST_WITH_ROOT_B = parent_request("a", root="b")


def _network_that_waits_for_root_b(clock: FakeClock, *, failure: Reason) -> Network:
    """Return a network whose coordinator has just failed to reach "b". The member "successor" is not used yet."""
    network = Network("a", "b", "successor", clock=clock)
    network.down = {"b"}
    network.failure_reason = failure
    network.nodes["successor"].reply_as_root = WILL_DOWNLOAD
    assert type(_send_to_a(network, REQUEST_WITH_ROOT_B)) is AskAgain
    return network


@pytest.mark.parametrize("failure", [pytest.param("timeout", id="frozen"), pytest.param("refused", id="stopped")])
def test_a_root_is_lost_if_its_mirror_stays_unreachable(failure: Reason) -> None:
    clock = FakeClock()
    network = _network_that_waits_for_root_b(clock, failure=failure)

    clock.now += PROGRESS_TTL_S

    assert type(_send_to_a(network, REQUEST_WITH_ROOT_B)) is RootLost


def test_nodes_keep_waiting_for_a_root_whose_mirror_restarts_in_time() -> None:
    clock = FakeClock()
    network = _network_that_waits_for_root_b(clock, failure="refused")

    _place_member(network, "successor", node="b", started_at=1)
    clock.now += PROGRESS_TTL_S

    assert type(_send_to_a(network, REQUEST_WITH_ROOT_B)) is AskAgain


@pytest.mark.parametrize(
    ("state", "gone_for_s", "reply"),
    [
        pytest.param(MemberState.LEFT, PROGRESS_TTL_S + 4, AskAgain, id="stopped, within the time to spare"),
        pytest.param(MemberState.LEFT, PROGRESS_TTL_S + 5, RootLost, id="stopped, beyond that time"),
        pytest.param(MemberState.FAILED, 0, RootLost, id="failed"),
    ],
)
def test_the_wait_for_a_stopped_root_counts_from_its_goodbye(state, gone_for_s, reply) -> None:
    clock = FakeClock()
    network = Network("a", clock=clock)

    network.nodes["a"].server.root_checker.record_departure(Member("b", "192.0.2.1", 7946, state))
    clock.now += gone_for_s

    assert type(_send_to_a(network, parent_request("a", root="b", spare_ms=5000))) is reply


def test_the_latest_member_of_a_node_replaces_the_earlier_ones() -> None:
    network = Network("a", "b-1", "b-2")
    _place_member(network, "b-1", node="b", started_at=1)
    _place_member(network, "b-2", node="b", started_at=2)
    network.nodes["b-2"].reply_as_root = WILL_DOWNLOAD

    assert {member.name for member in network.nodes["a"].members.coordinators(DIGEST)} == {"a", "b-2"}
    # The gossip has forgotten "b-0". "a" is told to wait, so the coordinator has asked "b-2" in its place.
    assert type(network.ask("a", root="b-0")) is AskAgain


def test_a_restarted_root_does_not_wait_for_its_own_earlier_member() -> None:
    network = Network("a", "b-2")
    _place_member(network, "b-2", node="b", started_at=2)
    network.nodes["b-2"].reply_as_root = WILL_DOWNLOAD

    assert type(network.ask("b-2", root="b-1")) is RootLost


# -- who may send a message --
# A coordinator remembers only nodes that it knows by gossip. Otherwise invented names could fill its tables.


def test_a_known_node_is_answered_even_if_nat_changes_its_address(network: Network) -> None:
    messages = [parent_request("b"), registry_report("b", offset=1), ReplaceRoot(DIGEST, "b", lost="")]

    replies = [_send_to_a(network, message, from_host="192.0.2.1") for message in messages]

    assert [type(reply) for reply in replies] == [UseRegistry, ReportReply, CurrentRoot]


def _assert_refused(message: PeerMessage) -> None:
    # The clock jumps at each reading, so that the server does not wait for the gossip to make the node known.
    times = count(step=SETTLE_TIMEOUT_S)
    network = Network(*NAMES, clock=lambda: next(times))

    with pytest.raises(BadMessage):
        network.nodes["a"].server.answer(type(message).__name__, message.to_json(), network.nodes["c"].host)


@pytest.mark.parametrize(
    "message",
    [
        parent_request("nobody"),
        registry_report("nobody", offset=1),
        ReplaceRoot(DIGEST, "nobody", lost=""),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_message_of_an_unknown_node_is_refused(message: PeerMessage) -> None:
    _assert_refused(message)


def test_a_reply_that_is_sent_as_a_request_is_refused() -> None:
    _assert_refused(CurrentRoot("c"))


def test_an_unknown_holder_does_not_become_a_parent(network: Network) -> None:
    """A request may name a *holder*, a node that has the whole blob. A known holder would become the parent."""
    request = parent_request("b", holder="nobody", total=9 * MIB)

    assert type(_send_to_a(network, request)) is UseRegistry


def test_the_coordinator_waits_a_moment_for_a_node_that_has_just_joined(network: Network) -> None:
    host = "10.0.0.99"
    response = gevent.spawn(_send_to_a, network, parent_request("new"), from_host=host)
    gevent.sleep(0)

    newcomer = network.cluster.node("new", {"http": "7950"}, host=host)
    newcomer.start(NullListener())
    newcomer.join([network.nodes["a"].membership.address])

    assert type(response.get(timeout=10)) is UseRegistry
