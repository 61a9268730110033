"""Remembers which tags the cluster has resolved for this node, and which of them led to an incomplete image. Pure.

An image is *incomplete* if no node has one of its parts. The registry may have deleted that part too. If the tag is
immutable, each retry would get the same digest from the cluster, and fail in the same way. So `TagRule` treats such a
tag as a stale one for a while, for which the registry is asked first.
"""

from collections.abc import Callable
from dataclasses import replace
from math import inf

from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key

#: For this long after the cluster has resolved a tag, downloads from its repository count as part of that pull.
_RESOLUTION_TTL_S = 60.0
#: For this long after a part was missing, the tag's image counts as incomplete.
_INCOMPLETE_TTL_S = 600.0
#: Maximum size of each table. The oldest records are forgotten first.
_MAX_TAGS = 4096


class ClusterResolutions:
    """The tags that the cluster has resolved. `clock` is monotonic."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # By registry and repository: the tag that the cluster has resolved last, and when.
        self._latest_by_repository: LimitedDict[tuple[str, str], tuple[Key, float]] = LimitedDict(_MAX_TAGS)
        # By the image's name with its digest: when the cluster last resolved a tag to it.
        self._resolved_at: LimitedDict[Key, float] = LimitedDict(_MAX_TAGS)
        # By tag: when a part of its image was last missing.
        self._incomplete_at: LimitedDict[Key, float] = LimitedDict(_MAX_TAGS)

    def record_resolution(self, tag: Key, digest: Digest) -> None:
        self._latest_by_repository[tag.registry, tag.repository] = tag, self._clock()
        self._resolved_at[replace(tag, reference=digest)] = self._clock()

    def record_missing_part(self, part: Key) -> None:
        """Record that the mirror has declined a download. If it belongs to a resolved tag, that image is incomplete."""
        latest = self._latest_by_repository.get((part.registry, part.repository))
        if latest is None:
            return

        tag, resolved_at = latest
        if self._clock() - resolved_at < _RESOLUTION_TTL_S:
            self._incomplete_at[tag] = self._clock()

    def is_incomplete(self, tag: Key) -> bool:
        return self._clock() - self._incomplete_at.get(tag, -inf) < _INCOMPLETE_TTL_S

    def has_resolved_since(self, tag: Key, digest: Digest, since: float) -> bool:
        """Return whether the cluster has resolved any tag of this tag's repository to the digest since that time."""
        return since <= self._resolved_at.get(replace(tag, reference=digest), -inf)
