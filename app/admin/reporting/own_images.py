"""Lists the images of this node for a report, and says of each whether the node has all its parts.

That containerd lists an image does not mean that the node can serve it: containerd may have discarded layers after
unpacking. So we read the image's manifest for this node's platform, and look for each of its parts in the store. We
do that for each repository of the image, by the question that the mirror asks before it serves a blob.

A *pin* is a label on one name, but it protects more. containerd's CRI identifies an image by its config, and tells the
kubelet that it is pinned if any name with that config has the label (`internal/cri/store/image/image.go`).
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from app.admin.documents import MAX_NUMBER, Amount, Count, Document
from app.admin.reporting.bounds import MAX_REPORT_BYTES, fit_list
from app.admin.reporting.status import NodeStatus
from app.background import in_turns
from app.content.builds import platform_in_config
from app.content.values import Descriptor, StoreError
from app.content.walk import MAX_MANIFEST_BYTES, manifests_for
from app.oci.key import Digest, Key, Tag, parse_image_name
from app.oci.platform import ANY_PLATFORM, own_platform, runnable_platforms

#: Room for the list of images in a report to a peer. The rest of the report is only the platform.
_MAX_IMAGES_BYTES = MAX_REPORT_BYTES - 1024
#: An image keeps this many of its names if the list of images is too large.
_MIN_NAMES = 3
#: docs/how-to/air-gap.md pins an image under a second name in this registry, which no pod pulls.
PIN_REGISTRY = "pinned.invalid"
#: A report names at most this many platforms of an image, each with at most this many characters.
_MAX_PLATFORMS = 8
_MAX_PLATFORM_CHARACTERS = 64
#: BuildKit lists an image's attestations in its index under this platform.
_ATTESTATION_PLATFORM = "unknown/unknown"

type _Platform = Annotated[str, msgspec.Meta(max_length=_MAX_PLATFORM_CHARACTERS)]


class HeldImage(Document, frozen=True, omit_defaults=True):
    """An image in the node's store, which may lack some parts. Defaults are not sent, since the list is long."""

    names: list[str]
    #: What the names point to: an index or a manifest.
    digest: str
    #: The digest of the manifest for the node's platform, or empty if the node lacks it.
    manifest: str
    #: The bytes of the config and the layers.
    size: Count
    #: Whether the node has each part in at least one of the image's repositories.
    is_complete: bool
    #: When containerd stored the manifest, or None if that is unknown.
    stored_at: Amount | None = None
    #: The digests of the parts that the node lacks. Empty if peers must not learn them, or if the report has no room.
    missing: tuple[str, ...] = ()
    #: Whether a pin keeps the kubelet from deleting it.
    is_pinned: bool = False
    #: The platforms for which the node has it. Empty in the usual case, in which that is the node's own.
    platforms: Annotated[tuple[_Platform, ...], msgspec.Meta(max_length=_MAX_PLATFORMS)] = ()
    #: Those of the `names` in whose repository the node lacks a part, although the image `is_complete`.
    incomplete_names: tuple[str, ...] = ()
    #: Those of the `names` that the options keep from the peers. So only the node's own API sees any.
    excluded_names: tuple[str, ...] = ()


class ImagesReport(Document, frozen=True):
    platform: _Platform  # limited, since the API repeats it for each image
    images: list[HeldImage]


class _PlatformManifest(NamedTuple):
    digest: Digest
    parts: Sequence[Descriptor]  # the config and the layers


class OwnImages:
    """Makes the `ImagesReport`, and keeps the manifests that it has read for the next one."""

    def __init__(self, node: NodeStatus) -> None:
        self._node = node
        self._store = node.store
        self._manifests: dict[Digest, _PlatformManifest] = {}  # by the digest of the image
        self._config_platforms: dict[Digest, str] = {}  # the same

    def report(self, *, for_peer: bool) -> ImagesReport:
        """Return the node's images. A report `for_peer` lacks the excluded ones, and has a size that peers accept."""
        keys_by_image: defaultdict[Digest, list[Key]] = defaultdict(list)
        for image in in_turns(self._store.inventory.images()):
            keys_by_image[image.target.digest].append(parse_image_name(image.name))

        self._config_platforms = {
            digest: platform for digest, platform in self._config_platforms.items() if digest in keys_by_image
        }
        pinned = self.pinned_targets()
        images = []
        for digest, keys in in_turns(keys_by_image.items(), size=20):
            allowed_keys = [key for key in keys if self._node.may_name(key, to_peer=for_peer)]
            if allowed_keys:
                images.append(self._describe_image(digest, allowed_keys, is_pinned=digest in pinned))

        if for_peer:
            images = fit_list(images, _MAX_IMAGES_BYTES, shorten=_shorten)
        return ImagesReport(own_platform(), images)

    def pinned_targets(self) -> set[Digest]:
        """Return the index or manifest of each image that the kubelet spares. An excluded name can pin it too."""
        images = self._store.inventory.images()
        targets = {image.target.digest for image in in_turns(images, size=1000)}
        self._manifests = {digest: manifest for digest, manifest in self._manifests.items() if digest in targets}

        image_ids = {target: self._image_id(target) for target in in_turns(targets, size=20)}
        pinned_ids = {image_ids[image.target.digest] for image in images if image.is_pinned}
        return {target for target in in_turns(targets, size=1000) if image_ids[target] in pinned_ids}

    def _image_id(self, target: Digest) -> Digest:
        """Return the digest of the image's config on this node. If that is unknown, the target stands in."""
        manifest = self._load_manifest(target)
        return target if manifest is None else manifest.parts[0].digest

    def _describe_image(self, digest: Digest, keys: Sequence[Key], *, is_pinned: bool) -> HeldImage:
        key_by_name = {key.image_name: key for key in self._without_repeated_digests(keys)}
        names = sorted(key_by_name)
        manifest = self._load_manifest(digest) or self._load_fallback_manifest(digest, keys)
        platforms = self._foreign_platforms(digest, manifest)
        if manifest is None:
            return HeldImage(
                names, str(digest), manifest="", size=0, is_complete=False, is_pinned=is_pinned, platforms=platforms
            )

        contents = self._store.contents
        stored_manifest = contents.get(manifest.digest)
        part_sizes = {part.digest: part.size for part in manifest.parts}  # a layer that is listed twice counts once
        missing_by_name = {name: self._missing_parts(key_by_name[name], part_sizes) for name in names}
        missing = tuple(str(part) for part in part_sizes if all(part in each for each in missing_by_name.values()))
        is_complete = stored_manifest is not None and not missing
        return HeldImage(
            names=names,
            digest=str(digest),
            manifest=str(manifest.digest),
            size=min(sum(part_sizes.values()), MAX_NUMBER),
            is_complete=is_complete,
            stored_at=None if stored_manifest is None else stored_manifest.committed_at,
            missing=missing if any(map(self._node.may_name_parts, keys)) else (),
            is_pinned=is_pinned,
            platforms=platforms,
            incomplete_names=tuple(name for name in names if is_complete and missing_by_name[name]),
            excluded_names=tuple(name for name in names if not self._node.may_name(key_by_name[name], to_peer=True)),
        )

    def _without_repeated_digests(self, keys: Sequence[Key]) -> list[Key]:
        """Leave out `repository@digest` if that repository has a tag. containerd stores a tagged image under both."""
        tags = [key for key in keys if isinstance(key.reference, Tag)]

        # An excluded tag does not stand for the digest, which the node still serves. Its copy would not be counted.
        tagged_repositories = {tag.repository_name for tag in tags if self._node.may_name(tag, to_peer=True)}
        return [key for key in keys if isinstance(key.reference, Tag) or key.repository_name not in tagged_repositories]

    def _foreign_platforms(self, image: Digest, manifest: _PlatformManifest | None) -> tuple[str, ...]:
        """Return what the image is for, or nothing if it is for this node's platform, or if we can't tell."""
        platforms: set[str] = set()
        with suppress(StoreError):
            if manifest is not None and manifest.digest == image:  # there is no index, so only the config says it
                platforms = {self._load_config_platform(image, config=manifest.parts[0])}
            elif image not in self._manifests:
                platforms = self._platforms_in_index(image)

        if own_platform() in platforms or ANY_PLATFORM in platforms:
            return ()
        return tuple(platform[:_MAX_PLATFORM_CHARACTERS] for platform in sorted(platforms)[:_MAX_PLATFORMS])

    def _load_config_platform(self, image: Digest, config: Descriptor) -> str:
        if image not in self._config_platforms and config.digest in self._store.contents:
            content = self._store.reader.read(config.digest, MAX_MANIFEST_BYTES)
            self._config_platforms[image] = platform_in_config(content)
        return self._config_platforms.get(image, ANY_PLATFORM)

    def _platforms_in_index(self, image: Digest) -> set[str]:
        """Return the platforms whose manifests the node has. If it has none, return all that the index lists."""
        index = self._store.read_manifest(image)
        if index is None:
            return set()
        children = zip(index.children, index.platforms, strict=True)
        listed = {child.digest: platform for child, platform in children if platform != _ATTESTATION_PLATFORM}
        present = {platform for digest, platform in listed.items() if digest in self._store.contents}
        return present or set(listed.values())

    def _missing_parts(self, name: Key, parts: Iterable[Digest]) -> set[Digest]:
        """Return the parts that the node lacks in the name's repository. A pull of the name gets them from no other."""
        inventory = self._store.inventory
        return {part for part in parts if not inventory.has_in_repository(Key(name.registry, name.repository, part))}

    def _load_manifest(self, image: Digest) -> _PlatformManifest | None:
        """Return the image's first manifest for this node's platform, or None if we can't read one."""
        if image not in self._manifests:
            with suppress(StoreError):
                found = next(manifests_for(image, own_platform(), self._store.read_manifest), None)
                if found is not None:
                    digest, manifest = found
                    self._manifests[image] = _PlatformManifest(digest, manifest.children)
        return self._manifests.get(image)

    def _load_fallback_manifest(self, image: Digest, keys: Sequence[Key]) -> _PlatformManifest | None:
        """Return the manifest of a platform that only also runs here, such as 386. Only an air gap accepts that."""
        if any(self._node.air_gaps.has(key.registry) for key in keys):
            with suppress(StoreError):
                for platform in runnable_platforms()[1:]:
                    for digest, manifest in manifests_for(image, platform, self._store.read_manifest):
                        return _PlatformManifest(digest, manifest.children)
        return None


def _shorten(image: HeldImage) -> HeldImage:
    names = sorted(image.names, key=len)[:_MIN_NAMES]
    incomplete_names = tuple(name for name in names if name in image.incomplete_names)
    return replace(image, names=names, missing=(), incomplete_names=incomplete_names)
