"""What a check can find at one host, and which host decides if a hosts.toml has several. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto


class CheckResult(Enum):
    """What happened in a check; read each as "the registry ...". The names appear in the debug log."""

    WORKS = auto()  # it has given a digest

    # Errors that don't show an outage.
    ERRS = auto()  # an error that we don't understand, or that may only be a way to deny the check's secret
    DENIES = auto()  # 401 or 403
    LACKS = auto()  # 404
    RESPONDS = auto()  # 404 for a random name: the registry is there, but may or may not have the pull's own name
    LIMITS = auto()  # 429
    UNTRUSTED = auto()  # this node does not accept its certificate

    # The failures.
    EXPIRED = auto()  # its certificate has expired
    FAILS = auto()  # 5xx
    UNREACHABLE = auto()  # no connection, or a broken one
    SILENT = auto()  # no response in time

    UNKNOWN = auto()  # no result: nothing shows that containerd has asked the registry

    @property
    def is_failure(self) -> bool:
        """Whether the result counts towards an outage."""
        return self in (CheckResult.EXPIRED, CheckResult.FAILS, CheckResult.UNREACHABLE, CheckResult.SILENT)

    @property
    def may_need_secret(self) -> bool:
        """Whether a check with a secret might get further. Some registries hide private repositories behind a 404."""
        return self in (CheckResult.DENIES, CheckResult.LACKS, CheckResult.RESPONDS, CheckResult.LIMITS)

    @property
    def rules_out_fallback(self) -> bool:
        """Whether no pull secret would get an image from this registry, so a slow pull stays with its peers."""
        return self.is_failure or self in (CheckResult.LIMITS, CheckResult.UNTRUSTED)


@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of a check, with its details."""

    result: CheckResult
    #: The cause for people to read: a status such as `502 Bad Gateway`, or the `plain_words` of containerd's error.
    #: Empty for the registry's own 404. Nothing may be decided by this text, since it can lack any word.
    error: str = ""
    #: Whether this is the report of a host that `may_serve_others`, while another host's check has failed.
    has_failing_host: bool = False
    #: Whether the check had to ask for a random name instead of the pull's own; see `check.py`. It matters only for
    #: failures, and is not set for `RESPONDS`.
    is_for_random_name: bool = field(default=False, compare=False)
    #: Whether containerd has expected TLS, and the host speaks something else.
    lacks_tls: bool = False
    #: Whether containerd has given up connecting to the host. After any other timeout, it may only be busy.
    accepts_no_connection: bool = False
    #: Whether the host has responded with a status by which a policy blocks an image, as Harbor's 412.
    is_blocked: bool = False
    #: Whether another host of the hosts.toml might still give the image, so that this report is not the last word.
    is_contested: bool = field(default=False, compare=False)

    @property
    def is_refusal(self) -> bool:
        """Whether the registry has said no to this name, for the check's secret."""
        says_no = self.result in (CheckResult.DENIES, CheckResult.LACKS) or self.is_blocked
        return says_no and not self.is_contested

    @property
    def is_host_usable(self) -> bool:
        """Whether containerd could ever pull from this host, which it can't without working TLS.

        k3s writes such a host: it adds an `https://` URL behind each registry that has no TLS.
        """
        return self.result is not CheckResult.UNTRUSTED and not self.lacks_tls

    @property
    def may_serve_others(self) -> bool:
        """Whether the host has turned this check away, but might give a digest to a pull with the right credential."""
        return self.is_host_usable and self.result in (CheckResult.DENIES, CheckResult.ERRS)


WORKS = CheckReport(CheckResult.WORKS)
UNKNOWN = CheckReport(CheckResult.UNKNOWN)
_NO_RESPONSE = (CheckResult.UNREACHABLE, CheckResult.SILENT)


def combine_hosts(reports: Sequence[CheckReport]) -> CheckReport:
    """Return the report of a whole check from those of a hosts.toml's hosts, which are in containerd's order."""
    deciding = _find_deciding_report(reports)

    # A denial counts although another host does not respond, since a firewall may block that one on purpose. A 404 does
    # not: it may come from a cache that lacks the image because its registry is down.
    ignored = () if deciding.result is CheckResult.LACKS else _NO_RESPONSE
    is_contested = any(each.is_host_usable and not each.is_refusal and each.result not in ignored for each in reports)
    return replace(deciding, is_contested=is_contested)


def _find_deciding_report(reports: Sequence[CheckReport]) -> CheckReport:
    if WORKS in reports:
        return WORKS

    # There is no outage as long as some host may serve pulls.
    for report in reports:
        if report.may_serve_others:
            return replace(report, has_failing_host=any(other.result.is_failure for other in reports))

    # A host that we could not check may be working.
    if not reports or UNKNOWN in reports:
        return UNKNOWN

    # The last host that responds decides. So the 404 of a cache does not hide a 503 of the registry behind it, and a
    # registry that a firewall blocks on purpose is no outage while its cache responds.
    usable = [report for report in reports if report.is_host_usable]
    with_response = [report for report in usable if report.result not in _NO_RESPONSE]
    if with_response:
        return with_response[-1]

    # A host that accepts connections and hangs may be a cache that is only busy, so it comes before an unreachable one.
    hanging = [report for report in usable if report.result is CheckResult.SILENT and not report.accepts_no_connection]
    if hanging:
        return hanging[-1]

    return usable[-1] if usable else reports[-1]
