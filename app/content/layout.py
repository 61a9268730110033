"""A content store for an OCI image layout: a directory with the image names in `index.json`, and the files in `blobs/`.

It needs no daemon, and is meant for laptops, CI, seed nodes and tests.

Other programs may change the directory at any time. We don't follow single changes, but list the whole directory again
after each, which takes about 4 µs for each blob. We may catch `index.json` while it is being written, so if it is
invalid, the previous names stay.
"""

import json
import time
from pathlib import Path

import gevent
import structlog

from app.background import BackgroundTask, in_turns
from app.content.blob import BlobFiles, is_wrongly_empty
from app.content.store import ContentStore
from app.content.values import ContentInfo, Descriptor, Image, StoreUnavailable, StoreWatcher
from app.content.walk import MalformedManifest, parse_descriptor
from app.content.watch import DirectoryWatch
from app.oci.key import ALGORITHMS, Digest, InvalidName, parse_image_name
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: The annotation that gives an entry of `index.json` its image name.
REF_NAME = "org.opencontainers.image.ref.name"
#: This is enough for about 50,000 images.
_MAX_INDEX_BYTES = 16 << 20
#: We list at this interval even without an event, in case inotify has missed a change.
_LISTING_INTERVAL_S = 60.0
#: The interval if the directory can't be watched.
_UNWATCHED_LISTING_INTERVAL_S = 2.0
#: After a listing we pause this many times as long as it took, so that constant changes can't take all our CPU time.
_PAUSE_FACTOR = 10
_MIN_PAUSE_S = 0.01


class LayoutStore(ContentStore):
    """Serves the OCI image layout in the directory `path`."""

    def __init__(self, path: Path, *, metrics: Metrics) -> None:
        self._files = BlobFiles(path)
        super().__init__(self._files, metrics)
        self._path = path
        self._task = BackgroundTask("layout", self._follow_directory, retry_s=_UNWATCHED_LISTING_INTERVAL_S)
        self._logged_watch_error = ""

        # What the last valid `index.json` said: its images by name, and its invalid names with the reasons.
        self._images: dict[str, Image] = {}
        self._invalid_names: dict[str, str] = {}

    def start(self, watcher: StoreWatcher) -> None:
        self._require_layout()
        self.listed.clear()
        super().start(watcher)
        self._task.start()

    def stop(self) -> None:
        self._task.stop()
        super().stop()

    def _require_layout(self) -> None:
        """Raise `StoreUnavailable` unless the path is that of an image layout."""
        if not self._path.is_dir():
            raise StoreUnavailable(f"{self._path} is not a directory: give --layout-path that of an OCI image layout")
        if not (self._path / "oci-layout").is_file():
            raise StoreUnavailable(
                f"{self._path} is not an OCI image layout: it has no file oci-layout "
                "(make one with: skopeo copy docker://IMAGE oci:DIRECTORY:REGISTRY/REPOSITORY:TAG)"
            )

    def _follow_directory(self) -> float:
        """List now and after each change, as long as we can watch. Then return the seconds until the next call."""
        blob_directories = [self._files.directory(algorithm) for algorithm in ALGORITHMS]
        try:
            watch = DirectoryWatch([self._path, self._path / "blobs", *blob_directories])
        except StoreUnavailable as error:
            if str(error) != self._logged_watch_error:
                log.warning("can't watch the layout, reading it every two seconds instead", reason=str(error))
            self._logged_watch_error = str(error)
            self._list_all()
            return _UNWATCHED_LISTING_INTERVAL_S

        self._logged_watch_error = ""
        try:
            while True:
                began_at = time.monotonic()
                self._list_all()
                duration_s = time.monotonic() - began_at
                gevent.sleep(max(_MIN_PAUSE_S, _PAUSE_FACTOR * duration_s))
                watch.read(timeout_s=_LISTING_INTERVAL_S)  # any event leads to a listing, so we ignore the details
        except StoreUnavailable:  # the watch has ended, usually because the directory is gone
            return 0.0
        finally:
            watch.close()

    def _list_all(self) -> None:
        """Make the inventory match the directory, as far as it can be read, and update `problem`."""
        problem = None
        try:
            self._require_layout()
            self._update_names()
        except StoreUnavailable as error:
            problem = str(error)
        except MalformedManifest as error:
            problem = f"{error}: write it again in {self._path}; until then the previous names stay valid"

        # Even if we could not read the names, we list the blobs, so that deleted ones are no longer advertised.
        try:
            contents = self._list_blobs()
        except StoreUnavailable as error:
            problem = str(error)
        else:
            # This store gets no events that the listing could undo, so it may begin as late as this. A blob that was
            # dropped as lost during the scan may come back, until it is requested or listed again.
            self.inventory.begin_listing()
            self.end_listing(contents, self._images.values(), self._invalid_names)

        self._record_result(problem)

    def _record_result(self, problem: str | None) -> None:
        if problem is not None and problem != self.problem:
            log.warning("can't read the layout", path=str(self._path), problem=problem)
        self.problem = problem

        if problem is None:
            self._metrics.store_listings.labels("ok").inc()
            self.listed.set()
        else:
            self._metrics.store_listings.labels("failed").inc()

    def _list_blobs(self) -> dict[Digest, ContentInfo]:
        files = in_turns(self._files.scan())  # lets other greenlets run now and then
        return {digest: ContentInfo(size) for digest, size in files if not is_wrongly_empty(digest, size)}

    def _update_names(self) -> None:
        """Read `index.json`. If that raises `StoreUnavailable` or `MalformedManifest`, the previous names stay."""
        path = self._path / "index.json"
        if not path.is_file():  # opening a pipe would block the process
            raise StoreUnavailable(f"can't read {path}: it is not a regular file")
        try:
            modified_at = path.stat().st_mtime
            with path.open("rb") as file:
                content = file.read(_MAX_INDEX_BYTES + 1)
        except OSError as error:
            raise StoreUnavailable(f"can't read {path}: {error.strerror}") from error
        if len(content) > _MAX_INDEX_BYTES:
            raise StoreUnavailable(f"{path} has more than {_MAX_INDEX_BYTES} bytes")

        images = {}
        invalid_names = {}
        for name, target_or_problem in parse_index(content).items():
            if isinstance(target_or_problem, Descriptor):
                images[name] = self._date_image(name, target_or_problem, index_modified_at=modified_at)
            else:
                invalid_names[name] = target_or_problem
        self._images = images
        self._invalid_names = invalid_names

    def _date_image(self, name: str, target: Descriptor, index_modified_at: float) -> Image:
        """A layout does not record when a name changed, so we use the time of the first index that had this target."""
        previous = self._images.get(name)
        if previous is not None and previous.target == target:
            return previous
        return Image(name, target, updated_at=index_modified_at)


def parse_index(content: bytes) -> dict[str, Descriptor | str]:
    """Return the target of each image name in an `index.json`, or the reason why its entry is invalid.

    If a name occurs twice, the last entry counts. Raises `MalformedManifest` if the content is not an index.
    """
    try:
        document = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise MalformedManifest(f"index.json is not JSON: {error}") from error
    entries = _get_field(document, "manifests")
    if not isinstance(entries, list):
        raise MalformedManifest("index.json has no list of manifests")

    targets: dict[str, Descriptor | str] = {}
    for entry in entries:
        annotations = _get_field(entry, "annotations")
        name = _get_field(annotations, REF_NAME)
        if not isinstance(name, str):  # the spec allows entries without a name
            continue
        try:
            _require_full_name(name)
            targets[name] = parse_descriptor(entry, "index.json")
        except (InvalidName, MalformedManifest) as error:
            targets[name] = str(error)
    return targets


def _get_field(json_value: object, field: str) -> object:
    """Return a field of a JSON object, or None if it is missing, or if the value is no object."""
    return json_value.get(field) if isinstance(json_value, dict) else None


def _require_full_name(name: str) -> None:
    """Raise `InvalidName` unless this is an image name with a registry. Many tools write only a tag here."""
    host, slash, _ = name.partition("/")
    looks_like_registry = "." in host or ":" in host or host == "localhost"
    if not slash or not looks_like_registry:
        raise InvalidName("image name: it has no registry, as in docker.io/library/nginx:1.27", name)
    parse_image_name(name)
