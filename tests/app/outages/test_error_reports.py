"""Tests for `make_report`, which turns containerd's error into the report of a check.

All that comes back from a registry check is a long text that ends with the *cause*, such as "connect: connection
refused". The report has a short form of that cause in `error`, which a pod's events may show. It also has flags on
which the mirror acts.
"""

import pytest

from app.content.values import PullSecret
from app.outages.error_texts import OWN_TIMEOUT, make_report, read_result
from app.outages.result import CheckReport, CheckResult
from tests.app.outages.containerd_errors import (
    ACCESS_DENIED,
    DNS_LOOKUP,
    request_error,
)


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        ("unexpected status: 502 Visit evil.test", "502 Bad Gateway"),
        ("unexpected status: 522 ", "522"),
        ("unexpected status: 403 Forbidden - Server message: upstream: 502 Bad Gateway", "403 Forbidden"),
        ("Proxy Authentication Required", "Proxy Authentication Required"),
        ("unexpected status: 304 Visit evil", "304 Not Modified"),
        ("failed to authorize: failed to fetch anonymous token: unexpected status: 404 Not Found", "status 404"),
        ("a.test/app:v1: not found", ""),  # the image is really missing, so there is nothing to explain
        (f"{ACCESS_DENIED}: server message: insufficient_scope: authorization failed", "pull access denied"),
        (f"{ACCESS_DENIED}: authorization failed: no basic auth credentials", "no basic auth credentials"),
        ("EOF", "EOF"),
        ("net/http: TLS handshake timeout", "net/http: TLS handshake timeout"),
        ("dial tcp 10.0.0.1:443: connect: connection refused", "dial tcp ... connect: connection refused"),
        ("words of a later release", "words of a later release"),
        ("a limit of a later release: 100 redirects", "a limit of a later release: 100 redirects"),
    ],
)
def test_a_report_names_the_cause_in_standard_or_plain_words(error: str, reported: str) -> None:
    """A registry chooses the words behind its status, so the report uses the standard ones.

    It never says "not found", because programs such as Airflow then give up, although the image may exist.
    """
    text = request_error(error)

    assert make_report(read_result(text), text, secret=None).error == reported


def test_the_time_limit_of_a_check_is_reported_as_a_timeout() -> None:
    report = make_report(read_result(OWN_TIMEOUT), OWN_TIMEOUT, secret=None)

    assert report == CheckReport(CheckResult.SILENT, "timeout")


# -- the flags --


def _report_with_hidden_words(cause: str) -> CheckReport:
    """A report hides all words of the check's password. A pod must not be able to change the flags in that way."""
    text = request_error(cause)
    return make_report(read_result(text), text, PullSecret("id", "user", password=cause))


@pytest.mark.parametrize(
    ("cause", "accepts_no_connection"),
    [
        pytest.param("dial tcp 192.0.2.1:443: i/o timeout", True, id="in connecting"),
        pytest.param(f"{DNS_LOOKUP}: read udp [::1]:4->[::1]:53: i/o timeout", True, id="in DNS"),
        pytest.param("read tcp 10.0.0.2:1->10.0.0.1:443: i/o timeout", False, id="in reading"),
    ],
)
def test_a_report_says_whether_a_timeout_came_before_the_connection(cause: str, accepts_no_connection: bool) -> None:
    report = _report_with_hidden_words(cause)

    assert report.accepts_no_connection is accepts_no_connection
    assert report.is_host_usable is True


@pytest.mark.parametrize(
    ("cause", "is_host_usable"),
    [
        pytest.param("http: server gave HTTP response to HTTPS client", False, id="the host itself"),
        pytest.param(
            "unexpected status: 502 upstream: server gave HTTP response to HTTPS client",
            True,
            id="a server behind the host",
        ),
    ],
)
def test_only_a_host_that_itself_lacks_tls_is_unusable(cause: str, is_host_usable: bool) -> None:
    report = _report_with_hidden_words(cause)

    assert report.is_host_usable is is_host_usable
    assert report.accepts_no_connection is False
