"""Measures how much longer the pull of a new image takes because the mirror asks whether other nodes pull it too.

Method: real containerds run in network namespaces. Two nodes pull images in turn, and one of them has the option
`--no-herd`. After half of the pulls, they change roles. Each image is new, and has an index, a manifest, a config and
three layers of 100 kB. The other nodes only run mirrors, and are the coordinators of most images. All figures are
medians in ms. `index` to `layers` is the time until the mirror has responded to containerd (for layers: the slowest).

Usage: python -m bench.overhead.cold [--pairs 60]; needs root and `make setup`.
"""

import argparse
import json
import random
import time
from collections.abc import Iterator
from itertools import count
from statistics import median

from lab.images import TestImage, build_image, build_index, tar_layer, write_layout
from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.lab import Lab
from lab.nodes.node import Node

_LAYER_BYTES = 100_000
_COLUMNS = ("pull", "index", "manifest", "config", "layers")
#: After this time, a mirror has no open connection to a coordinator.
_IDLE_S = 5.0
_numbers = count()


def main() -> None:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=60)
    pairs = parser.parse_args().pairs
    with Lab(DEFAULT_RELEASE, ("n1", "n2", "n3", "n4", "n5")) as lab:
        lab.heal()
        nodes = lab.nodes["n1"], lab.nodes["n2"]
        times: dict[str, list[dict[str, float]]] = {"herd": [], "off": []}
        for with_herd, without in (nodes, nodes[::-1]):
            with_herd.rykte.options, without.rykte.options = (), ("--no-herd",)
            for node in nodes:
                node.rykte.stop()
            lab.start_mirrors()
            for node in nodes:
                pull(lab, node)  # the first requests of a mirror take longer
            for _ in range(pairs // 2):
                for name, node in random.sample([("herd", with_herd), ("off", without)], 2):
                    times[name].append(pull(lab, node))
        time.sleep(_IDLE_S)
        lab.nodes["n5"].namespace.cut()
        after_cut = sorted(pull(lab, with_herd)["pull"] for _ in range(20))
    print(f"{'':10}" + "".join(f"{column:>10}" for column in _COLUMNS))
    pairs_of_rows = list(zip(*times.values(), strict=True))
    times["longer"] = [{column: on[column] - off[column] for column in _COLUMNS} for on, off in pairs_of_rows]
    for name, rows in times.items():
        print(f"{name:10}" + "".join(f"{median(row[column] for row in rows):10.1f}" for column in _COLUMNS))
    print("the longest of 20 pulls after a coordinator's network was cut:", *(f"{ms:.0f}" for ms in after_cut[-3:]))


def pull(lab: Lab, node: Node) -> dict[str, float]:
    """Let a node pull a new image. Return the times by column, in ms."""
    name = f"cold/{next(_numbers)}"
    content = random.Random(name)
    image = build_index(
        {"linux/amd64": build_image([tar_layer({"data": content.randbytes(_LAYER_BYTES)}) for _ in range(3)])}
    )
    layout = lab.directory / name.replace("/", "-")
    write_layout(layout, {"v1": image})
    lab.upstream.push_layout(layout, name, "v1")
    pull_ms = node.pull(f"{name}:v1") * 1000
    return {"pull": pull_ms, **dict.fromkeys(_COLUMNS[1:], 0.0), **dict(_waits(node, name, image))}


def _waits(node: Node, name: str, image: TestImage) -> Iterator[tuple[str, float]]:
    """Yield each request's column in the table and its duration in ms. The slowest of a column comes last."""
    columns = {str(image.digest): "index", str(image.manifest.digest): "manifest", str(image.config.digest): "config"}
    waits = []
    for line in node.rykte.process.tail(100).splitlines():
        if name in line:
            record = json.loads(line)
            if record["event"] == "request" and "@" in record["key"]:
                waits.append((columns.get(record["key"].partition("@")[2], "layers"), record["ms"]))
    return iter(sorted(waits))


if __name__ == "__main__":
    main()
