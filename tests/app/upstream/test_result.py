"""The meaning of containerd's errors. `tests/integration/test_check.py` has those that the lab can cause."""

import pytest

from app.upstream.result import UNKNOWN, WORKS, CheckReport, CheckResult, combine, may_refuse_secret, read_error, report

_HEAD = 'failed to resolve reference "x": failed to do request: Head "https://a.test/v2/app/manifests/{}"'
_DATES = "x509: certificate has expired or is not yet valid: current time 2026-06-01T00:00:00Z"


@pytest.mark.parametrize(
    ("error", "result"),
    [
        ("net/http: TLS handshake timeout", CheckResult.UNREACHABLE),
        ("net/http: timeout awaiting response headers", CheckResult.SILENT),
        ("dial tcp 10.0.0.1:443: i/o timeout", CheckResult.SILENT),
        ("proxyconnect tcp: dial tcp 10.0.0.1:3128: connect: connection refused", CheckResult.UNREACHABLE),
        ("Service Unavailable", CheckResult.UNREACHABLE),
        ("read tcp 10.0.0.2:1->10.0.0.1:443: read: connection reset by peer", CheckResult.UNREACHABLE),
        ("522 ", CheckResult.FAILS),
        ("403 Forbidden - Server message: upstream: 502 Bad Gateway", CheckResult.DENIES),
        ("Forbidden", CheckResult.UNREACHABLE),
        ("remote error: tls: certificate required", CheckResult.ERRS),
        ("http: server gave HTTP response to HTTPS client", CheckResult.ERRS),
        (f"{_DATES} is after 2026-01-01T00:00:00Z", CheckResult.EXPIRED),
        (f"{_DATES} is before 2027-01-01T00:00:00Z", CheckResult.UNTRUSTED),
        ("x509: certificate signed by unknown authority", CheckResult.UNTRUSTED),
        ("words of a later release", CheckResult.ERRS),
    ],
)
def test_errors(error: str, result: CheckResult) -> None:
    """A failure of the way to the registry counts as an outage. An error that is not understood does not."""
    assert read_error(f"{_HEAD.format('v1')}: {error}") is result


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        ("502 Visit evil.test", "502 Bad Gateway"),
        ("522 ", "522"),
        ("403 Forbidden - Server message: upstream: 502 Bad Gateway", "403 Forbidden"),
        ("Proxy Authentication Required", "Proxy Authentication Required"),
        ("net/http: TLS handshake timeout", "TLS handshake timeout"),
        ("dial tcp 10.0.0.1:443: connect: connection refused", "connection refused"),
        ("x509: certificate is valid for evil.test, not a.test", "x509: certificate not accepted"),
        ("context deadline exceeded", "timeout"),
        ("not found", ""),
        ("words of a later release", ""),
    ],
)
def test_reports(error: str, reported: str) -> None:
    """A report has the status and its standard phrase, but never words that the registry has chosen."""
    text = f"{_HEAD.format('v1')}: {error}"
    assert report(read_error(text), text).error == reported


@pytest.mark.parametrize("tag", ["502", "EOF", "429", "401"])
def test_a_tag_is_no_error(tag: str) -> None:
    """A tenant can't choose the result by the name of an image."""
    assert read_error(f"{_HEAD.format(tag)}: a.test:{tag}/app:{tag}") is CheckResult.ERRS


def test_a_host_that_wants_a_certificate() -> None:
    """Such a host may drop a client without one, but a refused connection is still a failure."""
    assert read_error(f"{_HEAD}: EOF", wants_certificate=True) is CheckResult.DENIES
    assert read_error(f"{_HEAD}: dial tcp 10.0.0.1:443: refused", wants_certificate=True) is CheckResult.UNREACHABLE


@pytest.mark.parametrize(
    ("step", "result"),
    [
        ("image verifier bindir blocked pull of x: dial tcp: lookup check.rykte.invalid: no such host", "WORKS"),
        ("failed to verify image: failed to resolve x: 503 Service Unavailable", "WORKS"),
        (f"{_HEAD}: dial tcp 10.0.0.1:443: connect: connection refused", "UNREACHABLE"),
        (f'{_HEAD}: 503 Service Unavailable: failed to pull and unpack image "x": y', "FAILS"),
    ],
)
def test_the_error_of_a_later_step(step: str, result: str) -> None:
    """Only an error in resolving is the registry's. Its own text can't make one look like a later step."""
    assert read_error(f'rpc error: failed to pull and unpack image "x": {step}') is CheckResult[result]


@pytest.mark.parametrize(
    "error", ["EOF", "unexpected EOF", "read tcp 10.0.0.1:1->10.0.0.2:443: read: connection reset"]
)
def test_a_broken_connection_may_refuse_a_secret(error: str) -> None:
    """A proxy may hang up on a tenant's invented password, which must not count as an outage."""
    assert may_refuse_secret(f'failed to resolve reference "x": Head "https://a.test/v2/app/manifests/v1": {error}')


def _report(error: str) -> CheckReport:
    text = f"{_HEAD.format('v1')}: {error}"
    return report(read_error(text), text)


@pytest.mark.parametrize("error", ["503 Service Unavailable", "dial tcp 10.0.0.1:80: i/o timeout", "not found"])
@pytest.mark.parametrize(
    "useless",
    [
        "http: server gave HTTP response to HTTPS client",
        "tls: first record does not look like a TLS handshake",
        "x509: certificate signed by unknown authority",
    ],
)
def test_a_host_without_a_vote(useless: str, error: str) -> None:
    """A host that can never serve a pull hides no other host's result, and is no outage on its own."""
    reports = [_report(useless), _report(error)]
    assert combine(reports) == combine(reports[::-1]) == _report(error)
    assert not combine(reports[:1]).result.is_failure


@pytest.mark.parametrize("other", [WORKS, UNKNOWN, _report("401 Unauthorized"), _report("words of a later release")])
def test_a_host_that_may_work(other: CheckReport) -> None:
    """Beside such a host, a server error is no failure of the check."""
    reports = [other, _report("502 Bad Gateway")]
    assert combine(reports).result is combine(reports[::-1]).result is other.result


@pytest.mark.parametrize(("other", "is_failing"), [("502 Bad Gateway", True), ("not found", False)])
def test_a_refusal_beside_a_failing_host(other: str, is_failing: bool) -> None:
    """The result says that another host is down, since the secret may be meant for that one."""
    assert combine([_report("401 Unauthorized"), _report(other)]).has_failing_host is is_failing


def test_a_busy_cache_before_a_blocked_registry() -> None:
    """If one host accepts connections and hangs, dropped packets to another don't earn later pulls a short check."""
    busy = report(CheckResult.SILENT, "net/http: timeout awaiting response headers")
    blocked = report(CheckResult.SILENT, "dial tcp 192.0.2.1:443: i/o timeout")
    assert combine([blocked, blocked]).accepts_no_connection
    assert not combine([busy, blocked]).accepts_no_connection
