"""A pull leaves its peers only for a registry that can deliver."""

from collections.abc import Iterator
from math import inf

import gevent
import pytest

from app.deadline.delivery import DeliveryChecks
from app.oci.key import Digest, Key, parse_image_name
from app.upstream.health import ATTEMPT_TTL_S, CHECK_INTERVAL_S
from app.upstream.result import CheckResult
from lab.fakes.upstream import FakeUpstream

TAG = parse_image_name("a.test/app:v1")
DIGEST = Digest.of(b"manifest")
MANIFEST = Key("a.test", "app", DIGEST)


@pytest.fixture
def upstream() -> Iterator[FakeUpstream]:
    upstream = FakeUpstream()
    yield upstream
    upstream.stop()


@pytest.fixture
def delivery(upstream: FakeUpstream) -> Iterator[DeliveryChecks]:
    delivery = DeliveryChecks(upstream.registries, upstream.clock)
    yield delivery
    delivery.stop()


@pytest.mark.parametrize(
    ("result", "last_pull", "can_deliver"),
    [
        (CheckResult.WORKS, None, True),
        *((result, True, False) for result in CheckResult if result.rules_out_fallback),
        (CheckResult.DENIES, None, True),
        (CheckResult.DENIES, True, True),
        (CheckResult.DENIES, False, False),
        (CheckResult.UNKNOWN, None, False),
        (CheckResult.UNKNOWN, True, True),
        (CheckResult.UNKNOWN, False, False),
    ],
)
def test_can_deliver(
    upstream: FakeUpstream, delivery: DeliveryChecks, result: CheckResult, last_pull: bool | None, can_deliver: bool
) -> None:
    """A pull falls back only after one check of its manifest. If that can't tell, the pull's own tag decides."""
    upstream.result = result
    resolved_at = upstream.clock() if last_pull else -inf
    if last_pull is False:
        upstream.registries.check_unresolved_pull(TAG, upstream.clock())
    upstream.clock.now += 5  # the digest no longer stands in for a running check
    assert [delivery.check_delivery(MANIFEST, resolved_at) for _ in range(2)] == [False, False]
    gevent.idle()
    assert delivery.check_delivery(MANIFEST, resolved_at) is can_deliver
    assert upstream.checked.count(MANIFEST) == 1


@pytest.mark.parametrize("is_own", [False, True])
def test_an_earlier_digest_does_not_show_that_the_registry_is_up(
    upstream: FakeUpstream, delivery: DeliveryChecks, is_own: bool
) -> None:
    """If checks can't tell, as during an upgrade, only the pull's own digest counts, and only for some minutes."""
    upstream.result = CheckResult.UNKNOWN
    upstream.registries.record_pull(TAG, upstream.clock())
    resolved_at = upstream.clock() - ATTEMPT_TTL_S if is_own else -inf
    assert not delivery.check_delivery(MANIFEST, resolved_at)
    gevent.idle()
    assert not delivery.check_delivery(MANIFEST, resolved_at)


def test_a_tag_that_was_just_resolved_counts_until_the_check_ends(
    upstream: FakeUpstream, delivery: DeliveryChecks
) -> None:
    """That holds only for the tag's own pull, and not again after a check has failed."""
    upstream.result = CheckResult.FAILS
    resolved_at = upstream.clock()
    assert delivery.check_delivery(MANIFEST, resolved_at)
    assert not delivery.check_delivery(MANIFEST, -inf)
    gevent.idle()
    assert not delivery.check_delivery(MANIFEST, resolved_at)
    upstream.clock.now += CHECK_INTERVAL_S
    assert not delivery.check_delivery(MANIFEST, resolved_at)
