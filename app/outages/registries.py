"""Starts and repeats the checks of all registries, and records the results in each one's `RegistryHealth`.

A healthy registry is not checked regularly. A check begins for a request that waits for its result (`app/names`), for
a pull that has no digest in time (`watch.py`), or for one that may give up slow peers for the registry
(`app/deadline`).

A failed check is repeated in two ways. A waiting request repeats its own, with its secret if it has one, until the
failures prove an outage. And the registry is *polled* in the background, without a secret, so that the outage stays
proved and later requests need not wait as long.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf
from random import Random

import gevent
import structlog
from gevent.event import Event
from gevent.pool import Group

from app.content.store import ContentStore
from app.content.values import PullSecret
from app.limited_dict import LimitedDict
from app.oci.key import Key
from app.outages.check import RegistryChecker
from app.outages.health import (
    ANONYMOUS,
    ATTEMPT_TTL_S,
    CHECK_INTERVAL_S,
    CHECK_TIMEOUT_S,
    OUTAGE_CHECK_INTERVAL_S,
    SHORT_CHECK_TIMEOUT_S,
    WHOLE_REGISTRY,
    RegistryHealth,
)
from app.outages.result import CheckReport, CheckResult

log = structlog.get_logger()

#: Maximum number of registries that are remembered. Among the older ones, those that are known to exist stay longest.
_MAX_REGISTRIES = 256
#: Maximum sum of `RegistryHealth.record_count`, which then take about 20 MB. Beyond it, the largest registry is
#: forgotten.
MAX_TOTAL_RECORDS = 20_000
#: Polling a registry takes 0.1 % of a core, so they compete for this many places (see `_start_polling`). One that gets
#: no place is checked only once for each unresolved pull, and while a request waits for the result.
_MAX_POLLED = 16


def secret_id_of(secret: PullSecret | None) -> str:
    """Return the id under which `RegistryHealth` counts the checks with this secret."""
    return ANONYMOUS if secret is None else secret.id


@dataclass(eq=False)
class Registries:
    """All registries that this node has recently pulled from or checked. Use it from one gevent hub only."""

    checker: RegistryChecker
    clock: Callable[[], float]  # monotonic
    rng: Random
    store: ContentStore
    _health_by_registry: LimitedDict[str, RegistryHealth] = field(
        default_factory=lambda: LimitedDict(_MAX_REGISTRIES, need=lambda health: health.is_known_to_exist), init=False
    )
    _polled: set[RegistryHealth] = field(default_factory=set, init=False)
    _pollers: Group = field(default_factory=Group, init=False)
    #: By registry and secret id: a request is repeating its check, and sets the event when it stops.
    _running_repetitions: dict[tuple[str, str], Event] = field(default_factory=dict, init=False)

    def stop(self) -> None:
        """End the polling. May be called twice."""
        self._pollers.kill()

    # -- questions; none starts a check --

    def health_of(self, key: Key) -> RegistryHealth:
        """Return the health of this key's registry. For an unknown registry, that is a blank one which is not kept."""
        return self._health_by_registry.get(key.registry) or RegistryHealth()

    def last_report(self, key: Key) -> CheckReport | None:
        """Return what a recent check of this name has seen, or else the check that shows an outage of its registry."""
        return self.health_of(key).recent_report(key, self.clock())

    def hangs(self, name: Key) -> bool:
        """Return whether a pull would probably hang at the registry: it is suspect, and has a slow outage."""
        health = self.health_of(name)
        return health.is_suspect(name, self.clock()) and health.has_slow_outage(name, self.clock())

    def fails_real_names(self, name: Key) -> bool:
        """Return whether the registry is suspect, and checks fail for the names of pulls, not only for random ones."""
        health = self.health_of(name)
        return health.is_suspect(name, self.clock()) and health.is_failing_for_real_name(name, self.clock())

    def is_down(self, key: Key) -> bool:
        """Return whether any outage is known for this key or its registry, even one for a single secret.

        That is not enough to resolve a tag, which needs `RegistryHealth.has_outage` for the pod's own secret.
        """
        health = self.health_of(key)
        return health.has_outage(key, ANONYMOUS, self.clock()) or health.outage_report(self.clock()) is not None

    def summary(self) -> Mapping[str, str]:
        """Return `up` or `down` for each registry that has responded to this node, or is down now.

        One that is not known to have ever worked is `unreachable` instead, since any pod can invent a name.
        """
        states = {}
        for registry, health in sorted(self._health_by_registry.items()):
            has_responded = health.responded_at > -inf
            if health.outage_report(self.clock()):
                states[registry] = "down" if has_responded or health.is_known_to_exist else "unreachable"
            elif has_responded:
                states[registry] = "up"
        return states

    def errors(self) -> Mapping[str, str]:
        """Return the latest error of each registry that is down, if its report has a text."""
        errors = {}
        for registry, health in sorted(self._health_by_registry.items()):
            report = health.outage_report(self.clock())
            if report and report.error:
                errors[registry] = report.error
        return errors

    def hanging(self) -> list[str]:
        """Return the registries that are down, and let each pull wait for a timeout."""
        reports = {name: health.outage_report(self.clock()) for name, health in self._health_by_registry.items()}
        return sorted(name for name, report in reports.items() if report and report.result is CheckResult.SILENT)

    # -- what pulls have shown --

    def record_pull(self, name: Key, began_at: float) -> None:
        self._track_registry(name).record_pull(name, began_at)

    def record_login_outage(self, name: Key, report: CheckReport, began_at: float) -> None:
        self._track_registry(name).record_login_outage(report, began_at, self.clock())

    def record_existence(self, key: Key) -> None:
        """Record that some node has an image of this key's registry, which is therefore not an invented one."""
        self._track_registry(key).is_known_to_exist = True

    def record_stale_attempt(self, tag: Key, secret_id: str, now: float) -> None:
        self._track_registry(tag).stale_attempts.record(tag, secret_id, now)

    def _track_registry(self, key: Key) -> RegistryHealth:
        """Remember this key's registry, and return its health. Call it before adding something there."""
        record_counts = {registry: health.record_count for registry, health in self._health_by_registry.items()}
        if sum(record_counts.values()) > MAX_TOTAL_RECORDS:
            largest_registry = max(record_counts, key=record_counts.__getitem__)
            del self._health_by_registry[largest_registry]

        # After a restart, only the node's images show that the registry exists.
        health = self.health_of(key)
        if not health.is_known_to_exist:
            image_names = (image.name for image in self.store.inventory.images())
            health.is_known_to_exist = any(name.startswith(f"{key.registry}/") for name in image_names)

        self._health_by_registry[key.registry] = health
        return health

    # -- checks; these block until containerd has a result --

    def check_once(
        self, key: Key, secret: PullSecret | None = None, *, is_short: bool = False, in_order: bool = False
    ) -> CheckReport:
        """Check a tag or a digest, and record the result. `in_order` is for a pull that has not failed."""
        health = self._track_registry(key)
        timeout_s = SHORT_CHECK_TIMEOUT_S if is_short else CHECK_TIMEOUT_S
        began_at = self.clock()
        report = self.checker.check_in_order(key, timeout_s) if in_order else self.checker(key, timeout_s, secret)
        now = self.clock()

        # The caller gets the timeout of a short check, but it must extend no streak. A registry that is back, but slow,
        # would fail each such check, and the outage would never end.
        if is_short and report.result is CheckResult.SILENT:
            return report

        had_outage = health.outage_report(now) is not None
        health.record_check(key, secret_id_of(secret), report, began_at, now)
        has_outage = health.outage_report(now) is not None
        if has_outage and not had_outage:
            log.warning("registry is down", registry=key.registry, key=str(key), error=report.error)
        elif had_outage and not has_outage:
            log.info("registry responds again", registry=key.registry)
        return report

    def check_for_request(self, name: Key, *, was_at_registry: bool) -> CheckReport:
        """Make the first check for a waiting request, which has no secret. See `TagRequest.was_at_registry`."""
        health = self._track_registry(name)
        began_at = self.clock()

        # The check gets the whole time, however long other checks have hung. The registry may have just returned
        # and be slow, or be a cache that is busy syncing other images, and the pod would get an old image.
        # Case: `test_a_cache_busy_with_another_image_still_resolves_tags`.
        report = self.check_once(name)

        # Only a request that has been at the registry counts as an unresolved pull. The others are checked because the
        # registry is suspect, and must not renew that suspicion. Otherwise no pull would go there again, and an outage
        # that only the checks see would never end.
        if was_at_registry and report.result.is_failure:
            health.record_unresolved_pull(began_at)
            self._start_polling(health, name)
        return report

    def check_unresolved_pull(self, name: Key, began_at: float) -> None:
        """Record that a pull has no digest, and check its name unless that was done since it began."""
        health = self._track_registry(name)
        health.record_unresolved_pull(began_at)

        report = health.report_since(name, began_at) or self.check_once(name, in_order=True)
        if report.result.is_failure:
            self._start_polling(health, name)

    def repeat_check(self, name: Key, secret: PullSecret | None) -> CheckReport:
        """Repeat a failed check until the failures end or prove an outage. Return the last check of this name."""
        secret_id = secret_id_of(secret)

        # Requests with the same secret share the repetitions, or twenty pods would log in ten times a second. Each
        # still needs one check of its own name afterwards.
        if repetition_ended := self._running_repetitions.get((name.registry, secret_id)):
            repetition_ended.wait()
            return self.check_once(name, secret)

        self._running_repetitions[name.registry, secret_id] = Event()
        try:
            while True:
                gevent.sleep(CHECK_INTERVAL_S)
                report = self.check_once(name, secret)
                if not report.result.is_failure or self.health_of(name).has_outage(name, secret_id, self.clock()):
                    return report
        finally:
            self._running_repetitions.pop((name.registry, secret_id)).set()

    # -- polling --

    def _start_polling(self, health: RegistryHealth, name: Key) -> None:
        """Begin to repeat this name's check in the background, unless its registry or too many others are polled."""
        if health in self._polled:
            return

        # A pod can invent any number of registries, and those must not take all places. So a registry that is
        # known to exist competes only with others that are, while any other competes with all.
        rivals = [polled for polled in self._polled if polled.is_known_to_exist or not health.is_known_to_exist]
        if len(rivals) < _MAX_POLLED:
            self._polled.add(health)
            self._pollers.spawn(self._poll, health, name)

    def _poll(self, health: RegistryHealth, name: Key) -> None:
        """Repeat a check until it no longer fails, or until no pull needs the result."""
        try:
            while self._is_worth_polling(health, name):
                is_check_due = self._wait_for_next_poll(health, name)
                if not is_check_due:
                    return

                # Skip this check while a request repeats its own, or the failing registry would get twice as many.
                # Case: `test_the_poll_does_not_double_a_proof`.
                if (name.registry, ANONYMOUS) in self._running_repetitions:
                    continue

                if not self.check_once(name).result.is_failure:
                    return
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("checking a registry failed")
        finally:
            self._polled.discard(health)

    def _is_worth_polling(self, health: RegistryHealth, name: Key) -> bool:
        has_recent_unresolved_pull = self.clock() - health.unresolved_at < ATTEMPT_TTL_S
        is_evicted = self._health_by_registry.get(name.registry) is not health
        return has_recent_unresolved_pull and not is_evicted

    def _wait_for_next_poll(self, health: RegistryHealth, name: Key) -> bool:
        """Wait until the next check is due, and return True. Return False early if the polling should end."""
        # All nodes see an outage at the same moment. The jitter keeps their checks from coming together.
        outage_interval_s = self.rng.uniform(0.5, 1.5) * OUTAGE_CHECK_INTERVAL_S
        left_s = outage_interval_s if health.has_outage(name, ANONYMOUS, self.clock()) else CHECK_INTERVAL_S

        had_registry_outage = health.has_outage(WHOLE_REGISTRY, ANONYMOUS, self.clock())
        while left_s > 0:
            gevent.sleep(min(left_s, CHECK_INTERVAL_S))
            left_s -= CHECK_INTERVAL_S

            # Stop when the outage of the whole registry has ended. This name may still have one, so its checks would
            # stay too far apart to prove a new outage for other names, and no other polling could start meanwhile.
            # Case: `test_a_second_outage_is_noticed_like_the_first`.
            if had_registry_outage and not health.has_outage(WHOLE_REGISTRY, ANONYMOUS, self.clock()):
                return False
        return True
