"""Tests the labels with which requests are counted, and that `DeferredCalls` lets other greenlets run first."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import gevent
import pytest

from app.content.values import Descriptor
from app.oci.key import Digest
from app.registry.record import DeferredCalls, FoundContent, RecordedBody, RequestRecord, RequestRecorder
from app.source import Content
from app.telemetry.metrics import Metrics
from lab.fakes.peers import query_for

LONG = 5.0
HIT = {"kind": "blob", "outcome": "hit", "source": "peer"}


def test_other_greenlets_run_first() -> None:
    """Greenlets that are ready run before postponed calls, which keep their order."""
    made = list[str]()
    later = DeferredCalls()
    for name in ("first", "second"):
        later(partial(made.append, name))
    gevent.spawn(made.append, "other")
    gevent.sleep(0)
    with gevent.Timeout(LONG):
        while len(made) < 3:
            gevent.sleep(0.001)
    assert made == ["other", "first", "second"]
    later(partial(made.append, "third"))
    with gevent.Timeout(LONG):
        while len(made) < 4:
            gevent.sleep(0.001)


def test_a_postponed_call_fails() -> None:
    """If one of the postponed calls fails, the others are made all the same."""
    made = list[str]()
    later = DeferredCalls()
    for call in (partial(made.append, "first"), partial(int, "no number"), partial(made.append, "third")):
        later(call)
    with gevent.Timeout(LONG):
        while not made:
            gevent.sleep(0.001)
    assert made == ["first", "third"]


def test_limited_number_of_labels() -> None:
    """A registry has its own label if it is configured, or among the first ones with a hit. The rest share `other`."""
    recorder = RequestRecorder(metrics := Metrics(), ["docker.io"])
    content = Content(Descriptor(Digest.of(b"layer"), 5, ""), lambda _span: pytest.fail("opened"))

    def label_after(registry: str, outcome: str) -> str:
        query = query_for(b"layer")
        query = replace(query, key=replace(query.key, registry=registry))
        RequestRecord(recorder, query, "GET", FoundContent("local", content) if outcome == "hit" else None).close()
        return recorder.registry_label(registry)

    assert label_after("docker.io", "miss") == "docker.io"
    assert label_after("quay.io", "miss") == "other"
    assert label_after("quay.io", "hit") == "other"  # until Prometheus has seen its time series at 0
    assert metrics.registry.get_sample_value("rykte_mirror_requests_total", {"registry": "quay.io", **HIT}) == 0
    list(metrics.registry.collect())
    assert label_after("quay.io", "miss") == "quay.io"
    for number in range(1000):
        label_after(f"registry-{number}.example", "hit")
    list(metrics.registry.collect())
    labels = {label_after(f"registry-{number}.example", "hit") for number in range(1000)}
    assert 30 < len(labels) < 50
    assert "other" in labels
    assert label_after("docker.io", "hit") == "docker.io"


def test_counters_move_with_a_body() -> None:
    """Whoever reads the counters sees the bytes of a body that is still being sent, and each byte counts once."""
    metrics, query, seen = Metrics(), replace(query_for(b"layer"), forwarded_by="n2"), []

    def send_to(_client: object) -> None:
        body.sent = 1
        seen.append(metrics.traffic().to_peers)
        body.sent = 3
        seen.append(metrics.registry.get_sample_value("rykte_sent_bytes_total", {"source": "local", "to": "peer"}))
        body.sent = 5

    body = SimpleNamespace(sent=0, send_to=send_to, close=lambda: None)
    content = Content(Descriptor(Digest.of(b"layer"), 5, ""), lambda _span: body)
    recorded = RecordedBody(
        body, RequestRecord(RequestRecorder(metrics, []), query, "GET", FoundContent("local", content))
    )
    recorded.send_to(None)
    recorded.close()
    assert [*seen, metrics.traffic().to_peers] == [1, 3, 5]
    assert not metrics.progress_callbacks


@pytest.mark.parametrize(("peers", "outcome"), [((), "refused"), (("n2",), "hit")])
def test_empty_response_is_no_hit(peers: tuple[str, ...], outcome: str) -> None:
    """A response that ends before any peer is found counts as refused, since the client will repeat its request."""
    metrics, query = Metrics(), query_for(b"layer")
    content = Content(Descriptor(Digest.of(b"layer"), 5, ""), lambda _span: pytest.fail("opened"), peers=lambda: peers)
    RequestRecord(RequestRecorder(metrics, [query.key.registry]), query, "GET", FoundContent("peer", content)).close(
        problem="ended early"
    )
    labels = {"registry": query.key.registry, "kind": "blob", "source": "peer", "outcome": outcome}
    assert metrics.registry.get_sample_value("rykte_mirror_requests_total", labels) == 1
