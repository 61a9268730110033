"""Runs one case of `bench.herd` in a lab: prepares the nodes, and starts the pulls and the faults on time.

Nodes that pull the same new image share one download. The *root* gets it from the registry, and passes it on to its
*children*. A large cluster is divided into groups of nodes, its *cells*, and a *gate* brings a layer into its cell. A
fault hits the root or a gate, its *victim*. The mirrors choose those themselves, so only their logs tell who it is.

The lab has one more node, the *idle node*. It pulls nothing during the trial, but may hold an image from before.

`Case` in `cases.py` explains each setting of a case, and `measurement.py` calls the steps of a `Trial` in their order.
"""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count
from math import inf

from bench.herd.cases import FAULT_AT_S, IDLE_NODE, PULL_TIMEOUT_S, Case, FaultTargets
from lab.nodes.cri import Call, Outcome
from lab.nodes.herd import unpack_and_discard
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until

_MB = 1_000_000
_REGISTRY_ROUND_TRIP_MS = 20
#: What a mirror logs when it becomes the root of an image, or the gate for a layer.
_ROOT_LOG_TEXT = "downloading an image from the registry for the cluster"
_GATE_LOG_TEXT = "bringing content into this node's cell"
_run_numbers = count()


@dataclass(frozen=True, slots=True)
class PlannedPull:
    node: Node
    image_name: str
    #: Counts from the start of the trial.
    start_s: float


class Trial:
    """The images and the pulls of one run of a case. Creating it pushes new images to the registry."""

    def __init__(self, lab: Lab, case: Case) -> None:
        self._lab = lab
        self._case = case
        self.nodes = list(lab.nodes.values())[: case.nodes]
        self._images = _push_new_images(lab, case)
        self._image_names = list(self._images)
        self._first_image = self._images[self._image_names[0]]
        #: The pulls that have started, by node and by the image's name.
        self._calls: dict[Node, dict[str, Call]] = {node: {} for node in self.nodes}

    def give_nodes_their_content(self) -> None:
        """Store the images and layers that some nodes have before the case begins."""
        case = self._case
        for image_index in case.held_by_idle_node:
            self._pull_on_idle_node(self._image_names[image_index])

        # The first node has unpacked the lowest layers, and has deleted their blobs, so it can't pass them on.
        if case.unpacked_layers:
            unpack_and_discard(self._lab, self.nodes[0], Image(self._first_image.layers[: case.unpacked_layers]))

        # All other nodes have an older version of the image, which consists of its lowest layers.
        if case.layers_on_others:
            repository = self._image_names[0].removesuffix(":v1")
            older_version = Image(self._first_image.layers[: case.layers_on_others])
            self._lab.upstream.push(older_version, repository, "v0")
            for node in self.nodes[1:]:
                node.pull(f"{repository}:v0")

    def limit_links(self) -> None:
        """Apply the speed limits that hold from the start. In a case, a speed of 0 means no limit."""
        case = self._case
        if case.registry_mbit:
            self._lab.upstream.namespace.slow_down(case.registry_mbit)
        if case.node_mbit:
            for node in self._lab.nodes.values():
                node.namespace.slow_down(case.node_mbit, both_ways=True, queue_ms=case.queue_ms)
        if case.slow_link and case.slow_link.from_s == 0:
            self._slow_to_tenth_of_registry(self.nodes[case.slow_link.node])

    @contextmanager
    def distant_or_refusing_registry(self) -> Iterator[None]:
        """Give a registry with a speed limit a latency too, and let it refuse the first node if the case says so."""
        registry = self._lab.upstream
        refusal = self._case.refusal
        with ExitStack() as stack:
            if self._case.registry_mbit:
                stack.enter_context(registry.adding_latency(_REGISTRY_ROUND_TRIP_MS))
            if refusal:
                first_node = self.nodes[0]
                stack.enter_context(registry.refusing_requests(first_node.namespace, refusal.status, refusal.path_part))
            yield

    def run_pulls_and_faults(self, began_at: float) -> dict[PlannedPull, Outcome]:
        """Start each pull and fault at its time after `began_at`. Wait for the pulls that count, and return them."""
        case = self._case
        pulls = self._plan_pulls()
        delay_s = 0.0
        for pull in pulls:
            _sleep_until(began_at + delay_s + pull.start_s)
            self._calls[pull.node][pull.image_name] = pull.node.start_pull(pull.image_name, PULL_TIMEOUT_S)

            # A node becomes the root when it requests the config, after several round trips to the registry. A later
            # node could overtake it on the way, and the case would then slow down or refuse a mere child.
            if case.needs_first_node_as_root and pull is pulls[0]:
                self._wait_for_root()
                delay_s = time.time() - began_at

        if case.slow_link and case.slow_link.from_s > 0:
            _sleep_until(began_at + case.slow_link.from_s)
            self._slow_to_tenth_of_registry(self.nodes[case.slow_link.node])

        victim = None
        if case.fault:
            _sleep_until(began_at + FAULT_AT_S)
            victim = self._wait_for_gate() if case.has_cells else self._wait_for_root()
            case.fault(FaultTargets(victim, victim_pulls=self._calls[victim], idle_node=self._lab.nodes[IDLE_NODE]))

        ignored_node = self._choose_ignored_node(victim)
        measured_pulls = [pull for pull in pulls if pull.node is not ignored_node]
        return {pull: self._calls[pull.node][pull.image_name].outcome() for pull in measured_pulls}

    def expected_blobs(self, pulls: Iterable[PlannedPull]) -> set[tuple[Node, str]]:
        """Return the node and the digest of each blob that these pulls must have downloaded."""
        blobs = {(pull.node, digest) for pull in pulls for digest in self._images[pull.image_name].digests}
        # containerd does not download a layer that it has unpacked before.
        unpacked_layers = self._first_image.layers[: self._case.unpacked_layers]
        return blobs - {(self.nodes[0], layer.digest) for layer in unpacked_layers}

    def distinct_layer_bytes(self) -> int:
        """Return the size of all images, in which a shared layer counts once."""
        sizes = {layer.digest: layer.size for image in self._images.values() for layer in image.layers}
        return sum(sizes.values())

    def cancel_pulls_and_heal_lab(self) -> None:
        for calls_of_node in self._calls.values():
            for call in calls_of_node.values():
                call.cancel()
        self._lab.upstream.namespace.full_speed()
        self._lab.repair_and_start()

    def remove_images(self) -> None:
        for node in self._lab.nodes.values():
            for image_name in self._image_names:
                node.remove(image_name)

    def _pull_on_idle_node(self, image_name: str) -> None:
        # The mirrors learn the registry's speed from this pull. Without the limit, they would overrate it.
        if self._case.registry_mbit and not self._case.registry_was_unlimited:
            self._lab.upstream.namespace.slow_down(self._case.registry_mbit)
        self._lab.nodes[IDLE_NODE].pull(image_name)

        first_mirror = self.nodes[0].rykte
        if first_mirror.process.is_running():  # some trials have no mirrors
            wait_until(
                "the first node knows that the idle node holds the image",
                lambda: first_mirror.holders(f"{REGISTRY}/{image_name}"),
                satisfies=lambda holders: IDLE_NODE in holders,
            )

    def _plan_pulls(self) -> list[PlannedPull]:
        """Return the pulls of the case in the order of their starts."""
        pulls = []
        for node_index, node in enumerate(self.nodes):
            for image_index, image_name in enumerate(self._image_names):
                start_s = self._case.start_s(node_index, image_index)
                if start_s < inf:  # otherwise this node does not pull this image
                    pulls.append(PlannedPull(node, image_name, start_s))
        return sorted(pulls, key=lambda pull: pull.start_s)

    def _choose_ignored_node(self, victim: Node | None) -> Node | None:
        """Return the node whose pulls don't count, because the case itself breaks them or slows them down."""
        case = self._case
        if victim is not None:
            return victim if case.ignores_root else None
        if case.slow_link:
            return self.nodes[case.slow_link.node]
        return self.nodes[0] if case.ignores_root else None

    def _slow_to_tenth_of_registry(self, node: Node) -> None:
        node.namespace.slow_down(self._case.registry_mbit // 10, both_ways=True)

    def _wait_for_root(self) -> Node:
        """Return the root of the first image. Without shared downloads, the first node takes its place."""
        first_mirror = self.nodes[0].rykte
        if not first_mirror.process.is_running() or "--no-herd" in first_mirror.options:
            return self.nodes[0]

        root = wait_until("a node is the root", lambda: next(filter(self._is_root, self.nodes), None))
        assert root is not None
        return root

    def _is_root(self, node: Node) -> bool:
        return any(self._first_image.digest in line for line in _log_lines_with(_ROOT_LOG_TEXT, node))

    def _wait_for_gate(self) -> Node:
        gate = wait_until("a gate has children", lambda: next(filter(self._is_gate_with_children, self.nodes), None))
        assert gate is not None
        return gate

    def _is_gate_with_children(self, node: Node) -> bool:
        """Return whether the node is bringing a layer of the first image into its cell, and passes it on."""
        gate_lines = _log_lines_with(_GATE_LOG_TEXT, node)
        missing_digests = [layer.digest for layer in self._first_image.layers if not node.has_file(layer.digest)]
        is_gate = any(digest in line for digest in missing_digests for line in gate_lines)
        return is_gate and bool(node.rykte.api("status")["sharing"]["children"])


def _push_new_images(lab: Lab, case: Case) -> dict[str, Image]:
    """Push images that no node has seen before. Return them by name."""
    prefix = f"herd/{os.getpid()}-{next(_run_numbers)}"
    base = Image.of(f"{prefix}-base", *(int(size * _MB) for size in case.base_layers_mb))
    images = {}
    for index, sizes_mb in enumerate(case.images):
        repository = f"{prefix}-{index}"
        image = Image.of(repository, *(int(size * _MB) for size in sizes_mb))
        if index % 2:  # every second image has the base layers
            image = Image((*base.layers, *image.layers))
        lab.upstream.push(image, repository, "v1")
        images[f"{repository}:v1"] = image
    return images


def _sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.time()))


def _log_lines_with(text: str, node: Node) -> list[str]:
    return [line for line in node.rykte.process.tail(100_000).splitlines() if text in line]
