"""The states of the deadline."""

from itertools import product

import pytest

from app.deadline.states import Deadline, DeadlineEvent, DeadlineState


def after(*events: DeadlineEvent) -> Deadline:
    deadline = Deadline()
    for event in events:
        deadline.apply(event)
    return deadline


@pytest.mark.parametrize("event", [DeadlineEvent.NOTHING_DELIVERED, DeadlineEvent.OTHER_CLIENT])
def test_a_pull_that_would_fail_never_falls_back(event: DeadlineEvent) -> None:
    """If the registry refuses a pull, or its client can't go there, no other events make the deadline expire."""
    for before, *later in product(DeadlineEvent, repeat=3):
        assert after(before, event, *later).state is not DeadlineState.EXPIRED


def test_a_broken_connection_keeps_the_deadline() -> None:
    """A pull that returns from the registry can fall back again."""
    late = DeadlineEvent.FALLBACK_DUE
    assert after(late, late, DeadlineEvent.CONNECTION_BROKE).state is DeadlineState.RUNNING
    assert after(late, late, DeadlineEvent.CONNECTION_BROKE, late).state is DeadlineState.EXPIRED
