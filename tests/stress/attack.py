"""Sends requests that keep a mirror busy, without a credential: `python -m tests.stress.attack KIND HOST BLOB SECONDS`.

`ATTACKS` has the kinds. `BLOB` is the path of a large blob.

An attack is a generator that never ends. It yields after each small step, so that `main` can stop it in time.
"""

import os
import select
import socket
import ssl
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import cache
from itertools import islice
from resource import RLIMIT_NOFILE, getrlimit, setrlimit

from app.directory.antientropy import encode_wanted
from app.directory.versions import Version
from lab.nodes.rykte import METRICS_PORT, REGISTRY_PORT
from tests.key_updates import shake_hands_for_key_updates

#: An attack holds this many connections, which is more than the 1,000 for which the registry port has room.
_HELD_CONNECTIONS = 1100
#: Decoding the versions of this many members costs the mirror far more than sending them costs the attacker.
_MEMBERS_IN_HUGE_REQUEST = 131_000
_TIMEOUT_S = 5.0


def leave_layers_unread(host: str, blob: str) -> Iterator[None]:
    """Hold many connections, request a large layer on each, and read nothing."""
    yield from _hold_connections(host, REGISTRY_PORT, f"GET {blob} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())


def leave_bodies_unsent(host: str, _blob: str) -> Iterator[None]:
    """Hold many connections, announce a body on each, and send none."""
    yield from _hold_connections(
        host, REGISTRY_PORT, f"POST /v2/ HTTP/1.1\r\nHost: {host}\r\nContent-Length: 1000\r\n\r\n".encode()
    )


def stay_silent(host: str, _blob: str) -> Iterator[None]:
    """Hold many connections, and send nothing."""
    yield from _hold_connections(host, REGISTRY_PORT, b"")


def repeat_hellos(host: str, _blob: str) -> Iterator[None]:
    """Send a TLS hello on one new connection after another, each of which costs the mirror a signature."""
    while True:
        with suppress(OSError), closing(socket.create_connection((host, REGISTRY_PORT), _TIMEOUT_S)) as connection:
            connection.sendall(_hello())
            connection.recv(1)
        yield


def leave_handshakes_unfinished(host: str, _blob: str) -> Iterator[None]:
    """Hold many connections, and send only a TLS hello on each."""
    yield from _hold_connections(host, REGISTRY_PORT, _hello())


def leave_hellos_unfinished(host: str, _blob: str) -> Iterator[None]:
    """Hold many connections, and send all but the last byte of a TLS hello on each."""
    yield from _hold_connections(host, REGISTRY_PORT, _hello()[:-1])


def send_hellos_to_metrics_port(host: str, _blob: str) -> Iterator[None]:
    """Hold many connections to a port without TLS, and send a hello on each."""
    yield from _hold_connections(host, METRICS_PORT, _hello())


def send_key_updates(host: str, _blob: str) -> Iterator[None]:
    """Shake hands, and then send TLS records without content until the server closes the connection."""
    while True:
        with suppress(OSError), closing(socket.create_connection((host, REGISTRY_PORT), _TIMEOUT_S)) as connection:
            records = shake_hands_for_key_updates(connection)
            while True:
                connection.sendall(b"".join(islice(records, 100)))
                yield
        yield


def send_huge_vectors(host: str, _blob: str) -> Iterator[None]:
    """Ask for the directory's filters as a peer does, but list far more members than any cluster has."""
    body = _huge_filter_request()
    head = f"POST /_rykte/v1/directory/filters HTTP/1.1\r\nHost: {host}\r\nContent-Length: {len(body)}\r\n\r\n"
    while True:
        yield from _repeat_request(host, REGISTRY_PORT, head.encode() + body)


def request_metrics(host: str, _blob: str) -> Iterator[None]:
    """Request the metrics repeatedly."""
    while True:
        yield from _repeat_request(host, METRICS_PORT, f"GET /metrics HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())


def leave_metrics_unread(host: str, _blob: str) -> Iterator[None]:
    """Hold many connections, request the metrics on each, and read nothing."""
    yield from _hold_connections(host, METRICS_PORT, f"GET /metrics HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())


#: The kinds of attack, each with the number of clients that run at the same time.
ATTACKS: dict[str, tuple[Callable[[str, str], Iterator[None]], int]] = {
    "unread": (leave_layers_unread, 1),
    "unsent": (leave_bodies_unsent, 1),
    "silent": (stay_silent, 1),
    "hellos": (repeat_hellos, 80),
    "unfinished_handshakes": (leave_handshakes_unfinished, 1),
    "unfinished_hellos": (leave_hellos_unfinished, 1),
    "hellos_to_metrics": (send_hellos_to_metrics_port, 1),
    "key_updates": (send_key_updates, 4),
    "vectors": (send_huge_vectors, 20),
    "metrics": (request_metrics, 80),
    "unread_metrics": (leave_metrics_unread, 1),
}


@cache
def _hello() -> bytes:
    """Return a client's TLS hello. The server can't tell that it is the same each time."""
    outgoing = ssl.MemoryBIO()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="127.0.0.1")
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


@cache
def _huge_filter_request() -> bytes:
    versions = {os.urandom(8): Version(1, number) for number in range(_MEMBERS_IN_HUGE_REQUEST)}
    return encode_wanted(versions, everything=False)


def _hold_connections(host: str, port: int, request: bytes) -> Iterator[None]:
    """Open many connections and keep them open. Replace those that the server closes."""
    held: deque[socket.socket] = deque()
    while True:
        # When all connections exist, check one in each step, and put it at the end of the queue if it is still open.
        if len(held) == _HELD_CONNECTIONS:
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
        # With a small buffer, an unread response soon blocks the server.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        with suppress(OSError):
            connection.connect((host, port))
            connection.sendall(request)
        yield


def _is_closed(connection: socket.socket) -> bool:
    """Return whether the server has closed the connection, even if unread data is left."""
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


def _repeat_request(host: str, port: int, request: bytes) -> Iterator[None]:
    """Send the request repeatedly on one connection until the server closes it."""
    with suppress(OSError), closing(socket.create_connection((host, port), _TIMEOUT_S)) as connection:
        while True:
            connection.sendall(request)
            if not connection.recv(1 << 20):
                return
            yield
    yield  # also a refused connection is a step


def main() -> None:
    """Run the clients of one kind of attack for SECONDS."""
    kind, host, blob, seconds = sys.argv[1:]
    _, hard_limit = getrlimit(RLIMIT_NOFILE)
    max_descriptors = min(10_000, hard_limit)
    setrlimit(RLIMIT_NOFILE, (max_descriptors, max_descriptors))

    attack, clients = ATTACKS[kind]
    if attack is send_huge_vectors:
        _huge_filter_request()  # takes a moment, which must not shorten the attack
    deadline = time.monotonic() + float(seconds)

    def attack_until_deadline() -> None:
        for _ in attack(host, blob):
            if time.monotonic() > deadline:
                return

    threads = [threading.Thread(target=attack_until_deadline) for _ in range(clients)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print("attack finished", flush=True)


if __name__ == "__main__":
    main()
