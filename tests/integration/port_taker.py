"""A program without the cluster's key that listens at the port of a mirror, and records what it can read.

  python -m tests.integration.port_taker PORT LOG KIND ARGUMENT

  plain       responds in plain HTTP, which invites containerd to go on without TLS
  tls NODE    shows the certificate that this node's mirror would have with another key
  closes      closes each connection after its first bytes
  forwards IP passes each connection on to the mirror at this address

Where it can, it demands a login, to which containerd would respond with the pod's pull secret.
"""

import socket
import sys
from contextlib import suppress
from pathlib import Path
from threading import Thread

from app.access.client_tls import server_context
from app.server.connection import TLS_HANDSHAKE

#: The log has this once for each connection, followed by the client's bytes.
CONNECTION_MARK = b"<connection>"
_DEMAND_LOGIN = b'HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm="x"\r\nContent-Length: 0\r\n\r\n'
_RECEIVE_BYTES = 65536


def _record(log: Path, received: bytes) -> None:
    with log.open("ab") as file:
        file.write(received)


def _copy(source: socket.socket, target: socket.socket, log: Path | None) -> None:
    with suppress(OSError):
        while received := source.recv(_RECEIVE_BYTES):
            if log:
                _record(log, received)
            target.sendall(received)
        target.shutdown(socket.SHUT_WR)


def _serve(client: socket.socket, port: int, log: Path, kind: str, argument: str) -> None:
    _record(log, CONNECTION_MARK)
    with client, suppress(OSError):
        if kind == "forwards":
            with socket.create_connection((argument, port)) as mirror:
                Thread(target=_copy, args=(mirror, client, None), daemon=True).start()
                _copy(client, mirror, log)
            return

        if kind == "tls" and client.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE:
            client = server_context((b"another key",), argument, frozenset()).wrap_socket(client, server_side=True)
        while received := client.recv(_RECEIVE_BYTES):
            _record(log, received)
            if kind == "closes":
                return
            client.sendall(_DEMAND_LOGIN)


def main() -> None:
    """Run until killed."""
    port, log, kind, argument = sys.argv[1:]
    with socket.create_server(("127.0.0.1", int(port))) as listener:
        while True:
            client, _ = listener.accept()
            Thread(target=_serve, args=(client, int(port), Path(log), kind, argument), daemon=True).start()


if __name__ == "__main__":
    main()
