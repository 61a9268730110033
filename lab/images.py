"""Builds images for tests in memory: blobs, manifests and indexes. Can write them as an OCI layout.

Nothing is random: the same arguments give the same digests.
"""

import gzip
import io
import json
import tarfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from types import MappingProxyType
from typing import Any

from app.content.values import Descriptor
from app.content.walk import ReadManifest, to_manifest
from app.oci.key import Digest
from app.oci.media_types import OCI_INDEX, OCI_MANIFEST

OCI_CONFIG = "application/vnd.oci.image.config.v1+json"
OCI_LAYER = "application/vnd.oci.image.layer.v1.tar+gzip"
REF_NAME = "org.opencontainers.image.ref.name"
_GZIP_MAGIC = b"\x1f\x8b"


@dataclass(frozen=True)
class TestBlob:
    """Some content with its media type."""

    __test__ = False  # pytest must not collect it as a test class

    content: bytes
    media_type: str

    @cached_property
    def digest(self) -> Digest:
        return Digest.of(self.content)

    @property
    def descriptor(self) -> Descriptor:
        return Descriptor(self.digest, len(self.content), self.media_type)

    def as_json(self, **extra_fields: Any) -> dict[str, Any]:
        """Return the blob's descriptor for a manifest."""
        return as_json(self.descriptor, **extra_fields)


@dataclass(frozen=True)
class TestImage:
    """An image. `top` is the content that its name refers to: a manifest, or an index for several platforms."""

    __test__ = False

    top: TestBlob
    manifests: tuple[TestBlob, ...]
    configs: tuple[TestBlob, ...]
    layers: tuple[TestBlob, ...]
    #: All of the above, by digest.
    blobs: Mapping[Digest, TestBlob] = field(repr=False)

    @property
    def manifest(self) -> TestBlob:
        """The manifest of the first platform."""
        return self.manifests[0]

    @property
    def config(self) -> TestBlob:
        return self.configs[0]

    @property
    def target(self) -> Descriptor:
        """The descriptor of `top`, which containerd calls the target of the image's name."""
        return self.top.descriptor

    @property
    def digest(self) -> Digest:
        return self.top.digest


def tar_layer(files: Mapping[str, bytes]) -> bytes:
    """Return a gzipped tar of these files, which containerd can unpack."""
    return gzip.compress(_tar(files), compresslevel=1, mtime=0)


def build_image(
    layers: Iterable[bytes] = (b"layer",),
    platform: str = "linux/amd64",
    config: Mapping[str, Any] = MappingProxyType({}),
    created: object = None,
) -> TestImage:
    """Build an image with one manifest and these layers. `tar_layer` makes layers that can be unpacked.

    `config` is the part of the image's config that says how to run it, and `created` its date, if it has one.
    """
    layer_blobs = tuple(TestBlob(layer, OCI_LAYER) for layer in layers)
    unpacked_digests = [str(Digest.of(_gunzip_if_compressed(layer.content))) for layer in layer_blobs]

    os_name, _, architecture = platform.partition("/")
    config_document: dict[str, object] = {
        "architecture": architecture,
        "os": os_name,
        "config": dict(config),
        "rootfs": {"type": "layers", "diff_ids": unpacked_digests},
    }
    if created is not None:
        config_document["created"] = created
    config_blob = TestBlob(_encode_json(config_document), OCI_CONFIG)

    manifest = build_manifest(config_blob, layer_blobs)
    return TestImage(
        top=manifest,
        manifests=(manifest,),
        configs=(config_blob,),
        layers=layer_blobs,
        blobs=_by_digest(manifest, config_blob, *layer_blobs),
    )


def build_manifest(config: TestBlob, layers: Iterable[TestBlob], **extra_fields: Any) -> TestBlob:
    """Return a manifest. `extra_fields` sets or replaces fields; None removes one (`mediaType=None`)."""
    document = {
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": config.as_json(),
        "layers": [layer.as_json() for layer in layers],
        **extra_fields,
    }
    return TestBlob(_encode_json({name: value for name, value in document.items() if value is not None}), OCI_MANIFEST)


def build_index(images: Mapping[str, TestImage]) -> TestImage:
    """Build an image for several platforms (`os/architecture`)."""
    manifests = []
    for platform, image in images.items():
        os_name, _, architecture = platform.partition("/")
        manifests.append(image.top.as_json(platform={"os": os_name, "architecture": architecture}))
    index = TestBlob(_encode_json({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": manifests}), OCI_INDEX)
    blobs = {digest: blob for image in images.values() for digest, blob in image.blobs.items()}
    return TestImage(
        top=index,
        manifests=tuple(manifest for image in images.values() for manifest in image.manifests),
        configs=tuple(config for image in images.values() for config in image.configs),
        layers=tuple(layer for image in images.values() for layer in image.layers),
        blobs={index.digest: index, **blobs},
    )


def as_json(descriptor: Descriptor, **extra_fields: Any) -> dict[str, Any]:
    """Return the descriptor as it is in a manifest or index, with the `extra_fields` added."""
    return {
        "mediaType": descriptor.media_type,
        "digest": str(descriptor.digest),
        "size": descriptor.size,
        **extra_fields,
    }


def write_layout(directory: Path, images: Mapping[str, TestImage]) -> None:
    """Write an OCI layout with these images. Each name is the `ref.name` of its entry. No blob is deleted."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    for image in images.values():
        for blob in image.blobs.values():
            write_blob(directory, blob.content)
    write_index(directory, {name: image.target for name, image in images.items()})


def write_blob(directory: Path, content: bytes, algorithm: str = "sha256") -> Digest:
    """Write content into `blobs/` and rename it into place, like containerd and skopeo."""
    digest = Digest.of(content, algorithm)
    path = directory / "blobs" / algorithm / digest.hex
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, content)
    return digest


def write_index(directory: Path, names: Mapping[str, Descriptor]) -> None:
    """Replace `index.json` by one with these names. Their content may be missing."""
    entries = [as_json(target, annotations={REF_NAME: name}) for name, target in names.items()]
    replace_file(directory / "index.json", _encode_json({"schemaVersion": 2, "manifests": entries}))


def replace_file(path: Path, content: bytes) -> None:
    """Replace a file atomically."""
    draft = path.with_name(f".{path.name}.new")
    draft.write_bytes(content)
    draft.replace(path)


def build_archive(images: Mapping[str, TestImage]) -> bytes:
    """Return a tar archive of an OCI layout with these images, for `ctr images import`."""
    files = {"oci-layout": b'{"imageLayoutVersion": "1.0.0"}'}
    for image in images.values():
        files |= {f"blobs/sha256/{digest.hex}": blob.content for digest, blob in image.blobs.items()}
    entries = [
        image.top.as_json(annotations={"io.containerd.image.name": name, REF_NAME: name})
        for name, image in images.items()
    ]
    files["index.json"] = _encode_json({"schemaVersion": 2, "manifests": entries})
    return _tar(files)


def manifest_reader(contents: Mapping[Digest, bytes]) -> ReadManifest:
    """Return a function that reads manifests from these blobs."""
    return lambda digest: to_manifest(contents[digest]) if digest in contents else None


def _tar(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def _gunzip_if_compressed(layer: bytes) -> bytes:
    return gzip.decompress(layer) if layer.startswith(_GZIP_MAGIC) else layer


def _by_digest(*blobs: TestBlob) -> dict[Digest, TestBlob]:
    return {blob.digest: blob for blob in blobs}


def _encode_json(document: Mapping[str, Any]) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()
