"""The client of `bench.dataplane`, which `client_process.py` starts.

Each *load* is a function that sends one pattern of requests, and returns its figures by name. `python -m
bench.dataplane.client LOAD JSON` calls one with the arguments in JSON, and prints the figures as JSON. It
speaks plain HTTP unless a load says otherwise, as the other servers do, and `token` is its `Authorization` header.

Bodies are never copied into this process: on a TCP socket, `MSG_TRUNC` makes the kernel discard the received data
(tcp(7)).
"""

import base64
import json
import selectors
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

Figures = dict[str, Any]

_DISCARD_AT_ONCE_BYTES = 4 << 20
_END_OF_HEAD = b"\r\n\r\n"
_STARTED = "started"
#: After this pause, the server's work after one response does not delay the next one.
_PAUSE_BETWEEN_REQUESTS_S = 0.005
_SLOW_READ_INTERVAL_S = 0.05
#: With a larger buffer, the kernel would read ahead, and the server would not see a slow client.
_SLOW_RECEIVE_BUFFER_BYTES = 64 * 1024


class _ResponseHead(NamedTuple):
    status: int
    content_length: int
    #: How much of the body has arrived together with the head.
    early_bytes: int


def _encode_request(method: str, path: str, token: str) -> bytes:
    fields = f"Host: bench\r\nUser-Agent: bench\r\nAccept: */*\r\nAuthorization: {token}\r\n"
    return f"{method} {path} HTTP/1.1\r\n{fields}\r\n".encode()


def _encode_head(path: str, token: str) -> bytes:
    """Send the token as a password, as skopeo does. A HEAD of containerd's would begin a pull, and get no layer."""
    user_and_password = f"bench:{token.removeprefix('Bearer ')}".encode()
    return _encode_request("HEAD", path, f"Basic {base64.b64encode(user_and_password).decode()}")


def _connect(host: str, port: int) -> socket.socket:
    connection = socket.create_connection((host, port), timeout=60)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _connect_as_peer(host: str, port: int, key_file: str) -> socket.socket:
    # These imports take CPU time, which the other loads would report as their own.
    from app.access.access import server_name
    from app.access.key_file import read_http_keys
    from app.access.tls import context_for

    key = read_http_keys(Path(key_file))[0]
    context = context_for(key, is_server=False)
    return context.wrap_socket(_connect(host, port), server_hostname=server_name(key, f"{host}:{port}"))


def _read_head(connection: socket.socket) -> _ResponseHead:
    received = b""
    while _END_OF_HEAD not in received:
        piece = connection.recv(4096)
        if not piece:
            raise SystemExit("the connection ended within a head")
        received += piece

    head, _, start_of_body = received.partition(_END_OF_HEAD)
    status_line, *header_lines = head.split(b"\r\n")
    lengths = [line.partition(b":")[2] for line in header_lines if line.lower().startswith(b"content-length:")]
    return _ResponseHead(int(status_line.split()[1]), int(lengths[0]) if lengths else 0, len(start_of_body))


def _discard_bytes(connection: socket.socket, count: int) -> None:
    unused_buffer = bytearray(_DISCARD_AT_ONCE_BYTES)
    while count:
        received = connection.recv_into(unused_buffer, min(count, _DISCARD_AT_ONCE_BYTES), socket.MSG_TRUNC)
        if not received:
            raise SystemExit("a body was too short")
        count -= received


def download_bodies(host: str, port: int, token: str, path: str, streams: int) -> Figures:
    """Download the whole body on several new connections at once.

    Return when the downloads began, when the first and the last one ended (`time.monotonic`), and the bytes of all.
    """
    end_times: list[float] = []
    sizes: list[int] = []
    connections = [_connect(host, port) for _ in range(streams)]

    def download(connection: socket.socket) -> None:
        connection.sendall(_encode_request("GET", path, token))
        head = _read_head(connection)
        if head.status != 200:
            raise SystemExit(f"{path} was answered by {head.status}")
        _discard_bytes(connection, head.content_length - head.early_bytes)
        sizes.append(head.content_length)
        end_times.append(time.monotonic())

    threads = [threading.Thread(target=download, args=(connection,)) for connection in connections]
    began_at = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    if len(end_times) != streams:
        raise SystemExit("not all bodies arrived")
    return {"began_at": began_at, "first_end_at": min(end_times), "last_end_at": max(end_times), "bytes": sum(sizes)}


def send_heads_at_full_speed(
    host: str, port: int, token: str, path: str, connections: int, count: int, key_file: str | None
) -> Figures:
    """Send HEADs on keep-alive connections, one at a time on each. Return the seconds and the number of responses.

    With a `key_file`, they are a peer's probes, which come by TLS.
    """
    request = _encode_head(path, token)
    selector = selectors.DefaultSelector()
    for _ in range(connections):
        connection = _connect(host, port) if key_file is None else _connect_as_peer(host, port, key_file)
        selector.register(connection, selectors.EVENT_READ, data=connection)
        connection.sendall(request)

    responses = 0
    began_at = time.perf_counter()
    while responses < count:
        for ready, _ in selector.select():
            connection = ready.data
            response = connection.recv(4096)
            if not response.startswith(b"HTTP/1.1 200 ") or not response.endswith(_END_OF_HEAD):
                raise SystemExit(f"HEAD {path} was answered by {response[:200]!r}")
            responses += 1
            connection.sendall(request)
    return {"seconds": time.perf_counter() - began_at, "responses": responses}


def send_heads_periodically(host: str, port: int, token: str, path: str, period_s: float) -> Figures:
    """Send a HEAD request every `period_s`, or later if a response takes longer, until standard input is closed.

    All use one connection. Return the time of each request (`time.monotonic`) and the milliseconds to its response.
    """
    connection = _connect(host, port)
    request = _encode_head(path, token)
    print(_STARTED, flush=True)
    input_reader = threading.Thread(target=sys.stdin.read, daemon=True)
    input_reader.start()

    requests: list[tuple[float, float]] = []
    while input_reader.is_alive():
        sent_at = time.monotonic()
        connection.sendall(request)
        status = _read_head(connection).status
        now = time.monotonic()
        if status != 200:
            raise SystemExit(f"HEAD {path} was answered by {status}")
        requests.append((sent_at, (now - sent_at) * 1000))
        time.sleep(max(0.0, sent_at + period_s - now))
    return {"requests": requests}


def time_first_bytes(host: str, port: int, token: str, path: str, count: int) -> Figures:
    """Send GET requests on one connection, with a pause after each response.

    Return the milliseconds to the first byte of each body, or to the head if there is no body.
    """
    connection = _connect(host, port)
    request = _encode_request("GET", path, token)
    times_ms = []
    for _ in range(count):
        sent_at = time.perf_counter()
        connection.sendall(request)
        head = _read_head(connection)
        remaining_bytes = head.content_length - head.early_bytes
        if remaining_bytes and not head.early_bytes:
            remaining_bytes -= len(connection.recv(1))
        times_ms.append((time.perf_counter() - sent_at) * 1000)

        _discard_bytes(connection, remaining_bytes)
        time.sleep(_PAUSE_BETWEEN_REQUESTS_S)
    return {"times_ms": times_ms}


def read_slowly(host: str, port: int, token: str, path: str, clients: int, bytes_per_s: int, seconds: float) -> Figures:
    """Let several clients each read a body at this speed. Return the bytes that each got within `seconds`.

    Prints `started` after half of the time, so that the caller can measure the server in a steady state.
    """
    connections = []
    for _ in range(clients):
        connection = socket.socket()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SLOW_RECEIVE_BUFFER_BYTES)
        connection.connect((host, port))
        connection.sendall(_encode_request("GET", path, token))
        connections.append(connection)
    received_bytes = {connection: _read_head(connection).early_bytes for connection in connections}

    unused_buffer = bytearray(1 << 20)
    discard_without_waiting = socket.MSG_TRUNC | socket.MSG_DONTWAIT
    has_printed_start = False
    began_at = time.perf_counter()
    while (elapsed_s := time.perf_counter() - began_at) < seconds:
        for connection in connections:
            due_bytes = int(bytes_per_s * elapsed_s) - received_bytes[connection]
            if due_bytes > 0:
                with suppress(BlockingIOError):
                    count = connection.recv_into(unused_buffer, due_bytes, discard_without_waiting)
                    received_bytes[connection] += count

        if not has_printed_start and elapsed_s > seconds / 2:
            print(_STARTED, flush=True)
            has_printed_start = True
        time.sleep(_SLOW_READ_INTERVAL_S)
    return {"bytes_of_clients": list(received_bytes.values())}


LOADS: dict[str, Callable[..., Figures]] = {
    load.__name__: load
    for load in (download_bodies, send_heads_at_full_speed, send_heads_periodically, time_first_bytes, read_slowly)
}

if __name__ == "__main__":
    load_name, arguments_json = sys.argv[1:]
    figures = LOADS[load_name](**json.loads(arguments_json))
    print(json.dumps({**figures, "client_cpu_s": time.process_time()}))
