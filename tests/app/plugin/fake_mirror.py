"""A fake registry port with one image."""

import json
import platform
import time
from collections.abc import Callable, Iterable
from typing import Any

from gevent.pywsgi import WSGIServer

from app.access.access import Access
from app.access.layer import AccessLayer
from app.oci.key import Digest
from app.oci.media_types import OCI_INDEX, OCI_MANIFEST
from app.telemetry.metrics import Metrics

CONFIG, LAYER = b'{"architecture": "any"}', b"layer" * 100_000
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())


def descriptor(content: bytes, **more: Any) -> dict[str, Any]:
    return {"digest": str(Digest.of(content)), "size": len(content), **more}


MANIFEST = json.dumps({"mediaType": OCI_MANIFEST, "config": descriptor(CONFIG), "layers": [descriptor(LAYER)]}).encode()
INDEX = json.dumps(
    {
        "mediaType": OCI_INDEX,
        "manifests": [
            descriptor(b"other", platform={"os": "linux", "architecture": "riscv64"}),
            descriptor(MANIFEST, platform={"os": "linux", "architecture": ARCHITECTURE}),
        ],
    }
).encode()


class Registry:
    """Responds with the entry of `content` for the last part of the path. `asked` has path and query of each request.

    References in `for_mirrors` are served only to other mirrors. Bodies for those in `cut_off` lack their last byte.
    """

    def __init__(self) -> None:
        self.content = {str(Digest.of(each)): each for each in (CONFIG, LAYER, MANIFEST, INDEX)} | {"1": INDEX}
        self.for_mirrors: set[str] = set()
        self.cut_off: set[str] = set()
        self.refusal = b""  # the body of responses with 404
        self.asked: list[tuple[str, str]] = []
        self.agents: set[str] = set()
        self.gate: AccessLayer | None = None
        self._server = WSGIServer(("127.0.0.1", 0), self._answer, log=None)
        self._server.start()
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def stop(self) -> None:
        self._server.stop()

    def _answer(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        self.asked.append((environ["PATH_INFO"], environ["QUERY_STRING"]))
        self.agents.add(environ["HTTP_USER_AGENT"])
        if self.gate is not None:
            return self.gate(environ, start)
        return self._serve(environ, start)

    def close(self, key: bytes) -> None:
        """From now on, serve only clients with this key."""
        access = Access([key], time.time)
        self.gate = AccessLayer(access, self._serve, Metrics(), float, lambda: self.url[7:], "node", is_open=False)

    def _serve(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        reference = environ["PATH_INFO"].rpartition("/")[2]
        body = self.content.get(reference)
        if body is None or (reference in self.for_mirrors and "HTTP_RYKTE_FORWARDED_BY" not in environ):
            start("404 Not Found", [("Content-Length", str(len(self.refusal)))])
            return [self.refusal]
        length, digest = str(len(body)), str(Digest.of(body))
        start("200 OK", [("Content-Length", length), ("Docker-Content-Digest", digest), ("Connection", "close")])
        return [body[:-1] if reference in self.cut_off else body]
