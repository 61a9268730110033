"""What this node's pulls and containerd's checks have shown of one registry. Pure; times are of a monotonic clock.

The registry is down for a tag only if all three hold:

1. A real pull has lately got no digest from the registry. Its lease must show that: a pull that only waits for a
   download slot is just as silent.
2. Checks have failed for `MIN_OUTAGE_S` without a success in between: those of this tag, or all of the registry.
3. A check of this very tag fails now.

`RegistryHealth` decides the first two, and `Registries` makes the checks.
"""

from dataclasses import dataclass, field, replace
from math import inf

from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key, Tag
from app.pulls.start import PullStart, StartState
from app.upstream.result import CheckReport, CheckResult

#: A working registry gives a digest within this many seconds. The kubelet's next attempt comes after 10 s at least.
ANSWER_TIMEOUT_S = 5.0
#: A pull without a digest counts for this long: the kubelet's longest pause of five minutes, and a margin.
REFERRAL_TTL_S = 360.0
#: Failures are an outage when they have lasted this long. A single error, or the restart of a registry, is none.
MIN_OUTAGE_S = 10.0
#: The time limit of a check. It has up to three requests, and a full uplink is no outage.
CHECK_TIMEOUT_S = 15.0
CHECK_INTERVAL_S = 2.0  # between two checks that fail, until they prove an outage
OUTAGE_CHECK_INTERVAL_S = 10.0  # between two checks in an outage
#: Maximum number of entries in each table.
_MAX_ENTRIES = 256
#: Maximum number of starts of one referral. A kubelet makes 35 within `ANSWER_TIMEOUT_S`.
_MAX_STARTS = 64


@dataclass(slots=True)
class Referral:
    """The mirror has left a name to the registry: a tag, or a digest that no node has.

    containerd does not say whether it has got a digest. But then it requests the manifest, or stores the image.
    """

    at: float
    starts: list[PullStart]  # several pods may pull the name at once
    is_held: bool = False  # a node may have the tag, so nobody has just invented it
    may_leave_no_trace: bool = False  # see `Client.is_builder`
    attempts: int = 1  # those of its starts that have not been repeated yet
    is_answered: bool = False
    manifests: set[Digest] = field(default_factory=set)  # those that containerd has requested since
    is_overtaken: bool = False  # another pull of the repository has begun, so a request may be of that one
    result: CheckResult | None = None  # of the check that was made because there was no answer

    def is_open(self, now: float) -> bool:
        """Return whether it may still turn out that the pull gets no digest."""
        return not (self.is_answered or self.may_leave_no_trace) and now - self.at < REFERRAL_TTL_S

    def lacks_digest(self, now: float) -> bool:
        """Return whether the pull has no digest, although a working registry would have given it. It may still run."""
        is_late = self.is_open(now) and now >= self.at + ANSWER_TIMEOUT_S
        return is_late and all(each.state is not StartState.UNCLEAR for each in self.starts)

    def has_failed(self, now: float) -> bool:
        """Return whether the pull has ended without a digest. If its lease can't be seen, a check must show that."""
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
        """Return whether it still counts. Nobody knows what the registry has done in a long pause of the checks."""
        ttl_s = 2 * OUTAGE_CHECK_INTERVAL_S + CHECK_TIMEOUT_S if self.is_outage else 2 * CHECK_INTERVAL_S
        return now - self.last_at < ttl_s


class RegistryHealth:
    """See the module's description."""

    def __init__(self) -> None:
        self.referrals: LimitedDict[Key, Referral] = LimitedDict(_MAX_ENTRIES, lambda it: it.is_held or it.is_answered)
        # Failed attempts of a tag that have not been repeated yet, after the cluster has resolved it for others.
        self._unrepeated: LimitedDict[Key, Referral] = LimitedDict(_MAX_ENTRIES)
        #: The names that have got no digest since a failed attempt, with the result of its check.
        self.causes: LimitedDict[Key, CheckResult] = LimitedDict(_MAX_ENTRIES)
        #: The latest check of each name, and when it ended, unless the name has got a digest since.
        self.reports: LimitedDict[Key, tuple[CheckReport, float]] = LimitedDict(_MAX_ENTRIES)
        #: When a real pull last got a digest, and when one last began in vain.
        self.pulled_at = self._unanswered_at = -inf
        #: When the registry last gave a verdict, to a pull or to a check.
        self.responded_at = -inf
        self._streaks: LimitedDict[Key | None, _Streak] = LimitedDict(_MAX_ENTRIES)  # None: the whole registry
        #: It has given an image, to this node or another. A pod can name any number of registries that have not.
        self.is_proven = False

    @property
    def priority(self) -> int:
        """How much a full table needs this entry: most if a tag that a node has is still without a digest."""
        awaits_held = any(each.is_held and not each.is_answered for each in self.referrals.values())
        return 2 if awaits_held else int(self.is_proven)

    @property
    def entries(self) -> int:
        """The number of names and digests in all tables."""
        referrals = (*self.referrals.values(), *self._unrepeated.values())
        manifests = sum(1 + len(each.manifests) + len(each.starts) for each in referrals)
        return manifests + len(self.causes) + len(self.reports) + len(self._streaks)

    # -- real pulls --

    def referred(
        self, start: PullStart, now: float, *, is_held: bool = False, may_leave_no_trace: bool = False
    ) -> None:
        """Record that containerd goes to the registry for this name. Requests in quick succession share a referral."""
        tag = start.key
        self._settle(now)
        for each in self._of_repository(tag):
            each.is_overtaken |= now - each.at >= ANSWER_TIMEOUT_S
        self.is_proven |= is_held
        self._unrepeated.pop(tag, None)
        known = self.referrals.get(tag)
        if known is None or known.is_overtaken:
            self.referrals[tag] = Referral(now, [start], is_held, may_leave_no_trace)
        else:
            known.starts = [*known.starts, start][-_MAX_STARTS:]
            known.attempts += 1

    def bypassed(self, key: Key, now: float) -> None:
        """Record a pull that needs no answer from the registry: it has a digest, or the cluster resolves its tag."""
        self._settle(now)
        known = self.referrals.pop(key, None) or self._unrepeated.pop(key, None)
        if known is not None and known.attempts > 1:
            self._unrepeated[key] = replace(known, attempts=known.attempts - 1)
        for each in self._of_repository(key):
            each.is_overtaken = True

    def came_back(self, manifest: Key, digest: Digest, now: float) -> None:
        """Record that containerd downloads a manifest."""
        if manifest in self.referrals:  # a pull by digest needs no confirmation, so its referral ends here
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
        self.referrals[tag].is_answered, self.pulled_at, self._unanswered_at = True, now, -inf
        self.is_proven = True
        self.causes.pop(tag, None)
        self._responded(tag, now)

    def has_named(self, manifest: Key, now: float, within_s: float) -> bool:
        """Return whether the registry has named this manifest to an unfinished pull, and no check has failed since."""
        recent = (each for each in self._of_repository(manifest) if each.is_answered and now - each.at < within_s)
        return any(manifest.reference in each.manifests for each in recent) and not self._streak(None, now)

    def unanswered_at(self, now: float) -> float:
        """Return when the latest pull began that has got no digest."""
        self._settle(now)
        return self._unanswered_at

    def failed_pull(self, tag: Key, now: float) -> Referral | None:
        """Return the last attempt to pull this tag, if it has ended without a digest."""
        known = self.referrals.get(tag) or self._unrepeated.get(tag)
        return known if known and known.has_failed(now) else None

    # -- checks --

    def checked(self, key: Key, result: CheckResult, began_at: float, now: float) -> None:
        """Record the result of a check that had the time limit `CHECK_TIMEOUT_S`, or has ended within a shorter one."""
        if result is CheckResult.UNKNOWN or began_at < self.pulled_at:  # a slow registry may outlast the check
            return
        if not result.is_failure:
            self._responded(key, now)
            return
        # An error says nothing about the time before it.
        first_at = now - MIN_OUTAGE_S if result is CheckResult.SILENT else now
        for scope in (key, None) if began_at >= self.responded_at else (key,):
            known = self._streak(scope, began_at)
            since = min(first_at, known.first_at) if known else first_at
            self._streaks[scope] = _Streak(since, now, is_slow=now - began_at > ANSWER_TIMEOUT_S)

    def is_suspect(self, tag: Key, now: float) -> bool:
        """Return whether a request for this tag must wait for a check."""
        for key, each in self.referrals.items():
            if each.lacks_digest(now) and (each.result is None or (key == tag and each.result.is_failure)):
                return True
        return now - self.unanswered_at(now) < REFERRAL_TTL_S and any(self._streak(scope, now) for scope in (tag, None))

    def is_down(self, key: Key | None, now: float) -> bool:
        """Return whether the checks show an outage: of the whole registry, or of this tag or digest."""
        return any(each and each.is_outage for each in (self._streak(key, now), self._streak(None, now)))

    def outage_report(self, now: float) -> CheckReport | None:
        """Return what the latest check has seen, if the whole registry is down."""
        reports = [report for report, _ in self.reports.values()]
        return reports[-1] if reports and self.is_down(None, now) else None

    def check_timeout_s(self, tag: Key, now: float) -> float:
        """Return the time limit for a request's check. It is short if the registry is known to hang."""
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

    def _settle(self, now: float) -> None:
        failed = (each.at for each in self.referrals.values() if each.lacks_digest(now))
        self._unanswered_at = max((self._unanswered_at, *failed))

    def _of_repository(self, key: Key) -> list[Referral]:
        return [each for tag, each in self.referrals.items() if tag.repository == key.repository]
