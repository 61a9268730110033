"""Finds everything that an image consists of: from an index to its manifests, and to their configs and layers.

This module does no I/O: a function passed by the caller reads the manifests. It covers the OCI image spec
(image-index.md, manifest.md) and Docker's schema 2, which have the same shape. The `subject` of a manifest is not
followed, because it is another image.

Anybody who may start a pod can bring any image to a node. So each manifest has a *weight*: its bytes, plus a fixed
amount for each entry. The weight is a bound for the bytes read, the time to parse them, and the memory that is kept.
"""

import json
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from app.content.values import Descriptor
from app.json_size import MAX_VALUES, count_values
from app.oci.key import Digest, InvalidName
from app.oci.media_types import IMAGE_TYPES, INDEX_TYPES, MANIFEST_TYPES, OCI_INDEX, OCI_MANIFEST
from app.oci.platform import platform_of

# The same limit as containerd's (`MaxManifestSize` in its resolver): 4.2 MiB. containerd's factors are 1048 too.
MAX_MANIFEST_BYTES = 4 * 1048 * 1048
#: The budget of an image: the weight of all its manifests on this node. That is enough for 2,000 layers.
MAX_IMAGE_WEIGHT = 4 << 20
# The bytes of memory that the inventory needs for one entry of a manifest, without its texts.
_ENTRY_WEIGHT = 512
# The further bytes for a blob that is on the node. Configs and layers count as such in advance.
_BLOB_WEIGHT = 1024
# Further entries of a manifest are not parsed, since it is over the budget in any case.
_MAX_ENTRIES = MAX_IMAGE_WEIGHT // _ENTRY_WEIGHT
# Maximum characters of a media type (RFC 6838, 4.2).
_MAX_TYPE_LENGTH = 255
# The image spec's sizes are int64. A much larger one can't be converted to a float.
_MAX_SIZE = 2**63 - 1

_WALKED = IMAGE_TYPES | {""}


class MalformedManifest(Exception):
    """The content is not a valid manifest or index, or exceeds a limit."""


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Manifest:
    """The parts of an index or manifest that this program needs."""

    media_type: str
    children: tuple[Descriptor, ...]
    platforms: tuple[str, ...]  # one for each child, see `platform_of`
    is_index: bool
    weight: int
    problem: str = ""  # see `unusable`

    @classmethod
    def unusable(cls, weight: int, problem: str) -> "Manifest":
        """Stand in for content that is invalid or too large. It has no media type, and lists nothing."""
        return cls("", (), (), True, weight, problem)


#: Returns a manifest, or None if it is missing.
ReadManifest = Callable[[Digest], Manifest | None]


@dataclass(frozen=True, slots=True)
class Walk:
    """What `walk` has found. It is incomplete if `weight` is above `MAX_IMAGE_WEIGHT`."""

    parts: dict[Digest, Descriptor]  # present or missing; the target comes first
    manifests: dict[Digest, Manifest]  # together, they are within the budget
    missing: set[Digest]  # missing manifests, which may add more parts
    weight: int


def walk(target: Descriptor, read: ReadManifest) -> Walk:
    """Find all parts of the image. Stops at the first manifest that exceeds the budget. Raises whatever `read` raises.

    Missing manifests, such as those of other platforms, are parts, but their children are not. The same is true for
    invalid manifests. A child has the media type of a manifest only if it was read as one: anybody can claim that.
    """
    parts = {target.digest: target}
    manifests = {}
    missing = set()
    weight = 0
    waiting = deque([target])
    queued = {target.digest}
    while waiting:
        descriptor = waiting.popleft()
        if (manifest := read(descriptor.digest)) is None:
            missing.add(descriptor.digest)
            continue
        if (weight := weight + manifest.weight) > MAX_IMAGE_WEIGHT:
            break
        manifests[descriptor.digest] = manifest
        # Use the media type that the content has, not the one that the parent gives. It may be a layer of another
        # image, which peers would refuse if it had a manifest's type.
        parts[descriptor.digest] = Descriptor(descriptor.digest, descriptor.size, manifest.media_type)
        for child in manifest.children:
            is_claim = child.media_type in MANIFEST_TYPES
            parts.setdefault(child.digest, Descriptor(child.digest, child.size, "") if is_claim else child)
            if manifest.is_index and child.media_type in _WALKED and child.digest not in queued:
                queued.add(child.digest)
                waiting.append(child)
    return Walk(parts, manifests, missing, weight)


def to_manifest(content: bytes, what: str = "content") -> Manifest:
    """Like `parse_manifest`, but return `Manifest.unusable` for invalid content."""
    try:
        return parse_manifest(content, what)
    except MalformedManifest as error:
        return Manifest.unusable(len(content) + _BLOB_WEIGHT, str(error))


def media_type_of(content: bytes) -> str:
    """Return the media type of an index or manifest, or "" for other content. Never raises."""
    return to_manifest(content).media_type


def bounded_type(text: str) -> str:
    """Return a media type or platform to keep in memory. One that can't be valid is replaced."""
    return _shared(text) if len(text) <= _MAX_TYPE_LENGTH and text.isascii() else "application/octet-stream"


@lru_cache(maxsize=256)
def _shared(text: str) -> str:
    """Return one object for equal texts. `sys.intern` would never free them in Python 3.12."""
    return text


def _json_object(content: bytes, what: str) -> dict[str, Any]:
    """Decode a document within the limits of a manifest. Raises `MalformedManifest`."""
    if len(content) > MAX_MANIFEST_BYTES:
        raise MalformedManifest(f"{what} has more than {MAX_MANIFEST_BYTES} bytes, too many for a manifest")
    if count_values(content) > MAX_VALUES:
        raise MalformedManifest(f"{what} has more than {MAX_VALUES} values, too many for a manifest")
    try:
        # The fields that matter are ASCII. As UTF-8, one emoji would make the whole text four times as large.
        document = json.loads(content.decode("latin-1"))
    except (ValueError, RecursionError) as error:
        raise MalformedManifest(f"{what} is not JSON: {error}") from error
    if not isinstance(document, dict):
        raise MalformedManifest(f"{what} is not a JSON object")
    return document


def parse_manifest(content: bytes, what: str) -> Manifest:
    """Read a manifest or index. `what` is its name in errors. Raises `MalformedManifest`."""
    document = _json_object(content, what)
    manifests, layers = _list(document, "manifests"), _list(document, "layers")
    if manifests is not None:
        # Clients disagree on how to read a document that is both an index and a manifest (CVE-2021-41190).
        if "config" in document or "layers" in document:
            raise MalformedManifest(f"{what} is both an index and a manifest")
        is_index = True
        children = manifests
    elif layers is not None and isinstance(document.get("config"), dict):
        is_index = False
        children = [document["config"], *layers]
    else:
        raise MalformedManifest(f"{what} is neither an index nor a manifest")
    media_type = document.get("mediaType") or (OCI_INDEX if is_index else OCI_MANIFEST)
    if not isinstance(media_type, str) or (media_type in _WALKED and is_index != (media_type in INDEX_TYPES)):
        raise MalformedManifest(f"{what} has the media type {media_type!r:.100}, which does not fit its shape")
    del children[_MAX_ENTRIES:]
    descriptors = tuple(parse_descriptor(child, what) for child in children)
    platforms = tuple(bounded_type(platform_of(child)) for child in children)
    blobs = 1 + sum(not is_index or each.media_type not in _WALKED for each in descriptors)
    weight = len(content) + _ENTRY_WEIGHT * len(descriptors) + _BLOB_WEIGHT * blobs
    return Manifest(bounded_type(media_type), descriptors, platforms, is_index, weight)


def _list(document: dict[str, Any], name: str) -> list[Any] | None:
    """Return the list in this field, or None if the field is missing or has no list.

    null counts as an empty list, since Go programs write it so.
    """
    value = document.get(name, "")
    if value is None:
        return []
    return value if isinstance(value, list) else None


def parse_descriptor(document: object, what: str) -> Descriptor:
    """Read a descriptor. `what` is the name of the document in errors. Raises `MalformedManifest`."""
    if not isinstance(document, dict):
        raise MalformedManifest(f"{what} has a child that is not a descriptor")
    digest = document.get("digest")
    size = document.get("size")
    media_type = document.get("mediaType", "")
    if not isinstance(digest, str) or not isinstance(media_type, str):
        raise MalformedManifest(f"{what} has a child without digest or media type")
    if not isinstance(size, int) or isinstance(size, bool) or not 0 <= size <= _MAX_SIZE:
        raise MalformedManifest(f"{what} has a child without a valid size")
    try:
        return Descriptor(Digest.parse(digest), size, bounded_type(media_type))
    except InvalidName as error:
        raise MalformedManifest(f"{what} has a child whose digest {error}") from error


#: Maximum number of manifests that `manifests_for` reads. An index may list any number of them.
_MAX_READ = 64


def manifests_for(target: Digest, platform: str, read: ReadManifest) -> Iterator[tuple[Digest, Manifest]]:
    """Yield the present manifests for `platform` at or below `target`, in the order of their index.

    Like `walk`, it stops at the image's budget. Raises whatever `read` raises.
    """
    waiting = [target]
    weight = 0
    for _ in range(_MAX_READ):
        if not waiting:
            return
        if (manifest := read(digest := waiting.pop())) is None:
            continue
        if (weight := weight + manifest.weight) > MAX_IMAGE_WEIGHT:
            return
        if manifest.is_index:
            children = zip(manifest.children, manifest.platforms, strict=True)
            fitting = [child for child, its_platform in children if its_platform in ("", platform)]
            waiting += [child.digest for child in reversed(fitting) if child.media_type in _WALKED]
        else:
            yield digest, manifest
