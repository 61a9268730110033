"""`Uploads` limits the bodies that a node sends to its peers at once.

With `--upload-rate`, a large body needs a *slot*, of which there is one for each MB/s. Apart from that, a node with
several running uploads is *busy*. It then refuses a peer that can ask a coordinator for another source (`can_share`).
"""

import socket as native_socket
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import gevent
import pytest
from gevent import socket

from app.limits import SMALL_BYTES
from app.local.body import LocalBody
from app.source import Body, SourceGone, Span
from app.telemetry.metrics import Metrics
from app.transfer.scheduler import FairScheduler
from app.transfer.uploads import MAX_BYTES_WITHOUT_SLOT, MIN_UPLOADS_WHEN_BUSY, SLOT_BYTES_PER_S, UploadRefused, Uploads
from lab.fakes.permissive import make_uploads
from lab.fakes.store import MemoryBlob
from tests.app.registry.registry_app import RegistryApp, blob_path

#: The smallest content that needs a slot.
LARGE = bytes(MAX_BYTES_WITHOUT_SLOT + 1)
LARGE_PATH = blob_path(LARGE)
PEER = "node-2"
FROM_PEER = {"Rykte-Forwarded-By": PEER}
#: As the number of slots, this means that there is no `--upload-rate`.
UNLIMITED = 0
LONG_TIMEOUT_S = 20.0
#: Linux's numbers of two socket options.
_SO_MAX_PACING_RATE = 47
_TCP_NOTSENT_LOWAT = 25


def body_of(content: bytes) -> Body:
    return LocalBody(
        MemoryBlob(content), Span(0, len(content)), FairScheduler(), verification=None, on_read_error=pytest.fail
    )


def uploads_with(*, slots: float, **options: Any) -> Uploads:
    """Return an `Uploads` with the rate that gives this number of slots."""
    return make_uploads(Metrics(), int(slots * SLOT_BYTES_PER_S), **options)


def open_uploads(uploads: Uploads, content: bytes, *, count: int = 1) -> list[Body]:
    """Open bodies for a peer, which count as running until they are closed. Raises `UploadRefused`."""
    return [uploads.open(lambda: body_of(content), len(content), peer=PEER) for _ in range(count)]


def test_without_a_rate_any_number_of_uploads_run_and_are_counted() -> None:
    uploads = uploads_with(slots=UNLIMITED)
    bodies = open_uploads(uploads, LARGE, count=1000)
    assert uploads.running == 1000

    for each in bodies:
        each.close()
        each.close()  # a second call must not count again
    assert uploads.running == 0


def test_each_large_body_holds_a_slot_until_it_is_closed() -> None:
    uploads = uploads_with(slots=2, slot_timeout_s=0.0)
    first, _ = open_uploads(uploads, LARGE, count=2)

    with pytest.raises(UploadRefused):
        open_uploads(uploads, LARGE)
    first.close()
    open_uploads(uploads, LARGE)  # is not refused


def test_requests_that_arrive_while_a_body_is_opened_can_not_take_its_slot() -> None:
    uploads = uploads_with(slots=2, slot_timeout_s=0.0)

    def open_slowly() -> Body:
        gevent.sleep(0)
        return body_of(LARGE)

    def try_to_open() -> bool:
        try:
            uploads.open(open_slowly, len(LARGE), peer=PEER)
        except UploadRefused:
            return False
        return True

    requests = [gevent.spawn(try_to_open) for _ in range(29)]
    were_opened = [request.get() for request in requests]
    assert were_opened.count(True) == 2


@pytest.mark.parametrize("error", [SourceGone("deleted"), gevent.GreenletExit()])
def test_the_slot_is_released_if_the_content_can_not_be_opened(error: BaseException) -> None:
    uploads = uploads_with(slots=1, slot_timeout_s=0.0)

    def fail() -> Body:
        raise error

    with pytest.raises(type(error)):
        uploads.open(fail, len(LARGE), peer=PEER)
    assert uploads.running == 0
    open_uploads(uploads, LARGE)  # is not refused


def test_waiting_requests_get_a_free_slot_in_the_order_of_their_arrival() -> None:
    uploads = uploads_with(slots=1, slot_timeout_s=LONG_TIMEOUT_S)
    (slot_holder,) = open_uploads(uploads, LARGE)
    waiting = [gevent.spawn(open_uploads, uploads, LARGE) for _ in range(4)]
    gevent.idle()
    assert not any(request.ready() for request in waiting)
    waiting.pop(1).kill()  # a request that has ended is skipped

    while waiting:
        slot_holder.close()
        (slot_holder,) = waiting.pop(0).get()
        assert not any(request.ready() for request in waiting)

    slot_holder.close()
    assert uploads.running == 0


def test_if_a_waiting_request_is_killed_the_next_one_gets_the_slot() -> None:
    uploads = uploads_with(slots=1, slot_timeout_s=LONG_TIMEOUT_S)
    (slot_holder,) = open_uploads(uploads, LARGE)
    first, second = (gevent.spawn(open_uploads, uploads, LARGE) for _ in range(2))
    gevent.idle()

    first.kill(block=False)
    slot_holder.close()

    (body_of_second,) = second.get()
    body_of_second.close()
    assert uploads.running == 0


def test_smaller_content_needs_no_slot_but_medium_content_makes_a_node_busy() -> None:
    uploads = uploads_with(slots=1, can_share=lambda _peer: True, slot_timeout_s=0.0)
    open_uploads(uploads, LARGE)  # takes the only slot

    # Small content does not even count as running.
    open_uploads(uploads, bytes(SMALL_BYTES), count=5)
    assert uploads.running == 1

    # Medium content does, and with three uploads the node is busy.
    medium_upload, _ = open_uploads(uploads, bytes(MAX_BYTES_WITHOUT_SLOT), count=2)
    with pytest.raises(UploadRefused):
        open_uploads(uploads, bytes(SMALL_BYTES + 1))

    # Its end frees no slot.
    medium_upload.close()
    assert uploads.running == 2
    with pytest.raises(UploadRefused):
        open_uploads(uploads, LARGE)


@pytest.mark.parametrize(
    ("rate_in_slots", "slot_count"),
    [pytest.param(5, 5, id="exact"), pytest.param(5.9, 5, id="rounded down"), pytest.param(0.5, 1, id="at least one")],
)
def test_the_rate_decides_the_number_of_slots(rate_in_slots: float, slot_count: int) -> None:
    """With more uploads, each would be so slow that its peer gives up."""
    uploads = uploads_with(slots=rate_in_slots, slot_timeout_s=0.0)

    open_uploads(uploads, LARGE, count=slot_count)

    with pytest.raises(UploadRefused):
        open_uploads(uploads, LARGE)


@pytest.fixture
def connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    """The server's and the client's end of a TCP connection."""
    with closing(socket.socket()) as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        client = socket.create_connection(listener.getsockname())
        server, _ = listener.accept()
    with closing(server), closing(client):
        yield server, client


def pacing_rate(connection: socket.socket) -> int:
    return int.from_bytes(connection.getsockopt(native_socket.SOL_SOCKET, _SO_MAX_PACING_RATE, 8), "little")


def max_unsent_bytes(connection: socket.socket) -> int:
    return connection.getsockopt(native_socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT)


def test_running_bodies_share_the_rate_and_later_responses_are_not_limited(
    connection: tuple[socket.socket, socket.socket],
) -> None:
    server, client = connection
    default_rate = pacing_rate(server)
    default_unsent_bytes = max_unsent_bytes(server)
    uploads = make_uploads(Metrics(), 10_000_000)
    (body,) = open_uploads(uploads, LARGE)

    sending = gevent.spawn(body.send_to, server)
    received_bytes = len(client.recv(1))
    assert pacing_rate(server) == 10_000_000
    assert max_unsent_bytes(server) == 256 * 1024

    with uploads.pacer.pacing(client):  # any socket can stand for a second upload
        assert pacing_rate(server) == pacing_rate(client) == 5_000_000

    while received_bytes < len(LARGE):
        received_bytes += len(client.recv(1 << 20))
    sending.get()
    assert pacing_rate(server) == default_rate
    assert max_unsent_bytes(server) == default_unsent_bytes


# -- what peers see at the registry port --


def test_without_a_free_slot_only_a_peers_download_gets_a_503() -> None:
    mirror = RegistryApp()
    mirror.uploads = make_uploads(mirror.metrics, SLOT_BYTES_PER_S, slot_timeout_s=0.0)
    mirror.store.put_blob(LARGE)
    client = mirror.client()

    unread_response = client.get(LARGE_PATH, headers=FROM_PEER, buffered=False)
    assert client.get(LARGE_PATH, headers=FROM_PEER).status_code == 503
    assert client.get(LARGE_PATH).status_code == 200
    assert mirror.read_metric("rykte_uploads_refused_total") == 1
    head = client.head(LARGE_PATH, headers=FROM_PEER)
    assert head.status_code == 200
    assert head.headers["Rykte-Load"] == "1"

    unread_response.close()
    head = client.head(LARGE_PATH, headers=FROM_PEER)
    assert head.status_code == 200
    assert head.headers["Rykte-Load"] == "0"
    assert mirror.uploads.running == 0


def test_only_peers_are_told_the_load_which_includes_their_own_downloads() -> None:
    mirror = RegistryApp()
    mirror.uploads = make_uploads(mirror.metrics)
    mirror.store.put_blob(LARGE)
    client = mirror.client()

    with client.get(LARGE_PATH, headers=FROM_PEER, buffered=False):
        assert client.head(LARGE_PATH, headers=FROM_PEER).headers["Rykte-Load"] == "1"
        assert "Rykte-Load" not in client.head(LARGE_PATH).headers
        assert mirror.read_metric("rykte_uploads_running") == 1


def make_busy_mirror(*, waiting_uploads: int) -> tuple[RegistryApp, list[Body]]:
    """Return a mirror with just enough uploads to be busy, some of which wait for the mirror's own download."""
    mirror = RegistryApp()
    mirror.store.put_blob(LARGE)
    mirror.uploads = uploads_with(
        slots=UNLIMITED, can_share=lambda peer: peer != "loner", caught_up=lambda: waiting_uploads
    )
    return mirror, open_uploads(mirror.uploads, LARGE, count=MIN_UPLOADS_WHEN_BUSY)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        pytest.param({}, 503, id="plain"),
        pytest.param({"Rykte-Placed": "1"}, 503, id="sent by a coordinator"),
        pytest.param({"Rykte-Force": "1"}, 200, id="has no other source"),
        pytest.param({"Rykte-Forwarded-By": "loner"}, 200, id="can't ask a coordinator"),
        pytest.param({"Range": "bytes=5-9"}, 206, id="continues a download"),
    ],
)
def test_a_busy_node_refuses_only_a_peer_that_can_find_another_source(headers: dict[str, str], status: int) -> None:
    mirror, _ = make_busy_mirror(waiting_uploads=MIN_UPLOADS_WHEN_BUSY - 1)

    assert mirror.client().get(LARGE_PATH, headers=FROM_PEER | headers).status_code == status


def test_a_node_is_not_busy_if_all_uploads_wait_for_its_own_download() -> None:
    mirror, _ = make_busy_mirror(waiting_uploads=MIN_UPLOADS_WHEN_BUSY)

    assert mirror.client().get(LARGE_PATH, headers=FROM_PEER).status_code == 200


def test_a_node_is_no_longer_busy_when_an_upload_has_ended() -> None:
    mirror, bodies = make_busy_mirror(waiting_uploads=0)

    bodies[0].close()

    assert mirror.client().get(LARGE_PATH, headers=FROM_PEER).status_code == 200


def test_each_request_to_a_busy_node_is_judged_by_the_present_uploads() -> None:
    """Earlier requests, whether they were refused or served, no longer count as running."""
    waiting_uploads = MIN_UPLOADS_WHEN_BUSY - 1
    mirror = RegistryApp()
    mirror.store.put_blob(LARGE)
    mirror.uploads = uploads_with(
        slots=UNLIMITED, can_share=lambda peer: peer != "loner", caught_up=lambda: waiting_uploads
    )
    bodies = open_uploads(mirror.uploads, LARGE, count=MIN_UPLOADS_WHEN_BUSY)
    client = mirror.client()

    def status_with(headers: dict[str, str]) -> int:
        return client.get(LARGE_PATH, headers=FROM_PEER | headers).status_code

    assert status_with({}) == 503
    assert status_with({"Rykte-Placed": "1"}) == 503
    assert status_with({"Rykte-Force": "1"}) == 200
    assert status_with({"Rykte-Forwarded-By": "loner"}) == 200
    assert status_with({"Range": "bytes=5-9"}) == 206

    waiting_uploads = MIN_UPLOADS_WHEN_BUSY
    assert status_with({}) == 200

    waiting_uploads = 0
    bodies[0].close()
    assert status_with({}) == 200
