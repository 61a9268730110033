"""What this node's pulls and containerd's checks have shown of one registry. Pure; times are of a monotonic clock.

The registry is down for a tag only if all three hold:

1. A real pull has recently received no digest from the registry. The pull's lease must show that. Silence is not
   enough, since a pull that waits for a download slot sends no requests either.
2. Checks have failed for `MIN_OUTAGE_S` without a success in between: those of this tag, or all of the registry.
3. A check of this very tag fails now.

`RegistryHealth` decides the first two, and `Registries` makes the checks.

A *check* is a test pull without a credential; see `check.py`. A *referral* records that the mirror has sent containerd
to the registry to resolve a name. A *start* is the first request of a pull.
"""

from dataclasses import dataclass, field, replace
from math import inf

from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key, Tag
from app.pulls.start import PullStart, StartState
from app.upstream.result import CheckReport, CheckResult

#: A working registry gives a digest within this many seconds. The kubelet's next attempt comes after 10 s at least.
ANSWER_TIMEOUT_S = 5.0
#: A pull without a digest counts as evidence for this long. It must last until the kubelet's next attempt, which comes
#: after five minutes at most.
REFERRAL_TTL_S = 360.0
#: Failures are an outage when they have lasted this long. A single error, or the restart of a registry, is none.
MIN_OUTAGE_S = 10.0
#: The time limit of a check. It is generous, because a check makes up to three requests, and a registry that is only
#: slow because the uplink is full must not count as down.
CHECK_TIMEOUT_S = 15.0
CHECK_INTERVAL_S = 2.0  # between two checks that fail, until they prove an outage
OUTAGE_CHECK_INTERVAL_S = 10.0  # between two checks in an outage
#: Maximum number of entries in each table.
_MAX_ENTRIES = 256
#: Maximum number of starts of one referral. A kubelet starts up to 35 pulls within `ANSWER_TIMEOUT_S`.
_MAX_STARTS = 64


@dataclass(slots=True)
class Referral:
    """The mirror has sent containerd to the registry to resolve a name: a tag, or a digest that no node has.

    containerd does not tell the mirror whether the registry gave a digest. The referral counts as *answered* when
    containerd requests the manifest, or stores the image.
    """

    at: float
    starts: list[PullStart]  # several pods may pull the name at once
    #: Whether some node may have the tag. A full table evicts other referrals first, since a pod can invent any number
    #: of names, which would otherwise evict the real ones.
    is_held: bool = False
    #: Whether the client is BuildKit, which stores no tag, and requests no manifest that it has. Its success can look
    #: just like a failure, so its referrals never count as failed. Otherwise the next build of a tag in
    #: `--fallback-tags` would get an old image.
    may_leave_no_trace: bool = False
    #: The number of attempts that share this referral. If they fail, the cluster may resolve one retry for each.
    attempts: int = 1
    is_answered: bool = False
    #: The manifests of the repository that containerd has requested since. One of them may be the answer.
    manifests: set[Digest] = field(default_factory=set)
    #: Whether another pull of the repository has begun since. A request for a manifest may then be that pull's, and no
    #: longer proves that this referral was answered.
    is_overtaken: bool = False
    #: The result of the check that was made because no answer came in time.
    result: CheckResult | None = None

    def is_open(self, now: float) -> bool:
        """Return whether it may still turn out that the pull gets no digest."""
        return not (self.is_answered or self.may_leave_no_trace) and now - self.at < REFERRAL_TTL_S

    def lacks_digest(self, now: float) -> bool:
        """Return whether the pull has no digest, although a working registry would have given it. It may still run."""
        is_late = self.is_open(now) and now >= self.at + ANSWER_TIMEOUT_S
        return is_late and all(each.state is not StartState.UNCLEAR for each in self.starts)

    def has_failed(self, now: float) -> bool:
        """Return whether the pull has ended without a digest.

        If the mirror can't see the pull's lease, its silence proves nothing. It then counts as failed only if a check
        shows that the registry would give no pull a digest.
        """
        is_refused = self.result is not None and self.result.is_refusal
        ends = (StartState.FAILED, StartState.UNLEASED) if is_refused else (StartState.FAILED,)
        return self.lacks_digest(now) and all(each.state in ends for each in self.starts)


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
        self.referrals: LimitedDict[Key, Referral] = LimitedDict(_MAX_ENTRIES, lambda it: it.is_held or it.is_answered)
        # Several pods can fail to pull a tag at once. When the cluster has resolved the first retry, the referral moves
        # here, so that the retries of the other pods still find their failed attempt.
        self._awaiting_retry: LimitedDict[Key, Referral] = LimitedDict(_MAX_ENTRIES)
        #: For each name whose pull received no digest: the result of its check, until a pull of it gets a digest.
        self.causes: LimitedDict[Key, CheckResult] = LimitedDict(_MAX_ENTRIES)
        #: The latest check of each name, and when it ended, until a pull of the name gets a digest.
        self.reports: LimitedDict[Key, tuple[CheckReport, float]] = LimitedDict(_MAX_ENTRIES)
        #: When a real pull last received a digest, and when the latest pull began that received none.
        self.pulled_at = self._unanswered_at = -inf
        #: When the registry last gave a digest to a pull, or a response to a check that is no failure (such as a 404).
        self.responded_at = -inf
        self._streaks: LimitedDict[Key | None, _Streak] = LimitedDict(_MAX_ENTRIES)  # None: the whole registry
        #: Whether the registry has ever delivered an image, to this node or another. A pod can invent any number of
        #: registries. Without this flag, invented registries would evict real ones from the tables, and be reported as
        #: down.
        self.is_proven = False

    @property
    def priority(self) -> int:
        """The rank of this registry when a table is full; the lowest is evicted first.

        It is 2 if a pull waits for a tag that some node has, since the cluster could resolve that tag in an outage.
        Otherwise it is 1 for a proven registry, and 0 for one that may be invented.
        """
        awaits_held = any(each.is_held and not each.is_answered for each in self.referrals.values())
        return 2 if awaits_held else int(self.is_proven)

    @property
    def entries(self) -> int:
        """The number of names and digests in all tables."""
        referrals = (*self.referrals.values(), *self._awaiting_retry.values())
        manifests = sum(1 + len(each.manifests) + len(each.starts) for each in referrals)
        return manifests + len(self.causes) + len(self.reports) + len(self._streaks)

    # -- real pulls --

    def referred(
        self, start: PullStart, now: float, *, is_held: bool = False, may_leave_no_trace: bool = False
    ) -> None:
        """Record that containerd goes to the registry for this name. Requests in quick succession share a referral."""
        tag = start.key
        self._update_unanswered_at(now)
        for each in self._of_repository(tag):
            each.is_overtaken |= now - each.at >= ANSWER_TIMEOUT_S
        self.is_proven |= is_held
        self._awaiting_retry.pop(tag, None)
        known = self.referrals.get(tag)
        if known is None or known.is_overtaken:
            self.referrals[tag] = Referral(now, [start], is_held, may_leave_no_trace)
        else:
            known.starts = [*known.starts, start][-_MAX_STARTS:]
            known.attempts += 1

    def bypassed(self, key: Key, now: float) -> None:
        """Record a pull that needs no answer from the registry: it names a digest, or the cluster resolves its tag.

        This uses up one failed attempt of the name. So after the retries, the next pull asks the registry again.
        """
        self._update_unanswered_at(now)
        known = self.referrals.pop(key, None) or self._awaiting_retry.pop(key, None)
        if known is not None and known.attempts > 1:
            self._awaiting_retry[key] = replace(known, attempts=known.attempts - 1)
        for each in self._of_repository(key):
            each.is_overtaken = True

    def came_back(self, manifest: Key, digest: Digest, now: float) -> None:
        """Record that containerd downloads a manifest, which shows that the registry has resolved some name.

        The request does not say which tag has led to it. So it answers all referrals of the repository, except those
        whose pull has ended already, and those that another pull has overtaken.
        """
        # Remove the referral of a pull by digest now. The referral of a tag stays until the image is stored, because
        # its time is then saved as the moment at which the registry confirmed the tag.
        if manifest in self.referrals:
            self.pulled(manifest, now)
            del self.referrals[manifest]
        for tag, each in self.referrals.items():
            may_be_own = isinstance(tag.reference, Tag) and (not each.is_overtaken or now - each.at < ANSWER_TIMEOUT_S)
            if tag.repository != manifest.repository or all(it.state is StartState.FAILED for it in each.starts):
                continue
            if may_be_own and len(each.manifests) < _MAX_ENTRIES:
                each.manifests.add(digest)
                if not (each.is_answered or each.is_overtaken):
                    self.pulled(tag, now)

    def pulled(self, tag: Key, now: float) -> None:
        """Record that the registry has given a digest for this tag. The pull may have looked failed until now."""
        self.referrals[tag].is_answered = True
        self.pulled_at = now
        self._unanswered_at = -inf
        self.is_proven = True
        self.causes.pop(tag, None)
        self._responded(tag, now)

    def has_named(self, manifest: Key, now: float, within_s: float) -> bool:
        """Return whether the registry has just resolved an unfinished pull's tag to this manifest.

        False if that was more than `within_s` ago, or if the registry's checks are failing now.
        """
        recent = (each for each in self._of_repository(manifest) if each.is_answered and now - each.at < within_s)
        return any(manifest.reference in each.manifests for each in recent) and not self._streak(None, now)

    def unanswered_at(self, now: float) -> float:
        """Return when the latest pull began that has received no digest."""
        self._update_unanswered_at(now)
        return self._unanswered_at

    def failed_pull(self, tag: Key, now: float) -> Referral | None:
        """Return the last attempt to pull this tag, if it has ended without a digest."""
        known = self.referrals.get(tag) or self._awaiting_retry.get(tag)
        return known if known and known.has_failed(now) else None

    # -- checks --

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

    def is_suspect(self, tag: Key, now: float) -> bool:
        """Return whether the registry may be down for this tag, so that a request for it must wait for a check.

        That needs a recent pull without a digest. Its check must be pending, or checks must be failing.
        """
        for key, each in self.referrals.items():
            is_unchecked = each.result is None
            has_own_check_failed = key == tag and each.result is not None and each.result.is_failure
            if each.lacks_digest(now) and (is_unchecked or has_own_check_failed):
                return True
        has_unanswered_pull = now - self.unanswered_at(now) < REFERRAL_TTL_S
        return has_unanswered_pull and any(self._streak(scope, now) for scope in (tag, None))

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
        self.responded_at = now
        self.reports.pop(key, None)
        for scope in key, None:
            self._streaks.pop(scope, None)

    def _update_unanswered_at(self, now: float) -> None:
        """Remember the latest pull without a digest. Call this before its referral may be replaced or removed."""
        failed = (each.at for each in self.referrals.values() if each.lacks_digest(now))
        self._unanswered_at = max((self._unanswered_at, *failed))

    def _of_repository(self, key: Key) -> list[Referral]:
        return [each for tag, each in self.referrals.items() if tag.repository == key.repository]
