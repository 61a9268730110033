"""Sends a blob of this node's store to a client: by sendfile(2) if there is a file, otherwise by reading.

gevent's own `socket.sendfile` reads and sends 8 KiB at a time, which gives a third of the throughput.
"""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import gevent
from gevent.socket import socket

from app.content.values import Blob, StoreError
from app.local.verification import Verdict, Verification
from app.source import Interrupted, Span
from app.transfer.scheduler import FairScheduler
from app.transfer.sockets import SLICE_BYTES, wait_writable

#: How far ahead of the transfer the kernel is asked to read. Then few slices have to wait for the disk.
_READ_AHEAD_BYTES = 8 * 1024 * 1024
#: Size of the first slice of a body that has several. It is small, and sent before the kernel is asked to read ahead
#: (60 us for a cached file), so that the client soon gets the first byte.
_FIRST_SLICE_BYTES = 64 * 1024
#: Slice size if only one body is being sent, and its file is cached. With `SLICE_BYTES`, the body takes a fifth longer.
_LONE_SLICE_BYTES = 4 * SLICE_BYTES
#: Bytes at a body's end that are held back until its blob is verified. No client accepts a body without its end.
TAIL_BYTES = 128 * 1024
#: If the verification of a blob makes no progress for this long, the disk counts as hanging.
_DISK_TIMEOUT_S = 30.0
#: Errors that mean that this file system has no sendfile(2).
_NO_SENDFILE = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.ESPIPE)


@dataclass(eq=False, slots=True)
class LocalBody:
    """A `Body` with the bytes `span` of an open blob. `close` closes the blob too.

    Without a `verification`, the blob was verified before. A `verification` runs while the body is sent: when it has
    hashed half of the blob, at most half of `span` has been sent. So the bytes arrive steadily. If most of them came at
    once and the rest much later, another mirror would treat the pause as a stall.
    """

    blob: Blob
    span: Span
    scheduler: FairScheduler  # shared by all bodies from this store
    verification: Verification | None
    on_read_error: Callable[[str], None]  # gets the reason if the disk has a fault
    sent: int = 0

    @property
    def _offset(self) -> int:
        return self.span.start + self.sent

    def _released(self) -> int:
        """Return the end of the bytes that may be sent now. Blocks until there are some. Raises `Interrupted`."""
        span = self.span
        verification = self.verification
        if verification is None:
            return span.stop
        while verification.verdict is None:
            verified = span.length * verification.hashed // verification.blob.size
            stop = min(span.start + verified, span.stop - TAIL_BYTES)
            if stop > self._offset:
                return stop
            if not verification.wait_beyond(verification.hashed, _DISK_TIMEOUT_S):
                raise Interrupted(f"the verification of {verification.digest} hangs after {verification.hashed} bytes")
        if verification.verdict is Verdict.RIGHT:
            return span.stop
        raise Interrupted(f"{verification.digest} can't be trusted, {self.sent} bytes were sent: {verification.reason}")

    def _report_read_error(self, reason: str) -> Interrupted:
        # A blob without a file is read through containerd. If that fails, the disk is not at fault.
        if self.blob.fileno() is not None:
            self.on_read_error(reason)
        return Interrupted(f"byte {self._offset} of {self.span.stop} can't be read: {reason}")

    def send_to(self, client: socket) -> None:
        descriptor = self.blob.fileno()
        self.scheduler.bodies += 1
        try:
            if descriptor is None or not self._send_file(descriptor, client):
                self._send_read(client)
        finally:
            self.scheduler.bodies -= 1

    def close(self) -> None:
        self.blob.close()

    def _send_file(self, descriptor: int, client: socket) -> bool:
        """Send the file by sendfile(2). Return False if the file system does not support that."""
        slice_bytes = SLICE_BYTES
        advised = self._offset
        if self.span.length > SLICE_BYTES:
            slice_bytes = _FIRST_SLICE_BYTES
            advised += slice_bytes
        slices = 0
        while self._offset < self.span.stop:
            if self._offset >= advised:
                advised = self._offset + _READ_AHEAD_BYTES
                os.posix_fadvise(descriptor, self._offset, 2 * _READ_AHEAD_BYTES, os.POSIX_FADV_WILLNEED)
            count = min(slice_bytes, self._released() - self._offset)
            try:
                sent = self._send_slice(descriptor, client, count)
            except BlockingIOError:
                wait_writable(client)
                continue
            if sent is None:
                return False
            self.sent += sent
            slices += 1
            if self._offset < self.span.stop:
                if sent < count:
                    wait_writable(client)
                self.scheduler.wait(slices)
                lone = self.scheduler.bodies == 1 and _is_cached(descriptor, self._offset + _LONE_SLICE_BYTES - 1)
                slice_bytes = _LONE_SLICE_BYTES if lone else SLICE_BYTES
        return True

    def _send_slice(self, descriptor: int, client: socket, count: int) -> int | None:
        """Send up to `count` bytes, and return how many; None without sendfile(2). Raises `BlockingIOError`."""
        if _is_cached(descriptor, self._offset + count - 1) is False:
            with self.scheduler.disk_readers:
                gevent.get_hub().threadpool.apply(_load, (descriptor, self._offset, count))
        try:
            sent = os.sendfile(client.fileno(), descriptor, self._offset, count)
        except OSError as error:
            if error.errno in _NO_SENDFILE:
                return None
            if error.errno == errno.EIO:
                raise self._report_read_error(str(error)) from error
            raise
        if sent == 0:
            raise self._report_read_error("the file is shorter")
        return sent

    def _send_read(self, client: socket) -> None:
        while self._offset < self.span.stop:
            count = min(SLICE_BYTES, self._released() - self._offset)
            try:
                chunk = self.blob.pread(count, self._offset)
            except StoreError as error:
                raise self._report_read_error(str(error)) from error
            if not chunk:
                raise self._report_read_error("the blob is shorter than expected")
            client.sendall(chunk)
            self.sent += len(chunk)
            if self._offset < self.span.stop:
                wait_writable(client)


def _is_cached(descriptor: int, offset: int) -> bool | None:
    """Return whether this byte can be read without waiting for the disk. False beyond the end, None if unknown."""
    try:
        return os.preadv(descriptor, [bytearray(1)], offset, os.RWF_NOWAIT) == 1
    except BlockingIOError:
        return False
    except (OSError, AttributeError):  # a Python that was built for an old C library, such as conda's, lacks the flag
        return None


def _load(descriptor: int, offset: int, count: int) -> None:
    """Wait until these bytes are in the page cache. This runs in a native thread, so that the hub does not wait."""
    with suppress(OSError), open(os.devnull, "wb", buffering=0) as nowhere:  # noqa: PTH123 - a constant path
        os.sendfile(nowhere.fileno(), descriptor, offset, count)  # the hub's own call will report an error
