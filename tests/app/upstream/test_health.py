"""When failures are an outage."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.oci.key import Digest, Key, parse_image_name
from app.upstream.health import ANSWER_TIMEOUT_S, CHECK_TIMEOUT_S, FAILURE_TTL_S, MIN_OUTAGE_S, RegistryHealth
from app.upstream.result import CheckResult

TAG, OTHER = map(parse_image_name, ("a.test/app:v1", "a.test/other:v1"))
DIGEST = Digest.of(b"manifest")
MANIFEST = Key("a.test", "app", DIGEST)
FAILS, SILENT = CheckResult.FAILS, CheckResult.SILENT


def failing(*times: float, key: Key = TAG) -> RegistryHealth:
    """Return a registry whose pull at 0 got no digest, and whose checks failed at these times."""
    health = RegistryHealth()
    health.failed_at = 0.0
    for at in times:
        health.checked(key, FAILS, at, at)
    return health


@pytest.mark.parametrize(
    ("times", "is_down"),
    [
        ([5], False),
        ([5, 7, 9, 11, 13], False),
        ([5, 7, 9, 11, 13, 15], True),
        ([5, 15], False),
        ([5, 7, 9, 200], False),
    ],
)
def test_failures_must_last(times: list[float], is_down: bool) -> None:
    """An outage needs failures over ten seconds. Single ones with a long pause between them are none."""
    health = failing(*times)
    assert [health.is_down(key, times[-1]) for key in (TAG, OTHER, None)] == [is_down] * 3


@given(st.lists(st.tuples(st.floats(0, 30), st.sampled_from([TAG, OTHER]), st.sampled_from(CheckResult)), max_size=40))
def test_no_outage_soon_after_a_verdict(checks: list[tuple[float, Key, CheckResult]]) -> None:
    """Whatever the checks say, a tag is never down within ten seconds of a verdict on it."""
    health, now, verdict_at = failing(), 0.0, 0.0
    for pause_s, key, result in checks:
        began_at = now + pause_s
        now = began_at + (CHECK_TIMEOUT_S if result is SILENT else 0.0)
        health.checked(key, result, began_at, now)
        if key == TAG and not result.is_failure and result is not CheckResult.UNKNOWN:
            verdict_at = now
        assert not health.is_down(TAG, now) or now - verdict_at >= MIN_OUTAGE_S - 1e-6


def test_one_slow_error() -> None:
    """An error that takes long to arrive is still a single error. Silence counts for its time."""
    for result in (FAILS, SILENT):
        health = failing()
        health.checked(TAG, result, 5.0, 5.0 + CHECK_TIMEOUT_S)
        assert health.is_down(TAG, 5.0 + CHECK_TIMEOUT_S) is (result is SILENT)
        assert health.check_timeout_s(TAG, 5.0 + CHECK_TIMEOUT_S) == (
            ANSWER_TIMEOUT_S if result is SILENT else CHECK_TIMEOUT_S
        )


def test_a_check_that_says_nothing() -> None:
    """A check that did not reach the registry neither ends nor proves an outage."""
    health = failing(*range(5, 16, 2))
    health.checked(TAG, CheckResult.UNKNOWN, 16, 16)
    assert health.is_down(TAG, 16)
    health = failing(5)
    for at in range(6, 30):
        health.checked(TAG, CheckResult.UNKNOWN, at, at)
    assert not health.is_down(TAG, 30)


def test_a_broken_repository() -> None:
    """If other tags get a verdict, the outage is only one of the tag that fails."""
    health = failing(*range(5, 16, 2))
    health.checked(OTHER, CheckResult.DENIES, 16, 16)
    assert [health.is_down(key, 16) for key in (TAG, OTHER, None)] == [True, False, False]
    assert [health.is_suspect(key, 16) for key in (TAG, OTHER)] == [True, False]


def test_a_pull_ends_the_outage() -> None:
    """A digest for a real pull ends the outage, and a check that began before it can't bring it back."""
    health = failing(*range(5, 16, 2), key=OTHER)
    health.pulled(TAG, 17)
    health.checked(OTHER, SILENT, 16, 31)
    assert not health.is_down(TAG, 31)


def test_a_failed_pull_is_needed() -> None:
    """Failing checks alone make no tag suspect, and a failed pull counts only for some minutes."""
    health = RegistryHealth()
    for at in range(0, 20, 2):
        health.checked(MANIFEST, FAILS, at, at)
    assert health.is_down(MANIFEST, 20)
    assert not health.is_suspect(TAG, 20)
    health = failing(*range(5, 400, 2))
    assert health.is_suspect(TAG, FAILURE_TTL_S - 1)
    assert not health.is_suspect(TAG, FAILURE_TTL_S + 1)


def test_a_long_download_does_not_end_the_outage() -> None:
    """Its digest is older than the failed pull."""
    health = failing(*range(5, 16, 2))
    health.pulled(OTHER, -1)
    assert health.is_down(TAG, 16)


def test_a_slow_pull_has_not_failed() -> None:
    """If the digest arrives late, the pull no longer counts as failed."""
    health = failing()
    health.checked(TAG, SILENT, 5, 20)
    assert health.hangs(TAG, 20)
    health.pulled(TAG, 0.0)
    assert not health.is_down(TAG, 21)
    health.checked(TAG, SILENT, 21, 36)
    assert not health.is_suspect(TAG, 36)


def test_only_a_slow_outage_hangs() -> None:
    """A registry that fails at once keeps no pull waiting, so pulls are still redirected to it."""
    health = failing(*range(5, 16, 2))
    assert (health.is_down(TAG, 16), health.hangs(TAG, 16)) == (True, False)
