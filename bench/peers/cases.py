"""The cases. Each measurement has a new lab, so that no candidate knows anything from an earlier one."""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.dataplane.measure import cpu_seconds, resident_megabytes, tree
from bench.peers.candidates import NODES, NoMirror, Refused
from lab.nodes.containerd import Release
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node

#: The figures of one measurement by name, and a `remark` if something went wrong.
Result = dict[str, float | str]
_REPOSITORY, _TAG = "team/app", "v1"
_IMAGE = f"{_REPOSITORY}:{_TAG}"
_UPLINK_MBIT, _ROUND_TRIP_MS = 200, 20
_DISCARD = "  discard_unpacked_layers = true\n"
#: A pull with a fault is stopped after this time, which is ten times as long as it takes from the registry.
_FAULT_LIMIT_S = 20.0
#: The pull begins this long after the outage.
_OUTAGE_S = 5.0
#: The kubelet's pause after a failed pull.
_RETRY_S = 10.0
#: Mirrors get this time after their start and after a pull, to tell each other what they have.
_SPREAD_S = 1.0


@dataclass(frozen=True, slots=True)
class Content:
    """An image: random bytes, or the directory of an OCI layout."""

    source: Image | Path
    size: int


class Stage:
    """A lab in which a candidate runs, and whose registry has the image."""

    def __init__(self, lab: Lab, candidate: NoMirror, content: Content) -> None:
        self.upstream = lab.upstream
        self.candidate = candidate
        self.nodes = candidate.nodes
        self.size = content.size
        self.holders = [candidate.holder]
        if isinstance(content.source, Image):
            lab.upstream.push(content.source, _REPOSITORY, _TAG)
        else:
            lab.upstream.push_layout(content.source, _REPOSITORY, _TAG)

    @contextmanager
    def uplink(self) -> Iterator[None]:
        """Limit the registry's speed, and delay its packets."""
        self.upstream.namespace.slow_down(_UPLINK_MBIT)
        with self.upstream.far_away(_ROUND_TRIP_MS):
            yield

    def seed(self) -> None:
        """Let the first node and all further holders pull the image, if there is a mirror that can profit from it."""
        for node in (self.nodes[0], *self.holders[1:]) if self.candidate.processes else ():
            node.pull(_IMAGE, 300)
            self._registry_bytes()
            time.sleep(_SPREAD_S)

    def pull(self, nodes: Sequence[Node], limit_s: float = 600, fault: Callable[[Node], None] | None = None) -> Result:
        """Let these nodes pull at the same time. When half of the image is sent, `fault` gets the busiest holder."""
        before = {holder: holder.namespace.sent_bytes() for holder in self.holders}
        sent, cpu = self.upstream.namespace.sent_bytes(), self._cpu_s()
        pulls = [node.start_pull(_IMAGE, limit_s) for node in nodes]
        while fault and not all(pull.is_done() for pull in pulls):
            served = {holder: holder.namespace.sent_bytes() - before[holder] for holder in self.holders}
            if sum(served.values()) > self.size / 2:
                fault(max(served, key=served.__getitem__))
                break
            time.sleep(0.02)
        outcomes = [pull.outcome() for pull in pulls]
        for outcome in outcomes:
            if not outcome.ok:
                print(f"{self.candidate.name}: {outcome.status}: {outcome.message}", file=sys.stderr)
                is_late = outcome.seconds >= limit_s - 0.5
                return {"remark": f"not done after {limit_s:g} s" if is_late else "the pull fails"}
        result: Result = {"seconds": max(outcome.seconds for outcome in outcomes)}
        if self.candidate.processes and not fault:
            result["cpu_s"] = self._cpu_s() - cpu
        return result | {"copies": (self._registry_bytes() - sent) / self.size}

    def _cpu_s(self) -> float:
        return sum(cpu_seconds(each.pid) for each in self.candidate.processes.values() if each.is_running())

    def _registry_bytes(self) -> int:
        """Return the bytes that the registry has sent, when it has stopped. A cache may still download after a pull."""
        before, now = -1_000_000, self.upstream.namespace.sent_bytes()
        while now - before > 100_000:
            time.sleep(0.2)
            before, now = now, self.upstream.namespace.sent_bytes()
        return now


def _new(stage: Stage) -> Result:
    with stage.uplink():
        return stage.pull(stage.nodes)


def _fast_registry(stage: Stage) -> Result:
    return stage.pull(stage.nodes)


def _held(stage: Stage) -> Result:
    stage.seed()
    with stage.uplink():
        return stage.pull(stage.nodes[1:2])


def _holder_fails(stage: Stage, fault: Callable[[Node], None]) -> Result:
    with stage.uplink():
        stage.seed()  # over the slow uplink, or Rykte would leave the slow holder before the fault
        for holder in stage.holders:
            holder.namespace.slow_down(_UPLINK_MBIT)
        return stage.pull(stage.nodes[1:2], _FAULT_LIMIT_S, fault)


def _holder_killed(stage: Stage) -> Result:
    return _holder_fails(stage, lambda holder: stage.candidate.processes[holder].kill())


def _one_of_two_killed(stage: Stage) -> Result:
    if stage.nodes[2] in stage.candidate.processes:  # there is only one cache
        stage.holders.append(stage.nodes[2])
    return _holder_killed(stage)


def _holder_cut(stage: Stage) -> Result:
    return _holder_fails(stage, lambda holder: holder.namespace.cut())


def _outage(stage: Stage, *, is_new: bool = False) -> Result:
    stage.upstream.push(Image.of("earlier", 100_000), "team/earlier", _TAG)
    for node in stage.nodes:
        if not (is_new and node is stage.nodes[1]):
            node.pull(f"team/earlier:{_TAG}")
    stage.seed()
    stage.upstream.process.kill()
    if not stage.candidate.processes:
        return stage.pull(stage.nodes[1:2], _FAULT_LIMIT_S)
    time.sleep(_OUTAGE_S)
    began = time.monotonic()
    result = stage.pull(stage.nodes[1:2], _FAULT_LIMIT_S)
    if "seconds" in result:
        return result
    time.sleep(_RETRY_S)
    waited_s = time.monotonic() - began
    result = stage.pull(stage.nodes[1:2], _FAULT_LIMIT_S)
    if "seconds" in result:
        return {"seconds": waited_s + float(result["seconds"]), "remark": "needs a retry"}
    return result


def _moved_tag(stage: Stage) -> Result:
    stage.seed()
    newer = Image.of("newer", 100_000)
    stage.upstream.push(newer, _REPOSITORY, _TAG)
    result = stage.pull(stage.nodes[1:2])
    if "remark" in result:
        return result
    return {"remark": f"gets the {'new' if stage.nodes[1].points_to(_IMAGE) == newer.digest else 'old'} image"}


def _idle(stage: Stage) -> Result:
    candidate = stage.candidate
    if not candidate.processes:
        return {}
    stage.seed()
    stage.nodes[1].pull(_IMAGE, 300)
    time.sleep(3)
    memory_mb = sum(map(resident_megabytes, tree(candidate.processes[candidate.holder].pid)))
    return {"memory_mb": memory_mb, "ready_s": candidate.restart_holder()}


@dataclass(frozen=True, slots=True)
class Case:
    """What is measured. `{image}` in the title becomes the kind and size of the image."""

    title: str
    measure: Callable[[Stage], Result]
    #: The figures that the table shows. The plot shows the first one.
    figures: Sequence[str] = ("seconds", "copies")
    is_real: bool = True
    #: Whether containerd deletes layers after it has unpacked them.
    discards: bool = False


CASES = {
    "new": Case("4 nodes pull a new image over 200 Mbit/s ({image})", _new, is_real=False),
    "new-real": Case("4 nodes pull a new image over 200 Mbit/s ({image})", _new),
    "fast-registry": Case("4 nodes pull a new image from a registry without a limit ({image})", _fast_registry),
    "held": Case("Another node has the image ({image})", _held, ("seconds", "cpu_s"), is_real=False),
    "held-real": Case("Another node has the image ({image})", _held, ("seconds", "cpu_s")),
    "discards": Case("Another node has the image, but containerd discards layers ({image})", _held, discards=True),
    "holder-killed": Case("The holder's mirror is killed in the middle ({image})", _holder_killed),
    "one-of-two-killed": Case("One of two holders is killed in the middle ({image})", _one_of_two_killed),
    "holder-cut": Case("The holder's machine dies in the middle ({image})", _holder_cut),
    "outage": Case("The registry is down, and another node has the image ({image})", _outage, ("seconds",)),
    "outage-new-node": Case(
        "The registry is down, and a node without images pulls ({image})", partial(_outage, is_new=True), ("seconds",)
    ),
    "moved-tag": Case("A tag has moved, and another node has the old image", _moved_tag, ()),
    "idle": Case("One idle mirror", _idle, ("memory_mb", "ready_s")),
}


def measure(case: Case, candidate: NoMirror, content: Content, release: Release) -> Result:
    """Run one case with one candidate. A pull that fails and a mirror that refuses to start are results too."""
    with Lab(release, NODES, immutable_tags="") as lab:
        for node in lab.nodes.values() if case.discards else ():
            config = node.containerd.config
            config.write_text(config.read_text().replace("  snapshotter =", _DISCARD + "  snapshotter ="))
        lab.heal()
        candidate.install(lab)
        try:
            candidate.start()
            stage = Stage(lab, candidate, content)
            time.sleep(_SPREAD_S if len(candidate.processes) > 1 else 0)
            return case.measure(stage)
        except Refused as refusal:
            print(f"{candidate.name}: {refusal}", file=sys.stderr)
            return {"remark": "refuses to start"}
        finally:
            for process in candidate.processes.values():
                process.kill()  # a graceful stop would take seconds
