"""Draws the scenario of a seed in which one or two hosts start many pods, and so pull up to 15 images at once.

Rykte infers the pulls of its host from containerd's requests, and could confuse simultaneous ones. These seeds
make that likely: the images share bases and repositories, pods have replicas, and the registry is slow. Host 0 has
pulled most tags earlier, and some of them have moved since. One has moved to a large image, which takes all of
containerd's download slots for many seconds. Often a host is already pulling that image under another tag.

Tests and bug reports name seeds, so the order of the draws must not change. `rng.choice([a, a, b])` gives `a` in two of
three seeds. The numbers have no deeper meaning unless a comment gives one.
"""

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from lab.simulation.pulls.scenario.inputs import MB, Fault, Image, Mishap, Pull, Scenario

#: What may happen to a host while the pods start. Cancelled pulls are twice as likely as each of the others.
_MISHAPS = Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE, Mishap.NO_REGISTRY, Mishap.CANCEL, Mishap.CANCEL


def with_busy_hosts(rollout: Scenario, rng: Random) -> Scenario:
    """Return a new scenario, which keeps the first three hosts of `rollout`, its seed and its login."""
    hosts = rollout.hosts[:3]
    uplink = rng.choice([0.25 * MB, 0.5 * MB, MB])

    # First, host 0 pulls most of the tags.
    old_images = _draw_small_images(rng)
    pull_for_each_tag = [
        Pull(host=0, image=image.name, at_s=0, by_tag=True, tag_number=number)
        for image in old_images
        for number in range(len(image.tags))
    ]
    earlier_pulls = [pull for pull in pull_for_each_tag if rng.random() < 0.8]
    preparation = Scenario(
        hosts,
        images=old_images,
        pulls=earlier_pulls,
        uplink=uplink,
        seed=rollout.seed,
        needs_login=rollout.needs_login,
        hosts_per_cell=None if rollout.hosts_per_cell is None else 1,
    )

    # The pods of the other hosts start when host 0 surely has its images.
    pods_at_s = round(preparation.one_by_one_s + 5)
    new_images = _draw_successors(old_images[1:], pods_at_s, rng)
    large_image = _draw_large_successor(old_images[0], pods_at_s, uplink, rng)

    pod_pulls = []
    for host in range(1, len(hosts)):
        if rng.random() < 0.7:
            pod_pulls.append(Pull(host, large_image.name, pods_at_s, by_tag=True))
        templates = rng.sample(pull_for_each_tag, min(14, len(pull_for_each_tag)))
        pod_pulls += _draw_pods(host, templates, pods_at_s + 0.5, rng)

    return replace(
        preparation,
        images=[*old_images, *new_images, large_image],
        pulls=earlier_pulls + pod_pulls,
        faults=_draw_faults(len(hosts), pods_at_s, rng),
        is_watched=True,
        has_busy_hosts=True,
    )


def _draw_small_images(rng: Random) -> list[Image]:
    """Return images on a few shared bases. Some are in the same repository, and some have two tags."""
    bases = [[], [60_000], [200_000, 30_000]]
    count = rng.choice([2, 4, 8, 14])
    return [
        Image(
            f"app{number}",
            rng.choices([2_000, 20_000, 100_000], k=rng.randint(1, 2)),
            rng.choice(bases),
            has_index=rng.random() < 0.3,
            pushed_to=f"team{rng.randrange(count)}",
            tags=rng.choice([[f"v{number}"], [f"v{number}"], [f"v{number}", f"prod{number}"]]),
        )
        for number in range(count)
    ]


def _draw_successors(images: Sequence[Image], pods_at_s: float, rng: Random) -> list[Image]:
    """Return a new version of most of these images. The tags move just before the pods start, or meanwhile."""
    successors = []
    for image in images:
        if rng.random() < 0.6:
            pushed_at_s = pods_at_s + rng.choice([-1, -1, round(rng.uniform(0, 10), 3)])
            successors.append(replace(image, name=f"{image.name}-new", pushed_at_s=pushed_at_s))
    return successors


def _draw_large_successor(image: Image, pods_at_s: float, uplink: float, rng: Random) -> Image:
    """Return a large image that takes over this one's tags just before the pods start. Its first tag is "next"."""
    seconds_per_layer = rng.choice([0.5, 3, 6])
    layers = [round(uplink * seconds_per_layer)] * 4  # one more than containerd downloads at once
    return replace(image, name="large", layers=layers, tags=["next", *image.tags], pushed_at_s=pods_at_s - 1)


def _draw_pods(host: int, templates: Sequence[Pull], at_s: float, rng: Random) -> list[Pull]:
    """Return a pull like each template on this host. Some use the digest instead, and some have a later replica."""
    spread_s = rng.choice([0.01, 1.0, 5.0])
    pulls = []
    for template in templates:
        pull = replace(template, host=host, at_s=round(at_s + rng.uniform(0, spread_s), 3), by_tag=rng.random() < 0.9)
        pulls.append(pull)
        if rng.random() < 0.5:
            pulls.append(replace(pull, at_s=round(pull.at_s + rng.choice([0.01, 2, 7, 7, 12]), 3)))
    return pulls


def _draw_faults(host_count: int, pods_at_s: float, rng: Random) -> list[Fault]:
    """Return up to two faults, which hit any host while the pods start."""
    count = rng.choice([0, 0, 1, 2])
    return [
        Fault(
            mishap=rng.choice(_MISHAPS),
            at_s=round(pods_at_s + rng.uniform(0, 10), 3),
            for_s=rng.choice([0.3, 2.0, 8.0, 20.0]),
            host=rng.randrange(host_count),
        )
        for _ in range(count)
    ]
