"""The failure detector: probes from the ping to the suspicion, and the answers to the pings of others."""

from dataclasses import replace

import pytest

from gossip.membership import MemberState
from gossip.swim.effects import OpenStream
from gossip.swim.members import host_bytes
from gossip.wire.messages import Ack, IndirectPing, Nack, Ping, Suspect
from lab.fakes.streams import encode_stream
from tests.gossip.swim.cores import ME, MY_ADDRESS, QUIET, Core, address_of, alive, closed, opened, sent, told, written

FIVE = ("m1", "m2", "m3", "m4", "m5")


def test_each_member_is_probed() -> None:
    """In five intervals each of five members is pinged once."""
    core = Core(QUIET, *FIVE)
    pings = sent(core.after(5), Ping)
    assert {to for to, _ in pings} == {address_of(name) for name in FIVE}
    ping = pings[0][1]
    assert isinstance(ping, Ping)
    assert (ping.source_addr, ping.source_port, ping.source_node) == (b"\x0a\0\0\1", MY_ADDRESS[1], ME)


def test_early_probe() -> None:
    """In the second half of the interval, the next probe can start early. This does not move the probe after it."""
    core = Core(QUIET, *FIVE)
    core.after(0.01)
    while not sent(core.after(0.01), Ping):
        pass
    pinged_at = core.now
    core.now = pinged_at + 0.45
    assert sent(core.tick_early(), Ping) == []
    core.now = pinged_at + 0.55
    assert len(sent(core.tick_early(), Ping)) == 1
    assert sent(core.tick_early(), Ping) == []
    assert sent(core.after(1.4), Ping) == []
    assert len(sent(core.after(0.1), Ping)) == 1


def silent_probe() -> tuple[Core, Ping]:
    """Return a core that has just pinged the silent member `m1`, and the ping."""
    core = Core(QUIET, *FIVE)
    core.silent.append("m1")
    while True:
        for _, ping in sent(core.after(0.01), Ping):
            if isinstance(ping, Ping) and ping.node == "m1":
                return core, ping


def test_indirect_probe() -> None:
    """After the timeout three other members are asked to ping the target, and it is pinged on a stream."""
    core, ping = silent_probe()
    assert sent(core.after(0.48), IndirectPing) == []
    effects = core.after(0.03)
    requests = sent(effects, IndirectPing)
    assert len({to for to, _ in requests} - {address_of("m1")}) == 3
    for _, request in requests:
        assert isinstance(request, IndirectPing)
        assert (request.seq_no, request.node, request.nack, request.source_node) == (ping.seq_no, "m1", True, ME)
    (stream,) = opened(effects)
    assert stream.to == address_of("m1")
    core.swim.streams.opened(stream.stream)
    asked = written(core.swim.take_effects(), stream.stream)
    assert isinstance(asked, Ping)
    assert asked.seq_no == ping.seq_no


def test_unreachable_member_is_suspected() -> None:
    """A target that nobody reached is suspected, and the suspicion is passed on."""
    core, _ = silent_probe()
    core.after(0.95)
    assert core.state("m1") is MemberState.ALIVE
    effects = core.after(0.1)
    assert core.state("m1") is MemberState.SUSPECT
    assert Suspect(1, "m1", ME) in told(effects + core.after(0.5))


@pytest.mark.parametrize("after_s", [0.3, 0.7, 0.95])
def test_late_acks(after_s: float) -> None:
    """A late ack, or one through another member, ends the probe successfully and closes the stream."""
    core, ping = silent_probe()
    streams = [effect.stream for effect in core.after(after_s) if isinstance(effect, OpenStream)]
    effects = core.hear(Ack(ping.seq_no), sender=address_of("m4"))
    assert closed(effects) == streams
    core.after(1.2 - after_s)
    assert core.state("m1") is MemberState.ALIVE


def test_ack_of_another_probe() -> None:
    """An ack with another sequence number does not count."""
    core, ping = silent_probe()
    core.hear(Ack(ping.seq_no + 1))
    core.after(1.1)
    assert core.state("m1") is MemberState.SUSPECT


def test_answer_by_stream_acquits() -> None:
    """A target that answers only on the stream is not suspected, but logged."""
    core, ping = silent_probe()
    (stream,) = opened(core.after(0.55))
    core.swim.streams.opened(stream.stream)
    core.swim.streams.received(stream.stream, encode_stream(Ack(ping.seq_no)), core.now)
    effects = core.after(0.5)
    assert core.state("m1") is MemberState.ALIVE
    assert any(getattr(effect, "event", "") == "member answers on TCP but not on UDP" for effect in effects)
    assert core.swim.prober.by_stream_only == {"m1"}
    assert core.swim._view.health == 0


def answered_by_stream() -> Core:
    """Return a core whose last probe of `m1` was answered on the stream only."""
    core, ping = silent_probe()
    (stream,) = opened(core.after(0.55))
    core.swim.streams.opened(stream.stream)
    core.swim.streams.received(stream.stream, encode_stream(Ack(ping.seq_no)), core.now)
    core.after(0.5)
    assert core.swim.prober.by_stream_only == {"m1"}
    return core


def test_datagrams_arrive_again() -> None:
    """After the next ack by datagram, the member is no longer listed as reachable by TCP only."""
    core = answered_by_stream()
    core.silent.remove("m1")
    core.after(len(FIVE) * 2 + 1)
    assert core.swim.prober.by_stream_only == frozenset()


def test_member_answers_neither_datagrams_nor_streams() -> None:
    """A member that no longer responds at all is not listed as reachable by TCP only. It is suspected."""
    core = answered_by_stream()
    core.after(len(FIVE) * 2 + 1)
    assert core.swim.prober.by_stream_only == frozenset()


@pytest.mark.parametrize(("nacks", "health"), [(0, 3), (2, 1), (3, 0), (9, 0)])
def test_missing_nacks_speak_against_us(nacks: int, health: int) -> None:
    """Each missing nack makes the local health worse. Surplus nacks do not improve it."""
    core, ping = silent_probe()
    core.after(0.6)
    for _ in range(nacks):
        core.hear(Nack(ping.seq_no))
    while core.state("m1") is MemberState.ALIVE:
        core.after(0.01)
    assert core.swim._view.health == health


def test_health_score_extends_the_probe() -> None:
    """With a health score of 3 a probe takes four intervals."""
    core = Core(QUIET, *FIVE)
    core.silent += FIVE
    core.hear(Suspect(1, ME, "m2"), Suspect(2, ME, "m2"), Suspect(3, ME, "m2"))
    while not sent(core.after(0.01), Ping):
        pass
    assert core.swim._view.health == 3
    assert sent(core.after(3.9), Ping) == []
    assert MemberState.SUSPECT not in [core.state(name) for name in FIVE]
    core.after(0.2)
    assert MemberState.SUSPECT in [core.state(name) for name in FIVE]


def test_sign_of_life_during_a_probe() -> None:
    """A target that has raised its incarnation since the ping is alive, so it is not suspected."""
    core, _ = silent_probe()
    core.after(0.7)
    core.hear(alive("m1", 2))
    core.after(0.5)
    assert core.state("m1") is MemberState.ALIVE


def test_ping_to_a_suspect() -> None:
    """A ping to a suspect comes with the suspicion, so that the suspect can refute at once."""
    core = Core(QUIET, *FIVE)
    core.hear(Suspect(1, "m1", "m2"))
    to_m1 = [message for to, message in sent(core.after(11)) if to == address_of("m1")]
    index = next(number for number, message in enumerate(to_m1) if isinstance(message, Ping))
    assert to_m1[index + 1] == Suspect(1, "m1", ME)


def test_failed_members_are_not_probed() -> None:
    """Failed members get no pings. After half a minute, `Swim.members` still has them, but push/pulls don't."""
    core = Core(QUIET, "m1", "m2")
    core.silent.append("m1")
    while core.state("m1") is not MemberState.FAILED:
        core.after(0.1)
    assert {to for to, _ in sent(core.after(20), Ping)} == {address_of("m2")}
    assert "m1" in core.table()
    core.after(16)
    assert "m1" not in core.table()
    assert core.state("m1") is MemberState.FAILED
    core.hear(alive("m1", 1))
    assert core.state("m1") is MemberState.ALIVE


def test_without_helpers_a_failure_speaks_against_us() -> None:
    """In a cluster of two nobody can send a nack, so a missing ack makes the local health worse."""
    core = Core(QUIET, "m1")
    core.silent.append("m1")
    while core.state("m1") is MemberState.ALIVE:
        core.after(0.01)
    assert core.swim._view.health == 1


STRANGER = ("10.0.99.9", 4000)
VICTIM = ("192.0.2.1", 53)


@pytest.fixture
def responder() -> Core:
    """Return a core with two members that does not probe."""
    core = Core(replace(QUIET, probe_interval_s=3600.0), "m1", "m2")
    core.silent += ["m1", "m2"]
    return core


def request(*, nack: bool = True, node: str = "m2") -> IndirectPing:
    """Return the request of `m1` to ping `m2`."""
    target, source = alive("m2"), alive("m1")
    return IndirectPing(70, target.addr, target.port, node, nack, source.addr, source.port, "m1")


@pytest.mark.parametrize(("node", "answered"), [(ME, True), ("", True), ("somebody-else", False)])
def test_ping_for_another_node(responder: Core, node: str, answered: bool) -> None:
    """A ping is answered if it names this node or nobody."""
    replies = sent(responder.hear(Ping(7, node), sender=STRANGER))
    assert replies == ([(STRANGER, Ack(7))] if answered else [])


def test_address_of_the_ack(responder: Core) -> None:
    """The ack goes to the address that a member announces, even if the ping came from another address."""
    source = alive("m1")
    ping = Ping(7, ME, source.addr, source.port, "m1")
    assert sent(responder.hear(ping, sender=STRANGER)) == [(address_of("m1"), Ack(7))]


@pytest.mark.parametrize("name", ["m1", "unknown"])
def test_no_ack_to_foreign_addresses(responder: Core, name: str) -> None:
    """If a ping has a source address that is not the member's, the ack goes to the packet's sender instead."""
    ping = Ping(7, ME, host_bytes(VICTIM[0]), VICTIM[1], name)
    assert sent(responder.hear(ping, sender=STRANGER)) == [(STRANGER, Ack(7))]


def test_indirect_ping_without_a_port(responder: Core) -> None:
    """Requests of memberlist's first protocol version have no port. The member table then gives the target's port."""
    assert [to for to, _ in sent(responder.hear(replace(request(), port=0)))] == [address_of("m2")]


def test_answered_indirect_ping(responder: Core) -> None:
    """The member is pinged with a new sequence number, and its ack is passed on with the original one."""
    ((to, ping),) = sent(responder.hear(request()))
    assert to == address_of("m2")
    assert isinstance(ping, Ping)
    assert (ping.node, ping.source_node) == ("m2", ME)
    assert sent(responder.hear(Ack(ping.seq_no))) == [(address_of("m1"), Ack(70))]
    assert sent(responder.after(2)) == []
    assert sent(responder.hear(Ack(ping.seq_no))) == []


@pytest.mark.parametrize("nack", [True, False])
def test_unanswered_indirect_ping(responder: Core, nack: bool) -> None:
    """Without an ack in time, the requester gets a nack if it wants one."""
    ((_, ping),) = sent(responder.hear(request(nack=nack)))
    assert isinstance(ping, Ping)
    assert sent(responder.after(0.49)) == []
    assert sent(responder.after(0.02)) == ([(address_of("m1"), Nack(70))] if nack else [])
    assert sent(responder.hear(Ack(ping.seq_no))) == []


@pytest.mark.parametrize(
    "change", [{"node": "unknown"}, {"target": host_bytes(VICTIM[0])}, {"port": VICTIM[1]}, {"node": "m1"}]
)
def test_we_ping_members_only(responder: Core, change: dict[str, object]) -> None:
    """A request for an indirect ping is ignored unless its name and address are those of a member."""
    assert sent(responder.hear(replace(request(), **change))) == []  # type: ignore[arg-type]  # one of several types


def test_requests_are_bounded() -> None:
    """Only a limited number of indirect pings run at once. Further requests are ignored."""
    core = Core(replace(QUIET, relay_limit=2, probe_interval_s=3600.0), "m1", "m2")
    core.silent += ["m1", "m2"]
    assert [len(sent(core.hear(request()))) for _ in range(3)] == [1, 1, 0]
    core.after(1)
    assert len(sent(core.hear(request()))) == 1
