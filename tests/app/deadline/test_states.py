"""Tests for the states of a pull's deadline, which say where containerd gets the layers.

While the deadline is `RUNNING`, they come from other nodes. If those are too slow, the event `FALLBACK_DUE` makes the
deadline `EXPIRED`, and containerd is sent to the registry.
"""

from itertools import product

import pytest

from app.deadline.states import Deadline, DeadlineEvent, DeadlineState


def _state_after(*events: DeadlineEvent) -> DeadlineState:
    deadline = Deadline()
    for event in events:
        deadline.apply(event)
    return deadline.state


@pytest.mark.parametrize("event", [DeadlineEvent.NOTHING_DELIVERED, DeadlineEvent.OTHER_CLIENT])
def test_the_deadline_never_expires_once_the_registry_is_known_to_be_useless(event: DeadlineEvent) -> None:
    """The registry has sent nothing, or the client is not containerd and might not go on to the registry.

    No event before that, and no two events after it, may make a difference.
    """
    for earlier_event, *later_events in product(DeadlineEvent, repeat=3):
        assert _state_after(earlier_event, event, *later_events) is not DeadlineState.EXPIRED


def test_a_deadline_can_expire_again_after_a_broken_connection_to_the_registry() -> None:
    at_the_registry = [DeadlineEvent.FALLBACK_DUE, DeadlineEvent.FALLBACK_DUE]  # the event repeats while a pull is late
    back_at_the_peers = [*at_the_registry, DeadlineEvent.CONNECTION_BROKE]

    assert _state_after(*back_at_the_peers) is DeadlineState.RUNNING
    assert _state_after(*back_at_the_peers, DeadlineEvent.FALLBACK_DUE) is DeadlineState.EXPIRED
