"""Limits the rate of the large uploads together (`--upload-rate`), by giving each socket an equal share.

We let the kernel *pace* the sockets, which costs this process nothing: it spaces out their packets to keep a given
rate. For example, with a limit of 10 MB/s, a single upload gets all of it. When a second one begins, both
get 5 MB/s, until one of them ends. A socket keeps its share even while it has nothing to send, so the sum may stay
below the limit. There is no token bucket, and so no setting for a burst.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from socket import IPPROTO_TCP, SOL_SOCKET

import structlog

from app.net.tls_socket import AnySocket

#: Limits the rate of a TCP socket, since Linux 4.13 with any queueing discipline. Python has no name for this option.
_SO_MAX_PACING_RATE = 47
_UNLIMITED_RATE = 2**64 - 1

#: Limits the bytes that wait unsent in a socket's buffer. Not every build of Python has this name from linux/tcp.h.
_TCP_NOTSENT_LOWAT = 25
_SYSTEM_DEFAULT_LOWAT = 0
#: We stop pacing a socket when the body's last byte is in its buffer, and what is still there then leaves at full
#: speed. A buffer may hold 4 MiB, so while a socket is paced, we let only about this much wait there.
_MAX_UNSENT_BYTES = 256 * 1024

log = structlog.get_logger()


class UploadPacer:
    """Divides `bytes_per_s` among the sockets that are being paced. With a rate of 0, it leaves them alone."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._paced_sockets: set[AnySocket] = set()

    @contextmanager
    def pacing(self, client: AnySocket) -> Iterator[None]:
        """Limit the socket to its share within the block. Later responses on the same connection are not limited."""
        if not self._bytes_per_s:
            yield
            return

        self._paced_sockets.add(client)
        self._divide_rate()
        try:
            yield
        finally:
            self._paced_sockets.discard(client)
            _set_limits(client, bytes_per_s=_UNLIMITED_RATE, max_unsent_bytes=_SYSTEM_DEFAULT_LOWAT)
            self._divide_rate()

    def _divide_rate(self) -> None:
        for client in self._paced_sockets:
            share = self._bytes_per_s // len(self._paced_sockets)
            _set_limits(client, bytes_per_s=share, max_unsent_bytes=_MAX_UNSENT_BYTES)


def _set_limits(client: AnySocket, *, bytes_per_s: int, max_unsent_bytes: int) -> None:
    try:
        client.setsockopt(IPPROTO_TCP, _TCP_NOTSENT_LOWAT, max_unsent_bytes)
        # The rate has 64 bits, so we pass it as bytes. A Python int would be passed with only 32.
        client.setsockopt(SOL_SOCKET, _SO_MAX_PACING_RATE, bytes_per_s.to_bytes(8, "little"))
    except OSError as error:  # the client has gone, or the kernel can't pace
        log.debug("upload is not paced", reason=str(error))
