"""A small registry client: pulls an image by tag from one registry, like containerd, and checks every digest."""

import hashlib
import io
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Literal

import requests

from app.oci.media_types import MANIFEST_TYPES

_ACCEPTED_MANIFESTS = ", ".join(sorted(MANIFEST_TYPES))
_TIMEOUT_S = 30
_CHUNK_BYTES = 256 * 1024


class PullFailed(Exception):
    """The registry did not deliver the image, or sent wrong bytes. The text names the content and the reason."""


@dataclass(frozen=True, slots=True)
class Pulled:
    """A downloaded manifest or blob, whose digest has been checked."""

    digest: str
    media_type: str
    size: int
    seconds: float


def pull(
    registry: str,
    name: str,
    keep: Callable[[str, bytes], None] = lambda _digest, _content: None,
    *,
    token: str = "",
    progress: Callable[[str, int], None] = lambda _digest, _received: None,
    at_once: int = 1,
) -> list[Pulled]:
    """Pull `host/repository:tag` from the mirror at the URL `registry`. Call `keep(digest, content)` for each content.

    `token` is the `Authorization` header for a mirror that needs credentials. `progress(digest, received_bytes)` is
    called while bytes arrive, and may delay the download. `at_once` layers are downloaded in parallel. Raises
    `PullFailed`.
    """
    upstream_host, _, repository_and_tag = name.partition("/")
    repository, _, tag = repository_and_tag.rpartition(":")
    repository_url = f"{registry}/v2/{repository}"
    query = {"ns": upstream_host}  # tells a mirror which registry the image is from
    session = requests.Session()
    if token:
        session.headers["Authorization"] = token
    head = session.head(
        f"{repository_url}/manifests/{tag}", params=query, headers={"Accept": _ACCEPTED_MANIFESTS}, timeout=_TIMEOUT_S
    )
    if head.status_code != 200 or "Docker-Content-Digest" not in head.headers:
        raise PullFailed(f"{name}: HEAD of the tag at {registry} gave {head.status_code}")

    pulled: list[Pulled] = []

    def fetch(kind: Literal["manifests", "blobs"], digest: str) -> bytes:
        started_at = time.monotonic()
        accept = {"Accept": f"{_ACCEPTED_MANIFESTS}, */*"}
        response = session.get(
            f"{repository_url}/{kind}/{digest}", params=query, headers=accept, timeout=_TIMEOUT_S, stream=True
        )
        if response.status_code != 200:
            raise PullFailed(f"{digest}: GET at {registry} gave {response.status_code}: {response.text[:200]}")

        body = io.BytesIO()
        try:
            for chunk in response.iter_content(_CHUNK_BYTES):
                body.write(chunk)
                progress(digest, body.tell())
        except requests.RequestException as error:
            raise PullFailed(f"{digest}: the body from {registry} broke off: {error}") from error

        content = body.getvalue()
        actual_digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        if actual_digest != digest:
            raise PullFailed(f"{digest}: the bytes from {registry} hash to {actual_digest}")

        keep(digest, content)
        media_type = response.headers.get("Content-Type", "")
        pulled.append(Pulled(digest, media_type, len(content), time.monotonic() - started_at))
        return content

    manifest: dict[str, Any] = json.loads(fetch("manifests", head.headers["Docker-Content-Digest"]))
    is_index = "manifests" in manifest
    if is_index:  # it lists a manifest for each platform, and we take the first
        manifest = json.loads(fetch("manifests", manifest["manifests"][0]["digest"]))
    fetch("blobs", manifest["config"]["digest"])

    def fetch_layer(layer: dict[str, Any]) -> None:
        fetch("blobs", layer["digest"])  # the content is not returned, or the pool would keep all layers in memory

    with ThreadPoolExecutor(at_once) as pool:
        list(pool.map(fetch_layer, manifest["layers"]))  # reading the results raises the errors of the threads
    return pulled
