"""Requests for content by digest get the same response with and without Flask."""

import random
from dataclasses import dataclass, field
from itertools import product
from typing import Any

import pytest
from werkzeug.test import create_environ

from app.access.headers import FORWARDED_BY
from app.local.verifier import Verifier
from app.oci.key import Digest, Key
from app.registry.content import ContentHandler
from app.registry.record import RequestRecorder
from app.registry.tickets import Tickets
from app.registry.views import FastLayer, create_app
from app.telemetry.metrics import Metrics
from app.upstream.lazy_caches import LazyCacheRule
from lab.fakes.permissive import NoMonitor, NoPeers, make_exclusions, make_local_source, make_uploads
from lab.fakes.store import FakeStore
from lab.fakes.upstream import FakeUpstream, make_tag_rule
from lab.images import build_image
from tests.app.registry.iterable import iterable

IMAGE = build_image([b"layer one"])
NAMES = ("library/nginx", "blobs/manifests/blobs", "A", "a//b", "", "a/", "ü", "%20", "..")
DIGESTS = (str(IMAGE.digest), str(Digest.of(b"layer one")), f"sha256:{'0' * 64}", f"sha512:{'a' * 128}", "sha256:0")
ODD = (f"md5:{'0' * 32}", f"SHA256:{'0' * 64}", ":", "latest", f"sha256:{'0' * 64}/")
HEADERS: tuple[dict[str, str], ...] = (
    {},
    {FORWARDED_BY: "node-2"},
    {"Range": "bytes=1-3"},
    {"Range": "bytes=-3", "If-Range": f'"{Digest.of(b"layer one")}"'},
    {"Range": "bytes=900-"},
    {"If-None-Match": f'"{Digest.of(b"layer one")}"'},
    {"If-None-Match": "*", "Accept": "*/*"},
)


@dataclass
class Server:
    """Calls an app as a WSGI server does, and records the response."""

    app: Any
    heard: dict[str, Any] = field(default_factory=dict)

    def ask(self, method: str, path: str, headers: dict[str, str]) -> dict[str, Any]:
        def start_response(status: str, answered: list[tuple[str, str]], _exc_info: object = None) -> None:
            self.heard = {"status": status, "headers": list(answered)}

        body = iterable(self.app)(create_environ(path, method=method, headers=headers), start_response)
        self.heard["body"] = b"".join(body)
        if hasattr(body, "close"):
            body.close()
        return self.heard


def make_handler(**more: Any) -> tuple[ContentHandler, Metrics]:
    metrics = Metrics()
    store = FakeStore()
    store.put_image("docker.io/library/nginx:1.27", IMAGE)
    recorder = RequestRecorder(metrics, ["docker.io"])
    settings = {
        "default_registry": "docker.io",
        "exclusions": make_exclusions(lambda key, _: "private" if key.registry == "private.io" else None),
        "uploads": make_uploads(metrics),
        "monitor": NoMonitor(),
        "tag_rule": make_tag_rule(store),
        "tickets": Tickets(),
        **more,
    }
    settings["registries"] = settings["tag_rule"].registries
    settings["lazy_cache_rule"] = LazyCacheRule(settings["tag_rule"].pulls, settings["registries"], NoPeers())
    return ContentHandler(
        [make_local_source(store, Verifier(store, metrics))], NoPeers(), recorder, **settings
    ), metrics


def make_servers(**more: Any) -> tuple[Server, Server]:
    """Return a server with `FastLayer`, and one without."""
    handler, metrics = make_handler(**more)
    app = create_app(handler, metrics=metrics, node_name="node-1", diagnose=dict)
    return Server(FastLayer(handler, app)), Server(app)


@pytest.mark.parametrize("method", ["GET", "HEAD", "PUT"])
def test_both_ways_give_the_same_answer(method: str) -> None:
    """With and without `FastLayer`, the responses are identical. This tests 400 of 7,672 combinations."""
    upstream = FakeUpstream()
    fast, flask = make_servers(tag_rule=make_tag_rule(FakeStore(), upstream=upstream))
    paths = [f"/v2/{n}/{kind}/{d}" for n, kind, d in product(NAMES, ("manifests", "blobs", "tags"), DIGESTS + ODD)]
    queries = ("", "?ns=docker.io", "?ns=private.io&x", "?ns=a&ns=b")
    requests = list(product([*paths, "/v2/", "/v2", "/", "/x"], queries, HEADERS))
    for path, query, headers in random.Random(method).sample(requests, 400):
        url = path + query
        assert fast.ask(method, url, headers) == flask.ask(method, url, headers), (url, headers)
    upstream.stop()


def test_a_bug_looks_the_same_both_ways() -> None:
    """An exception leads to the same 500 response with and without `FastLayer`."""

    def broken(_key: Key, _is_manifest: bool) -> str | None:
        raise RuntimeError("a bug")

    fast, flask = make_servers(exclusions=make_exclusions(broken))
    path = f"/v2/a/blobs/{Digest.of(b'layer one')}"
    assert fast.ask("GET", path, {}) == flask.ask("GET", path, {})
    assert fast.heard["status"] == "500 INTERNAL SERVER ERROR"


@pytest.mark.parametrize(
    ("method", "path", "by_flask"),
    [
        ("HEAD", f"/v2/library/nginx/blobs/{Digest.of(b'layer one')}", False),
        ("GET", f"/v2/library/nginx/manifests/{IMAGE.digest}?ns=docker.io", False),
        ("GET", "/v2/library/nginx/manifests/1.27", True),
        ("PUT", f"/v2/library/nginx/manifests/{IMAGE.digest}", True),
        ("GET", "/v2/", True),
    ],
)
def test_requests_by_digest_bypass_flask(method: str, path: str, by_flask: bool) -> None:
    """Only GET and HEAD requests for a digest are handled without Flask."""
    reached = []

    def app(_environ: dict[str, Any], _start_response: Any) -> list[bytes]:
        reached.append(True)
        return []

    Server(FastLayer(make_handler()[0], app)).ask(method, path, {})
    assert bool(reached) == by_flask
