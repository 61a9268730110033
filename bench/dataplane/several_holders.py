"""Measures how much faster a large layer arrives if it comes from several slow holders at once.

A *holder* is a node that has the layer. If one holder is slow, a mirror takes a part of the layer from each of several.

Method: real containerds run in network namespaces. The layer has 96 MB, and tc limits the link of each holder to 200
Mbit/s. The pulling node has no limit. In the last row, one holder has 50 Mbit/s and two have 200. Figures are medians
of `--rounds` pulls, each with a new image. The row with one holder is the baseline.

Usage: python -m bench.dataplane.several_holders [--rounds 3]; needs root and `make setup`.
"""

import argparse
import statistics
from collections.abc import Sequence

from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until

_LAYER_BYTES = 96 * MEBIBYTE
#: Each row of the table has the speed of each holder, in Mbit/s.
_HOLDER_SPEEDS_MBIT = ((200,), (200, 200), (200, 200, 200), (50, 200, 200))
_HOLDERS = ("n1", "n2", "n3")
_PULLER = "n4"
#: Counts the bodies that a mirror has taken from several holders.
_STRIPED_METRIC = "rykte_relay_striped_total"


def main() -> None:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    rounds = parser.parse_args().rounds
    print(__doc__)
    print("holders, Mbit/s     seconds   bodies from several holders")

    with Lab(DEFAULT_RELEASE, (*_HOLDERS, _PULLER)) as lab:
        lab.repair_and_start()
        lab.start_mirrors()
        mirror = lab.nodes[_PULLER].rykte
        for speeds_mbit in _HOLDER_SPEEDS_MBIT:
            striped_before = mirror.read_metric(_STRIPED_METRIC)
            seconds = [_time_pull(lab, speeds_mbit, round_number) for round_number in range(rounds)]
            striped = mirror.read_metric(_STRIPED_METRIC) - striped_before

            title = "/".join(str(speed) for speed in speeds_mbit)
            print(f"{title:15} {statistics.median(seconds):11.2f}   {striped:.0f} of {rounds}", flush=True)


def _time_pull(lab: Lab, speeds_mbit: Sequence[int], round_number: int) -> float:
    """Return the seconds that the pull of a new image takes, from holders with these speeds."""
    repository = f"several/{'-'.join(map(str, speeds_mbit))}-{round_number}"
    reference = f"{repository}:v1"
    image = Image.of(repository, _LAYER_BYTES)
    lab.upstream.push(image, repository, "v1")

    puller = lab.nodes[_PULLER]
    holder_names = _HOLDERS[: len(speeds_mbit)]
    holders = [lab.nodes[name] for name in holder_names]
    for holder in holders:
        holder.pull(reference)
    wait_until(
        f"{_PULLER} knows the holders {holder_names}",
        lambda: puller.rykte.holders(f"{REGISTRY}/{reference}"),
        satisfies=set(holder_names).issubset,
    )

    for holder, speed_mbit in zip(holders, speeds_mbit, strict=True):
        holder.namespace.slow_down(speed_mbit)
    seconds = puller.pull(reference)

    for node in (*holders, puller):
        node.namespace.full_speed()
        node.remove(reference)
    return seconds


if __name__ == "__main__":
    main()
