"""Tests for `combine_hosts`, which makes one result of the checks of all hosts in a hosts.toml, such as a cache."""

import pytest

from app.upstream.error_texts import make_report, read_result
from app.upstream.result import UNKNOWN, WORKS, CheckReport, combine_hosts


def _report_of(cause: str) -> CheckReport:
    """Return the report of a host whose request has ended with this error of containerd."""
    text = f'failed to resolve reference "x": failed to do request: Head "https://a.test/v2/app/manifests/v1": {cause}'
    return make_report(read_result(text), text, secret=None)


HTTP_401 = _report_of("unexpected status: 401 Unauthorized")
HTTP_404 = _report_of("a.test/app:v1: not found")
HTTP_502 = _report_of("unexpected status: 502 Bad Gateway")


@pytest.mark.parametrize(
    "other_error",
    ["unexpected status: 503 Service Unavailable", "dial tcp 10.0.0.1:80: i/o timeout", "a.test/app:v1: not found"],
)
@pytest.mark.parametrize(
    "tls_error",
    [
        "http: server gave HTTP response to HTTPS client",
        "tls: first record does not look like a TLS handshake",
        "x509: certificate signed by unknown authority",
    ],
)
def test_a_host_that_can_never_serve_a_pull_hides_no_other_result_and_is_no_failure_by_itself(
    tls_error: str, other_error: str
) -> None:
    unusable = _report_of(tls_error)
    other = _report_of(other_error)

    assert combine_hosts([unusable, other]) == other
    assert combine_hosts([other, unusable]) == other
    assert not combine_hosts([unusable]).result.is_failure


@pytest.mark.parametrize(
    "may_work",
    [WORKS, UNKNOWN, HTTP_401, _report_of("words of a later release")],
    ids=lambda report: report.result.name,
)
def test_a_server_error_is_no_failure_beside_a_host_that_may_work(may_work: CheckReport) -> None:
    assert combine_hosts([may_work, HTTP_502]).result is may_work.result
    assert combine_hosts([HTTP_502, may_work]).result is may_work.result


@pytest.mark.parametrize(("other", "has_failing_host"), [(HTTP_502, True), (HTTP_404, False)], ids=["502", "404"])
def test_a_refusal_says_whether_another_host_is_down(other: CheckReport, has_failing_host: bool) -> None:
    """The refused secret may be meant for the host that is down."""
    assert combine_hosts([HTTP_401, other]).has_failing_host is has_failing_host


def test_the_hosts_accept_no_connection_only_if_none_of_them_does() -> None:
    """Later pulls then get only a short check, which would be too short for a busy cache."""
    busy = _report_of("net/http: timeout awaiting response headers")
    blocked = _report_of("dial tcp 192.0.2.1:443: i/o timeout")

    assert combine_hosts([blocked, blocked]).accepts_no_connection
    assert not combine_hosts([busy, blocked]).accepts_no_connection
