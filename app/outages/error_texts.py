"""Reads the result of a check from containerd's error, which is only a text. Pure.

The text names the steps that have led to the error, and then its cause:

    failed to resolve image: failed to do request: dial tcp 10.0.0.1:443: connect: connection refused
    └─ `_RESOLVE_STEPS` ─────────────────────────┘ └─ `_RESULT_BY_CAUSE`: UNREACHABLE ──────────────┘

A text that we don't know is never a failure, because a wrong outage is much worse than a failed attempt. The texts are
those of containerd 1.7 to 2.4, and of Go's HTTP client. `tests/integration/test_check.py` pins them.

So these failures are no outage: the registry refuses the TLS handshake, a proxy reports the failure in its own words
instead of a status's standard phrase (as tinyproxy does), or the node itself lacks ports or file descriptors.
"""

import re
from http import HTTPStatus
from http.client import responses

from app.content.values import PullSecret
from app.outages.plain_words import plain_words
from app.outages.result import CheckReport, CheckResult

#: The error of a check that our own time limit has ended. It does not say which step has taken the time.
OWN_TIMEOUT = "context deadline exceeded"

#: The errors of the steps that follow when the registry has given a digest: the unpacker and the image verifiers.
_ERROR_AFTER_DIGEST = re.compile(
    r"unable to initialize unpacker: no unpack platforms defined"
    r"|image verifier \S+ blocked pull of |blocking pull of \S+ with digest \S+ image verifier "
)
#: The steps that containerd and Go name before the cause of an error in resolving.
_RESOLVE_STEPS = re.compile(
    r'(rpc error: code = \w+ desc = |failed to pull and unpack image "[^"]*": )*'
    r'failed to resolve (image|reference "[^"]*"): '
    r'((failed to (do request|authorize|authorize redirect|fetch (anonymous|oauth) token)|(Head|Get|Post) "[^"]*"): )*'
)

# The pieces of `_RESULT_BY_CAUSE`.
_STATUS = r"unexpected status( from [A-Z]+ request to \S+)?: "
_DIAL = r"(proxyconnect tcp: )?dial tcp"
_LOOKUP = rf"{_DIAL}: lookup \S+( on \S+)?:( (dial|read|write) (udp|tcp) \S+)?"
#: Go's words for the errnos by which the kernel says that there is no way to a host. A shortage on the node itself,
#: such as of ports or file descriptors, is not among them: a tenant can cause it, and the registry works meanwhile.
_NO_WAY_ERRORS = (
    "connection refused",
    "connection timed out",
    "no route to host",
    "host is down",
    "network is unreachable",
    "network is down",
    "machine is not on the network",  # ICMP's "host isolated"
    "protocol not available",  # a firewall that rejects with ICMP's "protocol unreachable"
)
#: These mean the same, but only while connecting. A write gets the first two if the node's own conntrack or
#: neighbour table is full.
_CONNECT_ERRORS = (
    "operation not permitted",  # a Service without backends, with the eBPF load balancer of Cilium or Calico
    "invalid argument",  # a `blackhole` route
    "permission denied",  # a `prohibit` route, or ICMPv6's "administratively prohibited"
)
_NO_WAY = rf"((connect|read|write): ({'|'.join(_NO_WAY_ERRORS)})|connect: ({'|'.join(_CONNECT_ERRORS)}))"
_BROKEN_CONNECTION = (
    r"(proxyconnect tcp: |net/http: HTTP/1.x transport connection broken: )?"
    r"((read|write) tcp \S+ (read|write): (connection (reset by peer|timed out)|broken pipe)|(unexpected )?EOF)$"
)
_DIAL_TIMEOUT = rf"({_DIAL} \S+|{_LOOKUP}) i/o timeout$"
_X509 = r"(tls: failed to verify certificate: )?"

#: Patterns for the start of the cause; the first match counts. Apart from the 5xx status, those of failures spell out
#: the whole cause, since a new one may only look alike: containerd's destination policy says "dial tcp" too.
_RESULT_BY_CAUSE = {
    rf"{_STATUS}429\b": CheckResult.LIMITS,
    rf"{_STATUS}5\d\d\b": CheckResult.FAILS,
    r"rejecting \d+ byte manifest": CheckResult.WORKS,  # the check has named a large layer
    r"\S+: not found$": CheckResult.LACKS,
    _DIAL_TIMEOUT: CheckResult.SILENT,
    r"(net/http|http2): timeout awaiting response headers$": CheckResult.SILENT,
    # The pattern requires "is after", because Go uses the same first words for a certificate that is not valid yet.
    # Such an error points to a wrong clock, and would otherwise count as an outage.
    rf"{_X509}x509: certificate has expired or is not yet valid: current time \S+ is after \S+$": CheckResult.EXPIRED,
    rf"{_X509}x509: ": CheckResult.UNTRUSTED,
    rf"({_DIAL} \S+|{_LOOKUP}) {_NO_WAY}$": CheckResult.UNREACHABLE,
    _BROKEN_CONNECTION: CheckResult.UNREACHABLE,
    r"net/http: TLS handshake timeout$": CheckResult.UNREACHABLE,
    rf"{_LOOKUP} (no such host|server misbehaving|Temporary failure in name resolution|Try again)$": (
        CheckResult.UNREACHABLE
    ),
    # Go reports a proxy's refusal to connect with only the reason phrase.
    r"(Forbidden|Internal Server Error|Bad Gateway|Service Unavailable|Gateway Time-?out)$": CheckResult.UNREACHABLE,
}
#: containerd's words for a denial without a status. It may use both, and the first says more.
_DENIAL_WORDS = ("no basic auth credentials", "pull access denied")
#: If no cause above matches, a denial counts anywhere in the text. If it were missed, `--stale-tags` would give an
#: image to a denied secret.
_DENIAL = re.compile("|".join([r" 40[13]\b", *_DENIAL_WORDS]))
#: A policy has blocked the image. Any other status that we don't know may be an incident.
_BLOCKING_STATUSES = (HTTPStatus.PRECONDITION_FAILED, HTTPStatus.UNAVAILABLE_FOR_LEGAL_REASONS)
#: Go's words when it expects TLS, and the host speaks something else.
_NO_TLS_ERRORS = ("server gave HTTP response to HTTPS client", "first record does not look like a TLS handshake")


def read_result(text: str) -> CheckResult:
    """Return what the registry has done, according to containerd's error."""
    if text == OWN_TIMEOUT:
        return CheckResult.SILENT
    if _ERROR_AFTER_DIGEST.match(text):
        return CheckResult.WORKS

    steps = _RESOLVE_STEPS.match(text)
    if steps:
        cause = text[steps.end() :]
        for pattern, result in _RESULT_BY_CAUSE.items():
            if re.match(pattern, cause):
                return result

    if _DENIAL.search(text):
        return CheckResult.DENIES
    # Without the steps of resolving, nothing shows that containerd has got as far as the registry.
    return CheckResult.ERRS if steps else CheckResult.UNKNOWN


def make_report(result: CheckResult, text: str, secret: PullSecret | None) -> CheckReport:
    """Return the report for this result, with the cause in containerd's error `text`. `secret` is the check's."""
    if result in (CheckResult.WORKS, CheckResult.LACKS, CheckResult.UNKNOWN):
        return CheckReport(result)
    if text == OWN_TIMEOUT:
        return CheckReport(result, "timeout")

    steps = _RESOLVE_STEPS.match(text)
    cause = text[steps.end() :] if steps else text

    # Take only the number of a status, since the registry chooses the words behind it.
    _, _, behind_status = cause.partition("status")
    if status_match := re.search(r": ([1-9][0-9][0-9])(?: |$)", behind_status):
        status = int(status_match[1])
        return CheckReport(result, _describe_status(status), is_blocked=status in _BLOCKING_STATUSES)

    # containerd goes on to say that the repository "does not exist", which is only its guess.
    for words in _DENIAL_WORDS:
        if words in cause:
            return CheckReport(result, words)

    return CheckReport(
        result,
        plain_words(cause, secret),
        lacks_tls=cause.endswith(_NO_TLS_ERRORS),
        accepts_no_connection=bool(re.match(_DIAL_TIMEOUT, cause)),
    )


def _describe_status(status: int) -> str:
    # This 404 is not about the image, but comes from a token service, for example. "Not Found" would mislead.
    if status == HTTPStatus.NOT_FOUND:
        return "status 404"
    return f"{status} {responses.get(status, '')}".rstrip()


def may_deny_secret(text: str) -> bool:
    """Return whether this failure of a check with a secret may only be a way to deny that secret.

    Real token services have responded 500 to a wrong password, and a proxy may close the connection for an odd one. If
    that were an outage, a pod with an outdated first secret would get an old image, and one with an invented secret a
    private image. If the token service or the proxy is really down, a check without a secret shows that.
    """
    return bool(re.search(rf"failed to (authorize|fetch \w+ token)|{OWN_TIMEOUT}|{_BROKEN_CONNECTION}", text))
