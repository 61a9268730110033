"""Tests for push/pulls, in which two nodes exchange their member tables on a stream, and merge them.

A table has a *row* for each member. A node starts a push/pull with a random member at regular intervals, with each
address that it is told to join, and now and then with a failed member, which may only have been cut off.
"""

from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from gossip.membership import MemberState
from gossip.swim.effects import Address, Effect, Finished, Notice
from gossip.swim.members import host_bytes
from gossip.wire.codec import ENTRY
from gossip.wire.fields import pack, unpack_fields
from gossip.wire.messages import (
    Alive,
    Dead,
    ErrorReply,
    JoinIntent,
    Message,
    NodeEntry,
    Ping,
    PushPull,
    Suspect,
    UserMessage,
    WireState,
)
from gossip.wire.serf import encode_serf
from lab.fakes.streams import encode_stream
from tests.gossip.swim.cores import (
    INCOMING_STREAM,
    ME,
    MY_ADDRESS,
    MY_HOST,
    PORT,
    QUIET,
    Core,
    address_of,
    alive,
    gossip_in,
    member_names,
    message_written_to,
    messages_in,
    opened_streams_in,
    table_row,
)
from tests.gossip.wire.compression import compressed

#: The protocol versions of a program that uses memberlist without Serf. Our nodes can't work with it.
VERSIONS_WITHOUT_SERF = bytes((1, 5, 2, 0, 0, 0))
#: The first byte of Serf's part of a push/pull, which follows the rows.
SERF_STATE_TYPE = b"\x02"


def push_pull_of(*rows: NodeEntry) -> PushPull:
    return PushPull(join=False, nodes=rows)


def contacts_in(effects: list[Effect]) -> list[Address]:
    """Return the addresses to which the effects open a stream."""
    return [opened.to for opened in opened_streams_in(effects)]


# -- another node starts the push/pull --


def test_the_reply_has_the_table_from_before_the_merge() -> None:
    core = Core(["m1"])

    reply = core.push_pull([table_row("m2")], join=True)

    assert isinstance(reply, PushPull)
    assert {row.name for row in reply.nodes} == {ME, "m1"}
    assert reply.join
    assert core.state_of("m2") is MemberState.ALIVE


def test_the_reply_has_each_member_with_its_state() -> None:
    core = Core(["m1", "m2", "m3"])

    core.receive(
        Dead(incarnation=1, node="m1", sender="m3"),
        Dead(incarnation=1, node="m2", sender="m2"),  # a member that declares itself dead has left
        Suspect(incarnation=1, node="m3", sender="m4"),
    )

    states = {name: row.state for name, row in core.member_table().items()}
    assert states == {ME: WireState.ALIVE, "m1": WireState.DEAD, "m2": WireState.LEFT, "m3": WireState.SUSPECT}


@pytest.mark.parametrize(
    ("row", "is_known"),
    [
        pytest.param(table_row("m1"), True, id="nothing new"),
        pytest.param(table_row("m1", incarnation=2), False, id="other incarnation"),
        pytest.param(table_row("m1", WireState.SUSPECT), False, id="other state"),
        pytest.param(replace(table_row("m1"), addr=host_bytes("10.0.0.7")), False, id="other host"),
        pytest.param(replace(table_row("m1"), port=7), False, id="other port"),
        pytest.param(replace(table_row("m1"), versions=VERSIONS_WITHOUT_SERF), False, id="other versions"),
        pytest.param(replace(table_row("m1"), name="m2"), False, id="unknown member"),
        pytest.param(replace(table_row("m1"), name=ME), False, id="about this node"),
    ],
)
def test_a_row_may_be_skipped_only_if_nothing_in_it_is_new(row: NodeEntry, is_known: bool) -> None:
    core = Core(["m1"])
    fields_on_the_wire = unpack_fields(ENTRY.encode(row))

    assert core.swim._push_pulls.is_known(fields_on_the_wire) is is_known


def test_a_row_of_a_member_that_left_is_believed() -> None:
    core = Core(["m1"])

    core.push_pull([table_row("m1", WireState.LEFT)])

    assert core.state_of("m1") is MemberState.LEFT


def test_an_old_row_does_not_bring_back_a_member_that_left() -> None:
    """The member would leave again and again, and each time a lone node would search for members at once."""
    core = Core(["m1"])
    core.push_pull([table_row("m1", WireState.LEFT)])

    core.push_pull([table_row("m1", WireState.ALIVE)])

    assert core.state_of("m1") is MemberState.LEFT


def test_a_row_that_suspects_another_member_is_neither_believed_nor_passed_on() -> None:
    core = Core(["m1", "m2"])

    core.push_pull([table_row("m1", WireState.SUSPECT)])

    assert core.state_of("m1") is MemberState.ALIVE
    assert gossip_in(core.advance(2)) == []


def test_a_row_that_suspects_this_node_is_refuted() -> None:
    core = Core(["m1", "m2"])

    core.push_pull([replace(table_row("m1", WireState.SUSPECT), name=ME)])

    refutation, *_ = messages_in(core.advance(2), Alive)
    assert refutation.incarnation == 2


def test_a_joining_node_is_gossiped_more_often_than_a_member_that_others_know_already() -> None:
    core = Core(member_names(19))

    core.push_pull([table_row("m50")], join=False)
    core.push_pull([table_row("m51")], join=True)

    gossiped = [claim.node for claim in messages_in(core.advance(5), Alive)]
    assert gossiped.count("m50") == 3  # `old_news_transmits`
    assert gossiped.count("m51") == 8  # like any other news in a cluster of this size


@pytest.mark.parametrize(
    "invalid",
    [
        pytest.param(
            push_pull_of(table_row("m8"), replace(table_row("m9"), versions=VERSIONS_WITHOUT_SERF)),
            id="incompatible member",
        ),
        pytest.param(
            replace(push_pull_of(table_row("m8")), user_state=SERF_STATE_TYPE + b"junk"), id="invalid Serf state"
        ),
        pytest.param(
            replace(push_pull_of(table_row("m8")), user_state=b"\x03\x80"), id="user event instead of a state"
        ),
    ],
)
def test_an_invalid_push_pull_is_refused_as_a_whole(invalid: PushPull) -> None:
    core = Core(["m1"])
    table_before = core.member_table()

    reply = core.request_on_stream(invalid)

    assert isinstance(reply, ErrorReply)
    assert core.member_table() == table_before
    assert core.state_of("m8") is None


@pytest.mark.parametrize(
    ("message", "gets_reply"),
    [
        pytest.param(Ping(seq_no=7, node=ME), True, id="ping for this node"),
        pytest.param(Ping(seq_no=7, node="other"), False, id="ping for another node"),
        pytest.param(UserMessage(encode_serf(JoinIntent(ltime=5, node="m1"))), False, id="Serf message"),
    ],
)
def test_of_the_other_messages_on_a_stream_only_a_ping_for_this_node_gets_a_reply(
    message: Message, gets_reply: bool
) -> None:
    reply = Core(["m1"]).request_on_stream(message)

    assert (reply is not None) is gets_reply


def test_a_large_compressed_push_pull_is_read_in_many_ticks() -> None:
    """Stock agents also send their latest 512 events. The node must handle other input while it decompresses them."""
    core = Core(["m1"])
    rng = Random(1)
    events = [{"LTime": ltime, "Events": [{"Name": "e", "Payload": rng.randbytes(460)}]} for ltime in range(512)]
    serf_state = SERF_STATE_TYPE + pack({"LTime": 1, "Events": events})
    request = PushPull(join=True, nodes=(table_row("m2"),), user_state=serf_state)

    core.swim.streams.accepted(INCOMING_STREAM, address_of("m2"), core.now)
    core.swim.streams.received(INCOMING_STREAM, compressed(encode_stream(request)), core.now)
    core.swim.streams.closed(INCOMING_STREAM, reason="", now=core.now)  # the agent sends nothing more
    assert core.state_of("m2") is None

    tick_count = 0
    while core.state_of("m2") is None and tick_count < 100:
        core.swim.tick(core.now)
        tick_count += 1

    assert 10 < tick_count < 100
    assert isinstance(message_written_to(INCOMING_STREAM, core.swim.take_effects()), PushPull)


# -- regular push/pulls --

EVERY_30_S = replace(QUIET, push_pull_interval_s=30.0)


def accept_next_stream(core: Core) -> int:
    """Let time pass until the node opens a stream, and accept it. Return the stream's number."""
    for _second in range(60):
        for opened in opened_streams_in(core.advance(1)):
            core.swim.streams.opened(opened.stream)
            return opened.stream
    raise AssertionError(f"waited a minute in vain for a stream; last effects: {core.all_effects[-3:]}")


def test_each_interval_has_a_push_pull_with_a_living_member() -> None:
    core = Core(["m1", "m2"], EVERY_30_S)
    core.receive(Dead(incarnation=1, node="m2", sender="m2"))

    assert contacts_in(core.advance(3 * 30)) == [address_of("m1")] * 3


def test_with_forty_members_the_interval_is_twice_as_long() -> None:
    core = Core(member_names(39), EVERY_30_S)

    contacts = contacts_in(core.advance(150))

    assert 2 <= len(contacts) <= 3


def test_a_regular_push_pull_is_no_join_and_its_reply_is_merged() -> None:
    core = Core(["m1"], EVERY_30_S)
    stream = accept_next_stream(core)
    request = message_written_to(stream, core.swim.take_effects())

    core.reply_on_stream(stream, push_pull_of(table_row("m5")))

    assert isinstance(request, PushPull)
    assert not request.join
    assert core.state_of("m5") is MemberState.ALIVE


def test_a_reply_with_an_incompatible_member_is_not_merged() -> None:
    core = Core(["m1"], replace(EVERY_30_S, push_pull_after_join_s=2.0))
    core.reply_on_stream(accept_next_stream(core), push_pull_of(table_row("m5")))  # an earlier reply was valid
    stream = accept_next_stream(core)

    core.reply_on_stream(stream, push_pull_of(replace(table_row("m6"), versions=VERSIONS_WITHOUT_SERF)))

    assert core.state_of("m6") is None


def test_after_a_reply_with_a_new_member_the_intervals_start_short_and_double() -> None:
    core = Core(["m1", "m2"], replace(EVERY_30_S, push_pull_after_join_s=2.0))
    stream = accept_next_stream(core)
    core.reply_on_stream(stream, push_pull_of(table_row("m5")))
    core.swim.take_effects()
    replied_at = core.now

    push_pull_times = []
    while core.now < replied_at + 120:
        new_streams = opened_streams_in(core.advance(0.1))
        push_pull_times += [core.now for _ in new_streams]

    assert push_pull_times[0] - replied_at < 2.2
    intervals_s = [round(later - earlier) for earlier, later in pairwise(push_pull_times)]
    assert intervals_s[:5] == [4, 8, 16, 30, 30]


# -- joining --

JOIN_TOKEN = 9
IPV6_ADDRESS = ("fd00::1", PORT)


def start_join(core: Core, *addresses: Address) -> list[Effect]:
    core.swim.join(JOIN_TOKEN, addresses, core.now)
    return core.swim.take_effects()


def join_results_in(effects: list[Effect]) -> list[int]:
    """Return for each finished join how many addresses it has reached."""
    joins = [effect for effect in effects if isinstance(effect, Finished)]
    assert all(join.token == JOIN_TOKEN for join in joins)
    return [join.result for join in joins]


def join_errors_in(effects: list[Effect]) -> dict[object, str]:
    """Return the logged error for each address that a join could not reach."""
    lines = [dict(effect.fields) for effect in effects if isinstance(effect, Notice) and effect.event == "join failed"]
    return {(line["host"], line["port"]): str(line["error"]) for line in lines}


def warnings_in(effects: list[Effect]) -> list[str]:
    return [effect.event for effect in effects if isinstance(effect, Notice) and effect.level == "warning"]


def test_a_join_succeeds_if_one_address_replies_and_is_then_announced() -> None:
    core = Core([], replace(QUIET, push_pull_after_join_s=2.0), has_joined=False)
    to_m1, to_m2 = opened_streams_in(start_join(core, address_of("m1"), address_of("m2")))

    # m1 replies, but the join still waits for m2.
    core.swim.streams.opened(to_m1.stream)
    core.reply_on_stream(to_m1.stream, PushPull(join=True, nodes=(table_row("m1"), table_row("m3"))))
    assert join_results_in(core.swim.take_effects()) == []

    # m2 gets the request, and fails.
    core.swim.streams.opened(to_m2.stream)
    request = message_written_to(to_m2.stream, core.swim.take_effects())
    assert isinstance(request, PushPull)
    assert request.join
    core.swim.streams.closed(to_m2.stream, "connection refused", core.now)
    effects = core.swim.take_effects()
    assert join_results_in(effects) == [1]
    assert join_errors_in(effects) == {address_of("m2"): "connection refused"}
    assert core.state_of("m3") is MemberState.ALIVE

    # The node gossips that it has joined, and soon makes another push/pull.
    effects = core.advance(2)
    assert ME in [intent.node for intent in messages_in(effects, JoinIntent)]
    assert len(opened_streams_in(effects)) == 1


def test_a_join_gives_up_on_a_silent_address_after_ten_seconds() -> None:
    core = Core(has_joined=False)
    start_join(core, address_of("m1"))

    effects = core.advance(10)

    assert join_results_in(effects) == [0]
    assert join_errors_in(effects) == {address_of("m1"): "no answer within 10 s"}


def test_a_join_skips_an_address_of_the_other_ip_version() -> None:
    effects = start_join(Core(has_joined=False), IPV6_ADDRESS, address_of("m1"))

    assert contacts_in(effects) == [address_of("m1")]
    assert "is not of the same address family as this node's 10.0.0.1" in join_errors_in(effects)[IPV6_ADDRESS]
    assert warnings_in(effects) == []
    assert join_results_in(effects) == []


def test_a_join_warns_if_all_addresses_are_of_the_other_ip_version() -> None:
    core = Core(has_joined=False)
    start_join(core, IPV6_ADDRESS, address_of("m1"))  # an earlier join, which still waits for its reply

    effects = start_join(core, IPV6_ADDRESS)

    assert warnings_in(effects) == ["cannot join: this node and the addresses differ in IPv4 and IPv6"]
    assert join_results_in(effects) == [0]


def test_a_join_skips_the_nodes_own_address() -> None:
    """The addresses often come from a DNS name, which lists all nodes."""
    effects = start_join(Core(has_joined=False), MY_ADDRESS)

    assert contacts_in(effects) == []
    assert join_results_in(effects) == [0]
    assert join_errors_in(effects) == {MY_ADDRESS: "is this node itself"}


def test_a_join_without_addresses_ends_at_once() -> None:
    assert join_results_in(start_join(Core())) == [0]


def test_a_join_contacts_each_address_once_and_ends_when_all_have_failed() -> None:
    core = Core(has_joined=False)
    addresses = [address_of(name) for name in ("m1", "m2", "m3")]

    streams = opened_streams_in(start_join(core, *addresses, address_of("m1")))
    assert [opened.to for opened in streams] == addresses

    for opened in streams:
        core.swim.streams.closed(opened.stream, "connection refused", core.now)
    effects = core.swim.take_effects()
    assert join_results_in(effects) == [0]
    assert set(join_errors_in(effects)) == set(addresses)


# -- reconnecting to failed members --

RECONNECTING = replace(QUIET, reconnect_s=(1.0, 5.0), reconnect_max_s=30.0)


def core_with_failed_m1(member_count: int = 1) -> Core:
    """Return a node that tries to reconnect every 1 to 5 s. Of its members, only `m1` has failed."""
    core = Core(member_names(member_count), RECONNECTING)
    for _ in range(2):  # gossip delivers a message more than once
        core.receive(Dead(incarnation=1, node="m1", sender="m9"))
    assert core.state_of("m1") is MemberState.FAILED
    return core


def test_a_failed_member_is_contacted_every_few_seconds_and_is_alive_when_it_replies() -> None:
    core = core_with_failed_m1()

    attempts = opened_streams_in(core.advance(60))
    assert 12 <= len(attempts) <= 60
    assert {attempt.to for attempt in attempts} == {address_of("m1")}

    core.swim.streams.opened(attempts[-1].stream)
    core.reply_on_stream(attempts[-1].stream, push_pull_of(table_row("m1", incarnation=2)))
    assert core.state_of("m1") is MemberState.ALIVE


def test_a_member_that_has_returned_is_contacted_once_because_it_may_know_nobody() -> None:
    core = core_with_failed_m1()
    core.advance(10)

    core.receive(alive("m1", incarnation=2))

    assert core.state_of("m1") is MemberState.ALIVE
    assert contacts_in(core.advance(6)) == [address_of("m1")]
    assert contacts_in(core.advance(60)) == []


def test_the_living_members_share_the_attempts_to_reach_a_failed_one() -> None:
    core = core_with_failed_m1(member_count=21)

    contacts = contacts_in(core.advance(300))

    assert len(contacts) < 20  # of about 100 attempts, each node should make a twentieth


def test_a_failed_member_is_not_contacted_if_a_living_member_has_its_address() -> None:
    core = core_with_failed_m1()

    core.receive(replace(alive("m1"), node="m1-again"))

    assert core.state_of("m1-again") is MemberState.ALIVE
    assert contacts_in(core.advance(60)) == []


def test_a_failed_member_is_not_contacted_if_this_node_has_its_address() -> None:
    core = Core(["m1"], RECONNECTING)

    core.receive(replace(alive("m2"), node="me-before", addr=host_bytes(MY_HOST), port=PORT))
    core.receive(Dead(incarnation=1, node="me-before", sender="m1"))

    assert core.state_of("me-before") is MemberState.FAILED
    assert contacts_in(core.advance(60)) == []


def test_after_ten_minutes_a_failed_member_is_deleted_and_no_longer_contacted() -> None:
    core = core_with_failed_m1()

    core.advance(620)

    assert core.state_of("m1") is None
    assert contacts_in(core.advance(60)) == []
