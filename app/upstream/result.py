"""What a registry has done in a check, and how containerd's error shows that. Pure.

The texts are those of containerd 1.6 to 2.4, and of Go's HTTP client. `tests/real/test_check.py` pins them.
"""

import re
from enum import Enum


class CheckResult(Enum):
    """The result of a check. Each value completes the sentence "the registry …"."""

    WORKS = "works"
    ERRS = "responds with an error"  # one that is not understood
    DENIES = "demands a credential: check the pull secret, the name and the tag (Rykte can't see past the login)"
    LACKS = "lacks the image"
    LIMITS = "limits the rate"
    UNTRUSTED = "has a certificate that this node does not accept"
    FAILS = "responds with a server error"
    UNREACHABLE = "can't be reached"
    SILENT = "does not respond"
    UNKNOWN = "can't be checked"  # containerd did not get as far as the registry

    @property
    def is_failure(self) -> bool:
        """Whether the registry has given no verdict."""
        return self in (CheckResult.FAILS, CheckResult.UNREACHABLE, CheckResult.SILENT)

    @property
    def is_response(self) -> bool:
        """Whether a host has responded. A certificate that is not accepted may be that of a firewall."""
        return self not in (CheckResult.UNREACHABLE, CheckResult.SILENT, CheckResult.UNTRUSTED, CheckResult.UNKNOWN)

    @property
    def is_refusal(self) -> bool:
        """Whether a pull would get nothing, even with the right credential."""
        return self.is_failure or self in (CheckResult.LACKS, CheckResult.LIMITS, CheckResult.UNTRUSTED)


#: The first match counts. A name can't imitate these texts, since it has no spaces.
_ERRORS = {
    r": 40[13]\b|pull access denied|no basic auth credentials": CheckResult.DENIES,
    r": 429\b": CheckResult.LIMITS,
    r"rejecting \d+ byte manifest": CheckResult.WORKS,
    r"context deadline exceeded": CheckResult.SILENT,
    r": x509: ": CheckResult.UNTRUSTED,
    r": 5\d\d\b": CheckResult.FAILS,
    r": (dial tcp|proxyconnect tcp|net/http: (TLS handshake )?timeout)": CheckResult.UNREACHABLE,
    # These are of a proxy.
    r": (Forbidden|Internal Server Error|Bad Gateway|Service Unavailable|Gateway Time-?out)$": CheckResult.UNREACHABLE,
    # The atomic group keeps the time linear if a registry's text repeats these words.
    r"\A(?>.*?failed to resolve ).*(: not found$|unsupported protocol scheme)": CheckResult.LACKS,
}
_BROKEN = r": (read tcp|write tcp|(unexpected )?EOF$)"


def read_error(text: str, *, wants_certificate: bool = False) -> CheckResult:
    """Return what the registry has done, by the error of a check that has reached its redirect.

    A check has no client certificate. So if the host `wants_certificate`, a broken connection is its verdict.
    """
    errors = _ERRORS | {_BROKEN: CheckResult.DENIES if wants_certificate else CheckResult.UNREACHABLE}
    otherwise = CheckResult.ERRS if "failed to resolve" in text else CheckResult.WORKS
    return next((result for error, result in errors.items() if re.search(error, text)), otherwise)
