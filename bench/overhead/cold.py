"""Measures how much longer the pull of a new image takes because the mirror asks whether other nodes pull it too.

A pull is *cold* if no node has the image yet. Nodes that pull the same new image are a *herd*, and share one download.
To find each other, their mirrors all ask one node, the image's *coordinator*, before they download. A node that pulls
alone pays for that question and gains nothing. `--no-herd` turns the question off.

Method: real containerds run in network namespaces. Two nodes pull images in turn, and one of them has the option
`--no-herd`. After half of the pulls, they change roles. Each image is new, and has an index, a manifest, a config and
three layers of 100 kB. Three more nodes only run mirrors, and are the coordinators of most images.

All figures are medians in ms. The row `herd` is with the question, `off` is without, and `longer` is the difference
within a pair of pulls. The column `pull` is the whole pull. The other columns say how long the mirror has needed to
respond to containerd's request for that part of the image (for layers: the slowest). The index and the manifest come
from the registry without a question.

At the end, one node is cut off the network. The last line shows how long a pull waits for such a silent coordinator.

Usage: python -m bench.overhead.cold [--pairs 60]; needs root and `make setup`.
"""

import argparse
import json
import random
import time
from itertools import count
from statistics import median

from lab.images import TestImage, build_image, build_index, tar_layer, write_layout
from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.lab import Lab
from lab.nodes.node import Node

_LAYER_BYTES = 100_000
_COLUMNS = ("pull", "config", "layers")
#: After this time, a mirror has no open connection to a coordinator.
_CONNECTIONS_CLOSED_AFTER_S = 5.0
#: Only some images have the node that is cut off as their coordinator, so many pulls are needed to meet it.
_PULLS_AFTER_CUT = 20
#: The lines of one pull are among this many at the end of the mirror's log.
_RECENT_LOG_LINES = 100
_image_numbers = count()

#: The times of one pull in ms, by column.
PullTimes = dict[str, float]


def main() -> None:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=60, help="how many images each of the two nodes pulls")
    pair_count = parser.parse_args().pairs

    with Lab(DEFAULT_RELEASE, ("n1", "n2", "n3", "n4", "n5")) as lab:
        lab.repair_and_start()
        first, second = lab.nodes["n1"], lab.nodes["n2"]
        pairs_of_pulls = _time_pairs(lab, pair_count // 2, with_herd=first, without_herd=second)
        pairs_of_pulls += _time_pairs(lab, pair_count // 2, with_herd=second, without_herd=first)

        after_cut_ms = _time_pulls_with_silent_coordinator(lab, puller=second)  # `second` now has no `--no-herd`

    print(f"{'':10}" + "".join(f"{column:>10}" for column in _COLUMNS))
    _print_medians("herd", [herd for herd, _ in pairs_of_pulls])
    _print_medians("off", [off for _, off in pairs_of_pulls])
    _print_medians("longer", [_difference(herd, off) for herd, off in pairs_of_pulls])

    three_longest = [f"{ms:.0f}" for ms in sorted(after_cut_ms)[-3:]]
    print(f"the longest of {_PULLS_AFTER_CUT} pulls after a coordinator's network was cut:", *three_longest)


def _time_pairs(lab: Lab, pair_count: int, *, with_herd: Node, without_herd: Node) -> list[tuple[PullTimes, PullTimes]]:
    """Restart the two mirrors in these roles. Return the times of pairs of pulls, with and without herds."""
    nodes = [with_herd, without_herd]
    with_herd.rykte.options = ()
    without_herd.rykte.options = ("--no-herd",)
    for node in nodes:
        node.rykte.stop()
    lab.start_mirrors()
    for node in nodes:
        _time_pull(lab, node)  # the first requests of a mirror take longer

    pairs = []
    for _ in range(pair_count):
        random.shuffle(nodes)  # neither role may always be the first
        times = {}
        for node in nodes:
            times[node] = _time_pull(lab, node)
        pairs.append((times[with_herd], times[without_herd]))
    return pairs


def _time_pulls_with_silent_coordinator(lab: Lab, puller: Node) -> list[float]:
    """Cut off a node, which stays the coordinator of some new images. Return the ms of each of the next pulls."""
    time.sleep(_CONNECTIONS_CLOSED_AFTER_S)
    lab.nodes["n5"].namespace.cut()
    return [_time_pull(lab, puller)["pull"] for _ in range(_PULLS_AFTER_CUT)]


def _time_pull(lab: Lab, node: Node) -> PullTimes:
    """Push a new image, and let the node pull it."""
    repository = f"cold/{next(_image_numbers)}"
    rng = random.Random(repository)
    layers = [tar_layer({"data": rng.randbytes(_LAYER_BYTES)}) for _ in range(3)]
    image = build_index({"linux/amd64": build_image(layers)})
    layout = lab.directory / repository.replace("/", "-")
    write_layout(layout, {"v1": image})
    lab.upstream.push_layout(layout, repository, "v1")

    pull_ms = node.pull(f"{repository}:v1") * 1000
    return _response_times_from_log(node, repository, image) | {"pull": pull_ms}


def _response_times_from_log(node: Node, repository: str, image: TestImage) -> PullTimes:
    """Return how long the mirror has needed for the slowest request by digest of each column, or 0 without any."""
    columns = {str(image.config.digest): "config"} | {str(layer.digest): "layers" for layer in image.layers}
    times = dict.fromkeys(_COLUMNS, 0.0)
    for line in node.rykte.process.tail(_RECENT_LOG_LINES).splitlines():
        if repository not in line:
            continue

        # The mirror logs each request as JSON. If the request names a digest, its `key` ends with `@` and that digest.
        record = json.loads(line)
        if record["event"] == "request" and (column := columns.get(record["key"].partition("@")[2])):
            times[column] = max(times[column], record["ms"])
    return times


def _difference(minuend: PullTimes, subtrahend: PullTimes) -> PullTimes:
    return {column: minuend[column] - subtrahend[column] for column in _COLUMNS}


def _print_medians(title: str, pulls: list[PullTimes]) -> None:
    medians = [median(pull[column] for pull in pulls) for column in _COLUMNS]
    print(f"{title:10}" + "".join(f"{ms:10.1f}" for ms in medians))


if __name__ == "__main__":
    main()
