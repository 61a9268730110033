"""Tests for `ListingSchedule`, which decides when the store next lists all of containerd's images and blobs.

After a new connection it asks for two listings, since containerd's events begin only a moment after the subscription.
"""

import gevent
import pytest

from app.content.containerd.schedule import ListingSchedule
from tests.contracts.content_store import TIMEOUT_S


def test_failed_listings_are_repeated_until_exactly_two_have_succeeded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.content.containerd.schedule._RETRY_DELAY_S", 0.0)
    monkeypatch.setattr("app.content.containerd.schedule._SECOND_LISTING_DELAY_S", 0.0)
    schedule = ListingSchedule()
    schedule.is_connected = True
    schedule.is_root_watched = True
    schedule.request_two_listings()

    failure = schedule.record_failure
    success = schedule.record_success
    for record_result in (failure, failure, success, failure, success):
        with gevent.Timeout(TIMEOUT_S, AssertionError("no listing is due")):
            schedule.wait_and_begin()
        record_result()

    # No further listing is due.
    with pytest.raises(TimeoutError), gevent.Timeout(0.01, TimeoutError):
        schedule.wait_and_begin()
