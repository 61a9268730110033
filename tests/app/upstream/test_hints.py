"""The texts that stand in for the mirror's 404."""

from app.upstream.hints import NEXT_ATTEMPT_HINT, download_hint, resolve_hint
from app.upstream.result import CheckReport, CheckResult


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
