"""Push/pulls: what they exchange and refuse, joining by them, and finding failed members again."""

from dataclasses import replace
from itertools import pairwise
from random import Random
from typing import Any

import pytest

from gossip.membership import MemberState
from gossip.swim.effects import Effect, Finished, Notice, OpenStream
from gossip.swim.members import host_bytes
from gossip.wire.codec import ENTRY
from gossip.wire.fields import pack, unpack_fields
from gossip.wire.messages import (
    Alive,
    Dead,
    ErrorReply,
    JoinIntent,
    Message,
    Ping,
    PushPull,
    Suspect,
    UserMessage,
    WireState,
)
from gossip.wire.serf import encode_serf
from lab.fakes.streams import encode_stream
from tests.gossip.swim.cores import ME, MY_ADDRESS, QUIET, Core, address_of, alive, entry, opened, told, written
from tests.gossip.wire.compression import compressed

BARE = bytes((1, 5, 2, 0, 0, 0))


def test_reply_is_the_state_before_the_merge() -> None:
    """The reply is this node's table before the merge."""
    core = Core(QUIET, "m1")
    reply = core.push_pull([entry("m2")], join=True)
    assert isinstance(reply, PushPull)
    assert {row.name for row in reply.nodes} == {ME, "m1"}
    assert reply.join
    assert core.state("m2") is MemberState.ALIVE


def test_reply_contains_dead_and_left_members() -> None:
    """The reply contains dead and left members with their state."""
    core = Core(QUIET, "m1", "m2", "m3")
    core.hear(Dead(1, "m1", "m3"), Dead(1, "m2", "m2"), Suspect(1, "m3", "m4"))
    rows = core.table()
    assert [rows[name].state for name in (ME, "m1", "m2", "m3")] == [
        WireState.ALIVE, WireState.DEAD, WireState.LEFT, WireState.SUSPECT,
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("change", "known"),
    [
        ({}, True),
        ({"incarnation": 2}, False),
        ({"state": WireState.SUSPECT}, False),
        ({"addr": b"\x0a\0\0\7"}, False),
        ({"port": 7}, False),
        ({"versions": BARE}, False),
        ({"name": "m2"}, False),
        ({"name": ME}, False),
    ],
)
def test_known_rows(change: dict[str, Any], known: bool) -> None:
    """A row is skipped only if nothing in it is new. Rows about this node are never skipped."""
    core = Core(QUIET, "m1")
    row = unpack_fields(ENTRY.encode(replace(entry("m1"), **change)))
    assert core.swim._push_pulls.is_known(row) is known


def test_an_old_row_does_not_bring_back_a_member_that_left() -> None:
    """Otherwise it would leave again and again, and each time a lone node would search for members at once."""
    core = Core(QUIET, "m1")
    core.push_pull([entry("m1", WireState.LEFT)])
    core.push_pull([entry("m1")])
    assert core.state("m1") is MemberState.LEFT


def test_row_of_a_member_that_left() -> None:
    """If another node lists a member as left, this node does so too."""
    core = Core(QUIET, "m1")
    core.push_pull([entry("m1", WireState.LEFT)])
    assert core.state("m1") is MemberState.LEFT


@pytest.mark.parametrize(
    "bad",
    [
        PushPull(False, (entry("m8"), replace(entry("m9"), versions=BARE))),
        PushPull(False, (entry("m8"),), b"\x02junk"),
        PushPull(False, (entry("m8"),), b"\x03\x80"),
    ],
)
def test_incompatible_push_pull(bad: PushPull) -> None:
    """A push/pull with incompatible versions or an invalid user state is refused as a whole, with the reason."""
    core = Core(QUIET, "m1")
    before = core.table()
    core.swim.streams.accepted(-1, ("10.0.8.2", 40000), core.now)
    core.swim.streams.received(-1, encode_stream(bad), core.now)
    assert isinstance(written(core.swim.take_effects(), -1), ErrorReply)
    assert core.table() == before
    assert core.state("m8") is None


def test_periodic_push_pull() -> None:
    """In each interval there is a push/pull with one living member."""
    core = Core(replace(QUIET, push_pull_interval_s=30.0), "m1", "m2")
    core.hear(Dead(1, "m2", "m2"))
    calls = opened(core.after(90))
    assert len(calls) == 3
    assert {call.to for call in calls} == {("10.0.1.2", 7946)}


def next_call(core: Core) -> OpenStream:
    """Wait until the core opens a stream, and accept it."""
    while True:
        for call in opened(core.after(1)):
            core.swim.streams.opened(call.stream)
            return call


def test_reply_is_merged() -> None:
    """The reply is merged, unless it is incompatible."""
    core = Core(replace(QUIET, push_pull_interval_s=30.0), "m1")
    call = next_call(core)
    request = written(core.swim.take_effects(), call.stream)
    assert isinstance(request, PushPull)
    assert not request.join
    core.swim.streams.received(call.stream, encode_stream(PushPull(False, (entry("m5"),))), core.now)
    assert core.state("m5") is MemberState.ALIVE
    call = next_call(core)
    alien = PushPull(False, (replace(entry("m6"), versions=BARE),))
    core.swim.streams.received(call.stream, encode_stream(alien), core.now)
    assert core.state("m6") is None


def test_next_push_pull_after_news() -> None:
    """After a push/pull that brought a member, the next one follows within 2 s. Then the intervals double."""
    core = Core(replace(QUIET, push_pull_interval_s=30.0, push_pull_after_join_s=2.0), "m1", "m2")
    call = next_call(core)
    core.swim.streams.received(call.stream, encode_stream(PushPull(False, (entry("m5"),))), core.now)
    core.swim.take_effects()
    calls = []
    heard_at = core.now
    while core.now < heard_at + 120:
        calls += [core.now] * len(opened(core.after(0.1)))
    assert calls[0] - heard_at < 2.2
    assert [round(later - earlier) for earlier, later in pairwise(calls)][:5] == [4, 8, 16, 30, 30]


def test_gossip_about_new_members() -> None:
    """A member from a push/pull is gossiped three times. A joining node is gossiped as often as other news."""
    core = Core(QUIET, *(f"m{number}" for number in range(1, 20)))
    core.push_pull([entry("m50")])
    core.push_pull([entry("m51")], join=True)
    heard = [message.node for message in told(core.after(5)) if isinstance(message, Alive)]
    assert (heard.count("m50"), heard.count("m51")) == (3, 8)


def test_suspicions_of_others() -> None:
    """A suspicion in a push/pull is neither believed nor passed on. If it is about this node, it is refuted."""
    core = Core(QUIET, "m1", "m2")
    core.push_pull([entry("m1", WireState.SUSPECT)])
    assert core.state("m1") is MemberState.ALIVE
    assert told(core.after(2)) == []
    core.push_pull([replace(entry("m1", WireState.SUSPECT), name=ME)])
    assert [message.incarnation for message in told(core.after(2)) if isinstance(message, Alive)][:1] == [2]


def test_larger_clusters_call_less_often() -> None:
    """With 40 members, the interval between push/pulls is twice as long as with up to 32."""
    core = Core(replace(QUIET, push_pull_interval_s=30.0), *(f"m{number}" for number in range(1, 40)))
    assert 2 <= len(opened(core.after(150))) <= 3


def test_other_streams() -> None:
    """A ping on a stream is acked if it is for this node. A user message on a stream counts like any other."""
    core = Core(QUIET, "m1")
    cases: list[tuple[Message, bool]] = [
        (Ping(7, ME), True),
        (Ping(7, "other"), False),
        (UserMessage(encode_serf(JoinIntent(5, "m1"))), False),
    ]
    for number, (message, answered) in enumerate(cases, 2):
        core.swim.streams.accepted(-number, ("10.0.1.2", 40000), core.now)
        core.swim.streams.received(-number, encode_stream(message), core.now)
        assert (written(core.swim.take_effects(), -number) is not None) is answered


RECONNECTING = replace(QUIET, reconnect_s=(1.0, 5.0), reconnect_max_s=30.0)


def finished(effects: list[Effect]) -> list[int]:
    """Return the results of the finished joins."""
    assert all(effect.token == 9 for effect in effects if isinstance(effect, Finished))
    return [effect.result for effect in effects if isinstance(effect, Finished)]


def errors(effects: list[Effect]) -> dict[str, str]:
    """Return the logged errors of joins by host."""
    logged = [dict(effect.fields) for effect in effects if isinstance(effect, Notice) and effect.event == "join failed"]
    assert all(fields["port"] == 7946 for fields in logged)
    return {str(fields["host"]): str(fields["error"]) for fields in logged}


def warnings(effects: list[Effect]) -> list[str]:
    """Return the logged warnings."""
    return [effect.event for effect in effects if isinstance(effect, Notice) and effect.level == "warning"]


def answer(core: Core, stream: int, *names: str) -> list[Effect]:
    """Answer a push/pull of the core with these members."""
    core.swim.streams.opened(stream)
    core.swim.streams.received(stream, encode_stream(PushPull(True, tuple(map(entry, names)))), core.now)
    return core.swim.take_effects()


def join(core: Core, *addresses: tuple[str, int]) -> list[Effect]:
    """Join at these addresses. Return the first effects."""
    core.swim.join(9, addresses, core.now)
    return core.swim.take_effects()


def test_join_succeeds_and_is_announced() -> None:
    """All addresses are contacted. After the first success a join intent and another push/pull follow."""
    core = Core(replace(QUIET, push_pull_after_join_s=2.0), settled=False)
    one, two = opened(join(core, address_of("m1"), address_of("m2")))
    effects = answer(core, one.stream, "m1", "m3")
    assert finished(effects) == []
    core.swim.streams.opened(two.stream)
    asked = written(core.swim.take_effects(), two.stream)
    assert isinstance(asked, PushPull)
    assert asked.join
    core.swim.streams.closed(two.stream, "connection refused", core.now)
    effects = core.swim.take_effects()
    assert (finished(effects), errors(effects)) == ([1], {"10.0.2.2": "connection refused"})
    assert core.state("m3") is MemberState.ALIVE
    effects = core.after(2)
    assert any(isinstance(message, JoinIntent) and message.node == ME for message in told(effects))
    assert len(opened(effects)) == 1


def test_join_timeout() -> None:
    """An address that does not answer is reported after the timeout."""
    core = Core(QUIET, settled=False)
    join(core, address_of("m1"))
    effects = core.after(10)
    assert (finished(effects), errors(effects)) == ([0], {"10.0.1.2": "no answer within 10 s"})


def test_join_with_the_other_ip_version() -> None:
    """An address of the other IP version is not contacted. If there is no other address, a warning is logged."""
    core = Core(QUIET, settled=False)
    effects = join(core, ("fd00::1", 7946), address_of("m1"))
    assert [call.to for call in opened(effects)] == [address_of("m1")]
    assert "is not of the same address family as this node's 10.0.0.1" in errors(effects)["fd00::1"]
    assert warnings(effects) == finished(effects) == []
    effects = join(core, ("fd00::1", 7946))
    assert warnings(effects) == ["cannot join: this node and the addresses differ in IPv4 and IPv6"]
    assert finished(effects) == [0]


def test_join_with_the_own_address() -> None:
    """A node does not contact its own address, which a DNS name may contain."""
    core = Core(QUIET, settled=False)
    effects = join(core, MY_ADDRESS)
    assert opened(effects) == []
    assert (finished(effects), errors(effects)) == ([0], {MY_ADDRESS[0]: "is this node itself"})


def test_join_without_addresses() -> None:
    """A join without addresses ends at once."""
    assert finished(join(Core(QUIET))) == [0]


def test_many_addresses() -> None:
    """Each address is contacted once. The join ends when all have answered or failed."""
    core = Core(QUIET, settled=False)
    addresses = [address_of(f"m{number}") for number in range(1, 4)]
    calls = opened(join(core, *addresses, addresses[0]))
    assert [call.to for call in calls] == addresses
    for call in calls:
        core.swim.streams.closed(call.stream, "connection refused", core.now)
    effects = core.swim.take_effects()
    assert (finished(effects), len(errors(effects))) == ([0], 3)


def failed_core(*others: str) -> Core:
    """Return a core whose member `m1` has failed."""
    core = Core(RECONNECTING, "m1", *others)
    core.hear(Dead(1, "m1", "m9"))
    core.hear(Dead(1, "m1", "m9"))
    assert core.state("m1") is MemberState.FAILED
    return core


def test_failed_members_are_tried_again() -> None:
    """A failed member is contacted every few seconds until it answers."""
    core = failed_core()
    calls = opened(core.after(60))
    assert 12 <= len(calls) <= 60
    assert {call.to for call in calls} == {address_of("m1")}
    core.swim.streams.opened(calls[-1].stream)
    row = replace(entry("m1"), incarnation=2)
    core.swim.streams.received(calls[-1].stream, encode_stream(PushPull(False, (row,))), core.now)
    assert core.state("m1") is MemberState.ALIVE


def test_returned_member_is_contacted_once() -> None:
    """A failed member that has returned is contacted once, since it may know nobody."""
    core = failed_core()
    core.after(10)
    core.hear(replace(alive("m1"), incarnation=2))
    assert core.state("m1") is MemberState.ALIVE
    assert [call.to for call in opened(core.after(6))] == [address_of("m1")]
    assert opened(core.after(60)) == []


def test_contacts_to_a_failed_member_are_rare() -> None:
    """With twenty living members, each one contacts a failed member in only about one of twenty intervals."""
    core = failed_core(*(f"m{number}" for number in range(2, 22)))
    assert len(opened(core.after(300))) < 20


def test_replaced_member_is_not_tried() -> None:
    """A failed member is not contacted if a living member has its address."""
    core = failed_core()
    successor = replace(alive("m1"), node="m1-again")
    core.hear(successor)
    assert core.state("m1-again") is MemberState.ALIVE
    assert opened(core.after(60)) == []


def test_earlier_process_is_not_contacted() -> None:
    """An earlier process of this node is not contacted: it had the address that this node has now."""
    core = Core(RECONNECTING, "m1")
    host, port = MY_ADDRESS
    core.hear(replace(alive("m2"), node="me-before", addr=host_bytes(host), port=port))
    core.hear(Dead(1, "me-before", "m1"))
    assert core.state("me-before") is MemberState.FAILED
    assert opened(core.after(60)) == []


def test_deleted_member_is_not_contacted() -> None:
    """After ten minutes a failed member is deleted, and not contacted any more."""
    core = failed_core()
    core.after(620)
    assert core.state("m1") is None
    assert opened(core.after(60)) == []


def test_stock_agent_with_many_events() -> None:
    """Stock agents also send their latest 512 events. While a node decompresses these, it also handles other input."""
    core, random = Core(QUIET, "m1"), Random(1)
    events = [{"LTime": time, "Events": [{"Name": "e", "Payload": random.randbytes(460)}]} for time in range(512)]
    state = b"\x02" + pack({"LTime": 1, "Events": events})
    core.swim.streams.accepted(-1, address_of("m2"), core.now)
    core.swim.streams.received(-1, compressed(encode_stream(PushPull(True, (entry("m2"),), state))), core.now)
    core.swim.streams.closed(-1, "", core.now)  # the agent sends nothing more
    assert core.state("m2") is None
    turns = 0
    while core.state("m2") is None and turns < 100:
        core.swim.tick(core.now)
        turns += 1
    assert 10 < turns < 100
    assert isinstance(written(core.swim.take_effects(), -1), PushPull)
