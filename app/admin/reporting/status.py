"""What this node knows about itself and the members of the gossip."""

import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import astuple, dataclass, field
from typing import Protocol

from app import __version__
from app.access.key_file import KeyFile
from app.admin.documents import (
    Gossip,
    GossipMember,
    MemberList,
    Status,
    Store,
    Traffic,
    Verified,
    cut_digests,
)
from app.background import in_turns
from app.config.config import Config
from app.content.store import ContentStore
from app.directory.directory import MissCause
from app.directory.service import DirectoryService
from app.doctor.diagnosis import Diagnosis
from app.herd.herd import HerdService
from app.local.verifier import Verifier
from app.net.address import host_port
from app.oci.key import Digest
from app.peers.tags import latest_starts, node_name, registry_port, zone
from app.telemetry.metrics import Metrics, total
from app.upstream.registries import Registries
from gossip.membership import Engine, Member

#: Maximum number of names in `Store.over_budget`. The log has all of them.
_MAX_OVER_BUDGET = 3


class Readiness(Protocol):
    """What the status asks `NodeHealth` in `app/node/health.py`."""

    def not_ready(self) -> str | None: ...


@dataclass(frozen=True, kw_only=True)
class NodeStatus:
    """Creates the documents on demand, from the snapshots of the node's parts."""

    config: Config
    store: ContentStore
    membership: Engine
    directory: DirectoryService
    metrics: Metrics
    health: Readiness
    verifier: Verifier
    keys: KeyFile
    registries: Registries
    herd: HerdService
    #: `NodeDoctor.latest`. The doctor reads this status, so it does not exist yet when the status is built.
    diagnosis: Callable[[], Diagnosis | None]
    started: float = field(default_factory=time.monotonic)

    def status(self) -> Status:
        reason = self.health.not_ready()
        config = self.config
        keys = self.keys.count()
        diagnosis = self.diagnosis()
        addresses = {"registry": host_port(*config.registry_addr), "metrics": host_port(*config.metrics_addr)}
        is_serf = config.engine == "serf"  # then only the agent knows the keys and the gossip address
        if is_serf:
            addresses["agent"] = host_port(*config.serf_rpc_addr)
        else:
            addresses["gossip"] = host_port(*config.gossip_addr)
        return Status(
            node=config.node_name,
            version=__version__,
            open=config.open,
            ready=reason is None,
            reason=reason,
            uptime_s=round(time.monotonic() - self.started, 1),
            store=Store(
                kind=config.store,
                images=len({image.target.digest for image in self.store.inventory.images()}),
                keys=len(self.store.contents),
                problem=self.store.problem and cut_digests(self.store.problem),  # the doctor passes it on to peers
                files_problem=self.store.files_problem,
                watch_problem=self.store.watch_problem,
                damaged=self.store.count_quarantined(),
                keeps_layers=config.keep_layers,
                kept_bytes=int(total(self.metrics.kept_bytes)),
                dropped_layers=int(total(self.metrics.dropped_layers)),
                incomplete_images=int(total(self.metrics.incomplete_images)),
                verified=Verified(*self.verifier.round_progress),
                over_budget=self._over_budget(),
            ),
            traffic=self.traffic(),
            from_peers_at=total(self.metrics.last_success) or None,
            sharing={role: list(nodes) for role, nodes in self.herd.status().items()},
            requests_running=int(total(self.metrics.requests_inflight)),
            findings=None if diagnosis is None else len(diagnosis.findings),
            registries=dict(self.registries.summary()),
            registry_errors=dict(self.registries.errors()),
            members=dict(self.members_by_state()),
            engine=config.engine,
            gossip=None if is_serf else Gossip(encrypted=keys > 0, keys=keys),
            addresses=addresses,
        )

    def register_metrics(self) -> None:
        """Register the metrics that are computed from the parts at each scrape."""
        self.metrics.members(self.members_by_state)
        self.metrics.registries(self.registries.summary)
        self.metrics.node_info(self._node_info)
        self.metrics.gossip_refused(lambda: self.membership.refused)
        self.metrics.damaged_blobs.set_function(self.store.count_quarantined)

    def _node_info(self) -> tuple[str, str, str]:
        # The metrics port is open before the gossip has started.
        return self.config.node_name, zone(self.membership.local()) if self.membership.alive else "", __version__

    def traffic(self) -> Traffic:
        return Traffic.of(*astuple(self.metrics.traffic()))

    def registries_in(self, state: str) -> list[str]:
        """Return the registries that have this state; see `Registries.summary`."""
        return [name for name, its_state in self.registries.summary().items() if its_state == state]

    def _over_budget(self) -> tuple[str, ...]:
        """Return some names, tags first. Excluded images are left out, since the doctor passes them on to peers."""
        admits = self.config.admission().admits
        keys = [key for key in self.store.inventory.over_budget() if admits(key.registry, key.repository)]
        keys.sort(key=lambda key: isinstance(key.reference, Digest))
        return tuple(cut_digests(key.image_name) for key in keys[:_MAX_OVER_BUDGET])

    def members(self) -> MemberList:
        rows = map(self._member, in_turns(self.membership.members()))
        return MemberList(sorted(rows, key=lambda row: (row.node, row.name)))

    def members_by_state(self) -> Iterable[tuple[str, int]]:
        """Count the members, without the earlier starts of each node."""
        members = self.membership.members()
        # The metrics port opens before the gossip starts. Until then there are no members, and `local` would fail.
        counted = latest_starts(members, self.membership.local()) if members else ()
        return sorted(Counter(each.state.value for each in counted).items())

    def _member(self, member: Member) -> GossipMember:
        known = self.directory.filter_status(member)
        port = registry_port(member)
        return GossipMember(
            name=member.name,
            node=node_name(member),
            host=member.host,
            port=member.port,
            http=None if port is None else str(port),
            state=member.state.value,
            zone=zone(member),
            keys=None if known is None else known.keys,
            age_s=None if known is None else round(known.age_s, 1),
            misses=None if known is None else {miss.value: known.misses.get(miss, 0) for miss in MissCause},
        )
