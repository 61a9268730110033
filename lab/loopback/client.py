"""A small registry client: pulls an image by tag from one registry, like containerd, and checks every digest."""

import hashlib
import io
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import requests

from app.oci.media_types import MANIFEST_TYPES

_MANIFESTS = ", ".join(sorted(MANIFEST_TYPES))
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

    `token` is the `Authorization` header for a closed mirror. `progress(digest, received)` is called while bytes
    arrive, and may delay the download. `at_once` layers are downloaded in parallel. Raises `PullFailed`.
    """
    host, _, rest = name.partition("/")
    repository, _, tag = rest.rpartition(":")
    session = requests.Session()
    if token:
        session.headers["Authorization"] = token
    base = f"{registry}/v2/{repository}"
    query = {"ns": host}
    head = session.head(f"{base}/manifests/{tag}", params=query, headers={"Accept": _MANIFESTS}, timeout=_TIMEOUT_S)
    if head.status_code != 200 or "Docker-Content-Digest" not in head.headers:
        raise PullFailed(f"{name}: HEAD of the tag at {registry} gave {head.status_code}")
    pulled: list[Pulled] = []

    def fetch(kind: str, digest: str) -> bytes:
        begun = time.monotonic()
        accept = {"Accept": f"{_MANIFESTS}, */*"}
        answer = session.get(f"{base}/{kind}/{digest}", params=query, headers=accept, timeout=_TIMEOUT_S, stream=True)
        if answer.status_code != 200:
            raise PullFailed(f"{digest}: GET at {registry} gave {answer.status_code}: {answer.text[:200]}")
        body = io.BytesIO()
        try:
            for chunk in answer.iter_content(_CHUNK_BYTES):
                body.write(chunk)
                progress(digest, body.tell())
        except requests.RequestException as error:
            raise PullFailed(f"{digest}: the body from {registry} broke off: {error}") from error
        content = body.getvalue()
        got = f"sha256:{hashlib.sha256(content).hexdigest()}"
        if got != digest:
            raise PullFailed(f"{digest}: the bytes from {registry} hash to {got}")
        keep(digest, content)
        kind_of = answer.headers.get("Content-Type", "")
        pulled.append(Pulled(digest, kind_of, len(content), time.monotonic() - begun))
        return content

    manifest: dict[str, Any] = json.loads(fetch("manifests", head.headers["Docker-Content-Digest"]))
    if "manifests" in manifest:
        manifest = json.loads(fetch("manifests", manifest["manifests"][0]["digest"]))
    fetch("blobs", manifest["config"]["digest"])
    with ThreadPoolExecutor(at_once) as pool:
        list(pool.map(lambda layer: len(fetch("blobs", layer["digest"])), manifest["layers"]))
    return pulled
