"""Draws the scenario of a seed in which tags move, and then the registry fails.

Each host runs a *mirror*, which is Rykte's process. In an outage, it resolves a tag by asking the other hosts, which
disagree if they have pulled the tag before and after a move. Each seed provokes that, for up to three tags:

    0 to 3 s        All hosts but two pull the tag's first image.
    15, 25, 35 s    At the last one to three of these times, the tag moves. One or two hosts then pull it.
    3.5 s later     Their kubelets may delete that image again.
    40 or 65 s      The registry fails, and four hosts pull the tag. A last move's pull may break off at that moment.
    55 s later      In a *second wave*, the hosts may pull one tag again, still without the registry.

Tests and bug reports name seeds, so the order of the draws must not change. `rng.choice([a, a, b])` gives `a` in two of
three seeds. The numbers have no deeper meaning unless a comment gives one.
"""

from dataclasses import replace
from random import Random

from lab.simulation.pulls.scenario.inputs import (
    IMMUTABLE_TAGS,
    MB,
    NO_DEADLINE,
    PLATFORMS,
    STALE_TAGS,
    Fault,
    Host,
    Image,
    Mishap,
    Pull,
    RegistryFault,
    Removal,
    Scenario,
)


def with_moved_tags(scenario: Scenario, rng: Random) -> Scenario:
    """Replace the hosts, images, pulls and faults: tags move up to three times, and then the registry fails.

    Most hosts have a tag's first image, and only one or two have each later one. Sometimes a tag moves back.
    """
    hosts = _draw_hosts(template=scenario.hosts[0], rng=rng)

    outage_at_s = rng.choice([40, 65])
    is_behind_login = scenario.needs_login and rng.random() < 0.3
    outage = RegistryFault(status=503, at_s=outage_at_s, for_s=45, is_behind_login=is_behind_login)

    images = []
    pulls = []
    for number in range(rng.randint(1, 3)):
        tag_images, tag_pulls = _draw_moving_tag(f"app{number}", len(hosts), outage_at_s, rng)
        images += tag_images
        pulls += tag_pulls

    # In half of the seeds, one mirror is also away around the start of the outage.
    mishap = rng.choice([Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE, Mishap.NO_NETWORK])
    fault_at_s = round(outage.at_s + rng.uniform(-2, 12), 3)
    fault = Fault(mishap, fault_at_s, for_s=rng.choice([0.3, 2.0, 8.0]), host=rng.randrange(len(hosts)))
    return replace(
        scenario,
        hosts=hosts,
        images=images,
        pulls=pulls,
        faults=rng.choice([[], [fault]]),
        registry_faults=[outage],
        later_uplink=None,
        patience_s=60,
        has_tiny_samples=rng.random() < 0.7,
    )


def _draw_hosts(template: Host, rng: Random) -> list[Host]:
    """Return six to eight hosts like `template`, in up to three zones."""
    template = replace(template, platform=PLATFORMS[0])
    kept_options = {name: value for name, value in template.options.items() if name in NO_DEADLINE | STALE_TAGS}
    zone_names = rng.choice(["a", "ab", "abc", "abc"])  # each letter is a zone
    host_count = rng.randint(6, 8)
    hosts = [replace(template, options=kept_options | {"zone": rng.choice(zone_names)}) for _ in range(host_count)]

    # The runbook advises `--immutable-tags` for an incident. Before the outage, this host pulls only the first images.
    hosts[0] = replace(hosts[0], options=hosts[0].options | rng.choice([{}, IMMUTABLE_TAGS]))
    return hosts


def _draw_moving_tag(name: str, host_count: int, outage_at_s: float, rng: Random) -> tuple[list[Image], list[Pull]]:
    """Return the images that one tag means in turn, and all pulls of that tag."""
    other_hosts = range(1, host_count)  # host 0 is special; see `_draw_hosts`

    # All hosts but two pull the first image.
    first = Image(name, layers=[2_000], has_index=rng.random() < 0.3)
    images = [first]
    hosts_and_starts = [(host, rng.uniform(0, 3)) for host in rng.sample(range(host_count), host_count - 2)]

    # One or two hosts pull after each move.
    for at_s in rng.choice([[35], [25, 35], [15, 25, 35]]):
        moves_back = images[-1] is not first and rng.random() < 0.5
        copy_of = name if moves_back else ""
        images.append(replace(first, name=f"{name}-{at_s}", copy_of=copy_of, pushed_to=name, pushed_at_s=at_s))
        hosts_and_starts += [(host, at_s + rng.uniform(1, 2)) for host in rng.sample(other_hosts, rng.randint(1, 2))]

    # Host 0 and three others pull in the outage.
    spread_s = rng.choice([0.01, 15])
    hosts_and_starts += [
        (host, outage_at_s + 1 + rng.uniform(0, spread_s)) for host in (0, *rng.sample(other_hosts, 3))
    ]
    return images, [Pull(host, name, round(at_s, 3), by_tag=True) for host, at_s in hosts_and_starts]


def with_second_wave(scenario: Scenario, rng: Random) -> Scenario:
    """In two of three seeds, prolong the outage, and let the hosts pull one of the moved tags again.

    The hosts that got its latest image from the registry are away during one of the two waves. The result of the second
    wave then depends on the dates that the mirrors have stored in the first.
    """
    if rng.random() < 1 / 3:
        return scenario

    (outage,) = scenario.registry_faults
    name = rng.choice(scenario.images).repository
    pushed_at_s = max(image.pushed_at_s for image in scenario.images if image.repository == name)
    holders = [pull.host for pull in scenario.pulls if pull.image == name and pushed_at_s < pull.at_s < outage.at_s]

    # The holders are away for 28 s: either from the start of the outage, or from just before the second wave.
    have_returned = rng.random() < 0.5
    away_at_s = outage.at_s + (0.5 if have_returned else 50)
    faults = [Fault(Mishap.CRASH, away_at_s, for_s=28, host=host) for host in holders]

    # By this time, all mirrors must know of the first wave, and of the holders that have returned (`truth/images.py`).
    at_s = outage.at_s + 55
    hosts = [host for host in range(len(scenario.hosts)) if have_returned or host not in holders]
    pulls = [Pull(host, name, round(at_s + rng.uniform(0, 5), 3), by_tag=True) for host in hosts]
    return replace(
        scenario,
        pulls=[*scenario.pulls, *pulls],
        faults=[*scenario.faults, *faults],
        registry_faults=[replace(outage, for_s=80)],
    )


def with_lost_images(scenario: Scenario, rng: Random) -> Scenario:
    """In two of three seeds, let kubelets delete images that were pulled after a move, so that only older ones remain.

    In half of these, one mirror is also away during a move, and so misses its broadcast.
    """
    if rng.random() < 1 / 3:
        return scenario

    moved_to = [image for image in scenario.images if image.pushed_at_s > 0]
    removals = [
        Removal(host, image.name, at_s=image.pushed_at_s + 3.5)
        for image in moved_to
        if rng.random() < 0.5
        for host in _hosts_that_follow_move(scenario, image)
    ]

    mishap = rng.choice([Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE])
    absence = Fault(mishap, rng.choice(moved_to).pushed_at_s, for_s=3, host=rng.randrange(len(scenario.hosts)))
    return replace(scenario, removals=removals, faults=[*scenario.faults, *rng.choice([[], [absence]])])


def with_lost_pullers(scenario: Scenario, rng: Random) -> Scenario:
    """In two of three seeds, let one tag move once more before the outage, and let the only pull of that end badly."""
    (outage,) = scenario.registry_faults
    first = rng.choice([image for image in scenario.images if not image.pushed_to])
    host = rng.randrange(1, len(scenario.hosts))
    last = replace(first, name=f"{first.name}-last", pushed_to=first.name, pushed_at_s=outage.at_s - 2)

    ending = rng.choice([None, _with_busy_host_that_stops, _with_pull_that_breaks_off])
    return scenario if ending is None else ending(scenario, last, host, rng)


def _with_busy_host_that_stops(scenario: Scenario, image: Image, host: int, rng: Random) -> Scenario:
    """The host pulls other images, whose many layers use up its broadcasts, and then this one. Its mirror stops."""
    layers = [2_000 + 30_000 * number for number in range(12)]
    others = [Image(f"other{number}", layers) for number in range(rng.randint(4, 6))]
    pulls = [Pull(host, other.name, at_s=image.pushed_at_s - number) for number, other in enumerate(others, 1)]
    pulls.append(Pull(host, image.repository, at_s=image.pushed_at_s + 0.5, by_tag=True))

    stop = Fault(Mishap.RESTART, round(image.pushed_at_s + rng.uniform(0.8, 5), 3), for_s=28, host=host)
    return replace(
        scenario,
        images=[*scenario.images, image, *others],
        pulls=[*scenario.pulls, *pulls],
        faults=[*scenario.faults, stop],
    )


def _with_pull_that_breaks_off(scenario: Scenario, image: Image, host: int, rng: Random) -> Scenario:
    """The host's pull begins just before the outage, and is too large to request all its layers in time."""
    (outage,) = scenario.registry_faults
    large = replace(image, layers=[int(min(0.2 * scenario.uplink, 4 * MB))] * 5)
    pull = Pull(host, image.repository, at_s=round(outage.at_s - rng.uniform(0.1, 0.5), 3), by_tag=True)
    return replace(scenario, images=[*scenario.images, large], pulls=[*scenario.pulls, pull])


def _hosts_that_follow_move(scenario: Scenario, image: Image) -> list[int]:
    """Return the hosts that pull the tag just after it has moved to this image."""
    pulls_of_tag = [pull for pull in scenario.pulls if pull.image == image.repository]
    return [pull.host for pull in pulls_of_tag if 0 < pull.at_s - image.pushed_at_s <= 2]
