"""`PeerHealth` remembers how each peer has behaved, so that a request asks the best one first.

After a failure, a peer is in a *back-off*, during which others are preferred. Its state is then `FAILING`, or
`UNRESPONSIVE` if we can't connect or have waited long in vain. A *response* is only the status and the headers, which
may get through a bad link. So only a *delivery*, which is a good part of a body, resets the back-off.
"""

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


def member(name: str, *, zone: str = "here", state: MemberState = MemberState.ALIVE) -> Member:
    return Member(name, "10.0.0.1", 7946, state, {"zone": zone})


def remaining_back_off_s(health: PeerHealth, clock: FakeClock, name: str) -> float:
    """Move the clock in steps of 0.25 s until the peer is healthy, set it back, and return the difference."""
    started_at = clock.now
    while health.state(name) is not PeerState.HEALTHY:
        clock.now += 0.25
    back_off_s = clock.now - started_at
    clock.now = started_at
    return back_off_s


def test_an_unknown_peer_is_healthy(health: PeerHealth) -> None:
    assert health.state("a") is PeerState.HEALTHY
    assert health.latency_s("a") is None
    assert health.in_flight("a") == 0
    assert "a" not in health.excluded_peers(DIGEST)


def test_running_transfers_are_counted_for_each_peer(health: PeerHealth) -> None:
    health.begin_transfer("a")
    health.begin_transfer("a")
    health.begin_transfer("b")

    health.end_transfer("a")

    assert health.in_flight("a") == 1
    assert health.in_flight("b") == 1


def test_a_transfer_counts_until_its_end_even_if_the_peer_has_left(health: PeerHealth) -> None:
    health.begin_transfer("a")
    health.forget("a")
    assert health.in_flight("a") == 1

    health.end_transfer("a")
    assert health.in_flight("a") == 0


def test_the_latency_is_a_moving_average(health: PeerHealth) -> None:
    health.record_response("a", 0.010)
    assert health.latency_s("a") == pytest.approx(0.010)

    health.record_response("a", 0.020)
    assert health.latency_s("a") == pytest.approx(0.7 * 0.010 + 0.3 * 0.020)


# -- back-off --


def test_the_back_off_doubles_up_to_a_minute_until_the_peer_delivers(health: PeerHealth, clock: FakeClock) -> None:
    back_offs_s = []
    for _ in range(7):
        health.record_failure("a")
        health.record_failure("a")  # failures at the same time count as one
        health.record_response("a", 0.001)  # a response resets nothing
        back_offs_s.append(remaining_back_off_s(health, clock, "a"))
        clock.now += back_offs_s[-1]
    assert back_offs_s == [2, 4, 8, 16, 32, 60, 60]

    health.record_delivery("a")
    health.record_failure("a")
    assert remaining_back_off_s(health, clock, "a") == 2
    assert health.state("b") is PeerState.HEALTHY


def test_short_waits_for_a_body_add_up_until_the_peer_is_unresponsive(health: PeerHealth, clock: FakeClock) -> None:
    waited_s = 1.0

    # Three requests wait during the same second, which counts only once. Their responses don't help the peer.
    for _second in range(int(UNRESPONSIVE_TIMEOUT_S)):
        assert health.state("a") is not PeerState.UNRESPONSIVE
        clock.now += waited_s
        for _request in range(3):
            health.record_response("a", 0.001)
            health.record_failure("a", waited_s)
    assert health.state("a") is PeerState.UNRESPONSIVE
    assert remaining_back_off_s(health, clock, "a") == 60

    # After two minutes without a failure, the sum starts again.
    clock.now += 121
    health.record_failure("a", waited_s)
    assert health.state("a") is PeerState.FAILING
    assert health.outage_s("a") == waited_s


@pytest.mark.parametrize(
    ("has_delivered", "state_after_second_failure"),
    [
        pytest.param(False, PeerState.UNRESPONSIVE, id="silent"),
        pytest.param(True, PeerState.FAILING, id="a body arrives"),
    ],
)
def test_a_peer_is_not_contacted_after_two_failed_connections_until_it_responds(
    health: PeerHealth, clock: FakeClock, has_delivered: bool, state_after_second_failure: PeerState
) -> None:
    def fail_to_connect() -> None:
        """Let two requests fail that began at the same time, which counts as one failure."""
        asked_at = clock.now
        clock.now += 0.25
        health.record_no_response("a", asked_at, NoResponseCause.CONNECT_FAILED)
        health.record_no_response("a", asked_at, NoResponseCause.CONNECT_FAILED)

    if has_delivered:
        health.record_delivery("a")

    fail_to_connect()
    assert health.state("a") is PeerState.FAILING

    fail_to_connect()
    assert health.state("a") is state_after_second_failure
    assert not health.is_worth_contacting(member("a"))

    health.record_response("a", None)
    assert health.state("a") is PeerState.FAILING
    assert health.is_worth_contacting(member("a"))


# -- wrong bytes --


def test_only_wrong_bytes_make_a_peer_distrusted_and_for_ten_minutes(health: PeerHealth, clock: FakeClock) -> None:
    health.record_wrong_bytes("wrong", DIGEST)
    health.record_failure("failed")
    peers = ["wrong", "failed", "good"]
    for name in peers:
        health.record_response(name, 0.001)

    assert [name for name in peers if health.is_distrusted(name)] == ["wrong"]

    clock.now += 600
    assert [name for name in peers if health.is_distrusted(name)] == []


def test_wrong_bytes_exclude_a_peer_for_that_digest_and_for_ten_minutes(health: PeerHealth, clock: FakeClock) -> None:
    health.record_wrong_bytes("a", DIGEST)
    clock.now += 599
    assert health.excluded_peers(DIGEST) == ("a",)
    assert health.excluded_peers(Digest.of(b"else")) == ()

    clock.now += 1
    assert not health.excluded_peers(DIGEST)


# -- memory --


def test_a_forgotten_peer_is_healthy_again(health: PeerHealth) -> None:
    health.record_failure("a")
    health.forget("a")
    assert health.state("a") is PeerState.HEALTHY

    health.forget("a")  # an unknown peer is no error


def test_among_too_many_peers_the_oldest_are_forgotten(health: PeerHealth) -> None:
    health.record_failure("first")
    health.record_wrong_bytes("first", DIGEST)

    for number in range(20_000):
        health.record_failure(f"made-up-{number}")
        health.record_wrong_bytes(f"made-up-{number}", DIGEST)

    assert health.state("first") is PeerState.HEALTHY
    assert "first" not in health.excluded_peers(DIGEST)
    assert health.state("made-up-19999") is not PeerState.HEALTHY


def test_the_load_that_a_peer_reports_is_valid_for_five_seconds(health: PeerHealth, clock: FakeClock) -> None:
    assert health.load("a") == 0

    health.record_load("a", 7)
    assert health.load("a") == 7
    assert health.load("b") == 0

    clock.now += 5
    assert health.load("a") == 0


# -- the order in which peers are asked --


def possible_first_choices(health: PeerHealth, *names: str) -> set[str]:
    """Return all peers that come first in some of 100 rankings."""
    members = [member(name) for name in names]
    return {health.rank(members, "here", Random(seed))[0].name for seed in range(100)}


def test_peers_are_ranked_by_health_zone_transfers_load_and_latency(health: PeerHealth) -> None:
    health.record_response("slow", 0.050)
    health.record_load("loaded", 1)
    health.begin_transfer("busy")
    health.record_failure("failing")
    names = ("busy", "loaded", "slow", "healthy", "failing")
    members = [member("far", zone="there"), *map(member, names)]

    order = [each.name for each in health.rank(members, "here", Random(1))]
    assert order == ["healthy", "slow", "loaded", "busy", "far", "failing"]


@given(st.lists(st.sampled_from("abcdefgh"), unique=True), st.sets(st.sampled_from("abcdefgh")), st.integers(0, 9))
def test_a_ranking_has_each_peer_once_and_depends_only_on_the_seed(
    names: list[str], suspects: set[str], seed: int
) -> None:
    health = PeerHealth(FakeClock())
    members = [member(each, state=MemberState.SUSPECT if each in suspects else MemberState.ALIVE) for each in names]
    order = health.rank(members, "here", Random(seed))
    assert sorted(each.name for each in order) == sorted(names)

    is_suspect = [each.name in suspects for each in order]
    assert is_suspect == sorted(is_suspect), "suspects come last"
    assert health.rank(members, "here", Random(seed)) == order


def test_similar_peers_are_shuffled_so_that_not_all_nodes_ask_the_same_one(health: PeerHealth) -> None:
    names = [f"n{number}" for number in range(5)]

    # Latencies of 5.1 to 5.5 ms, and loads of 4 to 7, are too close to make a difference.
    for number, name in enumerate(names):
        health.record_response(name, 0.0051 + number * 0.0001)
        health.record_load(name, 4 + number % 4)

    assert possible_first_choices(health, *names) == set(names)


def test_an_unknown_peer_counts_as_near_so_that_it_gets_requests(health: PeerHealth) -> None:
    health.record_response("known", 0.010)
    assert possible_first_choices(health, "known", "new") == {"new"}
