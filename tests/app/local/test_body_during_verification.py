"""Tests for sending a large blob while it is still being hashed (`body.py` with `verifier.py` and `hashing.py`).

Rykte checks the digest of each blob in containerd's store that it does not trust yet. This *verification* can take
seconds for a large layer, so the response begins meanwhile. A client must still never get all of a damaged blob. So the
response's body keeps pace with the hashing, and holds back its last 128 KiB (`TAIL_BYTES`) until the result is known.
If the digest is wrong, the body ends early, and the store *quarantines* the blob: it no longer offers it.

A `Span` is the range of bytes that a client has requested. `receive` sends a body through a socket, and returns the
bytes that arrived and the body's error, or None.
"""

import os

import gevent
import pytest

from app.content.values import StoreUnavailable
from app.local.body import TAIL_BYTES, LocalBody
from app.local.hashing import STEP_BYTES, Verdict, Verification
from app.local.verifier import Verifier
from app.oci.key import Digest
from app.source import Interrupted, Span
from app.telemetry.metrics import Metrics
from app.transfer.scheduler import FairScheduler
from lab.fakes.store import FakeStore, MemoryBlob
from lab.waiting import wait_until
from tests.app.fetch.clients import receive

#: A good 24 MiB. A verification hashes at most 8 MiB (`STEP_BYTES`) at a time, so it needs several steps for this.
CONTENT = bytes(range(256)) * (3 * STEP_BYTES // 256) + b"the end"
DIGEST = Digest.of(CONTENT)
DAMAGED_CONTENT = CONTENT[:-1] + b"!"
SPANS = {
    "whole": Span(0, len(CONTENT)),
    "middle": Span(1000, 2000),
    "end": Span(len(CONTENT) - 10_000_000, len(CONTENT)),  # longer than a step, and aligned with none
    "nothing": Span(5, 5),
}


class NodeWithOneBlob:
    """A node whose store has `stored_bytes` under the digest of `CONTENT`, and has not verified them yet."""

    def __init__(self, stored_bytes: bytes, *, has_files: bool = True) -> None:
        self.store = FakeStore(has_files=has_files)
        self.store.put_blob(CONTENT)
        self.store.damage(DIGEST, stored_bytes)
        self.metrics = Metrics()
        self.verifier = Verifier(self.store, self.metrics)
        self.read_errors: list[str] = []

    def open_body(self, span: Span) -> LocalBody:
        """Return a body for a part of the blob, and start a verification of the whole blob if none runs."""
        blob = self.store.open(DIGEST)
        verification = self.verifier.start_or_hurry(DIGEST, blob)
        return LocalBody(blob, span, FairScheduler(), verification, on_read_error=self.read_errors.append)


@pytest.fixture(params=[True, False], ids=["from a file", "through containerd"])
def has_files(request: pytest.FixtureRequest) -> bool:
    """Whether Rykte can read the store's files itself, or has to request the bytes from containerd."""
    return bool(request.param)


# -- a body is completed only if the whole blob is intact --


@pytest.mark.parametrize("span_name", SPANS)
def test_an_intact_blob_delivers_the_whole_span(has_files: bool, span_name: str) -> None:
    span = SPANS[span_name]
    node = NodeWithOneBlob(CONTENT, has_files=has_files)
    body = node.open_body(span)

    received, error = receive(body)

    assert error is None
    assert received == CONTENT[span.start : span.stop]
    assert body.sent == span.length
    assert node.read_errors == []


@pytest.mark.parametrize("span_name", ["whole", "middle", "end"])
def test_a_damaged_blob_never_delivers_the_end_of_the_span(has_files: bool, span_name: str) -> None:
    """Only the last byte is damaged. Even the span "middle" must fail, since a digest vouches only for a whole blob."""
    span = SPANS[span_name]
    node = NodeWithOneBlob(DAMAGED_CONTENT, has_files=has_files)

    received, error = receive(node.open_body(span))

    assert isinstance(error, Interrupted)
    assert len(received) <= max(0, span.length - TAIL_BYTES)
    assert CONTENT[span.start :].startswith(received)
    assert node.store.count_quarantined() == 1


def test_several_clients_share_one_verification() -> None:
    node = NodeWithOneBlob(CONTENT)
    bodies = [node.open_body(SPANS["whole"]) for _ in range(3)]

    for body in bodies:
        assert receive(body) == (CONTENT, None)

    # Three verifications would have hashed three times as many bytes.
    assert node.metrics.registry.get_sample_value("rykte_verified_bytes_total", {"source": "local"}) == len(CONTENT)


class WatchedBlob(MemoryBlob):
    """A blob that records how far it was read."""

    read_up_to = 0

    def pread(self, count: int, offset: int) -> bytes:
        self.read_up_to = offset + count
        return super().pread(count, offset)


@pytest.mark.parametrize("span_name", ["whole", "end"])
def test_a_body_is_never_ahead_of_its_verification(span_name: str) -> None:
    """When half of the blob is hashed, at most half of the body has been sent. The test itself plays the verifier."""
    span = SPANS[span_name]
    verification = Verification(DIGEST, MemoryBlob(CONTENT))
    blob = WatchedBlob(CONTENT)
    sending = gevent.spawn(receive, LocalBody(blob, span, FairScheduler(), verification, on_read_error=pytest.fail))

    def sent_bytes() -> int:
        """The body sends what it has read, so the position in the blob shows how far it has come."""
        return blob.read_up_to - span.start

    def check_body_after_hashing(*, denominator: int) -> None:
        """Pretend that 1/denominator of the blob is hashed. The body must then send the same share, and no more."""
        verification.record_step(len(CONTENT) // denominator - verification.hashed_bytes)
        limit = min(span.length // denominator, span.length - TAIL_BYTES)
        # The body rounds its share down, so it may stop one byte short of the limit.
        wait_until(f"the body has sent about {limit} bytes", sent_bytes, satisfies=lambda n: n >= limit - 1)
        assert sent_bytes() <= limit

    check_body_after_hashing(denominator=3)  # a third
    check_body_after_hashing(denominator=2)  # half
    check_body_after_hashing(denominator=1)  # all, but the tail still waits for the result

    verification.finish(Verdict.RIGHT)
    assert sending.get() == (CONTENT[span.start : span.stop], None)


# -- read errors --
# A body reports a failing disk to the verifier, through `on_read_error`, so that the blob is no longer served.


class BlobWithReadError(MemoryBlob):
    """A blob whose second read fails. `fd` is the file descriptor that it claims to have."""

    def __init__(self, fd: int | None) -> None:
        super().__init__(CONTENT)
        self._fd = fd

    def fileno(self) -> int | None:  # type: ignore[override]  # a blob may have one
        return self._fd

    def pread(self, count: int, offset: int) -> bytes:
        if offset:
            raise StoreUnavailable("input/output error")
        return super().pread(count, offset)


def test_a_read_error_of_a_file_ends_the_body_and_is_reported() -> None:
    read_errors: list[str] = []
    fd = os.eventfd(0)  # sendfile(2) refuses it, so the body calls `pread`
    body = LocalBody(
        BlobWithReadError(fd), SPANS["whole"], FairScheduler(), verification=None, on_read_error=read_errors.append
    )

    _, error = receive(body)
    os.close(fd)

    assert isinstance(error, Interrupted)
    assert len(read_errors) == 1


def test_a_read_error_without_a_file_ends_the_body_but_is_not_reported() -> None:
    """A blob without a file is read through containerd. An error there does not show that the disk is at fault."""
    read_errors: list[str] = []
    body = LocalBody(
        BlobWithReadError(fd=None), SPANS["whole"], FairScheduler(), verification=None, on_read_error=read_errors.append
    )

    _, error = receive(body)

    assert isinstance(error, Interrupted)
    assert read_errors == []
