"""Runs the pulls and events of a case in a lab, and measures them."""

import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.herd import machine_ticks
from bench.slowdown.cases import Case, Event, Pull
from lab.kubernetes.cgroups import delegate
from lab.nodes.cri import Call, Outcome
from lab.nodes.herd import sent_bytes
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until

_MB = 1_000_000
_POLL_S = 0.02
#: A longer queue on a full link would delay the acknowledgements for the other direction.
_QUEUE_MS = 10
#: The earlier pull downloads for this long. The mirrors then get `_SETTLE_S` to tell each other about it.
_HISTORY_S, _SETTLE_S = 1.5, 1.0
#: The kubelet waits this long before it repeats a failed pull.
_BACK_OFF_S = 10.0
_CGROUPS = Path("/sys/fs/cgroup")


@dataclass(frozen=True, slots=True)
class Run:
    """The figures of one run. `outcomes` has the last attempt of each judged pull, by node."""

    outcomes: Mapping[int, Outcome]
    attempts: int
    copies: float
    growth_mb: float
    idle: float


class Stage:
    """One run of a case. It uses no threads, because a program ends with the thread that has started it."""

    def __init__(self, lab: Lab, case: Case, name: str) -> None:
        """Push a new image for this run. Until `start_mirrors`, the nodes use the registry directly."""
        self._lab, self._case = lab, case
        self._nodes = list(lab.nodes.values())
        self._restarting: set[Node] = set()
        self._undo = ExitStack()
        lab.upstream.namespace.full_speed()
        lab.heal()
        lab.without_mirrors()
        self._image = Image.of(name, *(int(size * _MB) for size in case.layers))
        self._reference = f"{name}:v1"
        lab.upstream.push(self._image, name, "v1")

    def start_mirrors(self, options: Sequence[str]) -> None:
        """Give the holders the image, start the mirrors, and let them go through the history of the case."""
        lab, case = self._lab, self._case
        holders = [self._nodes[number] for number in case.holders]
        for node in holders:
            node.pull(self._reference)
        for node in self._nodes:
            node.rykte.options = ("--log-level", "info", *options)
        lab.start_mirrors()
        if case.has_history:
            self._limit_links()
            speed = min(each for each in (case.uplink, case.links) if each)
            lab.upstream.push(Image.of("earlier", int(speed * _MB / 8 * _HISTORY_S)), "earlier", "v1")
            self._nodes[-1].pull("earlier:v1")
            time.sleep(_SETTLE_S)
        for node in self._nodes if case.is_updated else ():
            node.rykte.stop()
            lab.start_mirrors(node.name)
        for node in self._nodes if holders else ():
            wait_until(f"{node.name} knows the holders", partial(self._knows, node, holders), timeout_s=15)

    def play(self, limits_s: Mapping[int, float]) -> Run:
        """Run the pulls and the events. The pull of each node is ended after its time in `limits_s`."""
        case = self._case
        self._limit_links()
        with self._undo:
            for event in case.events:
                if not event.at_s:
                    self.apply(event)
            sent, ticks = sent_bytes(self._lab, self._image), machine_ticks()
            memory_mb = [_reset_peak_mb(node) for node in self._nodes]
            outcomes, attempts = self._follow_schedule(limits_s), 1
            idle, total = (after - before for after, before in zip(machine_ticks(), ticks, strict=True))
            while attempts < case.attempts and (failed := [node for node, each in outcomes.items() if not each.ok]):
                attempts += 1
                time.sleep(_BACK_OFF_S)
                outcomes |= {node: self._nodes[node].try_pull(self._reference, limits_s[node]) for node in failed}
            growth_mb = max(_peak_mb(node) - before for node, before in zip(self._nodes, memory_mb, strict=True))
        time.sleep(0.2)  # the registry logs a request when it has ended
        copies = (sent_bytes(self._lab, self._image) - sent) / sum(layer.size for layer in self._image.layers)
        return Run(outcomes, attempts, copies, growth_mb, idle / max(total, 1))

    def apply(self, event: Event) -> None:
        """Let an event happen. An event for a mirror does nothing if the mirror does not run."""
        node = self._nodes[event.node]
        match event.action:
            case "link" | "sends":  # the node's link, or only its outgoing direction, gets `value` Mbit/s
                node.namespace.slow_down(event.value, both_ways=event.action == "link", queue_ms=_QUEUE_MS)
            case "stop_registry":
                self._lab.upstream.process.kill()
            case "refuse":  # the registry responds to this node's requests for blobs with the status `value`
                self._undo.enter_context(self._lab.upstream.refusing(node.namespace, event.value, "/blobs/"))
            case _ if not node.rykte.process.is_running():
                pass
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

    def _follow_schedule(self, limits_s: Mapping[int, float]) -> dict[int, Outcome]:
        """Start each pull and event at its time, until the judged pulls have ended. Return their outcomes."""
        case = self._case
        schedule = sorted([*case.pulls, *(event for event in case.events if event.at_s)], key=lambda each: each.at_s)
        judged = [pull.node for pull in case.pulls if pull.is_judged]
        calls: dict[int, Call] = {}
        began = time.monotonic()
        while not all(node in calls and calls[node].is_done() for node in judged):
            while schedule and schedule[0].at_s <= time.monotonic() - began:
                step = schedule.pop(0)
                if isinstance(step, Pull):
                    limit_s = min(step.cancel_after_s, limits_s[step.node])
                    calls[step.node] = self._nodes[step.node].start_pull(self._reference, limit_s)
                    self._undo.callback(calls[step.node].cancel)
                else:
                    self.apply(step)
            for node in [node for node in self._restarting if not node.rykte.process.is_running()]:
                self._restarting.remove(node)
                node.rykte.start()
            time.sleep(_POLL_S)
        return {node: calls[node].outcome() for node in judged}

    def _limit_links(self) -> None:
        if self._case.uplink:
            self._lab.upstream.namespace.slow_down(self._case.uplink, queue_ms=2 * _QUEUE_MS)
        for node in self._nodes if self._case.links else ():
            node.namespace.slow_down(self._case.links, both_ways=True, queue_ms=_QUEUE_MS)

    def _knows(self, node: Node, holders: Sequence[Node]) -> bool:
        return node.rykte.holders(self._image.layers[-1].digest) >= {holder.name for holder in holders}


def _peak_mb(node: Node) -> float:
    """Return the sum of the highest resident memory of the mirror's processes."""
    kibibytes = 0
    for pid in node.rykte.process.pids():
        with suppress(OSError, IndexError):  # the process has ended
            kibibytes += int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])
    return kibibytes * 1024 / _MB


def _reset_peak_mb(node: Node) -> float:
    """Let `_peak_mb` start again from the current memory, and return that."""
    for pid in node.rykte.process.pids():
        with suppress(FileNotFoundError, ProcessLookupError):
            Path(f"/proc/{pid}/clear_refs").write_text("5")
    return _peak_mb(node)


def _limit_cpu(name: str, pids: set[int], millicores: int) -> None:
    """Move processes into a cgroup with a CPU limit. The lab removes the groups whose names begin with its own."""
    quota_us = millicores * 100  # of the default period of 100 ms
    if (_CGROUPS / "cpu").is_dir():
        group, file = _CGROUPS / "cpu" / name, "cpu.cfs_quota_us"
    else:
        delegate(_CGROUPS)
        group, file = _CGROUPS / name, "cpu.max"
    group.mkdir(exist_ok=True)
    (group / file).write_text(str(quota_us))
    for pid in pids:
        with suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))
