"""What this node's pulls and checks have shown of one registry. Pure; times are those of a monotonic clock.

A single error, or the restart of a registry, must not give a pod an old image. So failed checks are collected in
*streaks*, and only a streak that has lasted for `MIN_OUTAGE_S` is an outage. If checks fail at 5, 7, 9, 11, 13 and
15 s, the outage begins at 15 s. Failures at only 5 and 15 s are no outage, since the registry may have worked in
between. A check that times out has failed from its start, so one that hangs from 5 to 35 s is an outage by itself.

A failure normally extends two streaks: that of its name, and that of the whole registry. Each pull secret has streaks
of its own, since a registry can fail for one account and deny another. These two streaks end in one of three ways:

- A check of the name gets a result that is no failure, even a 401 or a 404. That ends them for this check's secret.
- A pull of the name gets a digest, and no later pull was left unresolved. That ends them for all secrets.
- No further check fails for a while (`_Streak.ttl_s`).

So one name that works ends an outage of the whole registry, but leaves the streaks of other names.

Of the questions below, only the first and the last look at the streaks of pull secrets. `Registries.hangs` and
`is_down` each combine two of them.

| Question                   | Holds if                                           | Consequence                        |
| -------------------------- | -------------------------------------------------- | ---------------------------------- |
| `has_outage`               | a streak with this secret has lasted long enough   | the cluster resolves the tag       |
| `is_suspect`               | any streak, and the last pull was left unresolved  | required for the next two          |
| `is_failing_for_real_name` | any streak, and not only for random names          | check a request at `Entry.SINGLE`  |
| `has_slow_outage`          | there is an outage, and its checks take long       | check before containerd asks       |
| `outage_report`            | an outage is registry-wide, or behind the login    | the status says "down"             |
"""

from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from app.limited_dict import LimitedDict
from app.oci.key import Key
from app.outages.result import CheckReport, CheckResult
from app.outages.stale import StaleAttempts

#: What an unresolved attempt has shown counts for this long. That must last until the kubelet's next attempt, which
#: comes after five minutes at most.
ATTEMPT_TTL_S = 360.0
#: Failures are an outage when they have lasted this long. A request waits for that proof, so this must stay well below
#: `MAX_WAIT_S` of `decision.py`.
MIN_OUTAGE_S = 10.0
#: Our own time limit of a check, for containerd before 2.3, which may never end its wait. It must be far longer
#: than a slow pull that works: each dead address of the registry or its token service costs such a pull 15 s.
CHECK_TIMEOUT_S = 100.0
#: The time limit of a *short* check, which is used where a long wait would gain nothing, as for an error's text.
SHORT_CHECK_TIMEOUT_S = 5.0
CHECK_INTERVAL_S = 2.0  # between two checks that fail, until they prove an outage
OUTAGE_CHECK_INTERVAL_S = 10.0  # between two checks in an outage
#: An outage behind the login counts for this long after its last check, since no background check could see it end.
_LOGIN_OUTAGE_TTL_S = 10.0
#: In place of `PullSecret.id`, for checks without any credential.
ANONYMOUS = ""
#: In place of a name, for what concerns all names of the registry.
WHOLE_REGISTRY = None
_MAX_RECORDS_PER_TABLE = 256


class _DatedReport(NamedTuple):
    report: CheckReport
    at: float


@dataclass(frozen=True, slots=True)
class _Streak:
    """Checks that have failed one after another."""

    first_at: float
    last_at: float
    last_duration_s: float
    last_report: CheckReport

    @property
    def is_outage(self) -> bool:
        return self.last_at - self.first_at >= MIN_OUTAGE_S

    def ttl_s(self, secret_id: str) -> float:
        """Return for how long after its last check the streak still counts.

        The registry may have worked during a longer pause, and one more error would then get a pod an old image.
        """
        if not self.is_outage:
            return 2 * CHECK_INTERVAL_S
        if secret_id != ANONYMOUS:
            return _LOGIN_OUTAGE_TTL_S
        # Checks without a secret are repeated in the background, so the outage lasts until the next one has ended.
        return 2 * OUTAGE_CHECK_INTERVAL_S + self.last_duration_s


class RegistryHealth:
    """The streaks of one registry, its latest checks, and the times of its latest pulls."""

    def __init__(self) -> None:
        #: The start of the latest pull that has got a digest.
        self.pulled_at = -inf
        #: The start of the latest pull that was found without a digest, or of a check that has failed in its place.
        self.unresolved_at = -inf
        #: When the registry last gave a digest to a pull, or a response to a check that is no failure (such as a 404).
        self.responded_at = -inf
        #: Whether the registry has given this node a digest, or some node has an image of it. A pod can invent any
        #: number of registries. Without this flag, those would evict the others, and be reported as down.
        self.is_known_to_exist = False
        self.stale_attempts = StaleAttempts(_MAX_RECORDS_PER_TABLE, ttl_s=ATTEMPT_TTL_S)

        # By name or `WHOLE_REGISTRY`, and by the secret's id.
        self._streaks: LimitedDict[tuple[Key | None, str], _Streak] = LimitedDict(_MAX_RECORDS_PER_TABLE)
        # The latest check without a secret of each name, until a pull of the name gets a digest.
        self._anonymous_checks: LimitedDict[Key, _DatedReport] = LimitedDict(_MAX_RECORDS_PER_TABLE)
        # The latest sign of an outage behind the login. It outlasts the streak, so that the status keeps showing it.
        self._login_outage: _DatedReport | None = None

    @property
    def record_count(self) -> int:
        """The size of all tables together, by which `Registries` limits their memory."""
        return len(self._anonymous_checks) + len(self._streaks) + len(self.stale_attempts)

    # -- what pulls have shown --

    def record_pull(self, name: Key, began_at: float) -> None:
        """Record that the registry has given a digest to a pull that began at this time."""
        self.is_known_to_exist = True
        self.stale_attempts.forget(name)

        # We may hear of the digest only when the download ends. If that pull began at 0 s, and one at 60 s was left
        # unresolved, the later one tells the truth. Equal times mean that this very pull was only slow.
        if began_at < self.unresolved_at:
            return

        self.pulled_at = max(self.pulled_at, began_at)
        self.responded_at = max(self.responded_at, began_at)
        self._anonymous_checks.pop(name, None)
        self._login_outage = None
        for scope, secret_id in list(self._streaks):
            if scope in (name, WHOLE_REGISTRY):
                del self._streaks[scope, secret_id]

    def record_unresolved_pull(self, began_at: float) -> None:
        self.unresolved_at = max(self.unresolved_at, began_at)

    def record_login_outage(self, report: CheckReport, began_at: float, now: float) -> None:
        """Record an outage for `outage_report`, seen by a check or pull from `began_at`. A later good pull wins."""
        if began_at >= self.pulled_at:
            self.record_unresolved_pull(began_at)
            self._login_outage = _DatedReport(report, now)

    # -- what checks have shown --

    def record_check(self, name: Key, secret_id: str, report: CheckReport, began_at: float, now: float) -> None:
        """Record the result of a check that has just ended, which extends or ends streaks."""
        if report.result is CheckResult.UNKNOWN:
            return

        # A pull that began after this check has got a digest. The outdated check must not bring the outage back.
        if began_at < self.pulled_at:
            return

        if secret_id == ANONYMOUS:
            self._anonymous_checks[name] = _DatedReport(report, now)
        if report.result is CheckResult.WORKS:
            self.stale_attempts.forget(name)

        if report.result.is_failure:
            self._record_failure(name, secret_id, report, began_at, now)
        else:
            self.responded_at = now
            for scope in name, WHOLE_REGISTRY:
                self._streaks.pop((scope, secret_id), None)

    def _record_failure(self, name: Key, secret_id: str, report: CheckReport, began_at: float, now: float) -> None:
        # A timeout counts from the start of its check, since the registry has failed for all that time. An error shows
        # only one moment, even if it took long to arrive.
        failing_since = began_at if report.result is CheckResult.SILENT else now

        # If the registry has responded to another request during this check, the failure counts only for this name.
        # Otherwise one broken repository, which a tenant may own, would be an outage of the whole registry. Checks with
        # a secret are exempt, because a registry that is down behind its login keeps responding to the others.
        is_only_this_name = secret_id == ANONYMOUS and began_at < self.responded_at
        scopes = [name] if is_only_this_name else [name, WHOLE_REGISTRY]

        for scope in scopes:
            streak = self._live_streak(scope, secret_id, began_at)
            first_at = min(failing_since, streak.first_at) if streak else failing_since
            self._streaks[scope, secret_id] = _Streak(
                first_at, last_at=now, last_duration_s=now - began_at, last_report=report
            )

        if secret_id != ANONYMOUS and self.has_outage(name, secret_id, now):
            self.record_login_outage(report, began_at, now)

    # -- questions --

    def is_failing_for_real_name(self, name: Key, now: float) -> bool:
        """Return whether checks without a secret have a streak, and asked for a pull's name, not for a random one."""
        return any(not streak.last_report.is_for_random_name for streak in self._live_streaks(name, ANONYMOUS, now))

    def is_suspect(self, name: Key, now: float) -> bool:
        """Return whether a pull was recently left unresolved, no later one has worked, and checks are failing too.

        Checks without a secret are not enough, since they can fail for ever while real pulls would work.
        """
        is_latest_pull_unresolved = self.unresolved_at > self.pulled_at and now - self.unresolved_at < ATTEMPT_TTL_S
        return is_latest_pull_unresolved and bool(self._live_streaks(name, ANONYMOUS, now))

    def has_outage(self, name: Key | None, secret_id: str, now: float) -> bool:
        """Return whether the checks with this secret show an outage. `name` may be `WHOLE_REGISTRY`."""
        return any(streak.is_outage for streak in self._live_streaks(name, secret_id, now))

    def has_slow_outage(self, name: Key, now: float) -> bool:
        """Return whether checks without a secret show an outage, and the latest took longer than a short one may."""
        streak = self._live_streak(name, ANONYMOUS, now)
        if streak is None:
            streak = self._live_streak(WHOLE_REGISTRY, ANONYMOUS, now)
            if streak is None:
                return False

            # A cache whose own upstream hangs still resolves the tags that it has, which a random name can't show. So
            # such a check counts for other names only if it could not even connect. Otherwise a single pull of a
            # missing tag would keep all other pulls from the cache.
            if streak.last_report.is_for_random_name and not streak.last_report.accepts_no_connection:
                return False

        return streak.last_duration_s > SHORT_CHECK_TIMEOUT_S and self.has_outage(name, ANONYMOUS, now)

    def outage_report(self, now: float) -> CheckReport | None:
        """Return the latest report of an outage of the whole registry, or of a recent one behind the login."""
        if self._anonymous_checks and self.has_outage(WHOLE_REGISTRY, ANONYMOUS, now):
            latest_check = next(reversed(self._anonymous_checks.values()))
            return latest_check.report

        if self._login_outage and now - self._login_outage.at < ATTEMPT_TTL_S:
            return self._login_outage.report
        return None

    def recent_report(self, name: Key, now: float) -> CheckReport | None:
        """Return this very name's recent check without a secret, or else the `outage_report`."""
        check = self._anonymous_checks.get(name)
        if check and now - check.at < ATTEMPT_TTL_S:
            return check.report
        return self.outage_report(now)

    def report_since(self, name: Key, since: float) -> CheckReport | None:
        """Return this very name's latest check without a secret, unless it ended before that time."""
        check = self._anonymous_checks.get(name)
        return check.report if check and check.at >= since else None

    def _live_streaks(self, name: Key | None, secret_id: str, now: float) -> list[_Streak]:
        """Return the streaks that count for a name now: its own, and that of the whole registry."""
        streaks = (self._live_streak(scope, secret_id, now) for scope in (name, WHOLE_REGISTRY))
        return [streak for streak in streaks if streak]

    def _live_streak(self, scope: Key | None, secret_id: str, now: float) -> _Streak | None:
        streak = self._streaks.get((scope, secret_id))
        return streak if streak and now - streak.last_at < streak.ttl_s(secret_id) else None
