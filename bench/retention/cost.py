"""Measures what it costs to keep the layers that containerd discards, and whether a starved mirror loses any.

Method: two nodes with real containerds that discard layers pull images from a real registry.

- *Added time*: in turns, each node pulls and removes its own image of 12 small layers, one with `--keep-layers` and one
  without. After half of the pulls they swap the option. The figure is the difference of the medians.
- *Lost*: one node pulls images of one tiny layer, whose pulls are shortest; every tenth image has 30 layers. Meanwhile
  containerd's garbage collector runs all the time, and the mirror is stopped for 90 ms of every 100 ms.
- *Lost in repeated pulls*: each pull is cancelled after its first layer, and repeated at once, while the collector
  deletes what the first attempt has left.

Run it on an idle machine, as root and after `make setup`: `python -m bench.retention.cost [--containerd LABEL]…`.
The exit code is 1 if a layer was lost.
"""

# ruff: noqa: E402 - the lab's gRPC client needs the patch before its imports
from gevent import monkey

monkey.patch_all()

import argparse
import os
import signal
import sys
from random import Random
from statistics import median

import gevent

from lab.nodes.containerd import RELEASES
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node


def push(lab: Lab, name: str, layers: int) -> Image:
    image = Image.of(name, *[1000] * layers)
    lab.upstream.push(image, name, "v1")
    return image


def restart(lab: Lab, keeping: Node) -> None:
    """Restart the mirrors, so that only this node keeps layers."""
    for node in lab.nodes.values():
        node.rykte.stop()
        node.rykte.options = ("--keep-layers", str(node is keeping).lower(), "--log-level", "info")
        node.rykte.options += ("--min-free-disk", "0")  # however full the machine's disk is
    lab.start_mirrors()


def pull_seconds(lab: Lab, pulls: int) -> tuple[float, float]:
    """Return the median time of a pull without and with `--keep-layers`."""
    seconds: dict[bool, list[float]] = {False: [], True: []}
    for node in lab.nodes.values():
        push(lab, f"timed/{node.name}", 12)
    for keeping in lab.nodes.values():
        restart(lab, keeping)
        for node in [*lab.nodes.values()] * max(1, pulls // 2):
            seconds[node is keeping].append(node.pull(f"timed/{node.name}:v1"))
            node.remove(f"timed/{node.name}:v1")
    return median(seconds[False]), median(seconds[True])


def starve(node: Node) -> None:
    """Stop the mirror for 90 ms of every 100 ms, like a pod at its CPU limit, until this greenlet is killed."""
    while True:
        os.killpg(node.rykte.process.pid, signal.SIGSTOP)
        try:
            gevent.sleep(0.09)
        finally:
            os.killpg(node.rykte.process.pid, signal.SIGCONT)
        gevent.sleep(0.01)


def collect(node: Node) -> None:
    while True:
        node.collect_garbage()


def lost_layers(lab: Lab, pulls: int) -> int:
    """Return how many layers are missing after the pulls."""
    node = lab.nodes["n1"]
    restart(lab, node)
    images = {f"starved/{n}": push(lab, f"starved/{n}", 1 if n % 10 else 30) for n in range(pulls)}
    hardships = [gevent.spawn(starve, node), gevent.spawn(collect, node)]
    try:
        for name in images:
            node.pull(f"{name}:v1")
        if not all(hardships):
            raise RuntimeError("the garbage collection or the starving has ended early")
    finally:
        gevent.killall(hardships)
    node.collect_garbage()
    return sum(not node.has_intact(layer.digest) for image in images.values() for layer in image.layers)


def lost_in_repeated_pulls(lab: Lab, pulls: int) -> int:
    """Return how many layers are missing after pulls that were cancelled and repeated at once."""
    node, rng, lost = lab.nodes["n1"], Random(1), 0
    for name in (f"repeated/{n}" for n in range(pulls)):
        image = Image.of(name, 1000, 1000, 6 * MEBIBYTE)
        lab.upstream.push(image, name, "v1")
        attempt = node.start_pull(f"{name}:v1")
        while not (attempt.is_done() or node.has_file(image.layers[0].digest)):
            gevent.sleep(0.001)
        attempt.cancel()
        attempt.outcome()
        attempt = node.start_pull(f"{name}:v1")
        gevent.sleep(rng.uniform(0, 0.02))
        while not attempt.is_done():
            node.collect_garbage()
        if not attempt.outcome().ok:  # containerd 1.6 can delete a snapshot that the attempt uses
            print(f"{name} is pulled a third time: {attempt.outcome().message}", file=sys.stderr)
            node.collect_garbage()
            node.pull(f"{name}:v1")
        node.collect_garbage()
        lost += sum(not node.has_intact(layer.digest) for layer in image.layers)
    return lost


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.retention.cost", description=__doc__.partition("\n")[0])
    parser.add_argument("--containerd", action="append", choices=RELEASES, help="default: 1.6 and 2")
    parser.add_argument("--pulls", type=int, default=100, help="number of pulls for each figure")
    options = parser.parse_args()
    heads = f"{'containerd':<16}{'ms without':>12}{'ms with':>10}{'ms added':>10}"
    print(f"{heads}  layers lost in {options.pulls} pulls, and in as many repeated ones")
    has_lost = False
    for release in [RELEASES[label] for label in options.containerd or ("containerd-1.6", "containerd-2")]:
        with Lab(release, ("n1", "n2")) as lab:
            for node in lab.nodes.values():
                node.containerd.discard_layers()
            lab.heal()
            without, kept = (1000 * each for each in pull_seconds(lab, options.pulls))
            lost = lost_layers(lab, options.pulls), lost_in_repeated_pulls(lab, options.pulls)
        times = f"{without:>12.0f}{kept:>10.0f}{kept - without:>10.0f}"
        print(f"{release.label:<16}{times}  {lost[0]}, {lost[1]}", flush=True)
        has_lost = has_lost or any(lost)
    sys.exit(has_lost)


if __name__ == "__main__":
    main()
