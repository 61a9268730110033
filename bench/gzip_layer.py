"""A layer like those of real images. Unpacking programs and source files is most of a pull from a fast source."""

import gzip
import hashlib
import io
import sys
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from itertools import count
from pathlib import Path
from typing import ClassVar

from lab.images import OCI_LAYER
from lab.nodes.image import Image, Layer

#: The sizes of an image's layers, relative to each other.
_RELATIVE_LAYER_SIZES = (15, 0.01, 3, 10, 0.01, 0.5, 20, 0.01, 6, 0.1, 5, 0.01)


@dataclass(frozen=True)
class GzipLayer(Layer):
    """The files of this Python environment, compressed to about `file_size` bytes, and a tiny file for the seed.

    gzip allows several streams in a row, so layers of one size share the first one, and are quick to make.
    """

    media_type: ClassVar[str] = OCI_LAYER

    def chunks(self) -> Iterator[bytes]:
        yield _compress_files(self.file_size)[0]
        yield gzip.compress(self._end_of_tar, mtime=0)

    @property
    def size(self) -> int:
        return sum(map(len, self.chunks()))

    @property
    def diff_id(self) -> str:
        hasher = _compress_files(self.file_size)[1].copy()
        hasher.update(self._end_of_tar)
        return f"sha256:{hasher.hexdigest()}"

    @property
    def _end_of_tar(self) -> bytes:
        return b"".join(Layer(self.seed, file_size=1).chunks())


def gzip_image(seed: str, megabytes: int) -> Image:
    """Return an image of 12 such layers, with this compressed size. Images with different seeds share no layer."""
    layer_sizes = [int(megabytes * 1e6 * share / sum(_RELATIVE_LAYER_SIZES)) for share in _RELATIVE_LAYER_SIZES]
    return Image(tuple(GzipLayer(f"{seed}-{number}", size) for number, size in enumerate(layer_sizes)))


@cache
def _compress_files(size: int) -> tuple[bytes, hashlib._Hash]:
    """Return the beginning of a tar in gzip, and the hash of its plain bytes. The files repeat in further folders."""
    files = [path for path in sorted(Path(sys.prefix, "lib").rglob("*")) if path.is_file()]
    compressed = io.BytesIO()
    hasher = hashlib.sha256()
    with gzip.GzipFile(fileobj=compressed, mode="wb", compresslevel=1, mtime=0) as plain:
        for number in count():
            if compressed.tell() >= size:
                break
            file = files[number % len(files)]
            content = file.read_bytes()[: max(size - compressed.tell(), 1 << 16)]
            entry = tarfile.TarInfo(f"{size}-{number // len(files)}/{file.relative_to(sys.prefix)}")
            entry.size = len(content)
            for piece in entry.tobuf(), content, bytes(-len(content) % tarfile.BLOCKSIZE):
                plain.write(piece)
                hasher.update(piece)
    return compressed.getvalue(), hasher
