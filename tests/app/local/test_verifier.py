"""Tests for the verification of this node's content: by a hash, by containerd, and in the background."""

import os
from collections.abc import Iterator
from contextlib import closing
from math import inf
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from app.content.blob import BlobFiles, FileBlob
from app.content.values import Blob, ContentInfo, NotFound, StoreUnavailable
from app.local import hashing
from app.local.hashing import STEP_BYTES, Verdict, _hash_file_range
from app.local.rehash import RehashHandler
from app.local.verifier import Verifier
from app.oci.key import Digest
from app.telemetry.metrics import Metrics
from lab.fakes.clock import FakeClock
from lab.fakes.store import FakeStore
from lab.images import replace_file, write_blob
from lab.loopback.engines import wait

TIMEOUT_S = 15.0
CONTENT = bytes(range(256)) * 5000
FAST = 1 << 40


class Bench:
    """A store and its verifier."""

    def __init__(self, store: FakeStore | None = None, background_bytes_per_s: int = FAST) -> None:
        self.store = store or FakeStore()
        self.metrics = Metrics()
        self.clock = FakeClock()
        self.verifier = Verifier(self.store, self.metrics, background_bytes_per_s)
        self.rehash_handler = RehashHandler(self.store, self.verifier, self.clock)

    def is_trusted(self, digest: Digest) -> bool:
        with closing(self.store.open(digest)) as blob:
            return self.verifier.is_trusted(digest, blob.state)

    def verdict(self, digest: Digest) -> Verdict | None:
        with closing(self.store.open(digest)) as blob:
            return self.verifier.start_or_hurry(digest, blob).wait_for_verdict(TIMEOUT_S)

    def count(self, name: str, **labels: str) -> float:
        return self.metrics.registry.get_sample_value(name, labels) or 0.0


@pytest.fixture(params=[True, False], ids=["file", "daemon"])
def bench(request: pytest.FixtureRequest) -> Iterator[Bench]:
    """A store with files, and one whose content has to be requested from a daemon."""
    bench = Bench(FakeStore(has_files=request.param))
    yield bench
    bench.verifier.stop()


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
def test_right_bytes(bench: Bench, algorithm: str) -> None:
    """Content with the right hash counts as verified from then on, for each digest algorithm."""
    digest = bench.store.put_blob(CONTENT, algorithm=algorithm)
    assert not bench.is_trusted(digest)
    assert bench.verdict(digest) is Verdict.RIGHT
    assert bench.is_trusted(digest)
    assert bench.count("rykte_verified_bytes_total", source="local") == len(CONTENT)


def test_empty_content(bench: Bench) -> None:
    """Empty content can be verified."""
    assert bench.verdict(bench.store.put_blob(b"")) is Verdict.RIGHT


def test_rehash_finds_damage(bench: Bench) -> None:
    """If a peer got wrong bytes, a trusted blob is hashed again, although its file does not seem to have changed."""
    digest = bench.store.put_blob(CONTENT)
    bench.store.damage(digest, CONTENT[::-1])
    bench.store.mark_verified(digest, bench.store.reader.state(digest) or ())
    bench.rehash_handler.rehash(digest, "10.0.0.2")
    assert not bench.is_trusted(digest)
    wait(lambda: bench.store.count_quarantined() == 1)


def test_rehashes_are_limited(bench: Bench) -> None:
    """A blob is hashed again once a minute at most, and one peer causes eight rehashes in ten minutes at most."""
    digests = [bench.store.put_blob(bytes([number])) for number in range(10)]

    def is_rehashed(digest: Digest, peer: str) -> bool:
        assert bench.verdict(digest) is Verdict.RIGHT
        bench.rehash_handler.rehash(digest, peer)
        return not bench.is_trusted(digest)

    bench.rehash_handler.rehash(Digest.of(b"not here"), "a")
    assert [is_rehashed(digest, "a") for digest in digests] == [True] * 8 + [False] * 2
    assert [is_rehashed(digest, "b") for digest in (digests[0], digests[9])] == [False, True]
    bench.clock.now += 61
    assert [is_rehashed(digests[0], peer) for peer in "ab"] == [False, True]
    bench.clock.now += 600
    assert is_rehashed(digests[0], "a")


def test_wrong_bytes(bench: Bench) -> None:
    """Damaged content is counted, logged with the fix, and hidden from then on."""
    digest = bench.store.put_blob(CONTENT)
    bench.store.damage(digest, CONTENT[:-1] + b"x")
    with capture_logs() as logs:
        assert bench.verdict(digest) is Verdict.WRONG
    assert bench.count("rykte_verification_failures_total", source="local") == 1
    (line,) = [line for line in logs if line["log_level"] == "error"]
    assert (line["digest"], line["size"]) == (str(digest), len(CONTENT))
    assert digest.hex in line["place"]
    assert digest not in bench.store.contents
    with pytest.raises(NotFound):
        bench.store.stat(digest)
    assert bench.store.count_quarantined() == 1


def test_clients_share_a_running_check(bench: Bench) -> None:
    """Several requests for the same content share one hash."""
    digest = bench.store.put_blob(CONTENT)
    with closing(bench.store.open(digest)) as blob:
        verifications = [bench.verifier.start_or_hurry(digest, blob) for _ in range(5)]
        verifications.append(bench.verifier.start_or_join(digest, blob))
    assert len(set(map(id, verifications))) == 1
    assert {verification.wait_for_verdict(TIMEOUT_S) for verification in verifications} == {Verdict.RIGHT}
    assert bench.count("rykte_verified_bytes_total", source="local") == len(CONTENT)


def test_a_background_check_needs_no_client(bench: Bench) -> None:
    """A slow verification in the background runs to its end, even if nobody waits for it."""
    digest = bench.store.put_blob(bytes(STEP_BYTES + 1))
    with closing(bench.store.open(digest)) as blob:
        verification = bench.verifier.start_or_join(digest, blob)
    assert verification.wait_for_verdict(TIMEOUT_S) is Verdict.RIGHT
    assert bench.is_trusted(digest)


def test_a_client_speeds_up_a_background_check() -> None:
    """If a client requests content that is being verified slowly, the verification continues at full speed."""
    bench = Bench(background_bytes_per_s=1)
    digest = bench.store.put_blob(bytes(3 * STEP_BYTES))
    with closing(bench.store.open(digest)) as blob:
        slow = bench.verifier.start_or_join(digest, blob)
        assert slow.wait_for_progress(TIMEOUT_S)
        verification = bench.verifier.start_or_hurry(digest, blob)
        assert verification is slow
        assert verification.wait_for_verdict(TIMEOUT_S) is Verdict.RIGHT
    bench.verifier.stop()


@pytest.mark.parametrize(("long_s", "steps"), [(0.0, [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1]), (inf, [1, 8, 2])])
def test_slow_disk(monkeypatch: pytest.MonkeyPatch, long_s: float, steps: list[int]) -> None:
    """If the steps of a verification take long, they become smaller, so that all clients of a slow disk get bytes."""
    counts: list[int] = []

    def hash_file(state: Any, descriptor: int, offset: int, count: int) -> int:
        counts.append(count >> 20)
        return _hash_file_range(state, descriptor, offset, count)

    monkeypatch.setattr(hashing, "_hash_file_range", hash_file)
    monkeypatch.setattr(hashing, "_SLOW_STEP_S", long_s)
    bench = Bench(FakeStore(has_files=True))
    assert bench.verdict(bench.store.put_blob(bytes(11 << 20))) is Verdict.RIGHT
    assert counts == steps
    bench.verifier.stop()


def test_stop_ends_running_checks() -> None:
    """`stop` ends all verifications, also those that pause at the moment."""
    bench = Bench(background_bytes_per_s=1)
    digest = bench.store.put_blob(bytes(2 * STEP_BYTES))
    with closing(bench.store.open(digest)) as blob:
        verification = bench.verifier.start_or_join(digest, blob)
    assert verification.wait_for_progress(TIMEOUT_S)
    bench.verifier.stop()
    assert verification.verdict is Verdict.UNKNOWN


class OnDisk(FakeStore):
    """A store whose blobs are files in a directory."""

    def __init__(self, root: Path) -> None:
        super().__init__()
        self.root = root
        self.reader = BlobFiles(root)

    def put(self, content: bytes, committed_at: float | None = None) -> Path:
        digest = write_blob(self.root, content)
        self.inventory.put_blob(digest, ContentInfo(len(content), committed_at=committed_at))
        return self.root / "blobs" / digest.algorithm / digest.hex

    def see_commit(self, digest: Digest) -> None:
        """Behave as if containerd had just verified the blob."""
        state = self.reader.state(digest)
        assert state is not None
        self.mark_verified(digest, state)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Bench]:
    """A store with files on a real file system."""
    bench = Bench(OnDisk(tmp_path))
    yield bench
    bench.verifier.stop()


def on_disk(bench: Bench) -> OnDisk:
    assert isinstance(bench.store, OnDisk)
    return bench.store


def test_file_becomes_shorter(disk: Bench) -> None:
    """If a file becomes shorter while it is hashed, it counts as unreadable, and is hidden."""
    path = on_disk(disk).put(CONTENT)
    digest = Digest.of(CONTENT)
    with closing(disk.store.open(digest)) as blob:
        verification = disk.verifier.start_or_hurry(digest, blob)
        os.truncate(path, 10)
        assert verification.wait_for_verdict(TIMEOUT_S) is Verdict.UNREADABLE
    assert disk.count("rykte_read_errors_total") == 1
    with pytest.raises(NotFound):
        disk.store.stat(digest)


def test_unreadable_content(tmp_path: Path) -> None:
    """Content that can't be read is no longer advertised."""

    class Failing(FakeStore):
        def open(self, digest: Digest) -> Blob:
            with closing(super().open(digest)) as blob:
                return FileBlob(os.open(tmp_path, os.O_RDONLY), blob.size, blob.state)

    bench = Bench(Failing())
    digest = bench.store.put_blob(CONTENT)
    assert bench.verdict(digest) is Verdict.UNREADABLE
    assert bench.count("rykte_read_errors_total") == 1
    assert bench.store.count_quarantined() == 1
    assert digest not in bench.store.contents


def test_a_replaced_file_is_checked_again(disk: Bench) -> None:
    """If a verified file is replaced, the new file is hashed."""
    path = on_disk(disk).put(CONTENT)
    digest = Digest.of(CONTENT)
    assert disk.verdict(digest) is Verdict.RIGHT
    replace_file(path, CONTENT)
    assert not disk.is_trusted(digest)
    assert disk.verdict(digest) is Verdict.RIGHT
    replace_file(path, CONTENT[:-1] + b"x")
    assert disk.verdict(digest) is Verdict.WRONG


def test_a_file_that_is_replaced_before_its_check(disk: Bench) -> None:
    """If a file is replaced after it was opened, the verification of the old one is refused."""
    path = on_disk(disk).put(CONTENT)
    digest = Digest.of(CONTENT)
    with closing(disk.store.open(digest)) as blob:
        replace_file(path, CONTENT)
        with pytest.raises(NotFound, match="replaced"):
            disk.verifier.start_or_hurry(digest, blob)


@pytest.mark.parametrize(
    ("seen", "changed", "trusted"),
    [(True, False, True), (True, True, False), (False, False, False)],
    ids=["seen", "changed since", "not seen"],
)
def test_content_that_containerd_has_verified(disk: Bench, seen: bool, changed: bool, trusted: bool) -> None:
    """Content whose download this process saw needs no hash, unless its file was changed later."""
    path = on_disk(disk).put(CONTENT)
    digest = Digest.of(CONTENT)
    if seen:
        on_disk(disk).see_commit(digest)
    if changed:
        path.write_bytes(CONTENT)
    assert disk.is_trusted(digest) is trusted


@pytest.mark.parametrize("committed_at", [0.0, 1.0, 4e9], ids=["unset", "long ago", "in the future"])
def test_the_clock_makes_no_difference(disk: Bench, committed_at: float) -> None:
    """Damage is found whatever time containerd has stored for the content."""
    path = on_disk(disk).put(CONTENT, committed_at)
    path.write_bytes(CONTENT[:-1] + b"x")
    assert disk.verdict(Digest.of(CONTENT)) is Verdict.WRONG


# -- in the background --


def hashed(bench: Bench) -> float:
    return bench.count("rykte_verified_bytes_total", source="local")


class OpenedStore(FakeStore):
    """A store that records what is opened. Digests in `away` can't be opened."""

    def __init__(self, *, has_files: bool = True) -> None:
        super().__init__(has_files=has_files)
        self.opened: list[Digest] = []
        self.away: set[Digest] = set()

    def open(self, digest: Digest) -> Blob:
        self.opened.append(digest)
        if digest in self.away:
            raise StoreUnavailable("a trial")
        return super().open(digest)


@pytest.fixture
def opened() -> Iterator[Bench]:
    """A store that records what is opened, with its verifier."""
    bench = Bench(OpenedStore())
    yield bench
    bench.verifier.stop()


def test_all_content_is_hashed_once(opened: Bench) -> None:
    """The background verification hashes all content once, and not again in the next round."""
    contents = [b"%d" % number for number in range(250)]
    for content in contents:
        opened.store.put_blob(content)
    for _ in range(2):
        opened.verifier.run_background_round()
        assert hashed(opened) == sum(map(len, contents))
    assert opened.verifier.round_progress == (250, 250)
    assert opened.count("rykte_unverified_blobs") == 0


def test_the_background_check_finds_damage(opened: Bench) -> None:
    """Damaged content that the background verification finds is no longer advertised."""
    good, bad = opened.store.put_blob(b"good"), opened.store.put_blob(b"right")
    opened.store.damage(bad, b"wrong")
    opened.verifier.run_background_round()
    assert list(opened.store.contents) == [good]
    assert opened.count("rykte_verification_failures_total", source="local") == 1


def test_the_newest_content_is_checked_first(opened: Bench) -> None:
    """The background verification begins with the newest content. Content without a time comes last."""
    old = opened.store.put_blob(b"old", committed_at=10.0)
    unknown = opened.store.put_blob(b"unknown")
    new = opened.store.put_blob(b"new", committed_at=20.0)
    opened.verifier.run_background_round()
    assert list(dict.fromkeys(opened.store.opened)) == [new, old, unknown]


def test_content_that_can_not_be_opened_is_checked_later(opened: Bench) -> None:
    """Content that can't be opened is skipped, and tried again in the next round."""
    away, here = opened.store.put_blob(b"away"), opened.store.put_blob(b"here")
    opened.store.away = {away}
    opened.verifier.run_background_round()
    assert hashed(opened) == 4
    opened.store.away = set()
    opened.verifier.run_background_round()
    assert hashed(opened) == 8
    assert opened.is_trusted(here)


def test_content_without_files_is_not_checked() -> None:
    """Without access to the files, there is no background verification: containerd would have to send all content."""
    bench = Bench(OpenedStore(has_files=False))
    bench.store.put_blob(b"content")
    bench.verifier.run_background_round()
    assert hashed(bench) == 0


def test_stop_ends_the_background_check(opened: Bench) -> None:
    """`stop` ends the background verification. It can be called before the first round, and twice."""
    opened.store.put_blob(b"content")
    opened.verifier.start()
    opened.verifier.stop()
    opened.verifier.stop()
    opened.verifier.run_background_round()
    assert hashed(opened) == 0
