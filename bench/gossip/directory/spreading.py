"""Measures in a simulated cluster how fast the nodes learn of each other's new content, and what traffic that takes.

Each piece of content has a *key*. A node announces its new keys by gossip, in broadcasts called *deltas*, and the other
nodes note them in their *directories*. First a single node gets a new key. Then all nodes pull an image: the `same`
one, or each an `other` one.
"""

import statistics

from lab.simulation.gossip.directory_on_swim import SwimDirectoryCluster
from lab.simulation.gossip.mass_pull import mass_pull
from lab.simulation.gossip.speakers import SampledDirectories

#: In a larger cluster, only a sample of nodes has a directory, since memory grows with the square of their number.
_MAX_NODES_WITH_DIRECTORY = 500
_SAMPLE_SIZE = 20
_NEW_KEYS = 5


def print_spreading_table(sizes: list[int], loss: float, *, with_other_keys: bool) -> None:
    traffic = "packet kB/s  stream kB/s  HTTP kB/s"
    print(f"spreading\n  nodes  one key: 50 %, 99 % s  pull   deltas  {traffic}  99 % s  failed  equal s", flush=True)
    for size in sizes:
        half_know_s, most_know_s = _measure_one_key(size, loss)
        print(f"  {size:5}  {half_know_s:15.3f} {most_know_s:6.3f}", flush=True)
        _measure_and_print_mass_pull(size, loss, same_keys=True)
        if with_other_keys:
            _measure_and_print_mass_pull(size, loss, same_keys=False)


def _start_idle_cluster(size: int, loss: float) -> SwimDirectoryCluster:
    if size > _MAX_NODES_WITH_DIRECTORY:
        cluster: SwimDirectoryCluster = SampledDirectories(size, _SAMPLE_SIZE, seed=1, loss=loss)
        cluster.simulation.run(10.0)  # time for the nodes with a directory to request all filters
    else:
        cluster = SwimDirectoryCluster(size, seed=1, loss=loss, acquainted=True)
        cluster.simulation.run(2.0)
    return cluster


def _measure_one_key(size: int, loss: float) -> tuple[float, float]:
    """Return the median seconds until 50 % and 99 % of the nodes know a new key."""
    cluster = _start_idle_cluster(size, loss)
    keys = range(_NEW_KEYS)
    for key in keys:
        cluster.watch_key(key)
        holder_index = key * (size - 1) // (_NEW_KEYS - 1)  # in even steps from the first node to the last
        cluster.nodes_and_speakers[holder_index].add_key(key)
        cluster.simulation.run(3.0)

    half_know_s = statistics.median(cluster.seconds_until_known(key, share=0.5) for key in keys)
    most_know_s = statistics.median(cluster.seconds_until_known(key, share=0.99) for key in keys)
    return half_know_s, most_know_s


def _measure_and_print_mass_pull(size: int, loss: float, *, same_keys: bool) -> None:
    """Let all nodes get new keys, and print the row `same` or `other`."""
    # If only a sample of nodes has a directory, don't wait until the directories are equal.
    is_sample = size > _MAX_NODES_WITH_DIRECTORY
    result = mass_pull(_start_idle_cluster(size, loss), same=same_keys, seed=2, timeout_s=0.0 if is_sample else 120.0)

    title = "same" if same_keys else "other"
    known = f"{max(result.known_s):6.3f}" if same_keys else "     -"
    equal = "-" if is_sample else f"{result.equal_s:.1f}"
    print(
        f"{title:>36} {result.deltas:8} {result.packet_bytes_s / 1e3:12.1f} {result.stream_bytes_s / 1e3:12.1f} "
        f"{result.http_bytes_s / 1e3:10.1f}  {known} {result.failures:7} {equal:>8}",
        flush=True,
    )
