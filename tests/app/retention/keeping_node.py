"""A node with a real `LayerRetention`, on which the test plays a containerd that discards layers after unpacking.

The mirror can serve a layer to other nodes only while containerd still has the layer's blob. containerd's garbage
collector keeps a blob only while a label of a manifest refers to it. Such a label is a *link*, and the labels are in
the manifest's *record* in containerd's database. With `discard_unpacked_layers`, containerd links only the config. So
the mirror links the layers, which are then *protected*. To *drop* a layer is to remove those links again, which frees
its space.

The mirror's background task runs only when the test calls `run_background_task`.
"""

from collections.abc import Collection
from dataclasses import replace
from random import Random
from types import SimpleNamespace

from gevent.event import Event

from app.content.containerd.records import Links
from app.content.values import Disk, Image, NotFound, Sandbox, StoreUnavailable
from app.oci.admission import Admission
from app.oci.key import Digest, Key, parse_image_name
from app.pulls.table import Pulls
from app.retention.retention import LayerRetention
from app.source import Client, Kind, Query
from app.telemetry.metrics import Metrics, sum_series
from lab.fakes.clock import FakeClock
from lab.fakes.permissive import make_admission, make_air_gaps
from lab.fakes.store import FakeStore
from lab.images import TestImage, build_image

REPOSITORY = ("registry.test", "team/app")
IMAGE = build_image([b"one", b"three"])
CONFIG = IMAGE.config.digest
LAYERS = frozenset(layer.digest for layer in IMAGE.layers)
#: One percent of the disk, in bytes.
PERCENT = 10_000
DISK_BYTES = 100 * PERCENT
#: Below this, the kubelet evicts pods. The mirror drops layers half a percent earlier, below 25.5 % free.
MIN_FREE_PERCENT = 25
#: This node, as a member of the cluster.
_MEMBER = SimpleNamespace(name="node")


def _path_of(image: TestImage, repository: str) -> str:
    return f"team/{repository or image.digest.hex}"


class StoreOnDisk(FakeStore):
    """A store whose blobs take space on a disk."""

    def __init__(self) -> None:
        super().__init__()
        self.disk_bytes = DISK_BYTES
        self.is_disk_measurable = True
        self._bytes_of_other_files = 0
        #: The blobs that only another namespace of containerd had, and to which the mirror has given a record in ours.
        self.adopted: set[Digest] = set()
        #: What CRI lists, or None if that call fails. The first pod is the mirror's own.
        self.pods: list[Sandbox] | None = [Sandbox(created_at=0.0, is_workload=False, images=frozenset())]

    def sandboxes(self) -> list[Sandbox]:
        if self.pods is None:
            raise StoreUnavailable("containerd refuses")
        return self.pods

    def adopt(self, digest: Digest, _size: int) -> None:
        self.adopted.add(digest)

    def disk(self) -> Disk | None:
        if not self.is_disk_measurable:
            return None
        return Disk(self.disk_bytes, self.disk_bytes - self._bytes_of_other_files - self._blob_bytes())

    def fill_disk(self, *, free_percent: int) -> None:
        """Add or remove other files, until so much of the disk is free."""
        free_bytes = self.disk_bytes * free_percent // 100
        self._bytes_of_other_files = self.disk_bytes - self._blob_bytes() - free_bytes

    def _blob_bytes(self) -> int:
        return sum(blob.size for blob in self.contents.values())


class FakeContainerdApi:
    """The calls with which the mirror reads links (`links`), writes them (`link`), and frees unlinked blobs."""

    def __init__(self, store: FakeStore) -> None:
        self._store = store
        self.records: dict[Digest, Links] = {}
        #: The calls so far: "read_links", "write_links" or "collect_garbage".
        self.calls: list[str] = []
        #: The names of the calls that fail.
        self.failing_calls: Collection[str] = ()
        #: Calls block while this is cleared.
        self.is_responding = Event()
        self.is_responding.set()

    def links(self, manifest: Digest) -> Links:
        self._begin_call("read_links")
        if manifest not in self.records:
            raise NotFound(str(manifest))
        return self.records[manifest]

    def link(
        self,
        manifest: Digest,
        *,
        keep: Collection[Digest] = (),
        drop: Collection[Digest] = (),
        forget: Collection[Digest] = (),
    ) -> None:
        """Link the layers of `keep`, mark those of `drop` as dropped, and remove both labels from those of `forget`."""
        self._begin_call("write_links")
        record = self.records[manifest]
        changed = {*keep, *drop, *forget}
        kept = (record.by_mirror - changed).union(keep)
        dropped = (record.dropped - changed).union(drop)
        self.records[manifest] = replace(record, by_mirror=kept, dropped=dropped)

    def collect_garbage(self) -> None:
        self._begin_call("collect_garbage")
        kept = {layer for record in self.records.values() for layer in record.by_mirror}
        dropped = {layer for record in self.records.values() for layer in record.dropped}
        for layer in dropped - kept:
            if layer in self._store.contents:
                self._store.drop_blob(layer)

    def _begin_call(self, name: str) -> None:
        self.calls.append(name)
        self.is_responding.wait()
        if name in self.failing_calls:
            raise StoreUnavailable("containerd refuses")


class KeepingNode:
    """A running mirror on an empty disk. By default, it may serve all images, and no other node has any layer."""

    def __init__(self) -> None:
        self.store = StoreOnDisk()
        self.clock = FakeClock()
        self.containerd = FakeContainerdApi(self.store)
        self._other_holders: dict[int, int] = {}  # by the fingerprint of a layer in a repository
        self.restart_mirror()

    def restart_mirror(self, admission: Admission | None = None, *, keep_layers: bool = True) -> None:
        """Start a new mirror, which then looks at all blobs of the store.

        `admission` says which repositories it may serve, and `keep_layers` is the option `--keep-layers`.
        """
        self.pulls = Pulls(self.store, self.clock, Metrics(), make_admission(), make_air_gaps(), Random(1), self.clock)
        directory = SimpleNamespace(candidates=self._list_holders, membership=SimpleNamespace(local=lambda: _MEMBER))
        self.retention = LayerRetention(
            self.containerd,
            self.store,
            self.pulls,
            admission or make_admission(),
            self.clock,
            is_on=keep_layers,
            min_free_percent=MIN_FREE_PERCENT,
            directory=directory,
            metrics=Metrics(),
        )
        for digest in self.store.contents:
            self.retention.queue_blob(digest)
        self.run_background_task()

    def run_background_task(self) -> float:
        """Run one round of the task that links layers and makes room. Return its pause until the next, in seconds."""
        return self.retention.catch_up()

    def set_other_holders(self, image: TestImage, count: int, repository: str = "") -> None:
        """Let so many other nodes have the image's layers, in the repository that `pull` takes."""
        for layer in image.layers:
            key = Key("registry.test", _path_of(image, repository), layer.digest)
            self._other_holders[key.fingerprint] = count

    def _list_holders(self, fingerprint: int) -> list[SimpleNamespace]:
        # All have this node's name, so that only their number counts, and not their order.
        return [_MEMBER] * self._other_holders.get(fingerprint, 0)

    # -- the steps of containerd --

    def request(self, kind: Kind, digest: Digest) -> None:
        """Request a download, and return when the mirror would respond."""
        query = Query(kind, Key(*REPOSITORY, digest), download_start=0, client=Client(acts_like_containerd=True))
        self.pulls.record_request(query)
        self.retention.hold_until_linked(query)

    def store_manifest(self, image: TestImage = IMAGE) -> None:
        """Store the manifest's file, still without a record."""
        self.retention.queue_blob(self.store.put_blob(image.top.content, sources=()))

    def store_layer(self, content: bytes) -> None:
        self.pulls.record_blob(self.store.put_blob(content, sources=()))

    def create_record(self, image: TestImage = IMAGE, *, links: Collection[Digest]) -> None:
        """Give the manifest a new record, in which containerd has linked these blobs."""
        by_containerd = frozenset(links)
        self.containerd.records[image.digest] = Links(
            by_containerd, by_mirror=frozenset(), sources=frozenset({REPOSITORY})
        )

    def begin_pull(self, image: TestImage = IMAGE) -> None:
        """Make the steps of a pull up to its request for the config."""
        self.request(Kind.MANIFEST, image.digest)
        self.store_manifest(image)
        self.create_record(image, links=[image.config.digest])
        self.request(Kind.BLOB, image.config.digest)

    def begin_retry(self, first_download: Digest) -> None:
        """Begin an attempt for `IMAGE` that finds the manifest's file, but must create its record again."""
        resolve = Query(Kind.MANIFEST, Key(*REPOSITORY, IMAGE.digest))
        self.pulls.record_request(resolve)
        self.retention.hold_until_linked(resolve)
        self.create_record(links=[CONFIG])
        self.request(Kind.BLOB, first_download)

    def pull(self, *layers: bytes, other_holders: int = 0, repository: str = "") -> TestImage:
        """Make a whole pull of an image with these layers, by default from a repository of its own."""
        image = build_image(list(layers))
        self.set_other_holders(image, other_holders, repository)
        self.begin_pull(image)

        name = f"registry.test/{_path_of(image, repository)}:{image.digest.hex}"
        self.store.put_image(name, image, updated_at=self.clock.now)
        for digest in image.blobs:
            self.pulls.record_blob(digest)
        self.pulls.record_image(parse_image_name(name), Image(name, image.target, self.clock.now))

        self.clock.now += 10  # long enough for the mirror to regard the pull as over
        self.pulls.update()
        self.run_background_task()
        return image

    def store_image_from_shared_files(self) -> None:
        """End a pull of `IMAGE` that has downloaded nothing, because another namespace had all files."""
        self.store.put_image("registry.test/team/app:1", IMAGE)
        self.create_record(links=[CONFIG])
        self.retention.queue_blob(IMAGE.digest)

    def remove_and_store_image_again(self) -> None:
        """Replace our records of `IMAGE`. Another namespace keeps the files, so the only event is the new name."""
        self.store.adopted.clear()
        self.create_record(links=[CONFIG])
        self.retention.queue_if_tracked(IMAGE.digest)

    def remove_image(self, image: TestImage) -> None:
        """Delete the image's manifest."""
        self.store.drop_blob(image.digest)

    # -- the result --

    def metric_values(self) -> dict[str, float]:
        names = ("kept_bytes", "dropped_layers", "incomplete_images")
        return {name: sum_series(getattr(self.retention.metrics, name)) for name in names}

    def protected_layers(self, image: TestImage = IMAGE) -> frozenset[Digest]:
        """Return the layers that the mirror has linked, whether or not they are on the disk."""
        return self.containerd.records[image.digest].by_mirror

    def has_layer_on_disk(self, image: TestImage) -> bool:
        """Return whether the only layer of this image is still on the disk."""
        (layer,) = image.layers
        return layer.digest in self.store.contents
