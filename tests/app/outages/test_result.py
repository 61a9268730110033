"""Tests for `combine_hosts`, which says whether a registry is down if its hosts.toml lists several hosts.

For example, containerd may ask a cache first, and then the registry itself. Rykte checks each host, gets a *report* for
each, and combines these in containerd's order. Only a *failure* (a 5xx, or no response) counts towards an outage, in
which pods get possibly old images from other nodes. So the whole is no failure while any host may still serve a pull.

`WORKS` is the report of a host that has given a digest, and `UNKNOWN` the report of a host that could not be checked.
"""

import pytest

from app.outages.error_texts import make_report, read_result
from app.outages.result import UNKNOWN, WORKS, CheckReport, combine_hosts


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
def test_a_host_without_working_tls_is_ignored_and_counts_as_no_failure(tls_error: str, other_error: str) -> None:
    """containerd can never pull from such a host. k3s lists one behind each registry that has no TLS."""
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
    """A host that responds 401, or with an error that we don't understand, may serve a pod with the right secret."""
    assert combine_hosts([may_work, HTTP_502]).result is may_work.result
    assert combine_hosts([HTTP_502, may_work]).result is may_work.result


@pytest.mark.parametrize(("other", "has_failing_host"), [(HTTP_502, True), (HTTP_404, False)], ids=["502", "404"])
def test_a_401_says_whether_another_host_is_down(other: CheckReport, has_failing_host: bool) -> None:
    """The pod's secret may be meant for the host that is down, and then the 401 does not show that it is wrong."""
    assert combine_hosts([HTTP_401, other]).has_failing_host is has_failing_host


def test_the_hosts_count_as_blocked_only_if_all_of_them_are() -> None:
    """A blocked host accepts no connection, whereas a busy one accepts it and then hangs.

    While all hosts are blocked, later checks get a short time limit. That would be too short for a busy cache.
    """
    busy = _report_of("net/http: timeout awaiting response headers")
    blocked = _report_of("dial tcp 192.0.2.1:443: i/o timeout")

    assert combine_hosts([blocked, blocked]).accepts_no_connection
    assert not combine_hosts([busy, blocked]).accepts_no_connection


@pytest.mark.parametrize(
    ("reports", "is_refusal"),
    [
        pytest.param([HTTP_401], True, id="a 401"),
        pytest.param([_report_of("unexpected status: 412 Precondition Failed")], True, id="a policy blocks the image"),
        pytest.param([HTTP_401, HTTP_404], True, id="no host gives it"),
        pytest.param([HTTP_401, HTTP_502], False, id="the failing host might give it"),
        pytest.param([HTTP_502], False, id="a 502"),
    ],
)
def test_a_name_is_refused_only_if_no_host_might_give_it(reports: list[CheckReport], is_refusal: bool) -> None:
    assert combine_hosts(reports).is_refusal is is_refusal


@pytest.mark.parametrize(
    ("report", "rules_out_fallback"),
    [
        pytest.param(HTTP_502, True, id="a 502"),
        pytest.param(_report_of("unexpected status: 429 Too Many Requests"), True, id="a 429"),
        pytest.param(_report_of("x509: certificate signed by unknown authority"), True, id="an untrusted host"),
        pytest.param(HTTP_401, False, id="a 401"),
        pytest.param(HTTP_404, False, id="a 404, which may hide a private image"),
    ],
)
def test_a_slow_pull_stays_with_its_peers_if_no_secret_would_get_the_image(
    report: CheckReport, rules_out_fallback: bool
) -> None:
    assert report.result.rules_out_fallback is rules_out_fallback
