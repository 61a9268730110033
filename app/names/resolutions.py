"""Remembers to which images the cluster has resolved this node's names. Pure.

Three things follow from a resolution by the cluster:

- The image's manifests are *open*, so that the mirror may send them in place of the registry (`manifests.py`).
- The pull that stores the image is no confirmation of its tag (`recorder.py`).
- The image is *incomplete* if no node has one of its parts. The registry may have deleted that part too. If the tag is
  immutable, each retry would get the same digest from the cluster, and fail in the same way. So the resolver treats
  such a tag as a stale one for a while, for which the registry is asked first.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from math import inf

from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key, Tag
from app.pulls.record import Pull

#: For this long after the cluster has resolved a name, a pull of the name or its digest counts as the result.
RESOLUTION_TTL_S = 60.0
#: For this long after a part was missing, the tag's image counts as incomplete.
_INCOMPLETE_TTL_S = 600.0
#: Maximum number of resolutions, of which the oldest are forgotten first, and of open manifests for each.
_MAX_RESOLUTIONS = 1024
_MAX_MANIFESTS = 256


@dataclass(slots=True)
class ClusterResolution:
    """The cluster has resolved a name to a digest, most recently at the time `at`."""

    name: Key
    digest: Digest
    at: float
    open_manifests: set[Digest] = field(default_factory=set)
    #: When a part of the image was last missing.
    incomplete_at: float = -inf

    def open(self, manifests: Sequence[Digest]) -> None:
        room = max(0, _MAX_MANIFESTS - len(self.open_manifests))
        self.open_manifests.update(manifests[:room])


class ClusterResolutions:
    """The names that the cluster has resolved. `clock` is monotonic."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # An earlier pull of a name may have got another digest, and still wait for a download slot.
        self._resolutions: LimitedDict[tuple[Key, Digest], ClusterResolution] = LimitedDict(_MAX_RESOLUTIONS)

    def record_resolution(self, name: Key, digest: Digest) -> None:
        """Record a resolution, which opens the manifest or index with this digest."""
        resolution = self._resolutions.get((name, digest)) or ClusterResolution(name, digest, self._clock(), {digest})
        resolution.at = self._clock()
        self._resolutions[name, digest] = resolution

    def opening(self, manifest: Key) -> Iterator[ClusterResolution]:
        """Yield the resolutions that have opened this manifest in its repository, however long ago."""
        for resolution in self._resolutions.values():
            is_open = manifest.reference in resolution.open_manifests
            if is_open and _is_same_repository(resolution.name, manifest):
                yield resolution

    def record_missing_part(self, pull: Pull) -> None:
        """Record that the mirror has declined a download of this pull. If it is a resolved tag's, that is incomplete.

        Other pulls from the repository don't count. Otherwise a pod with a new image would send the immutable tags of
        other pods to the registry. Case: `test_a_part_of_another_image_is_missing`.
        """
        now = self._clock()
        for resolution in self._of_tags_since(now - RESOLUTION_TTL_S):
            # Neither name is always known. The tag is a guess, and containerd requests no index that it has already.
            has_target = pull.target == resolution.digest and _is_same_repository(pull.key, resolution.name)
            by_digest = replace(resolution.name, reference=resolution.digest)
            if has_target or pull.name in (resolution.name.image_name, by_digest.image_name):
                resolution.incomplete_at = now

    def is_incomplete(self, tag: Key) -> bool:
        since = self._clock() - _INCOMPLETE_TTL_S
        return any(each.incomplete_at > since and each.name == tag for each in self._resolutions.values())

    def has_resolved_since(self, tag: Key, digest: Digest, since: float) -> bool:
        """Return whether the cluster has resolved any tag of this tag's repository to the digest since that time."""
        return any(each.digest == digest and _is_same_repository(each.name, tag) for each in self._of_tags_since(since))

    def _of_tags_since(self, since: float) -> list[ClusterResolution]:
        return [
            each for each in self._resolutions.values() if each.at >= since and isinstance(each.name.reference, Tag)
        ]


def _is_same_repository(one: Key, other: Key) -> bool:
    return one.repository_name == other.repository_name
