"""Tests for the question "can the registry deliver this image?", which a node asks before it gives up on slow peers.

If its peers are too slow, a node sends containerd to the registry. But at a dead registry the pull would fail, although
the slow peers have the image. So the node first asks `check_delivery`, which goes by two kinds of evidence:

- A registry check asks for the image's manifest. It has no pull secret, so a healthy private registry responds with 401
  or 404.
- `resolved_at` is when the registry resolved this pull's tag to a digest. That request had the pull secret.

`check_delivery` never blocks. Its first call starts the check in the background, and False may then mean "not known
yet". The check ends at the next `gevent.idle()`, with the result that the test has put into `upstream.result`.
"""

from collections.abc import Iterator
from math import inf

import gevent
import pytest

from app.deadline.delivery import DeliveryChecks, unknown_manifest_in
from app.oci.key import Digest, Key, parse_image_name
from app.outages.health import ATTEMPT_TTL_S, CHECK_INTERVAL_S
from app.outages.result import CheckReport, CheckResult
from lab.fakes.upstream import FakeUpstream
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_401,
    GOT_404,
    GOT_429,
    GOT_DIGEST,
    GOT_UNCLEAR_ERROR,
    NO_RESULT,
)

TAG = parse_image_name("a.test/app:v1")
MANIFEST = Key("a.test", "app", Digest.of(b"manifest"))
#: The `resolved_at` of a pull whose tag the registry has not resolved.
NEVER = -inf
#: While the check is still running, a tag that was resolved less than this long ago is enough for a yes.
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


def _ask_after_check(delivery: DeliveryChecks, *, resolved_at: float, manifest: Key = MANIFEST) -> bool:
    """Start a check, let it end, and return the answer that the pull gets then."""
    delivery.check_delivery(manifest, resolved_at)
    gevent.idle()
    return delivery.check_delivery(manifest, resolved_at)


# -- The pull's own check and its own tag decide. --

#: If another pull's failure counted, one pod with a typo in its tag would keep all pulls with their slow peers.
with_and_without_failed_pull = pytest.mark.parametrize(
    "has_other_pull_failed", [False, True], ids=["only pull", "another pull has failed"]
)
with_and_without_resolved_tag = pytest.mark.parametrize(
    "is_tag_resolved", [False, True], ids=["tag not resolved", "tag resolved"]
)
#: An expired certificate, a 5xx, no connection, and no response.
FAILURES = [result for result in CheckResult if result.is_failure]


def _begin_pull(upstream: FakeUpstream, *, is_tag_resolved: bool, has_other_pull_failed: bool) -> float:
    """Let a pull run until its tag alone is no longer enough for a yes. Return its `resolved_at`."""
    resolved_at = upstream.clock() if is_tag_resolved else NEVER
    upstream.clock.now += FRESH_TAG_S
    if has_other_pull_failed:
        upstream.result = GOT_5XX
        upstream.registries.check_unresolved_pull(TAG, upstream.clock())
    return resolved_at


@with_and_without_failed_pull
@with_and_without_resolved_tag
@pytest.mark.parametrize("result", CheckResult)
def test_the_answer_is_no_until_the_only_check_has_ended(
    upstream: FakeUpstream,
    delivery: DeliveryChecks,
    result: CheckResult,
    is_tag_resolved: bool,
    has_other_pull_failed: bool,
) -> None:
    resolved_at = _begin_pull(upstream, is_tag_resolved=is_tag_resolved, has_other_pull_failed=has_other_pull_failed)
    upstream.result = result

    assert not delivery.check_delivery(MANIFEST, resolved_at)  # starts the check
    assert not delivery.check_delivery(MANIFEST, resolved_at)  # finds it running
    gevent.idle()
    delivery.check_delivery(MANIFEST, resolved_at)  # finds its result

    assert upstream.checked.count(MANIFEST) == 1


@with_and_without_failed_pull
def test_a_registry_that_has_the_manifest_can_deliver(
    upstream: FakeUpstream, delivery: DeliveryChecks, has_other_pull_failed: bool
) -> None:
    resolved_at = _begin_pull(upstream, is_tag_resolved=False, has_other_pull_failed=has_other_pull_failed)
    upstream.result = GOT_DIGEST

    assert _ask_after_check(delivery, resolved_at=resolved_at) is True


@with_and_without_failed_pull
@with_and_without_resolved_tag
@pytest.mark.parametrize("result", [GOT_401, GOT_UNCLEAR_ERROR])
def test_a_registry_that_may_only_want_a_secret_is_assumed_to_deliver(
    upstream: FakeUpstream,
    delivery: DeliveryChecks,
    result: CheckResult,
    is_tag_resolved: bool,
    has_other_pull_failed: bool,
) -> None:
    """A private registry turns every check away. If that meant no, its pulls could never leave their slow peers."""
    resolved_at = _begin_pull(upstream, is_tag_resolved=is_tag_resolved, has_other_pull_failed=has_other_pull_failed)
    upstream.result = result

    assert _ask_after_check(delivery, resolved_at=resolved_at) is True


@with_and_without_failed_pull
@with_and_without_resolved_tag
@pytest.mark.parametrize("result", [GOT_404, NO_RESULT])
def test_after_an_inconclusive_check_the_resolved_tag_decides(
    upstream: FakeUpstream,
    delivery: DeliveryChecks,
    result: CheckResult,
    is_tag_resolved: bool,
    has_other_pull_failed: bool,
) -> None:
    """A 404 may mean that the image is gone, but some registries also hide private repositories behind a 404."""
    resolved_at = _begin_pull(upstream, is_tag_resolved=is_tag_resolved, has_other_pull_failed=has_other_pull_failed)
    upstream.result = result

    assert _ask_after_check(delivery, resolved_at=resolved_at) is is_tag_resolved


@with_and_without_failed_pull
@pytest.mark.parametrize("result", [GOT_429, CheckResult.UNTRUSTED, *FAILURES])
def test_a_failed_check_outweighs_a_resolved_tag(
    upstream: FakeUpstream, delivery: DeliveryChecks, result: CheckResult, has_other_pull_failed: bool
) -> None:
    """No pull secret would help against these errors."""
    resolved_at = _begin_pull(upstream, is_tag_resolved=True, has_other_pull_failed=has_other_pull_failed)
    upstream.result = result

    assert _ask_after_check(delivery, resolved_at=resolved_at) is False


# -- Sometimes the check of the manifest is misleading, impossible, or not over yet. --


def test_a_registry_known_to_fail_requests_with_a_secret_cannot_deliver(
    upstream: FakeUpstream, delivery: DeliveryChecks
) -> None:
    """The check has no pull secret, and gets the usual 401. But requests with a secret are known to get a 5xx."""
    upstream.result = GOT_401
    upstream.registries.record_login_outage(TAG, CheckReport(GOT_5XX), upstream.clock())

    assert not _ask_after_check(delivery, resolved_at=NEVER)


@pytest.mark.parametrize(
    ("result", "can_deliver"),
    [pytest.param(GOT_404, True, id="404"), pytest.param(CheckResult.UNREACHABLE, False, id="no connection")],
)
def test_a_404_for_an_invented_manifest_shows_a_healthy_registry(
    upstream: FakeUpstream, delivery: DeliveryChecks, result: CheckResult, can_deliver: bool
) -> None:
    """After a restart, the node may see the request for a layer without knowing the layer's manifest.

    Only manifests can be checked, so the node invents one, and a 404 is the best response that it can get.
    """
    upstream.result = result
    invented_manifest = unknown_manifest_in(Key("a.test", "app", Digest.of(b"layer")))

    assert _ask_after_check(delivery, manifest=invented_manifest, resolved_at=NEVER) is can_deliver


@pytest.mark.parametrize("own_tag_age_s", [inf, ATTEMPT_TTL_S], ids=["never resolved", "resolved minutes ago"])
def test_after_a_check_without_a_result_an_old_tag_is_not_enough(
    upstream: FakeUpstream, delivery: DeliveryChecks, own_tag_age_s: float
) -> None:
    """The pull's own tag then decides, but only for `ATTEMPT_TTL_S` (6 minutes) after the registry has resolved it."""
    upstream.result = NO_RESULT
    upstream.registries.record_pull(TAG, upstream.clock())  # another pull has just worked, which must not count
    resolved_at = upstream.clock() - own_tag_age_s

    assert not delivery.check_delivery(MANIFEST, resolved_at)
    gevent.idle()
    assert not delivery.check_delivery(MANIFEST, resolved_at)


def test_a_freshly_resolved_tag_is_enough_until_a_check_fails(upstream: FakeUpstream, delivery: DeliveryChecks) -> None:
    """A distant registry takes a second to check, and a small pull can't afford to wait for that."""
    upstream.result = GOT_5XX
    resolved_at = upstream.clock()

    # The check is running. The tag counts, but only for the pull that has resolved it.
    assert delivery.check_delivery(MANIFEST, resolved_at)
    assert not delivery.check_delivery(MANIFEST, resolved_at=NEVER)

    # The check fails.
    gevent.idle()
    assert not delivery.check_delivery(MANIFEST, resolved_at)

    # The next check is running. The tag is still younger than `FRESH_TAG_S`, but the failure is more recent.
    assert CHECK_INTERVAL_S < FRESH_TAG_S
    upstream.clock.now += CHECK_INTERVAL_S
    assert not delivery.check_delivery(MANIFEST, resolved_at)
