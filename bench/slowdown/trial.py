"""Runs a case of `bench.slowdown` once in a lab: starts its pulls and events on time, and measures the pulls.

A case has one image. Its *holders* are the nodes that have the image from the start. Its *events* are what goes wrong,
such as a link that becomes slow or a mirror that freezes. A trial ends when the *judged* pulls have ended, which are
those whose time counts. Most cases get two trials, and `start_mirrors` is called only in the second.
"""

import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.idle_share import IdleMeter
from bench.slowdown.cases import Case, Event, Pull
from lab.kubernetes.cgroups import delegate
from lab.nodes.cri import Call, Outcome
from lab.nodes.herd import sent_bytes
from lab.nodes.holders import wait_until_granted
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until

_MB = 1_000_000
_POLL_INTERVAL_S = 0.02
#: A longer queue on a full link would delay the acknowledgements for the other direction.
_QUEUE_MS = 10
#: The earlier pull (`Case.has_history`) downloads for this long.
_EARLIER_PULL_S = 1.5
#: The mirrors get this long to tell each other about the earlier pull.
_SETTLE_S = 1.0
#: The kubelet waits this long before it repeats a failed pull.
_KUBELET_BACK_OFF_S = 10.0
_CGROUPS = Path("/sys/fs/cgroup")


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of one trial."""

    #: The last attempt of each judged pull, by node.
    outcomes: Mapping[int, Outcome]
    attempts: int
    #: The bytes of layers that the registry has sent, divided by the size of the image.
    copies: float
    #: The most memory that a mirror has gained.
    growth_mb: float
    #: The idle share of the machine's CPU time during the first attempt.
    idle_share: float


class Trial:
    """One run of a case. It uses no threads, because a program ends with the thread that has started it."""

    def __init__(self, lab: Lab, case: Case, repository: str) -> None:
        """Push a new image to this repository. Until `start_mirrors`, the nodes use the registry directly."""
        self._lab = lab
        self._case = case
        self._nodes = list(lab.nodes.values())
        self._restarting: set[Node] = set()
        self._clean_up = ExitStack()

        lab.upstream.namespace.full_speed()
        lab.repair_and_start()
        lab.bypass_mirrors()

        self._image = Image.of(repository, *(int(size * _MB) for size in case.layers))
        self._reference = f"{repository}:v1"
        lab.upstream.push(self._image, repository, "v1")

    def start_mirrors(self, options: Sequence[str]) -> None:
        """Give the holders the image, start the mirrors, and do the earlier pull and restarts of the case."""
        holders = [self._nodes[number] for number in self._case.holders]
        for node in holders:
            if any(event.action == "stop_registry" for event in self._case.events):
                self._pull_with_grant(node)
            else:
                node.pull(self._reference)

        for node in self._nodes:
            node.rykte.options = ("--log-level", "info", *options)
        self._lab.start_mirrors()

        if self._case.has_history:
            self._pull_earlier_image()

        if self._case.is_updated:
            for node in self._nodes:
                node.rykte.stop()
                self._lab.start_mirrors(node.name)

        if holders:
            self._wait_until_all_know({holder.name for holder in holders})

    def run(self, timeouts_s: Mapping[int, float]) -> Result:
        """Run the pulls and the events. The pull of each node is ended after its time in `timeouts_s`."""
        self._limit_links()
        with self._clean_up:
            for event in self._case.events:
                if event.at_s == 0:
                    self._apply_event(event)

            sent_before = sent_bytes(self._lab, self._image)
            idle_meter = IdleMeter()
            for node in self._nodes:
                _reset_peak_memory(node)
            memory_before_mb = {node: _peak_memory_mb(node) for node in self._nodes}

            outcomes = self._follow_schedule(timeouts_s)
            idle_share = idle_meter.idle_share()

            attempts = self._repeat_failed_pulls(outcomes, timeouts_s)
            growth_mb = max(_peak_memory_mb(node) - memory_before_mb[node] for node in self._nodes)

        time.sleep(0.2)  # the registry logs a request when it has ended
        registry_bytes = sent_bytes(self._lab, self._image) - sent_before
        copies = registry_bytes / sum(layer.size for layer in self._image.layers)
        return Result(outcomes, attempts, copies, growth_mb, idle_share)

    def _repeat_failed_pulls(self, outcomes: dict[int, Outcome], timeouts_s: Mapping[int, float]) -> int:
        """Try again like the kubelet, if the case allows it, and update `outcomes`. Return the number of attempts."""
        attempts = 1
        while attempts < self._case.attempts and not all(outcome.ok for outcome in outcomes.values()):
            attempts += 1
            time.sleep(_KUBELET_BACK_OFF_S)
            for number, outcome in outcomes.items():
                if not outcome.ok:
                    outcomes[number] = self._nodes[number].try_pull(self._reference, timeouts_s[number])
        return attempts

    def _pull_with_grant(self, holder: Node) -> None:
        """Let the holder pull through its mirror, which thereby learns that other nodes may have the image too."""
        self._lab.start_mirrors(holder.name)
        holder.pull(self._reference)
        wait_until_granted(self._image.digest, holder=holder)

        # The grant stays in containerd. The mirror must forget the registry's speed, since the links have no limit yet.
        holder.rykte.stop()

    def _pull_earlier_image(self) -> None:
        """Let the last node pull another image, from which the mirrors learn the registry's speed."""
        self._limit_links()
        slowest_link_mbit = min(mbit for mbit in (self._case.uplink, self._case.links) if mbit)
        bytes_per_s = slowest_link_mbit * _MB / 8
        size = int(bytes_per_s * _EARLIER_PULL_S)
        self._lab.upstream.push(Image.of("earlier", size), "earlier", "v1")
        self._nodes[-1].pull("earlier:v1")
        time.sleep(_SETTLE_S)

    def _wait_until_all_know(self, holder_names: set[str]) -> None:
        for node in self._nodes:
            wait_until(
                f"{node.name} knows the holders {holder_names}",
                partial(node.rykte.holders, f"{REGISTRY}/{self._reference}"),
                satisfies=holder_names.issubset,
                timeout_s=15,
            )

    def _apply_event(self, event: Event) -> None:
        """Let an event happen. An event for a mirror does nothing if the mirror does not run."""
        node = self._nodes[event.node]
        match event.action:
            case "link" | "sends":
                node.namespace.slow_down(event.value, both_ways=event.action == "link", queue_ms=_QUEUE_MS)
            case "stop_registry":
                self._lab.upstream.process.kill()
            case "refuse":
                self._clean_up.enter_context(
                    self._lab.upstream.refusing_requests(node.namespace, event.value, "/blobs/")
                )
            case _ if not node.rykte.process.is_running():
                pass  # the actions below need a running mirror
            case "cpu":
                _limit_cpu(f"{self._lab.name}-{node.name}", node.rykte.process.pids(), millicores=event.value)
            case "freeze" | "thaw":
                os.killpg(node.rykte.process.pid, signal.SIGSTOP if event.action == "freeze" else signal.SIGCONT)
            case "freeze_worker":
                for pid in node.rykte.process.pids() - {node.rykte.process.pid}:
                    os.kill(pid, signal.SIGSTOP)
            case "kill":
                node.rykte.kill()
            case "restart":
                node.rykte.process.terminate()  # waiting for its end here would delay the other events
                self._restarting.add(node)

    def _follow_schedule(self, timeouts_s: Mapping[int, float]) -> dict[int, Outcome]:
        """Start each pull and event at its time, until the judged pulls have ended. Return their outcomes."""
        later_events = [event for event in self._case.events if event.at_s > 0]
        schedule: list[Pull | Event] = [*self._case.pulls, *later_events]
        schedule.sort(key=lambda step: step.at_s)
        judged_nodes = [pull.node for pull in self._case.pulls if pull.is_judged]

        calls: dict[int, Call] = {}
        began_at = time.monotonic()
        while not all(node in calls and calls[node].is_done() for node in judged_nodes):
            while schedule and schedule[0].at_s <= time.monotonic() - began_at:
                step = schedule.pop(0)
                if isinstance(step, Pull):
                    calls[step.node] = self._start_pull(step, timeouts_s[step.node])
                else:
                    self._apply_event(step)
            self._complete_restarts()
            time.sleep(_POLL_INTERVAL_S)
        return {node: calls[node].outcome() for node in judged_nodes}

    def _start_pull(self, pull: Pull, timeout_s: float) -> Call:
        call = self._nodes[pull.node].start_pull(self._reference, min(pull.cancel_after_s, timeout_s))
        self._clean_up.callback(call.cancel)
        return call

    def _complete_restarts(self) -> None:
        """Start each mirror that has ended since its event `restart`."""
        for node in list(self._restarting):
            if not node.rykte.process.is_running():
                self._restarting.remove(node)
                node.rykte.start()

    def _limit_links(self) -> None:
        if self._case.uplink:
            self._lab.upstream.namespace.slow_down(self._case.uplink, queue_ms=2 * _QUEUE_MS)
        if self._case.links:
            for node in self._nodes:
                node.namespace.slow_down(self._case.links, both_ways=True, queue_ms=_QUEUE_MS)


def _peak_memory_mb(node: Node) -> float:
    """Return the sum of the highest resident memory of the mirror's processes."""
    kibibytes = 0
    for pid in node.rykte.process.pids():
        with suppress(OSError, IndexError):  # the process has ended
            kibibytes += int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])
    return kibibytes * 1024 / _MB


def _reset_peak_memory(node: Node) -> None:
    """Let `_peak_memory_mb` start again from the current memory."""
    for pid in node.rykte.process.pids():
        with suppress(FileNotFoundError, ProcessLookupError):
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # see proc_pid_clear_refs(5)


def _limit_cpu(name: str, pids: set[int], millicores: int) -> None:
    """Move processes into a cgroup with a CPU limit. The lab removes the groups whose names begin with its own."""
    quota_us = millicores * 100  # of the default period of 100 ms
    is_version_1 = (_CGROUPS / "cpu").is_dir()
    if is_version_1:
        quota_file = _CGROUPS / "cpu" / name / "cpu.cfs_quota_us"
    else:
        delegate(_CGROUPS)
        quota_file = _CGROUPS / name / "cpu.max"

    group = quota_file.parent
    group.mkdir(exist_ok=True)
    quota_file.write_text(str(quota_us))
    for pid in pids:
        with suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))
