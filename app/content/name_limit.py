"""Chooses the image names that stay in memory if a node has too many.

Anybody who may start pods can flood a node with names. We can't tell those from honest ones by their text, since a pod
can invent any registry and digest. So only age counts. Half of the room goes to the names that were created first,
which a later flood can't push out. The other half goes to the names that were pulled last, so that new images are still
shared. For example, if 30,000 names were pulled once each, the first 5,000 and the last 5,000 stay.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import structlog

from app.content.values import Image
from app.oci.key import InvalidName, Key, parse_image_name

log = structlog.get_logger()

#: Maximum number of names that a listing keeps. An image usually has two, and each takes up to 5 kB of memory.
MAX_IMAGE_NAMES = 10_000


@dataclass(frozen=True, slots=True)
class NameSelection:
    kept: list[Image]
    #: The most recently pulled of the other names, so that we can tell the operator why they are not shared.
    left_out: list[Key]


def limit_names(images: Iterable[Image]) -> NameSelection:
    """Keep at most `MAX_IMAGE_NAMES` of the images, and log a warning if there are more."""
    listed = list(images)
    if len(listed) <= MAX_IMAGE_NAMES:
        return NameSelection(kept=listed, left_out=[])
    log.warning("too many image names: remove unused images", names=len(listed), shared=MAX_IMAGE_NAMES)

    half = MAX_IMAGE_NAMES // 2
    oldest_first = sorted(listed, key=lambda image: image.created_at)
    last_pulled_first = sorted(oldest_first[half:], key=lambda image: image.updated_at, reverse=True)
    kept = oldest_first[:half] + last_pulled_first[:half]

    # This list stays in memory too, so it also needs a limit.
    left_out = []
    for image in last_pulled_first[half:MAX_IMAGE_NAMES]:
        with suppress(InvalidName):
            left_out.append(parse_image_name(image.name))
    return NameSelection(kept, left_out)
