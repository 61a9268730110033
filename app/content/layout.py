"""A content store for an OCI image layout directory.

It needs no daemon, and is meant for laptops, CI, seed nodes and tests.

Other programs may change the directory at any time. After each change the whole directory is read again, which takes
about 4 µs for each blob. While `index.json` is being written, the previous names stay valid.
"""

import json
import time
from pathlib import Path

import gevent
import structlog

from app.background import BackgroundTask, in_turns
from app.content.blob import BlobFiles, is_hollow
from app.content.store import ContentStore
from app.content.values import ContentInfo, Descriptor, Image, StoreUnavailable, StoreWatcher
from app.content.walk import MalformedManifest, parse_descriptor
from app.content.watch import DirectoryWatch
from app.oci.key import ALGORITHMS, Digest, InvalidName, parse_image_name
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

REF_NAME = "org.opencontainers.image.ref.name"
_MAX_INDEX_BYTES = 16 << 20  # about 50,000 images
_SCAN_INTERVAL_S = 60.0  # seconds between checks, in case inotify missed a change
_UNWATCHED_SCAN_INTERVAL_S = 2.0
# The pause after a check is at least this many times as long as the check, however often the directory changes.
_SCAN_PAUSE_FACTOR = 10
_MIN_SCAN_INTERVAL_S = 0.01


def parse_index(content: bytes) -> dict[str, Descriptor | str]:
    """Return the target of each image name in an `index.json`, or the reason why its entry is invalid.

    The annotation `ref.name` has the name. It must be a full image name, whose host has a dot or a port, or is
    `localhost`. If a name occurs twice, the last entry counts. Raises `MalformedManifest` if the content is not an
    index.
    """
    try:
        document = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise MalformedManifest(f"index.json is not JSON: {error}") from error
    entries = document.get("manifests") if isinstance(document, dict) else None
    if not isinstance(entries, list):
        raise MalformedManifest("index.json has no list of manifests")
    names: dict[str, Descriptor | str] = {}
    for entry in entries:
        annotations = entry.get("annotations") if isinstance(entry, dict) else None
        ref_name = annotations.get(REF_NAME) if isinstance(annotations, dict) else None
        if not isinstance(ref_name, str):
            continue
        try:
            _check_name(ref_name)
            names[ref_name] = parse_descriptor(entry, "index.json")
        except (InvalidName, MalformedManifest) as error:
            names[ref_name] = str(error)
    return names


def _check_name(ref_name: str) -> None:
    host, slash, _ = ref_name.partition("/")
    if not (slash and ("." in host or ":" in host or host == "localhost")):
        raise InvalidName("image name: it has no registry, as in docker.io/library/nginx:1.27", ref_name)
    parse_image_name(ref_name)


class LayoutStore(ContentStore):
    """Serves an OCI image layout."""

    def __init__(self, path: Path, *, metrics: Metrics) -> None:
        self._files = BlobFiles(path)
        super().__init__(self._files, metrics)
        self._path = path
        self._task = BackgroundTask("layout", self._rescan, retry_s=_UNWATCHED_SCAN_INTERVAL_S)
        self._watch_problem = ""
        self._images: dict[str, Image] = {}
        self._refused: dict[str, str] = {}  # invalid names -> the reasons

    def start(self, watcher: StoreWatcher) -> None:
        self._check_directory()
        self.listed.clear()
        super().start(watcher)
        self._task.start()

    def stop(self) -> None:
        self._task.stop()
        super().stop()

    def _check_directory(self) -> None:
        if not self._path.is_dir():
            raise StoreUnavailable(f"{self._path} is not a directory: give --layout-path that of an OCI image layout")
        if not (self._path / "oci-layout").is_file():
            raise StoreUnavailable(
                f"{self._path} is not an OCI image layout: it has no file oci-layout "
                "(make one with: skopeo copy docker://IMAGE oci:DIRECTORY:REGISTRY/REPOSITORY:TAG)"
            )

    def _rescan(self) -> float:
        """Read the directory now and after each change. If it can't be watched, return the seconds to the next call."""
        try:
            watch = DirectoryWatch([self._path, self._path / "blobs", *map(self._files.directory, ALGORITHMS)])
        except StoreUnavailable as error:
            if str(error) != self._watch_problem:
                log.warning("can't watch the layout, reading it every two seconds instead", reason=str(error))
            self._watch_problem = str(error)
            self._read()
            return _UNWATCHED_SCAN_INTERVAL_S
        self._watch_problem = ""
        try:
            while True:
                began = time.monotonic()
                self._read()
                gevent.sleep(max(_MIN_SCAN_INTERVAL_S, _SCAN_PAUSE_FACTOR * (time.monotonic() - began)))
                watch.read(_SCAN_INTERVAL_S)
        except StoreUnavailable:  # the directory is gone
            return 0.0
        finally:
            watch.close()

    def _read(self) -> None:
        problem = None
        try:
            self._check_directory()
            self._read_names()
        except StoreUnavailable as error:
            problem = str(error)
        except MalformedManifest as error:
            problem = f"{error}: write it again in {self._path}; until then the previous names stay valid"
        contents: dict[Digest, ContentInfo] = {}
        try:
            for digest, size in in_turns(self._files.scan()):
                if not is_hollow(digest, size):
                    contents[digest] = ContentInfo(size)
        except StoreUnavailable as error:
            problem = str(error)
        else:
            self.inventory.begin_listing()
            self.end_listing(contents, self._images.values(), self._refused)
        if problem is not None and problem != self.problem:
            log.warning("can't read the layout", path=str(self._path), problem=problem)
        self.problem = problem
        self._metrics.store_listings.labels("failed" if problem else "ok").inc()
        if problem is None:
            self.listed.set()

    def _read_names(self) -> None:
        """Read the names in `index.json`. After an error the earlier names stay. Raises `StoreUnavailable`."""
        path = self._path / "index.json"
        if not path.is_file():  # opening a pipe would block the process
            raise StoreUnavailable(f"can't read {path}: it is not a regular file")
        try:
            changed_at = path.stat().st_mtime
            with path.open("rb") as file:
                content = file.read(_MAX_INDEX_BYTES + 1)
        except OSError as error:
            raise StoreUnavailable(f"can't read {path}: {error.strerror}") from error
        if len(content) > _MAX_INDEX_BYTES:
            raise StoreUnavailable(f"{path} has more than {_MAX_INDEX_BYTES} bytes")
        names = parse_index(content)
        before = self._images
        self._images = {}
        self._refused = {}
        for name, target in names.items():
            if isinstance(target, str):
                self._refused[name] = target
            elif name in before and before[name].target == target:
                # A layout does not record when a name changed. The time when the index first showed it is used instead.
                self._images[name] = before[name]
            else:
                self._images[name] = Image(name, target, changed_at)
