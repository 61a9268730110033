"""What a registry has done in a check, and how containerd's error shows that. Pure.

The texts are those of containerd 1.6 to 2.4, and of Go's HTTP client. `tests/real/test_check.py` pins them.
"""

import re
from enum import Enum


class CheckResult(Enum):
    """The result of a check. Each value completes the sentence "the registry …"."""

    WORKS = "works"  # also for each error that is not understood
    DENIES = "demands a credential"
    LACKS = "lacks the image"
    LIMITS = "limits the rate"
    FAILS = "is down"
    SILENT = "does not respond"
    UNKNOWN = "can't be checked"  # containerd did not get as far as the registry

    @property
    def is_failure(self) -> bool:
        """Whether the registry has given no verdict."""
        return self in (CheckResult.FAILS, CheckResult.SILENT)

    @property
    def is_refusal(self) -> bool:
        """Whether a pull would get nothing, even with the right credential."""
        return self.is_failure or self in (CheckResult.LACKS, CheckResult.LIMITS)


#: The first match counts. A name can't imitate these texts, since it has no spaces.
_ERRORS = {
    r": 40[13]\b|pull access denied|no basic auth credentials": CheckResult.DENIES,
    r": 429\b": CheckResult.LIMITS,
    r"rejecting \d+ byte manifest": CheckResult.WORKS,
    r"context deadline exceeded": CheckResult.SILENT,
    r": (dial tcp|proxyconnect tcp|5\d\d\b|net/http: (TLS handshake )?timeout)": CheckResult.FAILS,
    r": (Internal Server Error|Bad Gateway|Service Unavailable|Gateway Time-?out)$": CheckResult.FAILS,  # of a proxy
    r"failed to resolve .*(: not found$|unsupported protocol scheme)": CheckResult.LACKS,
}
_BROKEN = r": (read tcp|write tcp|(unexpected )?EOF$)"


def read_error(text: str, *, wants_certificate: bool = False) -> CheckResult:
    """Return what the registry has done, by the error of a check that has reached its redirect.

    A check has no client certificate. So if the host `wants_certificate`, a broken connection is its verdict.
    """
    errors = _ERRORS | {_BROKEN: CheckResult.DENIES if wants_certificate else CheckResult.FAILS}
    return next((result for error, result in errors.items() if re.search(error, text)), CheckResult.WORKS)
