"""Creates images of any size from a seed, without keeping them in memory."""

import hashlib
import json
import random
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import ClassVar

MEBIBYTE = 1 << 20
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
_CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
#: A USTAR header can't hold a size of 8 GiB or more.
_USTAR_SIZE_LIMIT = 8 << 30


@dataclass(frozen=True)
class Layer:
    """An uncompressed tar with one file of `file_size` bytes.

    A tar has a header block, the file's bytes, zeros up to the end of their last block, and two blocks of zeros.
    """

    media_type: ClassVar[str] = "application/vnd.oci.image.layer.v1.tar"

    seed: str
    file_size: int

    def chunks(self) -> Iterator[bytes]:
        """Yield the bytes, which are the same each time."""
        entry = tarfile.TarInfo(f"data/{self.seed}")
        entry.size = self.file_size
        yield entry.tobuf(tarfile.USTAR_FORMAT if self.file_size < _USTAR_SIZE_LIMIT else tarfile.GNU_FORMAT)

        # Random bytes are slow to generate, so the file repeats one random MiB, which is more than gzip's window. Each
        # repetition starts with its offset, so that bytes from a wrong offset change the digest.
        random_bytes = memoryview(random.Random(self.seed).randbytes(min(MEBIBYTE, self.file_size)))
        for offset in range(0, self.file_size, MEBIBYTE):
            stamp = offset.to_bytes(8, "big")
            chunk = b"".join((stamp, random_bytes[len(stamp) :]))
            yield chunk[: self.file_size - offset]

        yield bytes(self._trailer_size)

    @cached_property
    def digest(self) -> str:
        hasher = hashlib.sha256()
        for chunk in self.chunks():
            hasher.update(chunk)
        return f"sha256:{hasher.hexdigest()}"

    @property
    def diff_id(self) -> str:
        """The digest of the unpacked bytes."""
        return self.digest

    @property
    def size(self) -> int:
        return tarfile.BLOCKSIZE + self.file_size + self._trailer_size

    @property
    def _trailer_size(self) -> int:
        padding = -self.file_size % tarfile.BLOCKSIZE
        return padding + 2 * tarfile.BLOCKSIZE


@dataclass(frozen=True)
class Document:
    """A manifest, an index or a config."""

    content: bytes

    def chunks(self) -> Iterator[bytes]:
        yield self.content

    @cached_property
    def digest(self) -> str:
        return f"sha256:{hashlib.sha256(self.content).hexdigest()}"

    @property
    def size(self) -> int:
        return len(self.content)


@dataclass(frozen=True, slots=True)
class StoredBlob:
    """Content in a file. The digest is its name."""

    path: Path

    @property
    def digest(self) -> str:
        return f"sha256:{self.path.name}"

    @property
    def size(self) -> int:
        return self.path.stat().st_size

    def chunks(self) -> Iterator[bytes]:
        with self.path.open("rb") as file:
            while chunk := file.read(MEBIBYTE):
                yield chunk


#: What can be pushed to a registry. Each has a `digest`, a `size` and `chunks`.
Content = Layer | Document | StoredBlob


@dataclass(frozen=True)
class Image:
    """An OCI image for one platform."""

    layers: tuple[Layer, ...]

    @classmethod
    def of(cls, seed: str, *layer_sizes: int) -> Image:
        """Return an image with a file of each size in a layer. Images with different seeds share no content."""
        return cls(tuple(Layer(f"{seed}-{number}", size) for number, size in enumerate(layer_sizes)))

    @cached_property
    def config(self) -> Document:
        rootfs = {"type": "layers", "diff_ids": [layer.diff_id for layer in self.layers]}
        return _document({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs})

    @cached_property
    def manifest(self) -> Document:
        return _document(
            {
                "schemaVersion": 2,
                "mediaType": MANIFEST_TYPE,
                "config": _descriptor(_CONFIG_TYPE, self.config),
                "layers": [_descriptor(layer.media_type, layer) for layer in self.layers],
            }
        )

    @property
    def digest(self) -> str:
        """The digest of the manifest."""
        return self.manifest.digest

    @property
    def digests(self) -> tuple[str, ...]:
        """The digests of the manifest, the config and the layers."""
        return (self.manifest.digest, self.config.digest, *(layer.digest for layer in self.layers))


def _document(value: dict[str, object]) -> Document:
    return Document(json.dumps(value, separators=(",", ":")).encode())


def _descriptor(media_type: str, content: Document | Layer) -> dict[str, object]:
    return {"mediaType": media_type, "digest": content.digest, "size": content.size}
