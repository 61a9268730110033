"""The members of `CheckResult`, named for what the registry did, for tests that choose the result of a check."""

from app.upstream.result import CheckResult

GOT_DIGEST = CheckResult.WORKS
GOT_401 = CheckResult.DENIES
GOT_404 = CheckResult.LACKS
GOT_404_FOR_RANDOM_NAME = CheckResult.RESPONDS
GOT_429 = CheckResult.LIMITS
GOT_5XX = CheckResult.FAILS
TIMED_OUT = CheckResult.SILENT
NO_RESULT = CheckResult.UNKNOWN
GOT_UNCLEAR_ERROR = CheckResult.ERRS
