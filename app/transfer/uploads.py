"""Decides whether this node sends some content to a peer now, or refuses the peer for the moment.

When many nodes pull a new image, they all ask the first few nodes that have it. If those served everybody at once, each
download would crawl. A peer that we refuse looks for another source, and asks us again if it finds none. We refuse for
two reasons:

- **The node is busy:** it is sending several bodies, so its link is probably full. We refuse only a peer that can ask a
  *coordinator*, the node that knows who else has the content (`app/herd`), and that has not yet run out of sources.
- **No slot is free.** With `--upload-rate`, the uploads share that rate (`pacing.py`), and too many would each be so
  slow that the peers give up on them. So there is a fixed number of *slots*, for example five at 5 MB/s.

Which rules apply depends on the size of the content. Clients on this node are never refused or slowed down.

| Size | Counts as running | Refused if the node is busy | Needs a slot, and is paced |
| --- | --- | --- | --- |
| up to `SMALL_BYTES` (1 MiB) | no | no | no |
| up to `MAX_BYTES_WITHOUT_SLOT` | yes | yes | no |
| larger | yes | yes | yes |
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from gevent.lock import DummySemaphore, Semaphore

from app.limits import DOWNLOAD_SLOTS, SMALL_BYTES
from app.net.tls_socket import AnySocket
from app.source import Body
from app.telemetry.metrics import Metrics
from app.transfer.pacing import UploadPacer

#: Content up to this size needs no slot. The upstream registry sends it so quickly that the peer would soon go there
#: instead of waiting for us.
MAX_BYTES_WITHOUT_SLOT = 4 * 1024 * 1024
#: There is one slot for each 1 MB/s of `--upload-rate`, and at least one. So unless that rate is very low, each upload
#: stays well above the 128 KiB per second below which the peer regards it as too slow.
SLOT_BYTES_PER_S = 1_000_000
#: With fewer uploads, a node is never busy. It is the number of layers that one peer's containerd pulls at once (3).
MIN_UPLOADS_WHEN_BUSY = DOWNLOAD_SLOTS


class SharedDownloads(Protocol):
    """What we need to know about downloads that nodes share while they run. `app/herd/herd.py` implements it."""

    def can_share(self, node_name: str, /) -> bool:
        """Return whether this peer shares downloads too, and so can ask a coordinator for another source."""

    def count_caught_up_children(self) -> int:
        """Return how many uploads have sent all that we have of a layer so far, and wait for our own download."""


class UploadRefused(Exception):
    """The peer is refused for now, because the node is busy or no slot is free."""


@dataclass(eq=False)
class Uploads:
    """Counts and limits the bodies that this node is sending to its peers."""

    metrics: Metrics
    #: The rate of all paced uploads together. With 0, there is no limit on the rate, nor on the number of slots.
    bytes_per_s: int
    shared_downloads: SharedDownloads
    #: How long a request waits for a free slot before it is refused. This must be well below 1 s, after which
    #: the peer would regard this node as slow.
    slot_timeout_s: float = 0.25
    #: The number of uploads that are open, with or without a slot.
    running: int = 0

    def __post_init__(self) -> None:
        self._free_slots: Semaphore | DummySemaphore
        if self.bytes_per_s:
            self._free_slots = Semaphore(max(1, self.bytes_per_s // SLOT_BYTES_PER_S))
        else:
            self._free_slots = DummySemaphore()  # never blocks

        self.pacer = UploadPacer(self.bytes_per_s)
        self.metrics.uploads_running.set_function(lambda: self.running)

    def open(self, open_body: Callable[[], Body], size: int, *, peer: str | None, is_forced: bool = False) -> Body:
        """Open a body for content of `size` bytes, unless we refuse the peer. Raises `UploadRefused`. May wait briefly.

        `peer` is the name of the asking node, or None for a client on this node. A peer marks its request as forced if
        it has no better source. A busy node accepts such a request, but it may still need a slot.
        """
        # Sending small content costs less than refusing it.
        if peer is None or size <= SMALL_BYTES:
            return open_body()

        if self._is_busy() and not is_forced and self.shared_downloads.can_share(peer):
            raise UploadRefused

        needs_slot = size > MAX_BYTES_WITHOUT_SLOT
        if needs_slot:
            self._acquire_slot()

        # We count the upload before we open its body. Other requests may run meanwhile, and they must see it.
        self.running += 1
        try:
            return _Upload(open_body(), uploads=self, has_slot=needs_slot)
        except BaseException:
            self.end_upload(has_slot=needs_slot)
            raise

    def end_upload(self, *, has_slot: bool) -> None:
        """Undo what `open` has counted and acquired. Closing the body does this."""
        self.running -= 1
        if has_slot:
            self._free_slots.release()

    def _is_busy(self) -> bool:
        if self.running < MIN_UPLOADS_WHEN_BUSY:
            return False

        # An upload that waits for our own download does not fill our link. So at least one must be really sending.
        waiting_uploads = self.shared_downloads.count_caught_up_children()
        return self.running > waiting_uploads

    def _acquire_slot(self) -> None:
        """Wait for a free slot and take it, or raise `UploadRefused`."""
        if not self._free_slots.acquire(timeout=self.slot_timeout_s):
            self.metrics.uploads_refused.inc()
            raise UploadRefused


@dataclass(eq=False, slots=True)
class _Upload:
    """Wraps a `Body`, so that it is paced while it is sent, and stops counting when it is closed."""

    body: Body
    uploads: Uploads
    has_slot: bool
    is_closed: bool = False

    @property
    def sent(self) -> int:
        return self.body.sent

    def send_to(self, client: AnySocket) -> None:
        if self.has_slot:
            with self.uploads.pacer.pacing(client):
                self.body.send_to(client)
        else:
            self.body.send_to(client)

    def close(self) -> None:
        if not self.is_closed:  # a body may be closed twice, but must free its slot only once
            self.is_closed = True
            self.uploads.end_upload(has_slot=self.has_slot)
        self.body.close()
