"""Connects the doctor with a running node."""

import time
from collections.abc import Mapping
from random import Random
from typing import Protocol

import msgspec

from app.access.access import Access
from app.background import in_turns
from app.bootstrap.loop import Bootstrap
from app.config.config import Config
from app.config.values import NO_PATTERN
from app.content.containerd.api import prepare_grpc
from app.doctor.diagnosis import Diagnosis
from app.doctor.inspection import NodePaths, diagnose
from app.doctor.node import InspectedNode, failed_nodes, peer_mirrors
from app.doctor.node_doctor import NodeDoctor
from app.doctor.throttling import Throttling, read_throttled_s
from app.peers.tags import zone
from app.registry.exclusions import Exclusions
from app.telemetry.metrics import Metrics
from app.upstream.check import RegistryChecker
from gossip.membership import Engine


class NodeApi(Protocol):
    """The documents of the node's JSON API that the doctor reads."""

    def status(self) -> msgspec.Struct: ...

    def members(self) -> msgspec.Struct: ...


class ProblemSource(Protocol):
    """A part of the node that can have a fault which only it notices."""

    @property
    def problem(self) -> str:
        """What is wrong now, or "". Peers see this text."""


def node_doctor(
    config: Config,
    api: NodeApi,
    exclusions: Exclusions,
    access: Access,
    membership: Engine,
    metrics: Metrics,
    rng: Random,
    check: RegistryChecker,
    bootstrap: Bootstrap,
    parts: Mapping[str, ProblemSource | None],
) -> NodeDoctor:
    """Return the doctor of a node. `parts` has, by the name of a fault, the part that reports it, if there is one."""
    containerd = config.containerd_socket, config.containerd_namespace, config.containerd_config
    places = NodePaths(*containerd, config.certs_dir, config.docker_socket)
    throttling = Throttling()
    needs_outage = config.stale_tags.pattern == NO_PATTERN and config.immutable_tags.pattern != "."

    def diagnose_this_node(foreign: int, may_try: bool, seed: int) -> Diagnosis:
        prepare_grpc()
        members = msgspec.to_builtins(api.members())
        node = InspectedNode(
            msgspec.to_builtins(api.status()),
            (config.advertise_addr, config.registry_addr[1]),
            list(in_turns(peer_mirrors(members, membership.local().name, membership.by_stream_only))),
            foreign,
            config.mirrored_registries,
            config.strict_registries,
            throttling.record_reading(time.monotonic(), read_throttled_s()),
            failed_nodes(membership.members(), membership.local()),
            needs_check=config.resolve_tags and needs_outage,
            zone=zone(membership.local()),
            search_problem=bootstrap.problem(),
            problems={name: part.problem for name, part in parts.items() if part is not None},
        )
        choices = Random(seed)  # noqa: S311 - peers and names of test images, no secrets
        return diagnose(
            places, access, choices, node, lambda: exclusions.test_requests, check.find_problem if may_try else None
        )

    return NodeDoctor(diagnose_this_node, lambda: membership.refused, metrics, time.monotonic, time.sleep, rng)
