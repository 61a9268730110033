"""Draws *intruders*: pods that ask for an image which the registry would refuse them. `truth/access.py` judges them.

Any seed whose registry has a login may have intruders, which then meet that seed's faults. Some seeds tell this story
instead, to reach each kind of outage:

    0 to 3 s     Two tenants pull their private images and a public one, on all hosts but the last.
    0 to 35 s    Intruders begin on any host, and repeat their pulls until the run ends.
    15 s         The registry fails in one of several ways.
    16 to 25 s   The tenants pull their images again, also on the last host.

Tests and bug reports name seeds, so the order of the draws must not change. `rng.choice([a, a, b])` gives `a` in two of
three seeds. The numbers have no deeper meaning unless a comment gives one.
"""

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from lab.simulation.pulls.scenario.inputs import (
    IMMUTABLE_TAGS,
    MB,
    NEW_CONTAINERD,
    OLD_CONTAINERD,
    SHARED_REGISTRIES,
    STALE_TAGS,
    Fault,
    Host,
    Image,
    Layout,
    Mishap,
    Pull,
    RegistryFault,
    Scenario,
    Secret,
)

_OUTAGE_AT_S = 15.0
#: Enough for a proof of the outage, and for two more attempts of each pod.
_LOUD_OUTAGE_S = 35.0
#: If the registry is silent, a pod's request and the mirror's check each wait for 30 s first.
_SILENT_OUTAGE_S = 85.0


def with_intruders(scenario: Scenario, rng: Random, *, count: int) -> Scenario:
    """Add intruders, each of which wants the image of a private pull, from just before that pull or from later on."""
    private_pulls = [pull for pull in scenario.pulls if scenario.image_of(pull).owner is not Secret.NONE]

    intruders = []
    for pull in rng.choices(private_pulls, k=count):
        owner = scenario.image_of(pull).owner
        intruder = Pull(
            host=rng.choice([pull.host, rng.randrange(len(scenario.hosts))]),
            image=pull.image,
            at_s=round(max(0, pull.at_s + rng.choice([rng.uniform(-0.05, 0.05), rng.uniform(0, 10)])), 3),
            by_tag=rng.random() < 0.5,
            tag_number=pull.tag_number,
            secret=rng.choice([secret for secret in Secret if secret is not owner]),
        )
        intruders.append(intruder)
    return replace(scenario, broken_pulls=[*scenario.broken_pulls, *intruders])


def draw_tenants(seed: int) -> Scenario:
    """Return a seed's variant of the story above."""
    rng = Random(f"tenants {seed}")
    hosts = _draw_hosts(rng)
    last_host = len(hosts) - 1

    # The neighbour's image is in a public repository too, which must not open its private name.
    shop = Image("shop", layers=[2_000], base=[rng.choice([2_000, 2 * MB])])
    blog = Image("blog", layers=[2_000], has_index=rng.random() < 0.5, owner=Secret.NEIGHBOUR)
    public = replace(blog, name="public", copy_of=blog.name, owner=Secret.NONE)
    images = [shop, blog, public]

    pulls = _draw_pulls(images, range(last_host), from_s=0, to_s=3, rng=rng)
    pulls += _draw_pulls(images, range(len(hosts)), from_s=_OUTAGE_AT_S + 1, to_s=_OUTAGE_AT_S + 10, rng=rng)

    # The neighbour also lists the shop's base layer in a manifest of its own.
    bait = Image("bait", layers=[], base=shop.base, owner=Secret.NEIGHBOUR, has_foreign_layers=True)
    bait_pull = Pull(last_host, bait.name, at_s=round(rng.uniform(0, 4), 3), secret=bait.owner, max_failures=1)

    scenario = Scenario(
        hosts,
        images=[*images, bait],
        pulls=pulls,
        broken_pulls=[bait_pull],
        seed=seed,
        needs_login=True,
        is_watched=True,
        patience_s=_SILENT_OUTAGE_S + 30,
    )
    return with_intruders(_with_outage(scenario, rng), rng, count=8)


def _draw_hosts(rng: Random) -> list[Host]:
    """Return three or four hosts. Sometimes an option of host 0 opens all names, which must not affect the others."""
    options = rng.choice([{}, STALE_TAGS])
    hosts = [
        Host(
            containerd=rng.choice([OLD_CONTAINERD, NEW_CONTAINERD]),
            layout=rng.choice([Layout.WRAP, Layout.WRAP, Layout.WRAP, Layout.SINGLE]),
            options=options,
        )
        for _ in range(rng.randint(3, 4))
    ]
    hosts[0] = replace(hosts[0], options=options | rng.choice([{}, {}, IMMUTABLE_TAGS, SHARED_REGISTRIES]))
    return hosts


def _draw_pulls(images: Sequence[Image], hosts: range, *, from_s: float, to_s: float, rng: Random) -> list[Pull]:
    """Let two of these hosts pull each image with its owner's secret, between these times."""
    return [
        Pull(host, image.name, round(rng.uniform(from_s, to_s), 3), by_tag=rng.random() < 0.7, secret=image.owner)
        for image in images
        for host in rng.sample(hosts, 2)
    ]


def _with_outage(scenario: Scenario, rng: Random) -> Scenario:
    """Let the registry fail, limit the rate, lose its images or hang, or drop the packets on the way to it."""
    status = rng.choice([503, 503, 429, 404, None, None])
    for_s = _SILENT_OUTAGE_S if status is None else _LOUD_OUTAGE_S

    drops_packets = status is None and rng.random() < 0.5
    if drops_packets:
        faults = [Fault(Mishap.NO_REGISTRY, _OUTAGE_AT_S, for_s, host) for host in range(len(scenario.hosts))]
        return replace(scenario, faults=faults)

    outage = RegistryFault(status, _OUTAGE_AT_S, for_s, is_behind_login=rng.random() < 0.3)
    return replace(scenario, registry_faults=[outage])
