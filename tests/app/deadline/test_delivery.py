"""Tests that a late pull leaves its peers only for a registry that can deliver.

`check_delivery` never blocks. Its first call starts a *check* of the manifest in the background, which has no pull
secret, and a later call has the result. `gevent.idle()` lets the check end. If the result says too little, it counts
whether the registry has resolved the tag of this same pull, and when: that time is `resolved_at`.
"""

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
MANIFEST = Key("a.test", "app", Digest.of(b"manifest"))
NEVER = -inf
#: For this long, a resolved tag stands in for a check that is still running.
FRESH_TAG_S = 5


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
        pytest.param(CheckResult.WORKS, False, True, id="a digest"),
        # Such a response says nothing about the content, and no pull could fall back to a private registry otherwise.
        pytest.param(CheckResult.DENIES, False, True, id="401"),
        pytest.param(CheckResult.DENIES, True, True, id="401, tag resolved"),
        pytest.param(CheckResult.ERRS, False, True, id="an unknown error"),
        # Some registries hide private repositories behind a 404.
        pytest.param(CheckResult.LACKS, False, False, id="404"),
        pytest.param(CheckResult.LACKS, True, True, id="404, tag resolved"),
        pytest.param(CheckResult.UNKNOWN, False, False, id="no result"),
        pytest.param(CheckResult.UNKNOWN, True, True, id="no result, tag resolved"),
        pytest.param(CheckResult.LIMITS, True, False, id="429"),
        pytest.param(CheckResult.UNTRUSTED, True, False, id="an untrusted certificate"),
        *(pytest.param(result, True, False, id=result.name) for result in CheckResult if result.is_failure),
    ],
)
def test_one_check_and_the_own_tag_decide_whatever_has_happened_to_other_pulls(
    upstream: FakeUpstream,
    delivery: DeliveryChecks,
    result: CheckResult,
    is_tag_resolved: bool,
    can_deliver: bool,
    has_another_pull_failed: bool,
) -> None:
    resolved_at = upstream.clock() if is_tag_resolved else NEVER
    upstream.clock.now += FRESH_TAG_S
    if has_another_pull_failed:
        upstream.result = CheckResult.FAILS
        upstream.registries.check_unresolved_pull(TAG, upstream.clock())
    upstream.result = result

    assert not delivery.check_delivery(MANIFEST, resolved_at)  # starts the check
    assert not delivery.check_delivery(MANIFEST, resolved_at)  # must not start another
    gevent.idle()

    assert delivery.check_delivery(MANIFEST, resolved_at) is can_deliver
    assert upstream.checked.count(MANIFEST) == 1


def test_an_outage_behind_the_login_keeps_a_pull_with_its_peers(
    upstream: FakeUpstream, delivery: DeliveryChecks
) -> None:
    """The registry fails only requests that have a pull secret, so the pull's own check gets the usual 401."""
    upstream.result = CheckResult.DENIES
    upstream.registries.record_login_outage(TAG, CheckReport(CheckResult.FAILS), upstream.clock())

    delivery.check_delivery(MANIFEST, resolved_at=NEVER)
    gevent.idle()

    assert not delivery.check_delivery(MANIFEST, resolved_at=NEVER)


@pytest.mark.parametrize(("result", "can_deliver"), [(CheckResult.LACKS, True), (CheckResult.UNREACHABLE, False)])
def test_for_a_blob_whose_manifest_is_unknown_a_404_shows_a_healthy_registry(
    upstream: FakeUpstream, delivery: DeliveryChecks, result: CheckResult, can_deliver: bool
) -> None:
    """containerd can check only manifests, so the check asks for one that does not exist."""
    upstream.result = result
    stand_in = unknown_manifest_in(Key("a.test", "app", Digest.of(b"layer")))

    delivery.check_delivery(stand_in, resolved_at=NEVER)
    gevent.idle()

    assert delivery.check_delivery(stand_in, resolved_at=NEVER) is can_deliver


@pytest.mark.parametrize("own_tag_age_s", [inf, ATTEMPT_TTL_S], ids=["never resolved", "resolved minutes ago"])
def test_without_a_result_neither_another_pull_nor_an_old_tag_shows_that_the_registry_is_up(
    upstream: FakeUpstream, delivery: DeliveryChecks, own_tag_age_s: float
) -> None:
    """Checks have no result during an upgrade, for example."""
    upstream.result = CheckResult.UNKNOWN
    upstream.registries.record_pull(TAG, upstream.clock())  # another pull works
    resolved_at = upstream.clock() - own_tag_age_s

    assert not delivery.check_delivery(MANIFEST, resolved_at)
    gevent.idle()
    assert not delivery.check_delivery(MANIFEST, resolved_at)


def test_a_tag_that_was_just_resolved_counts_for_its_own_pull_until_a_check_fails(
    upstream: FakeUpstream, delivery: DeliveryChecks
) -> None:
    upstream.result = CheckResult.FAILS
    resolved_at = upstream.clock()

    assert delivery.check_delivery(MANIFEST, resolved_at)
    assert not delivery.check_delivery(MANIFEST, resolved_at=NEVER)  # another pull

    gevent.idle()
    assert not delivery.check_delivery(MANIFEST, resolved_at)

    upstream.clock.now += CHECK_INTERVAL_S  # the next check starts, and the tag does not stand in for it
    assert not delivery.check_delivery(MANIFEST, resolved_at)
