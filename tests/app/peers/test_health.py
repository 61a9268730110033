"""Tests for the recorded health of peers, with a fake clock."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.oci.key import Digest
from app.peers.health import UNRESPONSIVE_TIMEOUT_S, NoResponseCause, PeerHealth, PeerState
from gossip.membership import Member, MemberState
from lab.fakes.clock import FakeClock

DIGEST = Digest.of(b"content")


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def health(clock: FakeClock) -> PeerHealth:
    return PeerHealth(clock)


def rest_s(health: PeerHealth, clock: FakeClock, name: str) -> float:
    """Return for how many seconds from now the peer is avoided, in steps of 0.25 s."""
    started = clock.now
    while health.state(name) is not PeerState.HEALTHY:
        clock.now += 0.25
    rested, clock.now = clock.now - started, started
    return rested


def test_an_unknown_peer_is_healthy(health: PeerHealth) -> None:
    """An unknown peer counts as healthy."""
    assert health.state("a") is PeerState.HEALTHY
    assert health.latency_s("a") is None
    assert health.in_flight("a") == 0
    assert "a" not in health.excluded_peers(DIGEST)


def test_counts_transfers(health: PeerHealth) -> None:
    """Running transfers are counted for each peer."""
    health.begin_transfer("a")
    health.begin_transfer("a")
    health.begin_transfer("b")
    health.end_transfer("a")
    assert (health.in_flight("a"), health.in_flight("b")) == (1, 1)


def test_transfers_count_after_the_member_left(health: PeerHealth) -> None:
    """A transfer is counted until its end, even if the peer has left the cluster."""
    health.begin_transfer("a")
    health.forget("a")
    assert health.in_flight("a") == 1
    health.end_transfer("a")
    assert health.in_flight("a") == 0


def test_latency_is_a_moving_mean(health: PeerHealth) -> None:
    """The latency is a moving average, in which the newest value has a weight of 30 %."""
    health.record_response("a", 0.010)
    assert health.latency_s("a") == pytest.approx(0.010)
    health.record_response("a", 0.020)
    assert health.latency_s("a") == pytest.approx(0.013)


def test_back_off(health: PeerHealth, clock: FakeClock) -> None:
    """The back-off doubles up to a minute. Failures at the same time count as one, and only a body resets it."""
    rests = []
    for _ in range(7):
        health.record_failure("a")
        health.record_failure("a")
        health.record_response("a", 0.001)
        rests.append(rest_s(health, clock, "a"))
        clock.now += rests[-1]
    assert rests == [2, 4, 8, 16, 32, 60, 60]
    health.record_delivery("a")
    health.record_failure("a")
    assert (rest_s(health, clock, "a"), health.state("b")) == (2, PeerState.HEALTHY)


def test_waits_add_up(health: PeerHealth, clock: FakeClock) -> None:
    """A peer is silent after 20 s without a body, however many requests have waited. Heads don't help it."""
    for _ in range(int(UNRESPONSIVE_TIMEOUT_S)):
        assert health.state("a") is not PeerState.UNRESPONSIVE
        clock.now += 1
        for _ in range(3):
            health.record_response("a", 0.001)
            health.record_failure("a", 1.0)
    assert (health.state("a"), rest_s(health, clock, "a")) == (PeerState.UNRESPONSIVE, 60)
    clock.now += 121
    health.record_failure("a", 1.0)
    assert (health.state("a"), health.outage_s("a")) == (PeerState.FAILING, 1)


@pytest.mark.parametrize("is_delivering", [False, True])
def test_no_connection(health: PeerHealth, clock: FakeClock, is_delivering: bool) -> None:
    """A peer is silent if a later connection fails too, unless its bodies arrive. Any response ends that."""
    if is_delivering:
        health.record_delivery("a")
    for expected in PeerState.FAILING, PeerState.FAILING if is_delivering else PeerState.UNRESPONSIVE:
        asked_at, clock.now = clock.now, clock.now + 0.25
        health.record_no_response("a", asked_at, NoResponseCause.CONNECT_FAILED)
        health.record_no_response("a", asked_at, NoResponseCause.CONNECT_FAILED)
        assert health.state("a") is expected
    assert not health.is_worth_contacting(member("a"))
    health.record_response("a", None)
    assert (health.state("a"), health.is_worth_contacting(member("a"))) == (PeerState.FAILING, True)


def test_wrong_bytes(health: PeerHealth, clock: FakeClock) -> None:
    """A peer that sent wrong bytes is excluded for this digest only, and for ten minutes."""
    health.record_wrong_bytes("a", DIGEST)
    clock.now += 599
    assert (health.excluded_peers(DIGEST), health.excluded_peers(Digest.of(b"else"))) == (("a",), ())
    clock.now += 1
    assert not health.excluded_peers(DIGEST)


def test_probation(health: PeerHealth, clock: FakeClock) -> None:
    """A peer that sent wrong bytes or an incomplete body is suspicious for ten minutes."""
    health.record_wrong_bytes("a", DIGEST)
    health.record_truncation("b")
    health.record_failure("c")
    for name, suspect in (("a", True), ("b", True), ("c", False), ("d", False)):
        health.record_response(name, 0.001)
        assert health.is_on_probation(name) is suspect
    clock.now += 600
    assert not health.is_on_probation("a")
    assert not health.is_on_probation("b")


def test_forget(health: PeerHealth) -> None:
    """When a member leaves, everything about it is forgotten."""
    health.record_failure("a")
    health.forget("a")
    assert health.state("a") is PeerState.HEALTHY
    health.forget("a")


def test_limited_number_of_peers(health: PeerHealth) -> None:
    """The number of remembered peers is limited. The oldest are forgotten."""
    health.record_failure("first")
    health.record_wrong_bytes("first", DIGEST)
    for number in range(20_000):
        health.record_failure(f"made-up-{number}")
        health.record_wrong_bytes(f"made-up-{number}", DIGEST)
    assert health.state("first") is PeerState.HEALTHY
    assert "first" not in health.excluded_peers(DIGEST)
    assert health.state("made-up-19999") is not PeerState.HEALTHY


def test_load(health: PeerHealth, clock: FakeClock) -> None:
    """The load that a peer reports is valid for five seconds."""
    assert health.load("a") == 0
    health.record_load("a", 7)
    assert (health.load("a"), health.load("b")) == (7, 0)
    clock.now += 5
    assert health.load("a") == 0


def member(name: str, zone: str = "here", state: MemberState = MemberState.ALIVE) -> Member:
    return Member(name, "10.0.0.1", 7946, state, {"zone": zone})


def first_of(health: PeerHealth, *names: str) -> set[str]:
    """Return all peers that come first in some of 100 rankings."""
    members = [member(name) for name in names]
    return {health.rank(members, "here", Random(seed))[0].name for seed in range(100)}


def test_rank_by_zone_transfers_load_and_latency(health: PeerHealth) -> None:
    """Peers are ordered by zone, then by transfers and load, then by latency. Suspicious ones come last."""
    health.record_response("slow", 0.050)
    health.record_load("loaded", 1)
    health.begin_transfer("busy")
    health.record_failure("resting")
    names = ("busy", "loaded", "slow", "healthy", "resting")
    members = [member("far", "there"), *map(member, names)]
    order = [each.name for each in health.rank(members, "here", Random(1))]
    assert order == ["healthy", "slow", "loaded", "busy", "far", "resting"]


@given(st.lists(st.sampled_from("abcdefgh"), unique=True), st.sets(st.sampled_from("abcdefgh")), st.integers(0, 9))
def test_rank_keeps_all_members(names: list[str], suspects: set[str], seed: int) -> None:
    """Each peer is in the order exactly once, and the same seed gives the same order."""
    health = PeerHealth(FakeClock())
    members = [member(each, state=MemberState.SUSPECT if each in suspects else MemberState.ALIVE) for each in names]
    order = health.rank(members, "here", Random(seed))
    assert sorted(each.name for each in order) == sorted(names)
    assert [each.name in suspects for each in order] == sorted(each.name in suspects for each in order)
    assert health.rank(members, "here", Random(seed)) == order


def test_equal_peers_are_shuffled(health: PeerHealth) -> None:
    """Equal peers have a random order, so that not all nodes ask the same one."""
    names = [f"n{number}" for number in range(5)]
    for number, name in enumerate(names):
        health.record_response(name, 0.0051 + number * 0.0001)
        health.record_load(name, 4 + number % 4)
    assert first_of(health, *names) == set(names)


def test_a_new_member_has_the_latency_of_a_near_one(health: PeerHealth) -> None:
    """An unknown peer has a low assumed latency, so that it gets requests."""
    health.record_response("known", 0.010)
    assert first_of(health, "known", "new") == {"new"}
