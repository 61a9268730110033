"""Compares the membership engines on a small cluster: resource usage, and how fast changes are known.

An *engine* tells a mirror who is in the cluster, and carries its broadcasts. `swim` is built into the mirror, and
`serf` uses an *agent* beside it: a process of HashiCorp's Serf. A mirror broadcasts each new image, so that the others
can note it as a *holder* in their *directories*, the tables of who has which content.

Method: three nodes run `rykte serve` on loopback, first with `--engine swim`, then with `--engine serf` and a stock
`serf agent` for each. Their images are in OCI layouts, so no containerd runs. `--agents` adds agents without a mirror.

* Idle: the CPU seconds of a node's processes during `--seconds`, from /proc, and the resident memory at the end. The
  agent is listed separately.
* Change: the time from a new image in one node's layout until both other directories name a holder. The figures are the
  median and maximum of `--changes` images.
* Goodbye and crash: the time from SIGTERM to a node, or from SIGKILL to all its processes, until the others no longer
  list it as alive.

A cluster of `--simulated` nodes (500) is too large for one machine, so its times come from the simulator. For `serf` it
uses memberlist's timing, without the additional 1 to 3 s for which an agent delays events about members. `python -m
bench.overhead.idle` measures the resource usage of one node in such a cluster.

Run it on an idle machine: `python -m bench.gossip.engines`.
"""

import argparse
from dataclasses import replace
from math import inf

from bench.gossip.engines.real import measure_real_cluster
from bench.gossip.engines.simulated import measure_simulated_cluster
from gossip.swim.settings import LAN

#: Simulates Serf agents: unlike `swim`, they send a new event only in the next gossip round.
_SERF_SETTINGS = replace(LAN, eager_delay_s=inf)


def main() -> None:
    """Run the benchmark and print the figures."""
    parser = argparse.ArgumentParser(prog="python -m bench.gossip.engines", description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=int, default=60, help="how long the idle nodes are measured")
    parser.add_argument("--changes", type=int, default=20, help="number of new images")
    parser.add_argument("--agents", type=int, default=0, help="number of Serf agents without a mirror")
    parser.add_argument("--simulated", type=int, default=500, help="nodes of the simulated cluster; 0 for none")
    options = parser.parse_args()

    if options.simulated:
        measure_simulated_cluster("swim", LAN, size=options.simulated)
        measure_simulated_cluster("serf", _SERF_SETTINGS, size=options.simulated)
    for engine in ("swim", "serf"):
        measure_real_cluster(engine, further_agents=options.agents, changes=options.changes, idle_s=options.seconds)


if __name__ == "__main__":
    main()
