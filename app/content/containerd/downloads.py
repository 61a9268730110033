"""containerd's downloads in progress, as its content store keeps them on disk (`content/local` of containerd).

Each download has a directory `ingest/<SHA-256 of its key>` with three files. `data` is the growing content. `ref` has
the key, `<namespace>/<number>/<kind>-<digest>`. `total` has the final size in decimal, if it is known.

containerd continues a download that it finds after its start. If the machine lost power, such a file can have holes,
which containerd notices only at the end. So these downloads are not shared, like those of other namespaces.
"""

import re
import time
from contextlib import suppress
from heapq import nlargest
from pathlib import Path

from app.content.values import Ingest
from app.limited_dict import LimitedDict, least_needed
from app.oci.key import Digest

#: From version 2.1 on, containerd begins all layers of a pull at once.
MAX_INGESTS = 4_000
#: If there are more, old downloads with fewer bytes than this are forgotten first.
_MIN_PROGRESS_BYTES = 1 << 20
_MAX_REF_BYTES = 4_096
# A download's directory exists a moment before its `ref`: usually 1 ms, but 47 ms were measured on a busy machine.
# After these tries, it is only looked for when something else changes, or a download is searched.
_REF_POLL_INTERVAL_S = 0.002
_REF_TRIES = 50
# A `ref` ends with a text like `layer-sha256:<hex>` during a pull, and `tar-blobs/sha256/<hex>` during an import.
# An image's annotations can put any text before that, so the search must take linear time.
_DIGEST_AT_END = re.compile(r"(sha[0-9]{3})[:/]([0-9a-f]{64,128})\Z")
_PULL = re.compile(r"[^/]+/[0-9]+/(index|manifest|config|layer)-[a-z0-9]+:[0-9a-f]+")


class Downloads:
    """The running downloads of one namespace. They show its new content shortly before containerd's database does."""

    def __init__(self, namespace: str) -> None:
        self._prefix = f"{namespace}/"
        self._digests: dict[Path, Digest] = {}
        #: The directories of each digest, with their kinds if they belong to pulls.
        self._kinds: dict[Digest, dict[Path, str | None]] = {}
        self._others: LimitedDict[Path, Digest] = LimitedDict(MAX_INGESTS)  # the downloads that are not shared
        self._inherited: set[Path] = set()  # the downloads that an earlier containerd process has begun
        #: New directories -> how many more times to look for their `ref`.
        self._unread: LimitedDict[Path, int] = LimitedDict(MAX_INGESTS)

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._kinds

    def scan(self, ingests: Path, started_at: float) -> None:
        """Forget all downloads, and add those that are running now. containerd has started at this wall-clock time."""
        self.forget()
        with suppress(OSError):  # there is no such directory until the first download
            newest = nlargest(MAX_INGESTS, ((_began_at(each), each) for each in ingests.iterdir()))
            for began_at, directory in reversed(newest):
                self.add(directory)
                if not started_at <= began_at <= time.time():  # if it is in the future, the clock has started anew
                    self._inherited.add(directory)

    def add(self, directory: Path) -> None:
        """Add a download. The next `read` finds its digest."""
        if directory not in self._digests:
            self._unread.setdefault(directory, _REF_TRIES)

    def read(self) -> float | None:
        """Find the digests of new downloads. Returns the seconds until the next call, or None if none is needed."""
        for directory, tries in list(self._unread.items()):
            if not (ref := _read_small(directory / "ref")):
                self._unread[directory] = max(tries - 1, 0)
                continue
            del self._unread[directory]
            if (digest := _digest_at_end(ref)) is None:
                continue
            if not ref.startswith(self._prefix) or directory in self._inherited:
                self._others[directory] = digest
                continue
            if len(self._digests) >= MAX_INGESTS:
                self.remove(least_needed(self._digests, self._has_progress))
            self._digests[directory] = digest
            self._kinds.setdefault(digest, {})[directory] = pull[1] if (pull := _PULL.fullmatch(ref)) else None
        return _REF_POLL_INTERVAL_S if any(self._unread.values()) else None

    def remove(self, directory: Path) -> None:
        """Remove a download that was cancelled or committed. Committed content is in its final place by then."""
        if (digest := self._digests.pop(directory, None)) is not None:
            del self._kinds[digest][directory]
            if not self._kinds[digest]:
                del self._kinds[digest]
        self._others.pop(directory, None)
        self._unread.pop(directory, None)
        self._inherited.discard(directory)

    def forget(self) -> None:
        self._digests.clear()
        self._others.clear()
        self._unread.clear()
        self._kinds.clear()
        self._inherited.clear()

    def is_pulled(self, digest: Digest) -> bool:
        return any(self._kinds.get(digest, {}).values())

    def is_unshared(self, digest: Digest) -> bool:
        return digest in self._others.values() and digest not in self

    def digests(self) -> list[Digest]:
        return list(self._kinds)

    def find(self, digest: Digest) -> Ingest | None:
        """Return the download of this digest. Of several, return that of a layer, or else the one with most bytes.

        containerd has one download for each `ref`. With another kind, a tenant's image gets a second, with any bytes.
        """
        self.read()
        directories = self._kinds.get(digest, {})
        layers = [directory for directory, kind in directories.items() if kind == "layer"]
        found = [_read_ingest(directory, digest) for directory in layers or directories]
        return max((ingest for ingest in found if ingest), key=lambda ingest: ingest.offset, default=None)

    def _has_progress(self, digest: Digest) -> bool:
        ingest = _read_ingest(next(iter(self._kinds[digest])), digest)
        return ingest is not None and ingest.offset >= _MIN_PROGRESS_BYTES


def _began_at(directory: Path) -> float:
    try:
        return (directory / "ref").stat().st_mtime  # it is written once
    except OSError:  # a new download has no `ref` yet
        return time.time()


def _read_ingest(directory: Path, digest: Digest) -> Ingest | None:
    path = directory / "data"
    try:
        offset = path.stat().st_size
    except OSError:
        return None  # committed or aborted just now
    total = _read_small(directory / "total")
    return Ingest(digest, str(path), offset, int(total) if total is not None and total.isdecimal() else None)


def _digest_at_end(ref: str) -> Digest | None:
    found = _DIGEST_AT_END.search(ref)
    return None if found is None else Digest.parse_or_none(":".join(found.groups()))


def _read_small(path: Path) -> str | None:
    """Return the text of a small file, or None if it can't be read."""
    try:
        with path.open("rb") as file:
            return file.read(_MAX_REF_BYTES).decode(errors="replace")  # the limit may cut a character
    except OSError:
        return None
