"""Lets the nodes of a running lab pull the images of one case, and measures them. `measure_pulls` has the steps.

Nodes that pull the same new image share one download. The *root* gets it from the registry, and passes it on to its
*children*. If the cluster is divided into *cells*, a *gate* brings each layer into its cell. Many cases break the root
or a gate in mid-download, and the mirrors' logs tell which node that is. The *idle node* pulls nothing during the
measurement, but may hold an image from before.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import count, pairwise
from math import inf
from pathlib import Path
from threading import Event, Thread

from bench.herd.cases import FAULT_AT_S, IDLE_NODE, PULL_TIMEOUT_S, Case, FaultTargets
from bench.idle_share import IdleMeter
from lab.nodes.cri import Call
from lab.nodes.herd import unpack_and_discard
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.process import Process
from lab.process_stat import ProcessStat
from lab.waiting import wait_until

_MB = 1_000_000
_REGISTRY_ROUND_TRIP_MS = 20
_SAMPLE_INTERVAL_S = 0.1
#: If fewer bytes move between two samples, they are only gossip and messages.
_MIN_CONTENT_BYTES = 32_000
#: What a mirror logs when it becomes the root of an image, or the gate for a layer.
_ROOT_LOG_TEXT = "downloading an image from the registry for the cluster"
_GATE_LOG_TEXT = "bringing content into this node's cell"
_run_numbers = count()


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of one row."""

    #: The bytes that the registry has sent, divided by the size of the images. Its column is `uplink`.
    copies: float
    #: The time until the last node has the last blob, and until the last pull has ended.
    on_disk_s: float
    done_s: float
    #: The longest pull of those that were planned later than the start.
    late_s: float
    #: The longest time in which no node got a part of a layer.
    still_s: float
    mirrors_cpu_s: float
    containerds_cpu_s: float
    idle_share: float
    #: The pulls that have failed, plus the nodes that lack a blob or have a wrong one.
    failures: int


@dataclass(frozen=True, slots=True)
class _PlannedPull:
    node: Node
    image_name: str
    start_s: float


def measure_pulls(lab: Lab, case: Case) -> Result:
    """Let the nodes pull new images of this case, and delete the images afterwards."""
    rollout = _Rollout(lab, case)
    rollout.give_nodes_their_content()
    rollout.limit_links()
    earlier_request_count = len(lab.upstream.requests())

    with ExitStack() as conditions:
        if case.registry_mbit:
            conditions.enter_context(lab.upstream.adding_latency(_REGISTRY_ROUND_TRIP_MS))
        if case.refusal:
            first_node = rollout.nodes[0].namespace
            conditions.enter_context(
                lab.upstream.refusing_requests(first_node, case.refusal.status, case.refusal.path_part)
            )
        traffic_times = conditions.enter_context(_record_traffic_times(rollout.nodes))
        mirrors_before_s, containerds_before_s = _cpu_s_of_mirrors_and_containerds(lab)
        idle_meter = IdleMeter()

        began_at = time.time()
        measured_pulls = rollout.start_pulls_and_faults(began_at)
        outcomes = {pull: rollout.calls[pull.node][pull.image_name].outcome() for pull in measured_pulls}
        done_s = time.time() - began_at

        mirrors_after_s, containerds_after_s = _cpu_s_of_mirrors_and_containerds(lab)
        idle_share = idle_meter.idle_share()

    # A blob's file was last written when its download ended. Unpacking, which comes later, does not count for that.
    blobs = rollout.expected_blobs(measured_pulls)
    stored_at = [node.containerd.blob(digest).stat().st_mtime for node, digest in blobs if node.has_file(digest)]
    on_disk_s = max(stored_at, default=began_at) - began_at
    damaged_nodes = {node.name for node, digest in blobs if not _is_intact(node, digest, may_lack=case.discards_layers)}

    # Pulls that are not measured may still run. End them first, so that their bytes are in the registry's log too.
    rollout.cancel_pulls_and_heal_lab()
    time.sleep(0.5)  # the registry logs a request when it has ended
    registry_bytes = sum(request.sent_bytes for request in lab.upstream.requests()[earlier_request_count:])
    rollout.remove_images()

    problems = [str(outcome) for outcome in outcomes.values() if not outcome.ok]
    problems += [f"{name} lacks a blob, or has a wrong one" for name in damaged_nodes]
    for problem in problems:
        print(problem)

    return Result(
        copies=registry_bytes / rollout.distinct_layer_bytes(),
        on_disk_s=on_disk_s,
        done_s=done_s,
        late_s=max((outcome.seconds for pull, outcome in outcomes.items() if pull.start_s > 0), default=0.0),
        still_s=_longest_standstill_s(traffic_times, until=began_at + on_disk_s),
        mirrors_cpu_s=mirrors_after_s - mirrors_before_s,
        containerds_cpu_s=containerds_after_s - containerds_before_s,
        idle_share=idle_share,
        failures=len(problems),
    )


class _Rollout:
    """The images and the pulls of one run of a case. Creating it pushes new images to the registry."""

    def __init__(self, lab: Lab, case: Case) -> None:
        self._lab = lab
        self._case = case
        self.nodes = list(lab.nodes.values())[: case.nodes]
        self._images = _push_new_images(lab, case)
        self._image_names = list(self._images)
        self._first_image = self._images[self._image_names[0]]
        #: The pulls that have started, by node and by the image's name.
        self.calls: dict[Node, dict[str, Call]] = {node: {} for node in self.nodes}

    def give_nodes_their_content(self) -> None:
        """Store the images and layers that some nodes have before the case begins."""
        case = self._case
        for index in case.held_by_idle_node:
            self._pull_on_idle_node(self._image_names[index])

        if case.unpacked_layers:
            unpack_and_discard(self._lab, self.nodes[0], Image(self._first_image.layers[: case.unpacked_layers]))

        if case.layers_on_others:
            repository = self._image_names[0].removesuffix(":v1")
            older_version = Image(self._first_image.layers[: case.layers_on_others])
            self._lab.upstream.push(older_version, repository, "v0")
            for node in self.nodes[1:]:
                node.pull(f"{repository}:v0")

    def limit_links(self) -> None:
        case = self._case
        if case.registry_mbit:
            self._lab.upstream.namespace.slow_down(case.registry_mbit)
        if case.node_mbit:
            for node in self._lab.nodes.values():
                node.namespace.slow_down(case.node_mbit, both_ways=True, queue_ms=case.queue_ms)
        if case.slow_link and case.slow_link.from_s == 0:
            self._slow_to_tenth_of_registry(self.nodes[case.slow_link.node])

    def start_pulls_and_faults(self, began_at: float) -> list[_PlannedPull]:
        """Start each pull and each fault at its time after `began_at`. Return the pulls that are to be measured."""
        case = self._case
        pulls = self._plan_pulls()
        for pull in pulls:
            _sleep_until(began_at + pull.start_s)
            self.calls[pull.node][pull.image_name] = pull.node.start_pull(pull.image_name, PULL_TIMEOUT_S)

        # The pulls of a node that the case breaks or slows down say nothing about the herd, so they may be left out.
        ignored_node = self.nodes[0] if case.ignores_root else None

        if case.slow_link:
            ignored_node = self.nodes[case.slow_link.node]
            if case.slow_link.from_s > 0:
                _sleep_until(began_at + case.slow_link.from_s)
                self._slow_to_tenth_of_registry(ignored_node)

        if case.fault:
            _sleep_until(began_at + FAULT_AT_S)
            root = self._wait_for_gate() if case.has_cells else self._find_root()
            case.fault(FaultTargets(root, self.calls[root], self._lab.nodes[IDLE_NODE]))
            ignored_node = root if case.ignores_root else None

        return [pull for pull in pulls if pull.node is not ignored_node]

    def expected_blobs(self, pulls: Sequence[_PlannedPull]) -> set[tuple[Node, str]]:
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
        for calls_of_node in self.calls.values():
            for call in calls_of_node.values():
                call.cancel()
        self._lab.upstream.namespace.full_speed()
        self._lab.repair_and_start()

    def remove_images(self) -> None:
        for node in self._lab.nodes.values():
            for image_name in self._image_names:
                node.remove(image_name)

    def _pull_on_idle_node(self, image_name: str) -> None:
        if self._case.registry_mbit and not self._case.registry_was_unlimited:
            self._lab.upstream.namespace.slow_down(self._case.registry_mbit)
        self._lab.nodes[IDLE_NODE].pull(image_name)

        first_mirror = self.nodes[0].rykte
        if first_mirror.process.is_running():
            last_layer = self._images[image_name].layers[-1]
            wait_until(
                "the first node knows that the idle node holds the image",
                lambda: first_mirror.holders(last_layer.digest),
                satisfies=lambda holders: IDLE_NODE in holders,
            )

    def _plan_pulls(self) -> list[_PlannedPull]:
        """Return the pulls of the case in the order of their starts."""
        pulls = []
        for node_index, node in enumerate(self.nodes):
            for image_index, image_name in enumerate(self._image_names):
                start_s = self._case.start_s(node_index, image_index)
                if start_s < inf:
                    pulls.append(_PlannedPull(node, image_name, start_s))
        return sorted(pulls, key=lambda pull: pull.start_s)

    def _slow_to_tenth_of_registry(self, node: Node) -> None:
        node.namespace.slow_down(self._case.registry_mbit // 10, both_ways=True)

    def _find_root(self) -> Node:
        """Return the root of the first image. Without mirrors there is none, and the first node takes its place."""
        for node in self.nodes:
            if any(self._first_image.digest in line for line in _log_lines_with(_ROOT_LOG_TEXT, node)):
                return node
        return self.nodes[0]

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


def _is_intact(node: Node, digest: str, *, may_lack: bool) -> bool:
    return node.has_intact(digest) or (may_lack and not node.has_file(digest))


@contextmanager
def _record_traffic_times(nodes: Sequence[Node]) -> Iterator[list[float]]:
    """Yield a list that gets the time of each sample in which the nodes have received content."""
    traffic_times: list[float] = []
    # /proc/PID/net/dev has the counters of the process's network namespace. The first is that of the received bytes.
    counter_files = [Path(f"/proc/{node.containerd.process.pid}/net/dev") for node in nodes]
    should_stop = Event()

    def take_samples() -> None:
        received_bytes: dict[Path, int] = {}
        while not should_stop.wait(_SAMPLE_INTERVAL_S):
            total_before = sum(received_bytes.values())
            for file in counter_files:
                with suppress(OSError, IndexError):  # this containerd was killed
                    received_bytes[file] = int(file.read_text().partition("eth0:")[2].split()[0])
            if sum(received_bytes.values()) - total_before > _MIN_CONTENT_BYTES:
                traffic_times.append(time.time())

    thread = Thread(target=take_samples)
    thread.start()
    try:
        yield traffic_times
    finally:
        should_stop.set()
        thread.join()


def _longest_standstill_s(traffic_times: Sequence[float], *, until: float) -> float:
    """Return the longest time without traffic. Two samples in a row mean that there was no such time between them."""
    times = [moment for moment in traffic_times if moment < until + _SAMPLE_INTERVAL_S]
    return max((later - earlier - _SAMPLE_INTERVAL_S for earlier, later in pairwise(times)), default=0.0)


def _cpu_s_of_mirrors_and_containerds(lab: Lab) -> tuple[float, float]:
    """Return the CPU seconds that all mirrors, and that all containerds have used so far."""
    mirrors_s = sum(_session_cpu_s(node.rykte.process) for node in lab.nodes.values())
    containerds_s = sum(_session_cpu_s(node.containerd.process) for node in lab.nodes.values())
    return mirrors_s, containerds_s


def _session_cpu_s(leader: Process) -> float:
    """Return the CPU seconds of the living processes in the session of `leader`, or 0 if `leader` has ended."""
    if not leader.is_running():
        return 0.0

    cpu_s = 0.0
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            stat = ProcessStat.read(int(directory.name))
        except OSError:
            continue  # the process has ended in the meantime
        if stat.session == leader.pid:
            cpu_s += stat.own_cpu_s
    return cpu_s
