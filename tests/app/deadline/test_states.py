"""Tests for the states of a pull's deadline. A pull whose deadline is `EXPIRED` leaves its peers for the registry."""

from itertools import product

import pytest

from app.deadline.states import Deadline, DeadlineEvent, DeadlineState


def _state_after(*events: DeadlineEvent) -> DeadlineState:
    deadline = Deadline()
    for event in events:
        deadline.apply(event)
    return deadline.state


@pytest.mark.parametrize("event", [DeadlineEvent.NOTHING_DELIVERED, DeadlineEvent.OTHER_CLIENT])
def test_the_deadline_never_expires_for_a_pull_that_would_fail_at_the_registry(event: DeadlineEvent) -> None:
    """Either the registry has refused the pull, or its client can't continue there."""
    for earlier_event, *later_events in product(DeadlineEvent, repeat=3):
        assert _state_after(earlier_event, event, *later_events) is not DeadlineState.EXPIRED


def test_a_pull_whose_connection_to_the_registry_broke_can_fall_back_again() -> None:
    back_at_the_peers = [DeadlineEvent.FALLBACK_DUE, DeadlineEvent.FALLBACK_DUE, DeadlineEvent.CONNECTION_BROKE]

    assert _state_after(*back_at_the_peers) is DeadlineState.RUNNING
    assert _state_after(*back_at_the_peers, DeadlineEvent.FALLBACK_DUE) is DeadlineState.EXPIRED
