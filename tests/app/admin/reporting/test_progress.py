"""The document of a pull, from the real record."""

import msgspec
import pytest

from app.admin.documents import PullInfo, to_json
from app.admin.reporting.progress import describe
from app.pulls.record import FallbackReason, Origin
from app.source import Kind
from tests.app.pulls.pulling_node import IMAGE, MB, PullingNode, query

FIRST, SECOND, THIRD = IMAGE.layers


def described(scene: PullingNode) -> PullInfo:
    return describe(
        (scene.pulls.running or scene.pulls.finished)[-1],
        "node-1",
        scene.clock.now,
        epoch=1000.0,
        has_fallen_back=False,
    )


def test_running_pull() -> None:
    """A running pull has its speed and remaining time, and a layer that was there does not count as work."""
    scene = PullingNode()
    scene.store.put_blob(FIRST.content)
    began_at, pull = scene.clock.now, scene.begin_pull()
    scene.request(SECOND)
    scene.request(THIRD)
    assert described(scene).remaining_s is None
    pull.parts[SECOND.digest].origin = Origin.PEERS
    pull.parts[SECOND.digest].senders["node-2"] = 0
    for offset in (1 * MB, 5 * MB):
        scene.pass_time(1)
        scene.pulls.counter.advance(pull, pull.parts[SECOND.digest], offset)

    document = described(scene)

    assert (document.state, document.began_at, document.seconds) == ("running", 1000 + began_at, 2)
    assert (document.from_peers, document.size - document.received) == (5 * MB, 15 * MB)
    assert (document.bytes_per_s, document.remaining_s) == pytest.approx((2.5 * MB, 6), rel=0.001)
    assert [(part.kind, part.state) for part in document.parts] == [
        ("manifest", "complete"),
        ("config", "complete"),
        ("layer", "present"),
        ("layer", "running"),
        ("layer", "waiting"),
    ]
    moving, waiting = document.parts[3:]
    assert (moving.source, moving.peers, moving.wait_s, moving.bytes_per_s) == ("peers", ["node-2"], 1, 2.5 * MB)
    assert (waiting.wait_s, waiting.bytes_per_s) == (2, None)


def test_failed_pull() -> None:
    """A cancelled pull has failed, and so have its open layers. Its time ends with its last byte."""
    scene = PullingNode()
    scene.begin_pull()
    scene.request(FIRST)
    scene.pass_time(0.8)
    scene.set_progress(FIRST, MB)
    scene.pass_time(0.2)
    scene.discard_pulls()
    scene.pass_time(10)
    document = described(scene)
    assert (document.state, document.seconds, document.remaining_s) == ("failed", 1, None)
    assert [part.state for part in document.parts[2:]] == ["failed"] * 3


def test_a_pull_without_the_mirror_has_no_speed() -> None:
    """The mirror has seen only when the layers arrived, so it tells no speed."""
    scene = PullingNode()
    for blob in IMAGE.blobs.values():
        scene.set_progress(blob, 0)
        scene.commit(blob)
    scene.store_image()
    assert (described(scene).from_registry > 30 * MB, described(scene).bytes_per_s) == (True, 0)


@pytest.mark.parametrize("knows_size", [True, False])
def test_a_range_beyond_the_end(knows_size: bool) -> None:
    """A client can't make a document invalid by the range that it requests, or count more bytes than a layer has."""
    scene = PullingNode()
    if knows_size:
        scene.begin_pull()
    for start in (0, 10**18 - 1):
        scene.record_request(query(Kind.BLOB, FIRST.digest, start))
    document = msgspec.json.decode(to_json(described(scene)), type=PullInfo)
    assert document.from_registry < 11 * MB or not knows_size


@pytest.mark.parametrize("why", FallbackReason)
def test_reasons_and_short_digests(why: FallbackReason) -> None:
    """Each reason has a sentence. No layer's whole digest is told, since it would give access to the layer."""
    scene = PullingNode()
    scene.begin_pull().parts[FIRST.digest].fallback_reason = why
    document = described(scene)
    assert (document.parts[2].fallback_reason, document.parts[2].digest) == (why, str(FIRST.digest)[:19])
    assert document.parts[2].fallback_text
    assert FIRST.digest.hex not in repr(document)
