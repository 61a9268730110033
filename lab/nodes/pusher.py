"""Pushes images to a registry of the lab, with the requests of the OCI distribution specification.

A registry accepts a manifest only if it has all that the manifest refers to, so an image is pushed from the bottom up:
layers and config, then the manifest, then the index, if there is one.
"""

import json
from collections.abc import Iterable
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from lab.nodes.http import ask
from lab.nodes.image import MANIFEST_TYPE, Content, Image, StoredBlob
from lab.nodes.network import Namespace


class Pusher:
    """Pushes to one repository of the registry at `port` in `namespace`. A refusal raises `RuntimeError`."""

    def __init__(self, namespace: Namespace, port: int, repository: str) -> None:
        self._namespace = namespace
        self._port = port
        self._repository = repository

    def push_image(self, image: Image, tags: Iterable[str]) -> None:
        for layer in image.layers:
            self._push_blob(layer)
        self._push_blob(image.config)
        for tag in tags:
            self._push_manifest(image.manifest, MANIFEST_TYPE, reference=tag)

    def push_layout(self, layout: Path, tag: str) -> str:
        """Push the first image of an OCI layout with all its platforms, and return its digest."""
        descriptor = json.loads((layout / "index.json").read_text())["manifests"][0]
        self._push_tree(layout, descriptor, reference=tag)
        return str(descriptor["digest"])

    def _push_tree(self, layout: Path, descriptor: dict[str, Any], reference: str) -> None:
        """Push a manifest or index of the layout, after everything that it refers to."""
        manifest = _stored_blob(layout, descriptor)
        document = json.loads(manifest.path.read_text())
        for child in document.get("manifests", ()):
            self._push_tree(layout, child, reference=child["digest"])
        if "layers" in document:
            for blob in (document["config"], *document["layers"]):
                self._push_blob(_stored_blob(layout, blob))
        self._push_manifest(manifest, descriptor["mediaType"], reference)

    def _push_manifest(self, manifest: Content, media_type: str, reference: str) -> None:
        self._put(f"/v2/{self._repository}/manifests/{reference}", manifest, media_type)

    def _push_blob(self, blob: Content) -> None:
        """Ask the registry for an upload's address, and send the whole blob there."""
        answer = ask(self._namespace, self._port, "POST", f"/v2/{self._repository}/blobs/uploads/")
        if answer.status != HTTPStatus.ACCEPTED:
            raise RuntimeError(f"upload to {self._repository} refused: {answer.status} {answer.body!r}")
        location = urlsplit(answer.headers["Location"])
        query = f"{location.query}&digest={blob.digest}".lstrip("&")
        self._put(f"{location.path}?{query}", blob, "application/octet-stream")

    def _put(self, path: str, content: Content, media_type: str) -> None:
        headers = {"Content-Type": media_type, "Content-Length": str(content.size)}
        answer = ask(self._namespace, self._port, "PUT", path, headers=headers, body=content.chunks(), timeout_s=120)
        if answer.status != HTTPStatus.CREATED:
            raise RuntimeError(f"PUT {path} refused: {answer.status} {answer.body!r}")


def _stored_blob(layout: Path, descriptor: dict[str, Any]) -> StoredBlob:
    return StoredBlob(layout / "blobs" / descriptor["digest"].replace(":", "/"))
