"""Measures what a rollout costs the registry, and how large a node's filter is: `python -m lab.simulation.pulls.costs`.

The registry approves each pull, so it gets requests from every node, although it sends the layers only once. It also
gets *checks* without a secret, by which the mirrors learn whether an image is public.
"""

from contextlib import closing
from dataclasses import replace

import click

from app.directory.bloom import log2_for
from lab.simulation.pulls import Simulator
from lab.simulation.pulls.fleet import Fleet
from lab.simulation.pulls.scenario import Host, Image, Outcome, Pull, Scenario, Secret

_REPOSITORY = "app"


def rollouts_with_all_checks(nodes: int, owner: Secret, *, rollouts: int = 1) -> Scenario:
    """Return rollouts from one repository, of images with an index and five small layers.

    The run lasts until each host's check has been due, which takes up to a second for each node of the cluster.
    """
    scenario = Fleet(nodes=nodes, layers_mb=[0.1] * 5, rollouts=rollouts).scenario()
    earlier, *rolled_out = scenario.images
    images = [
        replace(image, pushed_to=_REPOSITORY, tags=[image.name], has_index=True, owner=owner) for image in rolled_out
    ]
    last_pull = replace(scenario.pulls[0], at_s=scenario.healed_s + nodes + 2)
    return replace(scenario, images=[earlier, *images], pulls=[*scenario.pulls, last_pull], needs_login=True)


def results_of_checks(outcome: Outcome) -> list[bool]:
    """Return for each check in the repository of those rollouts whether it has worked."""
    return [check.has_worked for check in outcome.checks if f"/{_REPOSITORY}@" in check.name]


def _typical_node(images: int) -> Scenario:
    """Return a scenario in which host 0 pulls images with an index, a repository and five layers of their own.

    Each also has one of five bases, with three layers.
    """
    pushed = [
        Image(f"app{number}", layers=[1000] * 5, base=[1000 + number % 5] * 3, has_index=True)
        for number in range(images)
    ]
    pulls = [Pull(host=0, image=image.name, at_s=number / 2, by_tag=True) for number, image in enumerate(pushed)]
    return Scenario(hosts=[Host()] * 2, images=pushed, pulls=pulls, look_times_s=[images / 2 + 30])


@click.group()
def main() -> None:
    """Print figures of simulated clusters."""


@main.command()
@click.option("--nodes", type=click.IntRange(2), default=100)
def requests(nodes: int) -> None:
    """Count the registry's requests in a rollout. Those of a private image include one 401 for each pull."""
    public = rollouts_with_all_checks(nodes, Secret.NONE)
    scenarios = {
        "public": public,
        "private": rollouts_with_all_checks(nodes, Secret.RIGHT),
        "public, without mirrors": replace(public, has_mirrors=False),
    }
    with closing(Simulator()) as simulator:
        for label, scenario in scenarios.items():
            outcome = simulator.run(scenario)
            assert not outcome.errors, outcome.errors[:3]

            checks = results_of_checks(outcome)
            counts = dict(outcome.registry_requests[_REPOSITORY])
            print(f"{label}: {counts}, including {len(checks)} checks, {checks.count(False)} refused", flush=True)


@main.command("filter")
@click.option("--images", type=click.IntRange(1), default=50)
def filter_size(images: int) -> None:
    """Count the keys in the filter of a node with this many images."""
    with closing(Simulator()) as simulator:
        outcome = simulator.run(_typical_node(images))

    (at_s,) = outcome.scenario.look_times_s
    members = outcome.mirror_views[at_s, "n1"]["members"]
    (keys,) = (member["keys"] for member in members if member["node"] == "n0")
    for nodes in 100, 5000:
        print(f"{keys} keys, {2 ** log2_for(keys, nodes) // 8 // 1024} KiB in a cluster of {nodes} nodes")


if __name__ == "__main__":
    main()
