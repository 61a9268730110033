"""A proxy in front of a node's mirror that breaks responses to other nodes.

  python interceptor.py LISTEN_PORT MIRROR_PORT PLAN

`PLAN` is a JSON file with a list of faults. It is read for each request, and the first fault that matches is used.
Without the file, all responses pass unchanged. The heads of all requests are written to stdout. The fields of a fault:

  kind    one of `KINDS` below
  method  `GET` or `HEAD`
  path    text that the path contains
  value   `status`: the status code. `wait`: the pause in seconds. `length`: the number to add to Content-Length.
          Kinds in `_IN_BODY`: how many bytes of the body are sent before the fault.
  token   a file that several interceptors share: only the one that creates it uses the fault

The mirror sees the address of the other node, not that of the proxy. `network.py` adds the routes for this.

It is a separate program with threads and blocking sockets, and uses no code of the product.
"""

import contextlib
import json
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

#: The address at which the interceptor reaches the mirror. It can be any loopback address that nothing else uses.
MIRROR_HOST = "127.0.0.9"
_PIECE = 64 * 1024
_POLL_S = 0.02

Fault = dict[str, Any]
_NONE: Fault = {"kind": "none", "value": 0}


class Spoiler:
    """Chooses the fault for each response from the file `PLAN`."""

    def __init__(self, plan: Path) -> None:
        self._plan = plan
        self._owned: set[str] = set()

    def fault_for(self, method: str, path: str) -> Fault:
        """Return the fault for the response to this request, or `_NONE`."""
        try:
            faults: list[Fault] = json.loads(self._plan.read_text())
        except FileNotFoundError:
            return _NONE
        fitting = (fault for fault in faults if method == fault["method"] and fault["path"] in path)
        return next((fault for fault in fitting if self._takes(fault["token"])), _NONE)

    def _takes(self, token: str) -> bool:
        if token in self._owned:
            return True
        try:
            descriptor = os.open(token, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        except FileExistsError:
            return False
        os.write(descriptor, str(self._plan).encode())
        os.close(descriptor)
        self._owned.add(token)
        return True


class Conversation:
    """Forwards another node's requests to the mirror: receives them on one connection, and sends them on a second."""

    def __init__(self, client: socket.socket, address: str, mirror_port: int, spoiler: Spoiler) -> None:
        self._client = client
        self._spoiler = spoiler
        self._mirror = socket.socket()
        self._mirror.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)  # allows the other node's address
        self._mirror.bind((address, 0))
        try:
            self._mirror.connect((MIRROR_HOST, mirror_port))
        except ConnectionRefusedError:
            os._exit(0)  # end the listener too, so that other nodes are refused like by a stopped mirror

    def run(self) -> None:
        """Forward requests one after another until either side disconnects."""
        with contextlib.suppress(OSError), self._client, self._mirror:
            while head := _read_head(self._client):
                self._exchange(head)

    def _exchange(self, head: bytes) -> None:
        print(head.decode("latin-1"), flush=True)
        method, path = head.decode("latin-1").split(" ", 2)[:2]
        fault = self._spoiler.fault_for(method, path)
        name = fault["kind"]
        if name == "range":
            head = _without(head, b"range")
        if name == "wait":
            time.sleep(fault["value"])
        if name == "status":
            self._client.sendall(f"HTTP/1.1 {fault['value']} Spoilt\r\nContent-Length: 0\r\n\r\n".encode())
            return
        self._mirror.sendall(head)
        for piece in _body(self._client, _length(head)):
            self._mirror.sendall(piece)
        answer = _read_head(self._mirror)
        if not answer:
            raise ConnectionAbortedError
        length = 0 if method == "HEAD" else _length(answer)
        self._client.sendall(_spoilt_head(answer, fault))
        self._send(_body(self._mirror, length), fault)

    def _send(self, body: Iterator[bytes], fault: Fault) -> None:
        name, after, sent = fault["kind"], fault["value"], 0
        for piece in body:
            if name in _IN_BODY and sent <= after < sent + len(piece):
                at = after - sent
                self._client.sendall(piece[:at])
                piece = _IN_BODY[name](self._client, piece[at:], fault)
                sent += at
            self._client.sendall(piece)
            sent += len(piece)
        if name == "longer":
            self._client.sendall(bytes(1000))


def _reset(client: socket.socket, rest: bytes, fault: Fault) -> bytes:
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    raise ConnectionAbortedError


def _end(client: socket.socket, rest: bytes, fault: Fault) -> bytes:
    raise ConnectionAbortedError


def _stall(client: socket.socket, rest: bytes, fault: Fault) -> bytes:
    client.recv(1)  # returns when the client has disconnected
    raise ConnectionAbortedError


def _trickle(client: socket.socket, rest: bytes, fault: Fault) -> bytes:
    for number in range(len(rest)):
        client.sendall(rest[number : number + 1])
        time.sleep(1.0)
    return b""


def _pause(client: socket.socket, rest: bytes, fault: Fault) -> bytes:
    """Tell the test that the bytes before the fault were sent, and wait until it lets the response continue."""
    token = Path(fault["token"])
    token.with_suffix(".reached").touch()
    while not token.with_suffix(".go").exists():
        time.sleep(_POLL_S)
    return rest


def _flip(client: socket.socket, rest: bytes, fault: Fault) -> bytes:
    return bytes([rest[0] ^ 0xFF]) + rest[1:]


_IN_BODY = {"reset": _reset, "end": _end, "stall": _stall, "trickle": _trickle, "pause": _pause, "flip": _flip}
KINDS = (*_IN_BODY, "range", "wait", "status", "length", "digest", "longer")


def _spoilt_head(head: bytes, fault: Fault) -> bytes:
    if fault["kind"] == "length":
        length = _length(head)
        return head.replace(b"ontent-Length: %d\r" % length, b"ontent-Length: %d\r" % (length + fault["value"]))
    if fault["kind"] == "digest":
        return (
            _without(head, b"docker-content-digest")[:-2] + b"Docker-Content-Digest: sha256:" + b"0" * 64 + b"\r\n\r\n"
        )
    return head


def _without(head: bytes, name: bytes) -> bytes:
    lines = [line for line in head.split(b"\r\n") if not line.lower().startswith(name + b":")]
    return b"\r\n".join(lines)


def _length(head: bytes) -> int:
    for line in head.split(b"\r\n"):
        if line.lower().startswith(b"content-length:"):
            return int(line.partition(b":")[2])
    return 0


def _read_head(source: socket.socket) -> bytes:
    """Return the head with its blank line, or nothing at the end of the connection."""
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        byte = source.recv(1)
        if not byte:
            return b""
        head += byte
    return head


def _body(source: socket.socket, length: int) -> Iterator[bytes]:
    while length:
        piece = source.recv(min(_PIECE, length))
        if not piece:
            raise ConnectionAbortedError
        length -= len(piece)
        yield piece


def main() -> None:
    """Run until killed."""
    listen_port, mirror_port, plan = int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3])
    spoiler = Spoiler(plan)
    with socket.create_server(("", listen_port), backlog=64) as listener:
        while True:
            client, (address, _) = listener.accept()
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=Conversation(client, address, mirror_port, spoiler).run, daemon=True).start()


if __name__ == "__main__":
    main()
