"""A node that knows its pulls and their *roots*: for each image, the node that downloads it from the registry."""

from random import Random

from app.herd.paces import PullPaces
from app.herd.roots import Roots
from app.oci.admission import Admission
from app.oci.key import Digest, Key
from app.pulls.record import Pull
from app.pulls.table import Pulls
from app.source import Client, Kind, Query
from app.telemetry.metrics import Metrics
from gossip.membership import Member
from lab.fakes.clock import FakeClock
from lab.fakes.peers import REGISTRY, REPOSITORY
from lab.fakes.permissive import make_admission, make_air_gaps
from lab.fakes.store import FakeStore
from lab.images import TestImage


class NodeWithRoots:
    """The real `Roots` and table of pulls, on a fake store. The test plays containerd."""

    def __init__(self, admission: Admission | None = None) -> None:
        self.store = FakeStore()
        self.clock = FakeClock()
        self.metrics = Metrics()
        admission = admission or make_admission()
        self.pulls = Pulls(self.store, self.clock, self.metrics, admission, make_air_gaps(), Random(1))
        self.paces = PullPaces()
        self.roots = Roots(self.pulls, self.paces, self.clock)

    def request(self, digest: Digest, kind: Kind = Kind.BLOB, registry: str = REGISTRY) -> Pull:
        """Record a request of containerd, and return its pull."""
        key = Key(registry, REPOSITORY, digest)
        self.pulls.record_request(Query(kind, key, download_start=0, client=Client(acts_like_containerd=True)))
        return self.pulls.running[-1]

    def store_blob(self, content: bytes) -> None:
        self.pulls.record_blob(self.store.put_blob(content))

    def begin_pull(self, image: TestImage) -> Pull:
        """Let containerd request and store the image's manifest."""
        pull = self.request(image.digest, Kind.MANIFEST)
        self.store_blob(image.manifest.content)
        assert self.roots.pull_of(image.config.digest, REGISTRY) is pull
        return pull


class DirectoryWithoutHolders:
    """Says that no peer has any blob."""

    def candidates(self, _fingerprint: int) -> list[Member]:
        return []
