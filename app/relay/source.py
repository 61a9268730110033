"""The peers as a source: finds a holder, and sends its content to the client.

A manifest counts as found only when all of it is here and verified, also for a HEAD request; see `ManifestDownload`.

Small bodies, and bodies of suspected peers, pass through this process's memory, where they are verified. Others are
spliced in the kernel. If the peer is slow, the rest comes from several holders at once. This helps if the client
can receive faster than one peer can send: with three idle holders at 200 Mbit/s, 96 MB took 2.4 s instead of 5.2 s
(measured).
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from math import inf

import structlog
from gevent.pool import Pool
from gevent.socket import socket

from app.content.store import ContentStore
from app.content.values import Descriptor
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.oci.media_types import MANIFEST_TYPES
from app.peers.connection import PeerStream
from app.relay.download import Download, Downloader, ManifestDownload, StillArriving
from app.relay.history import History
from app.resolver.resolver import Holders, Pending
from app.source import VERIFIED_BYTES, Body, Content, Interrupted, Kind, Query, SourceGone, Span
from app.transfer.scheduler import FairScheduler
from app.transfer.sockets import SLICE_BYTES, Pipe, SpliceRefused, send_all, wait_writable
from gossip.membership import Member

log = structlog.get_logger()

#: Size of the pieces that pass through this process's memory.
_PIECE_BYTES = 256 * 1024
#: Size of a part. A slow link needs about 100 ms for it, which is much longer than the round trip of its request.
PART_BYTES = 2 * 1024 * 1024
#: Maximum number of parts in memory for each holder: one is being downloaded, and one waits to be sent.
PARTS_PER_HOLDER = 2
#: Above this speed, one holder is enough. Its bytes stay in the kernel, which costs less than parts in memory.
_SLOW_BYTES_PER_S = 80_000_000
#: The speed is known after this many bytes or seconds. More holders are used only if at least `_SAMPLE_BYTES` are left.
_SAMPLE_BYTES, _SAMPLE_S = 8 * 1024 * 1024, 0.5
#: More holders are used only if more than this share of the time was spent waiting for the peer, not for the client.
_WAITING = 0.5
#: If a holder is slow, the rest of its body comes from this many holders at most. A fourth gains little.
MOST_HOLDERS = 3
#: While a holder needs this many times as long for a part as the fastest one, it gets no further parts.
_MUCH_SLOWER = 4
#: Maximum number of resent bodies to remember: far more than all running pulls have.
_MOST_RESENT = 1024


@dataclass(slots=True)
class ByteBudget:
    """A number of bytes that may be in use at the same time."""

    left: int

    def take(self, count: int) -> bool:
        """Reserve `count` bytes, until `give_back` is called. Return False if there are not enough."""
        if count > self.left:
            return False
        self.left -= count
        return True

    def give_back(self, count: int) -> None:
        self.left += count


@dataclass(eq=False)
class PeerSource:
    """The content of the other nodes as a source."""

    name = "peer"

    network: Downloader
    history: History
    store: ContentStore  # shows what containerd is downloading
    verify: str = "suspects"  # which large bodies to hash while they are sent, see `--verify-relayed`
    verified_bytes: int = VERIFIED_BYTES
    #: containerd 2.4 goes to the registry if the head of a response takes 30 s. So a small blob that is not here after
    #: this time is hashed while it is sent.
    buffering_s: float = 10.0
    #: Memory for small bodies. If it is used up, small bodies are hashed while they are sent. There is as much memory
    #: again for bodies that come from several holders at once. If that is used up, such bodies come from one holder.
    buffers_bytes: int = 32 * 1024 * 1024
    most_holders: int = MOST_HOLDERS  # 1 if nodes limit their uploads: a body that gives its slot back may get no other
    exclusion: Callable[[Key, bool], str | None] = lambda _key, _is_manifest: None  # see `ContentHandler`

    def __post_init__(self) -> None:
        self.buffers, self.parallel_buffers = ByteBudget(self.buffers_bytes), ByteBudget(self.buffers_bytes)
        #: Manifests have their own memory, so that layers can't keep them out. If it is used up, they are not found.
        self.manifest_buffers = ByteBudget(self.buffers_bytes)
        #: Shared by all large bodies from peers.
        self.scheduler = FairScheduler()
        #: Content that was sent again from its first byte -> how many bytes the client skipped.
        self._resent: LimitedDict[Key, int] = LimitedDict(_MOST_RESENT)

    def find(self, query: Query) -> Content | None:
        """Search the peers. Requests of other mirrors are never forwarded; that would allow loops."""
        if query.forwarded_by is not None:
            return None
        if self._resent.pop(query.key, None) == query.skips:
            return None  # the holder broke off at the same byte again; after three such responses the pull would fail
        if query.kind is Kind.MANIFEST and query.start:
            query = replace(query, start=None)  # a parent would send only the rest, which can't be verified
        sent: Counter[str] = Counter()
        found = self.network.finder.find(query)
        if not isinstance(found, Pending):
            return self._content(query, found, sent)
        assert isinstance(query.key.reference, Digest)
        body = partial(LateBody, found.size, lambda: self._content(query, found.resume(), sent))
        return Content(Descriptor(query.key.reference, found.size, ""), body, peers=lambda: sent)

    def _content(self, query: Query, holders: Holders | None, sent: Counter[str]) -> Content | None:
        """Return the content that a search has found. `sent` will count the bytes from each peer."""
        if holders is None:
            return None
        if query.kind is Kind.MANIFEST or holders.descriptor.media_type in MANIFEST_TYPES:
            return self._manifest(query, holders, sent)
        # containerd knows the size from the manifest, but writes a longer body to the disk too, until the disk is full.
        if (ingest := self.store.ingest(holders.descriptor.digest)) is not None and ingest.total:
            holders = replace(holders, descriptor=replace(holders.descriptor, size=ingest.total))
        open_body = partial(self._open, query, holders, sent)
        return Content(holders.descriptor, open_body, holders.age_s, lambda: sent or (holders.winner.name,))

    def _manifest(self, query: Query, holders: Holders, sent: Counter[str]) -> Content | None:
        """Download and verify the manifest that a search has found. Return None if no holder sends it."""
        size = min(holders.descriptor.size, VERIFIED_BYTES)
        # Only its registry may serve a private manifest. If a peer offers it, its --private-registry is outdated.
        if self.exclusion(query.key, True) is not None or not self.manifest_buffers.take(size):
            if holders.opened is not None:
                holders.opened.close()
            return None
        by_digest = replace(query, key=replace(query.key, reference=holders.descriptor.digest))
        download = ManifestDownload(self.network, by_digest, holders, Span(0, holders.descriptor.size), sent)
        try:
            content = bytes(download.verified(keep=True))
        except SourceGone as gone:
            log.info("manifest not relayed", key=str(query.key), reason=str(gone))
            return None
        finally:
            download.close()
            self.manifest_buffers.give_back(size)

        def open_body(span: Span) -> Body:
            if not self.manifest_buffers.take(len(content)):
                raise SourceGone("too many manifests are being sent")
            return _from_memory(memoryview(content)[span.start : span.stop], self.manifest_buffers, len(content))

        return Content(download.descriptor, open_body, holders.age_s, lambda: sent, content)

    def _open(self, query: Query, holders: Holders, bytes_by_peer: Counter[str], span: Span) -> Body:
        """See `Content.open`. `bytes_by_peer` counts the bytes from each peer."""
        if query.skips:
            self._resent[query.key] = query.skips
        download = Download(self.network, query, holders, span, bytes_by_peer)
        try:
            return self._body(query, holders, download)
        except BaseException:
            download.close()
            raise

    def _body(self, query: Query, holders: Holders, download: Download) -> Body:
        digest, size = holders.descriptor.digest, holders.descriptor.size
        whole, small = download.span == Span(0, size), size <= self.verified_bytes
        download.begin()
        # Bytes from a parent go to containerd at once, because children of this node may wait for them.
        if whole and small and not download.is_shared and self.buffers.take(size):
            try:
                content = download.verified(keep=True, within_s=self.buffering_s)
            except StillArriving:
                return CopiedBody(download.hashed_pieces(), _ending(self.buffers, size, download.close))
            except BaseException:
                self.buffers.give_back(size)
                raise
            return _from_memory(memoryview(content), self.buffers, size)
        if whole and self.verify != "never" and self.history.is_doubtful(digest):
            download.verified(keep=False)
            self.history.right(digest, download.peer)
            download.begin()
        is_hashed = small or self.verify == "always"
        is_suspect = self.verify == "suspects" and self.network.health.on_probation(download.peer)
        if whole and (is_hashed or is_suspect):
            return CopiedBody(download.hashed_pieces(), download.close)
        more_holders = partial(self._parallel, query, holders, download)
        return SplicedBody(download, self.scheduler, more_holders)

    def _parallel(self, query: Query, holders: Holders, download: Download) -> Generator[bytes, None, None] | None:
        """Continue this download from several holders, if there are several and enough memory."""
        rest = Span(download.offset, download.span.stop)
        everyone = holders.winner, *holders.others
        members = [each for each in everyone if not self.network.health.doubtful(each.name)][: self.most_holders]
        size = len(members) * PARTS_PER_HOLDER * PART_BYTES
        if len(members) < 2 or not self.parallel_buffers.take(size):
            return None
        self.network.metrics.relay_striped.inc()

        def start(first: Member, part: Span) -> Download:
            others = tuple(each for each in everyone if each is not first)
            found = replace(holders, winner=first, others=others, opened=None)
            return Download(self.network, query, found, part, download.bytes_by_peer)

        return parallel_parts(rest, members, start, partial(self.parallel_buffers.give_back, size))


@dataclass(eq=False, slots=True)
class LateBody:
    """A `Body` whose source is found only after the head of the response was sent; see `Pending`."""

    size: int  # that of the whole content
    find: Callable[[], Content | None]
    span: Span
    body: Body | None = None

    @property
    def sent(self) -> int:
        return 0 if self.body is None else self.body.sent

    def send_to(self, client: socket) -> None:
        if (content := self.find()) is None:
            raise Interrupted("the client must ask again: it needs its download slot, or must use the registry")
        try:
            self.body = content.open(self.span)
        except SourceGone as gone:
            raise Interrupted(str(gone)) from gone
        if content.descriptor.size != self.size:
            raise Interrupted(f"the peer has {content.descriptor.size} bytes, but the response announced {self.size}")
        self.body.send_to(client)

    def close(self) -> None:
        if self.body is not None:
            self.body.close()


@dataclass(eq=False, slots=True)
class CopiedBody:
    """A `Body` of verified pieces, which pass through this process's memory."""

    pieces: Iterable[bytes | memoryview]
    #: Called at the end, maybe several times.
    free: Callable[[], None] = lambda: None
    sent: int = 0

    def send_to(self, client: socket) -> None:
        for piece in self.pieces:
            if self.sent:
                wait_writable(client)
            send_all(client, piece)
            self.sent += len(piece)

    def close(self) -> None:
        self.pieces = ()
        self.free()


def _from_memory(content: memoryview, budget: ByteBudget, taken: int) -> CopiedBody:
    """Return a body with this content. At its end, it gives back the `taken` bytes of the budget."""
    pieces = [content[start : start + SLICE_BYTES] for start in range(0, len(content), SLICE_BYTES)]
    return CopiedBody(pieces, _ending(budget, taken))


def _ending(budget: ByteBudget, taken: int, close: Callable[[], None] = lambda: None) -> Callable[[], None]:
    """Return an idempotent function that calls `close`, and gives back the `taken` bytes of the budget."""
    ending = ExitStack()
    ending.callback(budget.give_back, taken)
    ending.callback(close)
    return ending.close


@dataclass(eq=False, slots=True)
class SplicedBody:
    """A `Body` with unverified bytes: containerd verifies what it stores."""

    download: Download
    scheduler: FairScheduler
    #: Called if the peer is slow. Returns the rest, or None to stay with this holder.
    use_more_holders: Callable[[], Generator[bytes, None, None] | None]
    sent: int = 0

    def send_to(self, client: socket) -> None:
        descriptor, span, rechecks = self.download.descriptor, self.download.span, self.download.network.rechecks
        was_downloading = rechecks.is_downloading(descriptor.digest)
        self.scheduler.bodies += 1
        try:
            self._splice(client)
        except SpliceRefused as error:
            log.debug("copying instead of splicing", reason=str(error))
            self._copy(client, self.download.pieces(_PIECE_BYTES))
        finally:
            self.scheduler.bodies -= 1
        if span.stop == descriptor.size:  # the client has all bytes, some perhaps from an earlier response
            rechecks.watch(descriptor.digest, self.download.bytes_by_peer, was_downloading=was_downloading)

    def _splice(self, client: socket) -> None:
        """Move the bytes through a pipe. It is empty during each wait for the peer, so a failure loses no bytes."""
        download, began, may_ask = self.download, time.monotonic(), True
        with closing(Pipe(slice_bytes(self.scheduler.bodies))) as pipe:
            while download.left:
                if may_ask and worthwhile(self.sent, download.left, time.monotonic() - began, download.waited_s):
                    may_ask = False
                    if (parts := self.use_more_holders()) is not None:
                        download.close()
                        with closing(parts):
                            self._copy(client, parts)
                        return
                limit = min(pipe.size, slice_bytes(self.scheduler.bodies))
                count = download.move(partial(PeerStream.splice_to, pipe=pipe.entrance, limit=limit))
                pipe.drain(client, count)
                if not self.sent:
                    # The first bytes wake the client up. Let it run now: on a machine with few processors, it would
                    # otherwise run after this process has sent all that is there, which takes twice as long (measured).
                    os.sched_yield()
                self.sent += count
                if download.left:
                    self.scheduler.wait()

    def _copy(self, client: socket, parts: Iterable[bytes]) -> None:
        for part in parts:
            view = memoryview(part)
            for start in range(0, len(part), _PIECE_BYTES):
                client.sendall(view[start : start + _PIECE_BYTES])
                self.scheduler.wait()
            self.sent += len(part)

    def close(self) -> None:
        """See `Body`. If the peer's body was not read to its end, the connection is closed."""
        self.download.close()


def slice_bytes(running: int) -> int:
    """Return the maximum number of bytes that a spliced body moves in a turn while `running` bodies are being sent.

    Measured: one body costs a fifth less CPU with 1 MiB than with 512 KiB, and eight cost half as much with 512 KiB as
    with 256 KiB. More bodies get smaller slices, since unprivileged users have some 64 MiB for all their pipes.
    """
    return (1024 if running <= 3 else 512 if running <= 32 else 256) * 1024


def worthwhile(sent: int, left: int, elapsed_s: float, waited_s: float) -> bool:
    """Return whether to continue from several holders: the peer is slow, and the client waits for it.

    `sent` and `left` are in bytes. `waited_s` is the part of `elapsed_s` that was spent waiting for the peer.
    """
    slow = elapsed_s > 0 and sent / elapsed_s < _SLOW_BYTES_PER_S and waited_s / elapsed_s > _WAITING
    return slow and left >= _SAMPLE_BYTES and (sent >= _SAMPLE_BYTES or elapsed_s >= _SAMPLE_S)


def parallel_parts(
    span: Span, holders: Sequence[Member], start: Callable[[Member, Span], Download], ended: Callable[[], None]
) -> Generator[bytes, None, None]:
    """Yield the bytes of `span` in order. They come from several holders, in parts that wait in memory for their turn.

    Each part is a download with its own failover. Raises `Interrupted` if no holder is left for the next one.

    `start` returns the download of a part, which asks the given holder first. Close the generator to end all downloads.
    `ended` is called when the generator ends.
    """
    sending: Counter[str] = Counter()  # the number of running parts of each holder
    part_s: dict[str, float] = {}  # how long the latest part of each holder took

    def choose() -> Member:
        """Return the first idle holder that is not much slower than the fastest one, or else the fastest one."""
        most_s = _MUCH_SLOWER * min(part_s.values(), default=inf)
        idle = (each for each in holders if not sending[each.name] and part_s.get(each.name, 0.0) < most_s)
        return next(idle, min(holders, key=lambda each: part_s.get(each.name, inf)))

    def download(part: Span) -> bytes | Interrupted:
        """Return the bytes of a part, or why it could not be downloaded. Runs in its own greenlet."""
        began, holder = time.monotonic(), choose()
        sending[holder.name] += 1
        running = start(holder, part)
        try:
            running.begin()
            return b"".join(running.pieces(_PIECE_BYTES))
        except (SourceGone, Interrupted) as error:
            return Interrupted(str(error))
        finally:
            running.close()
            sending[holder.name] -= 1
            part_s[holder.name] = time.monotonic() - began

    spans = [Span(first, min(first + PART_BYTES, span.stop)) for first in range(span.start, span.stop, PART_BYTES)]
    downloads = Pool(len(holders))
    # One part less, because the part that was yielded last is in memory too.
    parts = downloads.imap(download, spans, maxsize=len(holders) * PARTS_PER_HOLDER - 1)
    try:
        for part in parts:
            if isinstance(part, Interrupted):
                raise part
            yield part
    finally:
        ended()  # first, because the deadline may end this greenlet while it waits for the others
        parts.kill()
        downloads.kill()
