"""Finds everything that an image consists of: from an index to its manifests, and to their configs and layers.

This module does no I/O: a function passed by the caller reads the manifests. It covers the OCI image spec
(image-index.md, manifest.md) and Docker's schema 2, which have the same shape. The `subject` of a manifest is not
followed, because it is another image.
"""

import json
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from app.content.values import Descriptor
from app.json_size import MOST_VALUES, count_values
from app.oci.key import Digest, InvalidName
from app.oci.media_types import IMAGE_TYPES, INDEX_TYPES, OCI_INDEX, OCI_MANIFEST
from app.oci.platform import platform_of

# The same limit as containerd's (`MaxManifestSize` in its resolver): 4.2 MiB. containerd's factors are 1048 too.
MAX_MANIFEST_BYTES = 4 * 1048 * 1048
# Maximum number of digests in one image. After that no more manifests are read, because an index of large manifests
# could fill the memory. The remaining blobs are still served by digest.
_MAX_NAMED = 10_000
# The image spec's sizes are int64. A much larger one can't be converted to a float.
_MAX_SIZE = 2**63 - 1

_WALKED = IMAGE_TYPES | {""}

ReadManifest = Callable[[Digest], bytes | None]


class MalformedManifest(Exception):
    """The content is not a valid manifest or index, or exceeds a limit."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """The parts of an index or manifest that this program needs."""

    media_type: str
    children: tuple[Descriptor, ...]
    platforms: tuple[str, ...]  # one for each child, see `platform_of`
    is_index: bool


def walk(target: Descriptor, read: ReadManifest) -> tuple[Descriptor, ...]:
    """Return the descriptors of all parts of the image, present or missing. The target comes first.

    `read` returns a manifest's bytes, or None if it is missing. Missing manifests, such as those of other platforms,
    are in the result, but their children are not. The same is true for invalid manifests below the target. Raises
    `MalformedManifest` if the target itself is invalid, and whatever `read` raises.
    """
    named: dict[Digest, Descriptor] = {target.digest: target}
    waiting = deque([target])
    while waiting and len(named) < _MAX_NAMED:
        descriptor = waiting.popleft()
        if (content := read(descriptor.digest)) is None:
            continue
        try:
            manifest = parse_manifest(content, str(descriptor.digest))
        except MalformedManifest:
            if descriptor is target:
                raise
            # It may be a layer of another image, which peers would refuse if it had a manifest's type.
            named[descriptor.digest] = Descriptor(descriptor.digest, descriptor.size, "")
            continue
        # Use the media type that the content has, not the one that the parent gives.
        named[descriptor.digest] = Descriptor(descriptor.digest, descriptor.size, manifest.media_type)
        for child in manifest.children:
            if child.digest in named:
                continue
            named[child.digest] = child
            if manifest.is_index and child.media_type in _WALKED:
                waiting.append(child)
    return tuple(named.values())


def media_type_of(content: bytes) -> str:
    """Return the media type of an index or manifest, or "" for other content. Never raises."""
    try:
        return parse_manifest(content, "content").media_type
    except MalformedManifest:
        return ""


def _json_object(content: bytes, what: str) -> dict[str, Any]:
    """Decode a document within the limits of a manifest. Raises `MalformedManifest`."""
    if len(content) > MAX_MANIFEST_BYTES:
        raise MalformedManifest(f"{what} has more than {MAX_MANIFEST_BYTES} bytes, too many for a manifest")
    if count_values(content) > MOST_VALUES:
        raise MalformedManifest(f"{what} has more than {MOST_VALUES} values, too many for a manifest")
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
    is_index = manifests is not None
    is_manifest = isinstance(document.get("config"), dict) and layers is not None
    # Clients disagree on how to read a document that is both an index and a manifest (CVE-2021-41190).
    if is_index and ("config" in document or "layers" in document):
        raise MalformedManifest(f"{what} is both an index and a manifest")
    if not is_index and not is_manifest:
        raise MalformedManifest(f"{what} is neither an index nor a manifest")
    media_type = document.get("mediaType") or (OCI_INDEX if is_index else OCI_MANIFEST)
    if not isinstance(media_type, str) or (media_type in _WALKED and is_index != (media_type in INDEX_TYPES)):
        raise MalformedManifest(f"{what} has the media type {media_type!r:.100}, which does not fit its shape")
    children = [document["config"], *(layers or ())] if manifests is None else manifests
    descriptors = tuple(parse_descriptor(child, what) for child in children)
    return Manifest(media_type, descriptors, tuple(map(platform_of, children)), is_index)


def _list(document: dict[str, Any], name: str) -> list[Any] | None:
    """Return the list in this field, or None if the field is missing or has no list.

    null counts as an empty list, since Go programs write it so.
    """
    value = document.get(name, "")
    return [] if value is None else value if isinstance(value, list) else None


def parse_descriptor(document: object, what: str) -> Descriptor:
    """Read a descriptor. `what` is the name of the document in errors. Raises `MalformedManifest`."""
    if not isinstance(document, dict):
        raise MalformedManifest(f"{what} has a child that is not a descriptor")
    digest, size, media_type = document.get("digest"), document.get("size"), document.get("mediaType", "")
    if not isinstance(digest, str) or not isinstance(media_type, str):
        raise MalformedManifest(f"{what} has a child without digest or media type")
    if not isinstance(size, int) or isinstance(size, bool) or not 0 <= size <= _MAX_SIZE:
        raise MalformedManifest(f"{what} has a child without a valid size")
    try:
        return Descriptor(Digest.parse(digest), size, media_type)
    except InvalidName as error:
        raise MalformedManifest(f"{what} has a child whose digest {error}") from error


#: Maximum number of manifests that `manifests_for` reads. An index may list any number of them.
_MAX_READ = 64


def manifests_for(target: Digest, platform: str, read: ReadManifest) -> Iterator[tuple[Digest, Manifest]]:
    """Yield the present manifests for `platform` at or below `target`, in the order of their index.

    `read` is the same as for `walk`. Raises whatever `read` raises.
    """
    waiting = [target]
    for _ in range(_MAX_READ):
        if not waiting:
            return
        if (content := read(digest := waiting.pop())) is None:
            continue
        try:
            manifest = parse_manifest(content, str(digest))
        except MalformedManifest:
            continue
        if manifest.is_index:
            children = zip(manifest.children, manifest.platforms, strict=True)
            waiting += reversed([child.digest for child, its_platform in children if its_platform in ("", platform)])
        else:
            yield digest, manifest


def has_config(target: Digest, platform: str, read: ReadManifest, has: Callable[[Digest], bool]) -> bool:
    """Return whether one of `manifests_for` is present with its config."""
    return any(has(manifest.children[0].digest) for _, manifest in manifests_for(target, platform, read))
