"""The fleets of thousands of nodes, and the table of their results."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from bench.fleet.cases import range_of
from lab.simulation.pulls.fleet import Fleet
from lab.simulation.pulls.scenario import MB, Fault, Mishap

_STAND_INS = 96
_AT_ONCE = Fleet(5000, [80, 60, 40, 30, 25, 20, 15, 10, 8, 6, 4, 2], zones=3, stand_ins=_STAND_INS)
#: These hosts begin first, so they are gates. Host 0 is the root, and stays.
_GATES = range(1, 5)
_LOST = [Fault(Mishap.REBOOT, 2, 30, host) for host in (*_GATES, *range(10, _STAND_INS, 10))]
#: Each case has a title, a fleet, and the number of its seeds.
LARGE = {
    "at-once": ("All begin within 1 s", _AT_ONCE, 5),
    "100-a-second": (
        "100 begin each second, and the registry sends 40 Mbit/s",
        replace(_AT_ONCE, spread_s=50, uplink=5 * MB),
        5,
    ),
    "by-digest": ("All begin within 1 s, and pull by digest", replace(_AT_ONCE, by_tag=False), 1),
    "one-holder": ("All begin within 1 s, and one node has the image", replace(_AT_ONCE, is_held=True), 1),
    "losses": (
        "Gates and a tenth of the nodes vanish after 2 s",
        replace(_AT_ONCE, first=[0, *_GATES], faults=_LOST),
        2,
    ),
    "undivided": ("All begin within 1 s, in the largest cluster without cells", replace(_AT_ONCE, nodes=512), 1),
    "stand-ins": ("All begin within 1 s, and the image has five layers", Fleet(1000, zones=3, stand_ins=_STAND_INS), 1),
    "whole-nodes": ("The same with whole nodes", Fleet(1000, zones=3), 1),
}


def large_rows(results: Mapping[str, Sequence[Mapping[str, float]]]) -> Iterator[list[str]]:
    """Yield the table. `results` has the fields of a `Rollout` for each case and seed."""
    yield ["Rollout", "Nodes", "Stand-ins", "Seeds", "Copies", "Copies across zones", "Longest pull, s", "One node, s"]
    yield ["---"] * 8
    for case, (title, fleet, _) in LARGE.items():
        if runs := results.get(case):
            figures = range_of(runs, "copies", 2), range_of(runs, "crossed", 2), range_of(runs, "last_fast_s", 1)
            yield [
                title,
                f"{fleet.nodes:,}",
                str(fleet.stand_ins or ""),
                str(len(runs)),
                *figures,
                f"{fleet.alone_s:.1f}",
            ]
