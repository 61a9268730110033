"""Tests for the failure detector.

Once a second, a node *probes* one member. It sends a ping, and waits 0.5 s for the ack. Without an ack, it asks three
*helpers* for an *indirect ping*, and also pings the target on a stream. A helper that gets no ack either sends a
*nack*. If nobody has reached the target at the end of the second, the node suspects it.

Missing nacks suggest that the node itself is slow. They raise its *health score*, which makes its probes last longer.
"""

from dataclasses import replace

import pytest

from gossip.membership import MemberState
from gossip.swim.effects import Effect
from gossip.swim.members import host_bytes
from gossip.wire.messages import Ack, IndirectPing, Nack, Ping, Suspect
from tests.gossip.swim.cores import (
    ME,
    MY_HOST,
    NO_PROBES,
    PORT,
    Core,
    address_of,
    addressed_messages_in,
    alive,
    closed_streams_in,
    gossip_in,
    log_lines_in,
    member_names,
    message_written_to,
    messages_in,
    opened_streams_in,
    receivers_in,
)

FIVE_MEMBERS = member_names(5)
#: The order of probes is shuffled, so two rounds of five probes may pass before a member is probed again.
TWO_ROUNDS_S = 2 * len(FIVE_MEMBERS) + 1


def start_probe_of_silent_m1() -> tuple[Core, Ping]:
    """Return a node that has just pinged `m1` and gets no ack, and that ping."""
    core = Core(FIVE_MEMBERS)
    core.silent_members.append("m1")
    ping = core.advance_to_next_ping(to="m1")
    return core, ping


def finish_probe_with_ack_on_stream(core: Core, ping: Ping) -> list[Effect]:
    """Ack a probe on its stream only. Return the effects of the probe's end."""
    (to_target,) = opened_streams_in(core.advance(0.55))
    core.swim.streams.opened(to_target.stream)
    core.reply_on_stream(to_target.stream, Ack(ping.seq_no))
    return core.advance(0.5)


# -- the node probes others --


def test_each_of_five_members_is_pinged_within_five_seconds() -> None:
    core = Core(FIVE_MEMBERS)

    effects = core.advance(5)

    assert set(receivers_in(effects, Ping)) == {address_of(name) for name in FIVE_MEMBERS}


def test_a_ping_has_the_name_and_address_of_its_sender() -> None:
    ping = Core(FIVE_MEMBERS).advance_to_next_ping()

    assert ping.source_node == ME
    assert (ping.source_addr, ping.source_port) == (host_bytes(MY_HOST), PORT)


def test_a_probe_may_start_half_an_interval_early_without_moving_the_next_probe() -> None:
    core = Core(FIVE_MEMBERS)
    core.advance_to_next_ping()
    pinged_at = core.now

    core.now = pinged_at + 0.45
    assert messages_in(core.tick_early(), Ping) == []

    core.now = pinged_at + 0.55
    assert len(messages_in(core.tick_early(), Ping)) == 1
    assert messages_in(core.tick_early(), Ping) == []

    # The next probe is still due 2 s after `pinged_at`, which is in 1.45 s.
    assert messages_in(core.advance(1.4), Ping) == []
    assert len(messages_in(core.advance(0.1), Ping)) == 1


def test_after_half_a_second_without_an_ack_three_helpers_are_asked() -> None:
    core, ping = start_probe_of_silent_m1()

    assert messages_in(core.advance(0.48), IndirectPing) == []
    effects = core.advance(0.03)

    helpers = set(receivers_in(effects, IndirectPing)) - {address_of("m1")}
    assert len(helpers) == 3
    for request in messages_in(effects, IndirectPing):
        assert request.seq_no == ping.seq_no
        assert request.node == "m1"
        assert request.source_node == ME
        assert request.nack is True


def test_after_half_a_second_without_an_ack_the_target_is_pinged_on_a_stream() -> None:
    core, ping = start_probe_of_silent_m1()
    core.advance(0.48)

    (to_target,) = opened_streams_in(core.advance(0.03))
    core.swim.streams.opened(to_target.stream)

    assert to_target.to == address_of("m1")
    ping_on_stream = message_written_to(to_target.stream, core.swim.take_effects())
    assert isinstance(ping_on_stream, Ping)
    assert ping_on_stream.seq_no == ping.seq_no


def test_a_target_that_nobody_reached_within_a_second_is_suspected_by_gossip() -> None:
    core, _ = start_probe_of_silent_m1()

    core.advance(0.95)
    assert core.state_of("m1") is MemberState.ALIVE
    effects = core.advance(0.1)

    assert core.state_of("m1") is MemberState.SUSPECT
    assert Suspect(incarnation=1, node="m1", sender=ME) in gossip_in(effects + core.advance(0.5))


@pytest.mark.parametrize("delay_s", [0.3, 0.7, 0.95])
def test_an_ack_from_any_member_within_the_second_ends_the_probe_and_closes_its_stream(delay_s: float) -> None:
    core, ping = start_probe_of_silent_m1()
    open_streams = [opened.stream for opened in opened_streams_in(core.advance(delay_s))]

    effects = core.receive(Ack(ping.seq_no), sender=address_of("m4"))

    assert closed_streams_in(effects) == open_streams
    core.advance(1.2 - delay_s)
    assert core.state_of("m1") is MemberState.ALIVE


def test_an_ack_with_another_sequence_number_does_not_count() -> None:
    core, ping = start_probe_of_silent_m1()

    core.receive(Ack(ping.seq_no + 1))
    core.advance(1.1)

    assert core.state_of("m1") is MemberState.SUSPECT


def test_a_target_that_raises_its_incarnation_during_the_probe_is_not_suspected() -> None:
    core, _ = start_probe_of_silent_m1()
    core.advance(0.7)

    core.receive(alive("m1", incarnation=2))
    core.advance(0.5)

    assert core.state_of("m1") is MemberState.ALIVE


def test_a_ping_to_a_suspect_comes_with_the_suspicion_so_that_it_can_refute_at_once() -> None:
    core = Core(FIVE_MEMBERS)
    core.receive(Suspect(incarnation=1, node="m1", sender="m2"))

    sent = addressed_messages_in(core.advance(TWO_ROUNDS_S))

    to_m1 = [message for receiver, message in sent if receiver == address_of("m1")]
    ping_position = [type(message) for message in to_m1].index(Ping)
    assert to_m1[ping_position + 1] == Suspect(incarnation=1, node="m1", sender=ME)


def test_a_failed_member_is_not_probed_and_is_forgotten_after_half_a_minute() -> None:
    core = Core(["m1", "m2"])
    core.silent_members.append("m1")
    core.advance_until_state("m1", MemberState.FAILED, step_s=0.1)

    assert set(receivers_in(core.advance(20), Ping)) == {address_of("m2")}
    assert "m1" in core.member_table()

    # A forgotten member is still listed, but is left out of push/pulls, and may return with its old incarnation.
    core.advance(16)
    assert "m1" not in core.member_table()
    assert core.state_of("m1") is MemberState.FAILED
    core.receive(alive("m1", incarnation=1))
    assert core.state_of("m1") is MemberState.ALIVE


# -- a member that only streams reach --


def test_a_target_that_acks_only_on_the_stream_is_logged_but_not_suspected() -> None:
    core, ping = start_probe_of_silent_m1()

    effects = finish_probe_with_ack_on_stream(core, ping)

    assert core.state_of("m1") is MemberState.ALIVE
    assert "member answers on TCP but not on UDP" in log_lines_in(effects)
    assert core.swim.prober.by_stream_only == {"m1"}
    assert core.health_score() == 0


@pytest.mark.parametrize(
    "silent_members", [pytest.param([], id="acks datagrams again"), pytest.param(["m1"], id="acks nothing")]
)
def test_a_member_counts_as_reachable_by_stream_only_until_a_probe_ends_differently(silent_members: list[str]) -> None:
    core, ping = start_probe_of_silent_m1()
    finish_probe_with_ack_on_stream(core, ping)
    assert core.swim.prober.by_stream_only == {"m1"}

    core.silent_members = silent_members
    core.advance(TWO_ROUNDS_S)

    assert core.swim.prober.by_stream_only == frozenset()


# -- the health score --


@pytest.mark.parametrize(
    ("nack_count", "health_score"),
    [
        pytest.param(0, 3, id="all three are missing"),
        pytest.param(2, 1, id="one is missing"),
        pytest.param(3, 0, id="none is missing"),
        pytest.param(9, 0, id="too many"),
    ],
)
def test_each_missing_nack_raises_the_health_score(nack_count: int, health_score: int) -> None:
    core, ping = start_probe_of_silent_m1()
    core.advance(0.6)

    for _ in range(nack_count):
        core.receive(Nack(ping.seq_no))
    core.advance_until_state("m1", MemberState.SUSPECT)

    assert core.health_score() == health_score


def test_without_any_helper_a_missing_ack_raises_the_health_score() -> None:
    core = Core(["m1"])

    core.silent_members.append("m1")
    core.advance_until_state("m1", MemberState.SUSPECT)

    assert core.health_score() == 1


def test_with_a_health_score_of_three_a_probe_takes_four_seconds() -> None:
    core = Core(FIVE_MEMBERS)
    core.silent_members += FIVE_MEMBERS
    # Each accusation that the node has to refute raises its score.
    core.receive(*(Suspect(incarnation, node=ME, sender="m2") for incarnation in (1, 2, 3)))
    core.advance_to_next_ping()
    assert core.health_score() == 3

    assert messages_in(core.advance(3.9), Ping) == []
    assert MemberState.SUSPECT not in [core.state_of(name) for name in FIVE_MEMBERS]

    core.advance(0.2)
    assert MemberState.SUSPECT in [core.state_of(name) for name in FIVE_MEMBERS]


# -- the node responds to the probes of others --

#: An attacker wants the node to send packets to this address, which belongs to no member.
VICTIM_ADDR = host_bytes("192.0.2.1")
VICTIM_PORT = 53
#: Its port is not the usual one, so a test sees whether an ack goes to the port that the packet came from.
SENDER = ("10.0.99.9", 4000)
M1 = alive("m1")
M2 = alive("m2")
#: `m1` asks the node to ping `m2`.
REQUEST = IndirectPing(
    seq_no=70,
    target=M2.addr,
    port=M2.port,
    node="m2",
    nack=True,
    source_addr=M1.addr,
    source_port=M1.port,
    source_node="m1",
)


@pytest.fixture
def responder() -> Core:
    """A node that starts no probes. Its two members ack only if the test does it for them."""
    core = Core(["m1", "m2"], NO_PROBES)
    core.silent_members += ["m1", "m2"]
    return core


@pytest.mark.parametrize("name", [pytest.param(ME, id="its name"), pytest.param("", id="no name")])
def test_a_ping_for_this_node_is_acked(responder: Core, name: str) -> None:
    effects = responder.receive(Ping(seq_no=7, node=name), sender=SENDER)

    assert addressed_messages_in(effects) == [(SENDER, Ack(seq_no=7))]


def test_a_ping_for_another_node_is_ignored(responder: Core) -> None:
    effects = responder.receive(Ping(seq_no=7, node="somebody-else"))

    assert messages_in(effects) == []


def test_the_ack_goes_to_the_members_address_even_if_the_packet_came_from_another(responder: Core) -> None:
    ping = Ping(seq_no=7, node=ME, source_addr=M1.addr, source_port=M1.port, source_node="m1")

    effects = responder.receive(ping, sender=SENDER)

    assert addressed_messages_in(effects) == [(address_of("m1"), Ack(seq_no=7))]


@pytest.mark.parametrize("claimed_name", ["m1", "unknown"])
def test_the_ack_goes_to_the_packets_sender_if_the_ping_has_the_address_of_no_member(
    responder: Core, claimed_name: str
) -> None:
    ping = Ping(seq_no=7, node=ME, source_addr=VICTIM_ADDR, source_port=VICTIM_PORT, source_node=claimed_name)

    effects = responder.receive(ping, sender=SENDER)

    assert addressed_messages_in(effects) == [(SENDER, Ack(seq_no=7))]


def test_a_request_without_a_port_uses_the_port_in_the_member_table(responder: Core) -> None:
    """The first version of memberlist's protocol sends no port."""
    effects = responder.receive(replace(REQUEST, port=0))

    assert receivers_in(effects) == [address_of("m2")]


def test_a_helper_pings_the_target_and_passes_on_one_ack_with_the_requests_number(responder: Core) -> None:
    ((receiver, ping),) = addressed_messages_in(responder.receive(REQUEST))
    assert receiver == address_of("m2")
    assert isinstance(ping, Ping)
    assert ping.node == "m2"
    assert ping.source_node == ME

    effects = responder.receive(Ack(ping.seq_no))
    assert addressed_messages_in(effects) == [(address_of("m1"), Ack(REQUEST.seq_no))]

    # Neither a nack nor a second ack follows.
    assert messages_in(responder.advance(2)) == []
    assert messages_in(responder.receive(Ack(ping.seq_no))) == []


@pytest.mark.parametrize(
    ("wants_nack", "sent_at_timeout"),
    [
        pytest.param(True, [(address_of("m1"), Nack(REQUEST.seq_no))], id="nack wanted"),
        pytest.param(False, [], id="no nack wanted"),
    ],
)
def test_a_helper_gives_up_after_half_a_second(
    responder: Core, wants_nack: bool, sent_at_timeout: list[object]
) -> None:
    (ping,) = messages_in(responder.receive(replace(REQUEST, nack=wants_nack)))
    assert isinstance(ping, Ping)

    assert messages_in(responder.advance(0.49)) == []
    assert addressed_messages_in(responder.advance(0.02)) == sent_at_timeout

    late_ack = Ack(ping.seq_no)
    assert messages_in(responder.receive(late_ack)) == []


@pytest.mark.parametrize(
    "forged_request",
    [
        pytest.param(replace(REQUEST, node="unknown"), id="unknown name"),
        pytest.param(replace(REQUEST, target=VICTIM_ADDR), id="other host"),
        pytest.param(replace(REQUEST, port=VICTIM_PORT), id="other port"),
        pytest.param(replace(REQUEST, node="m1"), id="name of another member"),
    ],
)
def test_a_request_is_ignored_unless_its_target_is_a_member(responder: Core, forged_request: IndirectPing) -> None:
    assert messages_in(responder.receive(forged_request)) == []


def test_requests_above_the_limit_are_ignored_until_earlier_ones_have_ended() -> None:
    core = Core(["m1", "m2"], replace(NO_PROBES, relay_limit=2))
    core.silent_members += ["m1", "m2"]

    assert len(messages_in(core.receive(REQUEST))) == 1
    assert len(messages_in(core.receive(REQUEST))) == 1
    assert messages_in(core.receive(REQUEST)) == []

    core.advance(1)
    assert len(messages_in(core.receive(REQUEST))) == 1
