"""The start of a pull, and what containerd's leases say about it. Pure. Times are those of a monotonic clock.

Each pull begins with a HEAD request for the image's name. If the mirror responds 404, it may see nothing more for
minutes: the pull can wait for a download slot, or for another pull that downloads the same manifest. A failed pull is
just as silent. Only its lease tells the two apart.
"""

from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf

from app.oci.key import Digest, Key
from app.pulls.record import TagResolution


class StartState(Enum):
    """Whether a pull has received a digest for its name."""

    UNCLEAR = auto()  # it has a digest, or may have one. Such a pull never counts as a failure of the registry
    WAITING = auto()  # its lease is alive, and lists nothing
    FAILED = auto()  # its lease has ended, has never listed anything, and containerd has stored no image
    UNLEASED = auto()  # the mirror sees no lease, as for a client in another namespace


@dataclass(eq=False, slots=True)
class Lease:
    """A temporary lease of containerd. A pull has one from before its first request until it has ended."""

    id: str
    created_at: float
    #: The starts of the pulls that may own this lease. A lease has no image name, so only the time connects the two.
    starts: list["PullStart"] = field(default_factory=list)
    #: Whether this was the only possible lease of some start. It then belongs to that pull, and not to a later one.
    is_claimed: bool = False
    #: The first parts that the lease has listed, including the top manifest. Empty until the pull opens a download.
    digests: set[Digest] = field(default_factory=set)
    #: The manifests that other pulls were downloading while this lease listed nothing. If this pull needs one of them,
    #: containerd makes it wait for that download, so the lease stays empty although the pull has its digest.
    awaited: set[Digest] = field(default_factory=set)
    #: Whether the pull may have received a digest: the lease lists something, can't be read, or was empty while another
    #: pull downloaded a manifest of the same repository.
    may_have_digest: bool = False
    #: Whether containerd has stored an image whose top manifest this lease lists.
    has_image: bool = False
    #: When the mirror found it gone.
    ended_at: float = inf

    @property
    def is_alive(self) -> bool:
        return self.ended_at == inf


@dataclass(eq=False, slots=True)
class PullStart:
    """The request with which a pull begins. `key` is the image's name, with a tag or a digest."""

    key: Key
    at: float
    resolution: TagResolution = field(default_factory=TagResolution)
    #: The leases of which one may belong to this pull. None while containerd has not listed them.
    leases: list[Lease] | None = None
    #: Whether the name was resolved for certain: a download was matched to it, or containerd has stored its image.
    has_digest: bool = False

    @property
    def state(self) -> StartState:
        if self.has_digest or self.leases is None:
            return StartState.UNCLEAR
        # The state is unclear if any of the possible leases may have a digest, since that lease may be this pull's.
        # Otherwise a working pull could count as a failure of the registry. A lease that has ended with an image is
        # ignored: the image has another name, or `has_digest` would be set, so the lease was another pull's.
        if any(each.may_have_digest and (each.is_alive or not each.has_image) for each in self.leases):
            return StartState.UNCLEAR
        if not self.leases:
            return StartState.UNLEASED
        return StartState.WAITING if any(each.is_alive for each in self.leases) else StartState.FAILED

    def lists(self, digest: Digest) -> bool:
        """Return whether one of its living leases lists this digest."""
        return any(each.is_alive and digest in each.digests for each in self.leases or ())
