"""Watches the pulls that ask the registry for a digest, to learn whether the registry works.

If a pull gets its digest, the watcher records a success. If it has none after `CHECK_DELAY_S`, the watcher starts a
check, since containerd does not always report a failure: before 2.3 it waits for a registry for ever, and some
hosts.toml files have no entry behind the registry.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

import structlog
from gevent.pool import Group

from app.background import BackgroundTask
from app.limited_dict import LimitedDict
from app.oci.key import Key
from app.pulls.resolve import ResolveRequest
from app.pulls.settings import ABANDONED_TIMEOUT_S, LEASE_INTERVAL_S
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
_HANGS = CheckReport(CheckResult.SILENT, f"a pull has waited more than {CHECK_TIMEOUT_S:.0f} s for its digest")


@dataclass(slots=True)
class _Watched:
    has_holder: bool
    has_check: bool = False


class PullWatcher:
    """See the module's description. Use it from one hub only. `clock` is monotonic."""

    def __init__(self, registries: Registries, clock: Callable[[], float]) -> None:
        self._registries = registries
        self._clock = clock
        self._watched: LimitedDict[ResolveRequest, _Watched] = LimitedDict(_MAX_WATCHED, lambda each: each.has_holder)
        self._checks = Group()
        self._checked_names: list[Key] = []  # those of the running checks
        self._task = BackgroundTask("watching names", self.update, retry_s=LEASE_INTERVAL_S)

    def start(self) -> None:
        self._task.start(inf)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._task.stop()
        self._checks.kill()

    def record_decline(self, request: ResolveRequest, *, has_holder: bool) -> None:
        """Watch a pull that the mirror has left to the registry."""
        if not self._watched:
            self._task.wake()
        if request not in self._watched:
            self._watched[request] = _Watched(has_holder)

    def is_checking(self, name: Key) -> bool:
        """Return whether a pull of this name has waited for `CHECK_DELAY_S`, and its check has no result yet."""
        return name in self._checked_names

    def update(self) -> float:
        """Update all watched pulls. Return the seconds until the next call."""
        for request, watched in list(self._watched.items()):
            if self._advance(request, watched):
                del self._watched[request]
        return LEASE_INTERVAL_S if self._watched else inf

    def _advance(self, request: ResolveRequest, watched: _Watched) -> bool:
        """Do what is due for this pull. Return whether nothing is left to do."""
        age_s = self._clock() - request.at
        if request.resolution.resolver != "registry" or age_s > ABANDONED_TIMEOUT_S:
            return True
        if request.has_digest:
            self._registries.record_pull(request.key, request.at)
            return True
        if age_s < CHECK_DELAY_S:
            return False
        if not watched.has_check and _lacks_digest(request):
            if len(self._checks) < _MAX_CHECKS:
                watched.has_check = True
                self._checks.spawn(self._check, request)
            return False
        # If the registry hangs behind its login, checks don't see it, and an older containerd never comes back with the
        # secret. Without this, the status would say "up" while the pull blocks the node.
        is_waiting = bool(request.leases) and all(each.is_alive and each.may_lack_digest for each in request.leases)
        if is_waiting and age_s > CHECK_TIMEOUT_S and self._registries.last_report(request.key) != WORKS:
            self._registries.record_pull_outage(request.key, _HANGS, request.at)
        return not any(each.is_alive for each in request.leases)

    def _check(self, request: ResolveRequest) -> None:
        self._checked_names.append(request.key)
        try:
            self._registries.check_unresolved(request.key, request.at)
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("checking a registry failed")
        finally:
            self._checked_names.remove(request.key)


def _lacks_digest(request: ResolveRequest) -> bool:
    """Return whether a check is worthwhile. It is not if the pull only waits for a download slot, or for a manifest."""
    return not request.leases or any(each.may_lack_digest for each in request.leases)
