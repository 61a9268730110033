"""Tests for `RegistryHealth`, which says when the failed checks of a registry amount to an outage.

In an outage, pods get their tags from other nodes, and so perhaps an old image. A single 503 must not cause that. So
after a pull has failed, the mirror checks the registry every 2 s, and only 10 s of failures in a row are an outage. If
checks fail at 5, 7, 9, 11, 13 and 15 s, the outage begins at 15 s.

A 5xx, a timeout, a failed connection and an expired certificate are failures. Any other response, even a 401, ends the
series. A failure counts for the checked name and for the whole registry, but only for the pull secret that the check
has used.

Times are in seconds, and a failed pull begins at 0. By default, a check is for `TAG`, has no secret (`ANONYMOUS`), and
takes no time.
"""

from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.oci.key import Digest, Key, parse_image_name
from app.outages.health import ANONYMOUS, ATTEMPT_TTL_S, CHECK_TIMEOUT_S, MIN_OUTAGE_S, WHOLE_REGISTRY, RegistryHealth
from app.outages.result import CheckReport, CheckResult
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_401,
    NO_RESULT,
    TIMED_OUT,
)

TAG = parse_image_name("a.test/app:v1")
OTHER_TAG = parse_image_name("a.test/other:v1")
MANIFEST = Key("a.test", "app", Digest.of(b"manifest"))
#: A check that hangs for this long is an outage by itself.
LONG_HANG_S = 15


def _record_check(
    health: RegistryHealth,
    result: CheckResult,
    *,
    at: float,
    lasting_s: float = 0.0,
    name: Key = TAG,
    secret_id: str = ANONYMOUS,
) -> None:
    health.record_check(name, secret_id, CheckReport(result), began_at=at, now=at + lasting_s)


def _after_failed_pull(
    failed_checks_at: Iterable[float] = (), name: Key = TAG, secret_id: str = ANONYMOUS
) -> RegistryHealth:
    health = RegistryHealth()
    health.unresolved_at = 0.0  # the pull began at 0 s, and got no digest
    for at in failed_checks_at:
        _record_check(health, GOT_5XX, at=at, name=name, secret_id=secret_id)
    return health


def _with_outage_since_15_s(name: Key = TAG, secret_id: str = ANONYMOUS) -> RegistryHealth:
    return _after_failed_pull(failed_checks_at=[5, 7, 9, 11, 13, 15], name=name, secret_id=secret_id)


# -- the beginning of an outage --


@pytest.mark.parametrize(
    ("failed_checks_at", "is_outage"),
    [
        pytest.param([5], False, id="one failure"),
        pytest.param([5, 7, 9, 11, 13], False, id="for 8 s"),
        pytest.param([5, 7, 9, 11, 13, 15], True, id="for 10 s"),
        pytest.param([5, 15], False, id="two failures, 10 s apart"),
        pytest.param([5, 7, 9, 200], False, id="another failure after a long pause"),
    ],
)
def test_an_outage_needs_ten_seconds_of_failures_without_a_long_pause(
    failed_checks_at: list[float], is_outage: bool
) -> None:
    """The registry may have worked during a long pause between two checks."""
    health = _after_failed_pull(failed_checks_at)

    for name in TAG, OTHER_TAG, WHOLE_REGISTRY:
        assert health.has_outage(name, ANONYMOUS, now=failed_checks_at[-1]) is is_outage


#: The pause before a check, the checked name, and the result.
ANY_CHECK = st.tuples(st.floats(0, 30), st.sampled_from([TAG, OTHER_TAG]), st.sampled_from(CheckResult))


@given(st.lists(ANY_CHECK, max_size=40))
def test_a_tag_has_no_outage_within_ten_seconds_of_its_last_response(
    checks: list[tuple[float, Key, CheckResult]],
) -> None:
    health = _after_failed_pull()
    now = 0.0
    responded_at = 0.0
    for pause_s, name, result in checks:
        lasting_s = CHECK_TIMEOUT_S if result is TIMED_OUT else 0.0
        _record_check(health, result, at=now + pause_s, lasting_s=lasting_s, name=name)
        now = now + pause_s + lasting_s
        if name == TAG and not result.is_failure and result is not NO_RESULT:
            responded_at = now

        if health.has_outage(TAG, ANONYMOUS, now):
            assert now - responded_at >= MIN_OUTAGE_S - 1e-6  # allows for rounding


def test_checks_without_a_result_prove_no_outage() -> None:
    health = _after_failed_pull(failed_checks_at=[5])

    for at in range(6, 30):
        _record_check(health, NO_RESULT, at=at)

    assert not health.has_outage(TAG, ANONYMOUS, now=30)


# -- an outage is *slow* if its checks hang. Pulls may then skip the registry, where they would hang too --


@pytest.mark.parametrize(
    ("result", "is_outage"), [(GOT_5XX, False), (TIMED_OUT, True)], ids=["a late 503", "a timeout"]
)
def test_one_long_check_is_an_outage_only_after_a_timeout(result: CheckResult, is_outage: bool) -> None:
    """A timeout shows that the registry has failed all that time, while a late 503 shows only one moment."""
    health = _after_failed_pull()

    _record_check(health, result, at=5, lasting_s=CHECK_TIMEOUT_S)

    assert health.has_outage(TAG, ANONYMOUS, now=5 + CHECK_TIMEOUT_S) is is_outage
    assert health.has_slow_outage(TAG, now=5 + CHECK_TIMEOUT_S) is is_outage


def test_a_name_that_hangs_while_another_gets_a_response_is_no_outage_of_the_registry() -> None:
    health = _after_failed_pull()

    _record_check(health, GOT_401, at=6, name=OTHER_TAG)
    _record_check(health, TIMED_OUT, at=5, lasting_s=LONG_HANG_S)

    assert health.has_slow_outage(TAG, now=5 + LONG_HANG_S)
    assert not health.has_outage(OTHER_TAG, ANONYMOUS, now=5 + LONG_HANG_S)
    assert not health.has_slow_outage(OTHER_TAG, now=5 + LONG_HANG_S)


def test_a_hanging_real_name_counts_for_other_tags() -> None:
    health = _after_failed_pull()

    _record_check(health, TIMED_OUT, at=5, lasting_s=LONG_HANG_S)

    assert health.has_slow_outage(OTHER_TAG, now=5 + LONG_HANG_S)


def test_an_outage_of_quick_errors_is_not_slow() -> None:
    """Such a registry keeps no pull waiting, so pulls should still ask the registry first."""
    health = _with_outage_since_15_s()

    assert health.has_outage(TAG, ANONYMOUS, now=16)
    assert not health.has_slow_outage(TAG, now=16)


@pytest.mark.parametrize("accepts_no_connection", [False, True])
def test_a_hanging_random_name_counts_for_other_tags_only_without_any_connection(
    accepts_no_connection: bool,
) -> None:
    """containerd 1.x can only check a random name in place of the real one.

    A cache may hang just for names that it lacks, and still serve the other tags.
    """
    health = _after_failed_pull()
    report = CheckReport(TIMED_OUT, is_for_random_name=True, accepts_no_connection=accepts_no_connection)

    health.record_check(TAG, ANONYMOUS, report, began_at=0, now=60)

    assert health.has_slow_outage(TAG, now=60)
    assert health.has_slow_outage(OTHER_TAG, now=60) is accepts_no_connection


# -- a name is *suspect* if checks are failing, and the latest real pull has failed too --
# An outage lets a pull skip the registry only if its name is suspect.


def test_failed_checks_make_no_tag_suspect_without_a_failed_pull() -> None:
    """Checks can fail for ever where real pulls would work."""
    health = RegistryHealth()

    for at in range(0, 20, 2):
        _record_check(health, GOT_5XX, at=at, name=MANIFEST)

    assert health.has_outage(MANIFEST, ANONYMOUS, now=20)
    assert not health.is_suspect(TAG, now=20)


def test_a_failed_pull_makes_a_tag_suspect_only_for_some_minutes() -> None:
    health = _after_failed_pull(failed_checks_at=range(5, 400, 2))  # the checks fail beyond `ATTEMPT_TTL_S`

    assert health.is_suspect(TAG, now=ATTEMPT_TTL_S - 1)
    assert not health.is_suspect(TAG, now=ATTEMPT_TTL_S + 1)


# -- the end of an outage: a response or a successful pull (`record_pull`) that is newer than the failures --
# A response clears the checked name and the whole registry, for the check's secret. Other failed names stay failed.


def test_the_check_of_a_name_is_reported_for_a_limited_time() -> None:
    health = _after_failed_pull(failed_checks_at=[5])

    assert health.recent_report(TAG, now=5 + ATTEMPT_TTL_S - 1) == CheckReport(GOT_5XX)
    assert health.recent_report(TAG, now=5 + ATTEMPT_TTL_S) is None


def test_a_check_without_a_result_ends_no_outage() -> None:
    health = _with_outage_since_15_s()

    _record_check(health, NO_RESULT, at=16)

    assert health.has_outage(TAG, ANONYMOUS, now=16)


def test_a_response_for_another_tag_leaves_only_the_failing_tag_in_the_outage() -> None:
    health = _with_outage_since_15_s(TAG)

    _record_check(health, GOT_401, at=16, name=OTHER_TAG)

    assert health.has_outage(TAG, ANONYMOUS, now=16)
    assert health.is_suspect(TAG, now=16)
    assert not health.has_outage(OTHER_TAG, ANONYMOUS, now=16)
    assert not health.is_suspect(OTHER_TAG, now=16)
    assert not health.has_outage(WHOLE_REGISTRY, ANONYMOUS, now=16)


def test_a_check_from_before_a_successful_pull_cannot_bring_the_outage_back() -> None:
    health = _with_outage_since_15_s(OTHER_TAG)

    health.record_pull(TAG, began_at=17)
    _record_check(health, TIMED_OUT, at=16, lasting_s=LONG_HANG_S, name=OTHER_TAG)

    assert not health.has_outage(TAG, ANONYMOUS, now=16 + LONG_HANG_S)


def test_a_successful_pull_from_before_the_failed_pull_ends_no_outage() -> None:
    """The mirror may hear of a pull's digest only when its download ends, long after the registry has responded."""
    health = _with_outage_since_15_s()

    health.record_pull(OTHER_TAG, began_at=-1)

    assert health.has_outage(TAG, ANONYMOUS, now=16)


def test_a_pull_whose_digest_arrives_late_no_longer_counts_as_failed() -> None:
    health = _after_failed_pull()
    _record_check(health, TIMED_OUT, at=5, lasting_s=LONG_HANG_S)
    assert health.has_slow_outage(TAG, now=5 + LONG_HANG_S)

    health.record_pull(TAG, began_at=0.0)  # the very pull that seemed to have failed
    assert not health.has_outage(TAG, ANONYMOUS, now=21)

    # Checks hang again, but a tag is suspect only after a failed pull.
    _record_check(health, TIMED_OUT, at=21, lasting_s=LONG_HANG_S)
    assert not health.is_suspect(TAG, now=21 + LONG_HANG_S)


# -- outages behind the login: the registry fails only requests with a secret. "a" and "b" are two secrets --


def test_an_outage_with_a_secret_covers_all_names_but_no_other_secret() -> None:
    health = _with_outage_since_15_s(TAG, secret_id="a")

    assert health.has_outage(TAG, "a", now=16)
    assert health.has_outage(OTHER_TAG, "a", now=16)
    assert not health.has_outage(TAG, "b", now=16)
    assert not health.has_outage(TAG, ANONYMOUS, now=16)
    assert not health.is_suspect(TAG, now=16)


@pytest.mark.parametrize(("pause_s", "is_outage"), [(9.9, True), (10, False)])
def test_an_outage_with_a_secret_expires_ten_seconds_after_its_last_check(pause_s: float, is_outage: bool) -> None:
    """Background checks have no secret, so nothing would notice the end of such an outage."""
    health = _with_outage_since_15_s(secret_id="a")

    _record_check(health, GOT_5XX, at=15 + pause_s, secret_id="a")

    assert health.has_outage(TAG, "a", now=15 + pause_s) is is_outage


@pytest.mark.parametrize(("refused_secret", "is_outage"), [("a", False), ("b", True), (ANONYMOUS, True)])
def test_only_a_refusal_of_the_same_secret_ends_its_outage(refused_secret: str, is_outage: bool) -> None:
    """A registry that fails behind its login still refuses wrong secrets."""
    health = _with_outage_since_15_s(secret_id="a")

    _record_check(health, GOT_401, at=16, secret_id=refused_secret)

    assert health.has_outage(TAG, "a", now=16) is is_outage


def test_two_seconds_of_failures_with_a_secret_are_not_reported_as_an_outage() -> None:
    health = _after_failed_pull(failed_checks_at=[5, 7], secret_id="a")

    assert health.outage_report(now=7) is None


def test_an_outage_with_a_secret_is_reported_for_a_limited_time() -> None:
    """The report is for the mirror's status, which should show the outage until the kubelet's next attempt."""
    health = _with_outage_since_15_s(secret_id="a")
    assert health.outage_report(now=15 + ATTEMPT_TTL_S - 1) == CheckReport(GOT_5XX)
    assert health.outage_report(now=15 + ATTEMPT_TTL_S) is None

    # A successful pull ends the report at once.
    health.record_pull(TAG, began_at=16)

    assert health.outage_report(now=16) is None
    assert not health.has_outage(TAG, "a", now=16)
