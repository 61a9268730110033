"""How much room the disk has for kept layers, and which of them go first. Pure."""

import hashlib
from collections.abc import Collection
from itertools import islice

from app.content.values import Disk
from app.oci.key import Digest

#: Least disk space that a download needs, per byte: itself, and its unpacked files. No manifest tells their size. A
#: higher estimate would drop layers for nothing, which can't be undone. The next measurement corrects a lower one.
_SPACE_PER_BYTE = 2
#: Assume that no disk fills faster than this. With `_MARGIN_PERCENT`, it sets the time between two measurements.
_FILLS_BYTES_PER_S = 2e9
#: Layers are dropped this far above the limit. It must be less than 1: the kubelet may evict below 15 % free, and
#: removes unused images only below 16 %. With a larger reserve, all kept layers would go before one old image does.
_MARGIN_PERCENT = 0.5
#: Maximum room for bytes that have not arrived, since a manifest can claim any size. It lasts 0.1 s: time for a drop.
_MAX_CLAIMED_BYTES = 200_000_000
#: Copies beyond this many are equally spare. That limits the work in a large cluster.
_ENOUGH_COPIES = 8


def shortage(disk: Disk, min_free_percent: int, download_bytes: int = 0) -> int:
    """Return how many bytes must be freed, so that the reserve is left after these downloads. Negative: left over."""
    reserve = int(disk.size * (min_free_percent + _MARGIN_PERCENT) / 100)
    return reserve + min(download_bytes * _SPACE_PER_BYTE, _MAX_CLAIMED_BYTES) - disk.free


def gap(disk: Disk) -> int:
    """Return the bytes between the reserve and the kubelet's limit for removing unused images.

    After a drop that frees this much more than the shortage, the kubelet removes nothing. If that repeats, unused
    images fill the disk, and the layers of running ones must go.
    """
    return int(disk.size * (1 - _MARGIN_PERCENT) / 100)


def safe_s(disk: Disk, min_free_percent: int) -> float:
    """Return the seconds in which the disk can't get fuller than the limit, whoever writes to it."""
    return (max(0, -shortage(disk, min_free_percent)) + disk.size * _MARGIN_PERCENT / 100) / _FILLS_BYTES_PER_S


def spareness(layer: Digest, own_name: str, holders: Collection[str]) -> tuple[int, int]:
    """Return a sort key for this node's copy of a layer. The greatest is dropped first. `holders` are the other nodes.

    Nodes with the same images fill their disks at the same time. If each only counted the holders, all would drop the
    same layer. So the holders of a layer have an order (rendezvous hashing), and each counts those before it. For the
    first one, its copy is the last copy.
    """

    def place(name: str) -> bytes:
        return hashlib.blake2b(f"{layer} {name}".encode()).digest()

    own = place(own_name)
    before = (name for name in holders if place(name) < own)
    return len(list(islice(before, _ENOUGH_COPIES))), len(holders)
