"""An HTTP proxy that breaks responses on purpose. It stands in front of a node's mirror (Rykte), or of the registry.

  python interceptor.py LISTEN_PORT MIRROR_PORT PLAN

`PLAN` is a JSON file with a list of faults. It is read for each request, and the first fault that matches is used.
Without the file, all responses pass unchanged. The heads of all requests are written to stdout. For example, this
fault resets the connection after 1000 bytes of any blob:

  {"method": "GET", "path": "/blobs/", "token": "/tmp/claim", "kind": "reset", "value": 1000}

The fields of a fault:

  method  matches requests with this method
  path    matches requests whose path contains this text
  token   a file that several interceptors can share: only the interceptor that creates it uses the fault
  kind    what goes wrong, see below
  value   a number, whose meaning depends on the kind

These kinds take effect after `value` bytes of the body:

  reset    resets the connection
  end      closes the connection
  stall    sends nothing more
  trickle  sends one byte per second
  pause    creates the file `TOKEN.reached`, and goes on when the test has created `TOKEN.go`. In a range, `value`
           counts from the start of the blob
  flip     inverts one byte, as a mirror with a wrong copy would
  damage   sends a TLS record that can't be decrypted, as after a fault of the network

The other kinds:

  range    ignores the request's `Range`
  wait     forwards the request after `value` seconds
  status   responds with the status `value` and no body
  length   adds `value` to `Content-Length`
  digest   sends a wrong `Docker-Content-Digest`
  longer   sends further bytes after the body

Connections between mirrors have TLS. The proxy ends it with the cluster's certificate and key, which must be in a file
like `PLAN` with the suffix `.pem`.

The mirror sees the address of the other node, not that of the proxy. `network.py` adds the routes for this.

It is a separate program with threads and blocking sockets, and uses no code of the product.
"""

import contextlib
import functools
import json
import os
import re
import socket
import ssl
import struct
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

#: The address at which the interceptor reaches the mirror. It can be any loopback address that nothing else uses.
MIRROR_HOST = "127.0.0.9"
_PIECE_BYTES = 64 * 1024
#: How much the fault `longer` sends after the body.
_SURPLUS_BYTES = 1000
_POLL_INTERVAL_S = 0.02
_SERVER_NAME = re.compile(rb"[0-9a-f]{32}\.rykte\.invalid")

Fault = dict[str, Any]
_NO_FAULT: Fault = {"kind": "none", "value": 0}


class FaultChooser:
    """Chooses the fault for each response from the file `PLAN`."""

    def __init__(self, plan: Path) -> None:
        self.plan = plan
        self._claimed_tokens: set[str] = set()

    def fault_for(self, method: str, path: str) -> Fault:
        """Return the fault for the response to this request, or `_NO_FAULT`."""
        try:
            faults: list[Fault] = json.loads(self.plan.read_text())
        except FileNotFoundError:
            return _NO_FAULT
        matching = (fault for fault in faults if method == fault["method"] and fault["path"] in path)
        return next((fault for fault in matching if self._try_to_claim(fault["token"])), _NO_FAULT)

    def _try_to_claim(self, token: str) -> bool:
        """Create the token if no other interceptor has done so. Return whether it is ours."""
        if token in self._claimed_tokens:
            return True
        try:
            descriptor = os.open(token, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        except FileExistsError:
            return False
        os.write(descriptor, str(self.plan).encode())
        os.close(descriptor)
        self._claimed_tokens.add(token)
        return True


class ProxiedConnection:
    """Forwards another node's requests to the mirror: receives them on one connection, and sends them on a second."""

    def __init__(self, client: socket.socket, address: str, mirror_port: int, chooser: FaultChooser) -> None:
        self._client = client
        self._chooser = chooser
        self._mirror = socket.socket()
        self._mirror.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)  # allows the other node's address
        self._mirror.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._mirror.bind((address, 0))
        try:
            self._mirror.connect((MIRROR_HOST, mirror_port))
        except ConnectionRefusedError:
            os._exit(0)  # end the listener too, so that other nodes are refused like by a stopped mirror

    def run(self) -> None:
        """Forward requests one after another until either side disconnects."""
        with contextlib.suppress(OSError):
            if server_name := _SERVER_NAME.search(self._client.recv(_PIECE_BYTES, socket.MSG_PEEK)):
                self._shake_hands(server_name[0].decode())
            while head := _read_head(self._client):
                self._forward_request(head)
        self._client.close()
        self._mirror.close()

    def _shake_hands(self, server_name: str) -> None:
        credentials = self._chooser.plan.with_suffix(".pem")
        self._mirror = _tls_context(credentials, is_server=False).wrap_socket(self._mirror, server_hostname=server_name)
        self._client = _tls_context(credentials, is_server=True).wrap_socket(self._client, server_side=True)

    def _forward_request(self, head: bytes) -> None:
        print(head.decode("latin-1"), flush=True)
        method, path = head.decode("latin-1").split(" ", 2)[:2]
        fault = self._chooser.fault_for(method, path)
        kind = fault["kind"]
        if kind == "range":
            head = _without_header(head, b"range")
        if kind == "wait":
            time.sleep(fault["value"])
        if kind == "status":
            self._client.sendall(f"HTTP/1.1 {fault['value']} Spoilt\r\nContent-Length: 0\r\n\r\n".encode())
            return

        self._mirror.sendall(head)
        for piece in _read_body(self._client, _content_length(head)):
            self._mirror.sendall(piece)

        response_head = _read_head(self._mirror)
        if not response_head:
            raise ConnectionAbortedError
        length = 0 if method == "HEAD" else _content_length(response_head)
        self._client.sendall(_apply_fault_to_head(response_head, fault))
        offset = _range_start(response_head) if kind == "pause" else 0
        self._send_body(_read_body(self._mirror, length), fault, offset)

    def _send_body(self, body: Iterator[bytes], fault: Fault, offset: int) -> None:
        kind = fault["kind"]
        for piece in body:
            good_bytes = fault["value"] - offset  # how much of this piece comes before the fault
            offset += len(piece)
            if kind == "trickle":
                good_bytes = max(good_bytes, 0)  # all later pieces trickle too
            if kind in _BODY_FAULTS and 0 <= good_bytes < len(piece):
                self._client.sendall(piece[:good_bytes])
                piece = _BODY_FAULTS[kind](self._client, piece[good_bytes:], fault)
            self._client.sendall(piece)
        if kind == "longer":
            self._client.sendall(bytes(_SURPLUS_BYTES))


@functools.cache
def _tls_context(credentials: Path, *, is_server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.load_cert_chain(credentials)
    if is_server:
        context.num_tickets = 0  # as a mirror does
    return context


# Each of the following faults gets the rest of the current piece of the body, and returns what is still to be sent.


def _reset(client: socket.socket, rest: bytes, fault: Fault) -> bytes:
    linger_for_no_time = struct.pack("ii", 1, 0)  # makes `close` send a reset
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger_for_no_time)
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
        time.sleep(_POLL_INTERVAL_S)
    return rest


def _flip(client: socket.socket, rest: bytes, fault: Fault) -> bytes:
    return bytes([rest[0] ^ 0xFF]) + rest[1:]


def _damage(client: socket.socket, rest: bytes, fault: Fault) -> bytes:
    header = b"\x17\x03\x03" + len(rest[:1000]).to_bytes(2)  # of a record with application data
    socket.socket.sendall(client, header + rest[:1000])  # bypasses the encryption
    return rest[1000:]


_BODY_FAULTS = {
    "reset": _reset,
    "end": _end,
    "stall": _stall,
    "trickle": _trickle,
    "pause": _pause,
    "flip": _flip,
    "damage": _damage,
}
KINDS = (*_BODY_FAULTS, "range", "wait", "status", "length", "digest", "longer")


def _apply_fault_to_head(head: bytes, fault: Fault) -> bytes:
    if fault["kind"] == "length":
        length = _content_length(head)
        # The first letter is left out, since it may be in either case.
        return head.replace(b"ontent-Length: %d\r" % length, b"ontent-Length: %d\r" % (length + fault["value"]))
    if fault["kind"] == "digest":
        other_lines = _without_header(head, b"docker-content-digest").removesuffix(b"\r\n")
        return other_lines + b"Docker-Content-Digest: sha256:" + b"0" * 64 + b"\r\n\r\n"
    return head


def _without_header(head: bytes, name: bytes) -> bytes:
    lines = [line for line in head.split(b"\r\n") if not line.lower().startswith(name + b":")]
    return b"\r\n".join(lines)


def _content_length(head: bytes) -> int:
    for line in head.split(b"\r\n"):
        if line.lower().startswith(b"content-length:"):
            return int(line.partition(b":")[2])
    return 0


def _range_start(response_head: bytes) -> int:
    match = re.search(rb"(?im)^content-range: bytes (\d+)-", response_head)
    return int(match[1]) if match else 0


def _read_head(source: socket.socket) -> bytes:
    """Return the head with its blank line, or nothing at the end of the connection."""
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        byte = source.recv(1)
        if not byte:
            return b""
        head += byte
    return head


def _read_body(source: socket.socket, length: int) -> Iterator[bytes]:
    while length:
        piece = source.recv(min(_PIECE_BYTES, length))
        if not piece:
            raise ConnectionAbortedError
        length -= len(piece)
        yield piece


def main() -> None:
    """Run until killed."""
    listen_port = int(sys.argv[1])
    mirror_port = int(sys.argv[2])
    chooser = FaultChooser(plan=Path(sys.argv[3]))
    with socket.create_server(("", listen_port), backlog=64) as listener:
        while True:
            client, (address, _) = listener.accept()
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection = ProxiedConnection(client, address, mirror_port, chooser)
            threading.Thread(target=connection.run, daemon=True).start()


if __name__ == "__main__":
    main()
