"""The fleets that are simulated in several sizes, and the table of their results.

A *fleet* is a simulated cluster, and in a *rollout* all its nodes pull one image. By default the image has 300 MB, and
each node and the registry have 1 Gbit/s. The main figure is the number of *copies*: the bytes that the registry has
sent, divided by the size of the image. A case is run several times, each with another random *seed*.

`lab/simulation/pulls/fleet.py` explains the fields of a `Fleet`. Speeds are in bytes per second, and `uplink` is that
of the registry.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from bench.fleet.tables import Runs, format_range, heading_rows
from lab.simulation.pulls.fleet import Fleet
from lab.simulation.pulls.scenario import MB

#: The content of results.json: the fields of a `Rollout`, by the case's name and the number of nodes.
Results = Mapping[str, Mapping[str, Runs]]


@dataclass(frozen=True)
class FleetCase:
    """A fleet, and its title in the table. If the fleet has several rollouts, the table shows the last one."""

    title: str
    fleet: Fleet


#: The option `--nodes` replaces the number of nodes.
_DEFAULT_FLEET = Fleet(nodes=0)
SIZED_CASES = {
    "equal": FleetCase("Equal nodes", _DEFAULT_FLEET),
    "mixed": FleetCase(
        "Each tenth node has a third of the speed", replace(_DEFAULT_FLEET, slow_node_speed_share=1 / 3)
    ),
    "larger": FleetCase(
        "One larger machine has pulled before", replace(_DEFAULT_FLEET, uplink=1250 * MB, last_node_speedup=4)
    ),
    "zones": FleetCase("Three zones", replace(_DEFAULT_FLEET, zones=3)),
    "held": FleetCase("Three zones, one node has the image", replace(_DEFAULT_FLEET, zones=3, has_holder=True)),
    "slow": FleetCase(
        "Links of 40 Mbit/s, 28 MB",
        replace(_DEFAULT_FLEET, layers_mb=[16, 8, 4], send_speed=5 * MB, receive_speed=5 * MB, uplink=5 * MB),
    ),
    "slower": FleetCase(
        "The registry has become three times slower", replace(_DEFAULT_FLEET, registry_speed_share=1 / 3, rollouts=2)
    ),
    # The image in the benchmark of Gantry, another mirror, with a hundredth of its bytes.
    # The links have a tenth of the usual speed.
    "40-layers": FleetCase(
        "40 GiB in 40 layers, scaled down",
        replace(
            _DEFAULT_FLEET, layers_mb=[10.74] * 40, send_speed=12.5 * MB, receive_speed=12.5 * MB, uplink=12.5 * MB
        ),
    ),
}


def fleet_rows(results: Results) -> Iterator[list[str]]:
    """Yield the rows of the Markdown table: the heading, and then one for each case and size."""
    yield from heading_rows(
        "Fleet", "Nodes", "Seeds", "Copies", "Copies across zones", "Last node, s", "One node, s", "Without Rykte, s"
    )
    for name, case in SIZED_CASES.items():
        for index, (nodes, runs) in enumerate(runs_by_size(results, name).items()):
            fleet = replace(case.fleet, nodes=nodes)
            yield [
                case.title if index == 0 else "",
                f"{nodes:,}",
                str(len(runs)),
                format_range(runs, "copies", digits=2),
                format_range(runs, "crossed", digits=2) if fleet.zones > 1 else "",
                format_range(runs, "last_s", digits=1),
                f"{fleet.single_download_s:.1f}",
                f"{fleet.without_mirrors_s:,.0f}",
            ]


def runs_by_size(results: Results, case_name: str) -> dict[int, Runs]:
    """Return the saved runs of a case by their number of nodes, beginning with the smallest."""
    saved = results.get(case_name, {})
    return {int(nodes): saved[nodes] for nodes in sorted(saved, key=int)}
