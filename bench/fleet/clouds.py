"""The rollouts in a cloud, and the table of their results."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.cloud import GBIT, NVME, TEN_GB_MB, THIN, USUAL, WEB_MB, CloudRollout

#: By case: the fields of `PodStarts`, `with` and `without` mirrors.
CloudResults = Mapping[str, Mapping[str, Mapping[str, float]]]

_SENDS_SLOWLY = replace(USUAL, link=GBIT, receives=10 * GBIT)
CLOUDS = {
    "web-3": ("100 MB", CloudRollout([USUAL] * 3, WEB_MB)),
    "web-20": ("100 MB", CloudRollout([USUAL] * 20, WEB_MB)),
    "web-100": ("100 MB", CloudRollout([USUAL] * 100, WEB_MB)),
    "gb": ("1 GB", CloudRollout([USUAL] * 6)),
    "gb-rolling": ("1 GB, in four waves", CloudRollout([USUAL] * 20, waves=4)),
    "gb-new-nodes": (
        "1 GB, 12 new nodes beside 3 holders",
        CloudRollout([USUAL] * 15, holders=3, spread_s=10, are_new=True),
    ),
    "ten-gb": ("10 GB", CloudRollout([USUAL] * 6, TEN_GB_MB)),
    "ten-gb-nvme": ("10 GB, local NVMe disks", CloudRollout([NVME] * 6, TEN_GB_MB)),
    "thin-root": ("1 GB, the root has 0.75 Gbit/s", CloudRollout([THIN] + [USUAL] * 5)),
    "thin-holder": ("1 GB, the only holder has 0.75 Gbit/s", CloudRollout([THIN] + [USUAL] * 19, holders=1)),
    "thin-all": ("1 GB, all nodes send 1 Gbit/s", CloudRollout([_SENDS_SLOWLY] * 20)),
    "dead-holder": ("1 GB, the only holder vanishes", CloudRollout([USUAL] * 4, holders=1, vanishes=(0, 2.0))),
    "dead-root": ("1 GB, the root vanishes", CloudRollout([USUAL] * 6, vanishes=(0, 2.5))),
    "dead-child": ("1 GB, the root's child vanishes", CloudRollout([USUAL] * 6, spread_s=0.06, vanishes=(1, 2.5))),
}


def measure(simulator: Simulator, case: str) -> dict[str, dict[str, float]]:
    """Simulate a case with and without mirrors."""
    cloud, results = CLOUDS[case][1], {}
    for name, has_mirrors in ("with", True), ("without", False):
        starts = cloud.measured(simulator.run(replace(cloud.scenario(), has_mirrors=has_mirrors)))
        results[name] = {figure: round(value, 2) for figure, value in asdict(starts).items()}
    return results


def cloud_rows(results: CloudResults) -> Iterator[list[str]]:
    yield ["Rollout", "Nodes", "Copies", "Median node, s", "Last node, s", "Last node without Rykte, s"]
    yield ["---"] * 6
    for case, (title, cloud) in CLOUDS.items():
        if case in results:
            own, without = results[case]["with"], results[case]["without"]
            seconds = own["median_s"], own["last_s"], without["last_s"]
            yield [title, str(len(cloud.hosts)), f"{own['copies']:.2f}", *(f"{each:.1f}" for each in seconds)]
