"""Lets containerd get the layers of a large pull in nearly the manifest's order. Pure.

From version 2.1 on, containerd puts all layers into one queue for its download slots, and sometimes the first ones come
last. If that happens at the root, all slots of its children wait until the end of the download. So a layer that comes
much too early is *requeued*: an empty response moves it to the end of the queue. Each node does this, whatever its
source is, so they need no message. containerd can also unpack earlier, since it does so in the manifest's order.
"""

from collections.abc import Collection, Container, Sequence
from enum import Enum, auto
from itertools import dropwhile

from app.fetch import settings
from app.oci.key import Digest
from app.pulls.record import Part, Pull
from app.source import DOWNLOAD_SLOTS


class Rank(Enum):
    """Where a requested layer stands among those that still wait for a download slot."""

    DUE = auto()
    UNKNOWN = auto()  # containerd is still filling its queue
    EARLY = auto()
    VERY_EARLY = auto()  # it is worth a second empty response


def rank_of(
    part: Part, pull: Pull, others: Sequence[Pull], ingests: Collection[Digest], searched: Container[Part], now: float
) -> Rank:
    """Return the rank of a requested layer. `others` are the pulls that use the same queue.

    `ingests` are the digests that have a download's file. containerd creates it before the layer waits for a slot.
    `searched` are the parts that have had their turn: the mirror has looked for a source.
    """
    queued = {part, *(each for digest, each in pull.parts.items() if each.origin is not None or digest in ingests)}
    needed = [each for each in pull.parts.values() if each.is_layer and (each in queued or not each.is_complete)]
    # containerd skips the first layers if it has them unpacked. It downloads all others. Case: `test_skipped_base`.
    layers = list(dropwhile(lambda each: each not in queued, needed))
    if part in searched or part in needed[:DOWNLOAD_SLOTS] or not _is_ordered(layers, pull, others):
        return Rank.DUE  # the first layers don't wait for the queue. Case: `test_incomplete_queue`.
    if not queued.issuperset(layers) and now < pull.layers_at + settings.QUEUE_TIMEOUT_S:
        return Rank.UNKNOWN
    return _rank_by_place(layers.index(part), layers, searched)


def _rank_by_place(place: int, layers: Sequence[Part], searched: Container[Part]) -> Rank:
    """A layer is early if one far before it still waits, and very early if many do. Case: `test_first_layers_last`."""
    waiting = [number for number, each in enumerate(layers[:place]) if not (each in searched or each.is_complete)]
    max_ahead = min(settings.MAX_LAYERS_AHEAD, len(layers) // 2)
    if len(waiting) > max_ahead:
        return Rank.VERY_EARLY
    return Rank.EARLY if waiting and place - waiting[0] > max_ahead else Rank.DUE


def _is_ordered(layers: Sequence[Part], pull: Pull, others: Sequence[Pull]) -> bool:
    """Return whether the pull is large, and loses little if its layers move behind those of later pulls."""
    size = sum(each.size for each in layers)
    later = sum(each.missing for each in others if each.began_at > pull.began_at)  # Case: `test_an_earlier_pull`.
    is_large = len(layers) >= settings.MIN_ORDERED_LAYERS and size >= settings.MIN_ORDERED_BYTES
    return is_large and later <= settings.MAX_OVERTAKING_SHARE * size
