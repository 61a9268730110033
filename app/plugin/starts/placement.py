"""Finds the nodes on which a pod would start, in groups that get the same images in an outage. It does no I/O."""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from app.admin.documents import NodeInfo
from app.plugin.kubernetes_objects import KubernetesNode, NodeRequirement, PodSpec, Taint


class NodeGroup(NamedTuple):
    """The nodes of one pool and platform, as in `NodeInfo`. One of their mirrors can judge for all."""

    pool: str | None
    platform: str


class Placement:
    """`nodes` are those of the mirrors. `kubernetes_nodes` is empty if the user may not list them."""

    def __init__(self, nodes: Sequence[NodeInfo], kubernetes_nodes: Sequence[KubernetesNode]) -> None:
        self._groups_by_node = {node.node: NodeGroup(node.pool, node.platform) for node in nodes if node.platform}
        self._nodes_with_mirror = {node.node for node in nodes}
        self._kubernetes_nodes = {node.name: node for node in kubernetes_nodes}
        self.nodes_by_group: defaultdict[NodeGroup, list[str]] = defaultdict(list)
        for node, group in self._groups_by_node.items():
            self.nodes_by_group[group].append(node)
        self._groups_by_constraints: dict[bytes, list[NodeGroup]] = {}

    def lacks_mirror(self, spec: PodSpec) -> bool:
        """Return whether the pod is on a node for which no mirror is meant, as with Windows or Fargate."""
        return bool(spec.node_name) and spec.node_name not in self._nodes_with_mirror

    def fits_silent_mirror(self, spec: PodSpec) -> bool:
        """Return whether the pod's node, or one that it could get, has a mirror that has not named its group."""
        silent_nodes = self._nodes_with_mirror - self._groups_by_node.keys()
        if spec.node_name:
            return spec.node_name in silent_nodes
        return any(self._fits(spec, node) for node in silent_nodes)

    def groups_for(self, spec: PodSpec) -> list[NodeGroup]:
        """Return the group of the pod's node. If it has no node, return all groups that the scheduler could choose."""
        if spec.node_name:
            return [self._groups_by_node[spec.node_name]] if spec.node_name in self._groups_by_node else []

        # Thousands of CronJobs have only a few different constraints, and there may be thousands of nodes.
        constraints = msgspec.json.encode([spec.node_selector, spec.affinity, spec.tolerations])
        if constraints not in self._groups_by_constraints:
            self._groups_by_constraints[constraints] = [
                group for group, nodes in self.nodes_by_group.items() if any(self._fits(spec, node) for node in nodes)
            ]
        return self._groups_by_constraints[constraints]

    def _fits(self, spec: PodSpec, node_name: str) -> bool:
        node = self._kubernetes_nodes.get(node_name)
        if node is None:  # we don't know its labels, and a needless warning is better than a missing one
            return True

        labels = node.metadata.labels
        terms = spec.affinity.node_affinity.required.node_selector_terms
        fits_some_term = any(
            all(_is_met(each, labels.get(each.key)) for each in term.match_expressions)
            and all(_is_met(each, node.name) for each in term.match_fields)
            for term in terms
        )
        if (terms and not fits_some_term) or not spec.node_selector.items() <= labels.items():
            return False
        return all(_tolerates(spec, taint) for taint in node.spec.taints)


def _is_met(requirement: NodeRequirement, value: str | None) -> bool:
    """`value` is None if the node lacks the label. We don't compare numbers, so `Gt` and `Lt` count as `Exists`."""
    if requirement.operator == "In":
        return value in requirement.values
    if requirement.operator == "NotIn":
        return value not in requirement.values
    if requirement.operator == "DoesNotExist":
        return value is None
    return value is not None


def _tolerates(spec: PodSpec, taint: Taint) -> bool:
    if taint.effect == "PreferNoSchedule":
        return True
    return any(
        each.key in ("", taint.key)
        and each.effect in ("", taint.effect)
        and (each.operator == "Exists" or each.value == taint.value)
        for each in spec.tolerations
    )
