"""How the simulated containerd downloads one blob. These rules were measured with the real releases.

containerd asks the servers of its hosts.toml in order: usually Rykte on the same machine, and then the registry. If a
body ends early, it begins again with the first server, and requests the rest. A reset connection or a wrong byte fails
the pull instead.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing
from dataclasses import dataclass, field
from enum import Enum
from socket import SO_RCVLOWAT, SOL_SOCKET

from gevent.event import Event
from gevent.socket import socket, wait_read

from lab.simulation.pulls import registry
from lab.simulation.pulls.blobs import Blob
from lab.simulation.pulls.client import HostClient, Response
from lab.simulation.pulls.disk import ModelDisk
from lab.simulation.pulls.hosts import HostEntry
from lab.simulation.pulls.ingest import PIECE_BYTES, IngestWriter, PullFailed
from lab.simulation.pulls.kernel import LOOP
from lab.simulation.pulls.scenario import Attempt, Host, PullResult
from lab.simulation.pulls.store import Lease, ModelStore

#: With `Host.downloads_in_chunks`, each request gets this much of a layer.
_CHUNK_BYTES = 8 << 20
#: A pull survives this many bodies that end early without a byte between them.
_MAX_EARLY_ENDS = 3


@dataclass
class InFlightPull:
    """What the downloads of one running pull share. Each retry of the kubelet is a new pull."""

    client: HostClient
    lease: Lease
    #: The simulation's record of this one try.
    attempt: Attempt
    #: The simulation's sums over all tries of the same pod.
    totals: PullResult
    #: The scenario's clock.
    now_s: Callable[[], float]
    #: For each digest: set when the blob is in the content store.
    stored: defaultdict[str, Event] = field(default_factory=lambda: defaultdict(Event))


class _RequestEnd(Enum):
    """How one request for a blob has ended."""

    REFUSED = "the request has failed, or its status is not 2xx"
    CUT_SHORT = "the body has ended early"
    CHUNK_COMPLETE = "a chunk is complete, but the blob is not"
    BLOB_COMPLETE = "the blob is complete"


class ModelDownloader:
    """Downloads blobs for all pulls of one containerd. Each request holds one of the `request_slots` while it runs."""

    def __init__(
        self,
        host: Host,
        servers: Sequence[HostEntry],
        store: ModelStore,
        disk: ModelDisk,
        *,
        request_slots: AbstractContextManager[None],
    ) -> None:
        self._host = host
        self._servers = servers
        self._store = store
        self._disk = disk
        self._request_slots = request_slots
        #: Each layer from one of these addresses arrives with a wrong byte.
        self.damaged_sources: set[tuple[str, int]] = set()

    def download(self, pull: InFlightPull, blob: Blob) -> None:
        """Download a blob, and move its file into the store. Raises `PullFailed`."""
        # containerd creates the file before it sends the request.
        with closing(self._store.open_ingest(blob, pull.lease)) as writer:
            while writer.received < blob.size:
                self._read_from_first_willing_server(pull, writer)
            # The real containerd always calls `fsync` here.
            if self._host.waits_for_fsync:
                self._disk.wait_for_fsync(blob.size)
        self._store.commit_ingest(writer, pull.lease)

    def download_past_store(self, pull: InFlightPull, layer: Blob) -> None:
        """Download a layer straight from the registry, and only count its bytes."""
        registry_server = self._servers[-1]
        response = pull.client.request(registry_server, "GET", layer.path)
        if response is None:
            raise PullFailed(f"the registry does not send {layer.digest}")
        with response.connection:
            for pieces in _read_body(response.connection, layer.size):
                pull.totals.registry_bytes += sum(map(len, pieces))

    def _read_from_first_willing_server(self, pull: InFlightPull, writer: IngestWriter) -> None:
        """Continue a download until the blob is complete, or a body ends early."""
        for server in self._servers:
            end = self._send_request(pull, writer, server)
            if end is not _RequestEnd.REFUSED:
                break
        else:
            raise PullFailed(f"no host sends {writer.blob.digest}")

        # All further chunks must come from the same server. The model requests them one after another.
        while end is _RequestEnd.CHUNK_COMPLETE:
            end = self._send_request(pull, writer, server)
        if end is _RequestEnd.REFUSED:
            raise PullFailed(f"{server.api_url} does not send the chunk at {writer.received} of {writer.blob.digest}")

        if end is _RequestEnd.CUT_SHORT:
            writer.early_ends += 1
            if writer.early_ends > _MAX_EARLY_ENDS:
                digest = writer.blob.digest
                raise PullFailed(f"{writer.early_ends} bodies of {digest} have ended at byte {writer.received}")

    def _send_request(self, pull: InFlightPull, writer: IngestWriter, server: HostEntry) -> _RequestEnd:
        """Ask one server for the missing bytes of a blob, and write all or one chunk of them."""
        blob = writer.blob
        start = writer.received
        header_lines = f"Range: bytes={start}-\r\n" if start or self._host.downloads_in_chunks else ""
        with self._request_slots, ExitStack() as cleanup:
            if blob.digest == pull.attempt.manifests[0]:
                pull.attempt.target_requested_s = min(pull.attempt.target_requested_s, pull.now_s())
            response = pull.client.request(server, "GET", blob.path, header_lines)
            if response is None:
                return _RequestEnd.REFUSED
            cleanup.callback(response.connection.close)

            _skip_to_offset(response, start, blob=blob, server=server)
            is_chunk = self._host.downloads_in_chunks and response.status == 206
            stop = min(blob.size, start + _CHUNK_BYTES) if is_chunk else blob.size
            for pieces in _read_body(response.connection, stop - start, offset=start):
                self._write_pieces(pull, writer, pieces, source=response.address)

            # Only a connection whose body has been read to its end can be used again.
            if writer.received == blob.size:
                cleanup.pop_all()
                response.release()

        if writer.received < stop:
            return _RequestEnd.CUT_SHORT
        return _RequestEnd.CHUNK_COMPLETE if stop < blob.size else _RequestEnd.BLOB_COMPLETE

    def _write_pieces(
        self, pull: InFlightPull, writer: IngestWriter, pieces: list[memoryview], *, source: tuple[str, int]
    ) -> None:
        size = sum(map(len, pieces))
        writer.add(pieces, is_damaged=source in self.damaged_sources)
        self._disk.wait_for_write(size)

        writer.early_ends = 0
        if writer.blob.is_layer:
            pull.attempt.has_layer_bytes = True
        if source == registry.ADDRESS:
            pull.totals.registry_bytes += size


def _skip_to_offset(response: Response, offset: int, *, blob: Blob, server: HostEntry) -> None:
    """Discard what a body has before this offset of its blob. Raises `PullFailed` if the body's length is wrong."""
    # A server that ignores the range sends the blob from its beginning.
    repeated_bytes = offset if response.status == 200 else 0
    length = int(response.header("Content-Length"))
    if offset + length - repeated_bytes != blob.size:
        raise PullFailed(f"{server.api_url} announces {length} bytes of {blob.digest} at byte {offset}")

    for _repeated_pieces in _read_body(response.connection, repeated_bytes):
        pass


def _read_body(connection: socket, count: int, offset: int = 0) -> Iterator[list[memoryview]]:
    """Yield up to `count` bytes of a body, which begin at `offset` of their blob."""
    stop = offset + count
    while offset < stop:
        # containerd copies through a buffer of one piece. If the model took all that the socket has, a slow disk would
        # make the files grow in jumps of several MB, and the download would seem to stall between them.
        wanted = min(stop - offset, PIECE_BYTES - offset % PIECE_BYTES)
        connection.setsockopt(SOL_SOCKET, SO_RCVLOWAT, wanted)
        wait_read(connection.fileno())
        try:
            pieces = LOOP.sockets[connection.fileno()].take(wanted)
        except OSError as error:
            raise PullFailed(f"a body breaks off: {error}") from error
        if not pieces:
            return
        offset += sum(map(len, pieces))
        yield pieces
