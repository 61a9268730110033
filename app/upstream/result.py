"""What a registry has done in a check, and how containerd's error shows that. Pure.

The texts are those of containerd 1.7 to 2.4, and of Go's HTTP client. `tests/integration/test_check.py` pins them.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from http.client import responses


class CheckResult(Enum):
    """What the registry has done in a check."""

    WORKS = auto()
    ERRS = auto()  # an error that is not understood
    DENIES = auto()  # it demands a credential
    LACKS = auto()  # 404
    RESPONDS = auto()  # 404 for a random name, which says nothing about the real one
    LIMITS = auto()  # 429
    UNTRUSTED = auto()  # this node does not accept its certificate
    EXPIRED = auto()  # its certificate has expired
    FAILS = auto()  # 5xx
    UNREACHABLE = auto()
    SILENT = auto()  # no response in time
    UNKNOWN = auto()  # nothing shows that containerd has asked the registry

    @property
    def is_failure(self) -> bool:
        """Whether the result counts towards an outage. A refusal such as 401, 404 or 429 does not."""
        return self in (CheckResult.EXPIRED, CheckResult.FAILS, CheckResult.UNREACHABLE, CheckResult.SILENT)

    @property
    def is_refusal(self) -> bool:
        """Whether a pull would get nothing, even with the right credential."""
        return self.is_failure or self in (CheckResult.LACKS, CheckResult.LIMITS, CheckResult.UNTRUSTED)


@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of a check, and its error in containerd's standard words, such as `502 Bad Gateway`.

    `error` is empty if the error is not understood. It never has a text that the registry has chosen.
    """

    result: CheckResult
    error: str = ""
    has_failing_host: bool = False  # this is one host's refusal, and the result of another one is a failure
    is_for_random_name: bool = field(default=False, compare=False)

    @property
    def has_vote(self) -> bool:
        """Whether the host could ever serve a pull. k3s names an `https://` host behind each registry without TLS."""
        return self.result is not CheckResult.UNTRUSTED and self.error not in _NO_TLS_ERRORS

    @property
    def accepts_no_connection(self) -> bool:
        """Whether containerd has given up connecting to the host. After any other timeout, it may only be busy."""
        return self.error == _DIAL_TIMEOUT

    @property
    def may_serve(self) -> bool:
        """Whether the host might serve another pull: it demands a credential, or its error is not understood."""
        return self.has_vote and self.result in (CheckResult.DENIES, CheckResult.ERRS)


WORKS = CheckReport(CheckResult.WORKS)
UNKNOWN = CheckReport(CheckResult.UNKNOWN)
#: The error of a check that our own time limit has ended. It does not say which step has taken the time.
OWN_TIMEOUT = "context deadline exceeded"
_DIAL_TIMEOUT = "i/o timeout"
_NO_TLS_ERRORS = ("server gave HTTP response to HTTPS client", "first record does not look like a TLS handshake")
EXPIRED_ERROR = "x509: certificate has expired"
#: The errors of the steps that follow when the registry has given a digest.
_RESOLVED = re.compile(
    r"unable to initialize unpacker: no unpack platforms defined"
    r"|image verifier \S+ blocked pull of |blocking pull of \S+ with digest \S+ image verifier "
)
#: The steps that containerd and Go name before the cause of an error in resolving.
_STEPS = re.compile(
    r'(rpc error: code = \w+ desc = |failed to pull and unpack image "[^"]*": )*'
    r'failed to resolve (image|reference "[^"]*"): '
    r'((failed to (do request|authorize|authorize redirect|fetch (anonymous|oauth) token)|(Head|Get|Post) "[^"]*"): )*'
)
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
#: These say so only while connecting. A write gets the first two if the node's conntrack or neighbour table is full.
_CONNECT_ERRORS = (
    "operation not permitted",  # a Service without backends, with the eBPF load balancer of Cilium or Calico
    "invalid argument",  # a `blackhole` route
    "permission denied",  # a `prohibit` route, or ICMPv6's "administratively prohibited"
)
_NO_WAY = rf"((connect|read|write): ({'|'.join(_NO_WAY_ERRORS)})|connect: ({'|'.join(_CONNECT_ERRORS)}))"
_BROKEN = (
    r"(proxyconnect tcp: |net/http: HTTP/1.x transport connection broken: )?"
    r"((read|write) tcp \S+ (read|write): (connection (reset by peer|timed out)|broken pipe)|(unexpected )?EOF)$"
)
_X509 = r"(tls: failed to verify certificate: )?"
#: Patterns for the start of the cause; the first match counts. Those of failures spell out the whole text, since a new
#: one may only look alike: containerd's destination policy refuses a connection with "dial tcp" too.
_CAUSES = {
    rf"{_STATUS}429\b": CheckResult.LIMITS,
    rf"{_STATUS}5\d\d\b": CheckResult.FAILS,
    r"rejecting \d+ byte manifest": CheckResult.WORKS,  # the check has named a large layer
    r"\S+: not found$": CheckResult.LACKS,
    rf"({_DIAL} \S+|{_LOOKUP}) i/o timeout$": CheckResult.SILENT,
    r"(net/http|http2): timeout awaiting response headers$": CheckResult.SILENT,
    # The pattern requires "is after", because Go uses the same first words for a certificate that is not valid yet.
    # Such an error points to a wrong clock, and would otherwise count as an outage.
    rf"{_X509}{EXPIRED_ERROR} or is not yet valid: current time \S+ is after \S+$": CheckResult.EXPIRED,
    rf"{_X509}x509: ": CheckResult.UNTRUSTED,
    rf"({_DIAL} \S+|{_LOOKUP}) {_NO_WAY}$|{_BROKEN}|net/http: TLS handshake timeout$": CheckResult.UNREACHABLE,
    rf"{_LOOKUP} (no such host|server misbehaving|Temporary failure in name resolution|Try again)$": (
        CheckResult.UNREACHABLE
    ),
    # Go reports a proxy's refusal to connect with only the reason phrase.
    r"(Forbidden|Internal Server Error|Bad Gateway|Service Unavailable|Gateway Time-?out)$": CheckResult.UNREACHABLE,
}
#: A refusal counts in any wording. If it were missed, `--stale-tags` would give an image to a refused secret.
_DENIAL = re.compile(r" 40[13]\b|pull access denied|no basic auth credentials")
#: The usual errors that have no status. The first one that containerd's text contains is reported.
_PHRASES = (
    "destination policy",
    "x509: certificate signed by unknown authority",
    "x509: certificate has expired or is not yet valid",
    *_NO_TLS_ERRORS,
    "no basic auth credentials",
    "pull access denied",
    "TLS handshake timeout",
    "timeout awaiting response headers",
    _DIAL_TIMEOUT,
    "no such host",
    "server misbehaving",
    "connection refused",
    "connection reset by peer",
    "no route to host",
    "network is unreachable",
    # These need their system call, since words such as "invalid argument" also end errors of other kinds.
    *(f"connect: {each}" for each in (*_NO_WAY_ERRORS, *_CONNECT_ERRORS)),
    "unexpected EOF",
    # Go reports the status of a proxy without its number.
    *(responses[status] for status in (407, 500, 502, 503, 504)),
)
#: The error of these results if no status or phrase says more.
_DEFAULT_ERRORS = {CheckResult.UNTRUSTED: "x509: certificate not accepted", CheckResult.SILENT: "timeout"}


def read_error(text: str) -> CheckResult:
    """Return what the registry has done, by the error of a check. A text that is not known is never a failure."""
    if text == OWN_TIMEOUT:
        return CheckResult.SILENT
    if _RESOLVED.match(text):
        return CheckResult.WORKS
    steps = _STEPS.match(text)
    for pattern, result in _CAUSES.items():
        if steps and re.match(pattern, text[steps.end() :]):
            return result
    if _DENIAL.search(text):
        return CheckResult.DENIES
    return CheckResult.ERRS if steps else CheckResult.UNKNOWN


def report(result: CheckResult, text: str) -> CheckReport:
    """Return the report of a check that has this result, and has ended with containerd's error `text`."""
    if result is CheckResult.EXPIRED:
        return CheckReport(result, EXPIRED_ERROR)
    if result in (CheckResult.WORKS, CheckResult.LACKS, CheckResult.UNKNOWN):
        return CheckReport(result)
    if status := re.search(r": ([45][0-9][0-9])(?: |$)", text):
        return CheckReport(result, f"{status[1]} {responses.get(int(status[1]), '')}".rstrip())
    return CheckReport(result, next((each for each in _PHRASES if each in text), _DEFAULT_ERRORS.get(result, "")))


def may_refuse_secret(text: str) -> bool:
    """Return whether this failure of a check with a secret may only be a way to refuse that secret.

    Real token services have responded 500 to a wrong password, and a proxy may close the connection for an odd one. A
    pod with an outdated first secret would then get an old image, and one with an invented secret a private image. If
    the token service or the proxy is down, a check without a secret shows that.
    """
    return bool(re.search(rf"failed to (authorize|fetch \w+ token)|{OWN_TIMEOUT}|{_BROKEN}", text))


def combine(reports: Sequence[CheckReport]) -> CheckReport:
    """Return the result of a check from those of a hosts.toml's hosts, which are in containerd's order.

    1. If any host gives the digest, the registry works.
    2. Otherwise a host decides that `may_serve`.
    3. Otherwise the last host that responds decides. So the 404 of a cache does not hide a server error of the registry
       behind it, and a host that a firewall blocks on purpose does not count as an outage.
    4. Otherwise a host that hangs comes before one that can't be reached, since it may be a cache that is only busy.
    """
    if WORKS in reports:
        return WORKS
    if refusal := next((each for each in reports if each.may_serve), None):
        return replace(refusal, has_failing_host=any(each.result.is_failure for each in reports))
    if not reports or UNKNOWN in reports:
        return UNKNOWN
    votes = [each for each in reports if each.has_vote]
    responses = [each for each in votes if each.result not in (CheckResult.UNREACHABLE, CheckResult.SILENT)]
    hanging = [each for each in votes if each.result is CheckResult.SILENT and not each.accepts_no_connection]
    return (responses or hanging or votes or reports)[-1]
