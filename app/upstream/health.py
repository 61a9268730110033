"""What this node's pulls and containerd's checks have shown of one registry. Pure; times are of a monotonic clock.

The registry is down for a tag only if all three hold:

1. A real pull has received no digest. containerd shows that by coming to the mirror's entry behind the registry.
2. Checks have failed for `MIN_OUTAGE_S` without a success in between: those of this tag, or all of the registry.
3. A check of this very tag fails now.

If the mirror is asked before the registry, a recent other pull stands in for the first condition; see `is_suspect`.
`Registries` makes the checks. A *check* is a test pull without a credential; see `check.py`.
"""

from dataclasses import dataclass
from math import inf

from app.limited_dict import LimitedDict
from app.oci.key import Key
from app.upstream.result import CheckReport, CheckResult

#: A working registry gives a digest within this many seconds. The kubelet's next attempt comes after 10 s at least.
ANSWER_TIMEOUT_S = 5.0
#: A failed pull counts for this long. It must last until the kubelet's next attempt, which comes after five minutes at
#: most.
FAILURE_TTL_S = 360.0
#: Failures are an outage when they have lasted this long. A single error, or the restart of a registry, is none.
MIN_OUTAGE_S = 10.0
#: The time limit of a check. It is generous, because a check makes up to three requests, and a registry that is only
#: slow because the uplink is full must not count as down.
CHECK_TIMEOUT_S = 15.0
CHECK_INTERVAL_S = 2.0  # between two checks that fail, until they prove an outage
OUTAGE_CHECK_INTERVAL_S = 10.0  # between two checks in an outage
#: Maximum number of entries in each table.
_MAX_ENTRIES = 256


@dataclass(frozen=True, slots=True)
class _Streak:
    """Checks that have failed one after another."""

    first_at: float
    last_at: float
    is_slow: bool  # the last one took more than `ANSWER_TIMEOUT_S`

    @property
    def is_outage(self) -> bool:
        return self.last_at - self.first_at >= MIN_OUTAGE_S

    def lasts_until(self, now: float) -> bool:
        """Return whether the streak still counts.

        It expires after a long pause between checks, in which the registry may have worked. Otherwise two single errors
        that are minutes apart would add up to an outage.
        """
        ttl_s = 2 * OUTAGE_CHECK_INTERVAL_S + CHECK_TIMEOUT_S if self.is_outage else 2 * CHECK_INTERVAL_S
        return now - self.last_at < ttl_s


class RegistryHealth:
    """See the module's description."""

    def __init__(self) -> None:
        #: The latest check of each name, and when it ended, until a pull of the name gets a digest.
        self.reports: LimitedDict[Key, tuple[CheckReport, float]] = LimitedDict(_MAX_ENTRIES)
        #: When a real pull last received a digest, and when one was last found without.
        self.pulled_at = self.failed_at = -inf
        #: When the registry last gave a digest to a pull, or a response to a check that is no failure (such as a 404).
        self.responded_at = -inf
        self._streaks: LimitedDict[Key | None, _Streak] = LimitedDict(_MAX_ENTRIES)  # None: the whole registry
        #: Whether the registry has ever delivered an image, to this node or another. A pod can invent any number of
        #: registries. Without this flag, invented registries would evict real ones from the tables, and be reported as
        #: down.
        self.is_proven = False

    @property
    def entries(self) -> int:
        """The number of names and digests in all tables."""
        return len(self.reports) + len(self._streaks)

    def pulled(self, name: Key, at: float) -> None:
        """Record that the registry has given a digest to a pull that began at this time.

        That ends an outage, unless another pull has failed since. A large download may end long after the outage began.
        """
        self.is_proven = True
        if at >= self.failed_at:  # equal if this very pull was found without a digest, and was only slow
            self.pulled_at = max(self.pulled_at, at)
            self._responded(name, at)

    def checked(self, key: Key, result: CheckResult, began_at: float, now: float) -> None:
        """Record the result of a check that had the time limit `CHECK_TIMEOUT_S`, or has ended within a shorter one."""
        # Ignore a check that has no result, or that began before a real pull received a digest. The failure of such an
        # outdated check would bring back an outage that the pull has just ended.
        if result is CheckResult.UNKNOWN or began_at < self.pulled_at:
            return
        if not result.is_failure:
            self._responded(key, now)
            return
        # Date a timeout back, so that a single timeout is enough for an outage: the registry has failed for the whole
        # length of the check. An error counts from now, since it shows only one moment, even if it took long to arrive.
        first_at = now - MIN_OUTAGE_S if result is CheckResult.SILENT else now
        # If the registry has responded for another name during the check, count the failure only for this name.
        # Otherwise one broken repository, which a tenant may own, would count as an outage of the whole registry.
        scopes = (key, None) if began_at >= self.responded_at else (key,)
        for scope in scopes:
            known = self._streak(scope, began_at)
            since = min(first_at, known.first_at) if known else first_at
            self._streaks[scope] = _Streak(since, now, is_slow=now - began_at > ANSWER_TIMEOUT_S)

    def is_suspect(self, name: Key, now: float) -> bool:
        """Return whether a real pull has recently failed, no later one has worked, and the checks are failing too.

        Checks alone are not enough. They have no credential, so they can fail for ever while real pulls would work.
        """
        has_failed = self.failed_at > self.pulled_at and now - self.failed_at < FAILURE_TTL_S
        return has_failed and self.is_failing(name, now)

    def is_failing(self, name: Key, now: float) -> bool:
        """Return whether the latest check has failed: that of this name, or of the whole registry."""
        return any(self._streak(scope, now) for scope in (name, None))

    def hangs(self, name: Key, now: float) -> bool:
        """Return whether the registry is down, and would keep a pull waiting."""
        return self.is_suspect(name, now) and self.check_timeout_s(name, now) < CHECK_TIMEOUT_S

    def is_down(self, key: Key | None, now: float) -> bool:
        """Return whether the checks show an outage: of the whole registry, or of this tag or digest."""
        return any(each and each.is_outage for each in (self._streak(key, now), self._streak(None, now)))

    def outage_report(self, now: float) -> CheckReport | None:
        """Return what the latest check has seen, if the whole registry is down."""
        reports = [report for report, _ in self.reports.values()]
        return reports[-1] if reports and self.is_down(None, now) else None

    def check_timeout_s(self, tag: Key, now: float) -> float:
        """Return the time limit for a check that a request waits for.

        It is short if the registry is known to hang. Otherwise each pull in the outage would wait `CHECK_TIMEOUT_S`.
        """
        streak = self._streak(tag, now) or self._streak(None, now)
        return ANSWER_TIMEOUT_S if streak and streak.is_slow and self.is_down(tag, now) else CHECK_TIMEOUT_S

    def _streak(self, scope: Key | None, now: float) -> _Streak | None:
        streak = self._streaks.get(scope)
        return streak if streak and streak.lasts_until(now) else None

    def _responded(self, key: Key, now: float) -> None:
        self.responded_at = max(self.responded_at, now)
        self.reports.pop(key, None)
        for scope in key, None:
            self._streaks.pop(scope, None)
