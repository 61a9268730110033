"""The rules for how many bytes of kept layers must go, and which layers go first. No I/O.

The kubelet frees space too, by removing unused images, but it can't free the layers of images in use. So we let it act
first, and drop layers just before it would evict pods. With the defaults of both, on a disk of 100 GB:

    below 16.0 GB free   the kubelet removes unused images
    below 15.5 GB free   we drop layers: this is the reserve
    below 15.0 GB free   the kubelet may evict pods: this is `min_free_percent` (--min-free-disk)
"""

import hashlib
from collections.abc import Collection, Set
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import NamedTuple

from app.content.values import Disk
from app.oci.key import Digest

#: With the defaults of both, the kubelet begins to remove unused images this far above `min_free_percent`.
_IMAGE_REMOVAL_MARGIN_PERCENT = 1
#: The reserve is this far above `min_free_percent`. It must be less than `_IMAGE_REMOVAL_MARGIN_PERCENT`, or we would
#: drop all kept layers before the kubelet removes one unused image.
_RESERVE_MARGIN_PERCENT = 0.5
#: We assume that no disk fills faster than this, and measure the disk often enough for that rate.
_MAX_FILL_BYTES_PER_S = 2e9
#: A download needs space for itself and for its unpacked files, whose size no manifest tells. This estimate is low on
#: purpose: the next measurement corrects a low one, whereas a high one would drop layers for nothing.
_DISK_BYTES_PER_DOWNLOADED_BYTE = 2
#: The most room that we make in advance, since a manifest can claim any size. A larger pull gets the rest while it
#: fills the disk. Even at `_MAX_FILL_BYTES_PER_S`, this room leaves time for the next drop.
_MAX_ADVANCE_BYTES = 200_000_000
#: `spareness` stops counting at this many holders, which limits the work in a large cluster.
_ENOUGH_COPIES = 8


# -- how much must go --


def shortage_bytes(disk: Disk, min_free_percent: int, download_bytes: int = 0) -> int:
    """Return how many bytes must be freed for the reserve, and in advance for downloads. Negative: a surplus."""
    reserve_bytes = int(disk.size * (min_free_percent + _RESERVE_MARGIN_PERCENT) / 100)
    advance_bytes = min(download_bytes * _DISK_BYTES_PER_DOWNLOADED_BYTE, _MAX_ADVANCE_BYTES)
    return reserve_bytes + advance_bytes - disk.free


def measurement_interval_s(disk: Disk, min_free_percent: int) -> float:
    """Return how long the next measurement can wait: until the fastest writer could reach `min_free_percent`.

    With 20 of 100 GB free and `min_free_percent` at 15, that is the time to write 5 GB, or 2.5 s at 2 GB/s.
    """
    # A disk that is short already counts as having just the reserve, since the caller drops layers.
    surplus_bytes = max(0, -shortage_bytes(disk, min_free_percent))
    margin_bytes = disk.size * _RESERVE_MARGIN_PERCENT / 100
    return (surplus_bytes + margin_bytes) / _MAX_FILL_BYTES_PER_S


@dataclass(frozen=True, slots=True)
class SpaceNeed:
    """What one measurement of the disk asks us to free."""

    shortage_now: float  # in bytes
    shortage_after_downloads: float  # the same, plus the room that running pulls get in advance
    #: A drop should free less than this beyond the shortage, or the kubelet sees no reason to remove unused images.
    excess_limit_bytes: int


#: On a disk that we can't measure, any kept layer might be the one that fills it. So all of them are dropped.
UNLIMITED_NEED = SpaceNeed(shortage_now=inf, shortage_after_downloads=inf, excess_limit_bytes=0)


def space_need(disk: Disk, min_free_percent: int, download_bytes: int) -> SpaceNeed:
    """Return the need of a disk to which containerd is going to download `download_bytes`."""
    return SpaceNeed(
        shortage_now=shortage_bytes(disk, min_free_percent),
        shortage_after_downloads=shortage_bytes(disk, min_free_percent, download_bytes),
        excess_limit_bytes=int(disk.size * (_IMAGE_REMOVAL_MARGIN_PERCENT - _RESERVE_MARGIN_PERCENT) / 100),
    )


# -- which layers go first --


@dataclass(frozen=True, slots=True)
class Tier:
    """Layers that may be dropped until the chosen ones add up to `goal_bytes`, with those of earlier tiers."""

    layers: Set[Digest]
    goal_bytes: float
    excess_limit_bytes: float = inf  # a layer that would overshoot the goal by this much is skipped

    def should_drop(self, layer_bytes: int, chosen_bytes: int) -> bool:
        is_needed = chosen_bytes < self.goal_bytes
        frees_too_much = chosen_bytes + layer_bytes >= self.goal_bytes + self.excess_limit_bytes
        return is_needed and not frees_too_much


class DroppedBytes(NamedTuple):
    """The size of the layers that we have dropped already, but that a pull's lease still keeps on the disk.

    If we did not count them, each measurement until their deletion would drop more layers for the same shortage.
    """

    in_unfinished_pulls: int  # freed when those pulls end, which is too late for the downloads
    in_finished_pulls: int  # freed so soon that we count them as free


def drop_tiers(
    need: SpaceNeed, *, kept: Set[Digest], replaced: Set[Digest], being_pulled: Set[Digest], dropped: DroppedBytes
) -> list[Tier]:
    """Return the kept layers in tiers, in the order in which they go.

    `replaced` has the layers that only replaced images have, and `being_pulled` the parts of unfinished pulls.
    """
    idle = kept - being_pulled
    goal_bytes = need.shortage_after_downloads - dropped.in_finished_pulls
    urgent_goal_bytes = need.shortage_now - dropped.in_finished_pulls - dropped.in_unfinished_pulls

    return [
        # Replaced images go first, since no container uses them. We begin with the layers that leave the disk full
        # enough for the kubelet to remove unused images. If every drop freed more, those images would pile up until
        # only the layers of running images are left to drop. In the module's example, with 15.4 GB free, a layer of
        # 0.3 GB goes in this tier (15.7 GB free), and one of 2 GB does not (17.4 GB).
        Tier(idle & replaced, goal_bytes, excess_limit_bytes=need.excess_limit_bytes),
        # If that is not enough, the larger ones follow, and then the layers of the other images.
        Tier(idle & replaced, goal_bytes),
        Tier(idle - replaced, goal_bytes),
        # containerd deletes a pull's layer only when the pull ends, so dropping it makes no room for the downloads.
        # It goes only if the disk is too full already, and the earlier drops won't mend that.
        Tier(kept & being_pulled, urgent_goal_bytes),
    ]


class Spareness(NamedTuple):
    """How well the cluster can do without this node's copy of a layer. The greatest value is dropped first."""

    earlier_holders: int  # those before this node in the layer's order of holders, up to `_ENOUGH_COPIES`
    all_holders: int  # breaks ties, so that a layer that no peer has goes last


def spareness(layer: Digest, own_name: str, holders: Collection[str]) -> Spareness:
    """Return the spareness of this node's copy of a layer. `holders` are the names of the peers that have it.

    Nodes with the same images fill their disks at the same time. If each only counted the holders, all would drop the
    same layer. So each layer puts its nodes into an order of its own (rendezvous hashing), and a node counts those
    before it. Of three nodes, one counts 2 and drops the layer early, while one counts 0 and drops it late.

    The holders come from the directory's filters, which can match by mistake, so the counts may be a little too high.
    """

    def position(name: str) -> bytes:
        return hashlib.blake2b(f"{layer} {name}".encode()).digest()

    own_position = position(own_name)
    earlier = (name for name in holders if position(name) < own_position)
    return Spareness(earlier_holders=len(list(islice(earlier, _ENOUGH_COPIES))), all_holders=len(holders))
