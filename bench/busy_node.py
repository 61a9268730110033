"""Measures pulls on a node whose pods use all its CPU time. There, the mirror's CPU request acts as a limit.

When a node's CPUs are full, the kernel divides them among the pods in proportion to their requests. A mirror that
requests 125 millicores then gets no more than that, while containerd runs outside of the pods and gets much more. So a
pull through the mirror could be slower than a pull from the registry.

Method: real containerds run in network namespaces. The busy node has one core, and two other nodes and the registry
share the remaining ones. It has the cgroups that the kubelet would create with cgroup v1: containerd has the same
weight as all pods together, and each pod has the weight of its request. One pod requests all that the mirror leaves,
and never sleeps. Each pull has a new image of 12 gzipped layers, and no link has a limit.

The pulls without a mirror and those with each CPU request take turns. `seconds` is the time of the slowest node, as the
median of the rounds, and `ratio` compares it with the time without a mirror. The cases are named for the busy node:

  receiver   the busy node pulls an image that an idle node has
  holder     an idle node pulls an image that only the busy node has
  root       all three nodes pull a new image, and the busy one begins half a second earlier, so that it downloads
             the image from the registry for all three

Usage: python -m bench.busy_node [CASE...] [--megabytes 60] [--millicores 125 250]; needs root, two cores
and `make setup`.
"""

import argparse
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from statistics import median

import yaml

from bench.gzip_layer import gzip_image
from bench.table import ROOT
from lab.kubernetes.cgroups import delegate
from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.herd import sent_bytes
from lab.nodes.lab import Lab
from lab.nodes.node import Node, PullFailed
from lab.nodes.process import Process
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until

#: A pull should take at most this many times as long as without a mirror.
_TARGET_RATIO = 1.5
#: What the pods of a node with one core may request together, in millicores.
_ALLOCATABLE_MILLICORES = 940
#: The first node of a case begins its pull this much earlier than the others.
_HEAD_START_S = 0.5
#: The mirrors get this long to finish their work on an earlier pull.
_SETTLE_S = 1.0
_PULL_TIMEOUT_S = 600.0
_CGROUPS = Path("/sys/fs/cgroup")
_image_numbers = count()


@dataclass(frozen=True)
class Case:
    """The nodes that have the image, and those that pull it."""

    holders: tuple[str, ...]
    pullers: tuple[str, ...]


CASES = {
    "receiver": Case(holders=("n2",), pullers=("busy",)),
    "holder": Case(holders=("busy",), pullers=("n2",)),
    "root": Case(holders=(), pullers=("busy", "n2", "n3")),
}


@dataclass(frozen=True)
class Measurement:
    #: The time of the slowest pull.
    seconds: float
    #: The bytes that the registry has sent, divided by the size of the image.
    copies: float


#: The rounds of a case, by the mirror's CPU request in millicores. None stands for the pulls without a mirror.
MeasurementsByRequest = dict[int | None, list[Measurement]]


class BusyNode:
    """Confines the running programs of a node to one core, and divides that core by cgroups of version 1 or 2."""

    def __init__(self, lab: Lab, node: Node, core: int) -> None:
        self._core = core
        is_version_1 = (_CGROUPS / "cpu").is_dir()
        self._weight_file = "cpu.shares" if is_version_1 else "cpu.weight"
        # The lab removes the groups whose names begin with its own.
        self._cgroup = (_CGROUPS / "cpu" if is_version_1 else _CGROUPS) / f"{lab.name}-{node.name}"

        # `system` has containerd. The two pods are the mirror's, and one with an endless loop.
        subgroups = [self._cgroup / name for name in ("system", "pods", "pods/mirror", "pods/work")]
        for group in (self._cgroup, *subgroups):
            if not is_version_1:
                delegate(group.parent)
            group.mkdir()

        self._move_to_cgroup_and_core(node.containerd.process, "system")
        self._move_to_cgroup_and_core(node.rykte.process, "pods/mirror")
        loop = ["sh", "-c", "while :; do :; done"]
        self._busy_loop = Process(loop, node.namespace, Path("/etc/hosts"), lab.directory / "work.log")

    @contextmanager
    def under_full_load(self, millicores: int) -> Iterator[None]:
        """Keep the core full, while the mirror's pod has this request."""
        # Only the ratio of the weights counts, so millicores serve in both versions.
        (self._cgroup / "pods/mirror" / self._weight_file).write_text(str(millicores))
        (self._cgroup / "pods/work" / self._weight_file).write_text(str(_ALLOCATABLE_MILLICORES - millicores))
        self._busy_loop.start()
        try:
            self._move_to_cgroup_and_core(self._busy_loop, "pods/work")
            yield
        finally:
            self._busy_loop.kill()

    def _move_to_cgroup_and_core(self, process: Process, group: str) -> None:
        for pid in process.pids():
            with suppress(ProcessLookupError):
                (self._cgroup / group / "cgroup.procs").write_text(str(pid))
            for thread in Path("/proc").glob(f"{pid}/task/*"):
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), {self._core})


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="default: all")
    parser.add_argument("--megabytes", type=int, default=60, help="the compressed size of the image")
    parser.add_argument(
        "--millicores",
        type=int,
        nargs="+",
        default=[_read_chart_millicores()],
        help="the pod's requests; default: the chart's",
    )
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if unknown := [name for name in options.cases if name not in CASES]:
        parser.error(f"there is no case {unknown[0]!r}; choose from {', '.join(CASES)}")
    # Each of the two pods needs a weight of at least 2, the minimum of cgroup v1.
    if not all(2 <= each <= _ALLOCATABLE_MILLICORES - 2 for each in options.millicores):
        parser.error(f"--millicores {options.millicores}: choose requests from 2 to {_ALLOCATABLE_MILLICORES - 2}")
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("this process may use only one core; run it on a machine with two or more")
    return options


def main() -> None:
    """Run the benchmark and print the table."""
    options = _parse_options()
    busy_core, *other_cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, other_cores)  # the lab's programs inherit this

    with Lab(DEFAULT_RELEASE, ("busy", "n2", "n3")) as lab:
        lab.repair_and_start()
        for node in lab.nodes.values():
            node.rykte.options = ("--log-level", "info")
        lab.start_mirrors()
        busy = BusyNode(lab, lab.nodes["busy"], busy_core)

        print(f"{'case':10}{'request':>10}{'seconds':>9}{'range':>16}{'copies':>8}{'ratio':>7}")
        for name in options.cases or CASES:
            measurements: MeasurementsByRequest = {request: [] for request in (None, *options.millicores)}
            for _ in range(options.rounds):
                for request in measurements:
                    measurements[request].append(_measure_pulls(lab, busy, CASES[name], options.megabytes, request))
            _print_rows(name, measurements)


def _read_chart_millicores() -> int:
    """Return the millicores that the chart's pod requests."""
    values = yaml.safe_load((ROOT / "helm/values.yaml").read_text())
    return sum(int(values[each]["requests"]["cpu"].removesuffix("m")) for each in ("resources", "helperResources"))


def _measure_pulls(lab: Lab, busy: BusyNode, case: Case, megabytes: int, millicores: int | None) -> Measurement:
    """Run a case once with a new image, while the busy mirror has this request. With None, use no mirrors."""
    repository = f"app{next(_image_numbers)}"
    reference = f"{repository}:v1"
    image = gzip_image(repository, megabytes)
    lab.upstream.push(image, repository, "v1")

    # Give the holders the image. Without mirrors, a holder would be of no use.
    uses_mirrors = millicores is not None
    holders = [lab.nodes[name] for name in case.holders] if uses_mirrors else []
    pullers = [lab.nodes[name] for name in case.pullers]
    for holder in holders:
        holder.pull(reference, _PULL_TIMEOUT_S)
        for puller in pullers:
            _wait_until_holder_is_known(puller, holder, reference)
    time.sleep(_SETTLE_S)

    # The node is just as busy without mirrors. Its mirror then has the chart's request, but nothing to do.
    sent_before = sent_bytes(lab, image)
    route = nullcontext() if uses_mirrors else _bypassing_mirrors(lab)
    with route, busy.under_full_load(millicores or _read_chart_millicores()):
        seconds = _time_slowest_pull(pullers, reference)
    time.sleep(0.2)  # the registry logs a request when it has ended
    copies = (sent_bytes(lab, image) - sent_before) / sum(layer.size for layer in image.layers)

    # Free the disks for the next round.
    for node in (*holders, *pullers):
        node.remove(reference)
        node.collect_garbage()
    lab.upstream.free_disk_space_of(image)
    return Measurement(seconds, copies)


def _wait_until_holder_is_known(puller: Node, holder: Node, reference: str) -> None:
    wait_until(
        f"{puller.name} knows the holder {holder.name}",
        lambda: puller.rykte.holders(f"{REGISTRY}/{reference}"),
        satisfies=lambda names: holder.name in names,
        timeout_s=15,
    )


@contextmanager
def _bypassing_mirrors(lab: Lab) -> Iterator[None]:
    """Let all containerds use the registry directly for a while."""
    hosts_files = [node.containerd.certs_dir / REGISTRY / "hosts.toml" for node in lab.nodes.values()]
    original_texts = {file: file.read_text() for file in hosts_files}
    lab.bypass_mirrors()
    yield
    for file, text in original_texts.items():
        file.write_text(text)


def _time_slowest_pull(nodes: Sequence[Node], reference: str) -> float:
    """Let the first node begin, and then the others. Return the seconds of the slowest pull. Raises `PullFailed`."""
    calls = [nodes[0].start_pull(reference, _PULL_TIMEOUT_S)]
    time.sleep(_HEAD_START_S)
    calls += [node.start_pull(reference, _PULL_TIMEOUT_S) for node in nodes[1:]]
    outcomes = [call.outcome() for call in calls]
    for node, outcome in zip(nodes, outcomes, strict=True):
        if not outcome.ok:
            raise PullFailed(f"{node.name}: {reference}: {outcome.status}: {outcome.message}")
    return max(outcome.seconds for outcome in outcomes)


def _print_rows(case_name: str, measurements: MeasurementsByRequest) -> None:
    without_mirror_s = median(measurement.seconds for measurement in measurements[None])
    for millicores, rounds in measurements.items():
        times_s = [measurement.seconds for measurement in rounds]
        copies = median(measurement.copies for measurement in rounds)
        ratio = median(times_s) / without_mirror_s

        request = f"{millicores}m" if millicores else "no mirror"
        spread = f"{min(times_s):.2f} to {max(times_s):.2f}"
        remark = f"  above the target of {_TARGET_RATIO}" if ratio > _TARGET_RATIO else ""
        row = f"{case_name:10}{request:>10}{median(times_s):9.2f}{spread:>16}{copies:8.2f}{ratio:7.2f}{remark}"
        print(row, flush=True)


if __name__ == "__main__":
    main()
