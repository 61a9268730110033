"""The reports of a node about the downloads of its containerd."""

import time
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random

import gevent
import pytest
from gevent.queue import Queue

from app.content.values import Ingest
from app.herd import pulls
from app.herd.growth import Growth
from app.herd.messages import HerdReply, Progress, Report
from app.herd.pulls import Pulls
from app.key import Digest
from tests.app.herd.growing_file import GrowingFile
from tests.fake_clock import FakeClock
from tests.fake_store import FakeStore
from tests.images import build_image

CONTENT = Random(2).randbytes(3_000_000)


class Bench:
    """A node whose reports are added to `reports`."""

    def __init__(self, directory: Path) -> None:
        self.store = FakeStore()
        self.growth = Growth()
        self.reports: Queue[Report] = Queue()
        self.progress: Queue[Progress] = Queue()
        self.pulls = Pulls(
            self.store, self.growth, time.monotonic, lambda: "n1", lambda: [("n2", Digest.of(CONTENT))] * 2, self.send
        )
        self.file = GrowingFile(self.store, directory, CONTENT)

    def send(self, message: Report | Progress) -> None:
        (self.reports if isinstance(message, Report) else self.progress).put(message)

    def next_report(self) -> Report:
        return self.reports.get(timeout=10)


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    bench = Bench(tmp_path)
    yield bench
    bench.pulls.stop()
    bench.growth.stop()
    bench.file.cancel()


def test_first_bytes_and_end(bench: Bench) -> None:
    """The first bytes and the end of a download are reported at once."""
    digest = bench.file.digest
    bench.pulls.follow(digest)
    assert bench.next_report() == Report(digest, "n1", 0, len(CONTENT), True, 0, complete=False, ended=False)
    assert bench.pulls.pending.keys() == {digest}
    bench.file.grow(1_000_000)
    assert bench.next_report().offset == 1_000_000
    assert not bench.pulls.pending
    bench.file.finish()
    while not (report := bench.next_report()).complete:
        assert not report.ended
    assert report.offset == report.total == report.received == len(CONTENT)


def test_continued(bench: Bench) -> None:
    """A partial download that containerd must continue from the registry is in `pending` until its file grows."""
    bench.file.grow(1_000_000)
    bench.pulls.follow(bench.file.digest)
    assert bench.next_report().offset == 1_000_000
    assert bench.pulls.pending
    bench.file.grow(500_000)
    report = bench.next_report()
    assert (report.offset, report.received) == (1_500_000, 500_000)
    assert not bench.pulls.pending


def test_deleted(bench: Bench) -> None:
    """If the file of a download is deleted, this is reported at once."""
    clock = FakeClock()
    bench.pulls = Pulls(bench.store, bench.growth, clock, lambda: "n1", list, bench.send)
    bench.pulls.follow(bench.file.digest)
    bench.next_report()
    bench.file.delete()
    assert bench.next_report().ended


def test_cancelled_before_the_first_byte(bench: Bench) -> None:
    """If a download is cancelled before its first byte, this is reported, so that another node can start."""
    bench.pulls.cancelled(Digest.of(b"other"), "registry.example")
    report = bench.next_report()
    assert (report.ended, report.registry) == (True, "registry.example")


@pytest.mark.parametrize("end", ["cancelled", "containerd is gone", "never begun"])
def test_cancelled_download(bench: Bench, end: str) -> None:
    """If a download is cancelled or never begins, this is reported, so that other nodes look for another source."""
    digest = Digest.of(b"other") if end == "never begun" else bench.file.digest
    bench.pulls.follow(digest)
    if end == "cancelled":
        bench.next_report()
        bench.file.cancel()
    if end == "containerd is gone":
        bench.store.problem = end
    while not (report := bench.next_report()).ended:
        gevent.sleep(0)
    assert report.digest == digest
    assert not bench.pulls.pending


def test_this_process_stands_still(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """If this process stands still when a download begins, the download does not count as given up."""
    clock = FakeClock()
    bench.pulls = Pulls(bench.store, bench.growth, clock, lambda: "n1", list, bench.send)
    ingest, looks = bench.store.ingest, count()

    def late(digest: Digest) -> Ingest | None:
        clock.now += 1.0 if (look := next(looks)) == 1 else 0.0
        return ingest(digest) if look > 3 else None

    monkeypatch.setattr(bench.store, "ingest", late)
    bench.pulls.follow(bench.file.digest)
    assert not bench.next_report().ended


def test_requested_again_during_the_last_report(bench: Bench) -> None:
    """If containerd requests a digest again while its former download is being reported as ended, both are reported."""
    digest = bench.file.digest

    def send(report: Report | Progress) -> None:
        if isinstance(report, Report) and report.ended and not bench.file.path.exists():
            bench.file = GrowingFile(bench.store, bench.file.path.parent, CONTENT)
            bench.pulls.follow(digest)
        bench.send(report)

    bench.pulls = Pulls(bench.store, bench.growth, FakeClock(), lambda: "n1", list, send)
    bench.pulls.follow(digest)
    bench.next_report()
    bench.file.delete()
    assert bench.next_report().ended
    assert not bench.next_report().ended
    assert digest in bench.pulls.sources


def test_resumed(bench: Bench) -> None:
    """A mirror that starts during a download reports this download."""
    bench.file.grow(1_000_000)
    bench.pulls.resume()
    gevent.sleep(0.01)
    assert bench.pulls.wants(Digest.of(b"next layer")).decision == "yes"
    assert bench.reports.empty()  # only growth shows that the download was not cancelled
    bench.file.grow(500_000)
    report = bench.next_report()
    assert (report.offset, report.upstream) == (1_500_000, True)


def test_wants(bench: Bench) -> None:
    """`wants` returns whether other nodes may wait for this node to download the content."""
    image, other = build_image([b"next layer"]), build_image([b"other image"])
    wanted = image.layers[0].digest
    assert bench.pulls.wants(wanted).decision == "no"
    for each in (image, other):
        bench.pulls.images.requested(each.digest, is_manifest=True)
        bench.store.put_blob(each.blobs[each.digest].content)
    assert bench.pulls.wants(wanted).decision == "yes"
    bench.pulls.images.downloaded(image.digest, "", is_given_up=True)
    assert bench.pulls.wants(wanted).decision == "no"
    assert bench.pulls.wants(other.layers[0].digest).decision == "yes"
    bench.store.put_blob(b"next layer")
    assert (bench.pulls.wants(wanted).decision, bench.pulls.wants(wanted).total) == ("has", 10)
    bench.store.problem = "containerd does not answer"
    assert bench.pulls.wants(wanted).decision == "no"


def test_told_when_others_need_it(bench: Bench) -> None:
    """A node reports an image's small content to the coordinator only when another node needs the image too."""
    image = build_image([b"layer", b"next layer"])
    bench.pulls.images.requested(image.digest, is_manifest=True)
    bench.pulls.images.set_root(image.digest, "n1", is_first=True)
    bench.store.put_blob(image.blobs[image.digest].content)
    first, second = (layer.digest for layer in image.layers)
    assert bench.pulls.images.needs_no_coordinator(first, image.digest)
    bench.store.put_blob(b"layer")
    assert bench.pulls.wants(second).decision == "yes"
    report = bench.next_report()
    assert (report.digest, report.complete) == (first, True)


@pytest.mark.parametrize("is_first", [True, False])
def test_a_slow_root_leaves_the_image_to_others(bench: Bench, is_first: bool) -> None:
    """A first root that the coordinator finds too slow reports its downloads as ended, and lets a child be the root."""

    def send(message: Report | Progress) -> HerdReply:
        bench.send(message)
        return HerdReply("slow" if isinstance(message, Progress) else "ok")

    bench.pulls = Pulls(
        bench.store, bench.growth, time.monotonic, lambda: "n1", lambda: [("n2", bench.file.digest)], send
    )
    image = build_image([CONTENT, b"next layer"])
    bench.pulls.images.requested(image.digest, is_manifest=True)
    bench.pulls.images.set_root(image.digest, "n1", is_first=is_first)
    for blob in (image.manifest, image.config):
        bench.store.put_blob(blob.content)
    bench.pulls.follow(bench.file.digest)
    bench.file.grow(1_000_000)
    progress = bench.progress.get(timeout=10)
    assert (progress.received, progress.awaited) == (1_000_000, 2_000_010 if is_first else 0)
    assert bench.pulls.images.root(image.digest) == ("n2" if is_first else "n1")
    assert bench.pulls.wants(image.layers[1].digest).decision == ("no" if is_first else "yes")
    if not is_first:
        return
    while not bench.next_report().ended:
        gevent.sleep(0)
    bench.pulls.follow(bench.file.digest, "n2")  # it must not become a parent either
    assert bench.next_report().ended


def test_root_that_must_not_be_replaced(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """With `--no-herd-replace-slow`, a root reports its speed, but no bytes that another root could download."""
    monkeypatch.setattr(pulls, "PROGRESS_S", 0.001)
    children = [("n2", bench.file.digest)]
    bench.pulls = Pulls(bench.store, bench.growth, time.monotonic, lambda: "n1", children.copy, bench.send, False)
    image = build_image([CONTENT])
    bench.pulls.images.requested(image.digest, is_manifest=True)
    bench.pulls.images.set_root(image.digest, "n1", is_first=True)
    bench.store.put_blob(image.manifest.content)
    bench.pulls.follow(bench.file.digest)
    bench.file.grow(1_000_000)
    progress = bench.progress.get(timeout=10)
    assert (progress.received, progress.awaited) == (1_000_000, 0)


def test_no_speed_without_a_download_slot(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """The time in which all downloads wait for a download slot does not count for the node's speed."""
    monkeypatch.setattr(pulls, "PROGRESS_S", 0.001)
    bench.pulls.follow(bench.file.digest, registry="registry.example")
    gevent.sleep(0.02)
    assert bench.progress.empty()
    bench.file.grow(1_000_000)
    progress = bench.progress.get(timeout=10)
    assert (progress.received, progress.registry) == (1_000_000, "registry.example")


def test_a_slow_child_stops_sharing(bench: Bench) -> None:
    """If the coordinator finds that a node delays its children, the node reports this download as ended."""
    bench.file.grow(1_000_000)
    bench.pulls = Pulls(
        bench.store,
        bench.growth,
        time.monotonic,
        lambda: "n1",
        list,
        lambda each: bench.send(each) or HerdReply("slow"),
    )
    bench.pulls.follow(bench.file.digest, "n2")
    assert [bench.next_report().ended for _ in range(2)] == [False, True]
    with closing(bench.growth.watch(str(bench.file.path))) as file:  # a child that was already on its way
        assert file.is_private


def test_long_wait_for_a_download_slot(bench: Bench, tmp_path: Path) -> None:
    """While one layer grows for minutes, other nodes go on waiting for the layers that have no download slot yet."""
    clock, content = FakeClock(), CONTENT[:2_000_000]
    bench.pulls = Pulls(bench.store, bench.growth, clock, lambda: "n1", list, bench.send)
    image = build_image([CONTENT, content, b"not requested yet"])
    bench.pulls.images.requested(image.digest, is_manifest=True)
    bench.store.put_blob(image.manifest.content)
    waiting = GrowingFile(bench.store, tmp_path, content)
    bench.pulls.follow(bench.file.digest)
    bench.pulls.follow(waiting.digest)
    for _ in range(20):
        clock.now += 7
        bench.file.grow(1000)
        for file in (bench.file, waiting):
            file.path.touch()  # wakes the greenlet that follows the download
            gevent.sleep(0.005)
    assert waiting.digest in bench.pulls.sources
    assert bench.pulls.wants(image.layers[2].digest).decision == "yes"
    waiting.cancel()


@pytest.mark.parametrize(("content", "silent_s"), [(b"config", 5), (CONTENT[:2_000_000], 15)])
def test_nothing_arrives(bench: Bench, tmp_path: Path, content: bytes, silent_s: int) -> None:
    """If no download of a node gets a byte from the registry, other nodes soon stop waiting for this node.

    If one of its downloads grows, they wait longer for the rest, which may only be waiting for a download slot.
    """
    clock = FakeClock()
    bench.pulls = Pulls(bench.store, bench.growth, clock, lambda: "n1", list, bench.send)
    image = build_image([content, b"next layer"])
    bench.pulls.images.requested(image.digest, is_manifest=True)
    bench.store.put_blob(image.manifest.content)
    silent = GrowingFile(bench.store, tmp_path, content)

    def wait(seconds: int) -> None:
        clock.now += seconds
        silent.path.touch()  # wakes the greenlet that follows the download
        gevent.sleep(0.01)

    bench.pulls.follow(silent.digest)
    bench.pulls.follow(bench.file.digest)
    wait(silent_s - 1)
    bench.file.grow(1_000_000)
    wait(0)
    wait(silent_s - 1)
    assert silent.digest in bench.pulls.sources
    assert bench.pulls.wants(image.layers[1].digest).decision == "yes"
    wait(2)
    assert silent.digest not in bench.pulls.sources
    assert bench.pulls.wants(image.layers[1].digest).decision == "no"
    silent.cancel()


def test_copies_occupy_all_download_slots(bench: Bench, tmp_path: Path) -> None:
    """Other nodes wait for a download without bytes as long as this node copies other layers from its peers."""
    clock = FakeClock()
    bench.pulls = Pulls(bench.store, bench.growth, clock, lambda: "n1", list, bench.send)
    waiting = GrowingFile(bench.store, tmp_path, b"new layer")
    bench.pulls.follow(waiting.digest)
    for grown in (1000, 1000, 1000, 1000, 0, 0):
        assert waiting.digest in bench.pulls.sources
        bench.file.grow(grown)
        clock.now += 4
        waiting.path.touch()  # wakes the greenlet that follows the download
        gevent.sleep(0.01)
    while not bench.next_report().ended:
        pass
    waiting.cancel()


def test_silent_downloads_end_together(bench: Bench, tmp_path: Path) -> None:
    """The empty file of a download that was given up does not make other nodes wait longer for the next one."""
    clock = FakeClock()
    bench.pulls = Pulls(bench.store, bench.growth, clock, lambda: "n1", list, bench.send)
    files = [GrowingFile(bench.store, tmp_path, content) for content in (b"one", b"two")]
    for file in files:
        bench.pulls.follow(file.digest)
    gevent.sleep(0.01)
    for file, seconds in zip(files, (6, 1), strict=True):
        clock.now += seconds
        file.path.touch()
        while not bench.next_report().ended:
            pass
    for file in files:
        file.cancel()


@pytest.mark.parametrize(("parent", "reports"), [("n2", 1), ("", 4)])
def test_many_nodes_copy(bench: Bench, parent: str, reports: int) -> None:
    """If the coordinator asks for it, nodes that copy a layer report less often, but not the one that downloads it."""
    clock = FakeClock()

    def send(report: Report | Progress) -> HerdReply:
        bench.send(report)
        return HerdReply("ok", pause_ms=5000)

    bench.file.grow(1_000_000)
    bench.pulls = Pulls(bench.store, bench.growth, clock, lambda: "n1", list, send)
    bench.pulls.follow(bench.file.digest, parent)
    assert bench.next_report().offset == 1_000_000
    for _ in range(4):
        clock.now += 2
        bench.file.grow(1000)
        bench.file.path.touch()  # wakes the greenlet that follows the download
        gevent.sleep(0.01)
    assert len(bench.reports) == reports


def test_wants_after_a_restart(bench: Bench) -> None:
    """If the mirror restarts during a pull, `wants` assumes that containerd will download any missing content."""
    bench.pulls.follow(bench.file.digest)
    assert bench.pulls.wants(Digest.of(b"next layer")).decision == "yes"


def test_wants_an_unreported_download(bench: Bench) -> None:
    """The root says how much it lacks. Other nodes must not wait for a download that it does not report."""
    image = build_image([CONTENT])
    bench.pulls.images.requested(image.digest, is_manifest=True)
    bench.store.put_blob(image.manifest.content)
    bench.store.put_blob(image.config.content)
    assert bench.pulls.wants(bench.file.digest) == HerdReply("yes", missing=len(CONTENT))
    bench.file.grow(1000)
    assert bench.pulls.wants(bench.file.digest).decision == "no"
    bench.pulls.follow(bench.file.digest)
    assert bench.pulls.wants(bench.file.digest).decision == "yes"


def test_wants_during_another_pull(bench: Bench) -> None:
    """The downloads of a known image are no sign that containerd pulls an unknown one."""
    image = build_image([CONTENT])
    bench.pulls.images.requested(image.digest, is_manifest=True)
    bench.store.put_blob(image.manifest.content)
    bench.pulls.follow(bench.file.digest)
    assert bench.pulls.wants(Digest.of(b"layer of another image")).decision == "no"


def test_bounded(bench: Bench) -> None:
    """If too many downloads run, further ones are not followed, and do not count as pending."""
    for number in range(300):
        bench.pulls.follow(Digest.of(str(number).encode()))
    assert len(bench.pulls.sources) == len(bench.pulls.pending) == 256


def test_small_content(bench: Bench, tmp_path: Path) -> None:
    """Small content is only reported when it is complete."""
    file = GrowingFile(bench.store, tmp_path, b"config")
    bench.pulls.follow(file.digest)
    file.grow(3)
    gevent.sleep(0.01)
    file.finish()
    assert bench.next_report().complete


def test_new_manifest(bench: Bench) -> None:
    """A manifest is reported only when containerd has recorded its repository. Other nodes can't get it earlier."""
    manifest = build_image().manifest
    bench.pulls.follow(manifest.digest)
    bench.store.put_blob(manifest.content)
    gevent.sleep(0.01)
    assert bench.reports.empty()
    bench.store.put_blob(manifest.content, {("registry.example", "app")})
    assert bench.next_report().complete
