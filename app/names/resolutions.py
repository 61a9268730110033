"""Remembers which tags the cluster has resolved for this node, and which of them led to an incomplete image. Pure.

An image is *incomplete* if no node has one of its parts. The registry may have deleted that part too. If the tag is
immutable, each retry would get the same digest from the cluster, and fail in the same way. So the resolver treats such
a tag as a stale one for a while, for which the registry is asked first.
"""

from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import NamedTuple

from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.pulls.record import Pull

#: For this long after the cluster has resolved a tag, a pull of the tag or its digest counts as the result.
_RESOLUTION_TTL_S = 60.0
#: For this long after a part was missing, the tag's image counts as incomplete.
_INCOMPLETE_TTL_S = 600.0
#: Maximum number of tags in each table. The oldest records are forgotten first.
_MAX_TAGS = 4096


class _ResolvedTag(NamedTuple):
    tag: Key
    at: float


class ClusterResolutions:
    """The tags that the cluster has resolved. `clock` is monotonic."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # Each resolution under both names of its image: that with the tag, and that with the digest.
        self._latest: LimitedDict[str, _ResolvedTag] = LimitedDict(2 * _MAX_TAGS)
        # By tag: when a part of its image was last missing.
        self._incomplete_at: LimitedDict[Key, float] = LimitedDict(_MAX_TAGS)

    def record_resolution(self, tag: Key, digest: Digest) -> None:
        for name in tag, replace(tag, reference=digest):
            self._latest[name.image_name] = _ResolvedTag(tag, self._clock())

    def record_missing_part(self, pull: Pull) -> None:
        """Record that the mirror has declined a download of this pull. If it is a resolved tag's, that is incomplete.

        Other pulls from the repository don't count. Otherwise a pod with a new image would send the immutable tags of
        other pods to the registry. Case: `test_a_part_of_another_image_is_missing`.
        """
        # Neither name is always known. The tag is a guess, and containerd requests no index that it has already.
        names = [pull.name]
        if pull.target is not None:
            names.append(replace(pull.key, reference=pull.target).image_name)

        for name in names:
            resolution = self._latest.get(name)
            if resolution is not None and self._clock() - resolution.at < _RESOLUTION_TTL_S:
                self._incomplete_at[resolution.tag] = self._clock()

    def is_incomplete(self, tag: Key) -> bool:
        return self._clock() - self._incomplete_at.get(tag, -inf) < _INCOMPLETE_TTL_S

    def has_resolved_since(self, tag: Key, digest: Digest, since: float) -> bool:
        """Return whether the cluster has resolved any tag of this tag's repository to the digest since that time."""
        resolution = self._latest.get(replace(tag, reference=digest).image_name)
        return resolution is not None and since <= resolution.at
