"""Tests for `DirectoryWatch`, which reports new and deleted files by inotify.

inotify can watch only directories that exist. When the watch has to add one later, files may be there already, so it
reports `LIST_AGAIN`. The fixture `watch` is for `root/blobs/sha256` and its parents, of which only `root` exists.
"""

import errno
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import inotify_simple
import pytest

from app.content.values import StoreUnavailable
from app.content.watch import DirectoryWatch, FileEvent

TIMEOUT_S = 10.0
LIST_AGAIN = FileEvent(path=None)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


@pytest.fixture
def blob_dir(root: Path) -> Path:
    return root / "blobs/sha256"


@pytest.fixture
def watch(root: Path, blob_dir: Path) -> Iterator[DirectoryWatch]:
    watch = DirectoryWatch([root, blob_dir.parent, blob_dir])
    yield watch
    watch.close()
    watch.close()  # a second call is allowed


def _wait_for_event(watch: DirectoryWatch, expected: FileEvent) -> None:
    seen: list[FileEvent] = []
    while expected not in seen:
        events = watch.read(TIMEOUT_S)
        assert events, f"waited {TIMEOUT_S:g} s in vain for: {expected}\nseen: {seen}"
        seen += events


def _assert_new_file_is_reported(watch: DirectoryWatch, file: Path) -> None:
    file.write_bytes(b"x")
    _wait_for_event(watch, FileEvent(file))


def test_a_written_or_linked_file_is_reported_and_so_is_its_deletion(root: Path, watch: DirectoryWatch) -> None:
    _assert_new_file_is_reported(watch, root / "written")

    os.link(root / "written", root / "linked")
    _wait_for_event(watch, FileEvent(root / "linked"))

    (root / "written").unlink()
    _wait_for_event(watch, FileEvent(root / "written", is_gone=True))


def test_a_file_that_is_moved_in_or_out_counts_as_new_or_deleted(root: Path, watch: DirectoryWatch) -> None:
    outside = root.parent / "outside"
    outside.write_bytes(b"x")

    outside.rename(root / "moved")
    _wait_for_event(watch, FileEvent(root / "moved"))

    (root / "moved").rename(outside)
    _wait_for_event(watch, FileEvent(root / "moved", is_gone=True))


def test_without_events_read_returns_nothing_after_its_timeout(watch: DirectoryWatch) -> None:
    assert watch.read(timeout_s=0.01) == []


def test_a_directory_that_is_created_later_is_watched_from_then_on(blob_dir: Path, watch: DirectoryWatch) -> None:
    blob_dir.mkdir(parents=True)

    _wait_for_event(watch, LIST_AGAIN)
    _assert_new_file_is_reported(watch, blob_dir / "file")


def test_a_directory_is_watched_again_after_it_was_deleted_or_moved(blob_dir: Path, watch: DirectoryWatch) -> None:
    blob_dir.mkdir(parents=True)
    _wait_for_event(watch, LIST_AGAIN)

    blob_dir.rmdir()
    _wait_for_event(watch, LIST_AGAIN)
    blob_dir.mkdir()
    _wait_for_event(watch, LIST_AGAIN)

    blob_dir.parent.rename(blob_dir.parent.with_name("old"))
    _wait_for_event(watch, LIST_AGAIN)
    blob_dir.mkdir(parents=True)
    _wait_for_event(watch, LIST_AGAIN)

    _assert_new_file_is_reported(watch, blob_dir / "file")


def test_a_file_in_place_of_a_directory_counts_as_a_missing_directory(blob_dir: Path, watch: DirectoryWatch) -> None:
    blob_dir.parent.write_bytes(b"x")
    assert LIST_AGAIN not in watch.read(TIMEOUT_S)

    blob_dir.parent.unlink()
    blob_dir.mkdir(parents=True)
    _wait_for_event(watch, LIST_AGAIN)


def test_the_watch_fails_when_its_first_directory_is_deleted(root: Path, watch: DirectoryWatch) -> None:
    root.rmdir()

    with pytest.raises(StoreUnavailable, match="no such directory"):
        watch.read(TIMEOUT_S)


def test_a_watch_does_not_start_without_its_first_directory(tmp_path: Path) -> None:
    with pytest.raises(StoreUnavailable, match="no such directory"):
        DirectoryWatch([tmp_path / "missing"])


def test_after_an_overflow_of_the_kernels_queue_the_caller_must_list_again(root: Path, watch: DirectoryWatch) -> None:
    queue_size = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    file = root / "file"
    other_name = root / "other"

    for _ in range(queue_size // 2 + 10):  # the names alternate, since the kernel merges equal events
        file.touch()
        file.rename(other_name)
        other_name.rename(file)

    assert LIST_AGAIN in watch.read(TIMEOUT_S)


def test_if_the_kernel_refuses_inotify_the_error_names_the_setting(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_args: object, **_kwargs: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(inotify_simple, "INotify", refuse)

    with pytest.raises(StoreUnavailable, match="max_user_instances"):
        DirectoryWatch([root])


def test_watching_starts_no_process_because_one_with_grpc_must_not_fork(root: Path) -> None:
    program = f"""
import pathlib, sys

forks = []
def record_fork(event, _arguments):
    if event in ("os.fork", "os.posix_spawn", "subprocess.Popen", "os.system"):
        forks.append(event)
sys.addaudithook(record_fork)

from app.content.watch import DirectoryWatch
DirectoryWatch([pathlib.Path({str(root)!r})]).close()
assert not forks, forks
"""

    subprocess.run([sys.executable, "-c", program], timeout=60, check=True)
