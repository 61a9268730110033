"""A pull's resolve request, and containerd's leases that may belong to it. Pure. Times are monotonic.

Each pull begins with a HEAD request for the image's name. If the registry resolves the name, the mirror may see nothing
more for minutes: the pull can wait for a download slot, or for another pull that downloads the same manifest. Its lease
shows that it is still running. The mirror uses leases to name pulls, to notice that one hangs, and to date
confirmations. In an outage, those dates decide which digest of a tag wins.
"""

from dataclasses import dataclass, field
from math import inf

from app.oci.key import Digest, Key
from app.pulls.record import TagResolution


@dataclass(eq=False, slots=True)
class Lease:
    """A temporary lease of containerd. A pull has one from before its first request until it has ended."""

    id: str
    created_at: float
    #: The earliest request of each name that may own this lease. It has no image name, so only the time connects them.
    requests: dict[Key, "ResolveRequest"] = field(default_factory=dict)
    #: The first parts that the lease has listed, including the top manifest. Empty until the pull opens a download.
    digests: set[Digest] = field(default_factory=set)
    #: The manifests that other pulls were downloading while this lease listed nothing. If this pull needs one of them,
    #: containerd makes it wait for that download, so the lease stays empty although the pull has its digest.
    awaited: set[Digest] = field(default_factory=set)
    #: When the mirror found it gone.
    ended_at: float = inf

    @property
    def is_alive(self) -> bool:
        return self.ended_at == inf

    @property
    def may_lack_digest(self) -> bool:
        """Whether nothing shows that its pull has got a digest.

        A pull of an image that the node has is too quick to list anything. But its lease ends with it, so it owns this
        one if all others that it may own are alive. Case: `test_a_healthy_registry_is_never_checked`.
        """
        done = (each for each in self.requests.values() if each.has_image)
        is_done = not self.is_alive and any(all(it is self or it.is_alive for it in each.leases) for each in done)
        return not (self.digests or self.awaited or is_done)


@dataclass(eq=False, slots=True)
class ResolveRequest:
    """The request with which a pull begins. `key` is the image's name, with a tag or a digest."""

    key: Key
    at: float
    resolution: TagResolution = field(default_factory=TagResolution)
    #: The leases of which one may belong to this pull. Empty if the mirror sees none, as for another namespace.
    leases: list[Lease] = field(default_factory=list)
    #: Whether the name was resolved for certain: a download was matched to it, or containerd has stored its image.
    has_digest: bool = False
    #: Whether containerd has stored an image of this name while one of its leases was alive.
    has_image: bool = False

    def lists(self, digest: Digest) -> bool:
        """Return whether one of its living leases lists this digest."""
        return any(each.is_alive and digest in each.digests for each in self.leases)
