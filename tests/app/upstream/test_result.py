"""The meaning of containerd's errors. `tests/integration/test_check.py` has those that the lab can cause."""

import pytest

from app.content.values import PullSecret
from app.upstream.error_texts import OWN_TIMEOUT, make_report, may_deny_secret, read_result
from app.upstream.result import UNKNOWN, WORKS, CheckReport, CheckResult, combine_hosts

_HEAD = 'failed to resolve reference "x": failed to do request: Head "https://a.test/v2/app/manifests/{}"'
_LOOKUP = "dial tcp: lookup a.test on [::1]:53"
_STATUS = "unexpected status from HEAD request to https://a.test/v2/app/manifests/v1"
_STARTS = ["failed to resolve image", 'failed to pull and unpack image "x": failed to resolve reference "x"']
_DENIED = "pull access denied, repository does not exist or may require authorization"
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
        ("unexpected status: 522 ", CheckResult.FAILS),
        ("unexpected status: 403 Forbidden - Server message: upstream: 502 Bad Gateway", CheckResult.DENIES),
        ("dial tcp [fd00::1]:443: connect: network is unreachable", CheckResult.UNREACHABLE),
        ("dial tcp: lookup a.test: no such host", CheckResult.UNREACHABLE),
        ("dial tcp: lookup a.test: Temporary failure in name resolution", CheckResult.UNREACHABLE),
        ("dial tcp: lookup a.test: i/o timeout", CheckResult.SILENT),
        (f"{_LOOKUP}: server misbehaving", CheckResult.UNREACHABLE),
        (f"{_LOOKUP}: read udp [::1]:4->[::1]:53: read: connection refused", CheckResult.UNREACHABLE),
        (f"{_LOOKUP}: dial udp [::1]:53: connect: network is unreachable", CheckResult.UNREACHABLE),
        (f"{_LOOKUP}: read udp [::1]:4->[::1]:53: i/o timeout", CheckResult.SILENT),
        (f"proxyconnect tcp: {_LOOKUP}: no such host", CheckResult.UNREACHABLE),
        ("proxyconnect tcp: dial tcp 10.0.0.1:3128: i/o timeout", CheckResult.SILENT),
        ("http2: timeout awaiting response headers", CheckResult.SILENT),
        (f"tls: failed to verify certificate: {_DATES} is after 2026-01-01T00:00:00Z", CheckResult.EXPIRED),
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
    assert read_result(f"{_HEAD.format('v1')}: {error}") is result


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        ("unexpected status: 502 Visit evil.test", "502 Bad Gateway"),
        ("unexpected status: 522 ", "522"),
        ("unexpected status: 403 Forbidden - Server message: upstream: 502 Bad Gateway", "403 Forbidden"),
        ("Proxy Authentication Required", "Proxy Authentication Required"),
        ("unexpected status: 304 Visit evil", "304 Not Modified"),
        ("failed to authorize: failed to fetch anonymous token: unexpected status: 404 Not Found", "status 404"),
        ("a.test/app:v1: not found", ""),
        (f"{_DENIED}: server message: insufficient_scope: authorization failed", "pull access denied"),
        (f"{_DENIED}: authorization failed: no basic auth credentials", "no basic auth credentials"),
        ("EOF", "EOF"),
        ("net/http: TLS handshake timeout", "net/http: TLS handshake timeout"),
        ("dial tcp 10.0.0.1:443: connect: connection refused", "dial tcp ... connect: connection refused"),
        ("words of a later release", "words of a later release"),
        ("a limit of a later release: 100 redirects", "a limit of a later release: 100 redirects"),
    ],
)
def test_reports(error: str, reported: str) -> None:
    """A report has a status in its standard words, our short words for a denial, or else the cause's plain words."""
    text = f"{_HEAD.format('v1')}: {error}"
    assert make_report(read_result(text), text, None).error == reported


@pytest.mark.parametrize(
    "words",
    [
        "connection refused",
        "connection timed out",
        "no route to host",
        "host is down",
        "network is unreachable",
        "network is down",
        "machine is not on the network",
        "protocol not available",
        "operation not permitted",
        "invalid argument",
        "permission denied",
    ],
)
@pytest.mark.parametrize("step", ["dial tcp 10.0.0.1:443", "proxyconnect tcp: dial tcp 10.0.0.1:3128"])
def test_the_kernel_knows_no_way(step: str, words: str) -> None:
    """Each such errno counts towards an outage and is reported, but not if it comes from another call."""
    text = f"{_HEAD.format('v1')}: {step}: connect: {words}"
    assert read_result(text) is CheckResult.UNREACHABLE
    assert make_report(CheckResult.UNREACHABLE, text, None).error.endswith(words)
    assert read_result(f"{_HEAD.format('v1')}: {step}: socket: {words}") is CheckResult.ERRS


@pytest.mark.parametrize(
    "error",
    [
        "dial tcp 10.0.0.1:443: connect: cannot assign requested address",
        "dial tcp 10.0.0.1:443: connect: resource temporarily unavailable",
        "dial tcp 10.0.0.1:443: connect: no buffer space available",
        "dial tcp 10.0.0.1:443: socket: too many open files",
        f"{_LOOKUP}: write udp [::1]:4->[::1]:53: write: operation not permitted",
        f"{_LOOKUP}: write udp [::1]:4->[::1]:53: write: invalid argument",
        "Unable to connect",
    ],
)
def test_errors_that_prove_no_outage(error: str) -> None:
    """A shortage on the node says nothing about the registry, and a proxy's own words are not understood."""
    assert read_result(f"{_HEAD.format('v1')}: {error}") is CheckResult.ERRS


@pytest.mark.parametrize("tag", ["502", "EOF", "429", "401"])
def test_a_tag_is_no_error(tag: str) -> None:
    """A tenant can't choose the result by the name of an image."""
    assert read_result(f"{_HEAD.format(tag)}: a.test:{tag}/app:{tag}") is CheckResult.ERRS


@pytest.mark.parametrize("start", _STARTS)
@pytest.mark.parametrize(
    ("error", "result"),
    [
        (f"{_STATUS}: 503 Service Unavailable", "FAILS"),
        (f"{_STATUS}: 429 Too Many Requests", "LIMITS"),
        (f"{_STATUS}: 401 Unauthorized", "DENIES"),
        (f"failed to authorize: failed to fetch anonymous token: {_STATUS}: 500 Internal Server Error", "FAILS"),
        ('failed to authorize: failed to fetch oauth token: Post "https://a.test/token": EOF', "UNREACHABLE"),
        ("pull access denied, repository does not exist or may require authorization: server message: EOF", "DENIES"),
        ("a.test:5000/app:v1: not found", "LACKS"),
    ],
)
def test_responses(start: str, error: str, result: str) -> None:
    """A transfer and a pull report the responses of a registry and of its token service in the same words."""
    assert read_result(f"{start}: {error}") is CheckResult[result]


@pytest.mark.parametrize("start", [*_STARTS, _HEAD, f"{_STARTS[0]}: failed to do request"])
@pytest.mark.parametrize(
    "error",
    [
        # The first two are from containerd's docs/destination-policy.md.
        'destination policy: Head "http://127.0.0.1:1/x?token=%5BREDACTED%5D": callscreen: blocked'
        " http://127.0.0.1:1/x?token=%5BREDACTED%5D: scheme not permitted",
        'destination policy: Head "http://10.0.0.1/x?token=%5BREDACTED%5D": dial tcp 10.0.0.1:80: callscreen: blocked'
        " 10.0.0.1 port 80 (private): class not permitted",
        "dial tcp 10.0.0.1:80: callscreen: blocked 10.0.0.1 port 80 (private): class not permitted",
        "dial tcp 10.0.0.1:80: socket: too many open files",
        "dial tcp 10.0.0.1:80: connect: connection refused by a new policy",
        "a new step: dial tcp 10.0.0.1:80: connect: connection refused",
        "a new step: context deadline exceeded",
        "a new step: 503 Service Unavailable",
        "Proxy Authentication Required",
        "stream error: stream ID 1; INTERNAL_ERROR; received from peer",
        f"{_STATUS}: 400 Bad Request - Server message: {_STATUS}: 503 Service Unavailable",
    ],
)
def test_an_unknown_cause_is_no_failure(start: str, error: str) -> None:
    """That holds even if it contains the words of a known one."""
    assert read_result(f"{start}: {error}") is CheckResult.ERRS


@pytest.mark.parametrize(
    ("error", "result"),
    [
        ("unable to initialize unpacker: no unpack platforms defined: invalid argument", "WORKS"),
        ("image verifier bindir blocked pull of x with digest sha256:0 for reason: no such host", "WORKS"),
        ("blocking pull of x with digest sha256:0: image verifier bindir returned error: EOF", "WORKS"),
        (f"failed to verify image: failed to resolve image: {_STATUS}: 503 Service Unavailable", "UNKNOWN"),
        ("dial tcp 10.0.0.1:443: connect: connection refused", "UNKNOWN"),
        ("", "UNKNOWN"),
        (f"{_STARTS[0]}: {_STATUS}: 503 unable to initialize unpacker: no unpack platforms defined", "FAILS"),
    ],
)
def test_the_error_of_a_later_step(error: str, result: str) -> None:
    """Only an error in resolving is the registry's, and only those of the unpacker and a verifier show a digest."""
    assert read_result(error) is CheckResult[result]


def test_our_own_timeout() -> None:
    """The time limit of a check is reported as a timeout."""
    assert make_report(read_result(OWN_TIMEOUT), OWN_TIMEOUT, None) == CheckReport(CheckResult.SILENT, "timeout")


@pytest.mark.parametrize(
    "error", ["EOF", "unexpected EOF", "read tcp 10.0.0.1:1->10.0.0.2:443: read: connection reset by peer"]
)
def test_a_broken_connection_may_refuse_a_secret(error: str) -> None:
    """A proxy may hang up on a tenant's invented password, which must not count as an outage."""
    assert may_deny_secret(f'failed to resolve reference "x": Head "https://a.test/v2/app/manifests/v1": {error}')


def _report(error: str) -> CheckReport:
    text = f"{_HEAD.format('v1')}: {error}"
    return make_report(read_result(text), text, None)


@pytest.mark.parametrize(
    "error",
    ["unexpected status: 503 Service Unavailable", "dial tcp 10.0.0.1:80: i/o timeout", "a.test/app:v1: not found"],
)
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
    assert combine_hosts(reports) == combine_hosts(reports[::-1]) == _report(error)
    assert not combine_hosts(reports[:1]).result.is_failure


@pytest.mark.parametrize(
    "other", [WORKS, UNKNOWN, _report("unexpected status: 401 Unauthorized"), _report("words of a later release")]
)
def test_a_host_that_may_work(other: CheckReport) -> None:
    """Beside such a host, a server error is no failure of the check."""
    reports = [other, _report("unexpected status: 502 Bad Gateway")]
    assert combine_hosts(reports).result is combine_hosts(reports[::-1]).result is other.result


@pytest.mark.parametrize(
    ("other", "is_failing"), [("unexpected status: 502 Bad Gateway", True), ("a.test/app:v1: not found", False)]
)
def test_a_refusal_beside_a_failing_host(other: str, is_failing: bool) -> None:
    """The result says that another host is down, since the secret may be meant for that one."""
    assert (
        combine_hosts([_report("unexpected status: 401 Unauthorized"), _report(other)]).has_failing_host is is_failing
    )


def test_a_busy_cache_before_a_blocked_registry() -> None:
    """If one host accepts connections and hangs, dropped packets to another don't earn later pulls a short check."""
    busy = _report("net/http: timeout awaiting response headers")
    blocked = _report("dial tcp 192.0.2.1:443: i/o timeout")
    assert combine_hosts([blocked, blocked]).accepts_no_connection
    assert not combine_hosts([busy, blocked]).accepts_no_connection


@pytest.mark.parametrize(
    ("error", "accepts_no_connection", "is_host_usable"),
    [
        ("dial tcp 192.0.2.1:443: i/o timeout", True, True),
        (f"{_LOOKUP}: read udp [::1]:4->[::1]:53: i/o timeout", True, True),
        ("read tcp 10.0.0.2:1->10.0.0.1:443: i/o timeout", False, True),
        ("http: server gave HTTP response to HTTPS client", False, False),
        ("unexpected status: 502 upstream: server gave HTTP response to HTTPS client", False, True),
    ],
)
def test_the_shown_words_decide_nothing(error: str, accepts_no_connection: bool, is_host_usable: bool) -> None:
    """What a report says about its host holds even if a tenant's password hides all words of the cause."""
    text = f"{_HEAD.format('v1')}: {error}"

    report = make_report(read_result(text), text, PullSecret("id", "user", password=error))

    assert (report.accepts_no_connection, report.is_host_usable) == (accepts_no_connection, is_host_usable)
