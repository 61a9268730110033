"""The client of `bench.dataplane`. It is a separate process, so that its CPU time is not counted for the server.

Bodies are never copied into this process: on a TCP socket, `MSG_TRUNC` makes the kernel discard the received data
(tcp(7)). Each kind of load is a function with plain arguments and results. `python -m bench.dataplane.load KIND JSON`
runs one and prints its result as JSON. The kind `beside` runs until standard input is closed.
"""

import json
import selectors
import socket
import sys
import threading
import time
from typing import Any

_PIECE_BYTES = 4 << 20
_HEAD_END = b"\r\n\r\n"
_STARTED = "started"
_PAUSE_S = 0.005  # so that the server's work after a body does not count in the next measurement


def message(method: str, path: str, authorization: str = "") -> bytes:
    """Return a complete request."""
    credential = f"Authorization: {authorization}\r\n" if authorization else ""
    return f"{method} {path} HTTP/1.1\r\nHost: bench\r\nUser-Agent: bench\r\nAccept: */*\r\n{credential}\r\n".encode()


def connect(host: str, port: int) -> socket.socket:
    connection = socket.create_connection((host, port), timeout=60)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def read_head(connection: socket.socket) -> tuple[int, int, int]:
    """Return the status, the length of the body, and how much of the body arrived with the head."""
    received = b""
    while _HEAD_END not in received:
        piece = connection.recv(4096)
        if not piece:
            raise SystemExit("the connection ended within a head")
        received += piece
    head, _, early = received.partition(_HEAD_END)
    lengths = [line[15:] for line in head.split(b"\r\n") if line.lower().startswith(b"content-length:")]
    return int(head[9:12]), int(lengths[0]) if lengths else 0, len(early)


def discard(connection: socket.socket, count: int) -> None:
    """Receive and discard `count` bytes of a body."""
    nothing = bytearray(_PIECE_BYTES)
    while count:
        received = connection.recv_into(nothing, min(count, _PIECE_BYTES), socket.MSG_TRUNC)
        if not received:
            raise SystemExit("a body was too short")
        count -= received


def bodies(host: str, port: int, path: str, streams: int) -> dict[str, Any]:
    """Download the whole body on several new connections at once.

    Return the time of the request, of the first byte and of the last byte (monotonic seconds), and the number of bytes.
    """
    ended: list[float] = []
    sizes: list[int] = []
    connections = [connect(host, port) for _ in range(streams)]

    def take(connection: socket.socket) -> None:
        connection.sendall(message("GET", path))
        status, length, early = read_head(connection)
        if status != 200:
            raise SystemExit(f"{path} was answered by {status}")
        discard(connection, length - early)
        sizes.append(length)
        ended.append(time.monotonic())

    threads = [threading.Thread(target=take, args=(connection,)) for connection in connections]
    begun = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if len(ended) != streams:
        raise SystemExit("not all bodies arrived")
    return {"begun": begun, "first": min(ended), "last": max(ended), "bytes": sum(sizes)}


def heads(
    host: str, port: int, path: str, connections: int, count: int, authorization: str = "", status: int = 200
) -> dict[str, Any]:
    """Send HEADs on keep-alive connections, one at a time on each. Return the seconds and the number of responses."""
    request = message("HEAD", path, authorization)
    selector = selectors.DefaultSelector()
    for _ in range(connections):
        connection = connect(host, port)
        selector.register(connection, selectors.EVENT_READ)
        connection.sendall(request)
    answered = 0
    begun = time.perf_counter()
    while answered < count:
        for key, _ in selector.select():
            answer = key.fileobj.recv(4096)  # type: ignore[union-attr]
            if not answer.startswith(b"HTTP/1.1 %d " % status) or not answer.endswith(_HEAD_END):
                raise SystemExit(f"HEAD {path} was answered by {answer[:200]!r}")
            answered += 1
            key.fileobj.sendall(request)  # type: ignore[union-attr]
    return {"seconds": time.perf_counter() - begun, "count": answered}


def beside(host: str, port: int, path: str, period_s: float, authorization: str = "") -> dict[str, Any]:
    """Send a HEAD request every `period_s`, or later if a response takes longer, until standard input is closed.

    All use one connection. Return the time of each request (monotonic seconds) and the milliseconds to its response.
    """
    connection = connect(host, port)
    request = message("HEAD", path, authorization)
    ended = threading.Event()
    answers: list[tuple[float, float]] = []
    print(_STARTED, flush=True)
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    while not ended.is_set():
        asked = time.monotonic()
        connection.sendall(request)
        read_head(connection)
        now = time.monotonic()
        answers.append((asked, (now - asked) * 1000))
        time.sleep(max(0.0, asked + period_s - now))
    return {"answers": answers}


def latency(host: str, port: int, method: str, path: str, count: int) -> dict[str, Any]:
    """Send requests on one connection, with a pause after each response.

    Return the milliseconds to the first byte of each body, or of the head if there is no body, and the status.
    """
    connection = connect(host, port)
    request = message(method, path)
    times = []
    status = 0
    for _ in range(count):
        asked = time.perf_counter()
        connection.sendall(request)
        status, length, early = read_head(connection)
        left = 0 if method == "HEAD" else length - early
        if left and not early:
            left -= len(connection.recv(1))
        times.append((time.perf_counter() - asked) * 1000)
        discard(connection, left)
        time.sleep(_PAUSE_S)
    return {"times": times, "status": status}


def slow(host: str, port: int, path: str, clients: int, rate: int, seconds: float) -> dict[str, Any]:
    """Let several clients each read `rate` bytes per second. Return the bytes that each got within `seconds`.

    Prints `started` after half of the time.
    """
    tick_s = 0.05
    connections = []
    for _ in range(clients):
        connection = socket.socket()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
        connection.connect((host, port))
        connection.sendall(message("GET", path))
        connections.append(connection)
    got = [read_head(connection)[2] for connection in connections]
    nothing = bytearray(1 << 20)
    begun = time.perf_counter()
    said = False
    while (passed := time.perf_counter() - begun) < seconds:
        allowed = int(rate * passed)
        for number, connection in enumerate(connections):
            wanted = allowed - got[number]
            if wanted > 0:
                try:
                    got[number] += connection.recv_into(nothing, wanted, socket.MSG_TRUNC | socket.MSG_DONTWAIT)
                except BlockingIOError:
                    continue
        if not said and passed > seconds / 2:
            print(_STARTED, flush=True)
            said = True
        time.sleep(tick_s)
    return {"bytes": got}


KINDS = {"bodies": bodies, "heads": heads, "beside": beside, "latency": latency, "slow": slow}

if __name__ == "__main__":
    result = KINDS[sys.argv[1]](**json.loads(sys.argv[2]))
    print(json.dumps({**result, "client_cpu": time.process_time()}))
