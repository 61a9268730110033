"""A fake of the port at which a mirror serves images, for the tests of `rykte explain --measure`.

It has one image, whose index names two platforms. Only the parts for this machine's platform exist.
"""

import json
import platform
import time
from collections.abc import Callable, Iterable
from typing import Any

from app.access.access import Access
from app.access.layer import AccessLayer
from app.oci.key import Digest
from app.oci.media_types import OCI_INDEX, OCI_MANIFEST
from app.server.listener import Listener
from app.telemetry.metrics import Metrics
from tests.app.server.parser_config import parser_config

CONFIG = b'{"architecture": "any"}'
LAYER = b"layer" * 100_000
OWN_ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())


def _describe_blob(content: bytes, **fields: Any) -> dict[str, Any]:
    return {"digest": str(Digest.of(content)), "size": len(content), **fields}


MANIFEST = json.dumps(
    {"mediaType": OCI_MANIFEST, "config": _describe_blob(CONFIG), "layers": [_describe_blob(LAYER)]}
).encode()
INDEX = json.dumps(
    {
        "mediaType": OCI_INDEX,
        "manifests": [
            _describe_blob(b"other", platform={"os": "linux", "architecture": "riscv64"}),
            _describe_blob(MANIFEST, platform={"os": "linux", "architecture": OWN_ARCHITECTURE}),
        ],
    }
).encode()


INDEX_DIGEST = str(Digest.of(INDEX))
MANIFEST_DIGEST = str(Digest.of(MANIFEST))
CONFIG_DIGEST = str(Digest.of(CONFIG))
LAYER_DIGEST = str(Digest.of(LAYER))


class FakeRegistryPort:
    """Serves the image under any name. A *reference* is the last part of a request's path: a tag or a digest."""

    def __init__(self) -> None:
        #: The body for each reference.
        self.content = {
            "1": INDEX,
            INDEX_DIGEST: INDEX,
            MANIFEST_DIGEST: MANIFEST,
            CONFIG_DIGEST: CONFIG,
            LAYER_DIGEST: LAYER,
        }
        #: References that are served to other mirrors, but not to containerd. A real mirror treats most tags so.
        self.only_for_peers: set[str] = set()
        #: References whose response ends one byte early.
        self.truncated: set[str] = set()
        self.not_found_body = b""

        #: The path and the query of each request so far.
        self.requests: list[tuple[str, str]] = []
        self.user_agents: set[str] = set()
        self.schemes: set[str] = set()

        self._app: Callable[..., Iterable[bytes]] = self._serve_content
        self._server = Listener(
            ("127.0.0.1", 0),
            self._handle_request,
            parser_config(),
            max_connections=16,
            would_admit=lambda _head, _environ: True,
            record_refusal=lambda _reason, _client: None,
            serves_one_request=True,
        )
        self._server.open()
        self.port = self._server.address[1]
        self.url = f"http://127.0.0.1:{self.port}"

    def stop(self) -> None:
        self._server.close()

    def require_key(self, key: bytes) -> None:
        """Put the real access check in front, so that only clients with this key are served."""
        access = Access([key], time.time)
        own_address = f"127.0.0.1:{self.port}"
        self._app = layer = AccessLayer(
            access, self._serve_content, Metrics(), lambda: 0.0, lambda: own_address, "node", is_open=False
        )
        self._server.admit_hello = layer.admit_hello

    def _handle_request(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        self.requests.append((environ["PATH_INFO"], environ["QUERY_STRING"]))
        self.user_agents.add(environ["HTTP_USER_AGENT"])
        self.schemes.add(environ["wsgi.url_scheme"])
        return self._app(environ, start_response)

    def _serve_content(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        reference = environ["PATH_INFO"].rpartition("/")[2]
        is_from_peer = "HTTP_RYKTE_FORWARDED_BY" in environ
        is_hidden = reference in self.only_for_peers and not is_from_peer
        if reference not in self.content or is_hidden:
            start_response("404 Not Found", [("Content-Length", str(len(self.not_found_body)))])
            return [self.not_found_body]

        body = self.content[reference]
        start_response("200 OK", [("Content-Length", str(len(body))), ("Docker-Content-Digest", str(Digest.of(body)))])
        return [body[:-1] if reference in self.truncated else body]
