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
from app.outages.health import ATTEMPT_TTL_S
from lab.fakes.upstream import FakeUpstream
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_429,
)

TAG = parse_image_name("a.test/app:v1")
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
