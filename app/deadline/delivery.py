"""Finds out whether a registry can deliver, before a pull leaves its peers for it.

A pull that fell back to a dead registry would hang or fail there, although slow peers have the image. So we first let
containerd ask the registry about the content, which `app/outages` calls a *check*. The check has no pull secret,
and takes a while, so its result alone does not always settle the question.

**Only the pull's own evidence and a proved outage may keep it from the registry.** Its evidence is the check of its
manifest, and the digest that the registry has given for its tag. What has become of other pulls says nothing: if their
errors counted, one pod with a typo in its tag would leave all other pulls of its node with their slow peers.
"""

from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import NamedTuple

from gevent.pool import Group

from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.outages.health import ATTEMPT_TTL_S, CHECK_INTERVAL_S, OUTAGE_CHECK_INTERVAL_S
from app.outages.registries import Registries
from app.outages.result import CheckResult
from app.pulls.record import Pull
from app.pulls.settings import MAX_RUNNING_PULLS

#: For this long after the registry has resolved a pull's tag, that stands in for a check which is still running.
_FRESH_DIGEST_TTL_S = 5.0
#: No registry has a manifest with this digest; see `unknown_manifest_in`.
_UNKNOWN_MANIFEST = Digest.of(b"unknown manifest")


def manifest_of(pull: Pull) -> Key:
    """Return the name with which to check whether the registry can deliver this pull."""
    return pull.key if pull.manifest else unknown_manifest_in(pull.key)


def unknown_manifest_in(blob: Key) -> Key:
    """Return the name to check in place of a blob whose manifest we don't know, as after a restart of the mirror.

    containerd can check only manifests. If it asks for a layer as if that were one, distribution 2.8 responds 500, and
    a healthy registry would seem to be down. Case: `test_a_mirror_that_missed_the_manifest_still_falls_back`.
    """
    return replace(blob, reference=_UNKNOWN_MANIFEST)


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

    def check_delivery(self, manifest: Key, resolved_at: float) -> bool:
        """Return whether the registry could deliver this manifest's image. Does not block, but may start a check.

        `resolved_at` is when the registry resolved the tag of the pull that asks, or -inf if it has not.
        """
        now = self._clock()
        check = self._find_or_start_check(manifest, now)
        if check.result is CheckResult.WORKS:
            return True
        if self._registries.is_down(manifest):
            return False

        # Without a result, it is enough that the registry has resolved this pull's own tag, unless a later check has
        # failed. A distant registry takes a second to check, and a small pull would miss its deadline if it waited for
        # that. If containerd can't make the check, there is nothing better to wait for, so the tag counts for longer.
        if check.result is CheckResult.UNKNOWN:
            digest_ttl_s = _FRESH_DIGEST_TTL_S if check is _RUNNING_CHECK else ATTEMPT_TTL_S
            later_report = self._registries.health_of(manifest).report_since(manifest, resolved_at)
            has_failed_since = later_report is not None and later_report.result.is_failure
            return now - resolved_at < digest_ttl_s and not has_failed_since

        # A 404 may mean that the registry has lost the image. But some hide private repositories behind it, so it does
        # not count if the registry has resolved this pull's tag.
        # Case: `test_a_pull_falls_back_although_checks_get_a_404`.
        if check.result is CheckResult.LACKS:
            return resolved_at > -inf or manifest.reference == _UNKNOWN_MANIFEST

        # A response that says nothing about the content, such as a 401, a 403 or an error that we don't understand,
        # must count as "can deliver". Otherwise no pull could fall back to a private registry.
        return not check.result.rules_out_fallback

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
            result = self._registries.check_once(key, in_order=True).result
        finally:
            # A failure that has not proved an outage yet may be brief, so it is checked again soon. All other results,
            # good ones too, are kept for the longer interval at which `app/outages` checks during an outage.
            may_be_brief = result.is_failure and not self._registries.is_down(key)
            ttl_s = CHECK_INTERVAL_S if may_be_brief else OUTAGE_CHECK_INTERVAL_S
            self._latest_checks[key] = _Check(result, expires_at=self._clock() + ttl_s)
