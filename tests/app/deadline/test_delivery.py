"""A pull leaves its peers only for a registry that can deliver."""

from collections.abc import Iterator
from math import inf

import gevent
import pytest

from app.deadline.delivery import DeliveryChecks, unknown_manifest_in
from app.oci.key import Digest, Key, parse_image_name
from app.upstream.health import ATTEMPT_TTL_S, CHECK_INTERVAL_S
from app.upstream.result import CheckReport, CheckResult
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


@pytest.mark.parametrize("has_another_pull_failed", [False, True])
@pytest.mark.parametrize(
    ("result", "is_tag_resolved", "can_deliver"),
    [
        (CheckResult.WORKS, False, True),
        (CheckResult.DENIES, False, True),
        (CheckResult.DENIES, True, True),
        (CheckResult.ERRS, False, True),
        (CheckResult.LACKS, False, False),
        (CheckResult.LACKS, True, True),
        (CheckResult.UNKNOWN, False, False),
        (CheckResult.UNKNOWN, True, True),
        (CheckResult.LIMITS, True, False),
        (CheckResult.UNTRUSTED, True, False),
        *((result, True, False) for result in CheckResult if result.is_failure),
    ],
)
def test_can_deliver(
    upstream: FakeUpstream,
    delivery: DeliveryChecks,
    result: CheckResult,
    is_tag_resolved: bool,
    can_deliver: bool,
    has_another_pull_failed: bool,
) -> None:
    """A pull falls back only after one check of its manifest. If that can't tell, the pull's own tag decides."""
    resolved_at = upstream.clock() if is_tag_resolved else -inf
    upstream.clock.now += 5  # the digest no longer stands in for a running check
    if has_another_pull_failed:
        upstream.result = CheckResult.FAILS
        upstream.registries.check_unresolved_pull(TAG, upstream.clock())
    upstream.result = result

    assert [delivery.check_delivery(MANIFEST, resolved_at) for _ in range(2)] == [False, False]
    gevent.idle()

    assert delivery.check_delivery(MANIFEST, resolved_at) is can_deliver
    assert upstream.checked.count(MANIFEST) == 1


def test_an_outage_behind_the_login_keeps_a_pull_with_its_peers(
    upstream: FakeUpstream, delivery: DeliveryChecks
) -> None:
    """The pull's own check has no secret, and so can't see that outage."""
    upstream.result = CheckResult.DENIES
    upstream.registries.record_login_outage(TAG, CheckReport(CheckResult.FAILS), upstream.clock())

    delivery.check_delivery(MANIFEST, resolved_at=-inf)
    gevent.idle()

    assert not delivery.check_delivery(MANIFEST, resolved_at=-inf)


@pytest.mark.parametrize(("result", "can_deliver"), [(CheckResult.LACKS, True), (CheckResult.UNREACHABLE, False)])
def test_a_blob_without_a_manifest(
    upstream: FakeUpstream, delivery: DeliveryChecks, result: CheckResult, can_deliver: bool
) -> None:
    """The check asks for a manifest that does not exist, so a 404 is the response of a healthy registry."""
    upstream.result = result
    name = unknown_manifest_in(Key("a.test", "app", Digest.of(b"layer")))

    delivery.check_delivery(name, resolved_at=-inf)
    gevent.idle()

    assert delivery.check_delivery(name, resolved_at=-inf) is can_deliver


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
