"""The rollouts on machines like those of a cloud, and the table of their results.

A *holder* has the image already. If no node has it, the *root* downloads it from the registry for all others.
`lab/simulation/pulls/cloud.py` describes the machines (`USUAL`, `THIN`, `NVME`) and the images.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from bench.fleet.cases import heading_rows
from lab.simulation.pulls.cloud import GBIT, NVME, TEN_GB_MB, THIN, USUAL, WEB_MB, CloudRollout

#: The content of clouds.json: the fields of `PodStarts` by the case's name, and then `with` and `without` mirrors.
CloudResults = Mapping[str, Mapping[str, Mapping[str, float]]]


@dataclass(frozen=True)
class CloudCase:
    title: str
    rollout: CloudRollout


_SENDS_SLOWLY = replace(USUAL, link=GBIT, receives=10 * GBIT)
CLOUDS = {
    "web-3": CloudCase("100 MB", CloudRollout([USUAL] * 3, WEB_MB)),
    "web-20": CloudCase("100 MB", CloudRollout([USUAL] * 20, WEB_MB)),
    "web-100": CloudCase("100 MB", CloudRollout([USUAL] * 100, WEB_MB)),
    "gb": CloudCase("1 GB", CloudRollout([USUAL] * 6)),
    "gb-rolling": CloudCase("1 GB, in four waves", CloudRollout([USUAL] * 20, waves=4)),
    "gb-new-nodes": CloudCase(
        "1 GB, 12 new nodes beside 3 holders",
        CloudRollout([USUAL] * 15, holders=3, spread_s=10, are_new=True),
    ),
    "ten-gb": CloudCase("10 GB", CloudRollout([USUAL] * 6, TEN_GB_MB)),
    "ten-gb-nvme": CloudCase("10 GB, local NVMe disks", CloudRollout([NVME] * 6, TEN_GB_MB)),
    "thin-root": CloudCase("1 GB, the root has 0.75 Gbit/s", CloudRollout([THIN] + [USUAL] * 5)),
    "thin-holder": CloudCase("1 GB, the only holder has 0.75 Gbit/s", CloudRollout([THIN] + [USUAL] * 19, holders=1)),
    "thin-all": CloudCase("1 GB, all nodes send 1 Gbit/s", CloudRollout([_SENDS_SLOWLY] * 20)),
    # `vanishes` has the number of the host that loses its power, and the seconds after the start.
    "dead-holder": CloudCase("1 GB, the only holder vanishes", CloudRollout([USUAL] * 4, holders=1, vanishes=(0, 2.0))),
    "dead-root": CloudCase("1 GB, the root vanishes", CloudRollout([USUAL] * 6, vanishes=(0, 2.5))),
    "dead-child": CloudCase(
        "1 GB, the root's child vanishes", CloudRollout([USUAL] * 6, spread_s=0.06, vanishes=(1, 2.5))
    ),
}


def cloud_rows(results: CloudResults) -> Iterator[list[str]]:
    """Yield the rows of the Markdown table: the heading, and then one for each case that has results."""
    yield from heading_rows(
        "Rollout", "Nodes", "Copies", "Median node, s", "Last node, s", "Last node without Rykte, s"
    )
    for name, case in CLOUDS.items():
        if name in results:
            with_mirrors = results[name]["with"]
            without_mirrors = results[name]["without"]
            yield [
                case.title,
                str(len(case.rollout.hosts)),
                f"{with_mirrors['copies']:.2f}",
                f"{with_mirrors['median_s']:.1f}",
                f"{with_mirrors['last_s']:.1f}",
                f"{without_mirrors['last_s']:.1f}",
            ]
