"""Merges the nodes' lists of their images into one, which says how many copies the cluster has of each.

A name does not identify an image: nodes may have the same image under different names, and a tag may mean different
images. So we merge by digest. But the digest of an index covers all platforms, and a copy for arm64 is of no use to a
node with amd64. So two nodes have the same image only if they also have the same manifest below that index.
"""

import heapq
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from app.admin.analysis.name_search import NameSearch
from app.admin.documents import ImageInfo, ImageList
from app.admin.reporting.collector import ReportEntry, count_missing_reports
from app.admin.reporting.own_images import HeldImage, ImagesReport
from app.background import in_turns
from app.oci.key import InvalidName, Key, parse_typed_name
from app.peers.tags import zone

#: Maximum number of nodes that the list names for each image.
_MAX_NAMED_NODES = 8


class _ImageHolder(NamedTuple):
    """A node that has reported its images. All its copies share this object, since there can be very many."""

    node: str
    zone: str
    platform: str


class _ImageCopy(NamedTuple):
    """What one node says about one image."""

    holder: _ImageHolder
    image: HeldImage


def list_images(
    entries: Sequence[ReportEntry[ImagesReport]], *, search: str, only_last_copies: bool, limit: int
) -> ImageList:
    """Return the first `limit` images by name that match the search.

    `search` is a part of a name or digest, or a name as people type it. With `only_last_copies`, the list has only the
    images that exactly one node has completely.
    """
    name_search = NameSearch(search)
    matching = [copies for copies in in_turns(_group_copies_by_image(entries)) if _matches(copies, name_search)]
    last_copies = [copies for copies in in_turns(matching) if len(_complete_holders(copies)) == 1]
    chosen = last_copies if only_last_copies else matching

    # We keep only the documents that are shown. If each node has images of its own, all of them would fill the memory.
    images = map(_describe_image, in_turns(chosen))
    shown = heapq.nsmallest(limit, images, key=lambda image: (image.names, image.digest, image.platforms))

    missing = count_missing_reports(entries)
    return ImageList(
        node=entries[0].node,
        images=shown,
        total=len(chosen),
        last_copies=len(last_copies),
        unknown_nodes=missing.total(),
        unknown_states=dict(missing),
    )


def find_longer_names(entries: Sequence[ReportEntry[ImagesReport]], short_name: str) -> list[Key]:
    """Return the images whose names end in `short_name`, as `registry.example/shop/web:2.0` does in `shop/web:2.0`."""
    names: set[str] = set()
    for entry in in_turns(entries, size=20):
        if entry.report is not None:
            names.update(
                name for image in entry.report.images for name in image.names if name.endswith(f"/{short_name}")
            )

    keys = []
    for name in in_turns(names):
        with suppress(InvalidName):  # a peer can report any text
            keys.append(parse_typed_name(name))
    return keys


def _group_copies_by_image(entries: Sequence[ReportEntry[ImagesReport]]) -> list[list[_ImageCopy]]:
    copies_by_digests: defaultdict[tuple[str, str], list[_ImageCopy]] = defaultdict(list)
    for entry in in_turns(entries, size=20):
        if entry.report is None:
            continue
        holder = _ImageHolder(entry.node, zone(entry.member), entry.report.platform)

        # A node counts once, even if its report lists an image twice.
        image_by_digests = {(image.digest, image.manifest): image for image in entry.report.images}
        for digests, image in image_by_digests.items():
            copies_by_digests[digests].append(_ImageCopy(holder, image))
    return list(copies_by_digests.values())


def _matches(copies: list[_ImageCopy], name_search: NameSearch) -> bool:
    return name_search.matches_any([copies[0].image.digest, *_all_names(copies)])


def _all_names(copies: list[_ImageCopy]) -> set[str]:
    return {name for copy in copies for name in copy.image.names}


def _complete_holders(copies: list[_ImageCopy]) -> list[_ImageHolder]:
    return [copy.holder for copy in copies if copy.image.is_complete]


def _describe_image(copies: list[_ImageCopy]) -> ImageInfo:
    complete_holders = _complete_holders(copies)
    known_sizes = [copy.image.size for copy in copies if copy.image.size]
    known_times = [copy.image.stored_at for copy in copies if copy.image.stored_at is not None]
    return ImageInfo(
        names=sorted(_all_names(copies)),
        digest=copies[0].image.digest,
        platforms=sorted({copy.holder.platform for copy in copies}),
        size=known_sizes[0] if known_sizes else 0,
        copies=len(complete_holders),
        incomplete=len(copies) - len(complete_holders),
        nodes=sorted(holder.node for holder in complete_holders)[:_MAX_NAMED_NODES],
        zones=sorted({holder.zone for holder in complete_holders if holder.zone}),
        stored_at=min(known_times, default=None),
    )
