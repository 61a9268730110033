"""Describes this node and the members of the gossip, for the API, the doctor and the metrics."""

import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Protocol

from app import __version__
from app.access.key_file import KeyFile
from app.admin.documents import (
    Gossip,
    GossipMember,
    MemberList,
    RefusedPulls,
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
from app.hosts.air_gaps import AirGaps
from app.local.verifier import Verifier
from app.names.refused import RefusedNames
from app.net.address import host_port
from app.oci.admission import Admission
from app.oci.key import Digest, Key
from app.outages.registries import Registries
from app.peers.tags import is_other_version, latest_starts, node_name_of, registry_port, zone
from app.telemetry.metrics import Metrics, sum_series
from gossip.membership import Engine, Member

#: Maximum number of names in `Store.over_budget`. The log has all of them.
_MAX_OVER_BUDGET_NAMES = 3


class Readiness(Protocol):
    """What the status asks `NodeHealth` in `app/node/health.py`."""

    def why_not_ready(self) -> str | None: ...


@dataclass(frozen=True, kw_only=True)
class NodeStatus:
    """Asks the node's components for their current state, and puts it into documents."""

    config: Config
    store: ContentStore
    membership: Engine
    directory: DirectoryService
    metrics: Metrics
    health: Readiness
    verifier: Verifier
    keys: KeyFile
    registries: Registries
    refused: RefusedNames
    air_gaps: AirGaps
    herd: HerdService
    #: Returns the doctor's latest diagnosis. It is a function, because the doctor needs this object and is built later.
    diagnosis: Callable[[], Diagnosis | None]
    started: float = field(default_factory=time.monotonic)

    def status(self) -> Status:
        config = self.config
        not_ready_reason = self.health.why_not_ready()
        diagnosis = self.diagnosis()

        # With a stock Serf agent, only that agent knows the gossip's address and keys.
        addresses = {"registry": host_port(*config.registry_addr), "metrics": host_port(*config.metrics_addr)}
        key_count = self.keys.gossip_key_count()
        if config.engine == "serf":
            addresses["agent"] = host_port(*config.serf_rpc_addr)
            gossip = None
        else:
            addresses["gossip"] = host_port(*config.gossip_addr)
            gossip = Gossip(encrypted=key_count > 0, keys=key_count)

        return Status(
            node=config.node_name,
            version=__version__,
            open=config.open,
            ready=not_ready_reason is None,
            reason=not_ready_reason,
            uptime_s=round(time.monotonic() - self.started, 1),
            store=self._describe_store(),
            traffic=self.traffic(),
            from_peers_at=sum_series(self.metrics.last_success) or None,
            sharing={role: list(nodes) for role, nodes in self.herd.status().items()},
            requests_running=int(sum_series(self.metrics.requests_inflight)),
            findings=None if diagnosis is None else len(diagnosis.findings),
            registries=dict(self.registries.summary()),
            registry_errors=dict(self.registries.errors()),
            members=dict(self.members_by_state()),
            engine=config.engine,
            gossip=gossip,
            addresses=addresses,
        )

    def traffic(self) -> Traffic:
        """Return the bytes since the start of this mirror."""
        return Traffic.of(**asdict(self.metrics.traffic()))

    def registries_in(self, state: str) -> list[str]:
        """Return the registries that are `up`, `down` or `unreachable`; see `Registries.summary`."""
        return [name for name, its_state in self.registries.summary().items() if its_state == state]

    def refused_pulls(self) -> list[RefusedPulls]:
        """Peers may see these, since they name no tag, and an excluded name is never refused by the cluster."""
        counts = sorted(self.refused.count_by_repository().items())
        return [RefusedPulls(each.registry, each.repository, each.cause.value, pulls=count) for each, count in counts]

    def may_name(self, key: Key, *, to_peer: bool) -> bool:
        """Return whether we may name this image to a peer, or else to a client on this node.

        Peers must not learn of the images that `--mirrored-registry` or `--registry-filter` keep out of the cluster.
        """
        return not to_peer or self._admission.admits_name(key)

    def may_name_parts(self, image: Key) -> bool:
        """Return whether we may tell peers the digests of this image's layers, with which they could download them."""
        is_strict = self._admission.is_strict(image.registry, image.repository)
        return not is_strict and self.may_name(image, to_peer=True)

    def is_shared_in_air_gap(self, name: Key) -> bool:
        """Return whether the mirrors serve this image name to each other, and no registry stands behind them."""
        return self.air_gaps.has(name.registry) and self._admission.exclusion_reason(name, is_manifest=True) is None

    @cached_property
    def _admission(self) -> Admission:
        return self.config.admission()

    # -- the store --

    def _describe_store(self) -> Store:
        store = self.store
        verified_blobs, total_blobs = self.verifier.round_progress
        return Store(
            kind=self.config.store,
            images=len({image.target.digest for image in in_turns(store.inventory.images(), size=1000)}),
            keys=len(store.contents),
            problem=store.problem and cut_digests(store.problem),  # the doctor passes it on to peers
            files_problem=store.files_problem,
            watch_problem=store.watch_problem,
            damaged=store.count_quarantined(),
            keeps_layers=self.config.keep_layers,
            kept_bytes=int(sum_series(self.metrics.kept_bytes)),
            dropped_layers=int(sum_series(self.metrics.dropped_layers)),
            incomplete_images=int(sum_series(self.metrics.incomplete_images)),
            verified=Verified(done=verified_blobs, total=total_blobs),
            over_budget=self._names_over_budget(),
        )

    def _names_over_budget(self) -> tuple[str, ...]:
        """Return a few of the images that are not shared because they are too large or too many, tags first."""
        # The doctor passes these names on to peers.
        keys = [key for key in self.store.inventory.over_budget() if self.may_name(key, to_peer=True)]
        keys.sort(key=lambda key: isinstance(key.reference, Digest))
        return tuple(cut_digests(key.image_name) for key in keys[:_MAX_OVER_BUDGET_NAMES])

    # -- the members --

    def members(self) -> MemberList:
        members = [self._describe_member(member) for member in in_turns(self.membership.members())]
        return MemberList(sorted(members, key=lambda member: (member.node, member.name)))

    def members_by_state(self) -> Iterable[tuple[str, int]]:
        """Return each state with its number of members, without the earlier starts of each node."""
        # The metrics port opens before the gossip starts. Until then there are no members, and `local` would fail.
        members = self.membership.members()
        if not members:
            return []
        states = Counter(member.state.value for member in latest_starts(members, self.membership.local()))
        return sorted(states.items())

    def _describe_member(self, member: Member) -> GossipMember:
        # These describe our copy of the member's Bloom filter, which says what content it has.
        keys = age_s = misses = None
        row = self.directory.filter_status(member)
        if row is not None:
            keys = row.keys
            age_s = round(row.age_s, 1)
            misses = {cause.value: row.misses.get(cause, 0) for cause in MissCause}

        http_port = registry_port(member)
        return GossipMember(
            name=member.name,
            node=node_name_of(member),
            host=member.host,
            port=member.port,
            http=None if http_port is None else str(http_port),
            state=member.state.value,
            zone=zone(member),
            keys=keys,
            age_s=age_s,
            misses=misses,
            has_other_protocol=is_other_version(member, self.membership.local()),
        )

    # -- the metrics --

    def register_metrics(self) -> None:
        """Register the metrics that are computed from the components at each scrape."""
        self.metrics.register_member_counts(self.members_by_state)
        self.metrics.register_registry_states(self.registries.summary)
        self.metrics.register_refused_pulls(self._count_refused_pulls)
        self.metrics.register_node_info(self._node_info_labels)
        self.metrics.register_gossip_refusals(lambda: self.membership.refused)
        self.metrics.damaged_blobs.set_function(self.store.count_quarantined)

    def _count_refused_pulls(self) -> Counter[tuple[str, str]]:
        """Return the number of pulls by registry and cause."""
        counts: Counter[tuple[str, str]] = Counter()
        for refused in self.refused_pulls():
            counts[refused.registry, refused.cause] += refused.pulls
        return counts

    def _node_info_labels(self) -> tuple[str, str, str]:
        """Return the node's name, zone and version. The zone is empty until the gossip has started."""
        own_zone = zone(self.membership.local()) if self.membership.alive else ""
        return self.config.node_name, own_zone, __version__
