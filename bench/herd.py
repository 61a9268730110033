"""Many nodes pull the same new image at the same time: measures how often it is downloaded, and how long it takes.

Method: real containerds run in network namespaces. The registry sends 200 Mbit/s. Each case runs with a single node
(`alone`, unless an earlier case had the same) and with the mirrors (`herd`). Times are in seconds. The columns:

  uplink    the number of bytes from the registry, divided by the size of the images
  on disk   the time until the last node has the last blob
  done      the time until the last pull has ended
  late      the longest pull of those that started later than the first one
  still     the longest time in which no node got a part of a layer
  idle      the share of the machine's CPU time that nothing used

All nodes share this machine's CPUs. If little is idle, the CPUs limit the speed. Then use `--scale 4`: it divides all
sizes and speeds by four, so the links need the same time, and the CPUs a quarter. Much smaller layers would distort the
result, since nodes pass them on in pieces of 1 MiB. `--ideal` shows what the containerds alone need on this machine:
there are no mirrors, and each node has an uplink of its own. If the nodes start together, compare the herd with that.

The round trip to the registry takes 20 ms (lab/nodes/latency.py), and up to 100 ms more while its link is full. A
registry without a speed limit has no latency.

Usage: python -m bench.herd [CASE...] [--containerd LABEL] [--rounds 1] [--scale 1]; needs root and `make setup`.
"""

import argparse
import os
import time
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import count, pairwise, product
from math import inf
from pathlib import Path
from threading import Event, Thread

from lab.nodes import tiny_cells
from lab.nodes.containerd import DEFAULT_RELEASE, RELEASES, Release
from lab.nodes.cri import Call
from lab.nodes.herd import unpack_and_discard
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import PYTHON
from lab.nodes.upstream import NAME
from lab.process_stat import ProcessStat
from lab.waiting import wait_until

_MB = 1_000_000
_LIMIT_S = 900.0
_ROUND_TRIP_MS = 20
_SAMPLE_S = 0.1
#: If fewer bytes move between two samples, they are only gossip and messages.
_MOVING_BYTES = 32_000


@dataclass(frozen=True, slots=True)
class Case:
    """A measurement: `nodes` nodes pull all `images`. One more node only has the images in `held`, and pulls none."""

    nodes: int
    #: For each image the sizes of its layers in MB.
    images: Sequence[Sequence[float]]
    #: Layers that every second image has in addition.
    base: Sequence[float] = ()
    #: The images that the additional node has already, as indexes of `images`.
    held: Sequence[int] = ()
    #: The speed of the registry's link in Mbit/s; 0 is unlimited.
    uplink: int = 200
    #: Whether the registry had no limit when the `held` images were pulled. The mirrors then overrate it.
    was_unlimited: bool = False
    #: The speed of each node's link in Mbit/s; 0 is unlimited.
    links: int = 0
    #: How long packets wait at most if a node's link is full. A long queue also delays the acknowledgements for the
    #: other direction, so a node that receives at full speed sends more slowly.
    queue_ms: int = 10
    #: Returns how many seconds after the start a node pulls an image, or `inf` if it does not. The arguments are the
    #: indexes of the node and the image.
    start_s: Callable[[int, int], float] = lambda _node, _image: 0.0
    #: Whether containerd deletes layers after it has unpacked them.
    discards: bool = False
    #: The first node has unpacked this many layers of the first image before, and has deleted their blobs.
    unpacked: int = 0
    #: All nodes but the first have this many layers of the first image already.
    warm: int = 0
    #: Further options of the mirrors.
    options: Sequence[str] = ()
    #: The registry responds with this status to the first node's GET requests for paths that contain this text.
    refused: tuple[int, str] | None = None
    #: Breaks something 4 s after the start. The first argument has all nodes, beginning with the root of the first
    #: image, and ending with the node that pulls nothing. The second argument has the root's pulls by image.
    fail: Callable[[Sequence[Node], MutableMapping[str, Call]], None] | None = None
    #: The index of a node whose link has a tenth of the registry's speed, and when that begins. Its pulls don't count.
    slow: tuple[int, float] | None = None
    #: Whether the first node pulls another image before, so that the usual speed of the registry is known.
    is_second: bool = False
    #: Whether the pulls of the first node (with `fail`: of the root) can't succeed, so that they are not counted.
    is_lost: bool = False
    #: Whether the mirrors are divided into tiny cells. `fail` and `is_lost` then apply to a gate in place of the root.
    has_cells: bool = False
    #: The case fails if the column `uplink` of its row `herd` is higher.
    max_uplink: float = 1.1

    def scaled(self, divisor: int) -> "Case":
        """Return this case with slower links, and with smaller layers except for the small image."""
        images = [sizes if sizes is _SMALL else [size / divisor for size in sizes] for sizes in self.images]
        base = [size / divisor for size in self.base]
        return replace(self, images=images, base=base, uplink=self.uplink // divisor, links=self.links // divisor)


def _cancel(_nodes: Sequence[Node], pulls: MutableMapping[str, Call]) -> None:
    for pull in pulls.values():
        pull.cancel()


def _pull_again(nodes: Sequence[Node], pulls: MutableMapping[str, Call]) -> None:
    _cancel(nodes, pulls)
    time.sleep(1)
    for image in pulls:
        pulls[image] = nodes[0].start_pull(image, _LIMIT_S)


def _restart_mirror(nodes: Sequence[Node], _pulls: MutableMapping[str, Call]) -> None:
    nodes[0].rykte.kill()
    nodes[0].rykte.start()


def _in_turn(node: int, _image: int) -> float:
    """Let the first node be the root, and the second one its first child."""
    return min(node, 2) / 20


def _each_on_another_node(node: int, image: int) -> float:
    """Start the images 25 s apart, each first on a different node, and 20 s later on the others."""
    return 25 * image + 20 * (node != image)


def _first_is_occupied(node: int, image: int) -> float:
    """Let only the first node pull the first image. It is also the first to request the second image."""
    return (inf if node else 0) if image == 0 else 8 if node else 1


_IDLE = "idle"
_IMAGE = [25.0] * 12
_SMALL = [5 / 3] * 3
CASES = {
    "four": Case(4, [_IMAGE]),
    "eight": Case(8, [_IMAGE]),
    "two-layers": Case(8, [[500] * 2]),
    "many-layers": Case(4, [[3] * 100]),
    "small": Case(4, [_SMALL]),
    "two-images": Case(4, [_IMAGE] * 2),
    "four-images": Case(4, [[5] * 6] * 4, base=[10] * 3),
    "eight-images": Case(4, [[5] * 4] * 8, base=[10] * 3),
    "three-long": Case(4, [[10] * 12, [5] * 12, [2] * 12], uplink=16, start_s=_each_on_another_node),
    "small-held": Case(4, [_IMAGE, _SMALL], held=[1], start_s=lambda _, image: 4 * image),
    "slow": Case(4, [_SMALL], uplink=10),
    "slow-24": Case(4, [[8] * 3], uplink=10),
    "long": Case(4, [_IMAGE], uplink=8),
    "links": Case(4, [_IMAGE], uplink=0, links=1000),
    "slow-links": Case(4, [_IMAGE], uplink=0, links=200),
    "long-queues": Case(4, [_IMAGE], uplink=0, links=200, queue_ms=100),
    "hit": Case(1, [_IMAGE], held=[0], uplink=0, links=1000),
    "one": Case(1, [_IMAGE], uplink=1000),
    "relay": Case(2, [_IMAGE], uplink=1000),
    "half-later": Case(4, [_IMAGE], start_s=lambda node, _: 5 * (node % 2)),
    "staggered": Case(4, [_IMAGE], start_s=lambda node, _: 10 / 3 * node),
    "seeded": Case(7, [_IMAGE], held=[0], links=400),
    "seeded-overrated": Case(7, [_IMAGE], held=[0], links=400, was_unlimited=True, max_uplink=1.5),
    "seeded-small-layers": Case(7, [[3] * 20], held=[0], links=200),
    "discarded": Case(4, [_IMAGE], start_s=lambda node, _: 5 * (node % 2), discards=True),
    "base-unpacked": Case(4, [_IMAGE], start_s=_in_turn, unpacked=6),
    "root-is-new": Case(4, [[*_IMAGE, 2, 2]], links=100, start_s=_in_turn, warm=12, is_lost=True),
    "strict": Case(4, [_IMAGE], options=("--strict-registry", NAME)),
    "root-occupied": Case(4, [[50] * 12, _SMALL], start_s=_first_is_occupied, is_lost=True),
    "unauthorized": Case(4, [_IMAGE], start_s=_in_turn, refused=(401, "/blobs/"), is_lost=True),
    "rate-limited": Case(4, [_IMAGE], start_s=_in_turn, refused=(429, "/manifests/"), is_lost=True),
    "cancelled": Case(4, [_IMAGE], fail=_cancel, is_lost=True),
    "pulled-again": Case(4, [_IMAGE], fail=_pull_again),
    "containerd-killed": Case(4, [_IMAGE], fail=lambda nodes, _: nodes[0].containerd.process.kill(), is_lost=True),
    "root-cut": Case(4, [_IMAGE], fail=lambda nodes, _: nodes[0].namespace.cut(), is_lost=True),
    "root-slow": Case(4, [_IMAGE], start_s=_in_turn, slow=(0, 0), is_second=True, max_uplink=1.3),
    "root-slows": Case(4, [_IMAGE], start_s=_in_turn, slow=(0, 4), is_second=True, max_uplink=1.3),
    "child-slow": Case(4, [_IMAGE], start_s=_in_turn, slow=(1, 0)),
    "child-slows": Case(4, [[100] * 3], start_s=_in_turn, slow=(1, 4)),
    "mirror-killed": Case(4, [_IMAGE], fail=lambda nodes, _: nodes[0].rykte.kill(), max_uplink=2.05),
    "mirror-restarted": Case(4, [_IMAGE], fail=_restart_mirror, max_uplink=1.3),
    "coordinator-killed": Case(4, [_IMAGE], fail=lambda nodes, _: nodes[-1].rykte.kill()),
    "cells": Case(8, [_IMAGE], has_cells=True),
    "gate-cut": Case(8, [[100] * 3], has_cells=True, fail=lambda nodes, _: nodes[0].namespace.cut(), is_lost=True),
}
_MORE_ROWS = {"without": "without mirrors", "ideal": "with an uplink for each node", "off": "with --no-herd"}
_ROOT_LINE = "downloading an image from the registry for the cluster"
_GATE_LINE = "bringing content into this node's cell"
_numbers = count()
_shown_alone: set[str] = set()


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of one case; the module's docstring explains them. CPU times are in seconds."""

    uplink: float
    on_disk_s: float
    done_s: float
    late_s: float
    still_s: float
    mirrors_cpu_s: float
    containerds_cpu_s: float
    idle: float
    failed: int


def pull_all(lab: Lab, case: Case) -> Result:
    """Let the nodes pull new images of this case, and delete them afterwards."""
    nodes = list(lab.nodes.values())[: case.nodes]
    images = _push(lab, case)
    names = list(images)
    for number in case.held:
        if case.uplink and not case.was_unlimited:
            lab.upstream.namespace.slow_down(case.uplink)
        lab.nodes[_IDLE].pull(names[number])
        wait_until("the image is known", partial(_knows_idle, nodes[0], images[names[number]]))
    if case.unpacked:
        unpack_and_discard(lab, nodes[0], Image(images[names[0]].layers[: case.unpacked]))
    if case.warm:
        lab.upstream.push(Image(images[names[0]].layers[: case.warm]), names[0].removesuffix(":v1"), "v0")
        for node in nodes[1:]:
            node.pull(names[0].replace(":v1", ":v0"))
    if case.uplink:
        lab.upstream.namespace.slow_down(case.uplink)
    for node in lab.nodes.values() if case.links else ():
        node.namespace.slow_down(case.links, both_ways=True, queue_ms=case.queue_ms)
    wanted = [each for each in product(range(case.nodes), range(len(names))) if case.start_s(*each) < inf]
    requests = len(lab.upstream.requests())
    pulls: dict[Node, dict[str, Call]] = {node: {} for node in nodes}
    lost = nodes[case.slow[0]] if case.slow else nodes[0] if case.is_lost else None
    if case.slow and not case.slow[1]:
        nodes[case.slow[0]].namespace.slow_down(case.uplink // 10, both_ways=True)
    with ExitStack() as conditions:
        if case.uplink:
            conditions.enter_context(lab.upstream.far_away(_ROUND_TRIP_MS))
        if case.refused:
            conditions.enter_context(lab.upstream.refusing(nodes[0].namespace, *case.refused))
        moved_at = conditions.enter_context(_watch_traffic(nodes))
        cpu, machine = _cpu(lab), machine_ticks()
        began = time.time()
        for number, image in sorted(wanted, key=lambda each: case.start_s(*each)):
            time.sleep(max(0.0, began + case.start_s(number, image) - time.time()))
            pulls[nodes[number]][names[image]] = nodes[number].start_pull(names[image], _LIMIT_S)
        if case.slow and case.slow[1]:
            time.sleep(max(0.0, began + case.slow[1] - time.time()))
            nodes[case.slow[0]].namespace.slow_down(case.uplink // 10, both_ways=True)
        if case.fail is not None:
            time.sleep(max(0.0, began + 4 - time.time()))
            root = next((node for node in nodes if _is_root(node, images[names[0]])), nodes[0])
            if case.has_cells:
                root = wait_until("a gate has children", partial(_gate, nodes, images[names[0]]))
            case.fail([root, *(node for node in lab.nodes.values() if node is not root)], pulls[root])
            lost = root if case.is_lost else None
        wanted = [(number, image) for number, image in wanted if nodes[number] is not lost]
        outcomes = {(number, image): pulls[nodes[number]][names[image]].outcome() for number, image in wanted}
        done_s = time.time() - began
        mirrors, containerds = (after - before for after, before in zip(_cpu(lab), cpu, strict=True))
        idle, total = (after - before for after, before in zip(machine_ticks(), machine, strict=True))
    blobs = {(nodes[number], digest) for number, image in wanted for digest in images[names[image]].digests}
    blobs -= {(nodes[0], layer.digest) for layer in images[names[0]].layers[: case.unpacked]}
    landed = [node.containerd.blob(digest).stat().st_mtime for node, digest in blobs if node.has_file(digest)]
    wrong = {node.name for node, digest in blobs if not _is_intact(node, digest, case.discards)}
    for pull in (pull for each in pulls.values() for pull in each.values()):
        pull.cancel()
    lab.upstream.namespace.full_speed()
    lab.heal()
    time.sleep(0.5)  # the registry logs a request when it has ended
    sent = sum(request.sent_bytes for request in lab.upstream.requests()[requests:])
    size = sum({layer.digest: layer.size for image in images.values() for layer in image.layers}.values())
    for node, name in product(lab.nodes.values(), names):
        node.remove(name)
    failures = [outcome for outcome in outcomes.values() if not outcome.ok]
    for problem in (*failures, *(f"{name} lacks a blob, or has a wrong one" for name in wrong)):
        print(problem)
    late_s = max((outcome.seconds for each, outcome in outcomes.items() if case.start_s(*each)), default=0.0)
    on_disk_s = max(landed, default=began) - began
    moves = pairwise(at for at in moved_at if at < began + on_disk_s + _SAMPLE_S)
    still_s = max((later - earlier - _SAMPLE_S for earlier, later in moves), default=0.0)
    failed = len(failures) + len(wrong)
    return Result(sent / size, on_disk_s, done_s, late_s, still_s, mirrors, containerds, idle / total, failed)


@contextmanager
def _watch_traffic(nodes: Sequence[Node]) -> Iterator[list[float]]:
    """Yield a list that gets the time of each sample in which the nodes have received content."""
    moved_at: list[float] = []
    tables, is_over = [Path(f"/proc/{node.containerd.process.pid}/net/dev") for node in nodes], Event()

    def watch() -> None:
        received: dict[Path, int] = {}
        while not is_over.wait(_SAMPLE_S):
            before = sum(received.values())
            for table in tables:
                with suppress(OSError, IndexError):  # this containerd was killed
                    received[table] = int(table.read_text().partition("eth0:")[2].split()[0])
            if sum(received.values()) - before > _MOVING_BYTES:
                moved_at.append(time.time())

    thread = Thread(target=watch)
    thread.start()
    try:
        yield moved_at
    finally:
        is_over.set()
        thread.join()


def _is_intact(node: Node, digest: str, may_lack: bool) -> bool:
    return node.has_intact(digest) or (may_lack and not node.has_file(digest))


def _push(lab: Lab, case: Case) -> dict[str, Image]:
    """Push new images for this case to the registry. Return them by name."""
    run = f"herd/{os.getpid()}-{next(_numbers)}"
    base = Image.of(f"{run}-base", *(int(size * _MB) for size in case.base))
    images = {}
    for number, sizes in enumerate(case.images):
        repository = f"{run}-{number}"
        image = Image.of(repository, *(int(size * _MB) for size in sizes))
        if number % 2:
            image = Image((*base.layers, *image.layers))
        lab.upstream.push(image, repository, "v1")
        images[f"{repository}:v1"] = image
    return images


def _is_root(node: Node, image: Image) -> bool:
    return any(_ROOT_LINE in line and image.digest in line for line in node.rykte.process.tail(100_000).splitlines())


def _gate(nodes: Sequence[Node], image: Image) -> Node | None:
    """Return a node that is bringing a layer into its cell, and passes it on."""
    for node in nodes:
        lines = [line for line in node.rykte.process.tail(100_000).splitlines() if _GATE_LINE in line]
        running = [layer.digest for layer in image.layers if not node.has_file(layer.digest)]
        if any(digest in line for digest in running for line in lines):
            sharing = node.rykte.api("status")["sharing"]
            if sharing["children"]:
                return node
    return None


def _knows_idle(node: Node, image: Image) -> bool:
    return not node.rykte.process.is_running() or _IDLE in node.rykte.holders(image.layers[-1].digest)


def _cpu(lab: Lab) -> tuple[float, float]:
    """Return the CPU seconds that all mirrors and all containerds have used so far."""
    return (
        sum(_cpu_of(node.rykte.process.pid) for node in lab.nodes.values() if node.rykte.process.is_running()),
        sum(
            _cpu_of(node.containerd.process.pid) for node in lab.nodes.values() if node.containerd.process.is_running()
        ),
    )


def machine_ticks() -> tuple[int, int]:
    """Return how long the machine's CPUs were idle, and the total time, in ticks."""
    ticks = [int(field) for field in Path("/proc/stat").read_text().partition("\n")[0].split()[1:]]
    return ticks[3] + ticks[4], sum(ticks)


def _cpu_of(session: int) -> float:
    """Return the CPU seconds of the living processes of a session."""
    cpu_s = 0.0
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            stat = ProcessStat.read(int(directory.name))
        except OSError:
            continue
        if stat.session == session:
            cpu_s += stat.own_cpu_s
    return cpu_s


def main() -> None:
    """Run the cases and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[[], *CASES])
    parser.add_argument(
        "--containerd",
        action="append",
        choices=RELEASES,
        help="a containerd release; if it is given several times, the nodes use them in turn",
    )
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--scale", type=int, default=1, help="divide all sizes and speeds by this number")
    for row, text in _MORE_ROWS.items():
        parser.add_argument(f"--{row}", action="append_const", const=row, dest="rows", help=f"also measure {text}")
    options = parser.parse_args()
    releases = [RELEASES[label] for label in options.containerd or [DEFAULT_RELEASE.label]]
    print(", ".join(release.label for release in releases))
    print(f"{'case':29} uplink  on disk     done    late  still  mirrors' CPU  containerds' CPU  idle", flush=True)
    failed = sum(
        run(name, CASES[name].scaled(options.scale), releases, options.rounds, options.rows or ())
        for name in options.cases or CASES
    )
    if failed:
        raise SystemExit("some pulls have failed, or the registry has sent too much: see the rows with FAILED")


def run(name: str, case: Case, releases: Sequence[Release], rounds: int, rows: Sequence[str]) -> int:
    """Run one case and print its rows. `rows` selects some of `_MORE_ROWS`. Return the number of failures."""
    failed: list[int] = []
    # With chunks, even a single node makes the registry send a layer several times.
    max_uplink = inf if any(release.in_chunks for release in releases) else case.max_uplink

    def show(what: str, case: Case, *, mirrors: bool = False) -> None:
        for _ in range(rounds):
            for node in lab.nodes.values() if case.is_second else ():
                node.rykte.stop()  # the mirrors replace only one slow root in a minute
            if mirrors:
                lab.start_mirrors()
            if mirrors and case.is_second:
                pull_all(lab, Case(1, case.images, uplink=case.uplink))
            result = pull_all(lab, case)
            failed.append(result.failed + (what == "herd" and result.uplink > max_uplink))
            seconds = (result.on_disk_s, result.done_s, result.late_s, result.still_s)
            cpu = (result.mirrors_cpu_s, result.containerds_cpu_s, result.idle)
            row = "{:9.2f} {:8.2f} {:7.2f} {:6.1f} {:13.2f} {:17.2f} {:5.0%}".format(*seconds, *cpu)
            print(
                f"{name:20} {what:8} {result.uplink:6.2f}{row}" + (f"  {failed[-1]} FAILED" if failed[-1] else ""),
                flush=True,
            )

    names = [*(f"n{number}" for number in range(1, case.nodes + 1)), _IDLE]
    with Lab(releases[0], names, more_releases=releases[1:]) as lab:
        for node in lab.nodes.values() if case.discards else ():
            node.containerd.discard_layers()
        lab.heal()
        lab.without_mirrors()
        single = Case(1, case.images, case.base, uplink=case.uplink, links=case.links, queue_ms=case.queue_ms)
        if repr(single) not in _shown_alone:
            _shown_alone.add(repr(single))
            show("alone", single)
        if "without" in rows:
            show("without", case)
        if "ideal" in rows:
            show("ideal", replace(case, uplink=0, links=case.links or case.uplink))
        for options in ((), ("--no-herd",)) if "off" in rows else ((),):
            for node in lab.nodes.values():
                node.rykte.stop()
                node.rykte.options = (*case.options, *options)
                node.rykte.launcher = (str(PYTHON), "-P", tiny_cells.__file__) if case.has_cells else ()
            show("off" if options else "herd", case, mirrors=True)
    return sum(failed)


if __name__ == "__main__":
    main()
