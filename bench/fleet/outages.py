"""The fleets that pull a moved tag in an outage, and the table of their results."""

from collections.abc import Iterator, Mapping, Sequence

from bench.fleet.cases import range_of
from lab.simulation.pulls.moved_tag import MovedTag

OUTAGES = {
    "moved-tag": MovedTag(300),
    "moved-tag-1500": MovedTag(1500, new_holders=2, stand_ins=48),
    "moved-tag-5000": MovedTag(5000, new_holders=1, stand_ins=96),
}


def outage_rows(results: Mapping[str, Sequence[Mapping[str, float]]]) -> Iterator[list[str]]:
    """Yield the table. `results` has the fields of an `OutageRollout` for each case and seed."""
    yield ["Old holders", "New holders", "Stand-ins", "New image at the first attempt", "Old image", "Longest pull, s"]
    yield ["---"] * 6
    for case, fleet in OUTAGES.items():
        if runs := results.get(case):
            figures = (
                f"{range_of(runs, 'new', 0)} of {fleet.hosts}",
                range_of(runs, "old", 0),
                range_of(runs, "last_s", 1),
            )
            yield [f"{fleet.nodes:,}", str(fleet.new_holders), str(fleet.stand_ins or ""), *figures]
