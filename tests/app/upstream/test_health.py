"""When failures are an outage."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.oci.key import Digest, Key, parse_image_name
from app.upstream.health import ANONYMOUS, ATTEMPT_TTL_S, CHECK_TIMEOUT_S, MIN_OUTAGE_S, RegistryHealth
from app.upstream.result import CheckReport, CheckResult

TAG, OTHER = map(parse_image_name, ("a.test/app:v1", "a.test/other:v1"))
DIGEST = Digest.of(b"manifest")
MANIFEST = Key("a.test", "app", DIGEST)
FAILS, SILENT = CheckResult.FAILS, CheckResult.SILENT


def failing(*times: float, key: Key = TAG, secret_id: str = ANONYMOUS) -> RegistryHealth:
    """Return a registry whose pull at 0 got no digest, and whose checks failed at these times."""
    health = RegistryHealth()
    health.unresolved_at = 0.0
    for at in times:
        health.record_check(key, secret_id, CheckReport(FAILS), at, at)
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
    assert [health.has_outage(key, ANONYMOUS, times[-1]) for key in (TAG, OTHER, None)] == [is_down] * 3


@given(st.lists(st.tuples(st.floats(0, 30), st.sampled_from([TAG, OTHER]), st.sampled_from(CheckResult)), max_size=40))
def test_no_outage_soon_after_a_verdict(checks: list[tuple[float, Key, CheckResult]]) -> None:
    """Whatever the checks say, a tag is never down within ten seconds of a verdict on it."""
    health, now, verdict_at = failing(), 0.0, 0.0
    for pause_s, key, result in checks:
        began_at = now + pause_s
        now = began_at + (CHECK_TIMEOUT_S if result is SILENT else 0.0)
        health.record_check(key, ANONYMOUS, CheckReport(result), began_at, now)
        if key == TAG and not result.is_failure and result is not CheckResult.UNKNOWN:
            verdict_at = now
        assert not health.has_outage(TAG, ANONYMOUS, now) or now - verdict_at >= MIN_OUTAGE_S - 1e-6


def test_one_slow_error() -> None:
    """An error that takes long to arrive is still a single error. Silence counts for its time."""
    for result in (FAILS, SILENT):
        health = failing()
        health.record_check(TAG, ANONYMOUS, CheckReport(result), 5.0, 5.0 + CHECK_TIMEOUT_S)
        assert health.has_outage(TAG, ANONYMOUS, 5.0 + CHECK_TIMEOUT_S) is (result is SILENT)
        assert health.has_slow_outage(TAG, 5.0 + CHECK_TIMEOUT_S) is (result is SILENT)


def test_a_check_that_says_nothing() -> None:
    """A check that did not reach the registry neither ends nor proves an outage."""
    health = failing(*range(5, 16, 2))
    health.record_check(TAG, ANONYMOUS, CheckReport(CheckResult.UNKNOWN), 16, 16)
    assert health.has_outage(TAG, ANONYMOUS, 16)
    health = failing(5)
    for at in range(6, 30):
        health.record_check(TAG, ANONYMOUS, CheckReport(CheckResult.UNKNOWN), at, at)
    assert not health.has_outage(TAG, ANONYMOUS, 30)


def test_a_broken_repository() -> None:
    """If other tags get a verdict, the outage is only one of the tag that fails."""
    health = failing(*range(5, 16, 2))
    health.record_check(OTHER, ANONYMOUS, CheckReport(CheckResult.DENIES), 16, 16)
    assert [health.has_outage(key, ANONYMOUS, 16) for key in (TAG, OTHER, None)] == [True, False, False]
    assert [health.is_suspect(key, 16) for key in (TAG, OTHER)] == [True, False]


def test_a_pull_ends_the_outage() -> None:
    """A digest for a real pull ends the outage, and a check that began before it can't bring it back."""
    health = failing(*range(5, 16, 2), key=OTHER)
    health.record_pull(TAG, 17)
    health.record_check(OTHER, ANONYMOUS, CheckReport(SILENT), 16, 31)
    assert not health.has_outage(TAG, ANONYMOUS, 31)


def test_a_failed_pull_is_needed() -> None:
    """Failing checks alone make no tag suspect, and a failed pull counts only for some minutes."""
    health = RegistryHealth()
    for at in range(0, 20, 2):
        health.record_check(MANIFEST, ANONYMOUS, CheckReport(FAILS), at, at)
    assert health.has_outage(MANIFEST, ANONYMOUS, 20)
    assert not health.is_suspect(TAG, 20)
    health = failing(*range(5, 400, 2))
    assert health.is_suspect(TAG, ATTEMPT_TTL_S - 1)
    assert not health.is_suspect(TAG, ATTEMPT_TTL_S + 1)


def test_a_long_download_does_not_end_the_outage() -> None:
    """Its digest is older than the failed pull."""
    health = failing(*range(5, 16, 2))
    health.record_pull(OTHER, -1)
    assert health.has_outage(TAG, ANONYMOUS, 16)


def test_a_slow_pull_has_not_failed() -> None:
    """If the digest arrives late, the pull no longer counts as failed."""
    health = failing()
    health.record_check(TAG, ANONYMOUS, CheckReport(SILENT), 5, 20)
    assert health.has_slow_outage(TAG, 20)
    health.record_pull(TAG, 0.0)
    assert not health.has_outage(TAG, ANONYMOUS, 21)
    health.record_check(TAG, ANONYMOUS, CheckReport(SILENT), 21, 36)
    assert not health.is_suspect(TAG, 36)


def test_only_a_slow_outage_hangs() -> None:
    """A registry that fails at once keeps no pull waiting, so pulls are still redirected to it."""
    health = failing(*range(5, 16, 2))
    assert (health.has_outage(TAG, ANONYMOUS, 16), health.has_slow_outage(TAG, 16)) == (True, False)


def test_a_proof_counts_for_one_secret() -> None:
    """It covers the secret's other names, but neither another secret nor a pull without one."""
    health = failing(*range(5, 16, 2), secret_id="a")
    assert [health.has_outage(TAG, each, 16) for each in ("a", "b", ANONYMOUS)] == [True, False, False]
    assert health.has_outage(OTHER, "a", 16)
    assert not health.is_suspect(TAG, 16)


@pytest.mark.parametrize(("pause_s", "is_down"), [(9.9, True), (10, False)])
def test_a_proof_with_a_secret_lasts_ten_seconds(pause_s: float, is_down: bool) -> None:
    """After a longer pause, a single error is no outage."""
    health = failing(*range(5, 16, 2), 15 + pause_s, secret_id="a")
    assert health.has_outage(TAG, "a", 15 + pause_s) is is_down


@pytest.mark.parametrize(("secret_id", "is_down"), [("a", False), ("b", True), (ANONYMOUS, True)])
def test_which_refusal_ends_a_proof(secret_id: str, is_down: bool) -> None:
    """Only that of the same secret does, since a registry that fails behind its login still refuses others."""
    health = failing(*range(5, 16, 2), secret_id="a")
    health.record_check(TAG, secret_id, CheckReport(CheckResult.DENIES), 16, 16)
    assert health.has_outage(TAG, "a", 16) is is_down


def test_an_outage_behind_the_login_is_reported() -> None:
    """It shows from its proof until a pull works, or none has failed for some minutes."""
    assert failing(5, 7, secret_id="a").outage_report(7) is None
    health = failing(*range(5, 16, 2), secret_id="a")
    assert [health.outage_report(at + ATTEMPT_TTL_S) for at in (14, 15)] == [CheckReport(FAILS), None]
    health.record_pull(TAG, 16)
    assert (health.outage_report(16), health.has_outage(TAG, "a", 16)) == (None, False)


@pytest.mark.parametrize("accepts_no_connection", [False, True])
def test_a_random_name_that_hangs(accepts_no_connection: bool) -> None:
    """A cache may hang only for tags that it lacks. Other pulls skip it only if it accepts no connections."""
    health = failing()
    report = CheckReport(SILENT, is_for_random_name=True, accepts_no_connection=accepts_no_connection)
    health.record_check(TAG, ANONYMOUS, report, 0, 60)
    assert (health.has_slow_outage(TAG, 60), health.has_slow_outage(OTHER, 60)) == (True, accepts_no_connection)
