"""Knows which blobs containerd is downloading, from the files that it writes (`content/local` of containerd).

Other nodes can copy a layer while this node still downloads it, so we must find the growing file by its digest.
containerd calls a download an *ingest*, and gives each a directory `ingest/<SHA-256 of its ref>` with three files:

- `ref` has the download's name, such as `k8s.io/7/layer-sha256:<hex>`: a namespace, a number, a kind and the digest.
- `data` is the growing content.
- `total` has the final size in decimal, if it is known.

inotify shows us a new directory before its `ref` is written. So we note the directory first, and identify it later.

We don't share the downloads of other namespaces. Nor do we share one that containerd has *inherited* from before its
start, and continues: if the machine lost power, the file can have holes, which containerd notices only at the end. Only
`scan` looks for those. That is enough, since a loss of power restarts us too.
"""

import re
import time
from contextlib import suppress
from heapq import nlargest
from pathlib import Path

from app.content.values import Ingest
from app.limited_dict import LimitedDict, key_to_evict
from app.oci.key import Digest

#: Maximum number of downloads in each table. From version 2.1 on, containerd begins all layers of a pull at once.
MAX_INGESTS = 4_000
#: If the table is full, old downloads with fewer bytes than this are forgotten first.
_MIN_PROGRESS_BYTES = 1 << 20
#: We read no more of `ref` and `total`.
_MAX_TEXT_BYTES = 4_096
#: A directory usually exists 1 ms before its `ref`, but 47 ms were measured on a busy machine. After these polls, we
#: only look for the `ref` when something else changes, or when somebody searches for a download.
_REF_POLL_INTERVAL_S = 0.002
_MAX_REF_POLLS = 50
#: A `ref` ends with a text like `layer-sha256:<hex>` during a pull, and `tar-blobs/sha256/<hex>` during an import.
#: An image's annotations can put any text before that, so the search must take linear time.
_DIGEST_AT_END = re.compile(r"(sha[0-9]{3})[:/]([0-9a-f]{64,128})\Z")
#: The usual `ref` of a pull. The group is its kind.
_PULL_REF = re.compile(r"[^/]+/[0-9]+/(index|manifest|config|layer)-[a-z0-9]+:[0-9a-f]+")


class Downloads:
    """The running downloads of one namespace. Each is known by its directory, and a digest can have several."""

    def __init__(self, namespace: str) -> None:
        self._ref_prefix = f"{namespace}/"
        #: The directories whose `ref` we have not read yet, each with the number of polls that it has left.
        self._unidentified: LimitedDict[Path, int] = LimitedDict(MAX_INGESTS)
        self._inherited: set[Path] = set()

        self._shared: dict[Path, Digest] = {}
        #: The shared downloads again, by digest. Each directory has its kind, or None if it does not belong to a pull.
        self._kinds_by_digest: dict[Digest, dict[Path, str | None]] = {}
        self._unshared: LimitedDict[Path, Digest] = LimitedDict(MAX_INGESTS)

    # -- questions ------------------------------------------------------------

    def __contains__(self, digest: Digest) -> bool:
        """Return whether this digest has a shared download."""
        return digest in self._kinds_by_digest

    def digests(self) -> list[Digest]:
        """Return the digests of the shared downloads."""
        return list(self._kinds_by_digest)

    def is_being_pulled(self, digest: Digest) -> bool:
        """Return whether a shared download of this digest belongs to a pull, and not to an import."""
        kinds = self._kinds_by_digest.get(digest, {})
        return any(kind is not None for kind in kinds.values())

    def is_unshared(self, digest: Digest) -> bool:
        """Return whether this digest has downloads, but none that we share."""
        return digest in self._unshared.values() and digest not in self

    def find(self, digest: Digest) -> Ingest | None:
        """Return the shared download of this digest that has the most bytes, or None."""
        self.identify_new()

        # A hostile image can list another image's layer under another kind. containerd then starts a second download
        # for the digest, with any bytes and size. So if there is a download of the kind `layer`, we ignore the others.
        kinds = self._kinds_by_digest.get(digest, {})
        directories = [directory for directory, kind in kinds.items() if kind == "layer"]
        if not directories:
            directories = list(kinds)

        ingests = [_read_ingest(directory, digest) for directory in directories]
        running = [ingest for ingest in ingests if ingest is not None]
        return max(running, key=lambda ingest: ingest.offset, default=None)

    # -- changes --------------------------------------------------------------

    def scan(self, ingest_directory: Path, containerd_started_at: float) -> None:
        """Forget all downloads, and add those that are running now. The time is by the wall clock."""
        self.forget_all()
        with suppress(OSError):  # there is no such directory until the first download
            dated = ((_began_at(directory), directory) for directory in ingest_directory.iterdir())
            newest_first = nlargest(MAX_INGESTS, dated)
            for began_at, directory in reversed(newest_first):
                self.add(directory)
                # A time in the future means that the clock has started anew, as it may after a loss of power.
                if not containerd_started_at <= began_at <= time.time():
                    self._inherited.add(directory)

    def add(self, directory: Path) -> None:
        """Note a new download. `identify_new` finds its digest."""
        if directory not in self._shared:
            self._unidentified.setdefault(directory, _MAX_REF_POLLS)

    def identify_new(self) -> float | None:
        """Read the refs of new downloads. Returns the seconds until the next call, or None if none is needed."""
        for directory, polls_left in list(self._unidentified.items()):
            ref = _read_short_text(directory / "ref")
            if ref:
                del self._unidentified[directory]
                self._add_identified(directory, ref)
            else:
                self._unidentified[directory] = max(polls_left - 1, 0)

        if any(polls_left > 0 for polls_left in self._unidentified.values()):
            return _REF_POLL_INTERVAL_S
        return None

    def remove(self, directory: Path) -> None:
        """Remove a download that was cancelled or has finished."""
        self._unidentified.pop(directory, None)
        self._inherited.discard(directory)
        self._unshared.pop(directory, None)

        digest = self._shared.pop(directory, None)
        if digest is not None:
            del self._kinds_by_digest[digest][directory]
            if not self._kinds_by_digest[digest]:
                del self._kinds_by_digest[digest]

    def forget_all(self) -> None:
        self._unidentified.clear()
        self._inherited.clear()
        self._shared.clear()
        self._kinds_by_digest.clear()
        self._unshared.clear()

    def _add_identified(self, directory: Path, ref: str) -> None:
        digest = _digest_of(ref)
        if digest is None:
            return

        is_our_namespace = ref.startswith(self._ref_prefix)
        if not is_our_namespace or directory in self._inherited:
            self._unshared[directory] = digest
            return

        # If a full table refused new downloads, one image with thousands of layers would hide all later ones. So an old
        # one has to go, if possible one that has hardly begun.
        if len(self._shared) >= MAX_INGESTS:
            self.remove(key_to_evict(self._shared, need=self._has_progress))

        self._shared[directory] = digest
        self._kinds_by_digest.setdefault(digest, {})[directory] = _kind_of(ref)

    def _has_progress(self, digest: Digest) -> bool:
        first_directory = next(iter(self._kinds_by_digest[digest]))
        ingest = _read_ingest(first_directory, digest)
        return ingest is not None and ingest.offset >= _MIN_PROGRESS_BYTES


def _digest_of(ref: str) -> Digest | None:
    match = _DIGEST_AT_END.search(ref)
    if match is None:
        return None
    algorithm, hex_digits = match.groups()
    return Digest.parse_or_none(f"{algorithm}:{hex_digits}")


def _kind_of(ref: str) -> str | None:
    """Return `layer`, `config`, `manifest` or `index` for the ref of a pull, and None for any other."""
    match = _PULL_REF.fullmatch(ref)
    return None if match is None else match[1]


def _began_at(directory: Path) -> float:
    try:
        return (directory / "ref").stat().st_mtime  # containerd writes this file only once
    except OSError:  # a new download has no `ref` yet
        return time.time()


def _read_ingest(directory: Path, digest: Digest) -> Ingest | None:
    """Return the progress of a download, or None if it has no data file, for example because it has just ended."""
    data_path = directory / "data"
    try:
        offset = data_path.stat().st_size
    except OSError:
        return None

    total_text = _read_short_text(directory / "total")
    total = int(total_text) if total_text.isdecimal() else None
    return Ingest(digest, str(data_path), offset, total)


def _read_short_text(path: Path) -> str:
    """Return the start of a text file, or "" if it can't be read."""
    try:
        with path.open("rb") as file:
            return file.read(_MAX_TEXT_BYTES).decode(errors="replace")  # the limit may cut a character
    except OSError:
        return ""
