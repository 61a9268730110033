"""The WSGI app of the metrics port: metrics, health checks, the JSON API and the web UI. It serves no images.

Prometheus and the kubelet must reach this port, so every pod usually can. That has two consequences:

- The text of `/metrics` is cached for a second, so that a flood of requests costs little.
- The JSON API names images, and has no login. So it and the web UI serve only clients on the node itself, which
  includes `kubectl port-forward`. We also keep foreign web pages from using the operator's browser for that.
"""

import time
from collections.abc import Callable
from functools import lru_cache, partial
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import urlsplit

import gevent
import msgspec
import structlog
from flask import Flask, Response, request, send_from_directory
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder
from werkzeug.exceptions import HTTPException, MethodNotAllowed

from app.admin.documents import LEFT_OUT, Failure, to_json
from app.admin.http import openapi
from app.admin.http.api import OPERATIONS, Api, Operation, Parameters, PostedParameters, Refusal, types_of
from app.admin.reporting.bounds import fit_response
from app.net.address import client_address

_OPEN_METRICS = "application/openmetrics-text"
_WEB_UI_DIR = Path(__file__).with_name("web_ui")
#: These are served to any client.
_PUBLIC_PATHS = ("/metrics", "/livez", "/readyz")
#: Room for the most pulls that a request may have, each with the longest name and the most logins.
_MAX_BODY_BYTES = 128 * 1024
#: A client that stops sending would otherwise keep one of the port's few connections.
_BODY_TIMEOUT_S = 10.0
#: Istio's sidecar connects from this address.
_ISTIO_ADDRESS = ip_address("127.0.0.6")
#: The sidecars of Istio and Linkerd add these to the requests of other members of their mesh.
_SIDECAR_HEADERS = ("X-Forwarded-Client-Cert", "L5d-Client-Id")
_SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self';"
        " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}

_NOT_LOCAL_ERROR = (
    "the JSON API and the web UI serve only clients on the node itself: run the command there, or use"
    " `kubectl rykte`, kubectl port-forward or ssh -L"
)
_DOMAIN_ERROR = "the JSON API and the web UI are not served under a domain name: write the node's address, or localhost"
_HASHES_ERROR = "the hashes of pull secrets need the header `Authorization: Bearer` with the result of `rykte token`"
_OTHER_SITE_ERROR = "other sites may not use the JSON API: type its address into the browser"

log = structlog.get_logger()


def create_admin(
    *,
    registry: CollectorRegistry,
    alive: Callable[[], str | None],
    ready: Callable[[], str | None],
    api: Api,
    clock: Callable[[], float] = time.monotonic,
) -> Flask:
    """Create the Flask app. `registry` is Prometheus's. `alive` and `ready` return what is wrong, or None."""
    app = Flask("rykte.admin", static_folder=None)
    add_route = partial(app.add_url_rule, methods=["GET", "HEAD"], provide_automatic_options=False)
    add_route("/metrics", "metrics", _make_metrics_view(registry, clock))
    add_route("/livez", "livez", lambda: _health_response(problem=alive()))
    add_route("/readyz", "readyz", lambda: _health_response(problem=ready()))

    add_route("/", "index", partial(_serve_web_ui_file, "index.html"))
    add_route("/static/<path:name>", "web_ui", _serve_web_ui_file)

    add_route("/api/v1/openapi.json", "openapi", lambda: _json_response(openapi.openapi_document()))
    for path, operation in OPERATIONS.items():
        flask_path = path.replace("{", "<").replace("}", ">")
        if types_of(operation).is_posted:
            add_route(f"/api/v1/{flask_path}", path, partial(_serve_post, api, operation), methods=["POST"])
        else:
            add_route(f"/api/v1/{flask_path}", path, partial(_serve_get, api, operation))

    app.before_request(_refuse_foreign_requests)
    app.after_request(_add_security_headers)
    app.register_error_handler(Refusal, lambda error: _error_response(error.status, str(error)))
    app.register_error_handler(HTTPException, _handle_http_error)
    app.register_error_handler(Exception, _handle_unexpected_error)
    return app


# -- the views --


def _serve_get(api: Api, operation: Operation, **path_values: str) -> Response:
    # A parameter that is given twice stays a list, so that it fails the validation.
    query_values = {name: values[0] if len(values) == 1 else values for name, values in request.args.lists()}
    try:
        parameters = msgspec.convert({**query_values, **path_values}, types_of(operation).parameters, strict=False)
    except msgspec.ValidationError as error:
        raise _invalid_parameters(error) from error
    return _run_operation(api, operation, parameters)


def _serve_post(api: Api, operation: Operation) -> Response:
    request.max_content_length = _MAX_BODY_BYTES
    with gevent.Timeout(_BODY_TIMEOUT_S, Refusal(400, "the request's body has not arrived in time")):
        body = request.get_data()
    try:
        parameters = msgspec.json.decode(body, type=types_of(operation).parameters)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise _invalid_parameters(error) from error

    assert isinstance(parameters, PostedParameters)
    if parameters.needs_token and not api.access.has_token(request.headers.get("Authorization", "")):
        raise Refusal(403, _HASHES_ERROR)
    return _run_operation(api, operation, parameters)


def _invalid_parameters(error: Exception) -> Refusal:
    return Refusal(400, f"{error!s:.200}: /api/v1/openapi.json describes the parameters")


def _run_operation(api: Api, operation: Operation, parameters: Parameters) -> Response:
    document, left_out_count = fit_response(operation(api, parameters))
    response = _json_response(document)
    if left_out_count:
        response.headers[LEFT_OUT] = str(left_out_count)
    return response


def _serve_web_ui_file(name: str) -> Response:
    response = send_from_directory(_WEB_UI_DIR, name, conditional=False)

    # Our server streams only blobs. So we read the whole file now and close it, and the response keeps the bytes.
    response.direct_passthrough = False
    response.make_sequence()
    response.close()
    return response


def _make_metrics_view(registry: CollectorRegistry, clock: Callable[[], float]) -> Callable[[], Response]:
    """Return the view of the metrics: as OpenMetrics if the client accepts that in any version, else as plain text."""

    @lru_cache(maxsize=2)
    def render(as_open_metrics: bool, _second: int) -> tuple[bytes, str]:
        """Return the text and its content type. The cache limits this to one call per second and format."""
        encode, content_type = choose_encoder(_OPEN_METRICS if as_open_metrics else "")
        return encode(registry), content_type

    def view() -> Response:
        accepts_open_metrics = _OPEN_METRICS in request.headers.get("Accept", "")
        text, content_type = render(accepts_open_metrics, int(clock()))
        return Response(text, content_type=content_type)

    return view


def _health_response(problem: str | None) -> Response:
    if problem is None:
        return Response("ok\n", 200, content_type="text/plain; charset=utf-8")
    return Response(f"{problem}\n", 503, content_type="text/plain; charset=utf-8")


def _json_response(content: object, status: int = 200) -> Response:
    return Response(to_json(content) + b"\n", status, content_type="application/json")


# -- who may use the API and the web UI --


def _refuse_foreign_requests() -> Response | None:
    """Return a 403 if another machine or another site is behind this request, or None to let it pass."""
    if request.path in _PUBLIC_PATHS:
        return None

    if not _is_client_on_this_node():
        return _error_response(403, _NOT_LOCAL_ERROR)

    # Another site can't read the response, but it could make the node ask all its peers again and again.
    is_from_other_site = request.headers.get("Sec-Fetch-Site") in ("cross-site", "same-site")
    if is_from_other_site and request.path.startswith("/api/"):
        return _error_response(403, _OTHER_SITE_ERROR)

    # A web page could let its own domain point to 127.0.0.1 (DNS rebinding), and then read the API through an
    # operator's `kubectl port-forward`. Such a request has that domain in its `Host` field.
    if _has_domain_name(request.environ.get("HTTP_HOST", "")):
        return _error_response(403, _DOMAIN_ERROR)
    return None


def _is_client_on_this_node() -> bool:
    client_ip: str = request.environ["REMOTE_ADDR"]
    address = client_address(client_ip)

    # The sidecar of a service mesh has a local address too, but it forwards the requests of all pods.
    if address == _ISTIO_ADDRESS or any(name in request.headers for name in _SIDECAR_HEADERS):
        return False

    # A client on this machine has a loopback address, or the very address that it has connected to.
    return address.is_loopback or client_ip == request.environ["SERVER_NAME"]


def _has_domain_name(host_field: str) -> bool:
    """Return whether a `Host` field is neither an IP address nor a name without a dot, such as `localhost`."""
    try:
        name = urlsplit(f"//{host_field}").hostname or ""
        if "." in name:
            ip_address(name)
    except ValueError:  # the name is no address, or the field is malformed
        return True
    return False


def _add_security_headers(response: Response) -> Response:
    response.headers.update(_SECURITY_HEADERS)
    return response


# -- errors --


def _error_response(status: int, text: str) -> Response:
    return _json_response(Failure(text), status)


def _handle_http_error(error: HTTPException) -> Response:
    response = _error_response(error.code or 500, f"{request.method} {request.path[:100]}: {error.name}")
    if isinstance(error, MethodNotAllowed):
        response.headers["Allow"] = ", ".join(sorted(error.valid_methods or ()))
    return response


def _handle_unexpected_error(error: Exception) -> Response:
    log.exception("admin request failed", path=request.path[:300], error=repr(error))
    return _error_response(500, "unexpected error, see the log")
