"""The texts that stand in for the mirror's 404, and the requests whose retry is redirected."""

from dataclasses import replace

import pytest

from app.oci.key import Digest, Key
from app.source import Kind, Query
from app.upstream.health import ANSWER_TIMEOUT_S, FAILURE_TTL_S
from app.upstream.hints import NEXT_ATTEMPT_HINT, Retries, download_hint, resolve_hint
from app.upstream.result import CheckReport, CheckResult
from lab.fakes.clock import FakeClock

DIGEST = Digest.of(b"manifest")
DOWNLOAD = Query(Kind.MANIFEST, Key("a.test", "app", DIGEST), start=0)
HEAD = Query(Kind.MANIFEST, DOWNLOAD.key, begins_pull=True)


def test_a_cause_that_nobody_has_seen() -> None:
    """The hint says that the cause is unknown, and where the error is. It never says that something is not found."""
    hints = [resolve_hint("a.test", each) for each in (None, *map(CheckReport, CheckResult))]
    hints += [download_hint("a.test", is_manifest=each) for each in (True, False)]
    for hint in hints:
        assert "unknown" in hint
        assert "log" in hint
        assert "not found" not in hint


def test_a_cause_that_a_check_has_seen() -> None:
    """The hint has the check's error, and names no other cause."""
    hint = resolve_hint("a.test", CheckReport(CheckResult.ERRS, "Proxy Authentication Required"))
    assert hint == "rykte: fell back to a.test, whose last check failed (Proxy Authentication Required)"


def test_a_cause_behind_the_login() -> None:
    """A check ends at the login, so the hint does not blame the pull secret alone."""
    hint = resolve_hint("a.test", CheckReport(CheckResult.DENIES, "401 Unauthorized"))
    assert all(each in hint for each in ("401 Unauthorized", "pull secret", "temporarily unavailable"))


def test_the_hint_for_a_first_attempt() -> None:
    """It has the words by which programs such as Airflow decide to retry."""
    assert all(each in NEXT_ATTEMPT_HINT for each in ("Too Many Requests", "Service Unavailable", "timeout"))
    assert "not found" not in NEXT_ATTEMPT_HINT


@pytest.mark.parametrize(("pause_s", "is_retry"), [(0, True), (300, True), (FAILURE_TTL_S, False)])
def test_a_retry_counts_once(pause_s: float, is_retry: bool) -> None:
    """A declined request that comes again has failed. A stranger can't make the mirror search for it many times."""
    retries = Retries(clock := FakeClock())
    assert not retries.take(DOWNLOAD)
    retries.declined(DOWNLOAD)
    clock.now += pause_s
    assert [retries.take(DOWNLOAD), retries.take(DOWNLOAD)] == [DOWNLOAD if is_retry else None, None]


@pytest.mark.parametrize("other", [HEAD, replace(DOWNLOAD, key=Key("b.test", "app", DIGEST))])
def test_another_request_is_no_retry(other: Query) -> None:
    """Neither the other method is one, nor the same digest in another registry."""
    retries = Retries(FakeClock())
    retries.declined(DOWNLOAD)
    assert [retries.take(other), retries.take(DOWNLOAD)] == [None, DOWNLOAD]


@pytest.mark.parametrize("query", [HEAD, DOWNLOAD])
def test_content_that_has_arrived(query: Query) -> None:
    """Its request has not failed."""
    retries = Retries(FakeClock())
    retries.declined(query)
    retries.arrived(DIGEST)
    assert not retries.take(query)


def test_a_redirect_lasts_for_the_login() -> None:
    """containerd repeats the request after a 401. The attempt after that asks the peers again."""
    retries = Retries(clock := FakeClock())
    retries.redirected(DOWNLOAD)
    assert (retries.take(DOWNLOAD), retries.is_redirected(DOWNLOAD)) == (None, True)
    clock.now += ANSWER_TIMEOUT_S
    assert not retries.is_redirected(DOWNLOAD)
