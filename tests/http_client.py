"""A minimal HTTP client, so that tests see the exact bytes of a response."""

from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self

from gevent import socket

from lab.peer_tls import as_client, as_peer


@dataclass(frozen=True)
class Answer:
    """A response."""

    status: int
    #: Both names and values are in lower case.
    headers: dict[str, str]
    body: bytes
    #: False if the connection has ended before the body had its announced length.
    whole: bool


class Client:
    """One connection. Raises `ConnectionResetError` if the server resets it. Each wait has a limit of 10 s."""

    def __init__(self, address: tuple[Any, ...], source: str = "") -> None:
        """`source` is the client's own address. By default the system chooses it."""
        self.socket = socket.create_connection(address[:2], timeout=10, source_address=(source, 0) if source else None)
        #: Bytes that have arrived, and that no method has returned yet.
        self._unread = bytearray()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.socket.close()

    def become_peer(self, key: bytes, address: str) -> None:
        """Shake hands with this HTTP key, for the mirror at `host:port`. Raises `OSError`."""
        self.socket = as_peer(self.socket, key, address)

    def verify_mirror(self, trusted: str, host: str = "127.0.0.1") -> None:
        """Shake hands as containerd does with this `ca` file and this host in its hosts.toml. Raises `OSError`."""
        self.socket = as_client(self.socket, trusted, host)

    def send(self, *lines: str, body: bytes = b"") -> None:
        """Send the lines of a request, and add the empty line."""
        self.socket.sendall("".join(f"{line}\r\n" for line in (*lines, "")).encode() + body)

    def get(self, path: str, *headers: str, method: str = "GET") -> Answer:
        """Send a request and return the response."""
        self.send(f"{method} {path} HTTP/1.1", "Host: test", *headers)
        return self.answer(has_body=method != "HEAD")

    def answer(self, *, has_body: bool = True) -> Answer:
        """Return the next response. Fails if the connection ends within its head."""
        status, headers = self.head()
        length = int(headers.get("content-length", 0)) if has_body else 0
        body = self.read(length)
        return Answer(status, headers, body, whole=len(body) == length)

    def head(self) -> tuple[int, dict[str, str]]:
        """Return the status and headers of the next response."""
        while b"\r\n\r\n" not in self._unread:
            received = self.socket.recv(65536)
            if not received:
                raise EOFError(f"the connection ended after {bytes(self._unread)!r}")
            self._unread += received

        head, _, rest = bytes(self._unread).partition(b"\r\n\r\n")
        self._unread = bytearray(rest)
        status_line, *header_lines = head.decode("latin-1").split("\r\n")
        headers = dict(line.lower().split(": ", 1) for line in header_lines)
        return int(status_line.split()[1]), headers

    def read(self, count: int) -> bytes:
        """Return `count` bytes, or fewer if the connection ends."""
        while len(self._unread) < count:
            received = self.socket.recv(65536)
            if not received:
                break
            self._unread += received
        taken = bytes(self._unread[:count])
        del self._unread[:count]
        return taken

    def ended(self) -> bool:
        """Wait for the end of the connection. Return whether no more data came before it."""
        return not self._unread and self.socket.recv(1) == b""
