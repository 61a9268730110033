"""Sends a blob of this node's store to a client.

A file goes from the page cache to a plain connection by sendfile(2), and otherwise by its counterpart for TLS.
gevent's `socket.sendfile` reads and sends 8 KiB at a time, which gives a third of the throughput. A blob for which
neither can be used is copied through Python.

Either way, we send slice by slice, so that other requests can run in between. And if the blob's verification is still
running, the body keeps in step with it; see `_sendable_end_before_verdict`.
"""

import ctypes
import errno
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto

import gevent

from app.content.values import Blob, StoreError
from app.local.hashing import Verdict, Verification
from app.net.tls_socket import AnySocket
from app.source import Interrupted, Span
from app.transfer.scheduler import FairScheduler
from app.transfer.sockets import SLICE_BYTES, send_file, wait_writable

#: Size of a body's tail, which is held back until the verdict. No client accepts a body without its end.
TAIL_BYTES = 128 * 1024
#: If a verification makes no progress for this long, we assume that the disk hangs, and end the body.
_DISK_TIMEOUT_S = 30.0
#: How far ahead of the body the kernel should have read the file, so that few slices have to wait for the disk.
_READ_AHEAD_BYTES = 8 * 1024 * 1024
#: Size of the first slice of a body that has several. It is small, so that the client soon gets its first byte.
_FIRST_SLICE_BYTES = 64 * 1024
#: Slice size for a cached file while no other body is being sent. Normal slices make such a body take a fifth longer.
_LARGE_SLICE_BYTES = 4 * SLICE_BYTES
_SENDFILE_UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.ESPIPE)
#: The flag of preadv2(2) that makes it fail instead of waiting for the disk. We call the C library, because Pythons
#: that are built for an old one, such as conda's, have no flags for `os.preadv`. The mirror would then stand still.
_RWF_NOWAIT = 8
_LIBC = ctypes.CDLL(None, use_errno=True)


class _IoVector(ctypes.Structure):
    """C's `struct iovec`."""

    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


class _SendfileUnsupported(Exception):
    """The blob's file system has no sendfile(2)."""


class _ReadError(Exception):
    """The next bytes of the blob can't be read. The text says why."""


class _PageCache(Enum):
    """Whether a byte of a file can be read without waiting for the disk."""

    HIT = auto()
    MISS = auto()  # also for a byte beyond the end of the file
    UNKNOWN = auto()  # the file system can't tell


@dataclass(eq=False, slots=True)
class LocalBody:
    """The `Body` with one span of an open blob; see `app/source.py`."""

    blob: Blob
    span: Span
    scheduler: FairScheduler  # counts the running bodies, and lets those that use sendfile(2) take turns
    verification: Verification | None  # None for a trusted blob
    on_read_error: Callable[[str], None]  # is called with the reason if the blob's file can't be read
    sent: int = 0  # bytes
    _read_ahead_due_offset: int = field(init=False, default=0)

    @property
    def _offset(self) -> int:
        """The position in the blob of the next byte to send."""
        return self.span.start + self.sent

    @property
    def _is_complete(self) -> bool:
        return self._offset >= self.span.stop

    def send_to(self, client: AnySocket) -> None:
        """Send the whole span. Raises `Interrupted` if the blob or its verification fails, `OSError` for the client."""
        fd = self.blob.fileno()
        self.scheduler.running_bodies += 1
        try:
            if fd is not None:
                with suppress(_SendfileUnsupported):
                    self._send_by_sendfile(fd, client)
            if not self._is_complete:  # the blob has no file, or its file system has no sendfile(2)
                self._send_by_copying(client)
        except _ReadError as error:
            # A blob without a file is read through containerd. If that fails, the disk is not at fault.
            if fd is not None:
                self.on_read_error(str(error))
            raise Interrupted(f"byte {self._offset} of {self.span.stop} can't be read: {error}") from error
        finally:
            self.scheduler.running_bodies -= 1

    def close(self) -> None:
        self.blob.close()

    def _send_by_sendfile(self, fd: int, client: AnySocket) -> None:
        """Send the span from its file. Raises `_SendfileUnsupported` and `_ReadError`."""
        max_slice_bytes = SLICE_BYTES
        if self.span.length > SLICE_BYTES:
            # A long body hurries to its first byte: it begins with a small slice, and reads ahead only after that.
            max_slice_bytes = _FIRST_SLICE_BYTES
            self._read_ahead_due_offset = self._offset + _FIRST_SLICE_BYTES

        sent_slices = 0
        while not self._is_complete:
            self._read_ahead_if_due(fd)
            slice_bytes = min(max_slice_bytes, self._wait_for_sendable_bytes())
            self._wait_for_disk(fd, slice_bytes)

            try:
                sent_bytes = _sendfile(client, fd, self._offset, slice_bytes)
            except BlockingIOError:  # the socket's buffer is full
                wait_writable(client)
                continue
            self.sent += sent_bytes
            sent_slices += 1
            if self._is_complete:
                return

            if sent_bytes < slice_bytes:  # this slice has filled the buffer
                wait_writable(client)
            # A body's turn lasts several slices, so the scheduler needs their count to tell when the others go first.
            self.scheduler.wait_for_turn(sent_slices=sent_slices)
            max_slice_bytes = self._next_slice_limit(fd)

    def _read_ahead_if_due(self, fd: int) -> None:
        """Ask the kernel to load the coming bytes in the background, once per `_READ_AHEAD_BYTES` that we send."""
        if self._offset >= self._read_ahead_due_offset:
            # Ask for twice as much, so that `_READ_AHEAD_BYTES` are still in stock when we ask again.
            os.posix_fadvise(fd, self._offset, 2 * _READ_AHEAD_BYTES, os.POSIX_FADV_WILLNEED)
            self._read_ahead_due_offset = self._offset + _READ_AHEAD_BYTES

    def _wait_for_disk(self, fd: int, slice_bytes: int) -> None:
        """Let a thread load the next slice if it is not cached. sendfile(2) would block the whole hub to read it."""
        last_byte = self._offset + slice_bytes - 1
        if _probe_page_cache(fd, last_byte) is _PageCache.MISS:
            with self.scheduler.disk_readers:  # a semaphore, so that bodies don't take all of the pool's threads
                gevent.get_hub().threadpool.apply(_load_into_page_cache, (fd, self._offset, slice_bytes))

    def _next_slice_limit(self, fd: int) -> int:
        """Return the maximum size of the next slice: large only if its bytes are cached and no other body runs."""
        is_only_body = self.scheduler.running_bodies == 1
        last_byte = self._offset + _LARGE_SLICE_BYTES - 1
        if is_only_body and _probe_page_cache(fd, last_byte) is _PageCache.HIT:
            return _LARGE_SLICE_BYTES
        return SLICE_BYTES

    def _send_by_copying(self, client: AnySocket) -> None:
        """Read the rest of the span into memory and send it, slice by slice. Raises `_ReadError`."""
        while not self._is_complete:
            slice_bytes = min(SLICE_BYTES, self._wait_for_sendable_bytes())
            try:
                chunk = self.blob.pread(slice_bytes, self._offset)
            except StoreError as error:
                raise _ReadError(str(error)) from error
            if not chunk:
                raise _ReadError("the blob is shorter than expected")

            client.sendall(chunk)
            self.sent += len(chunk)
            if not self._is_complete:
                wait_writable(client)  # this lets other requests run, even if the socket has room

    def _wait_for_sendable_bytes(self) -> int:
        """Wait until the verification allows further bytes to be sent, and return how many. Raises `Interrupted`."""
        remaining_bytes = self.span.stop - self._offset
        verification = self.verification
        if verification is None:
            return remaining_bytes

        digest = verification.digest
        while verification.verdict is None:
            sendable_end = _sendable_end_before_verdict(self.span, verification)
            if sendable_end > self._offset:
                return sendable_end - self._offset
            if not verification.wait_for_progress(_DISK_TIMEOUT_S):
                raise Interrupted(f"the verification of {digest} hangs after {verification.hashed_bytes} bytes")

        if verification.verdict is not Verdict.RIGHT:
            raise Interrupted(f"{digest} can't be trusted, {self.sent} bytes were sent: {verification.reason}")
        return remaining_bytes


def _sendable_end_before_verdict(span: Span, verification: Verification) -> int:
    """Return the offset in the blob up to which the span may be sent while the verification is running.

    Only the whole blob has a digest, so none of these bytes is known to be right. What protects the client is that we
    hold back the span's tail. But if we sent all the rest at once, a long pause would follow, which a peer would take
    for a stall. So the span advances in proportion to the hash.

    For example, when 100 MiB of a 500 MiB blob are hashed, we may send 100 MiB of the whole blob, or the first 2 MiB of
    any span of 10 MiB. A span of at most `TAIL_BYTES` is all tail, so none of it is sent before the verdict.
    """
    proportional_bytes = span.length * verification.hashed_bytes // verification.blob.size
    tail_start = span.stop - TAIL_BYTES
    return min(span.start + proportional_bytes, tail_start)


def _sendfile(client: AnySocket, fd: int, offset: int, max_bytes: int) -> int:
    """Send as many of these bytes as the socket takes, and return their number.

    Raises `BlockingIOError` if it takes none, and also `_SendfileUnsupported` and `_ReadError`.
    """
    try:
        sent_bytes = send_file(client, fd, offset, max_bytes)
    except OSError as error:
        if error.errno in _SENDFILE_UNSUPPORTED_ERRNOS:
            raise _SendfileUnsupported from error
        if error.errno == errno.EIO:
            raise _ReadError(str(error)) from error
        raise

    if sent_bytes == 0:  # the file ends before the span does
        raise _ReadError("the file is shorter")
    return sent_bytes


def _probe_page_cache(fd: int, offset: int) -> _PageCache:
    """Try to read one byte, with a flag that makes the call fail instead of waiting for the disk."""
    byte = ctypes.create_string_buffer(1)
    vector = _IoVector(ctypes.addressof(byte), 1)
    read_bytes = _LIBC.preadv2(fd, ctypes.byref(vector), 1, ctypes.c_int64(offset), _RWF_NOWAIT)
    if read_bytes < 0 and ctypes.get_errno() != errno.EAGAIN:
        return _PageCache.UNKNOWN
    return _PageCache.HIT if read_bytes == 1 else _PageCache.MISS


def _load_into_page_cache(fd: int, offset: int, count: int) -> None:
    """Make the kernel read these bytes, by sending them to /dev/null. This blocks, so run it in a native thread."""
    # Ignore errors: if the bytes really can't be read, the sendfile(2) to the client fails too, and reports it.
    with suppress(OSError), open(os.devnull, "wb", buffering=0) as devnull:  # noqa: PTH123 - a constant path
        os.sendfile(devnull.fileno(), fd, offset, count)
