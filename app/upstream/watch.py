"""Watches the pulls that ask the registry for a digest, to learn whether the registry works.

If a pull gets its digest, the watcher records a success. If it has none after `CHECK_DELAY_S`, the watcher starts a
check, since containerd does not always report a failure: before 2.3 it waits for a registry for ever, and some
hosts.toml files have no entry behind the registry.
"""

from collections.abc import Callable
from dataclasses import dataclass

import structlog
from gevent.pool import Group

from app.background import BackgroundTask
from app.limited_dict import LimitedDict
from app.pulls.settings import ABANDONED_TIMEOUT_S, LEASE_INTERVAL_S
from app.pulls.start import PullStart
from app.upstream.health import CHECK_TIMEOUT_S
from app.upstream.registries import Registries
from app.upstream.result import WORKS, CheckReport, CheckResult

log = structlog.get_logger()

#: A working registry gives a digest within this time, so healthy pulls cause no check.
CHECK_DELAY_S = 5.0
#: Maximum number of watched pulls. Those whose name some node has are evicted last: a pod can invent any other name.
_MAX_WATCHED = 512
#: Maximum number of checks that watched pulls cause at the same time. Further ones wait.
_MAX_CHECKS = 16
#: Time between two looks while nothing is watched. A new pull wakes the task.
_IDLE_INTERVAL_S = 3600.0
_HANGS = CheckReport(CheckResult.SILENT, f"a pull has waited more than {CHECK_TIMEOUT_S:.0f} s for its digest")


@dataclass(slots=True)
class _Watched:
    has_holder: bool
    #: Whether the registry may have refused the pull. If the first entry has redirected it, containerd would say so.
    may_be_refused: bool = False
    has_check: bool = False


class PullWatcher:
    """See the module's description. Use it from one hub only. `clock` is monotonic."""

    def __init__(self, registries: Registries, clock: Callable[[], float]) -> None:
        self._registries = registries
        self._clock = clock
        self._watched: LimitedDict[PullStart, _Watched] = LimitedDict(_MAX_WATCHED, lambda each: each.has_holder)
        self._checks = Group()
        self._task = BackgroundTask("watching names", self.update, retry_s=LEASE_INTERVAL_S)

    def start(self) -> None:
        self._task.start(_IDLE_INTERVAL_S)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._task.stop()
        self._checks.kill()

    def record_redirect(self, start: PullStart, *, has_holder: bool) -> bool:
        """Watch a pull that the first entry has redirected. Return whether it is a new one.

        Anybody can send such a request. So it needs a lease, and only a name that some node may have can cause a check.
        Otherwise a stranger could make containerd send requests to any host.
        """
        is_new = bool(start.leases) and start not in self._watched
        if is_new:
            self._add(start, _Watched(has_holder))
        return is_new

    def record_decline(self, start: PullStart, *, has_holder: bool) -> None:
        """Watch a pull that an entry with the token has left to the registry."""
        if start not in self._watched:
            self._add(start, _Watched(has_holder))
        self._watched[start].may_be_refused = True

    def update(self) -> float:
        """Update all watched pulls. Return the seconds until the next call."""
        for start, watched in list(self._watched.items()):
            if self._advance(start, watched):
                del self._watched[start]
        return LEASE_INTERVAL_S if self._watched else _IDLE_INTERVAL_S

    def _add(self, start: PullStart, watched: _Watched) -> None:
        if not self._watched:
            self._task.wake()
        self._watched[start] = watched

    def _advance(self, start: PullStart, watched: _Watched) -> bool:
        """Do what is due for this pull. Return whether nothing is left to do."""
        age_s = self._clock() - start.at
        if start.resolution.resolver != "registry" or age_s > ABANDONED_TIMEOUT_S:
            return True
        if start.has_digest:
            self._registries.track(start.key).record_pull(start.key, start.at)
            return True
        if age_s < CHECK_DELAY_S:
            return False
        if not watched.has_check and _lacks_digest(start, watched):
            if len(self._checks) < _MAX_CHECKS:
                watched.has_check = True
                self._checks.spawn(self._check, start)
            return False
        # If the registry hangs behind its login, checks don't see it, and an older containerd never comes back with the
        # secret. Without this, the status would say "up" while the pull blocks the node.
        is_waiting = bool(start.leases) and all(each.is_alive and each.may_lack_digest for each in start.leases)
        if is_waiting and age_s > CHECK_TIMEOUT_S and self._registries.last_report(start.key) != WORKS:
            self._registries.track(start.key).record_pull_outage(_HANGS, start.at, self._clock())
        return not any(each.is_alive for each in start.leases)

    def _check(self, start: PullStart) -> None:
        try:
            self._registries.check_unresolved(start.key, start.at)
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("checking a registry failed")


def _lacks_digest(start: PullStart, watched: _Watched) -> bool:
    """Return whether a check is worthwhile. It is not if the pull only waits for a download slot, or for a manifest."""
    if not watched.may_be_refused:
        return watched.has_holder and start.may_be_resolving
    return not start.leases or any(each.may_lack_digest for each in start.leases)
