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
from lab.kubernetes.registry import SYSTEM, SystemRegistry
from lab.nodes.upstream import LOGIN

_PORT = 8443
PRIVATE = f"{SYSTEM}:{_PORT}"


@dataclass
class PrivateRegistry:
    """Serves one image under every name, but only to clients with `LOGIN`. While `is_down`, these get a 500."""

    image: TestImage
    is_down: bool = False

    @contextmanager
    def serving(self, system: SystemRegistry) -> Iterator[None]:
        """Listen at `PRIVATE`, with the certificate of the system's registry, which the nodes trust."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(system.certificate, system.certificate.with_suffix(".key"))
        with system.namespace.entered():
            listener = socket.create_server((system.namespace.address, _PORT))
        server = WSGIServer(listener, self._respond, spawn=Pool(), log=None, ssl_context=context)
        server.start()
        try:
            yield
        finally:
            server.stop()

    def _respond(self, environ: Mapping[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        if environ.get("HTTP_AUTHORIZATION") != f"Basic {base64.b64encode(LOGIN.encode()).decode()}":
            start_response("401 Unauthorized", [("WWW-Authenticate", 'Basic realm="test"')])
            return []
        if self.is_down:
            start_response("500 Internal Server Error", [])
            return []
        blobs = {str(digest): blob for digest, blob in self.image.blobs.items()}
        blob = blobs.get(environ["PATH_INFO"].rpartition("/")[2], self.image.top)
        headers = [("Content-Type", blob.media_type), ("Docker-Content-Digest", str(blob.digest))]
        start_response("200 OK", [*headers, ("Content-Length", str(len(blob.content)))])
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [blob.content]
