"""Builds the content of the simulated images: their indexes, manifests, configs and layers, each of which is a `Blob`.

The layers need real digests, since Rykte verifies them. To keep that cheap, a layer is all zeros except for a short
*tail*, which is its name. For example, the first layer of "app" may be 60 MB of zeros that end in "app 0 amd64". The
hash of the zeros is computed only once for all layers, and their files are sparse.
"""

import hashlib
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from lab.simulation.pulls.network import TAIL_BYTES, ZEROS
from lab.simulation.pulls.scenario import PLATFORMS, Image

# The media types.
_OCI = "application/vnd.oci.image."
INDEX = f"{_OCI}index.v1+json"
MANIFEST = f"{_OCI}manifest.v1+json"
_CONFIG = f"{_OCI}config.v1+json"
_LAYER = f"{_OCI}layer.v1.tar"

_MIB = 1 << 20
#: The states of SHA-256 after 0, 1, 2, … MiB of zeros.
_HASHES_OF_ZEROS = [hashlib.sha256()]


@dataclass(frozen=True)
class Blob:
    """Content that consists of zeros and then `tail`. So its file needs no space, and it still has its real digest."""

    media_type: str
    digest: str
    size: int
    tail: bytes
    #: The manifests of an index in the order of `PLATFORMS`, or the config and the layers of a manifest.
    children: Sequence[Blob] = ()

    @classmethod
    def of(cls, media_type: str, tail: bytes, size: int = 0, children: Sequence[Blob] = ()) -> Blob:
        """Return the blob that has zeros before `tail`, up to `size`. A JSON document is all tail."""
        assert len(tail) <= TAIL_BYTES, "the image has too many layers"
        size = max(size, len(tail))
        state = _hash_of_zeros(size - len(tail))
        state.update(tail)
        return cls(media_type, f"sha256:{state.hexdigest()}", size, tail, children)

    @property
    def zeros(self) -> int:
        """The number of bytes before the tail."""
        return self.size - len(self.tail)

    @property
    def path(self) -> str:
        """Its path below the repository. Only an index or a manifest has children."""
        return f"{'manifests' if self.children else 'blobs'}/{self.digest}"

    @property
    def ref(self) -> str:
        """The name that containerd gives to its download, such as "layer-sha256:…"."""
        kinds = {INDEX: "index", MANIFEST: "manifest", _CONFIG: "config"}
        return f"{kinds.get(self.media_type, 'layer')}-{self.digest}"

    @property
    def is_layer(self) -> bool:
        return self.ref.startswith("layer-")

    def descriptor(self) -> dict[str, object]:
        return {"mediaType": self.media_type, "digest": self.digest, "size": self.size}

    def walk(self) -> Iterator[Blob]:
        """Yield this blob, and all blobs that it lists directly or indirectly."""
        yield self
        for child in self.children:
            yield from child.walk()


def build_image(image: Image) -> Blob:
    """Return the blob that the image's name points to: its index, or else its only manifest."""
    if not image.has_index:
        return _build_manifest(image, image.platform)

    manifests = {platform: _build_manifest(image, platform) for platform in PLATFORMS}
    descriptors = [
        manifest.descriptor() | {"platform": {"os": "linux", "architecture": platform}}
        for platform, manifest in manifests.items()
    ]
    return _build_document(INDEX, children=list(manifests.values()), fields={"manifests": descriptors})


def _build_manifest(image: Image, platform: str) -> Blob:
    # The author gives each image its own digest, and a copy that of its original.
    settings = {"os": "linux", "architecture": platform, "author": image.original}
    if image.created:
        settings["created"] = image.created
    config = Blob.of(_CONFIG, tail=json.dumps(settings).encode())
    layers = [Blob.of(_LAYER, tail=f"{name} {platform}".encode(), size=size) for name, size in image.named_layers()]

    fields = {"config": config.descriptor(), "layers": [layer.descriptor() for layer in layers]}
    return _build_document(MANIFEST, children=[config, *layers], fields=fields)


def _build_document(media_type: str, *, children: Sequence[Blob], fields: dict[str, object]) -> Blob:
    """Return an index or a manifest, whose JSON has these `fields`."""
    text = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields})
    return Blob.of(media_type, tail=text.encode(), children=children)


def _hash_of_zeros(count: int) -> hashlib._Hash:
    """Return the state of SHA-256 after this many zeros. It starts from the cached state of the last whole MiB."""
    while len(_HASHES_OF_ZEROS) <= count // _MIB:
        _HASHES_OF_ZEROS.append(_HASHES_OF_ZEROS[-1].copy())
        _HASHES_OF_ZEROS[-1].update(ZEROS[:_MIB])
    state = _HASHES_OF_ZEROS[count // _MIB].copy()
    state.update(ZEROS[: count % _MIB])
    return state
