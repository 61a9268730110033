"""The records of a node's pulls, on a fake store."""

from random import Random

from app.herd.paces import PullPaces
from app.herd.roots import Roots
from app.oci.admission import Admission
from app.oci.key import Digest, Key
from app.pulls.record import Pull
from app.pulls.table import Pulls
from app.source import Client, Kind, Query
from app.telemetry.metrics import Metrics
from lab.fakes.clock import FakeClock
from lab.fakes.peers import REGISTRY, REPOSITORY
from lab.fakes.permissive import make_admission, make_air_gaps
from lab.fakes.store import FakeStore
from lab.images import TestImage


class Pulling:
    """A node whose containerd requests what the test says."""

    def __init__(self, admission: Admission | None = None) -> None:
        self.store = FakeStore()
        self.clock = FakeClock()
        self.metrics = Metrics()
        self.pulls = Pulls(
            self.store, self.clock, self.metrics, admission or make_admission(), make_air_gaps(), Random(1)
        )
        self.paces = PullPaces()
        self.roots = Roots(self.pulls, self.paces, self.clock)

    def request(self, digest: Digest, kind: Kind = Kind.BLOB, registry: str = REGISTRY) -> Pull:
        """Record a request of containerd, and return its pull."""
        self.pulls.record_request(
            Query(kind, Key(registry, REPOSITORY, digest), download_start=0, client=Client(acts_like_containerd=True))
        )
        return self.pulls.running[-1]

    def arrive(self, content: bytes) -> None:
        self.pulls.record_blob(self.store.put_blob(content))

    def begin(self, image: TestImage) -> Pull:
        """Let containerd request and store the image's manifest."""
        pull = self.request(image.digest, Kind.MANIFEST)
        self.arrive(image.manifest.content)
        assert self.roots.pull_of(image.config.digest, REGISTRY) is pull
        return pull
