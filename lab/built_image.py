"""Builds Rykte's own container image with `image/build.sh`, and reads its files without a container engine.

The build writes a tar archive of an OCI layout: `index.json` names the manifest, and `blobs/` has the manifest, the
config and the layers, each under its digest.
"""

import io
import json
import os
import re
import subprocess
import tarfile
from compression import zstd
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab.nodes.command import run

ROOT = Path(__file__).parents[1]
#: The name that the image gets in its archive.
NAME = "registry.test/rykte:built"
_VERSIONS = dict(re.findall(r"^(\w+)=(.*)", (ROOT / "image/versions.sh").read_text(), re.MULTILINE))
#: The Debian release on which the image is built, such as `trixie`.
SUITE = _VERSIONS["suite"]
PYTHON_VERSION = _VERSIONS["python_version"]


@dataclass(frozen=True)
class BuiltImage:
    """An OCI image layout in a tar archive."""

    archive: Path

    @property
    def descriptor(self) -> Any:
        """The descriptor of the only image's manifest."""
        (descriptor,) = json.loads(self._read_from_archive("index.json"))["manifests"]
        return descriptor

    @property
    def manifest(self) -> Any:
        return self._read_json_blob(self.descriptor["digest"])

    @property
    def config(self) -> Any:
        return self._read_json_blob(self.manifest["config"]["digest"])

    def entries(self) -> dict[str, tarfile.TarInfo]:
        """All files, directories and links of the root file system, by path."""
        entries_by_path: dict[str, tarfile.TarInfo] = {}
        for layer in self._open_layers():
            entries_by_path |= {entry.name.removeprefix("./"): entry for entry in layer.getmembers()}
        return entries_by_path

    def content(self, path: str) -> bytes:
        """Return the content of a file in the root file system. Raises `KeyError`."""
        for layer in reversed(self._open_layers()):
            try:
                file = layer.extractfile(f"./{path}")
            except KeyError:
                continue
            if file is not None:
                return file.read()
        raise KeyError(path)

    def _open_layers(self) -> list[tarfile.TarFile]:
        return [open_layer(self._read_blob(layer["digest"])) for layer in self.manifest["layers"]]

    def _read_json_blob(self, digest: str) -> Any:
        return json.loads(self._read_blob(digest))

    def _read_blob(self, digest: str) -> bytes:
        return self._read_from_archive(f"blobs/{digest.replace(':', '/')}")

    def _read_from_archive(self, path: str) -> bytes:
        with tarfile.open(self.archive) as archive:
            file = archive.extractfile(f"./{path}")
            assert file is not None
            return file.read()


def open_layer(blob: bytes) -> tarfile.TarFile:
    """Open a layer of the image. It is unpacked at once, since each seek backwards in a zstd stream starts it again."""
    return tarfile.open(fileobj=io.BytesIO(zstd.decompress(blob)))


def build_image(
    directory: Path, architecture: str = "", cache: Path | None = None, *, source: Path = ROOT
) -> BuiltImage:
    """Build the image of the checkout `source` into an archive in `directory`. Raises `CalledProcessError`.

    `architecture` is Debian's name, such as `arm64`, and by default this machine's. The build keeps its layers in
    `cache` (default: that of `programs.py`), and so is fast if nothing has changed.
    """
    archive = directory / f"rykte{architecture}.tar"
    environment = {**os.environ, "OUTPUT": str(archive), "IMAGE": NAME}
    if cache is not None:
        environment["RYKTE_CACHE"] = str(cache)

    command = [str(source / "image/build.sh"), architecture or run("dpkg", "--print-architecture").strip()]
    subprocess.run(command, env=environment, check=True)
    return BuiltImage(archive)
