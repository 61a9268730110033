"""Tests for the question "can the registry deliver this image?", which a node asks before it gives up on slow peers.

A node normally gets an image from other nodes, its *peers*. If they are too slow, it sends containerd to the registry
instead. But at a dead registry the pull would fail, although the slow peers have the image. So the node first asks
`check_delivery`, which goes by two kinds of evidence:

- A *check* is a request to the registry for the image's manifest. It has no pull secret, so a healthy private registry
  responds with 401 or 404.
- `resolved_at` is when the registry resolved this pull's tag to a digest. That request had the pull secret.

`check_delivery` never blocks. Its first call starts the check in the background, and False may then mean "not known
yet". The fixture `upstream` is a fake registry with a fake clock. Each check there ends at the next `gevent.idle()`,
with the result that the test has put into `upstream.result`.
"""

from collections.abc import Callable, Iterator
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


# -- The pull's own check and its own tag decide. The failure of another pull must not count, or one pod with a typo in
# its tag would keep all pulls of its node with their slow peers. So each of these tests runs with and without one. --


@pytest.fixture(params=[False, True], ids=["only pull", "another pull has failed"])
def answer_after_check(
    request: pytest.FixtureRequest, upstream: FakeUpstream, delivery: DeliveryChecks
) -> Callable[..., bool]:
    """A function that lets one check end with the given result, and returns what `check_delivery` says then."""
    has_another_pull_failed = request.param

    def answer(result: CheckResult, *, is_tag_resolved: bool) -> bool:
        resolved_at = upstream.clock() if is_tag_resolved else NEVER
        upstream.clock.now += FRESH_TAG_S  # so the tag alone is no longer enough
        if has_another_pull_failed:
            upstream.result = CheckResult.FAILS
            upstream.registries.check_unresolved_pull(TAG, upstream.clock())
        upstream.result = result

        # Nothing is known while the check runs, and the second call must not start another check.
        assert not delivery.check_delivery(MANIFEST, resolved_at)
        assert not delivery.check_delivery(MANIFEST, resolved_at)
        gevent.idle()

        can_deliver = delivery.check_delivery(MANIFEST, resolved_at)
        assert upstream.checked.count(MANIFEST) == 1
        return can_deliver

    return answer


def test_a_registry_that_has_the_manifest_can_deliver(answer_after_check: Callable[..., bool]) -> None:
    assert answer_after_check(CheckResult.WORKS, is_tag_resolved=False) is True


@pytest.mark.parametrize(
    ("result", "is_tag_resolved"),
    [
        pytest.param(CheckResult.DENIES, False, id="401"),
        pytest.param(CheckResult.DENIES, True, id="401, tag resolved"),
        pytest.param(CheckResult.ERRS, False, id="an error that we don't understand"),
    ],
)
def test_a_registry_that_turns_the_check_away_is_assumed_to_deliver(
    answer_after_check: Callable[..., bool], result: CheckResult, is_tag_resolved: bool
) -> None:
    """A private registry turns every check away. If that meant no, a pull could never leave its peers for one."""
    assert answer_after_check(result, is_tag_resolved=is_tag_resolved) is True


@pytest.mark.parametrize("is_tag_resolved", [False, True], ids=["tag not resolved", "tag resolved"])
@pytest.mark.parametrize("result", [CheckResult.LACKS, CheckResult.UNKNOWN], ids=["404", "no result"])
def test_after_an_inconclusive_check_the_resolved_tag_decides(
    answer_after_check: Callable[..., bool], result: CheckResult, is_tag_resolved: bool
) -> None:
    """A 404 may mean that the image is gone, but some registries also hide private repositories behind a 404."""
    assert answer_after_check(result, is_tag_resolved=is_tag_resolved) is is_tag_resolved


@pytest.mark.parametrize(
    "result",
    [
        pytest.param(CheckResult.LIMITS, id="429"),
        pytest.param(CheckResult.UNTRUSTED, id="an untrusted certificate"),
        # An expired certificate, a 5xx, no connection, and no response.
        *(pytest.param(result, id=result.name) for result in CheckResult if result.is_failure),
    ],
)
def test_a_failed_check_outweighs_a_resolved_tag(answer_after_check: Callable[..., bool], result: CheckResult) -> None:
    """No pull secret would help against these failures."""
    assert answer_after_check(result, is_tag_resolved=True) is False


# -- Sometimes the check of the manifest is misleading, impossible, or not over yet. --


def test_a_registry_known_to_fail_after_the_login_cannot_deliver(
    upstream: FakeUpstream, delivery: DeliveryChecks
) -> None:
    """The check has no pull secret, and gets the usual 401. But requests with a secret are known to get a 5xx."""
    upstream.result = CheckResult.DENIES
    upstream.registries.record_login_outage(TAG, CheckReport(CheckResult.FAILS), upstream.clock())

    delivery.check_delivery(MANIFEST, resolved_at=NEVER)
    gevent.idle()

    assert not delivery.check_delivery(MANIFEST, resolved_at=NEVER)


@pytest.mark.parametrize(
    ("result", "can_deliver"),
    [pytest.param(CheckResult.LACKS, True, id="404"), pytest.param(CheckResult.UNREACHABLE, False, id="no connection")],
)
def test_a_404_for_an_invented_manifest_shows_a_healthy_registry(
    upstream: FakeUpstream, delivery: DeliveryChecks, result: CheckResult, can_deliver: bool
) -> None:
    """After a restart, the node may see the request for a layer without knowing the layer's manifest.

    Only manifests can be checked, so the node invents one, and a 404 is the best response that it can get.
    """
    upstream.result = result
    invented_manifest = unknown_manifest_in(Key("a.test", "app", Digest.of(b"layer")))

    delivery.check_delivery(invented_manifest, resolved_at=NEVER)
    gevent.idle()

    assert delivery.check_delivery(invented_manifest, resolved_at=NEVER) is can_deliver


@pytest.mark.parametrize("own_tag_age_s", [inf, ATTEMPT_TTL_S], ids=["never resolved", "resolved minutes ago"])
def test_a_check_without_a_result_needs_a_recent_tag_of_the_same_pull(
    upstream: FakeUpstream, delivery: DeliveryChecks, own_tag_age_s: float
) -> None:
    """Checks have no result during an upgrade, for example. A resolved tag then counts for `ATTEMPT_TTL_S`."""
    upstream.result = CheckResult.UNKNOWN
    upstream.registries.record_pull(TAG, upstream.clock())  # another pull has just worked, which must not count
    resolved_at = upstream.clock() - own_tag_age_s

    assert not delivery.check_delivery(MANIFEST, resolved_at)
    gevent.idle()
    assert not delivery.check_delivery(MANIFEST, resolved_at)


def test_a_freshly_resolved_tag_is_enough_until_a_check_fails(upstream: FakeUpstream, delivery: DeliveryChecks) -> None:
    """A distant registry takes a second to check, and a small pull can't afford to wait for that."""
    upstream.result = CheckResult.FAILS
    resolved_at = upstream.clock()

    # The check is running. The tag counts, but only for the pull that has resolved it.
    assert delivery.check_delivery(MANIFEST, resolved_at)
    assert not delivery.check_delivery(MANIFEST, resolved_at=NEVER)

    # The check fails.
    gevent.idle()
    assert not delivery.check_delivery(MANIFEST, resolved_at)

    # The next check is running. The tag is still younger than `FRESH_TAG_S`, but the failure is more recent.
    upstream.clock.now += CHECK_INTERVAL_S
    assert not delivery.check_delivery(MANIFEST, resolved_at)
