"""Tests for how a node spreads news by gossip.

A node sends each message a limited number of times, its *transmits*. A message leaves in one of three ways:

* in a *gossip round*: every 200 ms, three random members get a packet each;
* in an *eager round*: a new user event (a broadcast of the application) goes to three members at once;
* *piggybacked* on a packet that is sent anyway, such as an ack.

An *intent* is Serf's announcement that a member joins or leaves. Probes are off, so the node sends only gossip.
"""

import tracemalloc
from collections import Counter, defaultdict
from dataclasses import replace
from itertools import pairwise
from random import Random
from typing import Any

import pytest

from gossip.swim.effects import Address, Notice
from gossip.swim.protocol import LocalNode, Swim
from gossip.wire import codec
from gossip.wire.messages import Ack, Alive, Dead, JoinIntent, Ping, UserEvent, WireState
from gossip.wire.security import Security
from tests.gossip.swim.cores import (
    HOUR_S,
    ME,
    MY_ADDRESS,
    NO_PROBES,
    Core,
    address_of,
    addressed_messages_in,
    alive,
    datagrams_in,
    member_names,
    messages_in,
    receivers_in,
    table_row,
)
from tests.gossip.wire.encryption import encryption

#: In a cluster of 10 to 99 members, a message has 8 transmits by default.
MANY_MEMBERS = member_names(59)
PACKETS_PER_ROUND = 3
ROUND_INTERVAL_S = 0.2
MAX_PACKET_BYTES = 1400
#: A larger packet has no room for another `Alive` with `LONG_TAGS`.
NEARLY_FULL_BYTES = 1200
LONG_TAGS = {"zone": "x" * 100}
ACK = Ack(seq_no=7)


def reply_to_a_ping(core: Core) -> list[Any]:
    """Ping the node. Return its reply: `ACK`, and then the piggybacked messages."""
    return messages_in(core.receive(Ping(ACK.seq_no, ME)))


# -- gossip rounds --


def test_news_is_sent_eight_times_in_rounds_of_three_members() -> None:
    core = Core(MANY_MEMBERS, NO_PROBES)
    news = alive("m99")
    core.receive(news)

    receivers_by_time: dict[float, list[Address]] = defaultdict(list)
    end = core.now + 2
    while core.now < end:
        for receiver, message in addressed_messages_in(core.advance(0.05)):
            if message == news:
                receivers_by_time[core.now].append(receiver)

    rounds = list(receivers_by_time.values())
    assert [len(receivers) for receivers in rounds] == [3, 3, 2]
    for receivers in rounds:
        assert len(set(receivers)) == len(receivers)
    intervals_s = [round(later - earlier, 2) for earlier, later in pairwise(receivers_by_time)]
    assert intervals_s == [ROUND_INTERVAL_S, ROUND_INTERVAL_S]


def test_a_round_may_run_half_an_interval_early_without_moving_the_next_round() -> None:
    core = Core(MANY_MEMBERS, NO_PROBES)
    core.receive(alive("m99"))
    due_at = core.swim.next_deadline()
    assert due_at is not None
    earliest = due_at - ROUND_INTERVAL_S / 2

    core.now = earliest - 0.01
    assert messages_in(core.tick_early(), Alive) == []

    core.now = earliest + 0.01
    assert len(messages_in(core.tick_early(), Alive)) == PACKETS_PER_ROUND

    assert messages_in(core.tick_early(), Alive) == []
    assert core.swim.next_deadline() == pytest.approx(due_at + ROUND_INTERVAL_S)


def test_a_node_without_news_neither_wakes_up_nor_sends() -> None:
    core = Core(MANY_MEMBERS, replace(NO_PROBES, reap_interval_s=HOUR_S))
    core.advance(10)

    deadline = core.swim.next_deadline()

    assert deadline is not None
    assert deadline > core.now + 60
    assert messages_in(core.advance(60)) == []


def test_a_dead_member_gets_gossip_for_half_a_minute_and_a_member_that_left_gets_none() -> None:
    """The dead member may be alive after all, and can only refute what it hears."""
    dead, departed, living = "m1", "m2", "m3"
    core = Core([dead, departed, living], NO_PROBES)
    core.push_pull([table_row(departed, WireState.LEFT)])
    core.advance(20)

    core.receive(Dead(incarnation=1, node=dead, sender=living))
    receivers = receivers_in(core.advance(2))
    assert address_of(dead) in receivers
    assert address_of(departed) not in receivers

    core.advance(35)
    core.receive(alive("m4"))
    receivers = receivers_in(core.advance(2))
    assert address_of(dead) not in receivers
    assert address_of(living) in receivers


# -- the content of a packet --


def test_a_long_queue_fills_packets_up_to_their_limit() -> None:
    core = Core(MANY_MEMBERS, NO_PROBES)
    core.receive(*(alive(f"m{number}", tags=LONG_TAGS) for number in range(100, 107)))
    for number in range(100, 160):
        core.receive(alive(f"m{number}", incarnation=2, tags=LONG_TAGS))

    sizes = [len(packet) for packet in datagrams_in(core.advance(0.5))]

    assert max(sizes) <= MAX_PACKET_BYTES
    assert min(sizes) > NEARLY_FULL_BYTES


def test_the_limit_of_a_packet_includes_the_bytes_that_encryption_adds() -> None:
    swim = Swim(NO_PROBES, LocalNode(ME, *MY_ADDRESS), Random(1), Security(encryption()))
    swim.start(now=0.0)
    for number in range(100, 160):
        news = alive(f"m{number}", incarnation=2, tags=LONG_TAGS)
        swim.receive_datagram(encryption().encrypt(codec.encode(news)), MY_ADDRESS, now=0.0)

    swim.tick(now=0.25)  # the first round is due

    sizes = [len(packet) for packet in datagrams_in(swim.take_effects())]
    assert len(sizes) == PACKETS_PER_ROUND
    assert max(sizes) <= MAX_PACKET_BYTES
    assert min(sizes) > NEARLY_FULL_BYTES


def test_news_is_piggybacked_on_an_ack() -> None:
    core = Core(["m1"], NO_PROBES)

    core.receive(alive("m2"))

    assert reply_to_a_ping(core) == [ACK, alive("m2")]


def test_a_packet_has_news_of_members_first_then_intents_then_events() -> None:
    core = Core(["m1"], NO_PROBES)

    core.receive(UserEvent(ltime=5, name="event", payload=b""), JoinIntent(ltime=5, node="m1"), alive("m2"))

    assert [type(message) for message in reply_to_a_ping(core)] == [Ack, Alive, JoinIntent, UserEvent]


def test_intents_and_events_go_first_in_half_of_the_packets_however_many_members_join() -> None:
    core = Core(["m1"], replace(NO_PROBES, urgent_below_members=1000))
    core.receive(UserEvent(ltime=5, name="event", payload=b""), JoinIntent(ltime=5, node="m1"))
    for number in range(2, 250):
        core.receive(alive(f"m{number}", tags={"zone": "x" * 200}))

    replies = [reply_to_a_ping(core) for _ in range(8)]

    first_after_the_ack = Counter(type(reply[1]) for reply in replies)
    assert first_after_the_ack == {Alive: 4, JoinIntent: 2, UserEvent: 2}


# -- user events --


def test_an_own_event_goes_to_three_members_at_once() -> None:
    core = Core(MANY_MEMBERS, NO_PROBES)

    core.swim.broadcast("mine", b"", core.now)

    assert len(messages_in(core.advance(0.0), UserEvent)) == PACKETS_PER_ROUND


def test_a_received_event_goes_to_three_members_at_once() -> None:
    core = Core(MANY_MEMBERS, NO_PROBES)

    core.receive(UserEvent(ltime=5, name="theirs", payload=b""))

    assert len(messages_in(core.advance(0.0), UserEvent)) == PACKETS_PER_ROUND


def test_eager_rounds_keep_a_distance_so_that_a_burst_of_events_shares_packets() -> None:
    core = Core(MANY_MEMBERS, replace(NO_PROBES, eager_spacing_s=(0.05, 0.05), gossip_interval_s=3000.0))
    core.swim.broadcast("first", b"", core.now)
    core.advance(0.004)  # the first eager round

    for number in range(10):
        core.swim.broadcast(f"later{number}", b"", core.now)

    assert messages_in(core.advance(0.045), UserEvent) == []  # 49 of the 50 ms have passed
    events_per_packet = [len(codec.unpack(packet)) for packet in datagrams_in(core.advance(0.01))]
    assert events_per_packet == [11, 11, 11]


def test_in_a_large_cluster_an_event_causes_five_packets_and_is_then_only_piggybacked() -> None:
    # With these settings, our 60 members count as a large cluster, and a message has 12 transmits.
    core = Core(MANY_MEMBERS, replace(NO_PROBES, urgent_below_members=10, retransmit_mult=6))
    core.advance(10)
    event = UserEvent(ltime=5, name="deploy", payload=b"")

    core.receive(event)

    assert len(messages_in(core.advance(0.0), UserEvent)) == 3
    assert len(messages_in(core.advance(ROUND_INTERVAL_S), UserEvent)) == 2
    assert messages_in(core.advance(10), UserEvent) == []
    for _ in range(12 - 5):
        assert reply_to_a_ping(core) == [ACK, event]
    assert reply_to_a_ping(core) == [ACK]


def test_events_on_a_piggyback_topic_wait_for_other_packets_and_go_last() -> None:
    core = Core(MANY_MEMBERS, replace(NO_PROBES, piggyback_topics=frozenset({"background"}), reap_interval_s=HOUR_S))
    core.advance(10)
    received_event = UserEvent(ltime=5, name="background", payload=b"")
    own_event = UserEvent(ltime=6, name="background", payload=b"mine")
    urgent_event = UserEvent(ltime=7, name="urgent", payload=b"")

    core.receive(received_event)
    core.swim.broadcast(own_event.name, own_event.payload, core.now)
    assert messages_in(core.advance(60)) == []

    ack, *piggybacked = reply_to_a_ping(core)
    assert ack == ACK
    assert received_event in piggybacked
    assert own_event in piggybacked

    core.receive(urgent_event)
    eager_round = messages_in(core.advance(0.0031))  # eager rounds are at least 3 ms apart
    assert eager_round[:2] == [urgent_event, own_event]


def test_an_event_on_a_piggyback_topic_does_not_keep_the_gossip_rounds_going() -> None:
    """The other event may cause only one packet. So both events are sent once, although they have transmits left."""
    settings = replace(
        NO_PROBES,
        piggyback_topics=frozenset({"background"}),
        urgent_below_members=10,
        urgent_transmits=1,
        eager_delay_s=HOUR_S,
    )
    core = Core(MANY_MEMBERS, settings)
    core.advance(10)

    core.swim.broadcast("background", b"", core.now)
    core.swim.broadcast("deploy", b"", core.now)

    events = messages_in(core.advance(10), UserEvent)
    assert sorted(event.name for event in events) == ["background", "deploy"]


def test_an_event_that_fits_into_no_packet_is_not_passed_on() -> None:
    core = Core(["m1"], NO_PROBES)

    core.receive(UserEvent(ltime=5, name="large", payload=b"x" * 2000))

    assert messages_in(core.advance(5), UserEvent) == []


# -- long queues --


@pytest.mark.parametrize(
    ("members", "event_count", "expected_log"),
    [
        pytest.param(
            ["m1"],
            129,
            [Notice("warning", "gossip queue of events is long", (("messages", 129),))],
            id="above the limit",
        ),
        pytest.param(["m1"], 128, [], id="at the limit"),
        pytest.param([], 200, [], id="a node without other members"),
    ],
)
def test_a_queue_of_more_than_128_messages_is_logged(
    members: list[str], event_count: int, expected_log: list[Notice]
) -> None:
    never_sends = replace(NO_PROBES, gossip_interval_s=HOUR_S, eager_delay_s=HOUR_S)
    core = Core(members, never_sends)

    for number in range(event_count):
        core.swim.broadcast("topic", b"%d" % number, core.now)

    log = [effect for effect in core.advance(5) if isinstance(effect, Notice)]
    assert log == expected_log


def test_a_node_without_other_members_keeps_only_as_many_events_as_its_queue_holds() -> None:
    core = Core([], replace(NO_PROBES, queue_limit=10))

    tracemalloc.start()
    try:
        for number in range(5000):
            core.swim.broadcast("deploy", b"%400d" % number, core.now)
            core.advance(0.001)
        kept_bytes, _peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert kept_bytes < 1_000_000  # all 5,000 payloads of 400 bytes would take twice as much
