"""The app of the registry port: Flask's routes, and two layers in front for the requests that must be fast."""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import gevent
import msgspec
import structlog
from flask import Flask, Response, request
from prometheus_flask_exporter import PrometheusMetrics
from werkzeug.datastructures import Headers
from werkzeug.exceptions import HTTPException, MethodNotAllowed

from app import __version__
from app.access.access import CONTENT_DIGEST, FORWARDED_BY, content_digest
from app.directory import DirectoryError
from app.net.address import client_address
from app.peers.messages import BadMessage, MessageHandler
from app.registry.content import ContentHandler
from app.registry.doctor import DOCTOR_PATH, LARGE
from app.registry.oci import API_VERSION, OciError, OciFault, OciResponse
from app.source import ResponseBody, WsgiApp
from app.telemetry.metrics import Metrics

_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
_STATUS_FAULTS = {404: OciFault.NO_ENDPOINT, 405: OciFault.READ_ONLY}
#: Paths for which `FastLayer` skips Flask, because Flask would pass them to the `ContentHandler` unchanged.
_BY_DIGEST = re.compile(r"/v2/[a-z0-9][a-z0-9/._-]*/(?:manifests|blobs)/[a-z0-9]+:[0-9a-f]+", re.ASCII)

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class FastLayer:
    """Handles GET and HEAD of content by digest, and leaves all other requests to `app`.

    Flask's routing, its request and response objects and its metrics cost twice as much as the rest of such a request.
    """

    content: ContentHandler
    app: WsgiApp

    def __call__(self, environ: dict[str, Any], start_response: Any) -> ResponseBody:
        method = environ["REQUEST_METHOD"]
        if method not in ("GET", "HEAD") or not _BY_DIGEST.fullmatch(environ["PATH_INFO"]):
            if method not in _METHODS:
                environ["REQUEST_METHOD"] = "OTHER"  # Flask's metrics have the method as a label
            return self.app(environ, start_response)
        response = self.content.respond(environ)
        start_response(response.status, response.headers)
        return response.body if method == "GET" else ()


@dataclass(frozen=True, slots=True)
class MessageLayer:
    """Responds to messages of other mirrors, and leaves all other requests to `app`.

    Messages are `POST /_rykte/v1/<service>/<name>`. Flask would slow them down.
    """

    #: By the path before `/<name>`: the function that responds, and the maximum size of its messages.
    services: Mapping[str, tuple[MessageHandler, int]]
    app: WsgiApp
    body_timeout_s: float = 10.0

    def __call__(self, environ: dict[str, Any], start_response: Any) -> ResponseBody:
        prefix, _, what = environ["PATH_INFO"].rpartition("/")
        service = self.services.get(prefix)
        # Only mirrors may send messages. `AccessLayer` removes this header from requests with containerd's credential.
        if service is None or environ["REQUEST_METHOD"] != "POST" or "HTTP_RYKTE_FORWARDED_BY" not in environ:
            return self.app(environ, start_response)
        answer, max_bytes = service
        try:
            body = self._read_body(environ, max_bytes)
            status, response = "200 OK", answer(what, body, str(client_address(environ["REMOTE_ADDR"])))
        except (BadMessage, DirectoryError) as error:
            log.info("message refused", path=environ["PATH_INFO"], client=environ["REMOTE_ADDR"], problem=str(error))
            status, response = "400 Bad Request", str(error).encode()
        headers = [("Content-Type", "application/octet-stream"), ("Content-Length", str(len(response)))]
        start_response(status, [*headers, (CONTENT_DIGEST, content_digest(response))])
        return (response,)

    def _read_body(self, environ: dict[str, Any], max_bytes: int) -> bytes:
        """Raises `BadMessage`."""
        length = environ.get("CONTENT_LENGTH", "")
        if not (length.isascii() and length.isdigit() and len(length) < 10 and int(length) <= max_bytes):
            raise BadMessage(f"a message has at most {max_bytes} bytes")
        with gevent.Timeout(self.body_timeout_s, BadMessage("the message did not arrive in time")):
            body: bytes = environ["wsgi.input"].read(int(length))
        if environ.get("HTTP_CONTENT_DIGEST") != content_digest(body):
            raise BadMessage("the body does not match its Content-Digest")
        return body


def create_app(content: ContentHandler, *, metrics: Metrics, node_name: str, diagnose: Callable[[], object]) -> Flask:
    """Create the Flask app. `diagnose` returns the doctor's report about this node."""
    app = Flask("rykte.registry", static_folder=None)
    app.url_map.strict_slashes = False
    app.url_map.merge_slashes = False
    # first, so that its hooks see every request
    PrometheusMetrics(app, path=None, registry=metrics.registry, group_by="endpoint")
    read: dict[str, Any] = {"methods": ["GET", "HEAD"], "provide_automatic_options": False}
    app.add_url_rule("/v2/", "version", lambda: _version(node_name), **read)
    app.add_url_rule("/v2/<path:_>", "content", lambda _: _flask(content.respond(request.environ)), **read)
    app.add_url_rule(DOCTOR_PATH, "doctor", lambda: _diagnose(diagnose), **read)
    app.register_error_handler(OciError, lambda error: _flask(error.response()))
    app.register_error_handler(HTTPException, _http_error)
    app.register_error_handler(Exception, _unexpected)
    return app


class _VerbatimResponse(Response):
    """Does not percent-encode `Location`, which has a sentence; see `hints.py`."""

    def get_wsgi_headers(self, environ: dict[str, Any]) -> Headers:
        return self.headers if self.location else super().get_wsgi_headers(environ)


def _flask(response: OciResponse) -> Response:
    body: Any = response.body  # Flask hands it to the server without touching it
    return _VerbatimResponse(body, status=response.status, headers=response.headers, direct_passthrough=True)


def _version(node_name: str) -> Response:
    node = [("Rykte-Node", node_name), ("Rykte-Version", __version__)]
    body = b"{}" + b" " * (64 * 1024 if LARGE in request.args else 0)
    return Response(body, headers=[API_VERSION, *node], content_type="application/json")


def _diagnose(diagnose: Callable[[], object]) -> Response:
    """Diagnose the node, including a test pull by its containerd. Raises `OciError` unless `rykte doctor` asks."""
    if FORWARDED_BY not in request.headers:
        raise OciError(OciFault.NO_ENDPOINT, "only `rykte doctor` may inspect this node")
    return Response(json.dumps(msgspec.to_builtins(diagnose())), content_type="application/json")


def _http_error(error: HTTPException) -> Response:
    """Respond to a request that Flask itself refuses."""
    fault = _STATUS_FAULTS.get(error.code or 500, OciFault.MALFORMED)
    allowed = sorted(error.valid_methods or ()) if isinstance(error, MethodNotAllowed) else ()
    headers = [("Allow", ", ".join(allowed))] if allowed else ()
    refused = OciError(fault, f"{request.method} {request.path[:100]}", headers)
    log.info("request refused", method=request.method, path=request.path[:300], problem=str(refused))
    return _flask(refused.response())


def _unexpected(error: Exception) -> Response:
    log.exception("request failed", method=request.method, path=request.path[:300], error=repr(error))
    return _flask(OciError(OciFault.INTERNAL).response())
