"""Measures how much faster a large layer arrives if it comes from several slow holders at once.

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
from lab.waiting import wait_until

_LAYER_BYTES = 96 * MEBIBYTE
_ROWS = ((200,), (200, 200), (200, 200, 200), (50, 200, 200))


def main() -> None:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    rounds = parser.parse_args().rounds
    print(__doc__)
    print("holders, Mbit/s     seconds   bodies from several holders")
    with Lab(DEFAULT_RELEASE, ("n1", "n2", "n3", "n4")) as lab:
        lab.heal()
        lab.start_mirrors()
        for rates in _ROWS:
            before = lab.nodes["n4"].rykte.sample("rykte_relay_striped_total")
            seconds = [pull(lab, rates, number) for number in range(rounds)]
            striped = lab.nodes["n4"].rykte.sample("rykte_relay_striped_total") - before
            named = "/".join(str(rate) for rate in rates)
            print(f"{named:15} {statistics.median(seconds):11.2f}   {striped:.0f} of {rounds}", flush=True)


def pull(lab: Lab, rates: Sequence[int], number: int) -> float:
    """Return the seconds that a pull from holders with these rates (Mbit/s) takes. Each pull has a new image."""
    repository = f"several/{'-'.join(map(str, rates))}-{number}"
    image = Image.of(repository, _LAYER_BYTES)
    lab.upstream.push(image, repository, "v1")
    *holders, puller = [*list(lab.nodes.values())[: len(rates)], lab.nodes["n4"]]
    for holder in holders:
        holder.pull(f"{repository}:v1")
    names = {holder.name for holder in holders}
    wait_until(f"{names} are known", lambda: names <= puller.rykte.holders(image.layers[0].digest))
    for holder, rate in zip(holders, rates, strict=True):
        holder.namespace.slow_down(rate)
    seconds = puller.pull(f"{repository}:v1")
    for node in (*holders, puller):
        node.namespace.full_speed()
        node.remove(f"{repository}:v1")
    return seconds


if __name__ == "__main__":
    main()
