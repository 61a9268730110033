"""Finds containerd's *content root*, the directory with the files of its blobs, and decides whether we can use it.

We prefer the files, since we can send them without copying. But we usually run in a container, where the directory may
have another path, or not be mounted at all. It can also be *stale*: the operator has moved containerd's data to another
disk, and we still see the old directory, which looks fine but gets no new blobs. If we can't use the directory, the
store reads blobs through containerd's API, which is slow.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

import structlog

from app.content.blob import BlobFiles
from app.content.containerd.api import ContainerdApi
from app.content.values import ContentInfo, StoreError, StoreUnavailable
from app.oci.key import Digest

log = structlog.get_logger()

DEFAULT_ROOT = Path("/var/lib/containerd/io.containerd.content.v1.content")
#: To find out whether a directory is stale, we ask containerd for at most this many blobs that have no file there.
_MAX_SAMPLES = 10


@dataclass(frozen=True, slots=True)
class _StaleRoot:
    """A directory that is not containerd's, and the proof: a blob that containerd could read without a file there."""

    path: Path
    absent_blob: Digest


class ContentRoot:
    """The present choice between containerd's files and its API.

    `on_choice` is called whenever we choose, even if we choose the API once again.
    """

    def __init__(self, api: ContainerdApi, configured_path: Path | None, on_choice: Callable[[], None]) -> None:
        self._api = api
        self._configured_path = configured_path
        self._on_choice = on_choice
        self._stale: _StaleRoot | None = None
        #: The files to read. None if we can't use them, or have not looked yet.
        self.files: BlobFiles | None = None
        #: Why we can't use the files, for the operator.
        self.problem: str | None = None

    def discover(self) -> None:
        """Look for the content root, and use it if it is readable. Raises `StoreError` if containerd can't be asked."""
        path = self._find_path()
        is_in_use = self.files is not None and self.files.root == path
        if is_in_use or self._is_known_to_be_stale(path):
            return

        try:
            files = _open_root(path)
        except StoreUnavailable as error:
            self._give_up_files(str(error))
            return

        log.info("content root found", path=str(path))
        self.files = files
        self.problem = None
        self._on_choice()

    def with_time_of_file(self, digest: Digest, content: ContentInfo) -> ContentInfo:
        """Return the blob's record with the time of its file as `committed_at`, unless a pull has labelled it.

        That time decides which image names count for the blob (`Inventory.repositories`). A new download has no record
        yet, and that of an adopted layer is younger than its image.
        """
        if content.sources or self.files is None:
            return content

        times = [at for at in (content.committed_at, self.files.written_at(digest)) if at is not None]
        return replace(content, committed_at=min(times, default=None))

    def give_up_if_stale(self, unusable_blobs: Iterable[Digest]) -> bool:
        """Stop using the files if they are not containerd's, and return whether we did.

        `unusable_blobs` are blobs that containerd lists, but whose files are missing or have the wrong size.
        """
        files = self.files
        if files is None:
            return False

        # A missing file proves nothing, since the blob may just have been deleted. But if containerd can still read
        # that blob, it has its files elsewhere.
        absent_blobs = (digest for digest in unusable_blobs if files.size(digest) is None)
        for digest in islice(absent_blobs, _MAX_SAMPLES):
            if self._can_containerd_read(digest):
                self._stale = _StaleRoot(files.root, digest)
                # Peers see this text, and the blob may belong to an image that we must not share. So we cut the digest.
                self._give_up_files(f"containerd has {digest!s:.19}, which has no file below {files.root}")
                return True
        return False

    def _find_path(self) -> Path:
        if self._configured_path is not None:
            return self._configured_path

        # containerd reports the path on the host. Our container may have that directory at the default path instead.
        reported_path = self._api.content_root()
        if reported_path is not None and _may_exist(reported_path):
            return reported_path
        return DEFAULT_ROOT

    def _is_known_to_be_stale(self, path: Path) -> bool:
        if self._stale is None or self._stale.path != path:
            return False
        # If the absent blob has a file by now, the right directory has been mounted here.
        return BlobFiles(path).size(self._stale.absent_blob) is None

    def _can_containerd_read(self, digest: Digest) -> bool:
        try:
            return bool(self._api.read(digest, count=1, offset=0))
        except StoreError:
            return False

    def _give_up_files(self, problem: str) -> None:
        if problem != self.problem:  # each listing looks again
            log.warning(
                "content is read through containerd, which is slow: mount its content root, and give its path by "
                "--containerd-content-path",
                reason=problem,
            )
        self.files = None
        self.problem = problem
        self._on_choice()


def _open_root(path: Path) -> BlobFiles:
    """Return the files below a content root. Raises `StoreUnavailable` if it can't exist, or we may not list it.

    If we may not even enter a directory above it, `Path.is_dir` can raise `PermissionError`, which is not converted.
    """
    if not _may_exist(path):
        raise StoreUnavailable(f"there is no directory {path}")
    files = BlobFiles(path)
    next(files.scan(), None)  # only to see whether it raises
    return files


def _may_exist(path: Path) -> bool:
    """Return whether a content root exists, or may be created later: containerd 2 creates it with the first blob."""
    return path.is_dir() or (path.parent.is_dir() and not path.exists())
