"""Remembers the names that wait on this node because the cluster has refused them. Pure.

A refused pod shows only the registry's error, such as "503 Service Unavailable", so nobody would guess that a setting
can start it. The doctor and a metric therefore tell the operator what this table has.

It counts names and not attempts. The kubelet repeats a failed pull, so eight pods would soon look like fifty.
"""

from collections import Counter
from collections.abc import Callable
from enum import StrEnum
from typing import NamedTuple

from app.limited_dict import LimitedDict
from app.names.policy import Policies, Policy
from app.oci.key import Key
from app.outages.health import ATTEMPT_TTL_S

#: More than a node has pods. Beyond it, the name that was refused longest ago is forgotten.
MAX_REFUSED_NAMES = 256


class RefusalCause(StrEnum):
    """Why the cluster keeps an image that it has from a pod. The values appear in a metric and in the API."""

    NO_GRANT = "no_grant"
    TAG_MOVED = "tag_moved"

    def applies_under(self, policy: Policy) -> bool:
        if self is RefusalCause.NO_GRANT:
            return policy.needs_grant
        return policy in (Policy.SHARED, Policy.DEFAULT)


class RefusedRepository(NamedTuple):
    registry: str
    repository: str
    cause: RefusalCause


class _LatestRefusal(NamedTuple):
    cause: RefusalCause
    at: float


class RefusedNames:
    """The names whose latest pull was refused. `clock` is monotonic."""

    def __init__(self, policies: Policies, clock: Callable[[], float]) -> None:
        self._policies = policies
        self._clock = clock
        self._refusals: LimitedDict[Key, _LatestRefusal] = LimitedDict(MAX_REFUSED_NAMES)

    def record_refusal(self, name: Key, cause: RefusalCause) -> None:
        self._refusals[name] = _LatestRefusal(cause, self._clock())

    def record_success(self, name: Key) -> None:
        """Record that a pull has got this name, from the registry or from the cluster."""
        self._refusals.pop(name, None)

    def count_by_repository(self) -> Counter[RefusedRepository]:
        """Return how many names wait in each repository."""
        counts: Counter[RefusedRepository] = Counter()
        for name, refusal in self._refusals.items():
            # If the kubelet has not tried again by now, the pod is gone.
            is_recent = self._clock() - refusal.at < ATTEMPT_TTL_S

            # The operator may have opened the name since, and must not be told to do that again. An air gap's refusals
            # end here too: no option opens them, and `app/admin/analysis/air_gap_faults.py` names their fixes.
            if is_recent and refusal.cause.applies_under(self._policies.of(name)):
                counts[RefusedRepository(name.registry, name.repository, refusal.cause)] += 1
        return counts
