"""Adds a revoked secret to the story of `random_tenants.py`. `truth/revocations.py` judges it.

The first tenant gets a further repository, with two images. It keeps its rights to all others.

    0 to 2 s     One or two hosts pull each image.
    5 to 6 s     The registry begins to refuse the secret. In a third of the seeds, that is a mistake of 4 s.
    6 to 8 s     Pods with the secret usually ask for the first image. The registry may fail briefly just then.
    11 s         After a mistake, the last host may pull that image, and so earn its grant again.
    4 to 14 s    A mirror may be away for a moment, and so miss the refusal or have to remember it.
    16 to 25 s   In the outage, pods with the secret ask for both images.

Tests and bug reports name seeds, so the order of the draws must not change.
"""

from dataclasses import replace
from math import inf
from random import Random

from lab.simulation.pulls.scenario.inputs import Fault, Image, Mishap, Pull, RegistryFault, Revocation, Scenario, Secret

_REFUSED = Image("wiki", layers=[2_000])
#: No pod asks for it before the outage, so no mirror sees it refused.
_SPARED = Image("other wiki", layers=[2_000], pushed_to=_REFUSED.repository, tags=["v2"])
_MISTAKE_S = 4.0


def with_revocation(scenario: Scenario, rng: Random) -> Scenario:
    """Add a seed's variant of the story above."""
    hosts = range(len(scenario.hosts))
    images = [replace(_REFUSED, has_index=rng.random() < 0.5), _SPARED]
    revocation = Revocation(
        _REFUSED.owner,
        _REFUSED.repository,
        at_s=round(rng.uniform(5, 6), 3),
        for_s=rng.choice([inf, inf, _MISTAKE_S]),
        status=rng.choice([401, 401, 403, 403, 404]),
    )

    def draw_pods(image: Image, on_hosts: range, count: int, from_s: float, to_s: float) -> list[Pull]:
        return [
            Pull(host, image.name, round(rng.uniform(from_s, to_s), 3), by_tag=rng.random() < 0.6)
            for host in rng.sample(on_hosts, count)
        ]

    pulls = [pod for image in images for pod in draw_pods(image, hosts[:-1], rng.randint(1, 2), 0, 2)]
    refused_pods = draw_pods(_REFUSED, hosts, rng.choice([0, 1, 1, 1, 2]), 6, 8)
    refused_pods = [replace(pod, max_failures=rng.choice([1, inf])) for pod in refused_pods]
    pods_in_outage = [pod for image in images for pod in draw_pods(image, hosts, 2, 16, 25)]

    if revocation.for_s == inf:
        refused_pods += pods_in_outage
    else:
        pulls += [*draw_pods(_REFUSED, hosts[-1:], rng.randint(0, 1), 11, 11), *pods_in_outage]

    # The refusals of other secrets must not cost the owner its grant for the spared image.
    (intruder,) = draw_pods(_SPARED, hosts, 1, 3, 10)
    refused_pods.append(replace(intruder, secret=rng.choice([Secret.WRONG, Secret.NEIGHBOUR]), max_failures=1))

    scenario = replace(
        scenario,
        images=[*scenario.images, *images],
        pulls=[*scenario.pulls, *pulls],
        broken_pulls=[*scenario.broken_pulls, *refused_pods],
        revocations=[revocation],
    )
    return _with_short_fault(scenario, rng)


def _with_short_fault(scenario: Scenario, rng: Random) -> Scenario:
    """In a quarter of the seeds, let the repository fail for too short a time. In another, let a mirror be away."""
    chance = rng.random()
    if chance < 0.25:
        error = RegistryFault(rng.choice([429, 503]), at_s=6, for_s=rng.choice([1, 4]), path=_REFUSED.repository)
        return replace(scenario, registry_faults=[*scenario.registry_faults, error])

    if chance < 0.5:
        mishap = rng.choice([Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE])
        at_s = round(rng.choice([rng.uniform(4, 8), rng.uniform(12, 13)]), 3)
        absence = Fault(mishap, at_s, for_s=1, host=rng.randrange(len(scenario.hosts)))
        return replace(scenario, faults=[*scenario.faults, absence])
    return scenario
