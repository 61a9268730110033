"""The sockets of the embedded engine: what they report to the protocol core, and how many connections they accept."""

import resource
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

import gevent
import pytest
from gevent import socket
from gevent.monkey import get_original

from gossip.errors import Unreachable
from gossip.loop import SocketLoop
from gossip.reports import QueueItem
from gossip.swim.effects import Address, CloseStream, Effect, Notice, OpenStream, SendDatagram, WriteStream
from lab.loopback.engines import FAST, PORT, fresh_host, wait

LARGE = bytes(50 << 20)


class Core:
    """A fake `Swim`. Records the calls of the loop, and returns the effects that a test sets."""

    def __init__(self) -> None:
        self.streams = self
        self.told: list[tuple[object, ...]] = []
        self.wanted: list[Effect] = []
        self.on_data: Callable[[int], list[Effect]] = lambda _stream: []
        self.deadline: float | None = None

    def take_effects(self) -> list[Effect]:
        wanted, self.wanted = self.wanted, []
        return wanted

    def next_deadline(self) -> float | None:
        return self.deadline

    def tick(self, now: float) -> None:
        if self.deadline is not None and now >= self.deadline:
            self.deadline = None
            self.told.append(("tick",))

    def tick_early(self, now: float) -> None:
        """Do nothing."""

    def receive_datagram(self, data: bytes, sender: Address, now: float) -> None:
        self.told.append(("datagram", data, sender))

    def accepted(self, stream: int, peer: Address, now: float) -> None:
        self.told.append(("accepted", stream))

    def opened(self, stream: int) -> None:
        self.told.append(("opened", stream))

    def received(self, stream: int, data: bytes, now: float) -> None:
        self.told.append(("received", stream, data))
        self.wanted += self.on_data(stream)

    def closed(self, stream: int, reason: str, now: float) -> None:
        self.told.append(("closed", stream, reason))
        self.wanted.append(CloseStream(stream))


class Running:
    """A loop with a fake core, in its own thread."""

    def __init__(self, **settings: float) -> None:
        self.host = fresh_host()
        self.core = Core()
        self.reports: list[QueueItem] = []
        lock = get_original("_thread", "allocate_lock")()
        self.loop = SocketLoop((self.host, PORT), replace(FAST, **settings), self.core, lock, self.reports.append)
        self._ended = False
        get_original("_thread", "start_new_thread")(self._run, ())

    def _run(self) -> None:
        self.loop.run()
        self._ended = True

    def want(self, *effects: Effect) -> None:
        self.core.wanted += effects
        self.loop.wake()

    def connect(self) -> socket.socket:
        return socket.create_connection((self.host, PORT), timeout=20)

    def stop(self) -> None:
        self.loop.stop()
        wait(lambda: self._ended)
        self.loop.close()


@pytest.fixture
def running() -> Iterator[Running]:
    running = Running(stream_timeout_s=300)  # with less, a busy machine does not send `LARGE` in time
    yield running
    running.stop()


def received(stream: socket.socket) -> bytes:
    """Read until the end of the data."""
    data = b""
    while piece := stream.recv(1 << 20):
        data += piece
    return data


def test_datagrams(running: Running) -> None:
    """Datagrams are received and sent. If one can't be sent, this is logged."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind((running.host, 0))
        other.sendto(b"question", (running.host, PORT))
        wait(lambda: running.core.told == [("datagram", b"question", other.getsockname())])
        running.want(SendDatagram(("255.255.255.255", 1), b"lost"), SendDatagram(other.getsockname(), b"answer"))
        other.settimeout(20)
        assert other.recv(100) == b"answer"
    assert [report.event for report in running.reports if isinstance(report, Notice)] == ["datagram not sent"]


def test_deadlines(running: Running) -> None:
    """The loop calls the core at its next deadline."""
    running.core.deadline = time.monotonic() + 0.01
    running.loop.wake()
    wait(lambda: running.core.told == [("tick",)])


def test_question_and_answer(running: Running) -> None:
    """The complete response arrives, and then the stream is closed."""
    running.core.on_data = lambda stream: [
        WriteStream(stream, b"an"),
        WriteStream(stream, b"swer"),
        CloseStream(stream),
    ]
    with running.connect() as stream:
        stream.sendall(b"question")
        assert received(stream) == b"answer"
    assert running.core.told == [("accepted", -1), ("received", -1, b"question")]


def test_answer_after_the_end_of_data(running: Running) -> None:
    """A client that closes its half of the stream after the request still gets the response."""
    running.core.on_data = lambda stream: [WriteStream(stream, LARGE), CloseStream(stream)]
    with running.connect() as stream:
        stream.sendall(b"question")
        stream.shutdown(socket.SHUT_WR)
        assert len(received(stream)) == len(LARGE)


def test_client_reads_slowly(running: Running) -> None:
    """A client that reads slowly gets all of a large response."""
    running.want()
    with running.connect() as stream:
        wait(lambda: running.core.told == [("accepted", -1)])
        running.want(WriteStream(-1, LARGE), CloseStream(-1))
        assert len(received(stream)) == len(LARGE)


def test_client_reads_nothing() -> None:
    """If a client does not read the response, the socket is closed after the timeout."""
    running = Running(stream_timeout_s=0.05)
    with running.connect() as stream:
        wait(lambda: running.core.told == [("accepted", -1)])
        running.want(WriteStream(-1, LARGE), CloseStream(-1))
        wait(lambda: not running.loop._streams)
        assert 0 < len(received(stream)) < len(LARGE)
    running.stop()


def reset(stream: socket.socket) -> None:
    """Close a connection by a reset."""
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    stream.close()


def test_client_resets_the_connection(running: Running) -> None:
    """The core is told about a reset."""
    stream = running.connect()
    wait(lambda: running.core.told == [("accepted", -1)])
    reset(stream)
    wait(lambda: running.core.told[1:] == [("closed", -1, "Connection reset by peer")])
    assert not running.loop._streams


def test_a_peer_that_breaks_off_during_the_response(running: Running) -> None:
    """A stream is closed after a reset, also if the peer had closed its half before."""
    running.core.on_data = lambda stream: [WriteStream(stream, LARGE), CloseStream(stream)]
    stream = running.connect()
    stream.sendall(b"question")
    stream.shutdown(socket.SHUT_WR)
    wait(lambda: len(running.core.told) == 2)
    reset(stream)
    wait(lambda: not running.loop._streams)


def test_open(running: Running) -> None:
    """An opened connection transfers data in both directions."""
    with socket.create_server((fresh_host(), PORT)) as server:
        running.want(OpenStream(1, server.getsockname()))
        theirs, _ = server.accept()
        with theirs:
            theirs.sendall(b"hello")
            wait(lambda: running.core.told == [("opened", 1), ("received", 1, b"hello")])
            running.want(WriteStream(1, b"goodbye"), CloseStream(1))
            assert received(theirs) == b"goodbye"


@pytest.mark.parametrize(
    ("host", "reason"), [("127.0.0.1", "Connection refused"), ("255.255.255.255", "Network is unreachable")]
)
def test_open_fails(running: Running, host: str, reason: str) -> None:
    """The core is told why a connection failed, whether it failed at once or later."""
    running.want(OpenStream(1, (host, 1)))
    wait(lambda: running.core.told == [("closed", 1, reason)])
    assert not running.loop._streams


def test_streams_are_bounded() -> None:
    """Connections above the limit are closed at once. Connections on which data is still being sent count, too."""
    running = Running(stream_limit=2)
    with running.connect() as first, running.connect() as second:
        wait(lambda: len(running.core.told) == 2)
        running.want(WriteStream(-1, LARGE), CloseStream(-1))
        with running.connect() as third:
            assert third.recv(1) == b""
        second.close()
        wait(lambda: ("closed", -2, "") in running.core.told)
        running.want(CloseStream(-2))
        wait(lambda: len(running.loop._streams) == 1)
        with running.connect():
            wait(lambda: ("accepted", -3) in running.core.told)
        first.close()
    running.stop()


def test_one_host_cannot_take_all_streams() -> None:
    """At the limit, the oldest connection of the host with the most makes way for another host."""
    running = Running(stream_limit=2)
    with running.connect() as first, running.connect():
        wait(lambda: len(running.core.told) == 2)
        with socket.create_connection((running.host, PORT), timeout=20, source_address=(fresh_host(), 0)):
            assert first.recv(1) == b""
            wait(lambda: ("accepted", -3) in running.core.told)
            assert ("closed", -1, "too many streams") in running.core.told
    running.stop()


def test_no_free_file_descriptors(running: Running) -> None:
    """Without a free descriptor, new connections wait. Datagrams are still received."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket() as stream, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            stream.connect((running.host, PORT))
            wait(lambda: len(running.reports) == 1)
            other.sendto(b"hello", (running.host, PORT))
            wait(lambda: len(running.core.told) == 1)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        wait(lambda: ("accepted", -1) in running.core.told)
    assert {report.event for report in running.reports} == {"connection not accepted"}


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_port_is_in_use(kind: int) -> None:
    """If the UDP or TCP port is in use, the error names the protocol, and the other socket is closed."""
    host = fresh_host()
    word = "TCP" if kind == socket.SOCK_STREAM else "UDP"
    lock = get_original("_thread", "allocate_lock")()
    with socket.socket(socket.AF_INET, kind) as taken:
        taken.bind((host, PORT))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        with pytest.raises(Unreachable, match=rf"{host} port {PORT} \({word}\)"):
            SocketLoop((host, PORT), FAST, Core(), lock, print)
    SocketLoop((host, PORT), FAST, Core(), lock, print).close()


def test_an_address_of_another_machine() -> None:
    """If the address belongs to another machine, the error contains the reason of the operating system."""
    with pytest.raises(Unreachable, match="assign requested address"):
        SocketLoop(("192.0.2.1", PORT), FAST, Core(), get_original("_thread", "allocate_lock")(), print)


def test_stop_closes_everything() -> None:
    """When a loop is stopped, all its streams are closed. The suite checks that no descriptor is left."""
    running = Running()
    with running.connect(), running.connect(), socket.create_server((fresh_host(), PORT)) as server:
        wait(lambda: len(running.core.told) == 2)
        running.want(WriteStream(-1, LARGE), CloseStream(-1), OpenStream(1, server.getsockname()))
        wait(lambda: len(running.loop._streams) == 3)
        gevent.sleep(0)
        running.stop()
