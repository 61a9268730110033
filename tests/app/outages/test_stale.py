"""Tests for `StaleAttempts`, by which only the retry of a declined pull can get a stale tag from the cluster."""

import pytest

from app.oci.key import Key, parse_image_name
from app.outages.stale import StaleAttempts

TAG = parse_image_name("a.test/app:v1")
OTHER_TAG = parse_image_name("a.test/app:v2")
TTL_S = 100


@pytest.mark.parametrize(
    ("tag", "secret_id", "now", "oldest_at"),
    [
        pytest.param(TAG, "a", 10, 0, id="its retry"),
        pytest.param(TAG, None, 10, 0, id="any secret"),
        pytest.param(TAG, "b", 10, 10, id="another secret"),
        pytest.param(OTHER_TAG, "a", 10, 10, id="another tag"),
        pytest.param(TAG, "a", TTL_S, TTL_S, id="too late"),
    ],
)
def test_an_attempt_counts_only_for_its_tag_and_secret_and_for_a_limited_time(
    tag: Key, secret_id: str | None, now: float, oldest_at: float
) -> None:
    attempts = StaleAttempts(max_attempts=8, ttl_s=TTL_S)

    attempts.record(TAG, "a", now=0)

    assert attempts.oldest_at(tag, secret_id, now) == oldest_at


def test_a_digest_for_a_tag_ends_only_the_attempts_of_that_tag() -> None:
    attempts = StaleAttempts(max_attempts=8, ttl_s=TTL_S)
    for tag in TAG, OTHER_TAG:
        attempts.record(tag, "a", now=0)

    attempts.forget(TAG)

    assert attempts.oldest_at(TAG, "a", now=10) == 10
    assert attempts.oldest_at(OTHER_TAG, "a", now=10) == 0
