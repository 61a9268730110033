"""One node with a store in memory, and fake members."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace

from app.admin.reporting.status import NodeStatus
from app.config.config import Config
from app.content.store import ContentStore
from app.directory.directory import FilterStatus
from app.doctor.diagnosis import Diagnosis
from app.telemetry.metrics import Metrics
from gossip.membership import Member
from lab.fakes.membership import FakeCluster
from lab.fakes.permissive import make_air_gaps
from lab.fakes.store import FakeStore
from tests.contracts.membership import Recorder

NAME = "docker.io/library/nginx:1.27"


@dataclass
class FakeDirectory:
    """Returns the members that were given for a fingerprint."""

    holders: dict[int, Sequence[Member]] = field(default_factory=dict)
    rows: dict[str, FilterStatus] = field(default_factory=dict)

    def candidates(self, fingerprint: int) -> Sequence[Member]:
        return self.holders.get(fingerprint, ())

    def filter_status(self, member: Member) -> FilterStatus | None:
        return self.rows.get(member.name)


class Scene:
    """The status of `node-1`, in a cluster with `node-2` and a Serf agent without a mirror."""

    def __init__(
        self, store: ContentStore | None = None, *, reason: str | None = None, keys: int = 0, **options: str
    ) -> None:
        self.cluster = cluster = FakeCluster()
        self.node = cluster.started("node-1-a", {"node": "node-1", "http": "5000"}, Recorder())
        tags = {"node": "node-2", "http": "5000", "zone": "zone-a"}
        self.other = cluster.started("node-2-b", tags, Recorder()).local()
        self.agent = cluster.started("agent", {}, Recorder()).local()
        self.store = FakeStore()
        self.metrics = Metrics()
        self.diagnosis: Diagnosis | None = None
        self.registries = {"docker.io": "up"}
        self.directory = FakeDirectory()
        node = {"node_name": "node-1", "advertise_addr": "fd00::1", "store": "containerd"}
        self.status = NodeStatus(
            config=Config.from_options({**node, "open": "true", **options}),
            store=store or self.store,
            membership=self.node,
            directory=self.directory,  # type: ignore[arg-type]
            health=SimpleNamespace(why_not_ready=lambda: reason),
            keys=SimpleNamespace(gossip_key_count=lambda: keys),
            verifier=SimpleNamespace(round_progress=(3, 7)),
            metrics=self.metrics,
            diagnosis=lambda: self.diagnosis,
            registries=SimpleNamespace(summary=lambda: self.registries, errors=dict),
            air_gaps=make_air_gaps(),
            herd=SimpleNamespace(status=lambda: {"parents": ["node-2"], "children": []}),
        )
