"""Tests for a node that leaves the cluster, which involves `protocol.py`, `serf.py` and `view.py`.

The node first gossips Serf's `LeaveIntent`, and then its *goodbye*: a `Dead` message about itself. `Swim.leave` has
succeeded if both were sent often enough before its timeout.
"""

from gossip.membership import MemberState
from gossip.swim.effects import Effect, Finished
from gossip.swim.members import host_bytes
from gossip.wire.messages import Ack, Alive, Dead, JoinIntent, LeaveIntent, Ping, PushPull, Suspect
from tests.gossip.swim.cores import (
    ME,
    MY_HOST,
    PORT,
    Core,
    address_of,
    gossip_in,
    member_names,
    messages_in,
    opened_streams_in,
    table_row,
)

MANY_MEMBERS = member_names(29)
#: How often a node sends each message in a cluster of this size.
TRANSMITS = 8
GOODBYE = Dead(incarnation=1, node=ME, sender=ME)
#: Longer than any interval of the node, so each timer that is still set runs within this time.
HOURS_S = 20_000


def start_to_leave(core: Core, timeout_s: float = 5.0) -> list[Effect]:
    core.swim.leave("token", timeout_s, core.now)
    return core.swim.take_effects()


def leave_results_in(effects: list[Effect]) -> list[int]:
    """Return for each finished `Swim.leave` whether the other members were told in time."""
    return [effect.result for effect in effects if isinstance(effect, Finished)]


def test_a_node_gossips_its_intent_and_then_its_goodbye_within_half_a_second() -> None:
    core = Core(MANY_MEMBERS)

    effects = start_to_leave(core)
    assert core.state_of(ME) is MemberState.LEAVING
    effects += core.advance(0.5)

    farewells = [message for message in gossip_in(effects) if isinstance(message, LeaveIntent | Dead)]
    assert [type(message) for message in farewells] == [LeaveIntent] * TRANSMITS + [Dead] * TRANSMITS
    assert farewells[-1] == GOODBYE
    assert leave_results_in(effects) == [True]
    assert core.state_of(ME) is MemberState.LEFT


def test_a_node_that_never_joined_leaves_at_once() -> None:
    core = Core(has_joined=False)

    assert leave_results_in(start_to_leave(core)) == [True]


def test_the_last_member_leaves_at_once() -> None:
    core = Core(["m1"])
    core.receive(Dead(incarnation=1, node="m1", sender="m1"))

    assert leave_results_in(start_to_leave(core)) == [True]


def test_after_the_timeout_the_leave_fails_but_the_goodbye_is_still_sent() -> None:
    core = Core(MANY_MEMBERS)

    effects = start_to_leave(core, timeout_s=0.001) + core.advance(0.002)

    assert leave_results_in(effects) == [False]
    assert core.state_of(ME) is MemberState.LEFT
    assert GOODBYE in gossip_in(core.advance(0.1))


def test_a_join_that_succeeds_during_the_leave_does_not_bring_the_node_back() -> None:
    core = Core(MANY_MEMBERS)
    core.swim.join(token=1, addresses=[address_of("m50")], now=core.now)
    (join,) = opened_streams_in(core.swim.take_effects())
    effects = start_to_leave(core)

    core.swim.streams.opened(join.stream)
    core.reply_on_stream(join.stream, PushPull(join=True, nodes=()))
    effects += core.swim.take_effects() + core.advance(1)

    assert messages_in(effects, JoinIntent) == []
    assert core.state_of(ME) is MemberState.LEFT
    assert opened_streams_in(core.advance(HOURS_S)) == []


def test_a_node_that_has_left_still_acks_pings() -> None:
    core = Core(MANY_MEMBERS)
    start_to_leave(core)
    core.advance(1)

    effects = core.receive(Ping(seq_no=7, node=ME))

    assert messages_in(effects) == [Ack(seq_no=7)]


def test_a_node_that_has_left_does_not_probe_refute_or_change_its_tags() -> None:
    core = Core(MANY_MEMBERS)
    start_to_leave(core)
    core.advance(1)

    accusation = Suspect(incarnation=1, node=ME, sender="m1")
    claim_of_an_earlier_process = Alive(incarnation=5, node=ME, addr=host_bytes(MY_HOST), port=PORT)
    core.receive(accusation, claim_of_an_earlier_process)
    core.push_pull([table_row("m1")])
    core.swim.set_tags({"zone": "b"}, core.now)
    effects = core.advance(HOURS_S)

    assert messages_in(effects, Ping) == []
    assert opened_streams_in(effects) == []
    assert messages_in(effects, Alive) == []
    assert core.state_of(ME) is MemberState.LEFT
    assert dict(core.swim.local().tags) == {}


def test_a_leaving_node_that_is_declared_dead_says_goodbye_instead_of_refuting() -> None:
    core = Core(MANY_MEMBERS)
    start_to_leave(core)

    effects = core.receive(Dead(incarnation=1, node=ME, sender="m1")) + core.advance(1)

    assert messages_in(effects, Alive) == []
    assert GOODBYE in gossip_in(effects)
    assert leave_results_in(effects) == [True]
    assert core.state_of(ME) is MemberState.LEFT
