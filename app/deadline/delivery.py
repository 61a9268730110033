"""Finds out whether a registry can deliver, before a pull leaves its peers for it.

A pull that fell back to a dead registry would hang or fail there, although slow peers have the image. So we first let
containerd ask the registry about the content, which `app/upstream` calls a *check*. The check has no pull secret,
and takes a while, so its result alone does not always settle the question.
"""

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from gevent.pool import Group

from app.limited_dict import LimitedDict
from app.oci.key import Key
from app.pulls.settings import MAX_RUNNING_PULLS
from app.upstream.health import ATTEMPT_TTL_S, CHECK_INTERVAL_S, OUTAGE_CHECK_INTERVAL_S
from app.upstream.registries import Registries
from app.upstream.result import CheckResult

#: For this long after the registry has resolved a pull's tag, that stands in for a check which is still running.
_FRESH_DIGEST_TTL_S = 5.0


class _Check(NamedTuple):
    result: CheckResult
    expires_at: float


#: Stands for a check until it ends. It never expires, so that no second check of the same content starts meanwhile.
_RUNNING_CHECK = _Check(CheckResult.UNKNOWN, expires_at=inf)


class DeliveryChecks:
    """Runs checks in the background, and caches their results. Use it from one gevent hub only."""

    def __init__(self, registries: Registries, clock: Callable[[], float]) -> None:
        self._registries = registries
        self._clock = clock
        self._latest_checks: LimitedDict[Key, _Check] = LimitedDict(MAX_RUNNING_PULLS)
        self._greenlets = Group()

    def stop(self) -> None:
        """End the checks. May be called twice."""
        self._greenlets.kill()

    def check_delivery(self, key: Key, resolved_at: float) -> bool:
        """Return whether the registry could deliver this manifest or blob. Does not block, but may start a check.

        `resolved_at` is when the registry resolved the tag of the pull that asks, or -inf if it has not.
        """
        now = self._clock()
        health = self._registries.health_of(key)
        check = self._find_or_start_check(key, now)
        if check.result is CheckResult.WORKS:
            return True
        if check.result.rules_out_fallback:  # an outage, a 404 or the like: no pull secret would help
            return False

        # A distant registry takes a second to check, and a small pull would miss its deadline if it waited for that. So
        # it is enough that the registry has just resolved this pull's own tag. Other pulls don't count, since an outage
        # may have begun after them.
        digest_age_s = now - resolved_at
        if check is _RUNNING_CHECK:
            return digest_age_s < _FRESH_DIGEST_TTL_S and not health.is_failing(key, now)

        # If containerd could not make the check, there is no better evidence to wait for, so the tag counts for longer.
        if check.result is CheckResult.UNKNOWN:
            return digest_age_s < ATTEMPT_TTL_S and not health.is_failing(key, now)

        # What remains is a response that says nothing about the content, such as a 401, a 403 or an error that we don't
        # understand. That must count as "can deliver", or a pull could never fall back to a private registry. The
        # exception is that this node's last real pull, which had its secret, received no digest either.
        last_pull_with_digest_at = max(health.pulled_at, resolved_at)
        last_pull_without_digest_at = health.unresolved_at
        return last_pull_with_digest_at >= last_pull_without_digest_at

    def _find_or_start_check(self, key: Key, now: float) -> _Check:
        check = self._latest_checks.get(key)
        if check is not None and now < check.expires_at:
            return check

        self._latest_checks[key] = _RUNNING_CHECK
        self._greenlets.spawn(self._run_check, key)
        return _RUNNING_CHECK

    def _run_check(self, key: Key) -> None:
        result = CheckResult.UNKNOWN
        try:
            result = self._registries.check_once(key).result
        finally:
            # A failure that has not proved an outage yet may be brief, so it is checked again soon. All other results,
            # good ones too, are kept for the longer interval at which `app/upstream` checks during an outage.
            may_be_brief = result.is_failure and not self._registries.is_down(key)
            ttl_s = CHECK_INTERVAL_S if may_be_brief else OUTAGE_CHECK_INTERVAL_S
            self._latest_checks[key] = _Check(result, expires_at=self._clock() + ttl_s)
