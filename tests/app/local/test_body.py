"""Sending a blob to a client's socket."""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import gevent
import pytest
from gevent import socket

from app.content.blob import FileBlob
from app.content.values import Blob, StoreUnavailable
from app.local.body import LocalBody
from app.source import Interrupted, Span
from app.transfer.scheduler import FairScheduler
from app.transfer.sockets import SLICE_BYTES
from lab.fakes.store import MemoryBlob

CONTENT = bytes(range(256)) * (SLICE_BYTES // 256) * 3 + b"tail"


class BrokenBlob(MemoryBlob):
    """A blob with a read error in the middle."""

    def pread(self, count: int, offset: int) -> bytes:
        if offset >= self.size // 2:
            raise StoreUnavailable("the disk is gone")
        return super().pread(min(count, self.size // 2 - offset), offset)


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    """The server's and the client's end of a connection."""
    ours, theirs = socket.socketpair()
    ours.settimeout(5)
    with closing(ours), closing(theirs):
        yield ours, theirs


def file_body(blob: Blob, span: Span) -> LocalBody:
    return LocalBody(blob, span, FairScheduler(), verification=None, on_read_error=lambda _reason: None)


def file_blob(path: Path, content: bytes, size: int | None = None) -> FileBlob:
    path.write_bytes(content)
    return FileBlob(os.open(path, os.O_RDONLY), len(content) if size is None else size, ())


def received(body: LocalBody, pair: tuple[socket.socket, socket.socket]) -> bytes:
    """Send the body, and return what the client receives."""
    ours, theirs = pair
    chunks: list[bytes] = []

    def read() -> None:
        while chunk := theirs.recv(65536):
            chunks.append(chunk)

    reader = gevent.spawn(read)
    try:
        body.send_to(ours)
    finally:
        ours.close()
        reader.get()
        body.close()
    return b"".join(chunks)


@pytest.mark.parametrize(
    "span", [Span(0, len(CONTENT)), Span(5, 6), Span(SLICE_BYTES - 1, 2 * SLICE_BYTES + 1), Span(7, 7)]
)
@pytest.mark.parametrize("way", ["file", "memory"])
def test_range(span: Span, way: str, tmp_path: Path, pair: tuple[socket.socket, socket.socket]) -> None:
    """Exactly the requested range is sent, with and without sendfile(2)."""
    blob: Blob = file_blob(tmp_path / "blob", CONTENT) if way == "file" else MemoryBlob(CONTENT)
    body = file_body(blob, span)
    assert received(body, pair) == CONTENT[span.start : span.stop]
    assert body.sent == span.length


@pytest.mark.parametrize("others", [0, 1])
def test_single_body_has_larger_slices(
    others: int, tmp_path: Path, pair: tuple[socket.socket, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A single body is sent in larger slices than several bodies."""
    asked, sendfile = [], os.sendfile

    def noted(to: int, source: int, offset: int, count: int) -> int:
        asked.append(count)
        return sendfile(to, source, offset, count)

    monkeypatch.setattr(os, "sendfile", noted)
    monkeypatch.setattr(os, "RWF_NOWAIT", 0, raising=False)  # all bytes count as cached, also if Python lacks the flag
    content, scheduler = CONTENT * 4, FairScheduler()
    scheduler.running_bodies = others
    assert (
        received(
            LocalBody(
                file_blob(tmp_path / "blob", content),
                Span(0, len(content)),
                scheduler,
                verification=None,
                on_read_error=pytest.fail,
            ),
            pair,
        )
        == content
    )
    assert max(asked) == (SLICE_BYTES if others else 4 * SLICE_BYTES)
    assert scheduler.running_bodies == others


def test_file_without_sendfile(pair: tuple[socket.socket, socket.socket]) -> None:
    """If sendfile(2) does not support a file, its bytes are read and sent."""

    class OddBlob(MemoryBlob):
        """A blob whose file descriptor does not work with sendfile(2)."""

        def fileno(self) -> int:  # type: ignore[override]
            return descriptor

    descriptor = os.eventfd(0)
    try:
        assert received(file_body(OddBlob(b"content"), Span(0, 7)), pair) == b"content"
    finally:
        os.close(descriptor)


def test_file_is_too_short(tmp_path: Path, pair: tuple[socket.socket, socket.socket]) -> None:
    """If a file is shorter than expected, the body ends early with an error."""
    body = file_body(file_blob(tmp_path / "blob", b"half", size=8), Span(0, 8))
    with pytest.raises(Interrupted, match="byte 4 of 8"):
        received(body, pair)
    assert body.sent == 4


def test_read_error(pair: tuple[socket.socket, socket.socket]) -> None:
    """After a read error, the body ends early with an error."""
    body = file_body(BrokenBlob(b"01234567"), Span(0, 8))
    with pytest.raises(Interrupted, match="the disk is gone"):
        received(body, pair)
    assert body.sent == 4


@pytest.mark.parametrize("way", ["file", "memory"])
def test_client_disconnects(way: str, tmp_path: Path, pair: tuple[socket.socket, socket.socket]) -> None:
    """If the client disconnects, an `OSError` is raised."""
    blob: Blob = file_blob(tmp_path / "blob", CONTENT) if way == "file" else MemoryBlob(CONTENT)
    ours, theirs = pair
    theirs.close()
    with closing(file_body(blob, Span(0, len(CONTENT)))) as body, pytest.raises(BrokenPipeError):
        body.send_to(ours)


def test_client_reads_nothing(tmp_path: Path, pair: tuple[socket.socket, socket.socket]) -> None:
    """If the client reads nothing, the body ends after the socket's timeout."""
    ours, _theirs = pair
    ours.settimeout(0.01)
    body = file_body(file_blob(tmp_path / "blob", CONTENT), Span(0, len(CONTENT)))
    with closing(body), pytest.raises(TimeoutError):
        body.send_to(ours)
    assert 0 < body.sent < len(CONTENT)


def test_first_slice_is_small(tmp_path: Path, pair: tuple[socket.socket, socket.socket]) -> None:
    """If several bodies run, the first slice is small, so that the client soon has the first bytes."""
    sent: list[int] = []

    class Watched(FairScheduler):
        """Records how many bytes of the body have been sent at each call of `wait_for_turn`."""

        def wait_for_turn(self, sent_slices: int = 0) -> None:
            sent.append(body.sent)
            super().wait_for_turn(sent_slices)

    body = LocalBody(
        file_blob(tmp_path / "blob", CONTENT),
        Span(0, len(CONTENT)),
        Watched(),
        verification=None,
        on_read_error=pytest.fail,
    )
    assert received(body, pair) == CONTENT
    assert sent[0] == 64 * 1024


def test_others_run_between_slices(tmp_path: Path, pair: tuple[socket.socket, socket.socket]) -> None:
    """Other greenlets can run between the slices of a body."""
    order: list[str] = []
    ours, theirs = pair
    body = file_body(file_blob(tmp_path / "blob", CONTENT), Span(0, len(CONTENT)))

    def drain() -> None:
        left = len(CONTENT)
        while left:
            left -= len(theirs.recv(1 << 20))

    def send() -> None:
        body.send_to(ours)
        order.append("body")

    for job in (gevent.spawn(send), gevent.spawn(drain), gevent.spawn(order.append, "other")):
        job.get()
    body.close()
    assert order == ["other", "body"]
