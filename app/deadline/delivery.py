"""Finds out whether a registry can deliver, before a pull leaves its peers for it."""

from collections.abc import Callable
from math import inf

from gevent.pool import Group

from app.limited_dict import LimitedDict
from app.oci.key import Key
from app.pulls.settings import MAX_RUNNING
from app.upstream.health import CHECK_INTERVAL_S, FAILURE_TTL_S, OUTAGE_CHECK_INTERVAL_S
from app.upstream.registries import Registries
from app.upstream.result import CheckResult

#: For this long after the registry has resolved a pull's tag, that stands in for a check which is still running.
_FRESH_DIGEST_TTL_S = 5.0


class DeliveryChecks:
    """Runs checks in the background, and caches their results. Use it from one hub only."""

    def __init__(self, registries: Registries, clock: Callable[[], float]) -> None:
        self._registries = registries
        self._clock = clock
        #: The latest result about some content, and until when it counts.
        self._results: LimitedDict[Key, tuple[CheckResult, float]] = LimitedDict(MAX_RUNNING)
        self._greenlets = Group()

    def stop(self) -> None:
        """End the checks. May be called twice."""
        self._greenlets.kill()

    def check_delivery(self, key: Key, resolved_at: float) -> bool:
        """Return whether the registry could deliver this manifest or blob. Does not block, but may start a check.

        The deadline asks this first, since a late pull that falls back to a dead registry would hang or fail there.

        A check of a distant registry takes a second, and a small pull would miss its deadline if it waited for that. So
        while the check runs, it is enough that the registry has just resolved this pull's own tag, at the time
        `resolved_at`. If no check is possible, that counts for `FAILURE_TTL_S`. Other pulls never count: an outage may
        have begun since.
        """
        now = self._clock()
        health = self._registries.health_of(key)
        result, until = self._results.get(key, (CheckResult.UNKNOWN, -inf))
        if now >= until:
            result = CheckResult.UNKNOWN
            until = inf  # marks a running check
            self._results[key] = result, until
            self._greenlets.spawn(self._check, key)
        if result is CheckResult.UNKNOWN:
            within_s = _FRESH_DIGEST_TTL_S if until == inf else FAILURE_TTL_S
            return now - resolved_at < within_s and not health.is_failing(key, now)
        # Count a 401, a 403 or an unknown error as "can deliver". This check has no secret, so a late pull could
        # otherwise never fall back to a private registry. The exception is that this node's last real pull, which had a
        # credential, received no digest either.
        is_accepted = not result.is_refusal and max(health.pulled_at, resolved_at) >= health.failed_at
        return result is CheckResult.WORKS or is_accepted

    def _check(self, key: Key) -> None:
        result = CheckResult.UNKNOWN
        try:
            result = self._registries.check_once(key).result
        finally:
            is_undecided = result.is_failure and not self._registries.is_down(key)
            ttl_s = CHECK_INTERVAL_S if is_undecided else OUTAGE_CHECK_INTERVAL_S
            self._results[key] = result, self._clock() + ttl_s
