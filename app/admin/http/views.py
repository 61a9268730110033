"""The WSGI app of the metrics port: metrics, health checks, the JSON API and the web UI. It serves no content.

Every pod can usually reach this port. So the text of `/metrics` is cached for a second, and many requests cost little.
The JSON API, which names images, and the web UI refuse clients whose address or headers show another machine.
"""

import time
from collections.abc import Callable
from functools import lru_cache, partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import structlog
from flask import Flask, Response, request, send_from_directory
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder
from werkzeug.exceptions import HTTPException

from app.admin.documents import LEFT_OUT, Document, Failure, to_json
from app.admin.http import openapi
from app.admin.http.api import OPERATIONS, Api, Refusal, types_of
from app.admin.reporting.bounds import fit_response
from app.net.address import client_address

_OPEN_METRICS = "application/openmetrics-text"
_WEB_UI = Path(__file__).with_name("web_ui")
_FOR_ALL = ("/metrics", "/livez", "/readyz")
#: Istio's sidecar connects from this address.
_ISTIO = ip_address("127.0.0.6")
#: The sidecars of Istio and Linkerd add these to the requests of other members of their mesh.
_PROXY_HEADERS = ("X-Forwarded-Client-Cert", "L5d-Client-Id")
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self';"
        " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}

_LOCAL_ONLY = (
    "the JSON API and the web UI serve only clients on the node itself: run the command there, or use"
    " `kubectl rykte`, kubectl port-forward or ssh -L"
)
_NO_DOMAIN = "the JSON API and the web UI are not served under a domain name: write the node's address, or localhost"
_NO_OTHER_SITE = "other sites may not use the JSON API: type its address into the browser"

log = structlog.get_logger()


def create_admin(
    *,
    registry: CollectorRegistry,
    alive: Callable[[], str | None],
    ready: Callable[[], str | None],
    api: Api,
    clock: Callable[[], float] = time.monotonic,
) -> Flask:
    """Create the Flask app. `alive` and `ready` return what is wrong, or None."""
    app = Flask("rykte.admin", static_folder=None)
    add = partial(app.add_url_rule, methods=["GET", "HEAD"], provide_automatic_options=False)
    add("/metrics", "metrics", _metrics_view(registry, clock))
    add("/livez", "livez", lambda: _verdict(alive()))
    add("/readyz", "readyz", lambda: _verdict(ready()))
    add("/", "index", partial(_file, "index.html"))
    add("/static/<path:name>", "web_ui", _file)
    add("/api/v1/openapi.json", "openapi", lambda: _json(openapi.document()))
    for path, operation in OPERATIONS.items():
        add(f"/api/v1/{path}".replace("{", "<").replace("}", ">"), path, partial(_call, api, operation))
    app.before_request(_refuse_foreign_requests)
    app.after_request(_protect)
    app.register_error_handler(Refusal, lambda error: _failure(error.status, str(error)))
    app.register_error_handler(HTTPException, _http_error)
    app.register_error_handler(Exception, _unexpected)
    return app


def _call(api: Api, operation: Callable[[Api, Any], Document], **in_path: str) -> Response:
    kind, _ = types_of(operation)
    given = {name: values[0] if len(values) == 1 else values for name, values in request.args.lists()}
    try:
        parameters = msgspec.convert({**given, **in_path}, kind, strict=False)
    except msgspec.ValidationError as error:
        raise Refusal(400, f"{error!s:.200}: /api/v1/openapi.json describes the parameters") from error
    document, left_out = fit_response(operation(api, parameters))
    response = _json(document)
    if left_out:
        response.headers[LEFT_OUT] = str(left_out)
    return response


def _file(name: str) -> Response:
    response = send_from_directory(_WEB_UI, name, conditional=False)
    response.direct_passthrough = False
    response.make_sequence()  # read the file now: our server streams only blobs
    response.close()  # closes the file, and keeps the bytes
    return response


def _protect(response: Response) -> Response:
    response.headers.update(_HEADERS)
    return response


def _metrics_view(registry: CollectorRegistry, clock: Callable[[], float]) -> Callable[[], Response]:
    """Return the view of the metrics: as OpenMetrics if the client accepts that in any version, else as plain text."""

    @lru_cache(maxsize=2)
    def render(is_open: bool, _second: int) -> tuple[bytes, str]:
        """Return the text and its content type. The cache limits this to one call per second and format."""
        encode, content_type = choose_encoder(_OPEN_METRICS if is_open else "")
        return encode(registry), content_type

    def view() -> Response:
        text, content_type = render(_OPEN_METRICS in request.headers.get("Accept", ""), int(clock()))
        return Response(text, content_type=content_type)

    return view


def _refuse_foreign_requests() -> Response | None:
    """Refuse requests for the JSON API and the web UI from other machines, and those that another site has caused.

    A client on this machine has a loopback address, or the address that it connects to. The sidecar of a service
    mesh has such an address too, but forwards the requests of all pods. So it is refused if it can be recognised.
    """
    if request.path in _FOR_ALL:
        return None
    client = request.environ["REMOTE_ADDR"]
    address = client_address(client)
    is_local = address.is_loopback or client == request.environ["SERVER_NAME"]
    if not is_local or address == _ISTIO or any(name in request.headers for name in _PROXY_HEADERS):
        return _failure(403, _LOCAL_ONLY)
    # Another site can't read the response, but it could make the node ask all its peers again and again.
    if request.path.startswith("/api/") and request.headers.get("Sec-Fetch-Site") in ("cross-site", "same-site"):
        return _failure(403, _NO_OTHER_SITE)
    return _failure(403, _NO_DOMAIN) if _has_domain(request.environ.get("HTTP_HOST", "")) else None


def _has_domain(host: str) -> bool:
    """Return whether a `Host` field has a domain name, and not an address or a name without a dot.

    Requests with a domain name are refused. Otherwise, a web page could use DNS rebinding to read the API through an
    operator's `kubectl port-forward`.
    """
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return "." in name and not ip_address(name)
    except ValueError:
        return True


def _verdict(problem: str | None) -> Response:
    status = 200 if problem is None else 503
    text = "ok" if problem is None else problem
    return Response(f"{text}\n", status, content_type="text/plain; charset=utf-8")


def _json(content: object, status: int = 200) -> Response:
    return Response(to_json(content) + b"\n", status, content_type="application/json")


def _failure(status: int, text: str) -> Response:
    return _json(Failure(text), status)


def _http_error(error: HTTPException) -> Response:
    answer = _failure(error.code or 500, f"{request.method} {request.path[:100]}: {error.name}")
    if error.code == 405:
        answer.headers["Allow"] = "GET, HEAD"
    return answer


def _unexpected(error: Exception) -> Response:
    log.exception("admin request failed", path=request.path[:300], error=repr(error))
    return _failure(500, "unexpected error, see the log")
