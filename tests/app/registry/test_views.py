"""Responses of the registry port, with and without `FastLayer`. The store is in memory, and the peers are fakes."""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import gevent
import pytest
from flask.testing import FlaskClient
from structlog.testing import capture_logs
from werkzeug.test import TestResponse, create_environ

from app.content.values import Descriptor
from app.local.verifier import Verifier
from app.oci.admission import Admission
from app.oci.key import ALGORITHMS, Digest, Key, parse_image_name
from app.oci.media_types import DOCKER_LIST, DOCKER_MANIFEST, INDEX_TYPES, OCI_INDEX, OCI_MANIFEST
from app.registry.content import ContentHandler
from app.registry.doctor import DOCTOR_PATH
from app.registry.record import RequestRecorder
from app.registry.tickets import Tickets
from app.registry.views import FastLayer, create_app
from app.source import Body, Content, Interrupted, Query, SourceGone, Span
from app.telemetry.metrics import Metrics
from app.transfer.uploads import Uploads
from app.upstream.lazy_caches import LazyCacheRule
from app.upstream.rule import TagRule
from app.wsgi_contract import WsgiApp
from lab.fakes.permissive import NoMonitor, NoPeers, make_admission, make_exclusions, make_local_source, make_uploads
from lab.fakes.store import FakeStore
from lab.fakes.upstream import FakeUpstream, make_tag_rule
from lab.images import TestImage, build_image
from tests.app.registry.iterable import iterable

NAME = "docker.io/library/nginx:1.27"
FORWARDED = {"Rykte-Forwarded-By": "node-2"}


@dataclass
class FakeBody:
    """A body that breaks off after `breaks_after` bytes, if that is set."""

    content: bytes
    breaks_after: int | None = None
    sent: int = 0
    closed: int = 0

    def send_to(self, client: Any) -> None:
        content = self.content[: self.breaks_after]
        client.sendall(content)
        self.sent = len(content)
        if self.breaks_after is not None:
            raise Interrupted("no holder is left")

    def close(self) -> None:
        self.closed += 1


@dataclass
class FakeContent:
    """Content of a peer."""

    descriptor: Descriptor
    content: bytes
    age_s: float | None = None
    names: tuple[str, ...] = ("node-3-a",)
    gone: bool = False
    breaks_after: int | None = None
    bodies: list[FakeBody] = field(default_factory=list)

    def peers(self) -> tuple[str, ...]:
        return self.names

    def open(self, span: Span) -> Body:
        if self.gone:
            raise SourceGone("the peer left")
        self.bodies.append(FakeBody(self.content[span.start : span.stop], self.breaks_after))
        return self.bodies[-1]


@dataclass
class FakePeers(NoPeers):
    """A source with fixed content, which records the queries."""

    name: str = "peer"
    contents: dict[str, FakeContent] = field(default_factory=dict)
    asked: list[Query] = field(default_factory=list)

    def put(self, content: bytes, media_type: str = "", **more: Any) -> FakeContent:
        digest = Digest.of(content)
        self.contents[str(digest)] = FakeContent(Descriptor(digest, len(content), media_type), content, **more)
        return self.contents[str(digest)]

    def find(self, query: Query) -> Content | None:
        self.asked.append(query)
        return self.contents.get(str(query.key.reference))


ADMISSION = make_admission()
ADMITTED = ADMISSION.exclusion_reason


class Client(FlaskClient):
    """Reads and closes each response like a server, unless a test says otherwise."""

    def open(self, *args: Any, **kwargs: Any) -> TestResponse:
        return super().open(*args, **{"buffered": True, **kwargs})


@dataclass
class Registry:
    """The app with all its parts."""

    store: FakeStore = field(default_factory=FakeStore)
    peers: FakePeers = field(default_factory=FakePeers)
    metrics: Metrics = field(default_factory=Metrics)
    image: TestImage = field(default_factory=lambda: build_image([b"layer one", b"layer two"]))

    fast: bool = False
    uploads: Uploads | None = None
    tag_rule: TagRule | None = None
    admission: Admission = ADMISSION

    def client(
        self,
        default_registry: str = "docker.io",
        exclusion: Callable[[Key, bool], str | None] = ADMITTED,
        diagnose: Callable[[], Mapping[str, Any]] = dict,
    ) -> FlaskClient:
        self.store.put_image(NAME, self.image, updated_at=1700000000.25)
        recorder = RequestRecorder(self.metrics, ["docker.io"])
        rule = self.tag_rule or make_tag_rule(self.store)
        verifier = Verifier(self.store, self.metrics)
        handler = ContentHandler(
            [make_local_source(self.store, verifier, confirmations=rule.confirmations, admission=self.admission)],
            self.peers,
            recorder,
            default_registry,
            make_exclusions(exclusion),
            self.uploads or make_uploads(self.metrics),
            rule,
            LazyCacheRule(rule.pulls, rule.registries, self.peers),
            rule.registries,
            NoMonitor(),
            Tickets(),
        )
        app = create_app(handler, metrics=self.metrics, node_name="node-1", diagnose=diagnose)
        behind: WsgiApp = FastLayer(handler, app.wsgi_app) if self.fast else app.wsgi_app
        app.wsgi_app = iterable(behind)  # type: ignore[method-assign, assignment]
        app.test_client_class = Client
        return app.test_client()

    def counted(self, name: str, **labels: str) -> float:
        return self.metrics.registry.get_sample_value(name, labels) or 0.0


@pytest.fixture(params=["flask", "fast"])
def registry(request: pytest.FixtureRequest) -> Registry:
    return Registry(fast=request.param == "fast")


def blob_path(content: bytes, repository: str = "library/nginx") -> str:
    return f"/v2/{repository}/blobs/{Digest.of(content)}"


def error_code(answer: TestResponse) -> str:
    assert answer.content_type == "application/json"
    return str(json.loads(answer.data)["errors"][0]["code"])


# -- responses to containerd --------------------------------------------------


def test_a_large_version_check(registry: Registry) -> None:
    """With `?large`, the version check returns the same JSON, padded to more than 64 KiB."""
    answer = registry.client().get("/v2/?large")
    assert answer.json == {}
    assert len(answer.data) > 64 * 1024


@pytest.mark.parametrize("path", ["/v2/", "/v2"])
def test_version_endpoint(registry: Registry, path: str) -> None:
    """The version check works with and without the final slash, and without a redirect."""
    answer = registry.client().get(path)
    assert answer.status_code == 200
    assert answer.headers["Docker-Distribution-Api-Version"] == "registry/2.0"


def test_head_of_a_tag(registry: Registry) -> None:
    """HEAD of a tag returns the three headers that containerd needs, and no body."""
    answer = registry.client().head("/v2/library/nginx/manifests/1.27?ns=docker.io")
    manifest = registry.image.manifest
    assert answer.status_code == 200
    assert answer.headers["Docker-Content-Digest"] == str(manifest.digest)
    assert answer.headers["Content-Length"] == str(len(manifest.content))
    assert answer.headers["Content-Type"] == OCI_MANIFEST
    assert answer.data == b""


@pytest.mark.parametrize("by", ["tag", "digest"])
def test_type_of_a_manifest(registry: Registry, by: str) -> None:
    """A manifest is returned with its media type, by tag and by digest."""
    reference = "1.27" if by == "tag" else str(registry.image.digest)
    answer = registry.client().get(f"/v2/library/nginx/manifests/{reference}")
    assert answer.data == registry.image.manifest.content
    assert answer.content_type == OCI_MANIFEST
    assert answer.headers["ETag"] == f'"{registry.image.digest}"'


def test_layer(registry: Registry) -> None:
    """A layer has the media type `application/octet-stream`."""
    answer = registry.client().get(blob_path(b"layer one"))
    assert answer.data == b"layer one"
    assert answer.content_type == "application/octet-stream"
    assert answer.headers["Accept-Ranges"] == "bytes"
    assert answer.headers["Content-Length"] == "9"


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_digest_algorithms(registry: Registry, algorithm: str) -> None:
    """Blobs are served by each digest algorithm that containerd accepts."""
    digest = registry.store.put_blob(b"long hash", algorithm=algorithm)
    assert registry.client().get(f"/v2/a/blobs/{digest}").data == b"long hash"


def test_manifest_below_blobs(registry: Registry) -> None:
    """A manifest is also served below `blobs/`, where containerd asks after a 404. A layer is not served below
    `manifests/`.
    """
    client = registry.client()
    assert client.head(f"/v2/library/nginx/blobs/{registry.image.digest}").status_code == 200
    assert client.head(f"/v2/library/nginx/manifests/{Digest.of(b'layer one')}").status_code == 404


@pytest.mark.parametrize("media_type", [OCI_MANIFEST, OCI_INDEX, DOCKER_MANIFEST, DOCKER_LIST])
@pytest.mark.parametrize("source", ["own store", "peer"])
def test_type_of_a_manifest_below_blobs(registry: Registry, source: str, media_type: str) -> None:
    """A manifest has its own media type below `blobs/` too, because containerd relies on it."""
    is_index = media_type in INDEX_TYPES
    parts = {"manifests": []} if is_index else {"config": registry.image.config.as_json(), "layers": []}
    content = json.dumps({"mediaType": media_type, **parts}).encode()
    if source == "peer":
        registry.peers.put(content, media_type)
    else:
        registry.store.put_blob(content, [("docker.io", "library/nginx")])
    client = registry.client()
    assert client.head(blob_path(content)).content_type == media_type
    assert client.get(blob_path(content)).content_type == media_type


@pytest.mark.parametrize("media_type", ["", "text/html", "application/vnd.oci.image.config.v1+json"])
def test_type_of_other_blobs(registry: Registry, media_type: str) -> None:
    """The media type that a peer reports for a blob is ignored."""
    registry.peers.put(b"a peer's blob", media_type)
    assert registry.client().head(blob_path(b"a peer's blob")).content_type == "application/octet-stream"


@pytest.mark.parametrize("coding", ["gzip", "zstd;q=1.0, gzip;q=0.8, deflate;q=0.5"])
def test_responses_are_not_compressed(registry: Registry, coding: str) -> None:
    """Responses are never compressed, whatever the client accepts."""
    answer = registry.client().get(blob_path(b"layer one"), headers={"Accept-Encoding": coding})
    assert "Content-Encoding" not in answer.headers
    assert answer.data == b"layer one"


@pytest.mark.parametrize(
    ("header", "status", "data", "content_range"),
    [
        ("bytes=0-", 200, b"layer one", None),
        ("bytes=6-", 206, b"one", "bytes 6-8/9"),
        ("bytes=0-4", 206, b"layer", "bytes 0-4/9"),
        ("bytes=-3", 200, b"layer one", None),
        ("bytes=0-0,2-3", 200, b"layer one", None),
        ("bytes=9-", 416, None, "bytes */9"),
    ],
)
def test_ranges(registry: Registry, header: str, status: int, data: bytes | None, content_range: str | None) -> None:
    """A valid range gets status 206, an unsupported one 200 with the whole content, and one beyond the end 416."""
    answer = registry.client().get(blob_path(b"layer one"), headers={"Range": header})
    assert answer.status_code == status
    assert answer.headers.get("Content-Range") == content_range
    if data is not None:
        assert answer.data == data
        assert answer.headers["Content-Length"] == str(len(data))


def test_no_layer_is_mounted_lazily(registry: Registry) -> None:
    """The request with which stargz 0.19 chooses a layer's only host gets a 404, whoever has the layer."""
    registry.peers.put(b"a peer's layer")
    for content in (b"layer one", b"a peer's layer"):
        assert registry.client().get(blob_path(content), headers={"Range": "bytes=0-1"}).status_code == 404
        assert registry.client().get(blob_path(content), headers={"Range": "bytes=0-2"}).data == content[:3]


def test_head_ignores_ranges(registry: Registry) -> None:
    """HEAD ignores the Range header (RFC 9110 §14.2)."""
    answer = registry.client().head(blob_path(b"layer one"), headers={"Range": "bytes=6-"})
    assert (answer.status_code, answer.headers["Content-Length"]) == (200, "9")


def test_if_none_match(registry: Registry) -> None:
    """If the client already has the content (If-None-Match), the response is 304 without a body."""
    path = blob_path(b"layer one")
    answer = registry.client().get(path, headers={"If-None-Match": f'"{Digest.of(b"layer one")}"'})
    assert (answer.status_code, answer.data) == (304, b"")
    assert registry.counted("rykte_requests_inflight") == 0


# -- choice of the source -----------------------------------------------------


def test_order_of_the_sources(registry: Registry) -> None:
    """Peers are asked only if this node does not have the content."""
    registry.peers.put(b"a peer's layer")
    client = registry.client()
    assert client.get(blob_path(b"layer one")).data == b"layer one"
    assert registry.peers.asked == []
    assert client.get(blob_path(b"a peer's layer")).data == b"a peer's layer"
    assert len(registry.peers.asked) == 1


def test_wanted_range_in_the_query(registry: Registry) -> None:
    """`Query.download_start` is set only for a GET without `If-None-Match` that wants everything from some byte on."""
    content = b"a peer's layer"
    registry.peers.put(content)
    client, path = registry.client(), blob_path(content)
    client.get(path)
    client.head(path)
    client.get(path, headers={"Range": "bytes=2-"})
    client.get(path, headers={"If-None-Match": f'"{Digest.of(content)}"'})
    assert [query.download_start for query in registry.peers.asked] == [0, None, 2, None]


@pytest.mark.parametrize(
    ("version", "earlier", "status", "start"),
    [
        ("v2.4.0", [""], 206, 2),
        ("v2.4.0", ["bytes=0-"], 200, None),
        ("v2.4.0", ["bytes=0-", ""], 200, None),
        ("v2.4.0", [], 200, None),
        ("2.1.5+unknown", ["bytes=0-"], 200, None),
        ("v2.1.4-k3s1", ["bytes=0-"], 206, None),
        ("v2.1.4-k3s1", [""], 206, 2),
        ("2.1", [], 206, None),
        ("2.0.7", ["bytes=0-"], 206, 2),
    ],
)
def test_rest_of_a_layer(registry: Registry, version: str, earlier: list[str], status: int, start: int | None) -> None:
    """A containerd that may use chunks gets the whole layer if it accepts that, and never waits for a growing file."""
    client, agent, path = registry.client(), {"User-Agent": f"containerd/{version}"}, blob_path(b"layer")
    registry.peers.put(b"layer")
    for each in earlier:
        client.get(path, headers=agent | ({"Range": each} if each else {})).close()
    answer = client.get(path, headers=agent | {"Range": "bytes=2-"})
    assert (answer.status_code, answer.data) == (status, b"layer" if status == 200 else b"yer")
    assert registry.peers.asked[-1].download_start == start


@pytest.mark.parametrize(("version", "warnings"), [("2.1.4", 1), ("2.1.5", 0), ("1.7.0", 0)])
def test_warning_about_chunks(registry: Registry, version: str, warnings: int) -> None:
    """The log warns once if this containerd uses chunks, and can't continue them at another host."""
    client = registry.client()
    with capture_logs() as logs:
        for headers in ({}, {"Range": "bytes=0-"}, {"Range": "bytes=0-"}):
            client.get(blob_path(b"new"), headers={"User-Agent": f"containerd/{version}"} | headers)
    assert sum("update containerd" in line["event"] for line in logs) == warnings


@pytest.mark.parametrize(
    ("agent", "status", "has_body"),
    [("containerd/1.7.24", 424, False), ("buildkit/v0.25", 404, False), ("skopeo/1.9.3", 404, True)],
)
def test_body_of_a_miss(registry: Registry, agent: str, status: int, has_body: bool) -> None:
    """Only containerd gets a hint. Clients with its code get no body, so that they keep their connection."""
    answer = registry.client().get(blob_path(b"new"), query_string={"ns": "docker.io"}, headers={"User-Agent": agent})
    assert (answer.status_code, answer.content_length) == (status, len(answer.data))
    assert (b"BLOB_UNKNOWN" in answer.data) is has_body is bool(answer.data)


@pytest.mark.parametrize(
    ("agent", "acts_like_containerd"),
    [
        ("docker/28.5.2 go/go1.25 os/linux containerd-client/2.1.9+unknown storage-driver/overlayfs", True),
        ("buildkit/v0.25", True),
        ("docker/20.10.24 go/go1.19 os/linux UpstreamClient(Docker-Client/20.10.24)", False),
    ],
)
def test_docker_as_a_client(registry: Registry, agent: str, acts_like_containerd: bool) -> None:
    """Docker counts as containerd only if it has the containerd image store, and uses this host as a mirror."""
    path = blob_path(b"new").partition("?")[0]
    for query in ("?ns=docker.io", ""):
        registry.client().get(path + query, headers={"User-Agent": agent})
    mirrored, direct = (each.client for each in registry.peers.asked)
    assert (mirrored.acts_like_containerd, mirrored.shares_slots, direct.acts_like_containerd) == (
        acts_like_containerd,
        False,
        False,
    )


@pytest.mark.parametrize(("agent", "is_builder"), [("buildkit/v0.25", True), ("containerd/v2.4.0", False)])
def test_a_builder_in_the_query(registry: Registry, agent: str, is_builder: bool) -> None:
    """The downloads of BuildKit are marked, since its lease does not show how they end."""
    registry.client().get(blob_path(b"new"), headers={"User-Agent": agent})
    assert registry.peers.asked[-1].client.is_builder is is_builder


def test_chunks_in_the_query(registry: Registry) -> None:
    """A containerd that offers chunks shares downloads only if it also accepts a single stream."""
    client, first = registry.client(), {"Range": "bytes=0-"}
    for version, headers in (("2.4.0", first), ("2.4.0", {}), ("2.1.4", first), ("1.7.0", first)):
        client.get(blob_path(b"new"), headers={"User-Agent": f"containerd/{version}"} | headers)
    asked = [(query.download_start, query.client.shares_slots) for query in registry.peers.asked]
    assert asked == [(0, True), (0, True), (None, True), (0, False)]


@pytest.mark.parametrize("name", ["", "node-2", "n" * 200])
def test_name_of_the_requesting_mirror(registry: Registry, name: str) -> None:
    """The query says which mirror sent the request, even if its name is empty."""
    registry.client().get(blob_path(b"a peer's layer"), headers={"Rykte-Forwarded-By": name})
    assert [query.forwarded_by for query in registry.peers.asked] == [name[:128]]


def test_source_can_not_open_its_content(registry: Registry) -> None:
    """If a source can't deliver the content, the next one is asked. If none can, the response is a 404."""
    client = registry.client()
    registry.peers.put(b"lost", gone=True)
    broken = registry.store.put_blob(b"shared")
    registry.store._memory.contents[broken] = b"SHARED"
    registry.peers.put(b"shared")
    assert client.get(blob_path(b"shared")).data == b"shared"
    assert error_code(client.get(blob_path(b"lost"))) == "BLOB_UNKNOWN"


def test_damaged_content_is_not_served(registry: Registry) -> None:
    """A damaged blob gets a 404, and is counted."""
    registry.store.put_blob(b"good bytes")
    registry.store._memory.contents[Digest.of(b"good bytes")] = b"bad  bytes"
    assert registry.client().get(blob_path(b"good bytes")).status_code == 404
    assert registry.counted("rykte_verification_failures_total", source="local") == 1


def test_only_mirrors_get_the_age_of_a_tag(registry: Registry) -> None:
    """Only other mirrors get the header that says how long ago the registry confirmed the tag."""
    registry.tag_rule = make_tag_rule(registry.store)
    registry.tag_rule.confirmations.record_confirmation(parse_image_name(NAME), registry.image.digest, 5.0)
    client = registry.client()
    path = "/v2/library/nginx/manifests/1.27"
    assert float(client.head(path, headers=FORWARDED).headers["Rykte-Tag-Age"]) > 0
    assert "Rykte-Tag-Age" not in client.head(path).headers
    by_digest = client.head(f"/v2/library/nginx/manifests/{registry.image.digest}", headers=FORWARDED)
    assert "Rykte-Tag-Age" not in by_digest.headers


def test_tags_for_containerd(registry: Registry) -> None:
    """This node's containerd gets a 404 for a tag. Other mirrors, and requests by digest, get the content."""
    registry.tag_rule = make_tag_rule(registry.store, immutable="(?!)")
    client, path = registry.client(), "/v2/library/nginx/manifests/"
    assert error_code(client.get(f"{path}1.27")) == "MANIFEST_UNKNOWN"
    assert client.get(f"{path}1.27", headers=FORWARDED).status_code == 200
    assert client.get(f"{path}{registry.image.digest}").status_code == 200
    assert registry.peers.asked == []


@pytest.mark.parametrize(
    ("method", "query", "headers", "has_failed"),
    [
        ("HEAD", "?ns=docker.io", {}, True),
        ("HEAD", "?ns=docker.io", FORWARDED, False),
        ("HEAD", "?ns=docker.io", {"User-Agent": "rykte/1"}, False),
        ("HEAD", "", {}, False),
        ("GET", "?ns=docker.io", {}, False),
    ],
)
def test_who_begins_a_pull(
    registry: Registry, method: str, query: str, headers: dict[str, str], has_failed: bool
) -> None:
    """Only containerd has a next host. So only its request for a tag is watched, and can count as a failed pull."""
    upstream = FakeUpstream()
    registry.tag_rule = make_tag_rule(registry.store, immutable="(?!)", upstream=upstream)
    response = registry.client().open(f"/v2/library/nginx/manifests/absent{query}", method=method, headers=headers)
    upstream.clock.now += 10
    registry.tag_rule.watcher.update()
    gevent.idle()
    assert response.status_code == 404
    assert bool(upstream.checked) is has_failed


def test_no_resolve_tags(registry: Registry) -> None:
    """With `--no-resolve-tags`, only requests by digest are served."""
    client = registry.client(exclusion=make_admission(resolve_tags=False).exclusion_reason)
    assert client.get("/v2/library/nginx/manifests/1.27").status_code == 404
    assert client.get(blob_path(b"layer one")).status_code == 200


def test_excluded_image(registry: Registry) -> None:
    """An excluded key gets a 404, and no source is asked."""
    client = registry.client(exclusion=lambda key, _: "private" if key.registry == "private.io" else None)
    answer = client.get(blob_path(b"layer one") + "?ns=private.io")
    assert error_code(answer) == "BLOB_UNKNOWN"
    assert client.get(blob_path(b"layer one") + "?ns=docker.io").status_code == 200
    left = {"registry": "other", "kind": "blob", "outcome": "bypass", "source": "none"}
    assert registry.counted("rykte_mirror_requests_total", **left) == 1


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("headers", [{}, FORWARDED], ids=["containerd", "mirror"])
def test_strict_registry(registry: Registry, method: str, headers: dict[str, str]) -> None:
    """Manifests of a strict registry get a 404 under any path and name. Its layers and configs are served."""
    registry.admission = make_admission(strict=("docker.io/library/",))
    client = registry.client(exclusion=registry.admission.exclusion_reason)
    digest, config = registry.image.digest, registry.image.config.digest

    def status(path: str) -> int:
        return client.open(path, method=method, headers=headers).status_code

    for name in ("library/nginx", "other/name"):
        assert status(f"/v2/{name}/manifests/{digest}") == 404
        assert status(f"/v2/{name}/blobs/{digest}") == 404
    assert status("/v2/library/nginx/manifests/1.27") == 404
    assert not [query for query in registry.peers.asked if query.key.repository == "library/nginx"][1:]
    assert status(blob_path(b"layer one")) == 200
    assert status(f"/v2/library/nginx/blobs/{config}") == 200


def test_request_without_ns(registry: Registry) -> None:
    """A request without `ns` is for the registry of `--default-registry`."""
    seen: list[Key] = []
    client = registry.client(
        default_registry="ghcr.io",
        exclusion=lambda key, _: seen.append(key),  # returns None, so nothing is excluded
    )
    client.get(blob_path(b"layer one"))
    client.get(blob_path(b"layer one") + "?ns=quay.io%3A5000")
    assert [key.registry for key in seen] == ["ghcr.io", "quay.io:5000"]


# -- refused requests ---------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "status", "code"),
    [
        ("/v2/library/nginx/manifests/nope", 404, "MANIFEST_UNKNOWN"),
        (f"/v2/library/nginx/manifests/sha256:{'0' * 64}", 404, "MANIFEST_UNKNOWN"),
        (f"/v2/library/nginx/blobs/sha256:{'0' * 64}", 404, "BLOB_UNKNOWN"),
        ("/v2/library/nginx/blobs/sha256:zz", 400, "DIGEST_INVALID"),
        ("/v2/Library/manifests/v1", 400, "NAME_INVALID"),
        ("/v2/a/manifests/v1?ns=", 400, "NAME_INVALID"),
        ("/v2/a/manifests/v1?ns=a&ns=b", 400, "NAME_INVALID"),
        ("/v2/a/manifests/v1?ns=%00", 400, "NAME_INVALID"),
        ("/v2/a/tags/list", 404, "UNSUPPORTED"),
        ("/v2/_catalog", 404, "UNSUPPORTED"),
        ("/v2//a/manifests/v1", 404, "UNSUPPORTED"),
        ("/metrics", 404, "UNSUPPORTED"),
        ("/livez", 404, "UNSUPPORTED"),
        ("/", 404, "UNSUPPORTED"),
        ("/v1/", 404, "UNSUPPORTED"),
        ("/_rykte/v1/", 404, "UNSUPPORTED"),
    ],
)
def test_refusals_are_oci_errors(registry: Registry, path: str, status: int, code: str) -> None:
    """Refused requests get an OCI error document, never a redirect or an HTML page."""
    answer = registry.client().get(path)
    assert (answer.status_code, error_code(answer)) == (status, code)


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE", "OPTIONS", "BREW"])
@pytest.mark.parametrize("path", ["/v2/", "/v2/a/manifests/v1", "/v2/a/blobs/uploads/"])
def test_writes_are_refused(registry: Registry, method: str, path: str) -> None:
    """Write requests get a 405 response that lists the allowed methods."""
    answer = registry.client().open(path, method=method)
    assert (answer.status_code, error_code(answer)) == (405, "UNSUPPORTED")
    assert answer.headers["Allow"] == "GET, HEAD"


def test_unexpected_exception(registry: Registry) -> None:
    """An exception is logged, gets a 500 response, and ends the request."""

    def broken(_key: Key, _is_manifest: bool) -> str | None:
        raise RuntimeError("a bug")

    with capture_logs() as logs:
        answer = registry.client(exclusion=broken).get(blob_path(b"layer one"))
    assert (answer.status_code, error_code(answer)) == (500, "UNKNOWN")
    assert "request failed" in [line["event"] for line in logs]
    assert registry.counted("rykte_requests_inflight") == 0


# -- metrics and log lines ----------------------------------------------------


def test_hits_and_misses_are_counted_by_source(registry: Registry) -> None:
    """Requests are counted by registry, kind, outcome and source. Unknown registries share the label `other`."""
    registry.peers.put(b"a peer's layer")
    client = registry.client()
    client.get(blob_path(b"layer one"))
    client.get(blob_path(b"a peer's layer"), headers={})
    client.get("/v2/library/nginx/manifests/nope?ns=quay.io")
    client.get("/v2/library/nginx/manifests/1.27")
    name = "rykte_mirror_requests_total"
    assert registry.counted(name, registry="docker.io", kind="blob", outcome="hit", source="local") == 1
    assert registry.counted(name, registry="docker.io", kind="blob", outcome="hit", source="peer") == 1
    assert registry.counted(name, registry="other", kind="tag", outcome="miss", source="none") == 1
    assert registry.counted(name, registry="docker.io", kind="tag", outcome="hit", source="local") == 1
    assert registry.counted("rykte_sent_bytes_total", source="peer", to="client") == len(b"a peer's layer")


def test_unsatisfiable_range_is_a_hit(registry: Registry) -> None:
    """A range beyond the end counts as a hit, because the content exists."""
    registry.client().get(blob_path(b"layer one"), headers={"Range": "bytes=9-"})
    hit = {"registry": "docker.io", "kind": "blob", "outcome": "hit", "source": "local"}
    assert registry.counted("rykte_mirror_requests_total", **hit) == 1


def test_peer_does_not_deliver(registry: Registry) -> None:
    """If a peer has the content but can't deliver it, the request counts as a miss."""
    registry.peers.put(b"lost", gone=True)
    registry.client().get(blob_path(b"lost"))
    miss = {"registry": "docker.io", "kind": "blob", "outcome": "miss", "source": "none"}
    assert registry.counted("rykte_mirror_requests_total", **miss) == 1
    assert registry.counted("rykte_requests_inflight") == 0


def test_running_requests(registry: Registry) -> None:
    """A request counts as running until its body ends."""
    with registry.client() as client:
        answer = client.get(blob_path(b"layer one"), buffered=False)
        assert registry.counted("rykte_requests_inflight") == 1
        assert answer.data == b"layer one"
        answer.close()
    assert registry.counted("rykte_requests_inflight") == 0
    until = {"kind": "blob", "source": "local"}
    assert registry.counted("rykte_request_latency_seconds_count", **until, until="first_byte") == 1
    assert registry.counted("rykte_request_latency_seconds_count", **until, until="last_byte") == 1


def test_client_disconnects(registry: Registry) -> None:
    """If the client leaves before the body begins, the body is closed, and the request ends."""
    content = registry.peers.put(b"a peer's layer")
    client = registry.client()
    with capture_logs() as logs:
        app: Any = client.application
        app(create_environ(blob_path(b"a peer's layer")), lambda *_: None).close()
    assert content.bodies[0].closed == 1
    assert registry.counted("rykte_requests_inflight") == 0
    assert [line["problem"] for line in logs if line["event"] == "request"] == [
        "the client went away before the body began"
    ]


def test_body_ends_early(registry: Registry) -> None:
    """If a body ends early, its sent bytes are counted, and the log names the reason."""
    registry.peers.put(b"a peer's layer", breaks_after=4)
    client = registry.client()
    with capture_logs() as logs:
        answer = client.get(blob_path(b"a peer's layer"), buffered=False)
        with pytest.raises(Interrupted):
            answer.get_data()
        answer.close()
    [line] = [line for line in logs if line["event"] == "request"]
    assert (line["bytes"], line["problem"]) == (4, "ended early: no holder is left")
    assert registry.counted("rykte_sent_bytes_total", source="peer", to="client") == 4
    assert registry.counted("rykte_request_latency_seconds_count", kind="blob", source="peer", until="last_byte") == 0


def test_log_line_of_a_request(registry: Registry) -> None:
    """Hits are logged at level info, and misses at level debug. Requests of mirrors are marked."""
    client = registry.client()
    with capture_logs() as logs:
        client.get("/v2/library/nginx/manifests/1.27", headers=FORWARDED)
        client.get("/v2/library/nginx/manifests/nope")
    hit, miss = (line for line in logs if line["event"] == "request")
    assert (hit["log_level"], hit["outcome"], hit["source"], hit["asked_by"]) == ("info", "hit", "local", "node-2")
    assert (hit["bytes"], hit["key"]) == (len(registry.image.manifest.content), NAME)
    assert (miss["log_level"], miss["outcome"], miss["bytes"]) == ("debug", "miss", 0)


def test_log_line_has_peer_and_speed(registry: Registry) -> None:
    """The log line of a relayed body names the peer and the rate."""
    registry.peers.put(b"a peer's layer", names=("node-3-a", "node-4-b"))
    client = registry.client()
    with capture_logs() as logs:
        client.get(blob_path(b"a peer's layer"))
        client.head(blob_path(b"a peer's layer"))
        client.get(blob_path(b"layer one"))
    get, head, local = (line for line in logs if line["event"] == "request")
    assert get["peer"] == head["peer"] == "node-3-a,node-4-b"
    assert get["mb_per_s"] >= 0
    assert "mb_per_s" not in head
    assert "peer" not in local


@pytest.mark.parametrize(
    ("method", "path", "problem"),
    [
        ("GET", "/v2/library/nginx/manifests/latest", "the registry resolves this tag"),
        ("HEAD", "/v2/a/secret/manifests/1", "the filter 'secret' excludes it"),
        ("GET", "/v2/a/manifests/1?ns=quay.io", "the registry quay.io is not mirrored"),
        ("GET", "/v2/a/blobs/sha256:12", "'sha256:12' is not a valid digest"),
        ("GET", "/v2/a/manifests/1?ns=a&ns=b", "ns is given more than once"),
        ("PUT", "/v2/a/manifests/1", "this mirror is read-only"),
    ],
)
def test_refused_request_is_logged(registry: Registry, method: str, path: str, problem: str) -> None:
    """Refused requests are logged at level info. It is no problem if the configuration leaves one to the registry."""
    admission = make_admission(registries={"docker.io"}, filters=(re.compile("secret"),))
    registry.tag_rule = make_tag_rule(registry.store, immutable="(?!)")
    client = registry.client(exclusion=admission.exclusion_reason)
    with capture_logs() as logs:
        client.open(path, method=method)
    [line] = logs
    is_normal = line.get("outcome") == "bypass"
    assert is_normal is ("registry" in problem or "filter" in problem)
    assert ("problem" in line) is not is_normal
    assert problem in line["reason" if is_normal else "problem"]
    assert line["log_level"] == "info"


def test_the_exporters_families_are_bounded() -> None:
    """Flask's metrics are grouped by endpoint, and unknown methods share one label."""
    registry = Registry(fast=True)
    client = registry.client()
    for method in ("GET", "AAA", "BBB"):
        client.open("/v2/a/manifests/v1", method=method)
    labels = {
        sample.labels["method"]
        for family in registry.metrics.registry.collect()
        for sample in family.samples
        if sample.name == "flask_http_request_total"
    }
    assert labels == {"GET", "OTHER"}


def test_a_check(registry: Registry) -> None:
    """Only requests of the doctor can start a check. containerd's credential is not enough."""
    checked: list[str] = []

    def diagnose() -> Mapping[str, Any]:
        checked.append("once")
        return {"findings": []}

    client = registry.client(diagnose=diagnose)
    assert client.get(DOCTOR_PATH).status_code == 404
    assert checked == []
    assert client.get(DOCTOR_PATH, headers=FORWARDED).json == {"findings": []}
    assert checked == ["once"]
