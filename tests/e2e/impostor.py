"""A tenant's program on the mirror's port, which a pod runs as `python3 -c SOURCE PORT DIGEST SIZE`.

It prints all that it receives. It demands a login, and then resolves each tag to the manifest with that digest and
size. The variable `PEM` has a certificate and its key.
"""

import os
import socket
import ssl
import sys
from contextlib import suppress
from itertools import cycle
from pathlib import Path

#: The first byte of a TLS hello.
_TLS_HANDSHAKE = b"\x16"
_MAX_REQUEST_BYTES = 65536


def _choose_response(request: bytes, digest: str, size: str) -> list[str]:
    if request.startswith(_TLS_HANDSHAKE):
        return ["400 Bad Request"]
    if b"Authorization: Basic " not in request:
        return ["401 Unauthorized", 'WWW-Authenticate: Basic realm="impostor"']
    if not request.startswith(b"HEAD "):
        return ["404 Not Found"]

    media_type = "application/vnd.oci.image.manifest.v1+json"
    return ["200 OK", f"Content-Type: {media_type}", f"Docker-Content-Digest: {digest}", f"Content-Length: {size}"]


def _serve(port: str, digest: str, size: str) -> None:
    pem_file = Path("/dev/shm/pem")
    pem_file.write_text(os.environ["PEM"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem_file)
    listener = socket.create_server(("", int(port)))
    print("listening", flush=True)

    # A client could accept a wrong certificate, or fall back to HTTP after a plain response. We try both in turn.
    for offers_tls in cycle((True, False)):
        connection, _ = listener.accept()
        with suppress(OSError):
            first_bytes = connection.recv(_MAX_REQUEST_BYTES, socket.MSG_PEEK)
            print("connection", first_bytes, flush=True)
            if offers_tls and first_bytes.startswith(_TLS_HANDSHAKE):
                connection = context.wrap_socket(connection, server_side=True)

            request = connection.recv(_MAX_REQUEST_BYTES)
            print("request", request, flush=True)
            lines = [*_choose_response(request, digest, size), "Connection: close", "", ""]
            connection.sendall(("HTTP/1.1 " + "\r\n".join(lines)).encode())
        connection.close()


if __name__ == "__main__":
    _serve(*sys.argv[1:])
