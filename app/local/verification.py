"""Verifies the content on this node's disk, so that a file that is found damaged is not served.

containerd refuses wrong bytes, but then its pull fails without a request to the next host in hosts.toml. So damaged
content must look as if it were absent. Content counts as right if this process has hashed it, or has seen containerd
commit it, because containerd hashes what it commits. This is valid until the file changes, or a peer gets wrong bytes.
Everything else is hashed when it is first served, or by the background verification. File times are not used for this:
if the clock was wrong, old content could seem to be newer than this process.

Native threads read and hash: SHA-256 releases the interpreter's lock, and a slow disk blocks a thread, not the hub.
"""

import hashlib
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

import gevent
import structlog
from gevent.event import Event
from gevent.lock import BoundedSemaphore
from gevent.pool import Group

from app.background import BackgroundTask
from app.content.store import ContentStore
from app.content.values import Blob, NotFound, StoreError
from app.oci.key import Digest
from app.peers.messages import BadMessage
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: Number of bytes that a thread hashes at a time. That takes about 4 ms; switching threads adds a fiftieth.
STEP_BYTES = 8 * 1024 * 1024
_READ_BYTES = 1024 * 1024
#: If a step and its wait for a thread take longer than this, the next step has only `_READ_BYTES`. So if many clients
#: request content from a slow disk, each of them gets some bytes soon. Other mirrors give up after 2 s without bytes.
_MAX_STEP_S = 0.1
#: Maximum number of threads for hashing. The hub's pool has ten, and the calls to containerd need the others.
_THREADS = 2
#: Time limit for ending the running verifications. A step takes longer only on a disk that hangs.
_HASH_STOP_TIMEOUT_S = 5.0
#: The rate of verifications that no client waits for. It takes 1 % of a core and a fifth of what a small cloud disk can
#: read. 50 GB take 33 minutes.
_IDLE_BYTES_PER_S = 25_000_000
#: Time between two background verifications. One that finds nothing to hash costs an open(2) and an fstat(2) for each
#: blob.
_SCRUB_INTERVAL_S = 600.0
_FIRST_SCRUB_DELAY_S = 5.0
#: Peers can have a blob hashed again, but only once in this time: many nodes may get wrong bytes at once.
_BLOB_REHASH_INTERVAL_S = 60.0
#: One peer can do so this often. A failed pull may end with a report for each of its running downloads.
_REHASHES_PER_PEER = 8
_PEER_REHASHES_TTL_S = 600.0  # then the peer's count begins again
#: Maximum number of rehashes to remember. The oldest are forgotten first.
_MAX_REHASHES = 1024


class Verdict(Enum):
    RIGHT = "right"
    WRONG = "wrong"
    UNREADABLE = "unreadable"
    UNKNOWN = "unknown"  # the verification was ended early, or containerd did not return the bytes


@dataclass(eq=False)
class Verification:
    """Verifies one blob, for all clients that wait for the result. Closes the blob at the end."""

    digest: Digest
    blob: Blob
    hashed: int = 0  # the number of bytes that have been hashed
    verdict: Verdict | None = None  # None while the verification runs
    reason: str = ""  # explains every verdict but `RIGHT`
    hurried: Event = field(default_factory=Event)  # set when a client waits: until then, the rate is limited
    _progress: Event = field(default_factory=Event)

    def wait_beyond(self, hashed: int, timeout_s: float) -> bool:
        """Wait until more than `hashed` bytes are hashed, or there is a verdict. Return False after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        while self.verdict is None and self.hashed <= hashed:
            if not self._progress.wait(deadline - time.monotonic()):
                return False
        return True

    def wait(self, timeout_s: float) -> Verdict | None:
        """Return the verdict, or None after `timeout_s`."""
        self.wait_beyond(self.blob.size, timeout_s)
        return self.verdict

    def advance(self, count: int) -> None:
        self.hashed += count
        self._notify()

    def settle(self, verdict: Verdict) -> None:
        self.blob.close()
        self.verdict = verdict
        self._notify()

    def _notify(self) -> None:
        progress, self._progress = self._progress, Event()
        progress.set()


@dataclass(eq=False)
class Verifier:
    """Knows which blobs of the store are right, and hashes the others."""

    store: ContentStore
    metrics: Metrics
    idle_bytes_per_s: int = _IDLE_BYTES_PER_S
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._running: dict[Digest, Verification] = {}
        self._rehashes: deque[tuple[float, Digest, str]] = deque(maxlen=_MAX_REHASHES)  # when, what, for which peer
        self._threads = BoundedSemaphore(_THREADS)
        self._greenlets = Group()
        self._background = BackgroundTask("verifier", self.verify_all, retry_s=_SCRUB_INTERVAL_S)
        self._stopped = False
        #: How many blobs the last background verification has done, and how many there are.
        self.progress = (0, 0)
        self.metrics.unverified_blobs.set_function(lambda: self.progress[1] - self.progress[0])

    def start(self) -> None:
        """Verify all content in the background, again and again."""
        self._background.start(_FIRST_SCRUB_DELAY_S)

    def stop(self) -> None:
        """End all verifications. Idempotent."""
        self._stopped = True
        self._background.stop()
        for verification in self._running.values():
            verification.hurried.set()
        self._greenlets.join(timeout=_HASH_STOP_TIMEOUT_S)

    def is_right(self, digest: Digest, state: tuple[int, ...] | None) -> bool:
        """Return whether the bytes of a blob with this `Blob.state` are known to be right."""
        return state is not None and self.store.inventory.verified.get(digest) == state

    def verify(self, digest: Digest, blob: Blob, *, hurry: bool = True) -> Verification:
        """Return the running verification, or start one; `hurry` if a client waits. Raises `StoreError`."""
        verification = self._running.get(digest)
        if verification is None or verification.blob.state != blob.state:
            verification = Verification(
                digest, self.store.open(digest)
            )  # open it again: the caller may close `blob` early
            if verification.blob.state != blob.state:
                verification.settle(Verdict.UNKNOWN)
                raise NotFound(f"{digest} was replaced just now")
            self._running[digest] = verification
            self._greenlets.spawn(self._run, verification)
        if hurry:
            verification.hurried.set()
        return verification

    def answer(self, what: str, body: bytes, sender: str) -> bytes:
        """Respond to the message of a peer's `Rejections`. Raises `BadMessage`."""
        digest = Digest.parse_or_none(body.decode("latin-1"))
        if what != "rehash" or digest is None:
            raise BadMessage(f"expected `rehash` with a digest, but got {what!r:.50} with {body!r:.100}")
        self.rehash(digest, sender)
        return b""

    def rehash(self, digest: Digest, peer: str) -> None:
        """Stop trusting a blob, and hash it again, because the peer at this address got wrong bytes for it.

        Does nothing if the blob is not trusted anyway, or if the blob or the peer has reached its limit.
        """
        now = self.clock()
        is_recent = any(each == digest and now - at < _BLOB_REHASH_INTERVAL_S for at, each, _ in self._rehashes)
        caused = sum(each == peer and now - at < _PEER_REHASHES_TTL_S for at, _, each in self._rehashes)
        if is_recent or caused >= _REHASHES_PER_PEER or self.store.inventory.verified.pop(digest, None) is None:
            return
        self._rehashes.append((now, digest, peer))
        log.warning("a peer got wrong bytes for a blob, verifying it again", digest=str(digest), peer=peer)
        with suppress(StoreError), closing(self.store.open(digest)) as blob:
            self.verify(digest, blob)

    def record_read_error(self, digest: Digest, state: tuple[int, ...], reason: str) -> None:
        """Handle a read error: the blob is not served for some time, and then verified again."""
        self.metrics.read_errors.inc()
        self.store.quarantine(digest, state, reason, passing=True)

    def verify_all(self) -> float:
        """Hash everything that is not known to be right. Returns the seconds until the next time.

        The newest content comes first: in a rollout, other nodes request what this one pulled last.
        """
        contents = self.store.contents
        digests = sorted(contents, key=lambda each: contents[each].committed_at or 0.0, reverse=True)
        self.progress = 0, len(digests)
        for done, digest in enumerate(digests, 1):
            self._verify_idly(digest)
            self.progress = done, len(digests)
            gevent.sleep(0)
        return _SCRUB_INTERVAL_S

    def _verify_idly(self, digest: Digest) -> None:
        try:
            blob = self.store.open(digest)
        except StoreError:
            return  # deleted, or not readable now
        try:
            descriptor = blob.fileno()
            # Without access to the file, containerd would have to send the whole content.
            if descriptor is None or self.is_right(digest, blob.state):
                return
            verification = self.verify(digest, blob, hurry=False)
            while verification.wait(60.0) is None:
                pass
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # leave the page cache to others
        except (StoreError, OSError) as error:
            log.debug("blob not verified", digest=str(digest), reason=str(error))
        finally:
            blob.close()

    def _run(self, verification: Verification) -> None:
        """Run a verification. The store gets the verdict before the waiting clients, so that all see the same state."""
        verdict = Verdict.UNKNOWN
        try:
            verdict, verification.reason = self._hash(verification)
            self.metrics.verified_bytes.labels("local").inc(verification.hashed)
            match verdict:
                case Verdict.RIGHT:
                    self.store.mark_verified(verification.digest, verification.blob.state)
                case Verdict.WRONG:
                    self.metrics.verification_failures.labels("local").inc()
                    self.store.quarantine(verification.digest, verification.blob.state, verification.reason)
                case Verdict.UNREADABLE:
                    self.record_read_error(verification.digest, verification.blob.state, verification.reason)
                case Verdict.UNKNOWN:
                    log.info("blob not verified", digest=str(verification.digest), reason=verification.reason)
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("verification of a blob failed", digest=str(verification.digest))
        finally:
            if self._running.get(verification.digest) is verification:
                del self._running[verification.digest]
            verification.settle(verdict)

    def _hash(self, verification: Verification) -> tuple[Verdict, str]:
        """Return the verdict and the reason for it."""
        state = hashlib.new(verification.digest.algorithm)
        size = verification.blob.size
        step = _READ_BYTES
        while verification.hashed < size:
            began = time.monotonic()
            if self._stopped:
                return Verdict.UNKNOWN, "ended early"
            try:
                count = self._hash_step(state, verification.blob, verification.hashed, step)
            except StoreError as error:
                return Verdict.UNKNOWN, str(error)
            except OSError as error:
                return Verdict.UNREADABLE, f"can't be read after byte {verification.hashed}: {error.strerror}"
            if not count:
                return Verdict.UNREADABLE, f"ends at byte {verification.hashed} of {size}"
            step = STEP_BYTES if time.monotonic() - began < _MAX_STEP_S else _READ_BYTES
            verification.advance(count)
            verification.hurried.wait(count / self.idle_bytes_per_s)
        if state.hexdigest() == verification.digest.hex:
            return Verdict.RIGHT, ""
        return Verdict.WRONG, f"its bytes have {verification.digest.algorithm}:{state.hexdigest()}"

    def _hash_step(self, state: Any, blob: Blob, offset: int, maximum: int) -> int:
        """Hash the next bytes in a thread, and return their number; 0 at the end. Raises `StoreError` and `OSError`."""
        pool = gevent.get_hub().threadpool
        descriptor = blob.fileno()
        if descriptor is None:  # containerd sends the content, and only gevent's thread can call containerd
            chunk = blob.pread(maximum, offset)
            with self._threads:
                pool.apply(state.update, (chunk,))
            return len(chunk)
        with self._threads:
            count: int = pool.apply(_hash_file, (state, descriptor, offset, min(maximum, blob.size - offset)))
        return count


def _hash_file(state: Any, descriptor: int, offset: int, count: int) -> int:
    """Hash a part of a file. This runs in a native thread, so it must not use gevent."""
    view = memoryview(bytearray(min(_READ_BYTES, count)))
    done = 0
    while done < count and (got := os.preadv(descriptor, [view[: count - done]], offset + done)):
        state.update(view[:got])
        done += got
    return done
