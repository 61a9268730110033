"""Builds the image with `make image` if the project has changed, and reads it without a container engine."""

import io
import json
import os
import re
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab.nodes.command import run

ROOT = Path(__file__).parents[1]
NAME = "registry.test/rykte:built"
#: The image's Debian release, and the version of its Python.
SUITE, PYTHON_VERSION = re.findall(r"^\w+=(.*)", (ROOT / "image/versions.sh").read_text(), re.MULTILINE)


@dataclass(frozen=True)
class BuiltImage:
    """An OCI image layout in a tar archive."""

    archive: Path

    @property
    def descriptor(self) -> Any:
        """The descriptor of the only image's manifest."""
        (found,) = self._json("index.json")["manifests"]
        return found

    @property
    def manifest(self) -> Any:
        return self._blob_json(self.descriptor["digest"])

    @property
    def config(self) -> Any:
        return self._blob_json(self.manifest["config"]["digest"])

    def entries(self) -> dict[str, tarfile.TarInfo]:
        """All files, directories and links of the root file system, by path."""
        found = {}
        for layer in self._layers():
            found |= {entry.name.removeprefix("./"): entry for entry in layer.getmembers()}
        return found

    def content(self, path: str) -> bytes:
        """Return the content of a file in the root file system. Raises `KeyError`."""
        for layer in reversed(self._layers()):
            try:
                file = layer.extractfile(f"./{path}")
            except KeyError:
                continue
            if file is not None:
                return file.read()
        raise KeyError(path)

    def _layers(self) -> list[tarfile.TarFile]:
        return [open_layer(self._blob(each["digest"])) for each in self.manifest["layers"]]

    def _json(self, path: str) -> Any:
        return json.loads(self._read(path))

    def _blob_json(self, digest: str) -> Any:
        return json.loads(self._blob(digest))

    def _blob(self, digest: str) -> bytes:
        return self._read(f"blobs/{digest.replace(':', '/')}")

    def _read(self, path: str) -> bytes:
        with tarfile.open(self.archive) as archive:
            file = archive.extractfile(f"./{path}")
            assert file is not None
            return file.read()


def open_layer(blob: bytes) -> tarfile.TarFile:
    """Open a layer of the image. Python reads zstd only from 3.14 on."""
    return tarfile.open(fileobj=io.BytesIO(subprocess.check_output(["unzstd"], input=blob)))


def build_image(directory: Path, architecture: str = "", cache: Path | None = None) -> BuiltImage:
    """Run the build, which is fast if nothing has changed. Raises `CalledProcessError`."""
    archive = directory / f"rykte{architecture}.tar"
    more = {} if cache is None else {"RYKTE_CACHE": str(cache)}
    words = [str(ROOT / "image/build.sh"), architecture or run("dpkg", "--print-architecture").strip()]
    subprocess.run(words, env={**os.environ, "OUTPUT": str(archive), "IMAGE": NAME, **more}, check=True)
    return BuiltImage(archive)
