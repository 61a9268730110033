"""What this node's pulls and checks have shown of one registry. Pure; times are those of a monotonic clock.

Failed checks add up to an outage when they have lasted for `MIN_OUTAGE_S` without a success in between: those of one
name, or all of the registry. Checks with a pull secret count only for that secret, since a registry can fail for one
account and refuse another. `decision.py` says what an outage means for a request.
"""

from dataclasses import dataclass
from math import inf

from app.limited_dict import LimitedDict
from app.oci.key import Key
from app.upstream.result import CheckReport, CheckResult

#: A failed pull counts for this long. It must last until the kubelet's next attempt, which comes after five minutes at
#: most.
FAILURE_TTL_S = 360.0
#: Failures are an outage when they have lasted this long. A single error, or the restart of a registry, is none.
MIN_OUTAGE_S = 10.0
#: Our own time limit of a check, for containerd before 2.3, which waits for a response for ever. It must be far longer
#: than a slow pull that works: each dead address of the registry or its token service costs such a pull 15 s.
CHECK_TIMEOUT_S = 100.0
#: The time limit while the registry accepts no connections. Otherwise each pull in that outage would wait for 30 s.
SHORT_CHECK_TIMEOUT_S = 5.0
CHECK_INTERVAL_S = 2.0  # between two checks that fail, until they prove an outage
OUTAGE_CHECK_INTERVAL_S = 10.0  # between two checks in an outage
#: In place of `PullSecret.id`, for checks without any credential.
ANONYMOUS = ""
#: Maximum number of entries in each table.
_MAX_ENTRIES = 256


@dataclass(frozen=True, slots=True)
class _Streak:
    """Checks that have failed one after another."""

    first_at: float
    last_at: float
    duration_s: float  # of the last one
    last_report: CheckReport

    @property
    def is_outage(self) -> bool:
        return self.last_at - self.first_at >= MIN_OUTAGE_S

    def ttl_s(self, secret_id: str) -> float:
        """Return for how long after its last check the streak still counts.

        The registry may have worked in a longer pause, and a short error would then get a pod an old image. Only checks
        without a secret are repeated in the background, so only their proof lasts until the next one has ended.
        """
        if not self.is_outage:
            return 2 * CHECK_INTERVAL_S
        return 2 * OUTAGE_CHECK_INTERVAL_S + self.duration_s if secret_id == ANONYMOUS else MIN_OUTAGE_S


class RegistryHealth:
    """See the module's description."""

    def __init__(self) -> None:
        #: The latest check without a secret of each name, and when it ended, until a pull of the name gets a digest.
        self.reports: LimitedDict[Key, tuple[CheckReport, float]] = LimitedDict(_MAX_ENTRIES)
        #: When a real pull last received a digest, and when one was last found without.
        self.pulled_at = self.failed_at = -inf
        #: When the registry last gave a digest to a pull, or a response to a check that is no failure (such as a 404).
        self.responded_at = -inf
        #: Whether the registry has ever delivered an image, to this node or another. A pod can invent any number of
        #: registries. Without this flag, invented registries would evict real ones from the tables, and be reported as
        #: down.
        self.has_delivered = False
        # By name and secret. The name None stands for the whole registry.
        self._streaks: LimitedDict[tuple[Key | None, str], _Streak] = LimitedDict(_MAX_ENTRIES)
        # The error of an outage that only pulls can see, and when one last saw it.
        self._pull_outage: tuple[CheckReport | None, float] = None, -inf
        # The attempts that have failed for a stale tag: the name, the secret and the time of each, oldest first.
        self._failures: list[tuple[Key, str, float]] = []

    @property
    def entries(self) -> int:
        """The number of entries in all tables."""
        return len(self.reports) + len(self._streaks) + len(self._failures)

    def record_pull(self, name: Key, at: float) -> None:
        """Record that the registry has given a digest to a pull that began at this time.

        That ends an outage, unless another pull has failed since. A large download may end long after the outage began.
        """
        self.has_delivered = True
        self._forget_failures(name)
        if at >= self.failed_at:  # equal if this very pull was found without a digest, and was only slow
            self.pulled_at = max(self.pulled_at, at)
            self.responded_at = max(self.responded_at, at)
            self.reports.pop(name, None)
            self._pull_outage = None, -inf
            for scope in [each for each in self._streaks if each[0] in (name, None)]:
                del self._streaks[scope]

    def record_unresolved(self, at: float) -> None:
        """Record that a pull that began at this time was found without a digest."""
        self.failed_at = max(self.failed_at, at)

    def record_delivery(self) -> None:
        """Record that some node has an image of this registry."""
        self.has_delivered = True

    def record_check(self, key: Key, secret_id: str, report: CheckReport, began_at: float, now: float) -> None:
        """Record the result of a check. Pass no timeout of a short one."""
        result = report.result
        # Ignore a check that has no result, or that began before a real pull received a digest. The failure of such an
        # outdated check would bring back an outage that the pull has just ended.
        if result is CheckResult.UNKNOWN or began_at < self.pulled_at:
            return
        if secret_id == ANONYMOUS:
            self.reports[key] = report, now
        if result is CheckResult.WORKS:
            self._forget_failures(key)
        if not result.is_failure:
            self.responded_at = now
            for name in key, None:
                self._streaks.pop((name, secret_id), None)
            return
        # A timeout counts from the start of its check, since the registry has failed for all that time. An error shows
        # only one moment, even if it took long to arrive.
        first_at = began_at if result is CheckResult.SILENT else now
        # If the registry has responded for another name during the check, count the failure only for this name.
        # Otherwise one broken repository, which a tenant may own, would count as an outage of the whole registry. In an
        # outage behind the login, it keeps responding to those without the secret.
        is_general = began_at >= self.responded_at or secret_id != ANONYMOUS
        for name in (key, None) if is_general else (key,):
            known = self._streak(name, secret_id, began_at)
            since = min(first_at, known.first_at) if known else first_at
            self._streaks[name, secret_id] = _Streak(since, now, now - began_at, report)
        if secret_id != ANONYMOUS and self.is_down(key, secret_id, now):
            self.record_pull_outage(report, began_at, now)

    def record_pull_outage(self, report: CheckReport, began_at: float, now: float) -> None:
        """Record an outage that no background check can see. It shows in `outage_report`, and resolves no tag."""
        if began_at >= self.pulled_at:
            self.record_unresolved(began_at)
            self._pull_outage = report, now

    def record_failure(self, name: Key, secret_id: str, now: float) -> None:
        """Record that an attempt has failed for a stale tag."""
        self._failures = [*self._failures, (name, secret_id, now)][-_MAX_ENTRIES:]

    def use_failure(self, name: Key, secret_id: str, now: float) -> None:
        """Forget the oldest failure, so that each failed attempt allows only one retry from the cluster.

        Otherwise a pod whose first secret gets a 404 would get the old image for ever, since the kubelet would never
        try its second one.
        """
        self._failures.remove((name, secret_id, self.first_failure_at(name, secret_id, now)))

    def first_failure_at(self, name: Key, secret_id: str | None, now: float) -> float:
        """Return the time of the oldest failure that still counts, or `now`. Without `secret_id`, any secret counts."""
        times = (at for key, its_id, at in self._failures if key == name and secret_id in (its_id, None))
        return next((at for at in times if now - at < FAILURE_TTL_S), now)

    def is_suspect(self, name: Key, now: float) -> bool:
        """Return whether a real pull has recently failed, no later one has worked, and the checks are failing too.

        Checks without a secret are not enough, since they can fail for ever while real pulls would work.
        """
        has_failed = self.failed_at > self.pulled_at and now - self.failed_at < FAILURE_TTL_S
        return has_failed and self.is_failing(name, now)

    def is_failing(self, name: Key, now: float) -> bool:
        """Return whether the latest check without a secret has failed: that of this name, or of the whole registry."""
        return any(self._streak(scope, ANONYMOUS, now) for scope in (name, None))

    def fails_for_real_name(self, name: Key, now: float) -> bool:
        """Like `is_failing`, but the check must have asked for the name of a pull, and not for a random one."""
        streaks = (self._streak(scope, ANONYMOUS, now) for scope in (name, None))
        return any(each and not each.last_report.is_for_random_name for each in streaks)

    def is_down(self, key: Key | None, secret_id: str, now: float) -> bool:
        """Return whether the checks with this secret show an outage: of the whole registry, or of this name."""
        streaks = (self._streak(scope, secret_id, now) for scope in (key, None))
        return any(each and each.is_outage for each in streaks)

    def hangs(self, name: Key, now: float) -> bool:
        """Return whether the checks without a secret show an outage, and the latest one was slow."""
        general = self._streak(None, ANONYMOUS, now)
        # A cache whose own upstream hangs still resolves the tags that it has. Checks of random names can't see that,
        # so a single pull of a missing tag would keep all others from the cache.
        if general and general.last_report.is_for_random_name and not general.last_report.accepts_no_connection:
            general = None
        streak = self._streak(name, ANONYMOUS, now) or general
        return bool(streak and streak.duration_s > SHORT_CHECK_TIMEOUT_S) and self.is_down(name, ANONYMOUS, now)

    def drops_packets(self, name: Key, now: float) -> bool:
        """Return whether the registry `hangs`, and the latest check could not even connect to it."""
        streak = self._streak(None, ANONYMOUS, now)
        return bool(streak and streak.last_report.accepts_no_connection) and self.hangs(name, now)

    def outage_report(self, now: float) -> CheckReport | None:
        """Return the latest error if the whole registry is down, be it only behind its login."""
        if self.reports and self.is_down(None, ANONYMOUS, now):
            return next(reversed(self.reports.values()))[0]
        report, at = self._pull_outage
        return report if now - at < FAILURE_TTL_S else None

    def _streak(self, name: Key | None, secret_id: str, now: float) -> _Streak | None:
        streak = self._streaks.get((name, secret_id))
        return streak if streak and now - streak.last_at < streak.ttl_s(secret_id) else None

    def _forget_failures(self, name: Key) -> None:
        self._failures = [each for each in self._failures if each[0] != name]
