"""When failures are an outage, and when a pull counts as one without a digest."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.oci.key import Digest, Key, parse_image_name
from app.pulls.start import Lease, PullStart
from app.upstream.health import ANSWER_TIMEOUT_S, CHECK_TIMEOUT_S, MIN_OUTAGE_S, REFERRAL_TTL_S, RegistryHealth
from app.upstream.result import CheckResult

TAG, SIBLING, OTHER = map(parse_image_name, ("a.test/app:v1", "a.test/app:v2", "a.test/other:v1"))
DIGEST = Digest.of(b"manifest")
MANIFEST = Key("a.test", "app", DIGEST)
FAILS, SILENT = CheckResult.FAILS, CheckResult.SILENT


def waiting(name: Key) -> PullStart:
    """Return the start of a pull whose lease is alive, and lists nothing."""
    return PullStart(name, 0.0, leases=[Lease("own", 0.0)])


def lacks_digest(health: RegistryHealth, name: Key, now: float) -> bool:
    return health.referrals[name].lacks_digest(now)


def failing(*times: float, key: Key = TAG) -> RegistryHealth:
    """Return a registry whose pull at 0 got no digest, and whose checks failed at these times."""
    health = RegistryHealth()
    health.referred(waiting(key), 0.0)
    health.referrals[key].result = FAILS if times else None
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
    health.referred(waiting(TAG), 16)
    health.came_back(MANIFEST, DIGEST, 17)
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
    assert health.is_suspect(TAG, REFERRAL_TTL_S - 1)
    assert not health.is_suspect(TAG, REFERRAL_TTL_S + 1)


def test_a_pull_that_comes_back() -> None:
    """A request for a manifest answers the tags of its repository, however late."""
    health = RegistryHealth()
    for tag in TAG, SIBLING, OTHER:
        health.referred(waiting(tag), 0.0)
    assert not lacks_digest(health, TAG, ANSWER_TIMEOUT_S - 0.1)
    health.came_back(MANIFEST, DIGEST, 20.0)
    assert [lacks_digest(health, tag, 20.0) for tag in (TAG, SIBLING, OTHER)] == [False, False, True]


@pytest.mark.parametrize("other", ["by digest", "resolved by the cluster", "a later tag"])
def test_another_pull_of_the_repository(other: str) -> None:
    """The requests of another pull don't make a failed attempt look successful."""
    health = failing()
    if other == "a later tag":
        health.referred(waiting(SIBLING), 6.0)
    else:
        health.bypassed(MANIFEST if other == "by digest" else SIBLING, 1.0)
    health.came_back(MANIFEST, DIGEST, 7.0)
    assert lacks_digest(health, TAG, 10.0)


def test_a_pull_that_has_ended_gets_no_answer() -> None:
    """Once its lease is gone, a request for a manifest is that of another tag, however soon it comes."""
    health = RegistryHealth()
    health.referred(PullStart(TAG, 0.0, leases=[Lease("own", 0.0, ended_at=0.1)]), 0.0)
    health.referred(waiting(SIBLING), 1.0)
    health.came_back(MANIFEST, DIGEST, 1.1)
    assert [bool(health.failed_pull(tag, 10.0)) for tag in (TAG, SIBLING)] == [True, False]


def test_a_pull_that_waits_for_a_slot_shows_no_outage() -> None:
    """Checks can fail while pulls with a credential work. Such a pull is silent, but its lease lists a manifest."""
    health = failing(*range(5, 16, 2))
    health.referrals[TAG].starts[0].leases[0].may_have_digest = True
    assert not health.is_suspect(TAG, 16)


def test_a_slow_pull_has_not_failed() -> None:
    """If the digest arrives late, the pull no longer counts as failed, and the check that it has caused is void."""
    health = failing()
    assert health.unanswered_at(6) == 0
    health.came_back(MANIFEST, DIGEST, 18)
    health.checked(TAG, SILENT, 5, 20)
    assert not health.is_down(TAG, 20)
    health.checked(TAG, SILENT, 20, 35)
    assert not health.is_suspect(TAG, 35)
