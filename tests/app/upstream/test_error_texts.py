"""Tests for reading the result of a check from the text of containerd's error.

`FAILS` (5xx), `UNREACHABLE`, `SILENT` and `EXPIRED` are *failures*, which count towards an outage. `ERRS` is an error
that we don't understand. It is no failure, since a false outage would give a pod an old image.
`tests/integration/test_check.py` has the errors that the lab can cause in a real containerd.
"""

import pytest

from app.content.values import PullSecret
from app.upstream.error_texts import OWN_TIMEOUT, make_report, may_deny_secret, read_result
from app.upstream.result import CheckReport, CheckResult

# Pieces of containerd's errors.
FAILED_REQUEST = 'failed to resolve reference "x": failed to do request: Head "https://a.test/v2/app/manifests/{}"'
DNS_LOOKUP = "dial tcp: lookup a.test on [::1]:53"
UNEXPECTED_STATUS = "unexpected status from HEAD request to https://a.test/v2/app/manifests/v1"
ACCESS_DENIED = "pull access denied, repository does not exist or may require authorization"
INVALID_DATES = "x509: certificate has expired or is not yet valid: current time 2026-06-01T00:00:00Z"
#: How the error of a transfer begins, and that of a pull.
PREFIXES = ["failed to resolve image", 'failed to pull and unpack image "x": failed to resolve reference "x"']


def _request_error(cause: str, tag: str = "v1") -> str:
    return f"{FAILED_REQUEST.format(tag)}: {cause}"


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
        (f"{DNS_LOOKUP}: server misbehaving", CheckResult.UNREACHABLE),
        (f"{DNS_LOOKUP}: read udp [::1]:4->[::1]:53: read: connection refused", CheckResult.UNREACHABLE),
        (f"{DNS_LOOKUP}: dial udp [::1]:53: connect: network is unreachable", CheckResult.UNREACHABLE),
        (f"{DNS_LOOKUP}: read udp [::1]:4->[::1]:53: i/o timeout", CheckResult.SILENT),
        (f"proxyconnect tcp: {DNS_LOOKUP}: no such host", CheckResult.UNREACHABLE),
        ("proxyconnect tcp: dial tcp 10.0.0.1:3128: i/o timeout", CheckResult.SILENT),
        ("http2: timeout awaiting response headers", CheckResult.SILENT),
        (f"tls: failed to verify certificate: {INVALID_DATES} is after 2026-01-01T00:00:00Z", CheckResult.EXPIRED),
        ("Forbidden", CheckResult.UNREACHABLE),
        ("remote error: tls: certificate required", CheckResult.ERRS),
        ("http: server gave HTTP response to HTTPS client", CheckResult.ERRS),
        (f"{INVALID_DATES} is after 2026-01-01T00:00:00Z", CheckResult.EXPIRED),
        (f"{INVALID_DATES} is before 2027-01-01T00:00:00Z", CheckResult.UNTRUSTED),
        ("x509: certificate signed by unknown authority", CheckResult.UNTRUSTED),
        ("words of a later release", CheckResult.ERRS),
    ],
)
def test_a_broken_way_to_the_registry_is_a_failure_and_an_unknown_error_is_not(error: str, result: CheckResult) -> None:
    assert read_result(_request_error(error)) is result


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
        (f"{ACCESS_DENIED}: server message: insufficient_scope: authorization failed", "pull access denied"),
        (f"{ACCESS_DENIED}: authorization failed: no basic auth credentials", "no basic auth credentials"),
        ("EOF", "EOF"),
        ("net/http: TLS handshake timeout", "net/http: TLS handshake timeout"),
        ("dial tcp 10.0.0.1:443: connect: connection refused", "dial tcp ... connect: connection refused"),
        ("words of a later release", "words of a later release"),
        ("a limit of a later release: 100 redirects", "a limit of a later release: 100 redirects"),
    ],
)
def test_a_report_has_the_standard_words_of_a_status_or_the_plain_words_of_the_cause(error: str, reported: str) -> None:
    text = _request_error(error)

    assert make_report(read_result(text), text, secret=None).error == reported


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
def test_an_errno_that_means_no_route_is_a_failure_only_if_it_comes_from_connect(step: str, words: str) -> None:
    text = _request_error(f"{step}: connect: {words}")

    assert read_result(text) is CheckResult.UNREACHABLE
    assert make_report(CheckResult.UNREACHABLE, text, secret=None).error.endswith(words)
    assert read_result(_request_error(f"{step}: socket: {words}")) is CheckResult.ERRS


@pytest.mark.parametrize(
    "error",
    [
        "dial tcp 10.0.0.1:443: connect: cannot assign requested address",
        "dial tcp 10.0.0.1:443: connect: resource temporarily unavailable",
        "dial tcp 10.0.0.1:443: connect: no buffer space available",
        "dial tcp 10.0.0.1:443: socket: too many open files",
        f"{DNS_LOOKUP}: write udp [::1]:4->[::1]:53: write: operation not permitted",
        f"{DNS_LOOKUP}: write udp [::1]:4->[::1]:53: write: invalid argument",
        "Unable to connect",
    ],
)
def test_a_shortage_on_the_node_and_the_own_words_of_a_proxy_are_no_failure(error: str) -> None:
    assert read_result(_request_error(error)) is CheckResult.ERRS


@pytest.mark.parametrize("tag", ["502", "EOF", "429", "401"])
def test_a_tenant_cannot_choose_the_result_by_the_name_of_an_image(tag: str) -> None:
    assert read_result(_request_error(f"a.test:{tag}/app:{tag}", tag)) is CheckResult.ERRS


@pytest.mark.parametrize("prefix", PREFIXES)
@pytest.mark.parametrize(
    ("error", "result"),
    [
        (f"{UNEXPECTED_STATUS}: 503 Service Unavailable", CheckResult.FAILS),
        (f"{UNEXPECTED_STATUS}: 429 Too Many Requests", CheckResult.LIMITS),
        (f"{UNEXPECTED_STATUS}: 401 Unauthorized", CheckResult.DENIES),
        (
            f"failed to authorize: failed to fetch anonymous token: {UNEXPECTED_STATUS}: 500 Internal Server Error",
            CheckResult.FAILS,
        ),
        ('failed to authorize: failed to fetch oauth token: Post "https://a.test/token": EOF', CheckResult.UNREACHABLE),
        (
            "pull access denied, repository does not exist or may require authorization: server message: EOF",
            CheckResult.DENIES,
        ),
        ("a.test:5000/app:v1: not found", CheckResult.LACKS),
    ],
)
def test_responses_of_the_registry_and_its_token_service_mean_the_same_in_a_transfer_and_a_pull(
    prefix: str, error: str, result: CheckResult
) -> None:
    assert read_result(f"{prefix}: {error}") is result


@pytest.mark.parametrize("prefix", [*PREFIXES, FAILED_REQUEST, f"{PREFIXES[0]}: failed to do request"])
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
        f"{UNEXPECTED_STATUS}: 400 Bad Request - Server message: {UNEXPECTED_STATUS}: 503 Service Unavailable",
    ],
)
def test_an_unknown_cause_is_no_failure_even_if_it_contains_the_words_of_a_known_one(prefix: str, error: str) -> None:
    assert read_result(f"{prefix}: {error}") is CheckResult.ERRS


@pytest.mark.parametrize(
    ("error", "result"),
    [
        ("unable to initialize unpacker: no unpack platforms defined: invalid argument", CheckResult.WORKS),
        ("image verifier bindir blocked pull of x with digest sha256:0 for reason: no such host", CheckResult.WORKS),
        ("blocking pull of x with digest sha256:0: image verifier bindir returned error: EOF", CheckResult.WORKS),
        (
            f"failed to verify image: failed to resolve image: {UNEXPECTED_STATUS}: 503 Service Unavailable",
            CheckResult.UNKNOWN,
        ),
        ("dial tcp 10.0.0.1:443: connect: connection refused", CheckResult.UNKNOWN),
        ("", CheckResult.UNKNOWN),
        (
            f"{PREFIXES[0]}: {UNEXPECTED_STATUS}: 503 unable to initialize unpacker: no unpack platforms defined",
            CheckResult.FAILS,
        ),
    ],
)
def test_only_an_error_in_resolving_is_the_registrys(error: str, result: CheckResult) -> None:
    """An error of the unpacker or of an image verifier shows that the registry has given a digest."""
    assert read_result(error) is result


def test_the_time_limit_of_a_check_is_reported_as_a_timeout() -> None:
    report = make_report(read_result(OWN_TIMEOUT), OWN_TIMEOUT, secret=None)

    assert report == CheckReport(CheckResult.SILENT, "timeout")


@pytest.mark.parametrize(
    "error", ["EOF", "unexpected EOF", "read tcp 10.0.0.1:1->10.0.0.2:443: read: connection reset by peer"]
)
def test_a_broken_connection_may_refuse_a_secret(error: str) -> None:
    """A proxy may hang up on a tenant's invented password, which must not count as an outage."""
    assert may_deny_secret(f'failed to resolve reference "x": Head "https://a.test/v2/app/manifests/v1": {error}')


@pytest.mark.parametrize(
    ("error", "accepts_no_connection", "is_host_usable"),
    [
        pytest.param("dial tcp 192.0.2.1:443: i/o timeout", True, True, id="timeout in connecting"),
        pytest.param(f"{DNS_LOOKUP}: read udp [::1]:4->[::1]:53: i/o timeout", True, True, id="timeout in DNS"),
        pytest.param("read tcp 10.0.0.2:1->10.0.0.1:443: i/o timeout", False, True, id="timeout in reading"),
        pytest.param("http: server gave HTTP response to HTTPS client", False, False, id="no TLS"),
        pytest.param(
            "unexpected status: 502 upstream: server gave HTTP response to HTTPS client",
            False,
            True,
            id="no TLS behind a gateway",
        ),
    ],
)
def test_the_facts_of_a_report_hold_even_if_a_password_hides_all_words_of_the_cause(
    error: str, accepts_no_connection: bool, is_host_usable: bool
) -> None:
    text = _request_error(error)

    report = make_report(read_result(text), text, PullSecret("id", "user", password=error))

    assert report.accepts_no_connection is accepts_no_connection
    assert report.is_host_usable is is_host_usable
