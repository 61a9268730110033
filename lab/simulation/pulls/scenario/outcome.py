"""Describes what is measured in a simulated run: an `Outcome`, which has a `PullResult` for each pod.

Each host runs containerd and a *mirror*, which is Rykte's process. A pod needs an image, and the kubelet repeats its
pull until that works. Each secret that it tries gets an `Attempt`, which first *resolves* the image's name to a digest,
at the registry or at the mirror, and then downloads the blobs.

The attempts, `NameChange`s and `AppliedFault`s are the simulation's own record of what has happened. The `Listing`s and
the views are what the mirrors have told an operator, so a test can compare the two.

Times are seconds from the moment at which the mirrors have started and met, and `inf` means never.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from math import inf
from typing import Any

from lab.simulation.pulls.scenario.inputs import (
    Mishap,
    Pull,
    Scenario,
    Secret,
)

#: One of `Scenario.look_times_s`, and the name of the host whose mirror an operator has asked then, such as (30, "n1").
Look = tuple[float, str]


def promised_s(without_mirrors_s: float) -> float:
    """Return how long Rykte promises that a pull takes at most, given its time without mirrors."""
    return 2 * without_mirrors_s + 10


class Ending(Enum):
    """How an `Attempt` has ended."""

    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"
    #: It has failed, and the kubelet tries the pod's next secret at once.
    NEXT_SECRET = "next secret"


@dataclass
class Attempt:
    """What has really happened in one attempt of a pull, with one secret. `name` is the image's full name."""

    name: str
    began_s: float
    secret: Secret = Secret.RIGHT
    #: Whether the verifier will reject the image.
    is_rejected: bool = False
    #: When the registry has first failed to resolve the name, in any way. The mirror may have resolved it afterwards.
    refused_s: float = inf
    resolved_s: float = inf
    is_resolved_by_mirror: bool = False
    #: When it has first requested the manifest or index to which its name was resolved. That shows the digest.
    target_requested_s: float = inf
    #: Whether the mirror has asked for its secret before the name was resolved, and before it had the manifests.
    has_mirror_login: bool = False
    has_manifest_login: bool = False
    #: The longest time that one entry of the mirror has kept the request for its name, with all redirects.
    mirror_wait_s: float = 0.0
    ended_s: float = inf
    ending: Ending = Ending.CANCELLED
    #: The image that it has got by resolving its name, as `Image.name`.
    image: str = ""
    #: The digests of that image's index, if it has one, and of the manifest for this host.
    manifests: Sequence[str] = ()
    #: Whether the host lacked a part of the image when the name was resolved.
    is_needed: bool = False
    #: Whether it has got any bytes of a layer itself.
    has_layer_bytes: bool = False

    @property
    def has_digest(self) -> bool:
        """Whether the registry or the mirror has resolved its name."""
        return bool(self.image)

    @property
    def repository(self) -> str:
        return repository_of(self.name)

    @property
    def path(self) -> str:
        """Its repository without the registry, as in `Image.repository`."""
        return self.repository.partition("/")[2]


def repository_of(name: str) -> str:
    """Return an image's name without its tag or digest."""
    return re.sub("[:@][^/]*$", "", name)


@dataclass
class Check:
    """A request that a mirror has let containerd send to the registry, only to learn what that responds."""

    #: The image's full name, or a random one in its repository.
    name: str
    secret: Secret
    #: Whether the registry has responded with a digest.
    has_worked: bool = False

    @property
    def is_anonymous_by_digest(self) -> bool:
        """Whether it can show that an image is public. A failed pull by digest causes such a check too."""
        return self.secret is Secret.NONE and "@" in self.name


@dataclass
class Listing:
    """What the mirrors of one host have told an operator about its pulls. Entries are those of `/api/v1/pulls`."""

    #: The entries after everything has settled. None if no mirror runs then.
    entries: list[dict[str, Any]] | None = None
    #: For each name that the host has pulled: the ids of the entries that `rykte pulls NAME` then finds.
    ids_by_name: dict[str, set[str]] = field(default_factory=dict)
    #: All entries that were shown as failed at any time, by their ids.
    ever_failed: dict[str, dict[str, Any]] = field(default_factory=dict)
    #: The failed pulls in the metric `rykte_pulls_total`.
    counted_failures: float = 0


@dataclass
class AppliedFault:
    """When and where a `Fault` has really hit. It may have waited for an earlier one, or have named no host."""

    mishap: Mishap
    host: int
    from_s: float
    to_s: float = inf


@dataclass(frozen=True)
class NameChange:
    """A name that an `Import` has set on a host, or that a `Removal` has deleted there."""

    host: int
    #: The image's full name, as in `Attempt`.
    name: str
    #: The `Image.original` that the name now means, or "" if it is gone.
    image: str
    at_s: float


@dataclass
class PullResult:
    """`seconds` counts from `pull.at_s` to the end of the last attempt; it is infinite if the pull did not finish."""

    pull: Pull
    seconds: float = inf
    registry_bytes: int = 0
    #: Why attempts have failed with the last secret.
    failures: list[str] = field(default_factory=list)
    attempts: list[Attempt] = field(default_factory=list)

    @property
    def is_resolved_by_mirror(self) -> bool:
        """Whether the mirror has resolved the name in the last attempt, and not the registry."""
        return self.attempts[-1].is_resolved_by_mirror


@dataclass
class Outcome:
    """What a run has measured. `pulls` has one result for each of `Scenario.pulls`, in the same order."""

    scenario: Scenario
    pulls: list[PullResult]
    #: Pulls that never finished, and errors in the mirrors.
    errors: list[str] = field(default_factory=list)
    #: The log of all mirrors, with the faults and the ends of the pulls.
    log: list[str] = field(default_factory=list)
    #: What a mirror has said about the whole cluster: its responses for `/api/v1/nodes` and `pulls`, merged.
    cluster_views: dict[Look, Any] = field(default_factory=dict)
    #: What a mirror has said about itself: its "status", "doctor", "members" and "metrics". These also depend on the
    #: real machine, such as its paths.
    mirror_views: dict[Look, Any] = field(default_factory=dict)
    #: What hosts have sent to other zones.
    cross_zone_bytes: int = 0
    #: The broadcasts of all mirrors, by topic.
    broadcast_counts: Counter[str] = field(default_factory=Counter)
    #: By these, the mirrors have learned whether the registry is down, or whether an image is public.
    checks: list[Check] = field(default_factory=list)
    #: For each repository: the registry's requests, including checks, by kinds such as "HEAD manifests".
    registry_requests: dict[str, Counter[str]] = field(default_factory=dict)
    applied_faults: list[AppliedFault] = field(default_factory=list)
    name_changes: list[NameChange] = field(default_factory=list)
    #: By the number of the host, if the scenario `is_watched`.
    listings: dict[int, Listing] = field(default_factory=dict)
    #: The results of `Scenario.broken_pulls`.
    broken_pulls: list[PullResult] = field(default_factory=list)

    @property
    def copies(self) -> float:
        """How often the registry has sent the images."""
        return sum(result.registry_bytes for result in self.pulls) / self.scenario.size

    @property
    def seconds(self) -> list[float]:
        """The durations of the pulls, shortest first."""
        return sorted(result.seconds for result in self.pulls)

    def attempts_of(self, host: int) -> list[Attempt]:
        """Return the attempts of all pulls of this host, including the broken ones."""
        results = (*self.pulls, *self.broken_pulls)
        return [attempt for result in results if result.pull.host == host for attempt in result.attempts]

    def faults_of(self, host: int, *, mishaps: Sequence[Mishap]) -> list[AppliedFault]:
        """Return the faults of these kinds that have hit this host."""
        return [fault for fault in self.applied_faults if fault.host == host and fault.mishap in mishaps]
