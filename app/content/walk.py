"""Parses manifests, and finds everything that an image consists of. This module does no I/O.

An image is a small tree of blobs. An *index* lists one manifest for each platform, and a *manifest* lists a config and
the layers. A *walk* reads this tree from the top. It covers the OCI image spec (image-index.md, manifest.md) and
Docker's schema 2, which have the same shape. The `subject` of a manifest is not followed, because it is another image.

A node's images may be hostile, which has two consequences:

- A manifest can be built to exhaust us. So each has a *weight*, which is a bound for the bytes read, the time to parse
  them, and the memory that is kept. It is the manifest's size plus fixed amounts for its entries. For example, a
  manifest of 4,000 bytes with a config and 20 layers weighs 37,280. A walk stops at `MAX_IMAGE_WEIGHT`.
- A manifest can lie about the blobs that it lists, even about those of other images. If it called another image's layer
  a manifest, and we believed that, peers would refuse the layer. So we only call a blob a manifest after reading it.
"""

import json
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from app.content.values import Descriptor
from app.json_size import MAX_VALUES, count_values
from app.oci.key import Digest, InvalidName
from app.oci.media_types import IMAGE_TYPES, INDEX_TYPES, MANIFEST_TYPES, OCI_INDEX, OCI_MANIFEST
from app.oci.platform import platform_of

#: The same limit as containerd's (`MaxManifestSize` in its resolver). 1048 is no typo: containerd has these factors.
MAX_MANIFEST_BYTES = 4 * 1048 * 1048
#: The budget of an image: the weight of all its manifests on this node. That is enough for 2,000 layers. A walk has no
#: other limit for the number of manifests.
MAX_IMAGE_WEIGHT = 4 << 20
#: The bytes of memory that the inventory needs for one entry of a manifest, without its texts.
_ENTRY_WEIGHT = 512
#: The further bytes that it needs for a blob that is on the node.
_BLOB_WEIGHT = 1024
#: Further entries of a manifest are not parsed, since it is over the budget in any case.
_MAX_ENTRIES = MAX_IMAGE_WEIGHT // _ENTRY_WEIGHT
#: Maximum number of manifests that `manifests_for` reads. An index may list any number of them.
_MAX_PLATFORM_READS = 64
#: Maximum characters of a media type (RFC 6838, 4.2).
_MAX_TYPE_LENGTH = 255
#: The image spec's sizes are int64. A much larger one can't be converted to a float.
_MAX_SIZE = 2**63 - 1
#: A walk reads those entries of an index that have one of these media types, or none.
_FOLLOWED_TYPES = IMAGE_TYPES | {""}


class MalformedManifest(Exception):
    """The content is not a valid manifest or index, or exceeds a limit."""


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Manifest:
    """What we need of an index or a manifest."""

    media_type: str
    #: The manifests of an index, or the config and then the layers of a manifest.
    children: tuple[Descriptor, ...]
    #: The platform of each child, such as `linux/amd64`, or "" if it names none.
    platforms: tuple[str, ...]
    is_index: bool
    weight: int
    #: Why the content is `unusable`. Otherwise "".
    problem: str = ""

    @classmethod
    def unusable(cls, weight: int, problem: str) -> Manifest:
        """Stand in for content that is invalid or too large. It is an empty index, so callers find nothing in it."""
        return cls(media_type="", children=(), platforms=(), is_index=True, weight=weight, problem=problem)


#: Returns a manifest, or None if it is missing.
ReadManifest = Callable[[Digest], Manifest | None]


@dataclass(frozen=True, slots=True)
class Walk:
    """What `walk` has found. It is incomplete if `weight` is above `MAX_IMAGE_WEIGHT`."""

    #: The blobs of the image, present or missing. The target comes first.
    parts: dict[Digest, Descriptor]
    #: The manifests that were read. Together, they are within the budget.
    manifests: dict[Digest, Manifest]
    #: The manifests that are missing, such as those of other platforms. They are parts, but their children are unknown.
    missing: set[Digest]
    weight: int


# -- walking ------------------------------------------------------------------


def walk(target: Descriptor, read: ReadManifest) -> Walk:
    """Find all parts of the image. Stops at the first manifest that exceeds the budget. Raises what `read` raises."""
    parts = {target.digest: target}
    manifests = {}
    missing = set()
    weight = 0

    to_read = deque([target])
    ever_queued = {target.digest}
    while to_read:
        descriptor = to_read.popleft()
        manifest = read(descriptor.digest)
        if manifest is None:
            missing.add(descriptor.digest)
            continue

        weight += manifest.weight
        if weight > MAX_IMAGE_WEIGHT:
            break

        # Now that we have read the blob, its own media type replaces the one that its parent claims.
        manifests[descriptor.digest] = manifest
        parts[descriptor.digest] = replace(descriptor, media_type=manifest.media_type)

        for child in manifest.children:
            parts.setdefault(child.digest, _without_manifest_type(child))
            if _is_followed(child, is_in_index=manifest.is_index) and child.digest not in ever_queued:
                ever_queued.add(child.digest)
                to_read.append(child)

    return Walk(parts, manifests, missing, weight)


def manifests_for(target: Digest, platform: str, read: ReadManifest) -> Iterator[tuple[Digest, Manifest]]:
    """Yield the present manifests for `platform` at or below `target`, in the order of their index.

    Like `walk`, it stops at the image's budget. Raises what `read` raises.
    """
    stack = [target]
    weight = 0
    for _ in range(_MAX_PLATFORM_READS):
        if not stack:
            return
        digest = stack.pop()
        manifest = read(digest)
        if manifest is None:
            continue

        weight += manifest.weight
        if weight > MAX_IMAGE_WEIGHT:
            return

        if manifest.is_index:
            stack += reversed(_children_for(platform, manifest))  # so that the first child is taken first
        else:
            yield digest, manifest


def _children_for(platform: str, index: Manifest) -> list[Digest]:
    """Return the manifests of an index that may run on this platform. One without a platform runs anywhere."""
    return [
        child.digest
        for child, child_platform in zip(index.children, index.platforms, strict=True)
        if child_platform in ("", platform) and child.media_type in _FOLLOWED_TYPES
    ]


def _is_followed(child: Descriptor, *, is_in_index: bool) -> bool:
    """Return whether a walk reads this child. The children of a manifest are never read, whatever type they claim."""
    return is_in_index and child.media_type in _FOLLOWED_TYPES


def _without_manifest_type(child: Descriptor) -> Descriptor:
    """Remove the media type if it claims that the child is a manifest. Only reading the child can show that."""
    if child.media_type in MANIFEST_TYPES:
        return Descriptor(child.digest, child.size, media_type="")
    return child


# -- parsing ------------------------------------------------------------------


def parse_manifest(content: bytes, origin: str) -> Manifest:
    """Parse a manifest or index. `origin` names it in errors. Raises `MalformedManifest`."""
    document = _decode_object(content, origin)
    is_index = _get_list(document, "manifests") is not None
    entries = _index_entries(document, origin) if is_index else _manifest_entries(document, origin)
    media_type = _checked_media_type(document, origin, is_index=is_index)

    entries = entries[:_MAX_ENTRIES]
    children = tuple(parse_descriptor(entry, origin) for entry in entries)
    platforms = tuple(bounded_text(platform_of(entry)) for entry in entries)

    # Each config and layer is charged as a blob on the node, even before it arrives. The manifests of an index are not:
    # each has a weight of its own once it is read. So the many platforms that a node never pulls stay cheap.
    leaves = [child for child in children if not _is_followed(child, is_in_index=is_index)]
    blob_count = 1 + len(leaves)  # with the manifest itself
    weight = len(content) + _ENTRY_WEIGHT * len(children) + _BLOB_WEIGHT * blob_count
    return Manifest(bounded_text(media_type), children, platforms, is_index, weight)


def to_manifest(content: bytes, origin: str = "content") -> Manifest:
    """Like `parse_manifest`, but return `Manifest.unusable` for invalid content."""
    try:
        return parse_manifest(content, origin)
    except MalformedManifest as error:
        return Manifest.unusable(len(content) + _BLOB_WEIGHT, str(error))


def media_type_of(content: bytes) -> str:
    """Return the media type of an index or manifest, or "" for other content. Never raises."""
    return to_manifest(content).media_type


def parse_descriptor(entry: object, origin: str) -> Descriptor:
    """Parse an entry of a manifest or index. `origin` names that document in errors. Raises `MalformedManifest`."""
    if not isinstance(entry, dict):
        raise MalformedManifest(f"{origin} has a child that is not a descriptor")

    digest = entry.get("digest")
    media_type = entry.get("mediaType", "")
    if not isinstance(digest, str) or not isinstance(media_type, str):
        raise MalformedManifest(f"{origin} has a child without digest or media type")

    size = entry.get("size")
    if not isinstance(size, int) or isinstance(size, bool) or not 0 <= size <= _MAX_SIZE:
        raise MalformedManifest(f"{origin} has a child without a valid size")

    try:
        return Descriptor(Digest.parse(digest), size, bounded_text(media_type))
    except InvalidName as error:
        raise MalformedManifest(f"{origin} has a child whose digest {error}") from error


def bounded_text(text: str) -> str:
    """Return a media type or platform in a form that takes little memory.

    A text that can't be valid becomes the media type for unknown data. As a platform, that matches no node.
    """
    if len(text) > _MAX_TYPE_LENGTH or not text.isascii():
        return "application/octet-stream"
    return _deduplicated(text)


@lru_cache(maxsize=256)
def _deduplicated(text: str) -> str:
    """Return one object for equal texts. The cache is bounded, since the texts come from outside."""
    return text


def _decode_object(content: bytes, origin: str) -> dict[str, Any]:
    """Decode a JSON object within the limits of a manifest."""
    if len(content) > MAX_MANIFEST_BYTES:
        raise MalformedManifest(f"{origin} has more than {MAX_MANIFEST_BYTES} bytes, too many for a manifest")
    if count_values(content) > MAX_VALUES:
        raise MalformedManifest(f"{origin} has more than {MAX_VALUES} values, too many for a manifest")

    try:
        # The fields that matter are ASCII. Decoded as UTF-8, one emoji would make the whole text four times as large.
        document = json.loads(content.decode("latin-1"))
    except (ValueError, RecursionError) as error:
        raise MalformedManifest(f"{origin} is not JSON: {error}") from error
    if not isinstance(document, dict):
        raise MalformedManifest(f"{origin} is not a JSON object")
    return document


def _index_entries(document: dict[str, Any], origin: str) -> list[Any]:
    # Clients disagree on how to read a document that is both an index and a manifest (CVE-2021-41190).
    if "config" in document or "layers" in document:
        raise MalformedManifest(f"{origin} is both an index and a manifest")
    return _get_list(document, "manifests") or []


def _manifest_entries(document: dict[str, Any], origin: str) -> list[Any]:
    config = document.get("config")
    layers = _get_list(document, "layers")
    if layers is None or not isinstance(config, dict):
        raise MalformedManifest(f"{origin} is neither an index nor a manifest")
    return [config, *layers]


def _checked_media_type(document: dict[str, Any], origin: str, *, is_index: bool) -> str:
    """Return the document's media type. The field is optional, so it defaults to OCI's type for this shape."""
    media_type = document.get("mediaType")
    if not media_type:
        return OCI_INDEX if is_index else OCI_MANIFEST

    if isinstance(media_type, str):
        is_unknown_type = media_type not in IMAGE_TYPES  # we can't know its shape, so we accept it
        claims_index = media_type in INDEX_TYPES
        if is_unknown_type or claims_index == is_index:
            return media_type
    raise MalformedManifest(f"{origin} has the media type {media_type!r:.100}, which does not fit its shape")


def _get_list(document: dict[str, Any], field: str) -> list[Any] | None:
    """Return the list in this field, or None if the field is missing or has no list."""
    if field not in document:
        return None
    value = document[field]
    if value is None:  # Go programs write an empty list as null
        return []
    return value if isinstance(value, list) else None
