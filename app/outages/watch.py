"""Watches the pulls that ask the registry for a digest, to learn whether the registry works.

If a pull gets its digest, the watcher records a success. If it has none after `CHECK_DELAY_S`, the watcher starts a
check, since containerd does not always report a failure: before 2.3 it may wait for a registry for ever, and some
hosts.toml files have no entry behind the registry.

The mirror does not see the registry's response. It has to go by the pull's later requests, and by its *lease*, which
containerd holds for as long as a pull runs. A lease names no image, so several may fit (`app/pulls/resolve.py`).

Before containerd 2.3, a pull that already hangs stays so, and new pulls each wait for a check of `CHECK_TIMEOUT_S`
(with 1.x, only for that tag). After `ATTEMPT_TTL_S`, they try the registry again, and hang too. If the registry hangs
only behind its login, all its pulls by tag hang.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

import structlog
from gevent.pool import Group

from app.background import BackgroundTask
from app.limited_dict import LimitedDict
from app.outages.health import CHECK_TIMEOUT_S
from app.outages.registries import Registries
from app.outages.result import WORKS, CheckReport, CheckResult
from app.pulls.resolve import ResolveRequest
from app.pulls.settings import ABANDONED_TIMEOUT_S, LEASE_POLL_INTERVAL_S

log = structlog.get_logger()

#: A working registry usually gives a digest well within this time, so healthy pulls rarely cause a check.
CHECK_DELAY_S = 5.0
#: Maximum number of watched pulls. Those whose name some node has are evicted last: a pod can invent any other name.
_MAX_WATCHED = 512
#: Maximum number of checks that watched pulls cause at the same time. Further ones wait.
_MAX_CHECKS = 16
_HANGING_PULL_REPORT = CheckReport(
    CheckResult.SILENT, f"a pull has waited more than {CHECK_TIMEOUT_S:.0f} s for its digest"
)


@dataclass(slots=True)
class _WatchedPull:
    has_holder: bool
    has_started_check: bool = False


class PullWatcher:
    """Follows each declined pull in a background task. Use it from one gevent hub only. `clock` is monotonic."""

    def __init__(self, registries: Registries, clock: Callable[[], float]) -> None:
        self._registries = registries
        self._clock = clock
        self._watched: LimitedDict[ResolveRequest, _WatchedPull] = LimitedDict(
            _MAX_WATCHED, need=lambda pull: pull.has_holder
        )
        self._checks = Group()
        self._task = BackgroundTask("watching names", self.update, retry_s=LEASE_POLL_INTERVAL_S)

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
            self._watched[request] = _WatchedPull(has_holder)

    def update(self) -> float:
        """Update all watched pulls. Return the seconds until the next call."""
        for request, watched in list(self._watched.items()):
            is_finished = self._update_pull(request, watched)
            if is_finished:
                del self._watched[request]
        return LEASE_POLL_INTERVAL_S if self._watched else inf

    def _update_pull(self, request: ResolveRequest, watched: _WatchedPull) -> bool:
        """Do what is due for this pull. Return whether it need not be watched any longer."""
        age_s = self._clock() - request.at

        # A digest from the cluster says nothing about the registry, and a lease that was left behind would never end.
        if request.resolution.resolver != "registry" or age_s > ABANDONED_TIMEOUT_S:
            return True

        if request.has_digest:
            self._registries.record_pull(request.key, request.at)
            return True

        if age_s < CHECK_DELAY_S:
            return False

        if not watched.has_started_check and _may_lack_digest(request):
            if len(self._checks) < _MAX_CHECKS:
                watched.has_started_check = True
                self._checks.spawn(self._check_pull, request)
            return False

        # If the registry hangs behind its login, only a check with the secret could see that, and an older containerd
        # never comes back to give us one. So the hanging pull itself counts as the sign of such an outage, though it
        # resolves no tag. Otherwise the status would say "up" while the pull blocks the node.
        # A pull without a check has a lease that no poll has read.
        is_hanging = watched.has_started_check and age_s > CHECK_TIMEOUT_S and _still_waits_for_digest(request)
        if is_hanging and self._registries.last_report(request.key) != WORKS:
            self._registries.record_login_outage(request.key, _HANGING_PULL_REPORT, request.at)

        return not any(lease.is_alive for lease in request.leases)

    def _check_pull(self, request: ResolveRequest) -> None:
        try:
            self._registries.check_unresolved_pull(request.key, request.at)
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("checking a registry failed")


def _may_lack_digest(request: ResolveRequest) -> bool:
    """Return False if the leases show that the pull has its digest, and only waits for a download, for example."""
    # If containerd is too busy for our polls, a lease that has not been read lately says nothing. Each pull of a crowd
    # would get a check, and make containerd busier still. Case: `test_a_lease_that_was_not_read_causes_no_check`.
    known_leases = (
        lease for lease in request.leases if not lease.is_alive or lease.empty_at > request.at + CHECK_DELAY_S / 2
    )
    return not request.leases or any(lease.may_lack_digest for lease in known_leases)


def _still_waits_for_digest(request: ResolveRequest) -> bool:
    """Return whether the pull is still running without a sign of a digest, whichever of the leases is its own."""
    return bool(request.leases) and all(lease.is_alive and lease.may_lack_digest for lease in request.leases)
