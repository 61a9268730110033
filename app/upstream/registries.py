"""Follows the pulls that go to the registries, and has containerd check a registry when one of them gets no digest.

`health.py` has the rule for an outage. A registry that gives digests is checked only before a late pull falls back to
it; see `can_deliver`.

A *check* is a test pull without a credential; see `check.py`. A *referral* records that the mirror has sent containerd
to the registry to resolve a name.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf
from random import Random
from typing import Protocol

import gevent
import structlog
from gevent.pool import Group

from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.pulls.settings import LEASE_INTERVAL_S
from app.pulls.start import PullStart
from app.upstream.health import (
    ANSWER_TIMEOUT_S,
    CHECK_INTERVAL_S,
    CHECK_TIMEOUT_S,
    OUTAGE_CHECK_INTERVAL_S,
    REFERRAL_TTL_S,
    Referral,
    RegistryHealth,
)
from app.upstream.result import CheckReport, CheckResult

log = structlog.get_logger()

#: Maximum time that a request for a tag waits for checks. After 30 s, containerd 2 gives up and asks the next host.
_TAG_HOLD_TIMEOUT_S = 27.0
#: Maximum number of registries, and of digests that the deadline asks about.
_MAX_REGISTRIES = 256
#: Maximum sum of `RegistryHealth.entries`, which then take about 20 MB. Beyond it, the largest registry is forgotten.
MAX_TOTAL_ENTRIES = 20_000
#: Maximum number of failing registries that are checked regularly. Each takes 0.1 % of a core, and a pod can invent any
#: number of them. The others are checked only once for each failed pull, and while a request waits for the result.
_MAX_FOLLOWED = 16


class PullRecords(Protocol):
    """What `Registries` needs of the table of pulls."""

    def start_of(self, name: Key) -> PullStart:
        """Return the latest start of a pull with this name."""

    def unresolved(self, name: Key, began_at: float, problem: str) -> None:
        """List an attempt that has failed without a digest, and why."""


@dataclass(eq=False)
class Registries:
    """Tells for which tags a registry is down, and whether it can deliver an image. Use it from one hub only."""

    check: Callable[[Key, float], CheckReport]  # see `RegistryCheck`
    pulls: PullRecords
    clock: Callable[[], float]  # monotonic
    rng: Random
    has_image_from: Callable[[str], bool]
    _health: LimitedDict[str, RegistryHealth] = field(
        default_factory=lambda: LimitedDict(_MAX_REGISTRIES, lambda each: each.priority), init=False
    )
    _watchers: dict[RegistryHealth, "gevent.Greenlet[..., None]"] = field(default_factory=dict, init=False)
    #: For `can_deliver`: the latest result about some content, and until when it counts.
    _results: LimitedDict[Key, tuple[CheckResult, float]] = field(
        default_factory=lambda: LimitedDict(_MAX_REGISTRIES), init=False
    )
    _greenlets: Group = field(default_factory=Group, init=False)

    def stop(self) -> None:
        """End the checks. Idempotent."""
        self._greenlets.kill()

    # -- real pulls; see `RegistryHealth` --

    def referred(self, tag: Key, *, is_held: bool = False, may_leave_no_trace: bool = False) -> None:
        entries = {registry: each.entries for registry, each in self._health.items()}
        if sum(entries.values()) > MAX_TOTAL_ENTRIES:
            del self._health[max(entries, key=entries.__getitem__)]
        health = self._health[tag.registry] = self._of(tag)
        health.is_proven = health.is_proven or self.has_image_from(tag.registry)
        start = self.pulls.start_of(tag)
        health.referred(start, self.clock(), is_held=is_held, may_leave_no_trace=may_leave_no_trace)
        if health not in self._watchers:
            for forgotten in self._watchers.keys() - self._health.values():
                self._watchers.pop(forgotten).kill(block=False)
            self._watchers[health] = self._greenlets.spawn(self._watch, health)

    def bypassed(self, key: Key) -> None:
        self._of(key).bypassed(key, self.clock())

    def proven(self, name: Key) -> None:
        """Record that a node has this name. That shows that its registry has worked before, and is not invented."""
        self._of(name).is_proven = True

    def came_back(self, manifest: Key, digest: Digest) -> None:
        self._of(manifest).came_back(manifest, digest, self.clock())

    def stored(self, tag: Key, digest: Digest, changed_s_ago: float, committed_s_ago: float) -> float | None:
        """Record that containerd has changed its record of a tag. An import does that too.

        If the change completes a pull whose tag the registry has resolved, return how many seconds ago it resolved the
        tag. Otherwise return None: an import or a new label must not count as a confirmation by the registry.

        `changed_s_ago` is the age of the change, and `committed_s_ago` that of the manifest in the store.
        """
        health = self._of(tag)
        now = self.clock()
        referral = health.referrals.get(tag)
        if referral is None or changed_s_ago > now - referral.at:
            return None
        if not _explains(referral, digest, now, was_here=committed_s_ago > now - referral.at):
            self.may_have_ended(tag)
            return None
        if not referral.is_answered:
            health.pulled(tag, now)
        del health.referrals[tag]
        return now - referral.at

    def may_have_ended(self, tag: Key) -> None:
        """Forget the referral of a tag whose pull may have succeeded without a further request to the mirror.

        Otherwise that pull would count as failed, and the next pull of a fallback tag would get an old image. The
        referral stays if a check has shown that the registry gives no digest.
        """
        referrals = self._of(tag).referrals
        known = referrals.get(tag)
        if known is None or known.is_answered:
            return
        is_refused = known.result is not None and known.result.is_refusal
        if not is_refused:
            del referrals[tag]
            self._of(tag).causes.pop(tag, None)

    # -- decisions --

    def has_failed_pull(self, tag: Key) -> bool:
        """Return whether the last attempt to pull this tag has ended without a digest from the registry."""
        return self._of(tag).failed_pull(tag, self.clock()) is not None

    def last_check(self, key: Key) -> CheckResult | None:
        """Return the result of the check after the last failed attempt. None if a pull has received a digest since."""
        health = self._of(key)
        now = self.clock()
        return health.causes.get(key) if now - health.unanswered_at(now) < REFERRAL_TTL_S else None

    def last_report(self, key: Key) -> CheckReport | None:
        """Return what a recent check of this name has seen, or else the check that shows an outage of its registry."""
        health = self._of(key)
        now = self.clock()
        report, at = health.reports.get(key, (None, -inf))
        return report if now - at < REFERRAL_TTL_S else health.outage_report(now)

    def gives_no_digest(self, tag: Key) -> bool:
        """Return whether neither the last attempt, nor a check now, gets a digest for the tag. Waits for up to 15 s."""
        health = self._of(tag)
        result = self._check(health, tag, health.check_timeout_s(tag, self.clock()))
        # Look at the last attempt only after the check. An attempt that was merely slow may have received its digest
        # meanwhile, and the cluster would then resolve a tag although the registry works.
        return result is not CheckResult.WORKS and self.has_failed_pull(tag)

    def is_suspect(self, tag: Key) -> bool:
        """Return whether `confirm_outage` could be true. Does not block."""
        return self._of(tag).is_suspect(tag, self.clock())

    def confirm_outage(self, tag: Key) -> bool:
        """Return whether the registry is down for this tag. While that is not decided, wait for up to 27 s."""
        health = self._of(tag)
        ends = self.clock() + _TAG_HOLD_TIMEOUT_S
        if not self.is_suspect(tag):
            return False
        while (left_s := ends - self.clock()) >= ANSWER_TIMEOUT_S:
            was_down = health.is_down(tag, self.clock())
            result = self._check(health, tag, min(left_s, health.check_timeout_s(tag, self.clock())))
            # Report no outage if the check has not failed, or if the pull that looked failed has received its digest
            # during the check.
            if not (result.is_failure and self.is_suspect(tag)):
                return False
            # Confirm the outage only if it was established before this failed check began; otherwise check once more.
            # This is the third condition in `health.py`: a check of this very tag fails now.
            if was_down:
                return health.is_down(tag, self.clock())
            gevent.sleep(0.0 if health.is_down(tag, self.clock()) else CHECK_INTERVAL_S)
        return False

    def is_down(self, key: Key) -> bool:
        """Return whether the checks so far show an outage for this key. Starts no new check."""
        return self._of(key).is_down(key, self.clock())

    def can_deliver(self, key: Key) -> bool:
        """Return whether the registry could deliver this manifest or blob. Does not block, but may start a check.

        The deadline asks this first, since a late pull that falls back to a dead registry would hang or fail there.

        A check of a distant registry takes a second, and a small pull would miss its deadline if it waited for that. So
        while the check runs, it is enough that the registry has just resolved this pull's own tag. If no check is
        possible, the tag counts for `REFERRAL_TTL_S`. Finished pulls never count: an outage may have begun since.
        """
        health = self._of(key)
        now = self.clock()
        result, until = self._results.get(key, (CheckResult.UNKNOWN, -inf))
        if now >= until:
            result = CheckResult.UNKNOWN
            until = inf  # marks a running check
            self._results[key] = result, until
            self._greenlets.spawn(self._check_content, key)
        if result is CheckResult.UNKNOWN:
            return health.has_named(key, now, within_s=ANSWER_TIMEOUT_S if until == inf else REFERRAL_TTL_S)
        # Count a 401, a 403 or an unknown error as "can deliver". A check has no credential, so a late pull could
        # otherwise never fall back to a private registry. The exception is that this node's last real pull, which had a
        # credential, received no digest either.
        is_accepted = not result.is_refusal and health.pulled_at >= health.unanswered_at(now)
        return result is CheckResult.WORKS or is_accepted

    def summary(self) -> Mapping[str, str]:
        """Return `up` or `down` for each registry that has responded to this node, or is down now.

        One that is not known to have ever worked is `unreachable` instead, since any pod can invent a name.
        """
        states = {}
        for name, each in sorted(self._health.items()):
            has_responded = each.responded_at > -inf
            if each.is_down(None, self.clock()):
                states[name] = "down" if has_responded or each.is_proven else "unreachable"
            elif has_responded:
                states[name] = "up"
        return states

    def errors(self) -> Mapping[str, str]:
        """Return the error of the latest check for each registry that is down, if the error is understood."""
        reports = ((name, each.outage_report(self.clock())) for name, each in sorted(self._health.items()))
        return {name: report.error for name, report in reports if report and report.error}

    # -- checks --

    def _of(self, key: Key) -> RegistryHealth:
        return self._health.get(key.registry) or RegistryHealth()

    def _check(self, health: RegistryHealth, key: Key, timeout_s: float = CHECK_TIMEOUT_S) -> CheckResult:
        began_at = self.clock()
        report = self.check(key, timeout_s)
        result = report.result
        was_down = health.is_down(None, began_at)
        # Ignore a timeout if the check had less than the full time. A registry that is back, but slow, would fail each
        # of the short checks, and the outage would never end.
        if result is not CheckResult.SILENT or timeout_s == CHECK_TIMEOUT_S:
            health.checked(key, result, began_at, self.clock())
        if result is not CheckResult.UNKNOWN and began_at >= health.pulled_at:
            health.reports[key] = report, self.clock()
        if health.is_down(None, self.clock()) and not was_down:
            log.warning("registry is down", registry=key.registry, key=str(key), error=report.error)
        elif was_down and health.responded_at >= began_at:
            log.info("registry responds again", registry=key.registry)
        return result

    def _check_content(self, key: Key) -> None:
        health = self._health[key.registry] = self._of(key)
        result = CheckResult.UNKNOWN
        try:
            result = self._check(health, key)
        finally:
            is_undecided = result.is_failure and not health.is_down(key, self.clock())
            self._results[key] = result, self.clock() + (CHECK_INTERVAL_S if is_undecided else OUTAGE_CHECK_INTERVAL_S)

    def _watch(self, health: RegistryHealth) -> None:
        """Check each tag whose pull gets no digest in time. Repeat the last failed check while the failures last."""
        failing: Key | None = None
        again_at = inf
        try:
            while True:
                now = self.clock()
                tag, due_at = _next_referral(health, now)
                if again_at < due_at:
                    tag, due_at = failing, again_at
                if tag is None:
                    return
                if due_at > now:
                    gevent.sleep(min(due_at - now, CHECK_INTERVAL_S))
                    continue
                is_repeat = due_at == again_at
                result = self._check(health, tag) if is_repeat else self._find_cause(health, tag)
                if result.is_failure:
                    failing, again_at = tag, self._again_at(health, tag)
                elif tag == failing:
                    failing, again_at = None, inf
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("checking a registry failed")
        finally:
            self._watchers.pop(health, None)

    def _again_at(self, health: RegistryHealth, tag: Key) -> float:
        """Return when to repeat a failed check. Never if no recent pull has failed, or `_MAX_FOLLOWED` is reached."""
        now = self.clock()
        rivals = sum(each is not health and each.priority >= health.priority for each in self._watchers)
        if now - health.unanswered_at(now) >= REFERRAL_TTL_S or rivals >= _MAX_FOLLOWED:
            return inf
        if not health.is_down(tag, now):
            return now + CHECK_INTERVAL_S
        # All nodes see an outage at the same moment. The jitter keeps their checks from hitting the registry together.
        return now + self.rng.uniform(0.5, 1.5) * OUTAGE_CHECK_INTERVAL_S

    def _find_cause(self, health: RegistryHealth, tag: Key) -> CheckResult:
        """Check why a pull has received no digest, and record that for the operator."""
        referral = health.referrals[tag]
        referral.result = self._check(health, tag)
        if not referral.is_answered:
            health.causes[tag] = referral.result
            self._greenlets.spawn(self._list_if_failed, health, tag, referral)
        return referral.result

    def _list_if_failed(self, health: RegistryHealth, tag: Key, referral: Referral) -> None:
        """Wait until an attempt has ended without a digest, and then list it as a failed pull.

        The result of the check is not enough for that. A slow registry may still give the attempt its digest.
        """
        while tag in health.causes and referral.is_open(self.clock()):
            if referral.has_failed(self.clock()):
                self.pulls.unresolved(tag, referral.at, _problem(referral))
                return
            gevent.sleep(LEASE_INTERVAL_S)


def _next_referral(health: RegistryHealth, now: float) -> tuple[Key | None, float]:
    """Return the name that needs a check next, and when.

    A check is due `ANSWER_TIMEOUT_S` after the referral. It is postponed while the pull's lease shows that the pull may
    have its digest, as when it waits for a download slot. So a healthy registry gets no checks.
    """
    due_at = {}
    for tag, each in health.referrals.items():
        if each.is_open(now) and each.result is None:
            late_at = each.at + ANSWER_TIMEOUT_S
            due_at[tag] = late_at if now < late_at or each.lacks_digest(now) else now + CHECK_INTERVAL_S
    return min(due_at.items(), key=lambda each: each[1], default=(None, inf))


def _explains(referral: Referral, digest: Digest, now: float, *, was_here: bool) -> bool:
    """Return whether the referred pull, and not an import, can have stored the image with this manifest.

    `was_here`: containerd had the manifest before the referral, and so had no need to request it.
    """
    if digest in referral.manifests:
        return referral.is_answered or not (referral.result and referral.result.is_refusal)
    # containerd has not requested this manifest. Credit the image to the pull only if containerd had the manifest
    # already, and no check has been made yet, since such a pull is quick. Otherwise an import could count as the
    # registry's confirmation of the tag. If containerd has requested other manifests meanwhile, the image must also be
    # stored within `ANSWER_TIMEOUT_S`; only then are those requests taken for pulls of other tags.
    return was_here and referral.result is None and (not referral.manifests or now - referral.at < ANSWER_TIMEOUT_S)


def _problem(referral: Referral) -> str:
    if referral.result in (None, CheckResult.WORKS, CheckResult.ERRS, CheckResult.UNKNOWN):
        return "fell back to the registry, and the pull ended without a digest: see the pod's events"
    return f"fell back to the registry, but the registry {referral.result.value}"
