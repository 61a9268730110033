"""Draws the *rollout* with which each seed begins: a few hosts pull the same images, while faults hit them.

Each host runs a *mirror*, which is Rykte's process, and gets the layers from other hosts if it can. A host that has an
image already is a *holder*. If the other hosts are too slow, the mirror's *deadline* sends the pull to the registry.

Tests and bug reports name seeds, so the order of the draws must not change. `rng.choice([a, a, b])` gives `a` in two of
three seeds. The numbers have no deeper meaning unless a comment gives one.
"""

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from random import Random

from lab.simulation.pulls.scenario.inputs import (
    BREAKS_BODIES,
    MB,
    NEW_CONTAINERD,
    NO_DEADLINE,
    OLD_CONTAINERD,
    ONE_UPLOAD_SLOT,
    PLATFORMS,
    Fault,
    Host,
    Image,
    Mishap,
    Pull,
    RegistryFault,
    Scenario,
)

#: What may happen to a host while all hosts pull new images.
_MISHAPS_OF_ANY_HOST = (
    Mishap.RESTART,
    Mishap.CRASH,
    Mishap.FREEZE,
    Mishap.NO_NETWORK,
    Mishap.NO_REGISTRY,
    Mishap.SLOW_LINK,
    Mishap.CANCEL,
    Mishap.REBOOT,
)
#: What may happen to a holder while the other hosts copy from it.
_MISHAPS_OF_HOLDERS = (
    Mishap.RESTART,
    Mishap.CRASH,
    Mishap.FREEZE,
    Mishap.NO_NETWORK,
    Mishap.SLOW_LINK,
    Mishap.REBOOT,
    Mishap.MIRROR_CORRUPTS,
)


def draw_rollout(seed: int) -> Scenario:
    """Return a seed's rollout. In half of the seeds, all hosts pull new images at once. The others have holders."""
    rng = Random(seed)

    # Any four seeds in a row have all four combinations of these two. Some have no deadline, because that would rescue
    # a pull that waits for ever, and so hide the defect.
    has_deadline = seed % 4 in (0, 2)
    has_holders = seed % 4 in (2, 3)

    hosts, uplink = _draw_hosts_and_uplink(rng, options={} if has_deadline else NO_DEADLINE)
    host_count = len(hosts)

    images = _draw_images(host_count, rng)
    spread_s = rng.choice([0.01, 0.2, 3.0])
    pulls = _draw_pulls(images, host_count, spread_s, rng)
    scenario = _with_bottlenecks(Scenario(hosts, images, pulls, uplink=uplink, seed=seed), rng)

    if has_holders:
        return _with_holders(scenario, rng)
    return _with_faults(scenario, rng, within_s=spread_s + scenario.single_host_s)


def _draw_hosts_and_uplink(rng: Random, *, options: dict[str, str]) -> tuple[list[Host], float]:
    """Return two to eight hosts with these options, and the registry's speed, which is drawn with their links."""
    host_templates = rng.choice(
        [
            [Host(OLD_CONTAINERD)],
            [Host(NEW_CONTAINERD)],
            [Host(OLD_CONTAINERD), Host(NEW_CONTAINERD), Host(NEW_CONTAINERD, downloads_in_chunks=True)],
        ]
    )
    platforms = rng.choice([PLATFORMS[:1], PLATFORMS[:1], PLATFORMS])
    zones = rng.choice([[""], [""], ["a", "b"]])
    link, uplink = rng.choice([(125 * MB, 25 * MB), (125 * MB, 5 * MB), (25 * MB, 10 * MB), (12 * MB, 125 * MB)])
    host_count = rng.choice([2, 3, 3, 4, 4, 5, 6, 8])

    hosts = [
        replace(template, link=link, platform=rng.choice(platforms), options=options | {"zone": rng.choice(zones)})
        for template in rng.choices(host_templates, k=host_count)
    ]
    return hosts, uplink


def _draw_pulls(images: Sequence[Image], host_count: int, spread_s: float, rng: Random) -> list[Pull]:
    """Let host 0 and about nine in ten of the others pull each image, within the first `spread_s`."""
    pulls = []
    for image in images:
        by_tag = rng.random() < 0.5
        for host in range(host_count):
            if host == 0 or rng.random() < 0.9:
                pulls.append(Pull(host, image.name, at_s=round(rng.uniform(0, spread_s), 3), by_tag=by_tag))
    return pulls


def _with_faults(scenario: Scenario, rng: Random, *, within_s: float) -> Scenario:
    """Add up to three faults of hosts in the first `within_s`, and sometimes trouble at the registry."""
    faults = [
        Fault(
            mishap=rng.choice(_MISHAPS_OF_ANY_HOST),
            at_s=round(rng.uniform(0, within_s), 3),
            for_s=rng.choice([0.3, 2.0, 8.0, 20.0]),
            host=rng.choice([None, rng.randrange(len(scenario.hosts))]),
        )
        for _ in range(rng.randrange(4))
    ]
    trouble_at_s = round(rng.uniform(0, within_s / 2), 3)
    return _with_registry_trouble(replace(scenario, faults=faults), trouble_at_s, rng)


def _draw_images(host_count: int, rng: Random) -> list[Image]:
    """Return up to three images, which may share a base. A single image sometimes has many equal layers."""

    def draw_layers(max_count: int) -> list[int]:
        count = rng.randint(1, max_count)
        sizes = rng.choices([2_000, 300_000, 2 * MB, 8 * MB, 20 * MB], weights=[3, 2, 1, 3, 1], k=count)
        return [round(size * rng.uniform(0.7, 1.3)) for size in sizes]

    base = rng.choice([[], draw_layers(max_count=3)])
    image_count = rng.choice([1, 1, 2, 3])
    images = [
        Image(f"app{number}", draw_layers(max_count=8 - image_count), base, has_index=rng.random() < 0.5)
        for number in range(image_count)
    ]
    if image_count == 1 and rng.random() < 0.2:
        # Many equal layers shall keep a holder busy. We leave out sizes of 1 to 3 MiB: the model's socket buffers would
        # take such a layer at once, so that its upload seems to be over.
        size = rng.choice([300_000, 5 * MB, 6 * MB])
        layer_count = 4 + 48 // host_count  # from 28 layers for two hosts down to 10 for eight
        return [replace(images[0], layers=[size] * layer_count)]
    return images


def _with_bottlenecks(scenario: Scenario, rng: Random) -> Scenario:
    """Add some of what healthy clusters have: wavering links, slow disks, and slow connections to the registry."""
    max_speed_loss = rng.choice([0.0, 0.0, 0.2, 0.5])
    disk_speed = rng.choice([inf, inf, inf, 4 * MB])
    hosts = [
        replace(host, max_speed_loss=max_speed_loss, disk_speed=disk_speed, page_cache_bytes=10 * MB)
        for host in scenario.hosts
    ]
    return replace(scenario, hosts=hosts, connection_speed=rng.choice([inf, inf, inf, 3 * MB]))


def _with_registry_trouble(scenario: Scenario, at_s: float, rng: Random) -> Scenario:
    """Sometimes the registry changes its speed at this time, or breaks its bodies in the following 12 s."""
    if rng.random() < 0.15:
        scenario = replace(scenario, later_uplink=scenario.uplink * rng.choice([0.2, 0.4, 4]), rollout_at_s=at_s)
    if rng.random() < 0.15:
        breaks_at_s = [round(at_s + rng.uniform(0, within_s), 3) for within_s in (1, 12)]
        breaks = [RegistryFault(BREAKS_BODIES, break_at_s, for_s=0) for break_at_s in breaks_at_s]
        scenario = replace(scenario, registry_faults=breaks)
    return scenario


def _with_holders(scenario: Scenario, rng: Random) -> Scenario:
    """Let one to three hosts pull first. The faults hit these holders, or the other hosts' way to the registry."""
    holders = range(rng.randint(1, min(3, len(scenario.hosts) - 1)))
    options = rng.choice([{}, {}, ONE_UPLOAD_SLOT, {"strict_registry": ["*"]}, {"herd": "false"}])
    hosts = [replace(host, options=host.options | options) for host in scenario.hosts]

    holders_pulls = [Pull(host, image.name) for host in holders for image in scenario.images]
    rollout_at_s = _time_after_pulls(replace(scenario, pulls=holders_pulls))
    others_pulls = [pull for pull in scenario.pulls if pull.host not in holders]
    later_pulls = [replace(pull, at_s=pull.at_s + rollout_at_s) for pull in others_pulls]

    # The faults of the holders come while the others copy from them.
    spread_s = max((pull.at_s - rollout_at_s for pull in later_pulls), default=0)
    copying_s = spread_s + scenario.size / hosts[0].link
    faults = _draw_faults_of_holders(holders, rollout_at_s, copying_s, rng)

    # In two of five seeds, the others can't fall back to the registry either.
    outage = rng.choice([None, None, None, Mishap.NO_REGISTRY, Mishap.REGISTRY_REFUSES])
    if outage is not None:
        others = range(len(holders), len(hosts))
        faults += [Fault(outage, rollout_at_s - 1, for_s=40, host=host) for host in others]

    scenario = replace(scenario, hosts=hosts, pulls=holders_pulls + later_pulls, faults=faults)
    return _with_registry_trouble(scenario, rollout_at_s, rng)


def _time_after_pulls(scenario: Scenario) -> int:
    """Return a time at which the scenario's pulls are surely over, even if they run one after another."""
    spare_s = 5
    return round(scenario.one_by_one_s + spare_s)


def _draw_faults_of_holders(holders: range, rollout_at_s: float, copying_s: float, rng: Random) -> list[Fault]:
    """Return up to two faults, which begin just before the rollout or in its first `copying_s`."""
    return [
        Fault(
            mishap=rng.choice(_MISHAPS_OF_HOLDERS),
            at_s=round(rollout_at_s + rng.uniform(-0.2, copying_s), 3),
            for_s=rng.choice([0.3, 2.0, 8.0, 30.0]),
            host=host,
        )
        for host in rng.choices(holders, k=rng.randrange(3))
    ]


def with_crawling_holders(scenario: Scenario, rng: Random) -> Scenario:
    """Replace the pulls and faults: one or two hosts have an image, and are very slow while the others pull it.

    Only the deadline can save these pulls. The faults of other seeds are so short or mild that a run would pass even
    if the deadline were broken.
    """
    image = scenario.images[0].name
    holders = range(rng.randint(1, min(2, len(scenario.hosts) - 1)))
    holders_pulls = [Pull(host, image) for host in holders]
    scenario = replace(scenario, pulls=holders_pulls, registry_faults=(), later_uplink=None)

    rollout_at_s = _time_after_pulls(scenario)
    by_tag = rng.random() < 0.5
    others = range(len(holders), len(scenario.hosts))
    later_pulls = [Pull(host, image, round(rollout_at_s + rng.uniform(0, 1), 3), by_tag) for host in others]
    faults = [Fault(Mishap.VERY_SLOW_LINK, rollout_at_s - 1, for_s=90, host=host) for host in holders]
    return replace(scenario, pulls=holders_pulls + later_pulls, faults=faults)
