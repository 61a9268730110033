"""Adds a *broken pod* to a simulated scenario: one that can never get its image, so that the kubelet retries for ever.

Rykte learns from the failed pulls of its host, for example whether the registry is down. A pod with a mistyped tag
fails every 10 s although the registry works, and that must not harm the pulls of the other pods.
"""

from dataclasses import replace
from enum import Enum
from math import inf

from lab.simulation.pulls.scenario.inputs import Image, Pull, Scenario, Secret


class Mistake(Enum):
    """Why a pod can never start. The last two need a registry with a login."""

    MISSING_REPOSITORY = "its repository does not exist"
    MISSING_TAG = "its tag does not exist, in the repository of a pull that works"
    WRONG_SECRET = "its secret is wrong"
    WRONG_SECRET_BY_DIGEST = "its secret is wrong, and it names a digest"

    @property
    def is_wrong_secret(self) -> bool:
        return self in (Mistake.WRONG_SECRET, Mistake.WRONG_SECRET_BY_DIGEST)


def with_broken_pod(scenario: Scenario, host: int, mistake: Mistake, at_s: float = 0.5) -> Scenario:
    """Add a pod to this host that fails at each attempt, from `at_s` until the run ends."""
    image = Image(f"broken{len(scenario.broken_pulls)}", layers=[2_000], tags=["broken"])
    if mistake is Mistake.MISSING_TAG:
        existing = scenario.image_of(scenario.pulls[-1])
        image = replace(image, pushed_to=existing.repository, owner=existing.owner)
    if not mistake.is_wrong_secret:
        image = replace(image, pushed_at_s=inf)  # it never reaches the registry

    secret = Secret.WRONG if mistake.is_wrong_secret else image.owner
    by_tag = mistake is not Mistake.WRONG_SECRET_BY_DIGEST
    pull = Pull(host, image.name, at_s, by_tag=by_tag, secret=secret)
    return replace(scenario, images=[*scenario.images, image], broken_pulls=[*scenario.broken_pulls, pull])
