"""A table of pulls, and a containerd whose steps the test makes."""

from random import Random

from app.content.values import Image, Ingest
from app.hosts.air_gaps import AirGaps
from app.oci.key import Digest, Key, Tag
from app.pulls.record import Pull
from app.pulls.resolve import ResolveRequest
from app.pulls.table import Pulls
from app.source import Client, Kind, Query
from app.telemetry.metrics import Metrics
from lab.fakes.clock import FakeClock
from lab.fakes.permissive import make_admission, make_air_gaps
from lab.fakes.store import FakeStore
from lab.images import TestBlob, TestImage, build_image

MB = 1_000_000
REGISTRY = "registry.test"
TAG = Key(REGISTRY, "app", Tag("v1"))
IMAGE = build_image([bytes([number]) * 10 * MB for number in range(3)])


def query(kind: Kind, reference: Digest | Tag, start: int | None = 0, registry: str = REGISTRY) -> Query:
    return Query(kind, Key(registry, "app", reference), download_start=start, client=Client(acts_like_containerd=True))


def wide_image(number: int, layers: int = 999) -> TestImage:
    """Return an image with many layers that no other has."""
    return build_image([b"%d %d" % (number, each) for each in range(layers)])


class PullScene:
    def __init__(self, store: FakeStore | None = None, air_gaps: AirGaps | None = None) -> None:
        self.store, self.clock, self.metrics = store or FakeStore(), FakeClock(), Metrics()
        admission = make_admission(strict=("private.test/",))
        air_gaps = air_gaps or make_air_gaps()
        self.pulls = Pulls(self.store, self.clock, self.metrics, admission, air_gaps, Random(1), self.clock)

    def record_request(self, request: Query) -> None:
        self.pulls.record_request(request)

    def update(self) -> None:
        self.pulls.update()

    def start(self, name: Key, lease: str | None = None) -> ResolveRequest:
        """Create a lease, and request the name. Without an id, the client has no lease that the mirror can see."""
        if lease is not None:
            self.store.pulls[lease] = self.clock(), set()
        self.record_request(Query(Kind.MANIFEST, name, begins_pull=True))
        return self.pulls.names.latest_request(name)

    def request(self, blob: TestBlob, start: int = 0, kind: Kind = Kind.BLOB) -> Query:
        """Begin a download, and request the blob."""
        self.grow(blob, start)
        if kind is Kind.MANIFEST and not any(blob.digest in digests for _, digests in self.store.pulls.values()):
            self.store.pulls[str(blob.digest)] = self.clock(), {blob.digest}
        self.record_request(request := query(kind, blob.digest, start))
        return request

    def grow(self, blob: TestBlob, offset: int) -> None:
        self.store.downloads[blob.digest] = Ingest(blob.digest, "", offset, len(blob.content))

    def commit(self, blob: TestBlob) -> None:
        self.pulls.record_blob(self.store.put_blob(blob.content))
        del self.store.downloads[blob.digest]

    def begin(self, image: TestImage = IMAGE) -> Pull:
        """Download everything but the layers from the registry."""
        for manifest in dict.fromkeys((image.top, image.manifest)):
            self.request(manifest, kind=Kind.MANIFEST)
            self.commit(manifest)
        self.request(image.config)
        self.commit(image.config)
        return self.pulls.running[-1]

    def name(self, image: TestImage = IMAGE, name: Key = TAG) -> None:
        """Name the image and end its leases, as containerd does after the unpacking."""
        self.pulls.record_image(name, Image(name.image_name, image.target, self.clock()))
        self.store.pulls = {id_: it for id_, it in self.store.pulls.items() if it[1].isdisjoint(image.blobs)}

    def cancel(self) -> None:
        """Delete all leases, downloads and blobs, as containerd does after a failed pull."""
        self.store.pulls.clear()
        self.store.downloads.clear()
        for digest in list(self.store.contents):
            self.store.drop_blob(digest)

    def wait(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.2)):
            self.clock.now += 0.2
            self.pulls.poll_leases()
            self.update()

    def count(self, name: str, **labels: str) -> float:
        return self.metrics.registry.get_sample_value(name, labels) or 0.0
