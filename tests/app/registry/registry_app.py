"""The HTTP app at which a mirror serves images. It runs here without a network.

The app is the real one. It looks for content first in the node's own store, which is in memory here, and then asks the
peers, which are fakes. For example:

    mirror = RegistryApp()
    mirror.peers.put(b"a peer's layer")
    assert mirror.client().get(blob_path(b"a peer's layer")).status_code == 200

By default, the store has `IMAGE_NAME` with the layers `layer one` and `layer two`, and the peers have nothing. The
mirror demands no credential, excludes nothing, and resolves all tags itself. registry_port.py has a variant with
credentials and a fake registry.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from flask.testing import FlaskClient
from werkzeug.test import TestResponse

from app.content.values import Descriptor
from app.oci.admission import Admission
from app.oci.key import Digest
from app.registry.views import FastLayer, create_app
from app.source import NO_TAG_STATE, Body, Content, Interrupted, Query, SourceGone, Span, TagState
from app.telemetry.metrics import Metrics
from app.transfer.uploads import Uploads
from app.wsgi_contract import WsgiApp
from lab.fakes.permissive import NoPeers, make_admission, make_uploads
from lab.fakes.store import FakeStore
from lab.fakes.upstream import make_content_handler, make_names
from lab.images import TestImage, build_image
from tests.app.registry.iterable import with_iterable_bodies

IMAGE_NAME = "docker.io/library/nginx:1.27"
#: The header by which another mirror marks its requests.
FROM_PEER = {"Rykte-Forwarded-By": "node-2"}
#: A mirror resolves a tag itself only if it matches `--immutable-tags`. This pattern leaves all tags to the registry.
MATCHES_NO_TAG = "(?!)"


@dataclass
class FakeBody:
    """A body that breaks off after `breaks_after` bytes, if that is set."""

    content: bytes
    breaks_after: int | None = None
    sent: int = 0
    close_calls: int = 0

    def send_to(self, client: Any) -> None:
        content = self.content[: self.breaks_after]
        client.sendall(content)
        self.sent = len(content)
        if self.breaks_after is not None:
            raise Interrupted("no holder is left")

    def close(self) -> None:
        self.close_calls += 1


@dataclass
class FakeContent:
    """A blob that the peers called `names` claim to have. It records the bodies that were opened.

    With `is_gone`, they leave before they can send it. With `breaks_after`, they send only that many bytes.
    """

    descriptor: Descriptor
    content: bytes
    age_s: float | None = None
    manifest: bytes = b""
    names: tuple[str, ...] = ("node-3-a",)
    tag_state: TagState = NO_TAG_STATE
    holder: str = "node-3-a"
    is_gone: bool = False
    breaks_after: int | None = None
    bodies: list[FakeBody] = field(default_factory=list)

    def peers(self) -> tuple[str, ...]:
        return self.names

    def open(self, span: Span) -> Body:
        if self.is_gone:
            raise SourceGone("the peer left")
        self.bodies.append(FakeBody(self.content[span.start : span.stop], self.breaks_after))
        return self.bodies[-1]


@dataclass
class FakePeers(NoPeers):
    """Stands in for all other mirrors. A test gives them content with `put`, and finds the requests in `queries`."""

    name: str = "peer"
    contents: dict[str, FakeContent] = field(default_factory=dict)
    queries: list[Query] = field(default_factory=list)

    def put(self, content: bytes, media_type: str = "", **more: Any) -> FakeContent:
        digest = Digest.of(content)
        self.contents[str(digest)] = FakeContent(Descriptor(digest, len(content), media_type), content, **more)
        return self.contents[str(digest)]

    def find(self, query: Query) -> Content | None:
        self.queries.append(query)
        return self.contents.get(str(query.key.reference))


class BufferingClient(FlaskClient):
    """Reads and closes each response like a server, unless a test passes `buffered=False`."""

    def open(self, *args: Any, **kwargs: Any) -> TestResponse:
        return super().open(*args, **{"buffered": True, **kwargs})


@dataclass
class RegistryApp:
    """The parts of a mirror's registry port. A test may replace some, and then calls `client`."""

    store: FakeStore = field(default_factory=FakeStore)
    peers: FakePeers = field(default_factory=FakePeers)
    metrics: Metrics = field(default_factory=Metrics)
    image: TestImage = field(default_factory=lambda: build_image([b"layer one", b"layer two"]))

    has_fast_layer: bool = False
    #: By default, uploads have no limits.
    uploads: Uploads | None = None
    #: Those of `make_names`. By default, the mirror resolves all tags itself.
    name_options: dict[str, Any] = field(default_factory=dict)
    admission: Admission = field(default_factory=make_admission)

    def client(
        self,
        *,
        default_registry: str = "docker.io",
        diagnose: Callable[[], Mapping[str, Any]] = dict,
    ) -> FlaskClient:
        """Store `image` as `IMAGE_NAME`, build the app, and return a client for it."""
        self.store.put_image(IMAGE_NAME, self.image, updated_at=1700000000.25)

        self.names = make_names(
            self.store, self.metrics, admission=self.admission, peers=self.peers, **self.name_options
        )
        handler = make_content_handler(
            self.names, default_registry=default_registry, uploads=self.uploads or make_uploads(self.metrics)
        )
        self.test_requests = handler.test_requests

        app = create_app(handler, metrics=self.metrics, node_name="node-1", diagnose=diagnose)
        outermost: WsgiApp = FastLayer(handler, app.wsgi_app) if self.has_fast_layer else app.wsgi_app
        app.wsgi_app = with_iterable_bodies(outermost)  # type: ignore[method-assign, assignment]
        app.test_client_class = BufferingClient
        return app.test_client()

    def read_metric(self, name: str, **labels: str) -> float:
        return self.metrics.registry.get_sample_value(name, labels) or 0.0


def blob_path(content: bytes) -> str:
    return f"/v2/library/nginx/blobs/{Digest.of(content)}"


def error_code(response: TestResponse) -> str:
    assert response.content_type == "application/json"
    return str(json.loads(response.data)["errors"][0]["code"])
