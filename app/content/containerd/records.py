"""Converts containerd's records into our values."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from google.protobuf.timestamp_pb2 import Timestamp

from app.background import in_turns
from app.content.containerd import containerd_pb2 as pb
from app.content.values import (
    ContentInfo,
    Descriptor,
    Image,
)
from app.content.walk import bounded_text
from app.oci.key import Digest

_SOURCE_LABEL = "containerd.io/distribution.source."
# An archive names its images by these annotations. An import leaves them on the image's target, and a pull leaves none.
_NAME_ANNOTATIONS = ("io.containerd.image.name", "org.opencontainers.image.ref.name")
# The garbage collector follows every label that begins with the first text. The mirror's labels end with a layer's
# hex digits. The last kind is no link: it lets a mirror know after a restart which layers it has dropped.
_LINK_LABEL = "containerd.io/gc.ref.content."
MIRROR_LINK_LABEL = _LINK_LABEL + "rykte."
DROPPED_LABEL = "rykte.dropped."
# This label of a manifest ends with the fingerprint of a tag, and its value is a Unix time.
CONFIRMED_LABEL = "rykte.confirmed."
_CONFIRMATION = re.compile(rf"{re.escape(CONFIRMED_LABEL)}([0-9a-f]{{16}})=([0-9]{{1,12}}\.[0-9]{{3}})")
SNAPSHOTTER = "io.containerd.snapshotter.v1"
#: The snapshotters that only unpack the layers that containerd has downloaded.
_UNPACKERS = ("overlayfs", "fuse-overlayfs", "native", "btrfs", "zfs", "aufs", "devmapper", "blockfile", "erofs")


@dataclass(frozen=True, slots=True)
class Links:
    """The blobs that a manifest's labels keep from the garbage collector. `sources`: see `ContentInfo`.

    `dropped` has the layers whose links the mirror has removed to make room.
    """

    by_containerd: frozenset[Digest]
    by_mirror: frozenset[Digest]
    sources: frozenset[tuple[str, str]]
    dropped: frozenset[Digest] = frozenset()


def is_image_id(name: str) -> bool:
    """Return whether this is a bare digest, which CRI stores as an additional name for each image."""
    return Digest.parse_or_none(name) is not None


def to_image(image: pb.Image) -> Image | None:
    """Convert an image's record. Returns None if the target's digest is invalid."""
    if (digest := Digest.parse_or_none(image.target.digest)) is None:
        return None
    target = Descriptor(digest, image.target.size, bounded_text(image.target.media_type))
    is_imported = any(each.key in _NAME_ANNOTATIONS for each in image.target.annotations)
    return Image(image.name, target, seconds(image.updated_at), seconds(image.created_at), is_imported)


def to_digests(refs: Iterable[str]) -> set[Digest]:
    """Return the digests with which these refs end."""
    texts = (each.rpartition("-")[2].rpartition("@")[2] for each in in_turns(refs))
    return set(filter(None, map(Digest.parse_or_none, texts)))


def seconds(at: Timestamp) -> float:
    return at.seconds + at.nanos / 1e9


def to_content(info: pb.Info) -> ContentInfo:
    """Convert a blob's record. Its labels contain the repositories it was pulled from, without the registry's port."""
    sources = _to_sources(frozenset((it.key, it.value) for it in info.labels if it.key.startswith(_SOURCE_LABEL)))
    labels = (_CONFIRMATION.fullmatch(f"{label.key}={label.value}") for label in info.labels)
    confirmations = {int(each[1], 16): float(each[2]) for each in labels if each}
    return ContentInfo(info.size, sources, seconds(info.created_at) or None, confirmations)


@lru_cache(maxsize=256)
def _to_sources(labels: frozenset[tuple[str, str]]) -> frozenset[tuple[str, str]]:
    """Convert the source labels. The blobs of an image share the result, since it may have many repositories."""
    sources = set()
    for name, repositories in labels:
        host = name.removeprefix(_SOURCE_LABEL)
        host = f"[{host}]" if ":" in host else host  # image names write IPv6 addresses in brackets, labels don't
        sources |= {(host, repository) for repository in repositories.split(",") if repository}
    return frozenset(sources)


def to_remote_snapshotter(used: pb.CriFilesystemsResponse, snapshotters: Sequence[pb.Plugin]) -> str | None:
    """Return the first remote snapshotter whose directory CRI uses. containerd 2 does not report its name."""
    directories = [Path(each.fs_id.value) for each in used.image_filesystems]
    for plugin in snapshotters:
        name = f"{SNAPSHOTTER}.{plugin.id}"
        root = Path(plugin.exports.get("root", "/"))
        if plugin.id not in _UNPACKERS and any(each.name == name or each == root for each in directories):
            return plugin.id
    return None


def to_links(info: pb.Info) -> Links:
    """Convert a manifest's record. Links of other clients count as those of containerd."""
    by_containerd = set[Digest]()
    by_mirror = set[Digest]()
    dropped = set[Digest]()
    for label in info.labels:
        name = label.key
        if (digest := Digest.parse_or_none(label.value)) is None:
            continue
        if name.startswith(_LINK_LABEL):
            (by_mirror if name.startswith(MIRROR_LINK_LABEL) else by_containerd).add(digest)
        elif name.startswith(DROPPED_LABEL):
            dropped.add(digest)
    return Links(frozenset(by_containerd), frozenset(by_mirror), to_content(info).sources, frozenset(dropped))


def is_workload(pod: pb.CriSandbox) -> bool:
    """The DaemonSet controller sets this label. The kubelet names another source than `api` for a static pod."""
    is_static = pod.annotations.get("kubernetes.io/config.source", b"api") != b"api"
    return not is_static and "pod-template-generation" not in pod.labels
