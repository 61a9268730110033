"""Says what the operator's options mean for a name. `Policies.of` is the only place that knows their order."""

import re
from dataclasses import dataclass
from enum import Enum, auto

from app.hosts.air_gaps import AirGaps
from app.oci.admission import Admission
from app.oci.key import PODMAN_REGISTRY, Digest, Key, canonical_registry


class Policy(Enum):
    """When the cluster may resolve a name, and for which pods. If several apply, the first one here wins."""

    STRICT = auto()  # never: `--strict-registry`
    EXCLUDED = auto()  # never, for another `Policies.exclusion_reason`
    AIR_GAP = auto()  # always and for every pod, by the operator's imports
    IMMUTABLE = auto()  # always and for every pod: `--immutable-tags`
    SHARED_AND_STALE = auto()  # both of the next two
    STALE = auto()  # also for the retry after an error that is no outage: `--stale-tags`
    SHARED = auto()  # in an outage, for every pod: `--shared-registry`
    DEFAULT = auto()  # in an outage, for a pod with a grant

    @property
    def is_excluded(self) -> bool:
        return self in (Policy.STRICT, Policy.EXCLUDED)

    @property
    def skips_registry(self) -> bool:
        return self in (Policy.AIR_GAP, Policy.IMMUTABLE)

    @property
    def is_stale(self) -> bool:
        return self in (Policy.SHARED_AND_STALE, Policy.STALE)

    @property
    def needs_grant(self) -> bool:
        return self in (Policy.STALE, Policy.DEFAULT)


@dataclass(slots=True)
class Policies:
    """The options for names. `stale` and `shared_prefixes` can change while the node runs (`--options-file`)."""

    admission: Admission
    air_gaps: AirGaps
    immutable: re.Pattern[str]  # `--immutable-tags`, see `covers`
    stale: re.Pattern[str]  # `--stale-tags`, likewise
    #: The beginnings of the names that `--shared-registry` opens, such as `registry.example:5000/team/`.
    shared_prefixes: tuple[str, ...]
    #: Whether anybody can send requests (`--open`). Then only names that a node has may cause a check. Otherwise an
    #: unauthenticated client could make containerd send requests to any host.
    is_open: bool
    checks_with_secret: bool  # `--check-with-secret`

    def of(self, name: Key) -> Policy:
        """Return the policy of a tag, or of a manifest's digest."""
        if self.admission.is_strict(name.registry, name.repository):
            return Policy.STRICT
        if self.exclusion_reason(name):
            return Policy.EXCLUDED
        if self.air_gaps.has(name.registry):
            return Policy.AIR_GAP
        if covers(self.immutable, name):
            return Policy.IMMUTABLE

        is_shared = f"{canonical_registry(name.registry)}/{name.repository}/".startswith(self.shared_prefixes)
        if covers(self.stale, name):
            return Policy.SHARED_AND_STALE if is_shared else Policy.STALE
        return Policy.SHARED if is_shared else Policy.DEFAULT

    def exclusion_reason(self, name: Key) -> str:
        """Return why the cluster never resolves this name, or "" if it may."""
        if reason := self.admission.exclusion_reason(name, is_manifest=True):
            return reason

        # No option has to open a digest in an air gap, since nobody else could approve its pull.
        if isinstance(name.reference, Digest):
            return ""
        if self.air_gaps.has(name.registry):
            return "" if covers(self.immutable, name) else "the tag does not match --immutable-tags"
        if name.registry == PODMAN_REGISTRY:
            return f"each node may have a different registry at {name.registry}, so that one is asked"
        return ""


def covers(pattern: re.Pattern[str], name: Key) -> bool:
    """Return whether the pattern of `--immutable-tags` or `--stale-tags` applies to this name."""
    # A pattern that is meant for tags, such as `[0-9a-f]{40}$` for commit hashes, would open every digest.
    if isinstance(name.reference, Digest) and not pattern.search(f"{name.repository_name}@"):
        return False
    return pattern.search(name.image_name) is not None
