"""Watches containerd's content root with inotify, where changes show at once with every version of containerd.

containerd downloads a blob into a directory below `ingest/`. At the end it moves the file to `blobs/<algorithm>/<hex>`,
and only then removes that directory. So when the blob's file appears, `Downloads` still knows whether our namespace was
downloading it.
"""

from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import gevent
import structlog

from app.content.blob import BlobFiles, is_wrongly_empty
from app.content.containerd.api import ContainerdApi
from app.content.containerd.downloads import Downloads
from app.content.containerd.new_blobs import MANIFEST_PAUSES_S, NewBlobs
from app.content.containerd.root import ContentRoot
from app.content.containerd.schedule import ListingSchedule
from app.content.store import ContentStore
from app.content.values import StoreUnavailable
from app.content.watch import DirectoryWatch, FileEvent, NoInotify
from app.oci.key import ALGORITHMS, Digest

log = structlog.get_logger()

_WATCH_RETRY_INTERVAL_S = 60.0
#: On a node without content, we look up at most this many files that have arrived unseen.
_MAX_FIRST_BLOBS = 10


@dataclass(frozen=True, slots=True)
class RootWatcher:
    """Passes the changes of containerd's files to `downloads` and `new_blobs`."""

    store: ContentStore
    api: ContainerdApi
    root: ContentRoot
    downloads: Downloads
    new_blobs: NewBlobs
    schedule: ListingSchedule

    def follow_files(self, files: BlobFiles) -> None:
        """Process the changes of these files, until their directory disappears, which raises `StoreUnavailable`.

        Returns if the watch can't begin. In both cases, the caller should call it again.
        """
        try:
            watch = DirectoryWatch(_directories_to_watch(files))
        except StoreUnavailable as error:
            # A root that does not exist yet is watched through its parent, which we may not be allowed to read. That
            # ends when containerd creates the root, so we retry soon and quietly.
            may_end_with_first_blob = not files.root.is_dir() and not isinstance(error, NoInotify)
            if not may_end_with_first_blob:
                self.store.watch_problem = str(error)
                log.warning("can't watch the content root, so running downloads are not shared", reason=str(error))
                gevent.sleep(_WATCH_RETRY_INTERVAL_S)
            return

        self.schedule.is_root_watched = True
        self.store.watch_problem = None
        try:
            self._catch_up(files)
            while True:
                next_poll_s = self.downloads.identify_new()
                for event in watch.read(timeout_s=next_poll_s):
                    self._handle_event(files, event)
        finally:
            self.schedule.is_root_watched = False
            self.downloads.forget_all()
            self.schedule.request_listing()
            watch.close()

    def _catch_up(self, files: BlobFiles) -> None:
        """Find the changes that we have missed: those from before the watch began, or whose events were lost."""
        self.downloads.scan(_ingest_directory(files), containerd_started_at=self.api.started_at())

        # A node is new if a listing has found no blob. containerd creates the directory only with the first blob, so we
        # could not watch it in time for that blob's event. The next listing may be too early for the blob's record or
        # labels, and other nodes that pull the same image may be waiting for it.
        is_new_node = self.store.listed.is_set() and not self.store.contents
        if is_new_node:
            for digest, _size in islice(files.scan(), _MAX_FIRST_BLOBS):
                self.new_blobs.start_lookup(digest, MANIFEST_PAUSES_S)

        self.schedule.request_two_listings()

    def _handle_event(self, files: BlobFiles, event: FileEvent) -> None:
        path = event.path
        if path is None:  # events may have been lost
            self._catch_up(files)
            return

        if path.parent == _ingest_directory(files):
            if event.is_gone:
                self.downloads.remove(path)
            else:
                self.downloads.add(path)
            return

        digest = Digest.parse_or_none(f"{path.parent.name}:{path.name}")
        if digest is None:  # for example a new directory
            return
        if event.is_gone:
            self.new_blobs.on_file_deleted(digest)
        else:
            self._handle_blob_file(digest)

    def _handle_blob_file(self, digest: Digest) -> None:
        """Decide whether a new or changed file is the result of our namespace's download."""
        # We ask `root` for the files, because the store may have given them up since this watch began.
        files = self.root.files
        size = None if files is None else files.size(digest)
        if size is not None and digest in self.downloads and not is_wrongly_empty(digest, size):
            self.new_blobs.on_download_finished(digest, size)
        else:
            self.new_blobs.on_unknown_file(digest)


def _directories_to_watch(files: BlobFiles) -> list[Path]:
    """Return the directories for a `DirectoryWatch`, parents first."""
    directories = [files.root, _ingest_directory(files), files.root / "blobs"]
    directories += [files.directory(algorithm) for algorithm in ALGORITHMS]

    # containerd 2 creates the root with its first download. If we only polled for it, we could miss a whole pull.
    if not files.root.is_dir():
        directories.insert(0, files.root.parent)
    return directories


def _ingest_directory(files: BlobFiles) -> Path:
    return files.root / "ingest"
