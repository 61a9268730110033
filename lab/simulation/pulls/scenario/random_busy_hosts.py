"""Builds a random scenario in which one or two *busy* hosts start many pods, and so pull many images at once.

Rykte infers the pulls of its host from containerd's requests, and could confuse simultaneous ones. These scenarios
make that likely: the images share bases and repositories, pods have replicas, and the registry is slow. The story:

1. Host 0 pulls most tags of a few small images.
2. Some tags move to new versions of their images. The tags of the first image move to a large one.
3. Each other host starts its pods. Often it has just begun to pull the large image under a tag of its own, which takes
   all of containerd's download slots for many seconds.

Tests and bug reports name a scenario by its seed, so the order of the calls to `rng` must not change.
`rng.choice([a, a, b])` gives `a` in two of three scenarios. The sizes and probabilities are arbitrary.
"""

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from lab.simulation.pulls.scenario.inputs import MB, Fault, Image, Mishap, Pull, Scenario

#: What may happen to a host while the pods start. Cancelled pulls are twice as likely as each of the others.
_MISHAPS = Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE, Mishap.NO_REGISTRY, Mishap.CANCEL, Mishap.CANCEL
#: The most tags that the pods of one busy host use.
_MAX_TAGS_PER_HOST = 14
#: How long before its pods a host may begin to pull the large image.
_HEAD_START_S = 0.5
#: The tag that only the large image has.
_LARGE_IMAGES_OWN_TAG = "next"


def with_busy_hosts(original: Scenario, rng: Random) -> Scenario:
    """Return a new scenario with the first three hosts of `original`.

    It also keeps the seed, whether the registry needs a login, and whether the cluster is divided into cells.
    """
    hosts = original.hosts[:3]
    registry_speed = rng.choice([0.25 * MB, 0.5 * MB, MB])

    # 1. Host 0 pulls most of the tags. This part is a scenario of its own, which can tell how long it takes.
    old_images = _draw_small_images(rng)
    pull_for_each_tag = [
        Pull(host=0, image=image.name, at_s=0, by_tag=True, tag_number=number)
        for image in old_images
        for number in range(len(image.tags))
    ]
    earlier_pulls = [pull for pull in pull_for_each_tag if rng.random() < 0.8]
    first_part = Scenario(
        hosts,
        images=old_images,
        pulls=earlier_pulls,
        uplink=registry_speed,
        seed=original.seed,
        needs_login=original.needs_login,
        hosts_per_cell=None if original.hosts_per_cell is None else 1,
    )

    # 2. The tags move around the start of the pods. By then, even the slowest possible host 0 has its images.
    pods_at_s = round(first_part.one_by_one_s + 5)
    new_images = _draw_successors(old_images[1:], pods_at_s, rng)
    large_image = _draw_large_successor(old_images[0], pods_at_s, registry_speed, rng)

    # 3. The other hosts start their pods.
    pod_pulls = []
    for host in range(1, len(hosts)):
        if rng.random() < 0.7:
            pod_pulls.append(_pull_by_own_tag(host, large_image, pods_at_s))
        pod_pulls += _draw_pods(host, pull_for_each_tag, pods_at_s + _HEAD_START_S, rng)

    return replace(
        first_part,
        images=[*old_images, *new_images, large_image],
        pulls=earlier_pulls + pod_pulls,
        faults=_draw_faults(len(hosts), pods_at_s, rng),
        is_watched=True,  # so that each mirror's list of pulls is compared with the real pulls
        has_busy_hosts=True,
    )


def _draw_small_images(rng: Random) -> list[Image]:
    """Return images on a few shared bases. Some are in the same repository, and some have two tags."""
    bases = [[], [60_000], [200_000, 30_000]]  # the sizes of their layers
    count = rng.choice([2, 4, 8, 14])
    return [
        Image(
            name=f"app{number}",
            layers=rng.choices([2_000, 20_000, 100_000], k=rng.randint(1, 2)),
            base=rng.choice(bases),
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
            # The content of a layer depends on its image's name, so another name makes another image.
            successors.append(replace(image, name=f"{image.name}-new", pushed_at_s=pushed_at_s))
    return successors


def _draw_large_successor(image: Image, pods_at_s: float, registry_speed: float, rng: Random) -> Image:
    """Return a large image that takes over this one's tags just before the pods start, and has one more tag."""
    seconds_per_layer = rng.choice([0.5, 3, 6])
    layers = [round(registry_speed * seconds_per_layer)] * 4  # one more than containerd downloads at once
    tags = [_LARGE_IMAGES_OWN_TAG, *image.tags]
    return replace(image, name="large", layers=layers, tags=tags, pushed_at_s=pods_at_s - 1)


def _pull_by_own_tag(host: int, large_image: Image, at_s: float) -> Pull:
    """Return a pull of the large image by the tag that no other pod uses."""
    tag_number = large_image.tags.index(_LARGE_IMAGES_OWN_TAG)
    return Pull(host=host, image=large_image.name, at_s=at_s, by_tag=True, tag_number=tag_number)


def _draw_pods(host: int, pull_for_each_tag: Sequence[Pull], at_s: float, rng: Random) -> list[Pull]:
    """Return the pulls of this host's pods, for random tags. Some use the digest, and some have a later replica."""
    chosen_pulls = rng.sample(pull_for_each_tag, min(_MAX_TAGS_PER_HOST, len(pull_for_each_tag)))
    spread_s = rng.choice([0.01, 1.0, 5.0])

    pulls = []
    for chosen in chosen_pulls:
        pull = replace(chosen, host=host, at_s=round(at_s + rng.uniform(0, spread_s), 3), by_tag=rng.random() < 0.9)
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
