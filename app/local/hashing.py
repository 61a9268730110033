"""Hashes a blob step by step, while requests wait for the progress or the verdict.

Each step runs in a native thread: SHA-256 releases the interpreter's lock, and a slow disk then blocks only that thread
and not the hub. Between two steps, we are back in the hub and wake the waiting requests.
"""

import hashlib
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

import gevent
from gevent.event import Event
from gevent.lock import BoundedSemaphore

from app.content.values import Blob, StoreError
from app.oci.key import Digest

#: Size of a normal step. It takes about 4 ms, so the switch to a thread and back adds only 2 %.
STEP_BYTES = 8 * 1024 * 1024
#: Size of the first step, and of each step after a slow one.
_SHORT_STEP_BYTES = 1024 * 1024
#: A step is slow if it takes this long, including its wait for a thread.
_SLOW_STEP_S = 0.1
#: Within a step, a file is read in pieces of this size.
_READ_BUFFER_BYTES = 1024 * 1024
#: Limit for all verifications together. Calls to containerd and `body.py` also need the ten threads of the hub's pool.
_MAX_THREADS = 2


class _RunningHash(Protocol):
    """What `hashlib.new` returns, for which hashlib has no public type."""

    def update(self, data: bytes | memoryview, /) -> None: ...


class Verdict(Enum):
    RIGHT = "right"  # the bytes match the digest
    WRONG = "wrong"
    UNREADABLE = "unreadable"  # reading the file failed, or the blob ended too early, even if containerd sent it
    UNKNOWN = "unknown"  # the mirror is stopping, containerd did not send the bytes, or our own code failed


@dataclass(eq=False)
class Verification:
    """The progress and the verdict of hashing one blob. All requests for that blob share it.

    It begins *throttled*, which means that it pauses after each step. Once unthrottled, it stays at full speed.
    """

    digest: Digest
    blob: Blob  # `finish` closes it
    hashed_bytes: int = 0
    verdict: Verdict | None = None  # None while the verification runs
    reason: str = ""  # why the verdict is not `RIGHT`; empty if our own code failed
    _unthrottled: Event = field(default_factory=Event)
    _next_change: Event = field(default_factory=Event)

    # -- for those who want the result --

    def unthrottle(self) -> None:
        """End the current pause, and skip all later ones."""
        self._unthrottled.set()

    def wait_for_progress(self, timeout_s: float) -> bool:
        """Wait until more bytes are hashed, or there is a verdict. Return False if the time runs out first."""
        hashed_before = self.hashed_bytes
        return self._wait_until(lambda: self.hashed_bytes > hashed_before or self.verdict is not None, timeout_s)

    def wait_for_verdict(self, timeout_s: float) -> Verdict | None:
        """Return the verdict, or None if the time runs out first."""
        self._wait_until(lambda: self.verdict is not None, timeout_s)
        return self.verdict

    def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        while not condition():
            if not self._next_change.wait(deadline - time.monotonic()):
                return False
        return True

    # -- for the greenlet that hashes --

    def record_step(self, step_bytes: int) -> None:
        self.hashed_bytes += step_bytes
        self._wake_waiters()

    def pause_if_throttled(self, pause_s: float) -> None:
        self._unthrottled.wait(pause_s)

    def finish(self, verdict: Verdict) -> None:
        self.blob.close()
        self.verdict = verdict
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        # An event stays set, so those who wait for the change after this one need a new event.
        this_change = self._next_change
        self._next_change = Event()
        this_change.set()


class BlobHasher:
    """Hashes the blobs of all verifications, with a few threads that they share."""

    def __init__(self, throttled_bytes_per_s: int) -> None:
        self._throttled_bytes_per_s = throttled_bytes_per_s
        self._thread_slots = BoundedSemaphore(_MAX_THREADS)
        self._is_stopped = False

    def stop(self) -> None:
        """Make all running and later calls of `hash_blob` give up before their next step."""
        self._is_stopped = True

    def hash_blob(self, verification: Verification) -> tuple[Verdict, str]:
        """Hash the whole blob, and record each step in the verification. Return the verdict and its reason."""
        digest = verification.digest
        blob = verification.blob
        running_hash = hashlib.new(digest.algorithm)
        max_step_bytes = _SHORT_STEP_BYTES

        while verification.hashed_bytes < blob.size:
            offset = verification.hashed_bytes
            step_began_at = time.monotonic()
            if self._is_stopped:
                return Verdict.UNKNOWN, "ended early"

            try:
                step_bytes = self._hash_step(running_hash, blob, offset, max_step_bytes)
            except StoreError as error:  # from containerd, so it says nothing about the disk
                return Verdict.UNKNOWN, str(error)
            except OSError as error:
                return Verdict.UNREADABLE, f"can't be read after byte {offset}: {error.strerror}"
            if step_bytes == 0:
                return Verdict.UNREADABLE, f"ends at byte {offset} of {blob.size}"

            # A body that waits for us gets new bytes only after a step, and a peer gives it up after 2 s without any.
            # So on a slow disk, the steps are short, and each verification that shares the threads soon has its turn.
            was_slow = time.monotonic() - step_began_at >= _SLOW_STEP_S
            max_step_bytes = _SHORT_STEP_BYTES if was_slow else STEP_BYTES
            verification.record_step(step_bytes)

            # This pause limits the rate. The step's own time comes on top, so the real rate is somewhat lower.
            verification.pause_if_throttled(step_bytes / self._throttled_bytes_per_s)

        if running_hash.hexdigest() == digest.hex:
            return Verdict.RIGHT, ""
        return Verdict.WRONG, f"its bytes have {digest.algorithm}:{running_hash.hexdigest()}"

    def _hash_step(self, running_hash: _RunningHash, blob: Blob, offset: int, max_bytes: int) -> int:
        """Hash the next bytes in a thread, and return their number. Raises `StoreError` and `OSError`."""
        thread_pool = gevent.get_hub().threadpool
        fd = blob.fileno()

        # Without a file, `pread` calls containerd. That call uses gevent, so we can't make it from the thread.
        if fd is None:
            chunk = blob.pread(max_bytes, offset)
            with self._thread_slots:
                thread_pool.apply(running_hash.update, (chunk,))
            return len(chunk)

        wanted_bytes = min(max_bytes, blob.size - offset)
        with self._thread_slots:
            step_bytes: int = thread_pool.apply(_hash_file_range, (running_hash, fd, offset, wanted_bytes))
        return step_bytes


def _hash_file_range(running_hash: _RunningHash, fd: int, offset: int, wanted_bytes: int) -> int:
    """Hash these bytes, and return how many of them the file has. Runs in a native thread, so it can't use gevent."""
    buffer = memoryview(bytearray(min(_READ_BUFFER_BYTES, wanted_bytes)))
    hashed_bytes = 0
    while hashed_bytes < wanted_bytes:
        missing_bytes = wanted_bytes - hashed_bytes
        read_bytes = os.preadv(fd, [buffer[:missing_bytes]], offset + hashed_bytes)
        if read_bytes == 0:
            break
        running_hash.update(buffer[:read_bytes])
        hashed_bytes += read_bytes
    return hashed_bytes
