"""Limits for bodies that are sent to peers."""

import socket as native
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import gevent
import pytest
from gevent import socket

from app.limits import SMALL_BYTES
from app.local.body import LocalBody
from app.oci.key import Digest
from app.source import Body, SourceGone, Span
from app.telemetry.metrics import Metrics
from app.transfer.scheduler import FairScheduler
from app.transfer.uploads import MAX_BYTES_WITHOUT_SLOT, MIN_UPLOADS_WHEN_BUSY, SLOT_BYTES_PER_S, UploadRefused, Uploads
from lab.fakes.permissive import make_uploads
from lab.fakes.store import MemoryBlob
from tests.app.registry.test_views import Registry

LARGE = bytes(MAX_BYTES_WITHOUT_SLOT + 1)
LONG = 20.0
_SO_MAX_PACING_RATE, _TCP_NOTSENT_LOWAT = 47, 25
PEER = "node-2"
MIRROR = {"Rykte-Forwarded-By": PEER}
PATH = f"/v2/library/nginx/blobs/{Digest.of(LARGE)}"


def body(content: bytes) -> Body:
    """Return a body with all of the content."""
    return LocalBody(
        MemoryBlob(content), Span(0, len(content)), FairScheduler(), verification=None, on_read_error=pytest.fail
    )


def uploads(slots: float = 0, **more: Any) -> Uploads:
    """Return an `Uploads` with metrics of its own, and the rate that gives this number of slots."""
    return make_uploads(Metrics(), int(slots * SLOT_BYTES_PER_S), **more)


def start(given: Uploads, content: bytes, times: int = 1) -> list[Body]:
    """Start this number of bodies. Raises `UploadRefused`."""
    return [given.open(lambda: body(content), len(content), peer=PEER) for _ in range(times)]


def test_without_limits() -> None:
    """Without limits, any number of bodies can run, and they are counted."""
    given = uploads()
    begun = start(given, LARGE, 1000)
    assert given.running == 1000
    for each in begun:
        each.close()
        each.close()
    assert given.running == 0


def test_slots() -> None:
    """Only as many bodies run as there are slots. A slot can be used again when its body is closed."""
    given = uploads(slots=2, slot_timeout_s=0.0)
    first, _ = start(given, LARGE, 2)
    with pytest.raises(UploadRefused):
        start(given, LARGE)
    first.close()
    start(given, LARGE)


def test_slot_is_taken_before_opening() -> None:
    """Requests that arrive while a body is being opened can't take its slot."""
    given = uploads(slots=2, slot_timeout_s=0.0)

    def open_slowly() -> Body:
        gevent.sleep(0)
        return body(LARGE)

    def respond() -> bool:
        try:
            given.open(open_slowly, len(LARGE), peer=PEER)
        except UploadRefused:
            return False
        return True

    requests = [gevent.spawn(respond) for _ in range(29)]
    assert sum(each.get() for each in requests) == 2


@pytest.mark.parametrize("error", [SourceGone("deleted"), gevent.GreenletExit()])
def test_slot_is_free_after_an_error(error: BaseException) -> None:
    """If the content can't be opened, the slot is released."""
    given = uploads(slots=1, slot_timeout_s=0.0)

    def fail() -> Body:
        raise error

    with pytest.raises(type(error)):
        given.open(fail, len(LARGE), peer=PEER)
    assert given.running == 0
    start(given, LARGE)


def test_waiting_requests_get_slots_in_order() -> None:
    """Free slots go to the waiting requests in the order of their arrival. Requests that have ended are skipped."""
    given = uploads(slots=1, slot_timeout_s=LONG)
    (held,) = start(given, LARGE)
    waiting = [gevent.spawn(start, given, LARGE) for _ in range(4)]
    gevent.idle()
    assert not any(each.ready() for each in waiting)
    waiting.pop(1).kill()
    for number in range(3):
        held.close()
        (held,) = waiting[number].get()
        assert [each.ready() for each in waiting] == [each <= number for each in range(3)]
    held.close()
    assert given.running == 0


def test_killed_request_passes_its_slot_on() -> None:
    """If a waiting request is killed, the next one gets the slot."""
    given = uploads(slots=1, slot_timeout_s=LONG)
    (held,) = start(given, LARGE)
    first, second = (gevent.spawn(start, given, LARGE) for _ in range(2))
    gevent.idle()
    first.kill(block=False)
    held.close()
    second.get()[0].close()
    assert given.running == 0


def test_small_content_needs_no_slot() -> None:
    """Small content is sent without a slot. Above `SMALL_BYTES` it counts as running, and peers must share it."""
    given = uploads(slots=1, can_share=lambda _peer: True, slot_timeout_s=0.0)
    start(given, LARGE)
    start(given, bytes(SMALL_BYTES), 5)
    assert given.running == 1
    first, _ = start(given, bytes(MAX_BYTES_WITHOUT_SLOT), 2)
    with pytest.raises(UploadRefused):
        start(given, bytes(SMALL_BYTES + 1))
    first.close()
    assert given.running == 2
    with pytest.raises(UploadRefused):
        start(given, LARGE)


@pytest.mark.parametrize(("rate", "most"), [(5, 5), (5.9, 5), (0.5, 1)])
def test_a_rate_limits_the_slots(rate: float, most: int) -> None:
    """If the upload rate is limited, there are fewer slots, so that each body is fast enough for other mirrors."""
    given = uploads(rate, slot_timeout_s=0.0)
    start(given, LARGE, most)
    with pytest.raises(UploadRefused):
        start(given, LARGE)


@pytest.fixture
def connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Both ends of a TCP connection."""
    with closing(socket.socket()) as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        theirs = socket.create_connection(listener.getsockname())
        ours, _ = listener.accept()
    with closing(ours), closing(theirs):
        yield ours, theirs


def test_rate(connection: tuple[socket.socket, socket.socket]) -> None:
    """Running bodies share the rate, and only few bytes wait in a socket. Later responses are not limited."""

    def limits(client: socket.socket) -> tuple[int, int]:
        rate = client.getsockopt(native.SOL_SOCKET, _SO_MAX_PACING_RATE, 8)
        return int.from_bytes(rate, "little"), client.getsockopt(native.IPPROTO_TCP, _TCP_NOTSENT_LOWAT)

    ours, theirs = connection
    given, unlimited = make_uploads(Metrics(), 10_000_000), limits(ours)
    (first,) = start(given, LARGE)
    sending = gevent.spawn(first.send_to, ours)
    received = len(theirs.recv(1))
    assert limits(ours) == (10_000_000, 256 * 1024)
    with given.pacer.pacing(theirs):
        assert limits(ours)[0] == limits(theirs)[0] == 5_000_000
    while received < len(LARGE):
        received += len(theirs.recv(1 << 20))
    sending.get()
    assert limits(ours) == unlimited


def test_no_free_slot() -> None:
    """If no slot is free, other mirrors get a 503 for a large body, but not for HEAD. Local clients are served."""
    registry = Registry()
    registry.uploads = given = make_uploads(registry.metrics, SLOT_BYTES_PER_S, slot_timeout_s=0.0)
    registry.store.put_blob(LARGE)
    client = registry.client()
    held = client.get(PATH, headers=MIRROR, buffered=False)
    assert client.get(PATH, headers=MIRROR).status_code == 503
    assert client.get(PATH).status_code == 200
    assert registry.counted("rykte_uploads_refused_total") == 1
    answer: Any = client.head(PATH, headers=MIRROR)
    assert (answer.status_code, answer.headers["Rykte-Load"]) == (200, "1")
    held.close()
    answer = client.head(PATH, headers=MIRROR)
    assert (answer.status_code, answer.headers["Rykte-Load"]) == (200, "0")
    assert given.running == 0


def test_load_header() -> None:
    """Only other mirrors get the header with the load, which includes the bodies that the asker receives."""
    registry = Registry()
    registry.uploads = make_uploads(registry.metrics)
    registry.store.put_blob(LARGE)
    client = registry.client()
    held = client.get(PATH, headers=MIRROR, buffered=False)
    assert client.head(PATH, headers=MIRROR).headers["Rykte-Load"] == "1"
    assert "Rykte-Load" not in client.head(PATH).headers
    assert registry.counted("rykte_uploads_running") == 1
    held.close()


def test_coordinator_decides_if_many_bodies_run() -> None:
    """If many bodies run, a peer is refused unless it forces the request, or all bodies wait for their files to grow.

    Parts of content are never refused, and neither are nodes that ask no coordinators.
    """
    registry, caught_up = Registry(), MIN_UPLOADS_WHEN_BUSY - 1
    registry.uploads = uploads(can_share=lambda peer: peer != "old", caught_up=lambda: caught_up)
    registry.store.put_blob(LARGE)
    client = registry.client()

    def status(**headers: str) -> int:
        with client.get(PATH, headers=MIRROR | headers) as response:
            return response.status_code

    running = start(registry.uploads, LARGE, MIN_UPLOADS_WHEN_BUSY)
    assert status() == status(**{"Rykte-Placed": "1"}) == 503
    assert status(**{"Rykte-Force": "1"}) == status(**{"Rykte-Forwarded-By": "old"}) == 200
    assert status(Range="bytes=5-9") == 206
    caught_up = MIN_UPLOADS_WHEN_BUSY
    assert status() == 200
    caught_up = 0
    running[0].close()
    assert status() == 200
