"""The fleets, and the table of their results."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from lab.docs.formatting import formatted
from lab.simulation.pulls.fleet import Fleet
from lab.simulation.pulls.scenario import MB

#: By case and number of nodes: the fields of a `Rollout` for each seed.
Results = Mapping[str, Mapping[str, Sequence[Mapping[str, float]]]]

#: Each case has a title, and a fleet whose number of nodes is replaced. Of several rollouts, the last one counts.
CASES = {
    "equal": ("Equal nodes", Fleet(0)),
    "mixed": ("Each tenth node has a third of the speed", Fleet(0, tenth=1 / 3)),
    "larger": ("One larger machine has pulled before", Fleet(0, uplink=1250 * MB, larger=4)),
    "zones": ("Three zones", Fleet(0, zones=3)),
    "held": ("Three zones, one node has the image", Fleet(0, zones=3, is_held=True)),
    "slow": ("Links of 40 Mbit/s, 28 MB", Fleet(0, [16, 8, 4], sends=5 * MB, receives=5 * MB, uplink=5 * MB)),
    "slower": ("The registry has become three times slower", Fleet(0, registry_share=1 / 3, rollouts=2)),
    # The image of Gantry's benchmark, with a hundredth of its bytes. The links have a tenth of the usual speed.
    "40-layers": (
        "40 GiB in 40 layers, scaled down",
        Fleet(0, [10.74] * 40, sends=12.5 * MB, receives=12.5 * MB, uplink=12.5 * MB),
    ),
}


def with_table(page: str, name: str, rows: Iterable[Sequence[str]]) -> str:
    """Return the page with a new table between the two marks that have this name."""
    begin, end = (f"<!-- {mark}: make bench NAME=fleet, {name} -->\n" for mark in ("begin", "end"))
    before, after = page.partition(begin)[0], page.partition(end)[2]
    return formatted("".join([before, begin, *(f"| {' | '.join(row)} |\n" for row in rows), end, after]))


def fleet_rows(results: Results) -> Iterator[list[str]]:
    yield [
        "Fleet",
        "Nodes",
        "Seeds",
        "Copies",
        "Copies across zones",
        "Last node, s",
        "One node, s",
        "Without Rykte, s",
    ]
    yield ["---"] * 8
    for case, (title, fleet) in CASES.items():
        for row, (nodes, runs) in enumerate(sorted(results.get(case, {}).items(), key=lambda each: int(each[0]))):
            crossed = range_of(runs, "crossed", 2) if fleet.zones > 1 else ""
            figures = range_of(runs, "copies", 2), crossed, range_of(runs, "last_s", 1), f"{fleet.alone_s:.1f}"
            without_s = replace(fleet, nodes=int(nodes)).without_s
            yield ["" if row else title, f"{int(nodes):,}", str(len(runs)), *figures, f"{without_s:,.0f}"]


def range_of(runs: Sequence[Mapping[str, float]], figure: str, digits: int) -> str:
    values = [each[figure] for each in runs]
    return " to ".join(dict.fromkeys(f"{value:.{digits}f}" for value in (min(values), max(values))))
