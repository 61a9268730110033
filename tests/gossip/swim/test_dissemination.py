"""Gossip: rounds, packets, piggybacking, eager rounds, and no packets without news."""

import tracemalloc
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from gossip.swim.effects import Notice, SendDatagram
from gossip.swim.protocol import LocalNode, Swim
from gossip.wire import codec
from gossip.wire.messages import Ack, Alive, Dead, JoinIntent, Ping, UserEvent, WireState
from gossip.wire.security import Security
from tests.gossip.swim.cores import ME, MY_ADDRESS, QUIET, Core, alive, entry, sent, serf
from tests.gossip.wire.encryption import encryption

MANY = tuple(f"m{number}" for number in range(1, 60))
#: No probes for an hour, so that a test sees only gossip.
NO_PROBES = replace(QUIET, probe_interval_s=3600.0)


def test_number_of_transmits() -> None:
    """In a cluster of 61 members, news is sent 8 times. Every 200 ms, it goes to three members at most."""
    core = Core(NO_PROBES, *MANY)
    started = core.now
    core.hear(alive("m99"))
    rounds: dict[float, list[object]] = {}
    while core.now < started + 2:
        for to, message in sent(core.after(0.05)):
            if message == alive("m99"):
                rounds.setdefault(round(core.now, 3), []).append(to)
    assert [len(receivers) for receivers in rounds.values()] == [3, 3, 2]
    assert all(len(set(receivers)) == len(receivers) for receivers in rounds.values())
    times = list(rounds)
    assert [round(later - earlier, 2) for earlier, later in pairwise(times)] == [0.2, 0.2]


def test_early_round() -> None:
    """The next round can start early if half of its interval has passed. This causes no additional rounds."""
    core = Core(NO_PROBES, *MANY)
    core.hear(alive("m99"))
    tick_at = core.swim.next_deadline()
    assert tick_at is not None
    core.now = tick_at - 0.11
    assert sent(core.tick_early(), Alive) == []
    core.now = tick_at - 0.09
    assert len(sent(core.tick_early(), Alive)) == 3
    assert sent(core.tick_early(), Alive) == []
    assert core.swim.next_deadline() == pytest.approx(tick_at + 0.2)


def test_no_rounds_without_news() -> None:
    """With empty queues there are no rounds, so the next deadline is far away."""
    core = Core(replace(NO_PROBES, reap_interval_s=3600.0), *MANY)
    core.after(10)
    deadline = core.swim.next_deadline()
    assert deadline is not None
    assert deadline > core.now + 60
    assert sent(core.after(60)) == []


def test_packets_stay_within_the_budget() -> None:
    """With a long queue, datagrams are nearly full but never larger than 1,400 bytes."""
    core = Core(NO_PROBES, *MANY)
    core.hear(*(alive(f"m{number}", tags={"zone": "x" * 100}) for number in range(100, 107)))
    for number in range(100, 160):
        core.hear(alive(f"m{number}", 2, {"zone": "x" * 100}))
    sizes = [len(effect.data) for effect in core.after(0.5) if isinstance(effect, SendDatagram)]
    assert max(sizes) <= 1400
    assert min(sizes) > 1200


def test_encrypted_packets_stay_within_the_budget_too() -> None:
    """With a long queue, encrypted datagrams also stay within 1,400 bytes. They need 29 bytes more."""
    swim = Swim(NO_PROBES, LocalNode(ME, *MY_ADDRESS), Random(1), Security(encryption()))
    swim.start(0.0)
    for number in range(100, 160):
        swim.receive_datagram(
            encryption().encrypt(codec.encode(alive(f"m{number}", 2, {"zone": "x" * 100}))), MY_ADDRESS, 0.0
        )
    swim.tick(0.25)
    sizes = [len(effect.data) for effect in swim.take_effects() if isinstance(effect, SendDatagram)]
    assert len(sizes) == 3
    assert max(sizes) <= 1400
    assert min(sizes) > 1200


@pytest.mark.parametrize(
    ("members", "waiting", "noticed"), [(("m1",), 129, True), (("m1",), 128, False), ((), 200, False)]
)
def test_long_queues_are_noticed(members: tuple[str, ...], waiting: int, noticed: bool) -> None:
    """A long queue is logged with its kind, but not if there is no other member."""
    core = Core(replace(NO_PROBES, gossip_interval_s=3600.0, eager_delay_s=3600.0), *members)
    for number in range(waiting):
        core.swim.broadcast("topic", b"%d" % number, core.now)
    notices = [effect for effect in core.after(5) if isinstance(effect, Notice)]
    expected = [Notice("warning", "gossip queue of events is long", (("messages", waiting),))]
    assert notices == (expected if noticed else [])


def test_pings_and_acks_carry_news() -> None:
    """An ack carries queued news about members."""
    core = Core(NO_PROBES, "m1")
    core.hear(alive("m2"))
    replies = sent(core.hear(Ping(7, ME)))
    assert [message for _, message in replies] == [Ack(7), alive("m2")]


def test_order_in_a_packet() -> None:
    """A packet takes membership news first, then intents, then user events."""
    core = Core(NO_PROBES, "m1")
    core.hear(serf(UserEvent(5, "event", b"")), serf(JoinIntent(5, "m1")), alive("m2"))
    reply = [type(message) for _, message in sent(core.hear(Ping(7, ME)))]
    assert reply == [Ack, Alive, JoinIntent, UserEvent]


def test_events_are_sent_during_many_changes() -> None:
    """Half of the packets begin with an intent or an event, however much membership news is queued."""
    core = Core(replace(NO_PROBES, urgent_below_members=1000), "m1")
    core.hear(serf(UserEvent(5, "event", b"")), serf(JoinIntent(5, "m1")))
    for number in range(2, 250):
        core.hear(alive(f"m{number}", tags={"zone": "x" * 200}))
    first = Counter(type(sent(core.hear(Ping(7, ME)))[1][1]) for _ in range(8))
    assert first == {Alive: 4, JoinIntent: 2, UserEvent: 2}


def test_user_events_are_sent_eagerly() -> None:
    """A new event goes to three members at once, without waiting for the next round."""
    core = Core(NO_PROBES, *MANY)
    core.swim.broadcast("mine", b"", core.now)
    assert len(sent(core.after(0.0), UserEvent)) == 3
    core = Core(NO_PROBES, *MANY)
    core.hear(serf(UserEvent(5, "heard", b"")))
    assert len(sent(core.after(0.0), UserEvent)) == 3


def test_piggybacked_events_cause_no_packets() -> None:
    """An event on a piggyback topic causes no packets. Other packets carry it, after all other messages."""
    settings = replace(NO_PROBES, piggyback_topics=frozenset(("background",)), reap_interval_s=3600.0)
    core = Core(settings, *MANY)
    core.after(10)
    heard = UserEvent(5, "background", b"")
    core.hear(serf(heard))
    core.swim.broadcast("background", b"mine", core.now)
    assert sent(core.after(60)) == []
    reply = [message for _, message in sent(core.hear(Ping(7, ME)))]
    assert reply[0] == Ack(7)
    assert heard in reply
    assert UserEvent(6, "background", b"mine") in reply
    core.hear(serf(UserEvent(7, "urgent", b"")))
    (first, second), *_ = pairwise([message for _, message in sent(core.after(0.0031))])
    assert (first, second) == (UserEvent(7, "urgent", b""), UserEvent(6, "background", b"mine"))


def test_events_in_a_large_cluster() -> None:
    """In a large cluster an event causes five packets. The other seven transmits are piggybacked on acks."""
    core = Core(replace(NO_PROBES, urgent_below_members=10, retransmit_mult=6), *MANY)
    core.after(10)
    event = UserEvent(5, "deploy", b"")
    core.hear(serf(event))
    assert len(sent(core.after(0.0), UserEvent)) == 3
    assert len(sent(core.after(0.2), UserEvent)) == 2
    assert sent(core.after(10), UserEvent) == []
    acks = [[message for _, message in sent(core.hear(Ping(7, ME)))] for _ in range(8)]
    assert acks == [[Ack(7), event]] * 7 + [[Ack(7)]]


def test_piggybacked_events_cause_no_rounds() -> None:
    """An event on one of the `piggyback_topics` is sent only in packets that are sent anyway."""
    settings = replace(
        NO_PROBES, piggyback_topics=frozenset(("background",)), urgent_below_members=10, eager_delay_s=3600.0
    )
    core = Core(replace(settings, urgent_transmits=1), *MANY)
    core.after(10)
    core.swim.broadcast("background", b"", core.now)
    core.swim.broadcast("deploy", b"", core.now)
    told = [message for _, message in sent(core.after(10))]
    assert sorted(message.name for message in told if isinstance(message, UserEvent)) == ["background", "deploy"]


def test_events_of_a_single_node() -> None:
    """If a node without other members sends 5,000 events, it keeps only as many as its queue holds."""
    core = Core(replace(NO_PROBES, queue_limit=10))
    tracemalloc.start()
    try:
        for number in range(5000):
            core.swim.broadcast("deploy", b"%400d" % number, core.now)
            core.after(0.001)
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept_bytes < 1_000_000


def test_eager_rounds_keep_their_distance() -> None:
    """In a large cluster eager rounds are 50 ms apart, so many events share a packet."""
    core = Core(replace(NO_PROBES, eager_spacing_s=(0.05, 0.05), gossip_interval_s=3000.0), *MANY)
    core.swim.broadcast("first", b"", core.now)
    core.after(0.004)
    for number in range(10):
        core.swim.broadcast(f"later{number}", b"", core.now)
    assert sent(core.after(0.045), UserEvent) == []
    packets = [effect for effect in core.after(0.01) if isinstance(effect, SendDatagram)]
    assert [len(codec.unpack(packet.data)) for packet in packets] == [11, 11, 11]


def test_dead_members_get_gossip() -> None:
    """A dead member gets gossip for 30 s, so that it can refute. A member that left gets none."""
    core = Core(NO_PROBES, "m1", "m2", "m3")
    core.push_pull([entry("m2", WireState.LEFT)])
    core.after(20)
    core.hear(Dead(1, "m1", "m3"))
    receivers = Counter(to for to, _ in sent(core.after(2)))
    assert receivers[("10.0.1.2", 7946)] > 0
    assert receivers[("10.0.2.2", 7946)] == 0
    core.after(35)
    core.hear(alive("m4"))
    receivers = Counter(to for to, _ in sent(core.after(2)))
    assert receivers[("10.0.1.2", 7946)] == 0
    assert receivers[("10.0.3.2", 7946)] > 0


def test_event_is_too_large() -> None:
    """An event that is too large for a packet reaches the listener, but is not queued, as it would never be sent."""
    core = Core(NO_PROBES, "m1")
    core.hear(serf(UserEvent(5, "large", b"x" * 2000)))
    assert sent(core.after(5), UserEvent) == []
