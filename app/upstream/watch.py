"""Watches the pulls that ask the registry for a digest, to keep the registry's state and the list of pulls true.

This decides about no tag. It notes a success, and lists an attempt that has ended without an image. And it starts a
check if a pull has no digest after `ANSWER_TIMEOUT_S`, since containerd does not always report that: version 1.x waits
for a registry for ever, and some hosts.toml files have no entry behind the registry.

A *check* is a test pull without a credential; see `check.py`. A *start* is the first request of a pull.
"""

from collections.abc import Callable
from dataclasses import dataclass

import structlog
from gevent.pool import Group

from app.background import BackgroundTask
from app.limited_dict import LimitedDict
from app.pulls.settings import LEASE_INTERVAL_S
from app.pulls.start import PullStart
from app.pulls.table import Pulls
from app.upstream.health import ANSWER_TIMEOUT_S, FAILURE_TTL_S
from app.upstream.registries import Registries
from app.upstream.result import CheckResult

log = structlog.get_logger()

#: Maximum number of watched pulls. Those whose name some node has are evicted last: a pod can invent any other name.
_MAX_WATCHED = 512
#: Maximum number of checks that watched pulls cause at the same time. Further ones wait.
_MAX_CHECKS = 16
#: Time between two looks while nothing is watched. A new pull wakes the task.
_IDLE_INTERVAL_S = 3600.0
_NO_VERDICT = (CheckResult.WORKS, CheckResult.ERRS, CheckResult.UNKNOWN)


@dataclass(slots=True)
class _Watched:
    is_held: bool
    #: Whether the registry may have refused the pull. If the first entry has redirected it, containerd would say so.
    may_be_refused: bool = False
    is_checking: bool = False
    result: CheckResult | None = None


class PullWatcher:
    """See the module's description. Use it from one hub only. `clock` is monotonic."""

    def __init__(self, registries: Registries, pulls: Pulls, clock: Callable[[], float]) -> None:
        self._registries = registries
        self._pulls = pulls
        self._clock = clock
        self._watched: LimitedDict[PullStart, _Watched] = LimitedDict(_MAX_WATCHED, lambda each: each.is_held)
        self._checks = Group()
        self._task = BackgroundTask("watching names", self.look, retry_s=LEASE_INTERVAL_S)

    def start(self) -> None:
        self._task.start(_IDLE_INTERVAL_S)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._task.stop()
        self._checks.kill()

    def redirected(self, start: PullStart, *, is_held: bool) -> bool:
        """Watch a pull that the first entry has redirected. Return whether it is a new one.

        Anybody can send such a request. So it needs a lease, and only a name that some node may have can cause a check.
        Otherwise a stranger could make containerd send requests to any host.
        """
        is_new = bool(start.leases) and start not in self._watched
        if is_new:
            self._add(start, _Watched(is_held))
        return is_new

    def declined(self, start: PullStart, *, is_held: bool) -> None:
        """Watch a pull that an entry with the token has left to the registry."""
        if start not in self._watched:
            self._add(start, _Watched(is_held))
        self._watched[start].may_be_refused = True

    def look(self) -> float:
        """Update all watched pulls. Return the seconds until the next call."""
        for start, watched in list(self._watched.items()):
            if self._is_settled(start, watched):
                del self._watched[start]
        return LEASE_INTERVAL_S if self._watched else _IDLE_INTERVAL_S

    def _add(self, start: PullStart, watched: _Watched) -> None:
        if not self._watched:
            self._task.wake()
        self._watched[start] = watched

    def _is_settled(self, start: PullStart, watched: _Watched) -> bool:
        """Do what is due for this pull. Return whether nothing is left to do."""
        age_s = self._clock() - start.at
        if start.resolution.resolver != "registry" or age_s > FAILURE_TTL_S:
            return True
        if start.has_digest:
            self._registries.pulled(start.key, start.at)
            return True
        if age_s < ANSWER_TIMEOUT_S or watched.is_checking:
            return False
        if watched.result is None and _lacks_digest(start, watched):
            if len(self._checks) < _MAX_CHECKS:
                watched.is_checking = True
                self._checks.spawn(self._check, start, watched)
            return False
        if any(each.is_alive for each in start.leases):
            return False
        self._list_if_failed(start, watched)
        return True

    def _check(self, start: PullStart, watched: _Watched) -> None:
        try:
            watched.result = self._registries.find_cause(start.key, start.at)
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("checking a registry failed")
            watched.result = CheckResult.UNKNOWN
        watched.is_checking = False

    def _list_if_failed(self, start: PullStart, watched: _Watched) -> None:
        """List a pull that is over, if its leases or a check show that it has failed.

        The leases can't show that if it has none, or if it began together with a pull that has failed in a download.
        """
        result = watched.result
        is_refused = result is not None and result.is_refusal
        has_failed = start.has_left_nothing or is_refused
        # Only the latest attempt of a name counts. The kubelet tries the next secret after one was refused.
        if not has_failed or self._pulls.names.start_of(start.key) is not start:
            return
        # A stranger can attach any number of invented names to a lease. Only its first name is likely to be its own.
        is_first = any(next(iter(each.starts)) == start.key for each in start.leases)
        if not (watched.may_be_refused or watched.is_held or is_first):
            return
        # A lease also looks empty if it has ended before a poll has read it. That pull would be counted twice.
        # Case: `test_two_tags_are_cancelled_at_once`.
        if not is_refused and self._pulls.claim_record(start):
            return
        if result is None or result in _NO_VERDICT or not (watched.may_be_refused or is_refused):
            problem = "fell back to the registry, and the pull ended before its first download: see the pod's events"
        else:
            problem = f"fell back to the registry, but the registry {result.value}"
        self._pulls.unresolved(start.key, start.at, problem)


def _lacks_digest(start: PullStart, watched: _Watched) -> bool:
    """Return whether a check is worthwhile. It is not if the pull only waits for a download slot, or for a manifest."""
    if not watched.may_be_refused:
        return watched.is_held and start.may_be_resolving
    return not start.leases or any(each.may_lack_digest for each in start.leases)
