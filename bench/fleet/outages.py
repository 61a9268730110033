"""The fleets that pull a moved tag while the registry is down, and the table of their results.

A tag has *moved* if it was pushed again, and now names another image. Many nodes hold the tag's old image, and only a
few hold the new one. The registry can't say which is right, but the pulls should still get the new image.

In the larger fleets only a few hosts are simulated, the *stand-ins*, which together stand for all nodes.
"""

from collections.abc import Iterator, Mapping

from bench.fleet.tables import Runs, format_range, heading_rows
from lab.simulation.pulls.moved_tag import MovedTag

OUTAGE_CASES = {
    "moved-tag": MovedTag(nodes=300),
    "moved-tag-1500": MovedTag(nodes=1500, new_holders=2, stand_ins=48),
    "moved-tag-5000": MovedTag(nodes=5000, new_holders=1, stand_ins=96),
}


def outage_rows(results: Mapping[str, Runs]) -> Iterator[list[str]]:
    """Yield the rows of the Markdown table. `results` has the fields of an `OutageRollout` for each case and seed."""
    yield from heading_rows(
        "Old holders", "New holders", "Stand-ins", "New image at the first attempt", "Old image", "Longest pull, s"
    )
    for name, case in OUTAGE_CASES.items():
        runs = results.get(name)
        if runs:
            yield [
                f"{case.nodes:,}",
                str(case.new_holders),
                str(case.stand_ins or ""),
                f"{format_range(runs, 'new', digits=0)} of {case.hosts}",
                format_range(runs, "old", digits=0),
                format_range(runs, "last_s", digits=1),
            ]
