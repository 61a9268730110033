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

    UNCLEAR = auto()  # it has one, or may have one
    WAITING = auto()  # its lease is alive, and lists nothing
    FAILED = auto()  # its lease has ended, has never listed anything, and containerd has stored no image
    UNLEASED = auto()  # the mirror sees no lease, as for a client in another namespace


@dataclass(eq=False, slots=True)
class Lease:
    """A temporary lease of containerd. A pull has one from before its first request until it has ended."""

    id: str
    created_at: float
    #: The starts that may be its own. A lease has no image name, so only the time connects the two.
    starts: list["PullStart"] = field(default_factory=list)
    #: It was the only lease that a start could have, so it belongs to no later one.
    is_claimed: bool = False
    #: The first parts that it lists, which include the top manifest. Empty until the pull has opened a download.
    digests: set[Digest] = field(default_factory=set)
    #: While it lists nothing: the manifests that other pulls download. containerd makes it wait if it needs one.
    awaited: set[Digest] = field(default_factory=set)
    #: It lists something, or may have waited for a manifest of its own repository.
    may_have_digest: bool = False
    #: containerd has named an image that it lists.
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
    #: The leases that may be its own. None while containerd has not listed them.
    leases: list[Lease] | None = None
    #: A record has taken this name, or containerd has stored an image under it.
    has_digest: bool = False

    @property
    def state(self) -> StartState:
        if self.has_digest or self.leases is None:
            return StartState.UNCLEAR
        # A lease that has ended with an image of another name was that of another pull.
        if any(each.may_have_digest and (each.is_alive or not each.has_image) for each in self.leases):
            return StartState.UNCLEAR
        if not self.leases:
            return StartState.UNLEASED
        return StartState.WAITING if any(each.is_alive for each in self.leases) else StartState.FAILED

    def lists(self, digest: Digest) -> bool:
        """Return whether one of its living leases lists this digest."""
        return any(each.is_alive and digest in each.digests for each in self.leases or ())
