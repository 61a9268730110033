"""Sends requests that keep a mirror busy, without a credential: `python -m tests.stress.attack KIND HOST BLOB SECONDS`.

The kinds are the functions in `ATTACKS`. `BLOB` is the path of a large blob.
"""

import os
import select
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import cache
from resource import RLIMIT_NOFILE, getrlimit, setrlimit

from app.directory.antientropy import encode_wanted
from app.directory.versions import Version
from lab.nodes.rykte import METRICS_PORT, REGISTRY_PORT

_HELD = 1100
_TIMEOUT_S = 5.0


def unread(host: str, blob: str) -> Iterator[None]:
    """Hold many connections, request a large layer on each, and read nothing."""
    yield from _hold(host, REGISTRY_PORT, f"GET {blob} HTTP/1.1\r\nHost: {host}\r\n\r\n")


def unsent(host: str, _blob: str) -> Iterator[None]:
    """Hold many connections, announce a body on each, and send none."""
    yield from _hold(host, REGISTRY_PORT, f"POST /v2/ HTTP/1.1\r\nHost: {host}\r\nContent-Length: 1000\r\n\r\n")


def silent(host: str, _blob: str) -> Iterator[None]:
    """Hold many connections, and send nothing."""
    yield from _hold(host, REGISTRY_PORT, "")


def vectors(host: str, _blob: str) -> Iterator[None]:
    """Ask for filters, and send a version vector of 131,000 members."""
    body = _wanted()
    head = f"POST /_rykte/v1/directory/filters HTTP/1.1\r\nHost: {host}\r\nContent-Length: {len(body)}\r\n\r\n"
    while True:
        yield from _repeat(host, REGISTRY_PORT, head.encode() + body)


def metrics(host: str, _blob: str) -> Iterator[None]:
    """Request the metrics repeatedly."""
    while True:
        yield from _repeat(host, METRICS_PORT, f"GET /metrics HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())


def unread_metrics(host: str, _blob: str) -> Iterator[None]:
    """Hold many connections, request the metrics on each, and read nothing."""
    yield from _hold(host, METRICS_PORT, f"GET /metrics HTTP/1.1\r\nHost: {host}\r\n\r\n")


#: The kinds of attack, each with the number of clients that run at the same time.
ATTACKS: dict[str, tuple[Callable[[str, str], Iterator[None]], int]] = {
    "unread": (unread, 1),
    "unsent": (unsent, 1),
    "silent": (silent, 1),
    "vectors": (vectors, 20),
    "metrics": (metrics, 80),
    "unread_metrics": (unread_metrics, 1),
}


@cache
def _wanted() -> bytes:
    return encode_wanted({os.urandom(8): Version(1, number) for number in range(131_000)}, everything=False)


def _hold(host: str, port: int, request: str) -> Iterator[None]:
    """Open many connections and keep them open. Replace those that the server closes."""
    held: deque[socket.socket] = deque()
    while True:
        if len(held) == _HELD:
            oldest = held.popleft()
            if not _is_closed(oldest):
                held.append(oldest)
                time.sleep(0.001)
                yield
                continue
            oldest.close()
        connection = socket.socket()
        held.append(connection)
        connection.settimeout(_TIMEOUT_S)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        with suppress(OSError):
            connection.connect((host, port))
            connection.sendall(request.encode())
        yield


def _is_closed(connection: socket.socket) -> bool:
    """Return whether the server has closed the connection, even if unread data is left."""
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


def _repeat(host: str, port: int, request: bytes) -> Iterator[None]:
    """Send the request repeatedly on one connection until the server closes it."""
    with suppress(OSError), closing(socket.create_connection((host, port), _TIMEOUT_S)) as connection:
        while True:
            connection.sendall(request)
            if not connection.recv(1 << 20):
                return
            yield
    yield


def main() -> None:
    """Run the clients of one kind of attack for SECONDS."""
    kind, host, blob, seconds = sys.argv[1:]
    setrlimit(RLIMIT_NOFILE, (min(10_000, getrlimit(RLIMIT_NOFILE)[1]),) * 2)
    attack, clients = ATTACKS[kind]
    if attack is vectors:
        _wanted()  # takes a moment, which must not shorten the attack
    deadline = time.monotonic() + float(seconds)

    def run() -> None:
        for _ in attack(host, blob):
            if time.monotonic() > deadline:
                return

    threads = [threading.Thread(target=run) for _ in range(clients)]
    for each in threads:
        each.start()
    for each in threads:
        each.join()
    print("attack finished", flush=True)


if __name__ == "__main__":
    main()
