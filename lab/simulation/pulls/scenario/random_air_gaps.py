"""Draws the scenario of a seed in which there is no registry, and operators import several builds under one tag.

The story has two to four *days* of 45 s, so that all mirrors know on each day what has happened on the one before:

    0 s     An operator imports a build. On the first day, two hosts get it. For the later ones, see `_Day`.
    4 s     The importers' mirrors may go away for the rest of the day, or a kubelet may delete a build.
    5 s     A mirror may restart, and must then know what it knew before.
    8 s     One host pulls the tag.
    35 s    Two more hosts pull it.

Each pod has one attempt, since the right response can be an error for ever. In a quarter of the seeds, each platform
has archives of its own, and two hosts are of the second platform. The builds' dates are random, and must not matter.

Tests and bug reports name seeds, so the order of the draws must not change. `rng.choice([a, a, b])` gives `a` in two of
three seeds. The numbers have no deeper meaning unless a comment gives one.
"""

from dataclasses import replace
from enum import Enum, auto
from random import Random

from lab.simulation.pulls.scenario.inputs import (
    NEW_CONTAINERD,
    OLD_CONTAINERD,
    PLATFORMS,
    Fault,
    Host,
    Image,
    Import,
    Mishap,
    Pull,
    Removal,
    Scenario,
)

_DAY_S = 45.0
_DATES = "", "1970-01-01T00:00:00Z", "2026-03-01T00:00:00Z", "2026-09-01T00:00:00Z"
#: The hosts from 0 up to this number are of the first platform.
_MAIN_HOSTS = 5
_IMPORTERS = 0, 1


class _Day(Enum):
    UPDATE = auto()  # both importers get a new build
    ROLLBACK = auto()  # both get the first build again
    HALF_UPDATE = auto()  # only one gets a new build
    OLD_ARCHIVE = auto()  # any host gets the first build, as if it was set up again
    OTHER_IMPORTER = auto()  # another host gets a new build
    PROMOTION = auto()  # a new build is imported under a tag of its own; a host pulls that, and tags it by hand


def draw_air_gap(seed: int) -> Scenario:
    """Return a seed's variant of the story above."""
    rng = Random(f"air gap {seed}")
    containerd = rng.choice([OLD_CONTAINERD, NEW_CONTAINERD])
    has_second_platform = rng.random() < 0.25
    has_index = not has_second_platform and rng.random() < 0.3

    first = Image("build0", layers=[2_000], pushed_to="app", has_index=has_index, created=rng.choice(_DATES))
    scenario = Scenario(
        hosts=[Host(containerd)] * _MAIN_HOSTS,
        images=[first],
        pulls=[],
        imports=[Import(host, first.name) for host in _IMPORTERS],
        is_air_gap=True,
        is_watched=True,
        seed=seed,
    )
    scenario = _with_pulls(scenario, day_s=0, rng=rng)

    days = rng.randint(2, 4)
    for number in range(1, days):
        day_s = number * _DAY_S
        scenario = _with_imports(scenario, rng.choice([_Day.UPDATE, _Day.ROLLBACK, *_Day]), day_s, rng)
        scenario = _with_losses(scenario, day_s, rng)
        scenario = _with_pulls(scenario, day_s, rng)

    if has_second_platform:
        scenario = _with_second_platform(scenario, at_s=rng.randrange(days) * _DAY_S + 2)
    return scenario


def _with_pulls(scenario: Scenario, day_s: float, rng: Random) -> Scenario:
    hosts_and_starts = zip(rng.sample(range(_MAIN_HOSTS), 3), [8, 35, 35], strict=True)
    pulls = [
        Pull(host, "build0", round(day_s + at_s + rng.random(), 3), by_tag=True, max_failures=1)
        for host, at_s in hosts_and_starts
    ]
    return replace(scenario, pulls=[*scenario.pulls, *pulls])


def _with_imports(scenario: Scenario, day: _Day, day_s: float, rng: Random) -> Scenario:
    first = scenario.images[0]
    name = f"build{len(scenario.images)}"
    new = replace(first, name=name, tags=[*first.tags, name], created=rng.choice(_DATES))
    other_host = rng.randrange(len(_IMPORTERS), _MAIN_HOSTS)

    pulls = []
    match day:
        case _Day.UPDATE:
            imports = [Import(host, new.name, day_s + rng.random()) for host in _IMPORTERS]
        case _Day.ROLLBACK:
            imports = [Import(host, first.name, day_s + rng.random()) for host in _IMPORTERS]
        case _Day.HALF_UPDATE:
            imports = [Import(rng.choice(_IMPORTERS), new.name, day_s)]
        case _Day.OLD_ARCHIVE:
            imports = [Import(rng.randrange(_MAIN_HOSTS), first.name, day_s)]
        case _Day.OTHER_IMPORTER:
            imports = [Import(other_host, new.name, day_s)]
        case _Day.PROMOTION:
            pulls = [Pull(other_host, new.name, day_s - 1, by_tag=True, tag_number=1, max_failures=1)]
            imports = [
                Import(_IMPORTERS[0], new.name, day_s - 5, tag_number=1),
                Import(other_host, new.name, day_s, is_only_tagged=True),
            ]
    return replace(
        scenario, images=[*scenario.images, new], imports=[*scenario.imports, *imports], pulls=[*scenario.pulls, *pulls]
    )


def _with_losses(scenario: Scenario, day_s: float, rng: Random) -> Scenario:
    """Maybe let some mirrors go away on this day, or let the day's importers delete their build."""
    any_host = rng.randrange(_MAIN_HOSTS)
    mishap = rng.choice([Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE, Mishap.NO_NETWORK])
    importers_go = [Fault(mishap, day_s + rng.choice([4.5, 12]), for_s=30, host=host) for host in _IMPORTERS]
    misses_import = [Fault(Mishap.CRASH, day_s - 2, for_s=4, host=any_host)]
    restarts = [Fault(Mishap.RESTART, day_s + 5, for_s=0.3, host=any_host)]
    faults = rng.choice([[], [], importers_go, importers_go, misses_import, restarts])

    removals = []
    if rng.random() < 0.2:
        removals = [Removal(each.host, each.image, day_s + 4) for each in scenario.imports if each.at_s >= day_s]
    return replace(scenario, faults=[*scenario.faults, *faults], removals=[*scenario.removals, *removals])


def _with_second_platform(scenario: Scenario, at_s: float) -> Scenario:
    """Add two hosts of the second platform. One imports its own build under the same tag, and the other pulls it."""
    build = replace(scenario.images[0], name="other platform", platform=PLATFORMS[1])
    importer, user = _MAIN_HOSTS, _MAIN_HOSTS + 1
    last_pull_s = max(pull.at_s for pull in scenario.pulls)
    pulls = [Pull(user, build.name, pull_s, by_tag=True, max_failures=1) for pull_s in (10, last_pull_s)]
    return replace(
        scenario,
        hosts=[*scenario.hosts, *[replace(scenario.hosts[0], platform=PLATFORMS[1])] * 2],
        images=[*scenario.images, build],
        imports=[*scenario.imports, Import(importer, build.name, at_s)],
        pulls=[*scenario.pulls, *pulls],
    )
