"""One Rykte node as its API sees it: a real `NodeStatus` on top of fake components.

`NodeStatus` reads the node's store, its list of members and so on, and makes documents for operators from them. A test
changes a fake, for example with `node.store.put_image(…)`, and then looks at `node.status.status()`.
"""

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

NGINX = "docker.io/library/nginx:1.27"


@dataclass
class FakeDirectory:
    """Stands in for the directory, which knows from each peer's Bloom filter what content the peer may have."""

    #: The members whose filter matches, by the fingerprint of a tag or digest.
    holders: dict[int, Sequence[Member]] = field(default_factory=dict)
    #: The state of each member's filter, by the member's name.
    rows: dict[str, FilterStatus] = field(default_factory=dict)
    has_other_protocol: bool = False

    def candidates(self, fingerprint: int) -> Sequence[Member]:
        return self.holders.get(fingerprint, ())

    def filter_status(self, member: Member) -> FilterStatus | None:
        return self.rows.get(member.name)


class ReportingNode:
    """`node-1` with a store in memory. Its cluster also has `node-2`, and a Serf agent without a mirror.

    `options` are those of `rykte serve`. If a `store` is given, the status reads that one instead of `self.store`.
    """

    def __init__(
        self,
        store: ContentStore | None = None,
        *,
        why_not_ready: str | None = None,
        gossip_keys: int = 0,
        **options: str,
    ) -> None:
        self.cluster = FakeCluster()
        self.membership = self.cluster.started("node-1-a", {"node": "node-1", "http": "5000"}, Recorder())
        peer_tags = {"node": "node-2", "http": "5000", "zone": "zone-a"}
        self.peer = self.cluster.started("node-2-b", peer_tags, Recorder()).local()
        self.cluster.started("agent", {}, Recorder())

        self.store = FakeStore()
        self.metrics = Metrics()
        self.directory = FakeDirectory()
        self.diagnosis: Diagnosis | None = None
        self.registry_states = {"docker.io": "up"}

        usual_options = {"node_name": "node-1", "advertise_addr": "fd00::1", "store": "containerd", "open": "true"}
        self.status = NodeStatus(
            config=Config.from_options(usual_options | options),
            store=store or self.store,
            membership=self.membership,
            directory=self.directory,  # type: ignore[arg-type]
            health=SimpleNamespace(why_not_ready=lambda: why_not_ready),
            keys=SimpleNamespace(gossip_key_count=lambda: gossip_keys),
            verifier=SimpleNamespace(round_progress=(3, 7)),  # three of seven blobs are verified
            metrics=self.metrics,
            diagnosis=lambda: self.diagnosis,
            registries=SimpleNamespace(summary=lambda: self.registry_states, errors=dict, hanging=list),
            refused=SimpleNamespace(count_by_repository=dict),
            air_gaps=make_air_gaps(),
            herd=SimpleNamespace(status=lambda: {"parents": ["node-2"], "children": []}),
        )
