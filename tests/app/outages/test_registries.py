"""Tests that `Registries` checks a failing registry as often as necessary, and no more.

When a pull gets no digest, the mirror checks the registry to see the error. If checks fail for 10 s, that is an outage.
A check has one of these causes:

    check_for_request      a pull's request for its tag waits at the mirror
    repeat_check           that request repeats its failed check every 2 s, until it has shown an outage
    check_unresolved_pull  the mirror notices by itself that a pull has no digest
    the *poll*             the mirror repeats a failed check in the background, so that later requests wait less

`FakeUpstream` holds the `registries` under test. Each check gets `upstream.result`, and its name is added to
`upstream.checked`. `tests/simulation/test_outages.py` has the cases in which checks take time.
"""

from collections.abc import Iterator

import gevent
import pytest

from app.content.values import PullSecret
from app.oci.key import parse_image_name
from app.outages.health import ATTEMPT_TTL_S, CHECK_INTERVAL_S, SHORT_CHECK_TIMEOUT_S
from app.outages.result import CheckResult
from lab.fakes.upstream import FakeUpstream
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_401,
    GOT_429,
    GOT_DIGEST,
    TIMED_OUT,
)

TAG = parse_image_name("a.test/app:v1")
OTHER_TAG = parse_image_name("a.test/other:v1")
SECRET = PullSecret("id", "user", "password")
#: The checks at 0, 2, 4, 6, 8 and 10 s.
CHECKS_UNTIL_OUTAGE = 6


@pytest.fixture
def upstream() -> Iterator[FakeUpstream]:
    upstream = FakeUpstream()
    yield upstream
    upstream.stop()


# -- first checks --


def test_a_successful_pull_shows_without_a_check_that_the_registry_is_up(upstream: FakeUpstream) -> None:
    upstream.registries.record_pull(TAG, began_at=upstream.clock())

    assert upstream.registries.summary() == {"a.test": "up"}
    assert upstream.checked == []


def test_a_failed_pull_gets_one_check_although_the_mirror_notices_it_twice(upstream: FakeUpstream) -> None:
    upstream.result = GOT_429
    upstream.registries.check_for_request(TAG, was_at_registry=True)  # the pull comes back from the registry
    upstream.registries.check_unresolved_pull(TAG, began_at=upstream.clock())
    assert upstream.checked == [TAG]

    # The kubelet's retry is a new pull, and gets a new check.
    upstream.clock.now += 10
    upstream.registries.check_unresolved_pull(TAG, began_at=upstream.clock())
    assert upstream.checked == [TAG, TAG]


def _is_suspect(upstream: FakeUpstream) -> bool:
    return upstream.registries.health_of(TAG).is_suspect(TAG, upstream.clock())


def test_failing_checks_alone_keep_a_registry_suspect_only_for_a_limited_time(upstream: FakeUpstream) -> None:
    """A registry is *suspect* for `ATTEMPT_TTL_S` after a real pull has failed. If it hangs, pulls then skip it.

    Such pulls make only a check. If that renewed the suspicion, no real pull would ever try the registry again.
    """
    real_pull_failed_at = upstream.clock()
    upstream.begin_outage(found_by_pull_of=TAG)
    upstream.result = GOT_5XX
    pull_interval_s = 10
    give_up_at = real_pull_failed_at + 2 * ATTEMPT_TTL_S

    while _is_suspect(upstream) and upstream.clock() < give_up_at:
        upstream.registries.check_for_request(TAG, was_at_registry=False)  # for a pull that skips the registry
        upstream.clock.now += pull_interval_s

    suspect_for_s = upstream.clock() - real_pull_failed_at
    assert ATTEMPT_TTL_S <= suspect_for_s <= ATTEMPT_TTL_S + pull_interval_s


def test_a_short_check_gives_up_early_and_its_timeouts_prove_no_outage(upstream: FakeUpstream) -> None:
    """A registry that works, but is slow, would fail each of them."""
    upstream.result = TIMED_OUT
    began_at = upstream.clock()

    for _ in range(CHECKS_UNTIL_OUTAGE):
        upstream.registries.check_once(TAG, is_short=True)

    assert upstream.clock() - began_at == CHECKS_UNTIL_OUTAGE * SHORT_CHECK_TIMEOUT_S
    assert not upstream.registries.is_down(TAG)


def test_a_short_check_that_gets_a_response_ends_an_outage(upstream: FakeUpstream) -> None:
    upstream.begin_outage(found_by_pull_of=TAG)
    upstream.result = GOT_401

    upstream.registries.check_once(TAG, is_short=True)

    assert not upstream.registries.is_down(TAG)


# -- what an outage means --


def _fail_checks_until_outage(upstream: FakeUpstream, secret: PullSecret | None = None) -> None:
    for _ in range(CHECKS_UNTIL_OUTAGE):
        upstream.clock.now += CHECK_INTERVAL_S
        upstream.registries.check_once(TAG, secret)


@pytest.mark.parametrize(
    ("result", "has_pull_failed", "hangs", "fails_real_names"),
    [
        pytest.param(TIMED_OUT, True, True, True, id="timeouts"),
        pytest.param(GOT_5XX, True, False, True, id="quick errors"),
        pytest.param(TIMED_OUT, False, False, False, id="only checks have failed"),
    ],
)
def test_pulls_skip_a_registry_only_if_it_hangs_and_a_pull_has_failed_there(
    upstream: FakeUpstream, result: CheckResult, has_pull_failed: bool, hangs: bool, fails_real_names: bool
) -> None:
    upstream.result = result

    upstream.registries.check_for_request(TAG, was_at_registry=has_pull_failed)
    _fail_checks_until_outage(upstream)

    assert upstream.registries.hangs(TAG) is hangs
    assert upstream.registries.fails_real_names(TAG) is fails_real_names


def test_an_outage_behind_the_login_counts_as_down(upstream: FakeUpstream) -> None:
    upstream.result = GOT_5XX

    _fail_checks_until_outage(upstream, SECRET)

    assert upstream.registries.is_down(TAG)


@pytest.mark.parametrize(
    ("result", "error", "errors", "hanging"),
    [
        pytest.param(GOT_5XX, "502", {"a.test": "502"}, [], id="quick errors"),
        pytest.param(TIMED_OUT, "", {}, ["a.test"], id="timeouts without a text"),
        pytest.param(GOT_401, "401", {}, [], id="no outage"),
    ],
)
def test_the_status_tells_how_a_registry_is_down(
    upstream: FakeUpstream, result: CheckResult, error: str, errors: dict[str, str], hanging: list[str]
) -> None:
    upstream.result = result
    upstream.error = error

    _fail_checks_until_outage(upstream)

    assert upstream.registries.errors() == errors
    assert upstream.registries.hanging() == hanging


# -- repeated checks --

# In an outage, the poll waits for up to 15 s between two checks, which it divides into up to 8 sleeps.
SLEEPS_FOR_AT_LEAST_ONE_POLL = 20
SLEEPS_FOR_AT_LEAST_TEN_POLLS = 100


@pytest.fixture
def instant_sleep(upstream: FakeUpstream, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let gevent's sleep advance the fake clock instead of waiting."""

    def sleep(seconds: float = 0.0) -> None:
        wake_at = upstream.clock.now + seconds
        gevent.idle()  # other greenlets run meanwhile, as in a real sleep, and may advance the clock too
        upstream.clock.now = max(upstream.clock.now, wake_at)

    monkeypatch.setattr(gevent, "sleep", sleep)


def _let_the_poll_run(sleeps: int) -> None:
    for _ in range(sleeps):
        gevent.idle()  # the poll's greenlet runs until its next `instant_sleep`


@pytest.mark.usefixtures("instant_sleep")
def test_requests_with_the_same_secret_share_their_repeated_checks(upstream: FakeUpstream) -> None:
    upstream.result = GOT_5XX

    requests = [gevent.spawn(upstream.registries.repeat_check, TAG, SECRET) for _ in range(20)]
    gevent.joinall(requests, raise_error=True)

    # The first request repeats its check until the outage. Each other request waits for that, and then checks once.
    other_requests = len(requests) - 1
    checks_with_secret = len(upstream.checked_passwords)
    assert checks_with_secret == CHECKS_UNTIL_OUTAGE + other_requests
    assert upstream.registries.health_of(TAG).has_outage(TAG, SECRET.id, upstream.clock())


@pytest.mark.usefixtures("instant_sleep")
def test_the_poll_does_not_double_a_proof(upstream: FakeUpstream) -> None:
    """The poll pauses while a request repeats its check to prove an outage, or the registry would get twice as many."""
    upstream.result = GOT_5XX

    upstream.registries.check_for_request(TAG, was_at_registry=True)  # fails, and so starts the poll
    upstream.registries.repeat_check(TAG, secret=None)
    assert len(upstream.checked) == CHECKS_UNTIL_OUTAGE

    # The request is done, so the poll goes on.
    _let_the_poll_run(SLEEPS_FOR_AT_LEAST_ONE_POLL)
    assert len(upstream.checked) > CHECKS_UNTIL_OUTAGE


@pytest.mark.usefixtures("instant_sleep")
def test_the_poll_does_not_use_the_secret_of_an_earlier_check(upstream: FakeUpstream) -> None:
    upstream.result = GOT_5XX
    upstream.registries.check_once(TAG, SECRET)

    upstream.registries.check_unresolved_pull(TAG, began_at=upstream.clock())  # fails, and so starts the poll
    _let_the_poll_run(SLEEPS_FOR_AT_LEAST_TEN_POLLS)

    assert len(upstream.checked) >= 10  # the poll has really run
    assert upstream.checked_passwords == [SECRET.password]  # only the first check had the secret


@pytest.mark.usefixtures("instant_sleep")
def test_a_request_stops_repeating_its_check_when_the_registry_responds(upstream: FakeUpstream) -> None:
    upstream.result = GOT_401

    request = gevent.spawn(upstream.registries.repeat_check, TAG, SECRET)
    _let_the_poll_run(SLEEPS_FOR_AT_LEAST_ONE_POLL)
    request.kill()

    assert upstream.checked == [TAG]


@pytest.mark.usefixtures("instant_sleep")
def test_the_poll_ends_with_its_first_check_that_does_not_fail(upstream: FakeUpstream) -> None:
    upstream.result = GOT_5XX
    upstream.registries.check_unresolved_pull(TAG, began_at=upstream.clock())

    upstream.result = GOT_DIGEST
    _let_the_poll_run(SLEEPS_FOR_AT_LEAST_ONE_POLL)

    assert upstream.checked == [TAG, TAG]


@pytest.mark.usefixtures("instant_sleep")
def test_the_poll_ends_when_no_pull_has_failed_for_some_minutes(upstream: FakeUpstream) -> None:
    upstream.result = GOT_5XX
    upstream.registries.check_unresolved_pull(TAG, began_at=upstream.clock())

    upstream.clock.now += ATTEMPT_TTL_S
    _let_the_poll_run(SLEEPS_FOR_AT_LEAST_ONE_POLL)

    assert upstream.checked == [TAG]


@pytest.mark.usefixtures("instant_sleep")
def test_the_poll_ends_when_a_pull_of_another_name_has_ended_the_outage(upstream: FakeUpstream) -> None:
    """Its slow checks of one broken name would keep the registry from being polled in its next outage."""
    upstream.begin_outage(found_by_pull_of=TAG)
    _let_the_poll_run(sleeps=1)

    upstream.registries.record_pull(OTHER_TAG, began_at=upstream.clock())
    _let_the_poll_run(SLEEPS_FOR_AT_LEAST_ONE_POLL)

    assert upstream.checked == [TAG]
