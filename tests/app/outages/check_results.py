"""The members of `CheckResult`, named for what the registry did."""

from app.outages.result import CheckResult

# The registry works, or at least nothing shows that it is down.
GOT_DIGEST = CheckResult.WORKS
GOT_401 = CheckResult.DENIES
GOT_404 = CheckResult.LACKS
#: containerd 1 can check only a random name, for which a healthy registry responds 404.
GOT_404_FOR_RANDOM_NAME = CheckResult.RESPONDS
GOT_429 = CheckResult.LIMITS
GOT_UNTRUSTED_CERTIFICATE = CheckResult.UNTRUSTED
GOT_UNCLEAR_ERROR = CheckResult.ERRS

# The failures, which count towards an outage.
GOT_5XX = CheckResult.FAILS
GOT_EXPIRED_CERTIFICATE = CheckResult.EXPIRED
GOT_NO_CONNECTION = CheckResult.UNREACHABLE
TIMED_OUT = CheckResult.SILENT

#: Nothing shows that containerd has asked the registry at all.
NO_RESULT = CheckResult.UNKNOWN
