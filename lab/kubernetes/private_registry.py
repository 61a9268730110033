"""A registry with TLS and a login, which can fail behind that login."""

import base64
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from gevent.pool import Pool
from gevent.pywsgi import WSGIServer

from lab.images import TestImage
from lab.kubernetes.registry import SYSTEM_REGISTRY, SystemRegistry
from lab.nodes.upstream import LOGIN
from lab.tls_options import tls_options

_PORT = 8443
PRIVATE_REGISTRY = f"{SYSTEM_REGISTRY}:{_PORT}"
_RIGHT_AUTHORIZATION = f"Basic {base64.b64encode(LOGIN.encode()).decode()}"


@dataclass
class PrivateRegistry:
    """Serves one image under every name, but only to clients with `LOGIN`. While `is_down`, these get a 500."""

    image: TestImage
    is_down: bool = False

    @contextmanager
    def serving(self, system: SystemRegistry) -> Iterator[None]:
        """Listen at `PRIVATE_REGISTRY`: on the host of the system's registry, whose certificate the nodes trust."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(system.certificate, system.key)
        with system.namespace.entered():
            listener = socket.create_server((system.namespace.address, _PORT))

        server = WSGIServer(listener, self._respond, spawn=Pool(), log=None, **tls_options(context))
        server.start()
        try:
            yield
        finally:
            server.stop()

    def _respond(self, environ: Mapping[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        if environ.get("HTTP_AUTHORIZATION") != _RIGHT_AUTHORIZATION:
            start_response("401 Unauthorized", [("WWW-Authenticate", 'Basic realm="test"')])
            return []
        if self.is_down:
            start_response("500 Internal Server Error", [])
            return []

        # The path ends with a digest or a tag. Each tag leads to the image's manifest.
        reference = environ["PATH_INFO"].rpartition("/")[2]
        blobs_by_digest = {str(digest): blob for digest, blob in self.image.blobs.items()}
        blob = blobs_by_digest.get(reference, self.image.top)

        headers = [
            ("Content-Type", blob.media_type),
            ("Docker-Content-Digest", str(blob.digest)),
            ("Content-Length", str(len(blob.content))),
        ]
        start_response("200 OK", headers)
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [blob.content]
