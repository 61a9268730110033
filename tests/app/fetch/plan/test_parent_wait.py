"""Tests for a request that waits for a parent: what it asks the coordinator, when it frees its slot, and when it ends.

`fake_fetch.py` explains the terms. Unless a test says otherwise, there is no holder, the coordinator keeps replying
`AskAgain`, and any parent responds 404. `FakeFetch.run` returns the sender's name, a `FallBack`, or a `SendEmpty`.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import chain, repeat
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.fetch import settings
from app.fetch.plan.layer_order import LayerTiming
from app.fetch.plan.plan import Plan
from app.fetch.plan.steps import (
    Action,
    AskCoordinator,
    ChangeRoot,
    ContentRequest,
    Done,
    FallBack,
    OpenBody,
    Pause,
    SearchHolders,
    SendEmpty,
    SourceFailure,
    WaitEnd,
)
from app.herd.messages import Advice, AskAgain, RootLost, UseParent, UseRegistry
from app.herd.settings import MAX_LONG_POLL_S
from app.pulls.record import FallbackReason
from tests.app.fetch.plan.fake_fetch import (
    ACTION_S,
    ADVICE_S,
    LAYER,
    MANIFEST,
    SIZE,
    UNKNOWN_BLOB,
    WAIT_GIVEN_UP,
    FakeFetch,
    PeerBehaviour,
    Sending,
)

SENT_TO_REGISTRY = FallBack(FallbackReason.FIRST, WaitEnd.SENT_TO_REGISTRY)
EMPTY_RESPONSE = SendEmpty(SIZE)
#: Later than any timeout of a wait.
MUCH_LATER = 500


def _always(_now: float) -> bool:
    return True


@pytest.mark.parametrize(
    ("advice", "result"),
    [
        pytest.param(None, FallBack(FallbackReason.NO_HOLDER, WaitEnd.NO_COORDINATOR), id="no coordinator"),
        pytest.param(UseRegistry(), SENT_TO_REGISTRY, id="use the registry"),
        pytest.param(UseParent("n2"), "n2", id="use a parent"),
    ],
)
def test_a_request_follows_the_advice(advice: Advice | None, result: FallBack | str) -> None:
    fetch = FakeFetch(parent=Sending.WELL, advice=repeat(advice))

    assert fetch.run() == result


@pytest.mark.parametrize("advice", [None, UseRegistry(), UseParent("n2")], ids=repr)
def test_a_request_follows_no_advice_if_containerd_has_left(advice: Advice | None) -> None:
    fetch = FakeFetch(advice=repeat(advice), has_client_left=True)

    assert fetch.run() == FallBack(FallbackReason.NO_HOLDER, WaitEnd.CANCELLED)


def test_between_two_requests() -> None:
    """While the coordinator has no parent, the node looks for a holder that the coordinator does not know."""
    fetch = FakeFetch(advice=iter([AskAgain(), RootLost("n2"), UseRegistry()]))

    fetch.run()

    assert fetch.action_types == [
        SearchHolders,
        AskCoordinator,
        Pause,
        SearchHolders,
        AskCoordinator,
        ChangeRoot,
        AskCoordinator,
        FallBack,
    ]
    rest_of_long_poll_s = MAX_LONG_POLL_S - ACTION_S - ADVICE_S
    assert fetch.actions_of(Pause) == [Pause(pytest.approx(rest_of_long_poll_s))]


def test_a_request_for_bytes_beyond_the_end_falls_back_after_the_first_advice() -> None:
    fetch = FakeFetch(advice=repeat(AskAgain(total=SIZE)), offset=SIZE)

    assert fetch.run() == WAIT_GIVEN_UP

    assert len(fetch.actions_of(AskCoordinator)) == 1


def test_other_layers_arrive() -> None:
    """A request waits as long as its pull gets other bytes, and sends its headers before containerd's timeout."""
    fetch = FakeFetch(other_layers_arrive_until=MUCH_LATER)

    assert fetch.run() == WAIT_GIVEN_UP

    assert settings.HEADERS_DELAY_S < fetch.headers_sent_at < 30
    timeout_at = MUCH_LATER + settings.IDLE_PULL_TIMEOUT_S
    assert timeout_at <= fetch.now < timeout_at + 11  # a margin of a few long polls, which take 2 s each


@pytest.mark.parametrize(
    ("content", "excluded"),
    [
        pytest.param(MANIFEST, (), id="manifest"),
        pytest.param(UNKNOWN_BLOB, (), id="unknown blob"),
        pytest.param(LAYER, ("n2",), id="a peer has failed"),
    ],
)
def test_short_wait(content: ContentRequest, excluded: tuple[str, ...]) -> None:
    """These waits end early, although the pull gets other bytes."""
    fetch = FakeFetch(other_layers_arrive_until=MUCH_LATER)

    assert fetch.run(content, excluded) == WAIT_GIVEN_UP

    assert fetch.now == pytest.approx(settings.SHORT_WAIT_TIMEOUT_S, abs=MAX_LONG_POLL_S)


# -- containerd's download slots --


@pytest.mark.parametrize(
    ("needed_until", "goes_on_waiting"),
    [pytest.param(60, False, id="for long"), pytest.param(4, True, id="for a moment")],
)
def test_containerd_needs_its_slot(needed_until: int, goes_on_waiting: bool) -> None:
    """A layer frees its slot twice. Its third request soon falls back, unless containerd no longer needs the slot."""
    fetch = FakeFetch(needs_slot_at=lambda now: now < needed_until)

    assert fetch.run() == EMPTY_RESPONSE
    assert fetch.run() == EMPTY_RESPONSE
    assert fetch.now < 1

    assert fetch.run() == WAIT_GIVEN_UP
    assert fetch.has_sent_headers is goes_on_waiting
    if not goes_on_waiting:
        assert fetch.now < settings.DOWNLOAD_SLOT_TIMEOUT_S + 3


def test_an_unneeded_slot() -> None:
    """Beside a download from the registry, a request keeps its slot, and soon asks as rarely as any other."""
    usual = FakeFetch()
    beside_download = FakeFetch(has_own_download=True)

    assert usual.run() == WAIT_GIVEN_UP
    assert beside_download.run() == WAIT_GIVEN_UP

    extra_questions = len(beside_download.actions_of(AskCoordinator)) - len(usual.actions_of(AskCoordinator))
    assert 0 < extra_questions < 10


@pytest.mark.parametrize("needed_at", [20.0, 20.5, 21.0, 21.5])  # at each point of a long poll after the headers
def test_a_response_that_ends_after_its_headers_counts_as_one_empty_response(needed_at: float) -> None:
    fetch = FakeFetch(needs_slot_at=lambda now: now > needed_at)

    assert fetch.run() == EMPTY_RESPONSE
    assert fetch.has_sent_headers
    assert fetch.now <= needed_at + MAX_LONG_POLL_S + 0.1

    assert fetch.run() == EMPTY_RESPONSE
    assert fetch.run() == WAIT_GIVEN_UP


@pytest.mark.parametrize(
    ("content", "result"), [(MANIFEST, EMPTY_RESPONSE), (UNKNOWN_BLOB, WAIT_GIVEN_UP)], ids=["manifest", "unknown blob"]
)
def test_the_size_from_the_coordinator_allows_an_empty_response_only_for_a_manifest(
    content: ContentRequest, result: Action
) -> None:
    """A blob of an unknown image may have had its empty responses from the mirror before a restart."""
    fetch = FakeFetch(advice=repeat(AskAgain(total=SIZE)), needs_slot_at=_always)

    assert fetch.run(content) == result

    assert fetch.now < 10


@pytest.mark.parametrize(
    ("timing", "empty_responses"), [(LayerTiming.ON_TIME, 0), (LayerTiming.EARLY, 1), (LayerTiming.VERY_EARLY, 2)]
)
def test_an_early_layer_is_sent_to_the_end_of_the_queue_although_a_holder_has_it(
    timing: LayerTiming, empty_responses: int
) -> None:
    fetch = FakeFetch(holders={"n1": Sending.WELL}, timing=timing)

    for _ in range(empty_responses):
        assert fetch.run() == EMPTY_RESPONSE
    assert fetch.run() == "n1"


def test_a_layer_is_requeued_as_soon_as_its_timing_is_known_and_can_still_free_its_slot_twice() -> None:
    fetch = FakeFetch(timing=LayerTiming.UNKNOWN)
    plan = Plan(LAYER, fetch, fetch.health, Random(1), ())
    assert isinstance(plan.action, Pause)

    fetch.timing = LayerTiming.EARLY
    plan.step(Done())
    assert plan.action == EMPTY_RESPONSE

    fetch.needs_slot_at = _always
    assert [fetch.run() for _ in range(3)] == [EMPTY_RESPONSE, EMPTY_RESPONSE, WAIT_GIVEN_UP]


@pytest.mark.parametrize(
    ("content", "offset"),
    [pytest.param(LAYER, 5, id="the rest of a layer"), pytest.param(replace(UNKNOWN_BLOB, size=SIZE), 0, id="config")],
)
def test_a_request_is_not_requeued_if_that_would_not_let_containerd_request_another_layer(
    content: ContentRequest, offset: int
) -> None:
    fetch = FakeFetch(timing=LayerTiming.EARLY, offset=offset)

    assert fetch.run(content) == WAIT_GIVEN_UP


@pytest.mark.parametrize(("offset", "max_responses"), [(0, 3), (5, 2)], ids=["whole layer", "the rest of a layer"])
@given(
    needs_slot_by_period=st.lists(st.booleans(), max_size=40),
    timing=st.sampled_from([LayerTiming.ON_TIME, LayerTiming.EARLY, LayerTiming.VERY_EARLY]),
)
def test_a_layer_never_gets_so_many_empty_responses_that_its_pull_fails(
    offset: int, max_responses: int, needs_slot_by_period: list[bool], timing: LayerTiming
) -> None:
    def needs_slot_at(now: float) -> bool:
        period = int(now) // 4
        return period < len(needs_slot_by_period) and needs_slot_by_period[period]

    fetch = FakeFetch(needs_slot_at=needs_slot_at, timing=timing, offset=offset, other_layers_arrive_until=300)

    assert 0 < fetch.count_responses_without_a_byte(LAYER) <= max_responses


# -- parents that fail --


@pytest.mark.parametrize(("parent", "tries"), [(SourceFailure.WRONG, 1), (Sending.STALLS, 2)])
def test_a_hopeless_parent_is_soon_given_up_whatever_pauses_the_coordinator_allows(
    parent: PeerBehaviour, tries: int
) -> None:
    fetch = FakeFetch(parent=parent, advice=repeat(UseParent("n2", max_gap_ms=2**62)))

    assert fetch.run() == WAIT_GIVEN_UP

    assert len(fetch.requested_peers) == tries


@pytest.mark.parametrize("parent", [SourceFailure.UNREACHABLE, SourceFailure.SLOW])
def test_a_parent_out_of_reach_is_given_up_and_the_next_request_tries_it_only_once(parent: PeerBehaviour) -> None:
    fetch = FakeFetch(parent=parent, advice=repeat(UseParent("n2")))
    assert fetch.run() == WAIT_GIVEN_UP
    fetch.actions.clear()

    assert fetch.run() == WAIT_GIVEN_UP

    assert fetch.requested_peers == ["n2"]


def test_refusals_that_the_coordinator_has_allowed_do_not_make_a_parent_hopeless() -> None:
    optional = UseParent("n2", may_refuse=True)
    fetch = FakeFetch(advice=iter([optional] * 20 + [UseParent("n2"), UseRegistry()]))

    assert fetch.run(MANIFEST) == SENT_TO_REGISTRY

    assert [request.is_forced for request in fetch.actions_of(OpenBody)] == [False] * 20 + [True]


def test_a_parent_is_not_ready() -> None:
    """A parent refuses a manifest until containerd has recorded it. The request neither gives up, nor pauses long."""
    fetch = FakeFetch(heals_at=0.3)

    def name_the_parent_unless_it_is_avoided() -> Iterator[Advice]:
        while True:
            latest_question = fetch.actions_of(AskCoordinator)[-1]
            yield AskAgain() if latest_question.avoid else UseParent("n2")

    fetch.advice = name_the_parent_unless_it_is_avoided()

    assert fetch.run(MANIFEST) == "n2"
    assert fetch.now < 1


def test_parent_refuses_a_layer() -> None:
    """The wait is cut short if the parent keeps refusing, but not after a single refusal."""
    keeps_refusing = FakeFetch(advice=repeat(UseParent("n2")), other_layers_arrive_until=MUCH_LATER)
    assert keeps_refusing.run() == WAIT_GIVEN_UP
    assert keeps_refusing.now == pytest.approx(settings.SHORT_WAIT_TIMEOUT_S, abs=1)

    refuses_once = FakeFetch(advice=chain([UseParent("n2")], repeat(AskAgain())), other_layers_arrive_until=MUCH_LATER)
    assert refuses_once.run() == WAIT_GIVEN_UP
    assert refuses_once.now > MUCH_LATER
