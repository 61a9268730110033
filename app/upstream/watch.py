"""Watches the pulls that ask the registry for a digest, to learn whether the registry works.

If a pull gets its digest, the watcher records a success. If it has none after `ANSWER_TIMEOUT_S`, the watcher starts a
check, since containerd does not always report a failure: version 1.x waits for a registry for ever, and some hosts.toml
files have no entry behind the registry.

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
from app.upstream.health import ANSWER_TIMEOUT_S, FAILURE_TTL_S
from app.upstream.registries import Registries

log = structlog.get_logger()

#: Maximum number of watched pulls. Those whose name some node has are evicted last: a pod can invent any other name.
_MAX_WATCHED = 512
#: Maximum number of checks that watched pulls cause at the same time. Further ones wait.
_MAX_CHECKS = 16
#: Time between two looks while nothing is watched. A new pull wakes the task.
_IDLE_INTERVAL_S = 3600.0


@dataclass(slots=True)
class _Watched:
    is_held: bool
    #: Whether the registry may have refused the pull. If the first entry has redirected it, containerd would say so.
    may_be_refused: bool = False
    has_check: bool = False


class PullWatcher:
    """See the module's description. Use it from one hub only. `clock` is monotonic."""

    def __init__(self, registries: Registries, clock: Callable[[], float]) -> None:
        self._registries = registries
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
        if age_s < ANSWER_TIMEOUT_S:
            return False
        if not watched.has_check and _lacks_digest(start, watched):
            if len(self._checks) < _MAX_CHECKS:
                watched.has_check = True
                self._checks.spawn(self._check, start)
            return False
        return not any(each.is_alive for each in start.leases)

    def _check(self, start: PullStart) -> None:
        try:
            self._registries.check_unresolved(start.key, start.at)
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("checking a registry failed")


def _lacks_digest(start: PullStart, watched: _Watched) -> bool:
    """Return whether a check is worthwhile. It is not if the pull only waits for a download slot, or for a manifest."""
    if not watched.may_be_refused:
        return watched.is_held and start.may_be_resolving
    return not start.leases or any(each.may_lack_digest for each in start.leases)
