"""The content store for containerd.

It gets metadata by gRPC, and reads the bytes from the *content root*, the directory where containerd stores blobs.

Three greenlets keep the inventory up to date. Each runs a loop:

- `connection` connects to containerd, requests a listing, and processes events until the connection breaks.
- `listing` lists all images and blobs, on request and every few minutes.
- `files` watches the content root. New and deleted blobs appear there at once, with every version of containerd.

Events and file changes can be lost. The listing is complete, and keeps newer changes (see `Inventory.end_listing`).
"""

import shutil
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count, islice
from pathlib import Path

import gevent
import structlog
from gevent.event import Event
from gevent.lock import BoundedSemaphore
from gevent.pool import Group

from app.background import in_turns
from app.content.blob import BlobFiles, is_wrongly_empty
from app.content.containerd.api import ContainerdApi, NotServed, prepare_grpc
from app.content.containerd.downloads import Downloads
from app.content.containerd.remote import RemoteContents
from app.content.store import ContentStore
from app.content.values import (
    ContentInfo,
    Disk,
    Image,
    Ingest,
    NotFound,
    PullSecret,
    Sandbox,
    StoreError,
    StoreUnavailable,
    StoreWatcher,
)
from app.content.watch import DirectoryWatch, NoInotify
from app.oci.key import ALGORITHMS, Digest, Key
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

DEFAULT_ROOT = Path("/var/lib/containerd/io.containerd.content.v1.content")
# If blobs have no file in the content root, the store tries to read up to this many of them through containerd. If one
# can be read, the directory is not containerd's.
_SAMPLES = 10
_GRPC_CONNECT_TIMEOUT_S = 5.0
_RECONNECT_INTERVAL_S = 0.3
_ERROR_DELAY_S = 10.0  # pause after an unexpected error. If it persists, its tracebacks must not fill the log
_CONTENT_LISTING_INTERVAL_S = 180.0
_UNWATCHED_LISTING_INTERVAL_S = 10.0
# Pause between the first two listings after a new connection. The first one can miss changes, since containerd's events
# begin a moment after the subscription. Also, the first blob on a new node can arrive before its directory is watched,
# and before containerd lists it.
_SECOND_LISTING_DELAY_S = 1.5
_LISTING_DELAY_S = 1.0  # delay of a listing when it is not enough to look up single blobs
_WATCH_RETRY_INTERVAL_S = 60.0
# A blob's file is in place before containerd's database has its record: 3 to 11 ms, or up to 40 ms during a pull
# (measured with containerd 1.x and 2.3). So a lookup that fails is repeated after these pauses. A file that stays
# unknown belongs to another namespace.
_LOOKUP_PAUSES_S = (0.001, 0.001, 0.002, 0.004, 0.008, 0.016, 0.03, 0.1, 0.5, 2.0)
# For the same reason, a listing does not remove a download that ended less than this long ago. A busy disk can delay
# the record by seconds.
_RECORD_TIMEOUT_S = 30.0
# The pauses between requests for the labels of a finished download. The short ones are left out, because each request
# takes time from other greenlets while many layers arrive. For manifests, some short pauses remain: a manifest is
# served only when its labels are known, and other nodes that pull the same new image wait for it.
_LABEL_PAUSES_S = _LOOKUP_PAUSES_S[6:]
_MANIFEST_PAUSES_S = _LOOKUP_PAUSES_S[3:]  # with the short pauses
# A download up to this size gets no lookup, which takes more CPU time than hashing it when a peer asks for it. The
# event of its image tells its repository, and the next listing its labels.
_LISTED_LATER_BYTES = 1024 * 1024
_MAX_LOOKUPS = 2_000  # maximum number of unfinished lookups: the layers of 100 images. A listing finds further blobs
#: Maximum number of blobs in a listing that are not part of a known image, such as those of images over their budget.
#: Further ones are not served. After a start no image is known yet, so the second listing adds the rest.
MAX_LOOSE_BLOBS = 20_000


class ContainerdStore(ContentStore):
    """See `ContentStore`. Connects to containerd at `start`, after the process has forked.

    If the content root can't be read, blobs are read through containerd. Then `open` and `Blob.pread` send requests to
    containerd, and an open blob can't be read after its deletion.
    """

    def __init__(self, api: ContainerdApi, content_path: Path | None = None, *, metrics: Metrics) -> None:
        super().__init__(BlobFiles(content_path or DEFAULT_ROOT), metrics)
        self._api = api
        self._content_path = content_path
        self._files: BlobFiles | None = None  # None if blobs are read through containerd
        # A directory that is not containerd's, and a blob of containerd that has no file there.
        self._foreign: tuple[Path, Digest] | None = None
        self._downloads = Downloads(api.namespace)
        self._greenlets = Group()
        self._files_loop: gevent.Greenlet[..., None] | None = None
        self._is_connected = self._is_watched = False
        self._is_new = True  # whether the connection or a watched directory is new since the last listing
        self._listing_at = 0.0
        self._listing_moved = Event()
        self._landed: set[Digest] = set()  # finished downloads that are not in containerd's database yet
        self._unlisted: dict[Digest, float] = {}  # finished downloads that no listing has shown -> when they ended
        self._lookups: dict[Digest, list[float]] = {}  # new file -> pauses before containerd is asked about it again
        self._lookup_turn = BoundedSemaphore()
        self._odd: set[Digest] = set()  # blobs whose file had the wrong size at the last listing

    # -- ContentStore ---------------------------------------------------------

    def start(self, watcher: StoreWatcher) -> None:
        prepare_grpc()
        self.problem = "containerd was not asked yet"
        self.listed.clear()
        super().start(watcher)
        self._greenlets.spawn(self._run, "connection", self._watch_images)
        self._greenlets.spawn(self._run, "listing", self._list_now_and_then)

    def stop(self) -> None:
        self._greenlets.kill()
        self._files = self._files_loop = None
        self._lookups.clear()
        self._api.close()
        super().stop()

    def ingests(self) -> Iterable[Digest]:
        return self._downloads.digests()

    def ingest(self, digest: Digest) -> Ingest | None:
        return self._downloads.find(digest)

    def is_pulled(self, digest: Digest) -> bool:
        return self._downloads.is_pulled(digest)

    def is_unshared(self, digest: Digest) -> bool:
        return self._downloads.is_unshared(digest)

    def look_up(self, key: Key) -> Image:
        return self._api.image(key.image_name)

    def leases(self) -> Mapping[str, float]:
        return self._api.leases()

    def leased(self, lease: str) -> set[Digest]:
        return self._api.leased(lease)

    def sandboxes(self) -> Sequence[Sandbox]:
        try:
            return self._api.sandboxes()
        except NotServed:
            return ()

    def try_pull(self, name: str, timeout_s: float, secret: PullSecret | None) -> str:
        return self._api.try_pull(name, timeout_s, secret)

    def try_resolve(self, name: str, timeout_s: float, secret: PullSecret | None, host_dir: str) -> str:
        return self._api.try_resolve(name, timeout_s, secret, host_dir)

    def locked_manifests(self) -> set[Digest]:
        return self._api.ingests("^(index|manifest)-sha[0-9]{3}:[0-9a-f]+$")

    def adopt(self, digest: Digest, size: int) -> None:
        """Add a blob whose file exists to our namespace, if it has no record there. Raises `StoreUnavailable`."""
        try:
            self._api.content(digest)
        except NotFound:
            self._api.adopt(digest, size)
            self._look_up(digest)  # no file changes, so no event follows

    def disk(self) -> Disk | None:
        """Measure the file system of the content root. Return None if this process can't see it."""
        if self._files is not None:
            with suppress(OSError):
                usage = shutil.disk_usage(self._files.root)
                return Disk(usage.total, usage.free)
        return None

    def save_confirmation(self, tag: Key, manifest: Digest, at: float) -> None:
        def save() -> None:
            for pause_s in _LABEL_PAUSES_S:  # containerd may still be downloading the manifest
                with suppress(StoreError):
                    self._api.save_confirmation(manifest, tag.fingerprint, at)
                    return
                gevent.sleep(pause_s)

        self._greenlets.spawn(save)

    # -- connection -----------------------------------------------------------

    def _run(self, name: str, loop: Callable[[], None]) -> None:
        """Repeat `loop` forever, and log its errors. Runs in its own greenlet."""
        while True:
            try:
                loop()
            except StoreError as error:
                if str(error) != self.problem:
                    log.warning("can't follow the changes in containerd, trying again", problem=str(error))
                self.problem = str(error)
            except Exception:
                log.exception("following containerd failed", loop=name, retry_in_s=_ERROR_DELAY_S)
                self.problem = f"following containerd failed ({name}); the log has the traceback"
                gevent.sleep(_ERROR_DELAY_S)
            gevent.sleep(_RECONNECT_INTERVAL_S)

    def _watch_images(self) -> None:
        """Process the events of one connection. Raises `StoreUnavailable` when it breaks."""
        version = self._api.version(_GRPC_CONNECT_TIMEOUT_S)
        self._find_root()
        with self._api.changed_images() as names:
            log.info("connected to containerd", version=version)
            self._is_connected = self._is_new = True
            self._list_by(0.0)
            try:
                for name in names:
                    self._look_up_image(name)
            finally:
                self._is_connected = False

    def _look_up_image(self, name: str) -> None:
        """Look up an image after an event. Events are processed in order, so that a later deletion is not undone."""
        if not self._is_watched:
            self._list_by(_LISTING_DELAY_S)  # only a listing shows new layers, or deleted blobs
        try:
            image = self._api.image(name)
        except NotFound:
            self.inventory.drop_image(name)
            self.report_changes()
            return
        self.inventory.put_image(image)
        self.report_changes()
        self._look_up_parts(image)

    def _look_up_parts(self, image: Image) -> None:
        """Look up the missing parts of an image. Until its target is in the store, that is its only known part.

        No file event announces content that another namespace already had, or that came before the watch began. Without
        these lookups, such content would wait for the next listing.
        """
        for missing in in_turns(self.inventory.missing_parts(image.name)):
            if self.can_serve(missing.digest, missing.size):
                self._look_up(missing.digest)
            elif missing.digest == image.target.digest:  # containerd has this manifest, but its file is not here
                self._list_by(_LISTING_DELAY_S)  # the listing notices if the content root has moved

    # -- content root ---------------------------------------------------------

    def _find_root(self) -> None:
        """Find containerd's content root: the configured path, or else the one that containerd reports.

        Call this for each connection, because containerd may have been restarted with another root. Call it again if no
        root was readable: it may be mounted later.
        """
        root = self._content_path or self._api.content_root() or DEFAULT_ROOT
        if self._content_path is None and not _may_exist(root):
            root = DEFAULT_ROOT  # containerd's directory may have another path in this container
        if self._files is not None and root == self._files.root:
            return
        if self._foreign is not None and root == self._foreign[0] and BlobFiles(root).size(self._foreign[1]) is None:
            return
        try:
            if not _may_exist(root):
                raise StoreUnavailable(f"there is no directory {root}")
            next(BlobFiles(root).scan(), None)
        except StoreUnavailable as error:
            self._read_from(None, str(error))
        else:
            log.info("content root found", path=str(root))
            self._read_from(BlobFiles(root))

    def _switch_if_foreign(self, files: BlobFiles, lacking: Iterable[Digest]) -> bool:
        """Return whether the files here are not containerd's. If so, read blobs through containerd from now on.

        `lacking` has blobs that may have no file here. If containerd can read a blob that has no file here, its content
        root was moved, and the old directory is still mounted here. If containerd can't read it, the blob was deleted.
        """
        for digest in islice((digest for digest in lacking if files.size(digest) is None), _SAMPLES):
            with suppress(StoreError):
                if self._api.read(digest, 1, 0):
                    self._foreign = files.root, digest
                    # Peers see this text, and the blob may be of an excluded image. So the digest is cut.
                    self._read_from(None, f"containerd has {digest!s:.19}, which has no file below {files.root}")
                    return True
        return False

    def _read_from(self, files: BlobFiles | None, problem: str | None = None) -> None:
        """Read blobs from these files, and watch them. If `files` is None, read blobs through containerd."""
        if problem is not None and problem != self.files_problem:
            log.warning(
                "content is read through containerd, which is slow: mount its content root, and give its path by "
                "--containerd-content-path",
                reason=problem,
            )
        self._files = files
        self.files_problem = problem
        self.watch_problem = None
        self.reader = files or RemoteContents(self._api)
        if self._files_loop is not None:
            self._files_loop.kill()
        loop = None if files is None else self._greenlets.spawn(self._run, "files", partial(self._watch, files))
        self._files_loop = loop

    # -- listing --------------------------------------------------------------

    def _list_by(self, delay_s: float) -> None:
        """Make the next listing after this delay at the latest."""
        self._listing_at = min(self._listing_at, time.monotonic() + delay_s)
        self._listing_moved.set()

    def _list_now_and_then(self) -> None:
        while (wait_s := self._listing_at - time.monotonic()) > 0 or not self._is_connected:
            self._listing_moved.clear()
            self._listing_moved.wait(wait_s if self._is_connected else None)
        is_new, self._is_new = self._is_new, False
        self._listing_at = time.monotonic() + _CONTENT_LISTING_INTERVAL_S
        try:
            self._list()
        except StoreError:
            self._metrics.store_listings.labels("failed").inc()
            self._list_by(_RECONNECT_INTERVAL_S)
            raise
        self._metrics.store_listings.labels("ok").inc()
        if self._is_connected:
            self.problem = None
        self.listed.set()
        period_s = _CONTENT_LISTING_INTERVAL_S if self._is_watched else _UNWATCHED_LISTING_INTERVAL_S
        self._list_by(_SECOND_LISTING_DELAY_S if is_new else period_s)

    def _list(self) -> None:
        if self._files is None:
            self._find_root()
        with suppress(StoreError):  # there is no CRI plugin, or it is still starting
            self.remote_snapshotter = self._api.remote_snapshotter()
        self.inventory.begin_listing()
        recent = time.monotonic() - _RECORD_TIMEOUT_S
        # List images first, so that blobs of listed images are only missing if they were deleted.
        images = self._api.images()
        targets = {image.target.digest for image in images}
        loose = count()
        contents = self._api.contents(
            lambda digest: (
                digest in targets or self.inventory.media_type(digest) is not None or next(loose) < MAX_LOOSE_BLOBS
            )
        )
        present = self._check_files(contents)
        lacking = (digest for digest in contents.keys() - present.keys() if contents[digest].size)
        if self._files is not None and self._switch_if_foreign(self._files, lacking):
            present = self._check_files(contents)
        self._unlisted = {digest: at for digest, at in self._unlisted.items() if at > recent and digest not in contents}
        awaited = {digest: self.contents[digest] for digest in self._unlisted if digest in self.contents}
        self.end_listing(present | awaited, images)
        self._confirm(self._landed & present.keys())
        if not contents and not self.listed.is_set():
            self._check_namespace()
        log.debug(
            "listed containerd's images and content", images=len(images), contents=len(contents), present=len(present)
        )

    def _check_files(self, contents: dict[Digest, ContentInfo]) -> dict[Digest, ContentInfo]:
        """Return the blobs that are readable and have the right size. Switches greenlets."""
        files = self._files
        present = {}
        odd = set()
        for digest, content in in_turns(contents.items()):
            # Without access to the files, each check is a request to containerd. So don't check known blobs again.
            if (files is None and digest in self.contents) or (
                not is_wrongly_empty(digest, content.size) and self.reader.holds(digest, content.size)
            ):
                present[digest] = content
            elif files is not None and (file_size := files.size(digest)) is not None:
                odd.add(digest)
                if digest not in self._odd:
                    log.warning(
                        "content not served, its file has the wrong size: delete it from containerd"
                        " and pull its image again",
                        digest=str(digest),
                        place=files.place(digest),
                        size=content.size,
                        file_size=file_size,
                    )
        self._odd = odd
        return present

    def _check_namespace(self) -> None:
        namespaces = self._api.namespaces()
        if namespaces and self._api.namespace not in namespaces:
            log.warning(
                "containerd has no such namespace yet: is --containerd-namespace right?",
                namespace=self._api.namespace,
                there_are=namespaces,
            )

    # -- files ----------------------------------------------------------------

    def _watch(self, files: BlobFiles) -> None:
        """Process the changes in the content root. Raises `StoreUnavailable` if it disappears in the meantime."""
        ingests = files.root / "ingest"
        blobs = files.root / "blobs"
        # containerd 2 creates the root with its first download. Waiting for the next try could miss a whole pull.
        above = [] if files.root.is_dir() else [files.root.parent]
        try:
            watch = DirectoryWatch([*above, files.root, ingests, blobs, *map(files.directory, ALGORITHMS)])
        except StoreUnavailable as error:
            # A root that does not exist yet may be readable later, although its parent is not.
            if files.root.is_dir() or isinstance(error, NoInotify):
                self.watch_problem = str(error)
                log.warning("can't watch the content root, so running downloads are not shared", reason=str(error))
                gevent.sleep(_WATCH_RETRY_INTERVAL_S)
            return
        self._is_watched = True
        self.watch_problem = None
        try:
            self._look_again(files)  # find the changes from before the watch began
            while True:
                for event in watch.read(self._downloads.read()):
                    if event.path is None:
                        self._look_again(files)
                    elif event.path.parent == ingests:
                        (self._downloads.remove if event.is_gone else self._downloads.add)(event.path)
                    elif (digest := Digest.parse_or_none(f"{event.path.parent.name}:{event.path.name}")) is not None:
                        (self._on_deleted if event.is_gone else self._on_completed)(digest)
        finally:
            self._is_watched = False
            self._downloads.forget()
            self._list_by(_LISTING_DELAY_S)
            watch.close()

    def _look_again(self, files: BlobFiles) -> None:
        self._downloads.scan(files.root / "ingest", self._api.started_at())
        if self.listed.is_set() and not self.contents:
            # On a new node, the next listing can miss the first blobs or their labels. So look them up one by one, too.
            for digest, _ in islice(files.scan(), _SAMPLES):
                self._look_up(digest, _MANIFEST_PAUSES_S)
        self._is_new = True
        self._list_by(0.0)

    def _on_deleted(self, digest: Digest) -> None:
        self._landed.discard(digest)
        self._lookups.pop(digest, None)
        self.inventory.drop_blob(digest)
        self.report_changes()

    def _on_completed(self, digest: Digest) -> None:
        """Add a new blob at once if our namespace was downloading it, without waiting for containerd's record."""
        size = None if self._files is None else self._files.size(digest)
        self._landed.discard(digest)
        if size is None or digest not in self._downloads or is_wrongly_empty(digest, size):
            self._look_up(digest)
            return
        self.inventory.put_blob(digest, ContentInfo(size))  # if containerd refuses it, a later listing removes it
        self._unlisted[digest] = time.monotonic()
        self.report_changes()
        if (is_manifest := self.has_manifest(digest)) or size > _LISTED_LATER_BYTES:
            self._landed.add(digest)
            self._look_up(digest, _MANIFEST_PAUSES_S if is_manifest else _LABEL_PAUSES_S)

    # -- lookups --------------------------------------------------------------

    def _look_up(self, digest: Digest, pauses_s: Iterable[float] = _LOOKUP_PAUSES_S) -> None:
        """Ask containerd about a new file, in the background."""
        if len(self._lookups) >= _MAX_LOOKUPS:
            self._list_by(_LISTING_DELAY_S)
        elif digest not in self._lookups:
            self._lookups[digest] = list(pauses_s)
            self._greenlets.spawn(self._ask_until_known, digest, self._lookups[digest])

    def _ask_until_known(self, digest: Digest, pauses_s: list[float]) -> None:
        """Ask containerd about a new file after each pause, until it returns the labels. Runs in its own greenlet."""
        try:
            while pauses_s:
                gevent.sleep(pauses_s.pop(0))
                with self._lookup_turn:  # one lookup at a time, to leave containerd time for other requests
                    if self._lookups.get(digest) is not pauses_s:
                        return
                    try:
                        content = self._api.content(digest)
                    except StoreError:
                        if not pauses_s:  # the record may only be late
                            self._list_by(_RECORD_TIMEOUT_S)
                        continue
                if self._lookups.get(digest) is not pauses_s:
                    return
                self._add_found(digest, content)
                if content.sources:
                    return
                # An imported blob never gets labels, so ask only three more times (for a manifest: after every pause).
                if not self.has_manifest(digest):
                    del pauses_s[:-3]
        except Exception:
            log.exception("lookup of a new blob failed", digest=str(digest))
        finally:
            if self._lookups.get(digest) is pauses_s:
                del self._lookups[digest]

    def _add_found(self, digest: Digest, content: ContentInfo) -> None:
        if not self.can_serve(digest, content.size):
            self.drop_lost_blob(digest, f"its file is damaged or does not have {content.size} bytes")
            return
        is_new = digest not in self.contents
        self.inventory.put_blob(digest, content)
        self._confirm(self._landed & {digest})
        self.report_changes()
        if is_new and (images := self.inventory.named(digest)):
            self._look_up_parts(images[0])  # all images with this target have the same parts

    def _confirm(self, landed: set[Digest]) -> None:
        """Record that containerd has verified these downloads. Pass only those that this process saw finish."""
        # Read the state only now, because containerd changes a file's mode and times before it records the blob.
        self._landed -= landed
        for digest in landed:
            if state := self.reader.state(digest):
                self.mark_verified(digest, state)


def _may_exist(root: Path) -> bool:
    """Return whether a content root exists, or may be created later: containerd 2 creates it with the first blob."""
    return root.is_dir() or (root.parent.is_dir() and not root.exists())
