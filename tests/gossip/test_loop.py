"""Tests for `SocketLoop`, which owns the sockets of the embedded engine and runs in a thread of its own.

The protocol's *core* does no I/O. The loop tells it what arrives, and carries out its *effects*, such as `WriteStream`.
These tests use real sockets and a fake core. A *stream* is a TCP connection. The core gives positive numbers to the
streams that it opens, and the loop numbers those that it accepts -1, -2 and so on.
"""

import resource
import struct
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import gevent
import pytest
from gevent import socket
from gevent.monkey import get_original

from gossip.errors import Unreachable
from gossip.loop import SocketLoop
from gossip.reports import QueueItem
from gossip.swim.effects import Address, CloseStream, Effect, Notice, OpenStream, SendDatagram, WriteStream
from lab.loopback.engines import FAST, PORT, fresh_host
from lab.waiting import wait_until, wait_until_equal

#: Much more than the kernel's buffers hold, so the loop can send it only as fast as the client reads.
LARGE_RESPONSE = bytes(50 << 20)
SEND_LARGE_RESPONSE_AND_CLOSE: list[Effect] = [WriteStream(-1, LARGE_RESPONSE), CloseStream(-1)]
#: The kernel refuses at once to send to this address.
BROADCAST_HOST = "255.255.255.255"
SOCKET_TIMEOUT_S = 20

#: A call of the core: the method's name, and its arguments.
Call = tuple[object, ...]


class FakeCore:
    """Stands in for `Swim` and its `streams`. Records the loop's calls, and returns the effects that a test sets."""

    def __init__(self) -> None:
        self.streams = self
        self.calls: list[Call] = []
        self.pending_effects: list[Effect] = []
        #: The core's reaction to data on a stream.
        self.effects_on_data: list[Effect] = []
        self.deadline: float | None = None

    def take_effects(self) -> list[Effect]:
        effects, self.pending_effects = self.pending_effects, []
        return effects

    def next_deadline(self) -> float | None:
        return self.deadline

    def tick(self, now: float) -> None:
        if self.deadline is not None and now >= self.deadline:
            self.deadline = None
            self.calls.append(("tick",))

    def tick_early(self, now: float) -> None:
        pass

    def receive_datagram(self, data: bytes, sender: Address, now: float) -> None:
        self.calls.append(("datagram", data, sender))

    def accepted(self, stream: int, peer: Address, now: float) -> None:
        self.calls.append(("accepted", stream))

    def opened(self, stream: int) -> None:
        self.calls.append(("opened", stream))

    def received(self, stream: int, data: bytes, now: float) -> None:
        self.calls.append(("received", stream, data))
        self.pending_effects += self.effects_on_data

    def closed(self, stream: int, reason: str, now: float) -> None:
        self.calls.append(("closed", stream, reason))
        self.pending_effects.append(CloseStream(stream))


def new_thread_lock() -> Any:
    return get_original("_thread", "allocate_lock")()


class LoopThread:
    """A running loop with a fake core. `settings` are changes of the protocol's settings."""

    def __init__(self, **settings: float) -> None:
        self.host = fresh_host()
        self.address = (self.host, PORT)
        self.core = FakeCore()
        self.reports: list[QueueItem] = []
        self.loop = SocketLoop(
            self.address, replace(FAST, **settings), self.core, new_thread_lock(), self.reports.append
        )
        self._has_ended = False
        get_original("_thread", "start_new_thread")(self._run, ())

    def _run(self) -> None:
        self.loop.run()
        self._has_ended = True

    def carry_out(self, *effects: Effect) -> None:
        """Let the core return these effects, and wake the loop."""
        self.core.pending_effects += effects
        self.loop.wake()

    def connect(self) -> socket.socket:
        return socket.create_connection(self.address, timeout=SOCKET_TIMEOUT_S)

    def log_lines(self) -> list[str]:
        return [report.event for report in self.reports if isinstance(report, Notice)]

    def count_open_streams(self) -> int:
        return len(self.loop._streams)

    def wait_for_open_streams(self, count: int) -> None:
        wait_until_equal("the number of open streams", self.count_open_streams, count)

    def wait_for_exactly(self, *calls: Call) -> None:
        """Wait until the core has got these calls, and no others."""
        wait_until_equal("the calls of the core", lambda: self.core.calls, list(calls))

    def wait_for_call(self, call: Call) -> None:
        wait_until(f"the core gets the call {call}", lambda: self.core.calls, satisfies=lambda calls: call in calls)

    def stop(self) -> None:
        self.loop.stop()
        wait_until("the loop's thread has ended", lambda: self._has_ended)
        self.loop.close()


@pytest.fixture
def node() -> Iterator[LoopThread]:
    node = LoopThread(stream_timeout_s=300)  # with less, a busy machine does not send `LARGE_RESPONSE` in time
    yield node
    node.stop()


def read_to_end(stream: socket.socket) -> bytes:
    data = bytearray()
    while piece := stream.recv(1 << 20):
        data += piece
    return bytes(data)


def reset_connection(stream: socket.socket) -> None:
    linger_for_zero_seconds = struct.pack("ii", 1, 0)
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger_for_zero_seconds)
    stream.close()


# -- datagrams and timers --


def test_a_datagram_reaches_the_core_with_its_sender(node: LoopThread) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        peer.bind((node.host, 0))

        peer.sendto(b"question", node.address)

        node.wait_for_exactly(("datagram", b"question", peer.getsockname()))
    assert node.log_lines() == []


def test_a_datagram_that_cannot_be_sent_is_logged_and_the_next_one_is_sent(node: LoopThread) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        peer.bind((node.host, 0))
        peer.settimeout(SOCKET_TIMEOUT_S)

        node.carry_out(SendDatagram((BROADCAST_HOST, 1), b"lost"), SendDatagram(peer.getsockname(), b"answer"))

        assert peer.recv(100) == b"answer"
    assert node.log_lines() == ["datagram not sent"]


def test_the_core_gets_a_tick_at_its_deadline(node: LoopThread) -> None:
    node.core.deadline = time.monotonic() + 0.01

    node.loop.wake()

    node.wait_for_exactly(("tick",))


# -- streams that a client opens --


def test_a_stream_is_closed_only_after_all_written_data(node: LoopThread) -> None:
    node.core.effects_on_data = [WriteStream(-1, b"an"), WriteStream(-1, b"swer"), CloseStream(-1)]

    with node.connect() as client:
        client.sendall(b"question")
        response = read_to_end(client)

    assert response == b"answer"
    assert node.core.calls == [("accepted", -1), ("received", -1, b"question")]


def test_a_client_that_closes_its_half_after_the_request_still_gets_the_response(node: LoopThread) -> None:
    node.core.effects_on_data = SEND_LARGE_RESPONSE_AND_CLOSE

    with node.connect() as client:
        client.sendall(b"question")
        client.shutdown(socket.SHUT_WR)

        assert len(read_to_end(client)) == len(LARGE_RESPONSE)


def test_a_response_that_exceeds_the_kernels_buffers_arrives_completely(node: LoopThread) -> None:
    node.loop.wake()  # a wake-up without any effect must do no harm
    with node.connect() as client:
        node.wait_for_exactly(("accepted", -1))

        node.carry_out(*SEND_LARGE_RESPONSE_AND_CLOSE)

        assert len(read_to_end(client)) == len(LARGE_RESPONSE)


def test_the_stream_of_a_client_that_does_not_read_is_closed_after_the_timeout() -> None:
    node = LoopThread(stream_timeout_s=0.05)
    with node.connect() as client:
        node.wait_for_exactly(("accepted", -1))

        node.carry_out(*SEND_LARGE_RESPONSE_AND_CLOSE)

        node.wait_for_open_streams(0)
        assert 0 < len(read_to_end(client)) < len(LARGE_RESPONSE)
    node.stop()


def test_the_core_is_told_about_a_reset(node: LoopThread) -> None:
    client = node.connect()
    node.wait_for_exactly(("accepted", -1))

    reset_connection(client)

    node.wait_for_exactly(("accepted", -1), ("closed", -1, "Connection reset by peer"))
    assert node.count_open_streams() == 0


def test_a_reset_during_the_response_closes_the_stream_even_if_the_client_had_closed_its_half(node: LoopThread) -> None:
    node.core.effects_on_data = SEND_LARGE_RESPONSE_AND_CLOSE
    client = node.connect()
    client.sendall(b"question")
    client.shutdown(socket.SHUT_WR)
    node.wait_for_exactly(("accepted", -1), ("received", -1, b"question"))

    reset_connection(client)

    node.wait_for_open_streams(0)


# -- streams that the core opens --


def test_an_opened_stream_carries_data_in_both_directions(node: LoopThread) -> None:
    with socket.create_server((fresh_host(), PORT)) as server:
        node.carry_out(OpenStream(1, server.getsockname()))
        servers_end, _ = server.accept()

        with servers_end:
            servers_end.sendall(b"hello")
            node.wait_for_exactly(("opened", 1), ("received", 1, b"hello"))

            node.carry_out(WriteStream(1, b"goodbye"), CloseStream(1))
            assert read_to_end(servers_end) == b"goodbye"


@pytest.mark.parametrize(
    ("host", "reason"),
    [
        pytest.param("127.0.0.1", "Connection refused", id="fails later"),
        pytest.param(BROADCAST_HOST, "Network is unreachable", id="fails at once"),
    ],
)
def test_the_core_is_told_why_a_stream_could_not_be_opened(node: LoopThread, host: str, reason: str) -> None:
    unused_port = 1

    node.carry_out(OpenStream(1, (host, unused_port)))

    node.wait_for_exactly(("closed", 1, reason))
    assert node.count_open_streams() == 0


# -- limits --


def test_a_connection_above_the_limit_is_closed_at_once_until_another_one_has_ended() -> None:
    node = LoopThread(stream_limit=2)
    with node.connect(), node.connect() as second:
        node.wait_for_exactly(("accepted", -1), ("accepted", -2))
        # The core is done with the first stream, but it counts for as long as its client has not read the response.
        node.carry_out(*SEND_LARGE_RESPONSE_AND_CLOSE)

        with node.connect() as third:
            assert third.recv(1) == b""

        second.close()
        node.wait_for_call(("closed", -2, ""))
        node.carry_out(CloseStream(-2))
        node.wait_for_open_streams(1)
        with node.connect():
            node.wait_for_call(("accepted", -3))
    node.stop()


def test_one_host_cannot_take_all_streams() -> None:
    """At the limit, a connection of another host evicts the oldest one of the host that has the most."""
    node = LoopThread(stream_limit=2)
    with node.connect() as oldest, node.connect():
        node.wait_for_exactly(("accepted", -1), ("accepted", -2))

        with socket.create_connection(node.address, timeout=SOCKET_TIMEOUT_S, source_address=(fresh_host(), 0)):
            assert oldest.recv(1) == b""
            node.wait_for_call(("accepted", -3))
            assert ("closed", -1, "too many streams") in node.core.calls
    node.stop()


def test_without_a_free_file_descriptor_connections_wait_and_datagrams_still_arrive(node: LoopThread) -> None:
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket() as client, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard_limit))  # stdin, stdout and stderr have these three
        try:
            client.connect(node.address)
            wait_until_equal("the loop's log", node.log_lines, ["connection not accepted"])
            peer.sendto(b"hello", node.address)
            wait_until_equal("the calls of the core", lambda: [name for name, *_ in node.core.calls], ["datagram"])
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft_limit, hard_limit))

        node.wait_for_call(("accepted", -1))
    assert {report.event for report in node.reports} == {"connection not accepted"}


# -- starting and stopping --


def create_loop(host: str) -> SocketLoop:
    return SocketLoop((host, PORT), FAST, FakeCore(), new_thread_lock(), report=print)


@pytest.mark.parametrize(
    ("socket_type", "protocol"), [(socket.SOCK_STREAM, "TCP"), (socket.SOCK_DGRAM, "UDP")], ids=["TCP", "UDP"]
)
def test_if_one_port_is_in_use_the_error_names_it_and_the_other_is_released(socket_type: int, protocol: str) -> None:
    host = fresh_host()
    with socket.socket(socket.AF_INET, socket_type) as other_program:
        other_program.bind((host, PORT))
        if socket_type == socket.SOCK_STREAM:
            other_program.listen()

        with pytest.raises(Unreachable, match=rf"{host} port {PORT} \({protocol}\)"):
            create_loop(host)

    create_loop(host).close()  # both ports are free now


def test_the_address_of_another_machine_is_refused_with_the_reason_of_the_kernel() -> None:
    with pytest.raises(Unreachable, match="assign requested address"):
        create_loop("192.0.2.1")


def test_a_stop_closes_streams_in_every_state() -> None:
    """The check is the one that runs after every test, and finds file descriptors that were left open."""
    node = LoopThread()
    with node.connect(), node.connect(), socket.create_server((fresh_host(), PORT)) as server:
        node.wait_for_exactly(("accepted", -1), ("accepted", -2))
        node.carry_out(*SEND_LARGE_RESPONSE_AND_CLOSE, OpenStream(1, server.getsockname()))
        node.wait_for_open_streams(3)
        gevent.sleep(0)

        node.stop()
