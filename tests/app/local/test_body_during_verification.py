"""A large blob is sent while it is still being hashed (`app/local/body.py` with `verifier.py` and `hashing.py`).

The body stays behind that *verification*, and holds back its last `TAIL_BYTES` until the result is known. So a client
never gets all of a damaged blob. `receive` sends a body, and returns the client's bytes and the body's error, or None.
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

#: Hashing it takes several steps.
CONTENT = bytes(range(256)) * (3 * STEP_BYTES // 256) + b"the end"
DIGEST = Digest.of(CONTENT)
DAMAGED_CONTENT = CONTENT[:-1] + b"!"
SPANS = {
    "whole": Span(0, len(CONTENT)),
    "middle": Span(1000, 2000),
    "end": Span(len(CONTENT) - 10_000_000, len(CONTENT)),
    "nothing": Span(5, 5),
}


class UnverifiedBlob:
    """A store that lists `CONTENT`, but really has `stored_bytes`, and the store's verifier."""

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
    return bool(request.param)


@pytest.mark.parametrize("span_name", SPANS)
def test_an_intact_blob_delivers_the_whole_span(has_files: bool, span_name: str) -> None:
    span = SPANS[span_name]
    blob = UnverifiedBlob(CONTENT, has_files=has_files)
    body = blob.open_body(span)

    received, error = receive(body)

    assert error is None
    assert received == CONTENT[span.start : span.stop]
    assert body.sent == span.length
    assert blob.read_errors == []


@pytest.mark.parametrize("span_name", ["whole", "middle", "end"])
def test_a_damaged_blob_never_delivers_the_end_of_the_span(has_files: bool, span_name: str) -> None:
    span = SPANS[span_name]
    blob = UnverifiedBlob(DAMAGED_CONTENT, has_files=has_files)

    received, error = receive(blob.open_body(span))

    assert isinstance(error, Interrupted)
    assert len(received) <= max(0, span.length - TAIL_BYTES)
    assert CONTENT[span.start :].startswith(received)
    assert blob.store.count_quarantined() == 1


def test_several_clients_share_one_verification() -> None:
    blob = UnverifiedBlob(CONTENT)
    bodies = [blob.open_body(SPANS["whole"]) for _ in range(3)]

    for body in bodies:
        assert receive(body) == (CONTENT, None)

    assert blob.metrics.registry.get_sample_value("rykte_verified_bytes_total", {"source": "local"}) == len(CONTENT)


class WatchedBlob(MemoryBlob):
    """A blob that records how far it was read."""

    read_up_to = 0

    def pread(self, count: int, offset: int) -> bytes:
        self.read_up_to = offset + count
        return super().pread(count, offset)


@pytest.mark.parametrize("span_name", ["whole", "end"])
def test_a_body_is_never_ahead_of_its_verification(span_name: str) -> None:
    """When half of the blob is hashed, at most half of the body has been sent. The last bytes wait for the result."""
    span = SPANS[span_name]
    verification = Verification(DIGEST, MemoryBlob(CONTENT))
    blob = WatchedBlob(CONTENT)
    sending = gevent.spawn(receive, LocalBody(blob, span, FairScheduler(), verification, on_read_error=pytest.fail))

    def sent_bytes() -> int:
        return blob.read_up_to - span.start

    def hash_and_check(*, denominator: int) -> None:
        """Pretend that 1/denominator of the blob is hashed. The body must then send the same share, and no more."""
        verification.record_step(len(CONTENT) // denominator - verification.hashed_bytes)
        limit = min(span.length // denominator, span.length - TAIL_BYTES)
        wait_until(f"the body has sent {limit} bytes, but for rounding", sent_bytes, satisfies=lambda n: n >= limit - 1)
        assert sent_bytes() <= limit

    hash_and_check(denominator=3)
    hash_and_check(denominator=2)
    hash_and_check(denominator=1)

    verification.finish(Verdict.RIGHT)
    assert sending.get() == (CONTENT[span.start : span.stop], None)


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
    read_errors: list[str] = []
    body = LocalBody(
        BlobWithReadError(fd=None), SPANS["whole"], FairScheduler(), verification=None, on_read_error=read_errors.append
    )

    _, error = receive(body)

    assert isinstance(error, Interrupted)
    assert read_errors == []
