"""A fake of containerd's API and of its directory of blobs."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from gevent.queue import Queue

from app.content.values import ContentInfo, Image, NotFound, StoreUnavailable
from app.oci.key import Digest
from lab.images import TestImage, write_blob

#: The registry and repository in the labels of each pulled blob.
REPOSITORY = ("registry.test", "team/app")


class FakeContainerd:
    """Responds like `ContainerdApi`. A blob has a file below the *content root*, and a *record* in the database."""

    namespace = "k8s.io"

    def __init__(self, root: Path) -> None:
        #: The content root, as the API reports it.
        self.root = root
        #: Where containerd really has its files, if `root` is an old or unmounted directory for the store.
        self.hidden_root: Path | None = None

        self.records: dict[Digest, ContentInfo] = {}
        #: Records that are written just after the next response that lacks them.
        self.late_records: dict[Digest, ContentInfo] = {}
        self.images_by_name: dict[str, Image] = {}
        self.existing_namespaces = ["k8s.io"]
        self.is_down = False
        #: Is called once, when the next listing has read the images, but not yet the records.
        self.during_next_listing: Callable[[], None] | None = None

        #: Each attempt to connect begins with a call of `version`.
        self.attempt_count = 0
        self.subscription_count = 0
        self.record_request_count = 0
        #: The names of changed images that the store has not taken yet. None ends the stream.
        self.pending_events: Queue[str | None] = Queue()

    # -- for the tests --

    def file_of(self, digest: Digest) -> Path:
        return (self.hidden_root or self.root) / "blobs" / digest.algorithm / digest.hex

    def put_blob(self, content: bytes) -> Digest:
        digest = self.put_blob_without_labels(content)
        self.put_labels(digest)
        return digest

    def put_blob_without_labels(self, content: bytes) -> Digest:
        digest = write_blob(self.hidden_root or self.root, content)
        self.records[digest] = ContentInfo(len(content))
        return digest

    def put_labels(self, digest: Digest) -> None:
        self.records[digest] = ContentInfo(self.records[digest].size, frozenset({REPOSITORY}))

    def put_image(self, name: str, image: TestImage) -> None:
        for blob in image.blobs.values():
            self.put_blob(blob.content)
        self.images_by_name[name] = Image(name, image.target, updated_at=0.0)

    def send_image_event(self, name: str) -> None:
        """Tell the subscriber that this name was created, changed or deleted."""
        self.pending_events.put(name)

    def break_event_stream(self) -> None:
        self.pending_events.put(None)

    # -- for the store --

    def version(self, timeout_s: float) -> str:
        self.attempt_count += 1
        self._raise_if_down()
        return "fake"

    def content_root(self) -> Path:
        return self.root

    def remote_snapshotter(self) -> str | None:
        return None

    def started_at(self) -> float:
        return 0.0

    def namespaces(self) -> list[str]:
        return self.existing_namespaces

    def close(self) -> None:
        pass

    def images(self) -> list[Image]:
        self._raise_if_down()
        listed = list(self.images_by_name.values())

        interference = self.during_next_listing
        self.during_next_listing = None
        if interference:
            interference()
        return listed

    def contents(self, is_wanted: Callable[[Digest], bool]) -> dict[Digest, ContentInfo]:
        listed = {digest: record for digest, record in self.records.items() if is_wanted(digest)}
        self._write_late_records()
        return listed

    def image(self, name: str) -> Image:
        if name not in self.images_by_name:
            raise NotFound(name)
        return self.images_by_name[name]

    def content(self, digest: Digest) -> ContentInfo:
        self.record_request_count += 1
        if digest not in self.records:
            self._write_late_records()
            raise NotFound(str(digest))
        return self.records[digest]

    def save_grant(self, manifest: Digest, grant: str) -> None:
        record = self.content(manifest)
        self.records[manifest] = replace(record, grants=record.grants | {grant})

    def adopt(self, digest: Digest, size: int) -> None:
        self.records[digest] = ContentInfo(size, committed_at=time.time())

    def read(self, digest: Digest, count: int, offset: int) -> bytes:
        if digest not in self.records or not self.file_of(digest).exists():
            raise NotFound(str(digest))
        return self.file_of(digest).read_bytes()[offset : offset + count]

    @contextmanager
    def changed_images(self) -> Iterator[Iterator[str]]:
        self._raise_if_down()
        self.subscription_count += 1
        yield self._stream_events()

    def _stream_events(self) -> Iterator[str]:
        for name in self.pending_events:
            if name is None:
                break
            yield name
        raise StoreUnavailable("containerd ended the event stream")

    def _write_late_records(self) -> None:
        self.records |= self.late_records
        self.late_records.clear()

    def _raise_if_down(self) -> None:
        if self.is_down:
            raise StoreUnavailable("containerd is down")
