"""Tests for how a request goes through the holders of its content: which one is next, and when it gives up on them.

`fake_fetch.py` explains the terms. `FakeFetch.run` returns the name of the peer that sends the body, or a `FallBack`.
"""

from dataclasses import replace
from itertools import repeat

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.fetch import settings
from app.fetch.plan.steps import (
    AskCoordinator,
    ContentRequest,
    FallBack,
    OpenBody,
    SourceFailure,
)
from app.herd.messages import MAX_NAMES, Advice, AskAgain, UseParent
from app.peers.health import UNRESPONSIVE_TIMEOUT_S
from app.pulls.record import FallbackReason
from tests.app.fetch.plan.fake_fetch import (
    ALL_FAULTS,
    CONNECT_FAILURE_S,
    HOLDERS_FAILED,
    LAYER,
    LAYER_WITHOUT_HERD,
    LOOKUP,
    MANIFEST,
    WAIT_GIVEN_UP,
    FakeFetch,
    PeerBehaviour,
    Sending,
)

#: Room for the few milliseconds that the actions themselves take.
MARGIN_S = 0.1


@pytest.mark.parametrize("first_holder", [*ALL_FAULTS, Sending.CRAWLS])
def test_the_next_holder_takes_over_within_one_timeout_and_without_a_coordinator(first_holder: PeerBehaviour) -> None:
    fetch = FakeFetch(holders={"a": first_holder, "b": Sending.WELL})

    assert fetch.run() == "b"

    assert fetch.requested_peers == ["a", "b"]
    assert fetch.actions_of(AskCoordinator) == []
    assert fetch.now < settings.HOLDER_TIMEOUT_S + MARGIN_S


@given(
    faulty=st.lists(st.sampled_from(ALL_FAULTS), max_size=8),
    position=st.integers(0, 8),
    content=st.sampled_from([LAYER_WITHOUT_HERD, LAYER, MANIFEST]),
)
def test_one_healthy_holder_is_found_whatever_the_others_do(
    faulty: list[PeerBehaviour], position: int, content: ContentRequest
) -> None:
    behaviours = [*faulty[:position], Sending.WELL, *faulty[position:]]
    fetch = FakeFetch(holders={f"n{number}": behaviour for number, behaviour in enumerate(behaviours)})

    assert fetch.run(content) == f"n{behaviours.index(Sending.WELL)}"

    assert fetch.now < len(behaviours) * settings.HOLDER_TIMEOUT_S + MARGIN_S


# -- the only holder --


@pytest.mark.parametrize(
    ("holder", "reason", "after_s"),
    [
        (SourceFailure.ABSENT, FallbackReason.NO_HOLDER, 0),
        (SourceFailure.WRONG, FallbackReason.PEERS_FAILED, 0),
        (SourceFailure.CLOSED, FallbackReason.PEERS_FAILED, 0),
        (Sending.BREAKS_OFF, FallbackReason.PEERS_FAILED, 0),
        (SourceFailure.UNREACHABLE, FallbackReason.PEERS_FAILED, 2 * CONNECT_FAILURE_S),
        (SourceFailure.SLOW, FallbackReason.PEERS_FAILED, UNRESPONSIVE_TIMEOUT_S),
        (Sending.STALLS, FallbackReason.PEERS_FAILED, UNRESPONSIVE_TIMEOUT_S),
        (SourceFailure.BUSY, FallbackReason.BUSY, UNRESPONSIVE_TIMEOUT_S),
    ],
)
def test_a_request_falls_back_at_once_after_a_refusal_but_waits_for_a_slow_or_busy_holder(
    holder: PeerBehaviour, reason: FallbackReason, after_s: float
) -> None:
    fetch = FakeFetch(holders={"a": holder})

    assert fetch.run(LAYER_WITHOUT_HERD) == FallBack(reason)

    assert after_s <= fetch.now < after_s + 2.2  # the last try may run over the limit


@pytest.mark.parametrize(
    ("holder", "keeps_first_response"),
    [(SourceFailure.SLOW, False), (SourceFailure.BUSY, False), (Sending.STALLS, True)],
)
@pytest.mark.parametrize(
    ("content", "named_to_coordinator"),
    [pytest.param(LAYER_WITHOUT_HERD, set(), id="without a herd"), pytest.param(LAYER, {"a"}, id="with a herd")],
)
def test_a_request_waits_until_its_only_holder_recovers(
    holder: PeerBehaviour, keeps_first_response: bool, content: ContentRequest, named_to_coordinator: set[str]
) -> None:
    """A coordinator hears of the holder, and so sends nobody to the registry."""
    fetch = FakeFetch(holders={"a": holder}, heals_at=10)

    assert fetch.run(content) == "a"

    assert {ask.holder for ask in fetch.actions_of(AskCoordinator)} == named_to_coordinator
    assert (fetch.requested_peers == ["a"]) is keeps_first_response


@pytest.mark.parametrize(
    ("registry_has_failed", "after_s"),
    [
        pytest.param(False, settings.LOST_HOLDER_TIMEOUT_S, id="the registry is being checked"),
        pytest.param(True, UNRESPONSIVE_TIMEOUT_S, id="the registry is down"),
    ],
)
def test_an_unreachable_holder_is_awaited_unless_the_registry_is_known_to_work(
    registry_has_failed: bool, after_s: float
) -> None:
    fetch = FakeFetch(
        holders={"a": SourceFailure.UNREACHABLE}, registry_works=False, registry_has_failed=registry_has_failed
    )

    assert fetch.run(LAYER_WITHOUT_HERD) == HOLDERS_FAILED

    assert after_s <= fetch.now < after_s + 2


@pytest.mark.parametrize("holder", [SourceFailure.SLOW, Sending.STALLS, SourceFailure.UNREACHABLE])
@pytest.mark.parametrize("names", [["a"], ["a", "b", "c"]], ids=["one holder", "three holders"])
def test_unresponsive_holders_delay_only_one_request_unless_the_registry_is_down(
    holder: PeerBehaviour, names: list[str]
) -> None:
    fetch = FakeFetch(holders=dict.fromkeys(names, holder))
    fetch.run(LAYER_WITHOUT_HERD)
    first_ended_at = fetch.now

    assert fetch.run(LAYER_WITHOUT_HERD) == HOLDERS_FAILED
    assert fetch.now - first_ended_at < 1 + MARGIN_S

    fetch.registry_has_failed = True
    fetch.heals_at = fetch.now
    assert fetch.run(LAYER_WITHOUT_HERD) == "a"


@pytest.mark.parametrize(
    ("registry_works", "result"), [(True, HOLDERS_FAILED), (False, "a")], ids=["the registry works", "not known"]
)
def test_a_lookup_waits_for_a_slow_holder_only_while_the_registry_is_not_known_to_work(
    registry_works: bool, result: FallBack | str
) -> None:
    """A lookup has no deadline that would send it to the registry."""
    fetch = FakeFetch(holders={"a": SourceFailure.SLOW}, heals_at=5, registry_works=registry_works)

    assert fetch.run(LOOKUP) == result


@pytest.mark.parametrize(
    ("heals_at", "is_outage", "result"),
    [
        pytest.param(0.01, False, "a", id="once"),
        pytest.param(5, False, HOLDERS_FAILED, id="again and again"),
        pytest.param(5, True, "a", id="again and again in an outage"),
    ],
)
def test_a_holder_breaks_off(heals_at: float, is_outage: bool, result: FallBack | str) -> None:
    """One broken body does not send the request to the registry. More do so at once, unless the registry is down."""
    fetch = FakeFetch(
        holders={"a": Sending.BREAKS_OFF},
        heals_at=heals_at,
        registry_works=not is_outage,
        registry_has_failed=is_outage,
    )

    assert fetch.run(LAYER_WITHOUT_HERD) == result

    if not is_outage:
        assert fetch.now < 1


def test_a_request_waits_for_a_busy_holder_as_long_as_that_sends_other_content() -> None:
    fetch = FakeFetch(holders={"a": SourceFailure.BUSY}, heals_at=100)
    fetch.health.is_delivering = lambda _name: True

    assert fetch.run(LAYER_WITHOUT_HERD) == "a"

    assert settings.HEADERS_DELAY_S < fetch.headers_sent_at < 30  # containerd's timeout


# -- holders and the coordinator --


@pytest.mark.parametrize(("advice", "is_forced"), [(AskAgain(), False), (None, True)], ids=["coordinator", "none"])
def test_a_node_forces_a_busy_holder_by_itself_only_without_a_coordinator(
    advice: Advice | None, is_forced: bool
) -> None:
    """A holder must accept a forced request. Usually the coordinator decides which node may send one."""
    fetch = FakeFetch(holders={"a": SourceFailure.BUSY}, heals_at=10, advice=repeat(advice))

    assert fetch.run() == "a"

    assert fetch.actions_of(OpenBody)[-1].is_forced == is_forced


def test_the_coordinator_hears_of_a_busy_holder_and_is_told_to_avoid_a_dead_one() -> None:
    """The coordinator may still count on the dead holder."""
    holders = {"dead": SourceFailure.UNREACHABLE, "busy": SourceFailure.BUSY}
    fetch = FakeFetch(holders=holders, heals_at=1, advice=repeat(UseParent("busy")))

    assert fetch.run() == "busy"

    assert fetch.actions_of(AskCoordinator)
    for ask in fetch.actions_of(AskCoordinator):
        assert ask.holder == "busy"
        assert "dead" in ask.avoid


@pytest.mark.parametrize(
    ("advice", "sender"), [(UseParent("near"), "near"), (None, "far")], ids=["coordinator", "none"]
)
def test_a_holder_in_another_zone_is_only_named_to_the_coordinator_unless_none_responds(
    advice: Advice | None, sender: str
) -> None:
    fetch = FakeFetch(holders={"far": Sending.WELL}, parent=Sending.WELL, advice=repeat(advice))

    assert fetch.run(replace(LAYER, own_zone="here")) == sender

    assert fetch.actions_of(AskCoordinator)[0].holder == "far"


def test_a_peer_that_has_sent_wrong_bytes_is_not_asked_even_if_the_coordinator_names_it() -> None:
    excluded = tuple(f"n{number}" for number in range(12))
    fetch = FakeFetch(holders={"n0": Sending.WELL}, advice=repeat(UseParent("n0")))

    assert fetch.run(excluded=excluded) == WAIT_GIVEN_UP

    assert fetch.requested_peers == []
    assert len(fetch.actions_of(AskCoordinator)[0].avoid) == MAX_NAMES  # a message has no room for all twelve
