"""How a mirror counts and logs each request for a manifest or a blob.

Each request adds one to `rykte_mirror_requests_total`, with labels for its registry, its kind (tag, manifest or blob),
its outcome and its source. The source is `local` for the node's own store, or `peer`. The *outcome* is one of these:

- `hit`: a source has the content.
- `miss`: no source delivers it, so containerd goes on to the registry.
- `bypass`: the operator's options leave the request to the registry.
- `refused`: the mirror does not serve it now, and the client is expected to ask again.

The fixture `mirror` has `docker.io/library/nginx:1.27`, whose first layer is `layer one`. Only docker.io is configured
as a registry. `mirror.peers.put` gives content to the peers, and `FROM_PEER` marks a request as that of `node-2`.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import gevent
import pytest
from structlog.testing import capture_logs
from werkzeug.test import create_environ

from app.content.values import Descriptor
from app.oci.key import Digest
from app.registry.record import DeferredCalls, FoundContent, RecordedBody, RequestRecord, RequestRecorder
from app.source import Content, Interrupted
from app.telemetry.metrics import Metrics
from lab.fakes.peers import query_for
from lab.fakes.permissive import make_admission
from lab.waiting import wait_until, wait_until_equal
from tests.app.registry.registry_app import FROM_PEER, IMAGE_NAME, MATCHES_NO_TAG, RegistryApp, blob_path

LAYER = Descriptor(Digest.of(b"layer"), len(b"layer"), "")
#: Content for requests that end without a body.
UNOPENED_LAYER = Content(LAYER, lambda _span: pytest.fail("opened"))


def record_request(recorder: RequestRecorder, registry: str, *, is_hit: bool) -> None:
    query = query_for(b"layer")
    query = replace(query, key=replace(query.key, registry=registry))
    found = FoundContent("local", UNOPENED_LAYER) if is_hit else None
    RequestRecord(recorder, query, "GET", found).close()


def raise_error() -> None:
    raise ValueError("a bug")


def scrape(metrics: Metrics) -> None:
    """Read all metrics, as Prometheus does."""
    list(metrics.registry.collect())


# -- `DeferredCalls` puts off the recording, so that it delays no response --


def test_deferred_calls_keep_their_order_and_run_after_other_greenlets() -> None:
    calls: list[str] = []
    defer = DeferredCalls()

    defer(partial(calls.append, "first"))
    defer(partial(calls.append, "second"))
    gevent.spawn(calls.append, "other")
    gevent.sleep(0)  # one turn of the event loop, in which the other greenlet must come first
    wait_until_equal("the calls", lambda: calls, ["other", "first", "second"])

    defer(partial(calls.append, "third"))
    wait_until_equal("the calls after the queue has been empty", lambda: calls, ["other", "first", "second", "third"])


def test_a_deferred_call_that_fails_does_not_prevent_the_next() -> None:
    calls: list[str] = []
    defer = DeferredCalls()

    defer(partial(calls.append, "first"))
    defer(raise_error)
    defer(partial(calls.append, "third"))

    wait_until("the first call is made", lambda: calls)
    assert calls == ["first", "third"]


# -- the label `registry` --
# Clients can name any registry, but Prometheus needs few label values. So a registry counts as `other`, unless it is
# configured or has had a hit.


def test_after_a_miss_only_a_configured_registry_has_its_own_label() -> None:
    metrics = Metrics()
    recorder = RequestRecorder(metrics, ["docker.io"])

    record_request(recorder, "docker.io", is_hit=False)
    record_request(recorder, "quay.io", is_hit=False)
    scrape(metrics)  # so that only the missing hit can explain `other`

    assert recorder.registry_label("docker.io") == "docker.io"
    assert recorder.registry_label("quay.io") == "other"


def test_a_new_registry_gets_its_label_only_after_a_scrape() -> None:
    """Prometheus computes rates between scrapes, so it would lose the requests in a series' first scrape.

    A hit therefore only creates the registry's series, at zero. Requests count as `other` until these have been
    scraped.
    """
    metrics = Metrics()
    recorder = RequestRecorder(metrics, ["docker.io"])

    record_request(recorder, "quay.io", is_hit=False)  # an earlier miss must not keep it from getting a label
    record_request(recorder, "quay.io", is_hit=True)
    assert recorder.registry_label("quay.io") == "other"
    # The hit was a local one, but it has created the series for all sources.
    labels = {"registry": "quay.io", "kind": "blob", "outcome": "hit", "source": "peer"}
    assert metrics.registry.get_sample_value("rykte_mirror_requests_total", labels) == 0

    scrape(metrics)
    record_request(recorder, "quay.io", is_hit=False)  # now any request counts under the label
    assert recorder.registry_label("quay.io") == "quay.io"


def test_only_the_first_registries_with_a_hit_get_their_own_label() -> None:
    metrics = Metrics()
    recorder = RequestRecorder(metrics, ["docker.io"])
    registries = [f"registry-{number}.example" for number in range(1000)]
    for registry in registries:
        record_request(recorder, registry, is_hit=True)
    scrape(metrics)

    for registry in (*registries, "docker.io"):
        record_request(recorder, registry, is_hit=True)

    labels = {recorder.registry_label(registry) for registry in registries}
    assert 30 < len(labels) < 50  # about the limit of 32, and far from 1000
    assert "other" in labels
    assert recorder.registry_label("docker.io") == "docker.io"


# -- metrics: each request is counted once, and its bytes while they flow --


class BodyThatReadsMetrics:
    """Pretends to send five bytes. On the way it reads their count, first as the API and then as Prometheus does."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self.sent = 0
        self.count_after_one_byte: float | None = None
        self.count_after_three_bytes: float | None = None

    def send_to(self, _client: object) -> None:
        self.sent = 1
        self.count_after_one_byte = self._metrics.traffic().to_peers
        self.sent = 3
        labels = {"source": "local", "to": "peer"}
        self.count_after_three_bytes = self._metrics.registry.get_sample_value("rykte_sent_bytes_total", labels)
        self.sent = 5

    def close(self) -> None:
        pass


def test_the_bytes_of_a_running_body_are_counted_at_once_and_only_once() -> None:
    """A large layer takes minutes, and would show as one spike if it were counted only at its end."""
    metrics = Metrics()
    body = BodyThatReadsMetrics(metrics)
    peers_query = replace(query_for(b"layer"), forwarded_by="n2")
    found = FoundContent("local", Content(LAYER, lambda _span: body))
    recorded_body = RecordedBody(body, RequestRecord(RequestRecorder(metrics, []), peers_query, "GET", found))

    recorded_body.send_to(None)
    recorded_body.close()

    assert body.count_after_one_byte == 1
    assert body.count_after_three_bytes == 3
    assert metrics.traffic().to_peers == 5
    assert not metrics.progress_callbacks  # the metrics no longer poll the closed body


@pytest.mark.parametrize(
    ("peers", "outcome"), [pytest.param((), "refused", id="no peer yet"), pytest.param(("n2",), "hit", id="peer found")]
)
def test_a_broken_response_is_a_hit_only_if_a_peer_was_found(peers: tuple[str, ...], outcome: str) -> None:
    """A response can begin while the mirror still searches for a peer. If it ends then, the client will ask again."""
    metrics = Metrics()
    query = query_for(b"layer")
    content = Content(LAYER, lambda _span: pytest.fail("opened"), peers=lambda: peers)
    record = RequestRecord(RequestRecorder(metrics, [query.key.registry]), query, "GET", FoundContent("peer", content))

    record.close(problem="ended early")

    labels = {"registry": query.key.registry, "kind": "blob", "source": "peer", "outcome": outcome}
    assert metrics.registry.get_sample_value("rykte_mirror_requests_total", labels) == 1


def test_requests_are_counted_by_registry_kind_outcome_and_source(mirror: RegistryApp) -> None:
    mirror.peers.put(b"a peer's layer")
    client = mirror.client()
    client.get(blob_path(b"layer one"))
    client.get(blob_path(b"a peer's layer"))
    client.get("/v2/library/nginx/manifests/nope?ns=quay.io")
    client.get("/v2/library/nginx/manifests/1.27")

    name = "rykte_mirror_requests_total"
    assert mirror.read_metric(name, registry="docker.io", kind="blob", outcome="hit", source="local") == 1
    assert mirror.read_metric(name, registry="docker.io", kind="blob", outcome="hit", source="peer") == 1
    assert mirror.read_metric(name, registry="other", kind="tag", outcome="miss", source="none") == 1
    assert mirror.read_metric(name, registry="docker.io", kind="tag", outcome="hit", source="local") == 1
    assert mirror.read_metric("rykte_sent_bytes_total", source="peer", to="client") == len(b"a peer's layer")


def test_a_range_beyond_the_end_is_a_hit_because_the_content_exists(mirror: RegistryApp) -> None:
    """`layer one` has nine bytes, so the response is a 416."""
    mirror.client().get(blob_path(b"layer one"), headers={"Range": "bytes=9-"})

    hit = {"registry": "docker.io", "kind": "blob", "outcome": "hit", "source": "local"}
    assert mirror.read_metric("rykte_mirror_requests_total", **hit) == 1


def test_content_that_a_peer_has_but_does_not_deliver_is_a_miss(mirror: RegistryApp) -> None:
    mirror.peers.put(b"lost", is_gone=True)
    mirror.client().get(blob_path(b"lost"))

    miss = {"registry": "docker.io", "kind": "blob", "outcome": "miss", "source": "none"}
    assert mirror.read_metric("rykte_mirror_requests_total", **miss) == 1
    assert mirror.read_metric("rykte_requests_inflight") == 0


def test_a_request_counts_as_running_until_its_body_ends(mirror: RegistryApp) -> None:
    with mirror.client() as client:
        response = client.get(blob_path(b"layer one"), buffered=False)
        assert mirror.read_metric("rykte_requests_inflight") == 1
        assert response.data == b"layer one"
        response.close()
    assert mirror.read_metric("rykte_requests_inflight") == 0

    labels = {"kind": "blob", "source": "local"}
    assert mirror.read_metric("rykte_request_latency_seconds_count", **labels, until="first_byte") == 1
    assert mirror.read_metric("rykte_request_latency_seconds_count", **labels, until="last_byte") == 1


# -- log lines: each request has one, which says why it has failed or was not served --


def test_a_body_that_the_client_never_reads_is_closed(mirror: RegistryApp) -> None:
    content = mirror.peers.put(b"a peer's layer")
    client = mirror.client()

    with capture_logs() as logs:
        app: Any = client.application
        # The test client would begin to read, so call the app as a server does whose client has gone.
        body = app(create_environ(blob_path(b"a peer's layer")), lambda *_: None)
        body.close()

    assert content.bodies[0].close_calls == 1
    assert mirror.read_metric("rykte_requests_inflight") == 0
    assert [line["problem"] for line in logs if line["event"] == "request"] == [
        "the client went away before the body began"
    ]


def test_a_broken_body_is_recorded_with_its_reason_and_bytes(mirror: RegistryApp) -> None:
    mirror.peers.put(b"a peer's layer", breaks_after=4)
    client = mirror.client()
    with capture_logs() as logs:
        response = client.get(blob_path(b"a peer's layer"), buffered=False)
        with pytest.raises(Interrupted):
            response.get_data()
        response.close()

    [line] = [line for line in logs if line["event"] == "request"]
    assert line["bytes"] == 4
    assert line["problem"] == "ended early: no holder is left"
    assert mirror.read_metric("rykte_sent_bytes_total", source="peer", to="client") == 4
    assert mirror.read_metric("rykte_request_latency_seconds_count", kind="blob", source="peer", until="last_byte") == 0


def test_hits_are_logged_as_info_and_misses_as_debug(mirror: RegistryApp) -> None:
    client = mirror.client()
    with capture_logs() as logs:
        client.get("/v2/library/nginx/manifests/1.27", headers=FROM_PEER)
        client.get("/v2/library/nginx/manifests/nope")

    hit, miss = (line for line in logs if line["event"] == "request")
    assert hit["log_level"] == "info"
    assert hit["outcome"] == "hit"
    assert hit["source"] == "local"
    assert hit["asked_by"] == "node-2"
    assert hit["bytes"] == len(mirror.image.manifest.content)
    assert hit["key"] == IMAGE_NAME
    assert miss["log_level"] == "debug"
    assert miss["outcome"] == "miss"
    assert miss["bytes"] == 0


def test_the_log_line_names_the_peers_that_have_sent_the_body(mirror: RegistryApp) -> None:
    mirror.peers.put(b"a peer's layer", names=("node-3-a", "node-4-b"))
    client = mirror.client()
    with capture_logs() as logs:
        client.get(blob_path(b"a peer's layer"))
        client.head(blob_path(b"a peer's layer"))
        client.get(blob_path(b"layer one"))

    get, head, local = (line for line in logs if line["event"] == "request")
    assert get["peer"] == head["peer"] == "node-3-a,node-4-b"
    assert get["mb_per_s"] >= 0
    assert "mb_per_s" not in head
    assert "peer" not in local


def log_line_of_unserved_request(mirror: RegistryApp, method: str, path: str) -> Mapping[str, Any]:
    """Send a request to a mirror that resolves no tags, and serves only docker.io without the names with `secret`."""
    mirror.admission = make_admission(registries={"docker.io"}, filters=(re.compile("secret"),))
    mirror.name_options = {"immutable": MATCHES_NO_TAG}
    client = mirror.client()
    with capture_logs() as logs:
        client.open(path, method=method)
    (line,) = logs
    return line


@pytest.mark.parametrize(
    ("method", "path", "reason"),
    [
        ("GET", "/v2/library/nginx/manifests/latest", "the registry resolves this tag"),
        ("HEAD", "/v2/a/secret/manifests/1", "the filter 'secret' excludes it"),
        ("GET", "/v2/a/manifests/1?ns=quay.io", "the registry quay.io is not mirrored"),
    ],
    ids=["tag", "filter", "other registry"],
)
def test_a_request_left_to_the_registry_is_logged_as_a_bypass(
    mirror: RegistryApp, method: str, path: str, reason: str
) -> None:
    line = log_line_of_unserved_request(mirror, method, path)

    assert line["log_level"] == "info"
    assert line["outcome"] == "bypass"
    assert reason in line["reason"]
    assert "problem" not in line


@pytest.mark.parametrize(
    ("method", "path", "problem"),
    [
        ("GET", "/v2/a/blobs/sha256:12", "'sha256:12' is not a valid digest"),
        ("GET", "/v2/a/manifests/1?ns=a&ns=b", "ns is given more than once"),
        ("PUT", "/v2/a/manifests/1", "this mirror is read-only"),
    ],
    ids=["digest", "ns", "write"],
)
def test_an_invalid_request_is_logged_with_its_problem(
    mirror: RegistryApp, method: str, path: str, problem: str
) -> None:
    line = log_line_of_unserved_request(mirror, method, path)

    assert line["log_level"] == "info"
    assert line.get("outcome") != "bypass"
    assert problem in line["problem"]
