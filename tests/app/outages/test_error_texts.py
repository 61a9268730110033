"""Tests for reading what a registry has done from the text of containerd's error.

All that comes back from a registry check is a text, which names the steps and then the *cause*:

    failed to resolve image: failed to do request: dial tcp 10.0.0.1:443: connect: connection refused

`read_result` turns such a text into a result, which reads as "the registry …": `FAILS` with a 5xx, is `UNREACHABLE`,
and so on. Some results are *failures*, and count towards an outage. In an outage, pods get possibly old images from
other nodes, so a text must never be a failure unless we are sure.

`tests/integration/test_check.py` has the errors that the lab can cause in a real containerd.
"""

import pytest

from app.outages.error_texts import make_report, may_deny_secret, read_result
from app.outages.result import CheckResult
from tests.app.outages.containerd_errors import (
    DNS_LOOKUP,
    INVALID_DATES,
    PREFIXES,
    UNEXPECTED_STATUS,
    failed_request,
    request_error,
)

# -- the result of each known cause. The failures are `UNREACHABLE`, `SILENT`, `FAILS` and `EXPIRED` --


@pytest.mark.parametrize(
    "cause",
    [
        "dial tcp [fd00::1]:443: connect: network is unreachable",
        "read tcp 10.0.0.2:1->10.0.0.1:443: read: connection reset by peer",
        "net/http: TLS handshake timeout",  # the connection never became usable
        # DNS.
        "dial tcp: lookup a.test: no such host",
        "dial tcp: lookup a.test: Temporary failure in name resolution",
        f"{DNS_LOOKUP}: server misbehaving",
        f"{DNS_LOOKUP}: read udp [::1]:4->[::1]:53: read: connection refused",
        f"{DNS_LOOKUP}: dial udp [::1]:53: connect: network is unreachable",
        # The node's proxy can't be reached.
        "proxyconnect tcp: dial tcp 10.0.0.1:3128: connect: connection refused",
        f"proxyconnect tcp: {DNS_LOOKUP}: no such host",
        # The proxy refuses the CONNECT, of which Go reports only the reason phrase.
        "Service Unavailable",
        "Forbidden",
    ],
)
def test_a_missing_or_broken_connection_means_unreachable(cause: str) -> None:
    assert read_result(request_error(cause)) is CheckResult.UNREACHABLE


@pytest.mark.parametrize(
    "cause",
    [
        "net/http: timeout awaiting response headers",
        "http2: timeout awaiting response headers",
        "dial tcp 10.0.0.1:443: i/o timeout",
        "dial tcp: lookup a.test: i/o timeout",
        f"{DNS_LOOKUP}: read udp [::1]:4->[::1]:53: i/o timeout",
        "proxyconnect tcp: dial tcp 10.0.0.1:3128: i/o timeout",
    ],
)
def test_a_timeout_in_dns_connecting_or_responding_means_silent(cause: str) -> None:
    assert read_result(request_error(cause)) is CheckResult.SILENT


@pytest.mark.parametrize(
    ("cause", "result"),
    [
        ("unexpected status: 522 ", CheckResult.FAILS),  # a status of Cloudflare, which has no standard words
        ("unexpected status: 403 Forbidden - Server message: upstream: 502 Bad Gateway", CheckResult.DENIES),
    ],
)
def test_the_status_of_the_response_decides_and_not_its_message(cause: str, result: CheckResult) -> None:
    assert read_result(request_error(cause)) is result


@pytest.mark.parametrize(
    ("cause", "result"),
    [
        (f"tls: failed to verify certificate: {INVALID_DATES} is after 2026-01-01T00:00:00Z", CheckResult.EXPIRED),
        (f"{INVALID_DATES} is after 2026-01-01T00:00:00Z", CheckResult.EXPIRED),
        (f"{INVALID_DATES} is before 2027-01-01T00:00:00Z", CheckResult.UNTRUSTED),
        ("x509: certificate signed by unknown authority", CheckResult.UNTRUSTED),
    ],
)
def test_a_bad_certificate_is_a_failure_only_if_it_has_expired(cause: str, result: CheckResult) -> None:
    """A certificate that is not valid yet points to a wrong clock, and an unknown authority to a wrong setting."""
    assert read_result(request_error(cause)) is result


@pytest.mark.parametrize(
    "cause",
    [
        "remote error: tls: certificate required",
        "http: server gave HTTP response to HTTPS client",
        "words of a later release",
    ],
)
def test_a_wrong_tls_setting_or_an_unknown_cause_is_no_failure(cause: str) -> None:
    assert read_result(request_error(cause)) is CheckResult.ERRS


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
def test_a_response_means_the_same_through_both_apis_of_containerd(
    prefix: str, error: str, result: CheckResult
) -> None:
    assert read_result(f"{prefix}: {error}") is result


# -- texts that only look like a failure --
# `ERRS` is for a cause that we don't understand, and `UNKNOWN` for a text that shows no request to the registry.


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
        "operation not permitted",  # an eBPF load balancer without backends
        "invalid argument",  # a `blackhole` route
        "permission denied",  # a `prohibit` route
    ],
)
@pytest.mark.parametrize("step", ["dial tcp 10.0.0.1:443", "proxyconnect tcp: dial tcp 10.0.0.1:3128"])
def test_a_network_errno_is_a_failure_from_connect_but_not_from_socket(step: str, words: str) -> None:
    """From `connect`, each means that something blocks the way to the host. `socket` involves only the node."""
    text = request_error(f"{step}: connect: {words}")

    assert read_result(text) is CheckResult.UNREACHABLE
    assert make_report(CheckResult.UNREACHABLE, text, secret=None).error.endswith(words)
    assert read_result(request_error(f"{step}: socket: {words}")) is CheckResult.ERRS


@pytest.mark.parametrize(
    "error",
    [
        "dial tcp 10.0.0.1:443: connect: cannot assign requested address",
        "dial tcp 10.0.0.1:443: connect: resource temporarily unavailable",
        "dial tcp 10.0.0.1:443: connect: no buffer space available",
        "dial tcp 10.0.0.1:443: socket: too many open files",
        # A write gets these two errors if the node's conntrack or neighbour table is full.
        f"{DNS_LOOKUP}: write udp [::1]:4->[::1]:53: write: operation not permitted",
        f"{DNS_LOOKUP}: write udp [::1]:4->[::1]:53: write: invalid argument",
        "Unable to connect",  # a proxy's reason phrase that is not a standard one
    ],
)
def test_a_shortage_on_the_node_or_an_odd_proxy_error_is_no_failure(error: str) -> None:
    """Any pod can use up the node's ports or files, and so could fake an outage while the registry works."""
    assert read_result(request_error(error)) is CheckResult.ERRS


@pytest.mark.parametrize("tag", ["502", "EOF", "429", "401"])
def test_a_pod_cannot_choose_the_result_by_the_name_of_its_image(tag: str) -> None:
    """The text quotes the image's name, whose port and tag here look like a status or an error."""
    assert read_result(request_error(f"a.test:{tag}/app:{tag}", tag)) is CheckResult.ERRS


@pytest.mark.parametrize("prefix", [*PREFIXES, failed_request(), f"{PREFIXES[0]}: failed to do request"])
@pytest.mark.parametrize(
    "error",
    [
        # containerd's own policy ("callscreen") blocks the request. The first two are from its documentation.
        'destination policy: Head "http://127.0.0.1:1/x?token=%5BREDACTED%5D": callscreen: blocked'
        " http://127.0.0.1:1/x?token=%5BREDACTED%5D: scheme not permitted",
        'destination policy: Head "http://10.0.0.1/x?token=%5BREDACTED%5D": dial tcp 10.0.0.1:80: callscreen: blocked'
        " 10.0.0.1 port 80 (private): class not permitted",
        "dial tcp 10.0.0.1:80: callscreen: blocked 10.0.0.1 port 80 (private): class not permitted",
        # A known cause with other words in it, behind it, or before it.
        "dial tcp 10.0.0.1:80: socket: too many open files",
        "dial tcp 10.0.0.1:80: connect: connection refused by a new policy",
        "a new step: dial tcp 10.0.0.1:80: connect: connection refused",
        "a new step: context deadline exceeded",
        "a new step: 503 Service Unavailable",
        # Causes that sound like the trouble of a server.
        "Proxy Authentication Required",
        "stream error: stream ID 1; INTERNAL_ERROR; received from peer",
        f"{UNEXPECTED_STATUS}: 400 Bad Request - Server message: {UNEXPECTED_STATUS}: 503 Service Unavailable",
    ],
)
def test_an_unknown_cause_that_resembles_a_known_one_is_no_failure(prefix: str, error: str) -> None:
    assert read_result(f"{prefix}: {error}") is CheckResult.ERRS


@pytest.mark.parametrize(
    ("error", "result"),
    [
        ("unable to initialize unpacker: no unpack platforms defined: invalid argument", CheckResult.WORKS),
        ("image verifier bindir blocked pull of x with digest sha256:0 for reason: no such host", CheckResult.WORKS),
        ("blocking pull of x with digest sha256:0: image verifier bindir returned error: EOF", CheckResult.WORKS),
        # These texts don't begin with the step of resolving, so nothing shows that our registry was asked.
        (
            f"failed to verify image: failed to resolve image: {UNEXPECTED_STATUS}: 503 Service Unavailable",
            CheckResult.UNKNOWN,
        ),
        ("dial tcp 10.0.0.1:443: connect: connection refused", CheckResult.UNKNOWN),
        ("", CheckResult.UNKNOWN),
        # The registry's response only quotes the unpacker's words.
        (
            f"{PREFIXES[0]}: {UNEXPECTED_STATUS}: 503 unable to initialize unpacker: no unpack platforms defined",
            CheckResult.FAILS,
        ),
    ],
)
def test_only_an_error_in_the_step_of_resolving_is_blamed_on_the_registry(error: str, result: CheckResult) -> None:
    """The unpacker and the image verifiers run later, so their errors show that the registry gave a digest."""
    assert read_result(error) is result


@pytest.mark.parametrize(
    "error", ["EOF", "unexpected EOF", "read tcp 10.0.0.1:1->10.0.0.2:443: read: connection reset by peer"]
)
def test_a_broken_connection_may_only_be_a_way_to_deny_a_secret(error: str) -> None:
    """A proxy may hang up on a pod's invented password, which must not count as an outage."""
    assert may_deny_secret(f'failed to resolve reference "x": Head "https://a.test/v2/app/manifests/v1": {error}')
