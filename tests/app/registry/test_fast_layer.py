"""`FastLayer` (app/registry/views.py) serves requests by digest without Flask, and clients must see no difference.

Most requests of a pull are a GET or HEAD for a digest, and Flask's routing would cost more time than the mirror's own
work on them. So this WSGI middleware ("layer" means no image layer here) passes them straight to the `ContentHandler`,
and leaves the rest to Flask. The tests send the same request both ways, and compare the responses.

The handler has `docker.io/library/nginx:1.27` with the image layer `layer one`, and refuses the registry private.io.
"""

import random
import re
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest
from werkzeug.test import create_environ

from app.access.headers import FORWARDED_BY
from app.oci.key import Digest, Key
from app.registry.content import ContentHandler
from app.registry.views import FastLayer, create_app
from app.telemetry.metrics import Metrics
from lab.fakes.permissive import make_admission
from lab.fakes.store import FakeStore
from lab.fakes.upstream import FakeUpstream, make_content_handler, make_names
from lab.images import build_image
from tests.app.registry.iterable import with_iterable_bodies

IMAGE = build_image([b"layer one"])
#: The parts from which requests are combined. Each list has valid and invalid values.
REPOSITORIES = ("library/nginx", "blobs/manifests/blobs", "A", "a//b", "", "a/", "ü", "%20", "..")
DIGESTS = (str(IMAGE.digest), str(Digest.of(b"layer one")), f"sha256:{'0' * 64}", f"sha512:{'a' * 128}", "sha256:0")
OTHER_REFERENCES = (f"md5:{'0' * 32}", f"SHA256:{'0' * 64}", ":", "latest", f"sha256:{'0' * 64}/")
HEADERS: tuple[dict[str, str], ...] = (
    {},
    {FORWARDED_BY: "node-2"},
    {"Range": "bytes=1-3"},
    {"Range": "bytes=-3", "If-Range": f'"{Digest.of(b"layer one")}"'},
    {"Range": "bytes=900-"},
    {"If-None-Match": f'"{Digest.of(b"layer one")}"'},
    {"If-None-Match": "*", "Accept": "*/*"},
)


def call_app(app: Any, method: str, url: str, headers: dict[str, str] | None = None) -> dict[str, Any]:
    """Call an app as a WSGI server does, and return the response's `status`, `headers` and `body`."""
    response: dict[str, Any] = {}

    def start_response(status: str, fields: list[tuple[str, str]], _exc_info: object = None) -> None:
        response.update(status=status, headers=list(fields))

    environ = create_environ(url, method=method, headers=headers) | {"REMOTE_ADDR": "127.0.0.1"}
    body = with_iterable_bodies(app)(environ, start_response)
    response["body"] = b"".join(body)
    if hasattr(body, "close"):
        body.close()
    return response


def make_handler(metrics: Metrics, *, upstream: FakeUpstream | None = None, **parts: Any) -> ContentHandler:
    store = FakeStore()
    store.put_image("docker.io/library/nginx:1.27", IMAGE)
    admission = make_admission(filters=[re.compile(r"^private\.io/")])
    return make_content_handler(make_names(store, metrics, upstream=upstream, admission=admission), **parts)


def make_fast_layer_and_flask_app(**handler_options: Any) -> tuple[FastLayer, Any]:
    metrics = Metrics()
    handler = make_handler(metrics, **handler_options)
    flask_app = create_app(handler, metrics=metrics, node_name="node-1", diagnose=dict)
    return FastLayer(handler, flask_app), flask_app


@pytest.mark.parametrize("method", ["GET", "HEAD", "PUT"])
def test_the_fast_layer_responds_exactly_as_flask_does(method: str) -> None:
    upstream = FakeUpstream()
    fast_layer, flask_app = make_fast_layer_and_flask_app(upstream=upstream)
    path_parts = product(REPOSITORIES, ("manifests", "blobs", "tags"), DIGESTS + OTHER_REFERENCES)
    paths = [f"/v2/{repository}/{kind}/{reference}" for repository, kind, reference in path_parts]
    queries = ("", "?ns=docker.io", "?ns=private.io&x", "?ns=a&ns=b")
    all_requests = list(product([*paths, "/v2/", "/v2", "/", "/x"], queries, HEADERS))

    # There are 7,672 combinations, and a sample keeps the test fast. Its seed is the method, so it is repeatable.
    for path, query, headers in random.Random(method).sample(all_requests, 400):
        url = path + query
        assert call_app(fast_layer, method, url, headers) == call_app(flask_app, method, url, headers), (url, headers)
    upstream.stop()


def test_an_exception_gives_the_same_500_as_in_flask() -> None:
    def raise_error(_key: Key, is_manifest: bool) -> str | None:
        raise RuntimeError("a bug")

    fast_layer, flask_app = make_fast_layer_and_flask_app(admission=SimpleNamespace(exclusion_reason=raise_error))
    path = f"/v2/a/blobs/{Digest.of(b'layer one')}"

    response = call_app(fast_layer, "GET", path)

    assert response["status"] == "500 INTERNAL SERVER ERROR"
    assert response == call_app(flask_app, "GET", path)


@pytest.mark.parametrize(
    ("method", "path", "reaches_flask"),
    [
        pytest.param("HEAD", f"/v2/library/nginx/blobs/{Digest.of(b'layer one')}", False, id="blob"),
        pytest.param("GET", f"/v2/library/nginx/manifests/{IMAGE.digest}?ns=docker.io", False, id="manifest"),
        pytest.param("GET", "/v2/library/nginx/manifests/1.27", True, id="tag"),
        pytest.param("PUT", f"/v2/library/nginx/manifests/{IMAGE.digest}", True, id="write"),
        pytest.param("GET", "/v2/", True, id="version check"),
    ],
)
def test_only_get_and_head_by_digest_bypass_flask(method: str, path: str, reaches_flask: bool) -> None:
    requests_to_flask = []

    def fake_flask_app(environ: dict[str, Any], _start_response: Any) -> list[bytes]:
        requests_to_flask.append(environ)
        return []

    call_app(FastLayer(make_handler(Metrics()), fake_flask_app), method, path)

    assert bool(requests_to_flask) == reaches_flask
