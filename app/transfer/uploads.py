"""Limits what this node sends to its peers: the rate of all large bodies together, and so their number.

Clients on this node are never limited. Small content is not even counted: sending it costs less than refusing it.
"""

import socket as native
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Protocol

import structlog
from gevent.lock import DummySemaphore, Semaphore
from gevent.socket import socket

from app.source import DOWNLOAD_SLOTS, SMALL_BYTES, Body
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: Limits the rate of a TCP socket, since Linux 4.13 with any queueing discipline. Python has no name for this option.
_SO_MAX_PACING_RATE = 47
#: From linux/tcp.h. Not every build of Python has this name.
_TCP_NOTSENT_LOWAT = 25
_UNPACED = 2**64 - 1
#: The rate limit ends when a body's last byte is in the socket's buffer, which may hold 4 MiB. So while a socket is
#: limited, only about this many unsent bytes may wait there.
_UNSENT_BYTES = 256 * 1024
#: Content up to this size needs no slot. A peer would soon stop waiting for one, since the registry sends it quickly.
WITHOUT_SLOT_BYTES = 4 * 1024 * 1024
#: Minimum rate for each body. Other mirrors see less than 128 kB per second as a stall.
MIN_SHARE_BYTES_PER_S = 1_000_000
#: A node's link is probably full if it sends at least this many bodies, and not all of them wait for their file to
#: grow. The node is then *busy*. containerd downloads three layers at once, so this is the load of one child.
BUSY_BODIES = DOWNLOAD_SLOTS


class SharedDownloads(Protocol):
    """What the uploads ask `HerdService` in `app/herd/herd.py`."""

    def can_share(self, node: str, /) -> bool:
        """Return whether this peer asks coordinators. A busy node refuses such peers, unless they force it.

        The coordinator may know another node that has the content, or that is just downloading it.
        """

    def count_caught_up_children(self) -> int:
        """Return how many running bodies wait for their file to grow."""


class NoSlot(Exception):
    """The peer gets no upload slot now."""


@dataclass(eq=False)
class Uploads:
    """The large bodies that are being sent to peers, and their limit."""

    metrics: Metrics
    bytes_per_s: int  # 0: no limit. Otherwise there is a *slot* for each `MIN_SHARE_BYTES_PER_S`
    herd: SharedDownloads
    #: How long a request waits here for a free slot before it is refused. A peer that waits 1 s for a response head
    #: counts this node as slow; one that is refused looks for other holders and asks again.
    wait_s: float = 0.25
    running: int = 0

    def __post_init__(self) -> None:
        slots = max(1, self.bytes_per_s // MIN_SHARE_BYTES_PER_S)
        self._free: Semaphore | DummySemaphore = Semaphore(slots) if self.bytes_per_s else DummySemaphore()
        self._paced: set[socket] = set()
        self.metrics.uploads_running.set_function(lambda: self.running)

    def open(self, open_body: Callable[[], Body], size: int, *, peer: str | None, is_forced: bool = False) -> Body:
        """Return a body for content of `size` bytes. The body counts as running until it is closed.

        Waits for a slot, but not long. Raises `NoSlot`. `peer` is None for a client on this node. `is_forced`: the
        peer has no better source.
        """
        if peer is None or size <= SMALL_BYTES:
            return open_body()
        is_busy = self.running >= BUSY_BODIES and self.running > self.herd.count_caught_up_children()
        if is_busy and not is_forced and self.herd.can_share(peer):
            raise NoSlot
        has_slot = size > WITHOUT_SLOT_BYTES
        if has_slot and not self._free.acquire(timeout=self.wait_s):
            self.metrics.uploads_refused.inc()
            raise NoSlot
        self.running += 1
        try:
            return _Upload(open_body(), self, has_slot)
        except BaseException:
            self.give_back(has_slot=has_slot)
            raise

    def give_back(self, *, has_slot: bool) -> None:
        self.running -= 1
        if has_slot:
            self._free.release()

    @contextmanager
    def paced(self, client: socket) -> Iterator[None]:
        """Limit this socket to its share of the rate. What the connection carries afterwards is not limited."""
        if not self.bytes_per_s:
            yield
            return
        self._paced.add(client)
        self._share()
        try:
            yield
        finally:
            self._paced.discard(client)
            _set_rate(client, _UNPACED)
            self._share()

    def _share(self) -> None:
        for client in self._paced:
            _set_rate(client, self.bytes_per_s // len(self._paced))


@dataclass(eq=False, slots=True)
class _Upload:
    """A `Body` that counts as running."""

    body: Body
    uploads: Uploads
    has_slot: bool
    closed: bool = False

    @property
    def sent(self) -> int:
        return self.body.sent

    def send_to(self, client: socket) -> None:
        with self.uploads.paced(client) if self.has_slot else nullcontext():
            self.body.send_to(client)

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            self.uploads.give_back(has_slot=self.has_slot)
        self.body.close()


def _set_rate(client: socket, bytes_per_s: int) -> None:
    try:
        unsent_bytes = 0 if bytes_per_s == _UNPACED else _UNSENT_BYTES  # 0 is the system's default
        client.setsockopt(native.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, unsent_bytes)
        client.setsockopt(native.SOL_SOCKET, _SO_MAX_PACING_RATE, bytes_per_s.to_bytes(8, "little"))
    except OSError as error:  # the client has gone, or the kernel can't do it
        log.debug("upload is not paced", reason=str(error))
