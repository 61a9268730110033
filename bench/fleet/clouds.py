"""The rollouts on machines like those of a cloud, and the table of their results.

A *holder* has the image already. If no node has it, the *root* downloads it from the registry for all others.
`lab/simulation/pulls/cloud.py` describes the machines (`USUAL_HOST`, `THIN_LINK_HOST`, `NVME_HOST`) and the images.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from bench.fleet.tables import heading_rows
from lab.simulation.pulls.cloud import (
    GBIT,
    NVME_HOST,
    TEN_GB_LAYERS_MB,
    THIN_LINK_HOST,
    USUAL_HOST,
    WEB_APP_LAYERS_MB,
    CloudRollout,
    PowerLoss,
)

#: The content of clouds.json: the fields of `PodStarts` by the case's name, and then `with` and `without` mirrors.
CloudResults = Mapping[str, Mapping[str, Mapping[str, float]]]


@dataclass(frozen=True)
class CloudCase:
    title: str
    rollout: CloudRollout


_SENDS_SLOWLY = replace(USUAL_HOST, link=GBIT, receive_speed=10 * GBIT)
CLOUD_CASES = {
    "web-3": CloudCase("100 MB", CloudRollout([USUAL_HOST] * 3, WEB_APP_LAYERS_MB)),
    "web-20": CloudCase("100 MB", CloudRollout([USUAL_HOST] * 20, WEB_APP_LAYERS_MB)),
    "web-100": CloudCase("100 MB", CloudRollout([USUAL_HOST] * 100, WEB_APP_LAYERS_MB)),
    "gb": CloudCase("1 GB", CloudRollout([USUAL_HOST] * 6)),
    "gb-rolling": CloudCase("1 GB, in four waves", CloudRollout([USUAL_HOST] * 20, waves=4)),
    "gb-new-nodes": CloudCase(
        "1 GB, 12 new nodes beside 3 holders",
        CloudRollout([USUAL_HOST] * 15, holder_count=3, spread_s=10, has_new_hosts=True),
    ),
    "ten-gb": CloudCase("10 GB", CloudRollout([USUAL_HOST] * 6, TEN_GB_LAYERS_MB)),
    "ten-gb-nvme": CloudCase("10 GB, local NVMe disks", CloudRollout([NVME_HOST] * 6, TEN_GB_LAYERS_MB)),
    "thin-root": CloudCase("1 GB, the root has 0.75 Gbit/s", CloudRollout([THIN_LINK_HOST] + [USUAL_HOST] * 5)),
    "thin-holder": CloudCase(
        "1 GB, the only holder has 0.75 Gbit/s", CloudRollout([THIN_LINK_HOST] + [USUAL_HOST] * 19, holder_count=1)
    ),
    "thin-all": CloudCase("1 GB, all nodes send 1 Gbit/s", CloudRollout([_SENDS_SLOWLY] * 20)),
    "dead-holder": CloudCase(
        "1 GB, the only holder vanishes",
        CloudRollout([USUAL_HOST] * 4, holder_count=1, power_loss=PowerLoss(host=0, after_s=2.0)),
    ),
    "dead-root": CloudCase(
        "1 GB, the root vanishes", CloudRollout([USUAL_HOST] * 6, power_loss=PowerLoss(host=0, after_s=2.5))
    ),
    "dead-child": CloudCase(
        "1 GB, the root's child vanishes",
        CloudRollout([USUAL_HOST] * 6, spread_s=0.06, power_loss=PowerLoss(host=1, after_s=2.5)),
    ),
}


def cloud_rows(results: CloudResults) -> Iterator[list[str]]:
    """Yield the rows of the Markdown table: the heading, and then one for each case that has results."""
    yield from heading_rows(
        "Rollout", "Nodes", "Copies", "Median node, s", "Last node, s", "Last node without Rykte, s"
    )
    for name, case in CLOUD_CASES.items():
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
