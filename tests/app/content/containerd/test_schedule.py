"""Tests for the times of listings."""

import gevent
import pytest

from app.content.containerd.schedule import ListingSchedule
from tests.contracts.content_store import TIMEOUT_S


def test_a_failed_listing_is_not_one_of_the_two(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a connection, two listings succeed soon, even if the first tries fail. No third one follows."""
    monkeypatch.setattr("app.content.containerd.schedule._RETRY_DELAY_S", 0.0)
    monkeypatch.setattr("app.content.containerd.schedule._SECOND_LISTING_DELAY_S", 0.0)
    schedule = ListingSchedule()
    schedule.is_connected = True
    schedule.is_root_watched = True
    schedule.request_two_listings()

    failure, success = schedule.record_failure, schedule.record_success
    for record_result in (failure, failure, success, failure, success):
        with gevent.Timeout(TIMEOUT_S, AssertionError("no listing is due")):
            schedule.wait_and_begin()
        record_result()

    with pytest.raises(TimeoutError), gevent.Timeout(0.01, TimeoutError):
        schedule.wait_and_begin()
