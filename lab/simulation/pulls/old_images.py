"""Counts the old images and the refusals after a tag has moved: `python -m lab.simulation.pulls.old_images`.

The cluster refuses a tag whose latest image is gone. These figures show whether that holds in a large cluster, and how
many pods it stops in an outage.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from itertools import count, islice

import click

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.moved_tag import MovedTag
from lab.simulation.pulls.scenario import Ending, Outcome, Scenario, scenario_of
from lab.simulation.pulls.scenario.seeds import Story, story_of
from lab.simulation.pulls.truth import needless_refusals, wrong_digests
from lab.simulation.pulls.truth.history import TagHistory
from lab.simulation.pulls.truth.images import accepts_old_images

#: The fields of each case's `MovedTag`.
_FLEETS = {
    "outage": {},
    "outage-deleted": {"is_new_image_deleted": True},
    "air-gap": {"is_air_gap": True},
    "air-gap-deleted": {"is_air_gap": True, "is_new_image_deleted": True},
}


@click.group()
def main() -> None:
    """Print figures of simulated clusters in which a tag has moved."""


@main.command()
@click.argument("cases", nargs=-1, type=click.Choice(list(_FLEETS)))
@click.option("--nodes", type=click.IntRange(2), default=5000, show_default=True)
@click.option("--stand-ins", type=click.IntRange(2), default=96, show_default=True, help="Hosts that are simulated.")
def fleets(cases: tuple[str, ...], nodes: int, stand_ins: int) -> None:
    """Let all nodes pull a tag whose new image only one node has, or has had."""
    with closing(Simulator()) as simulator:
        for name in cases or _FLEETS:
            fleet = MovedTag(nodes, new_holders=1, stand_ins=min(stand_ins, nodes), **_FLEETS[name])
            outcome = simulator.run(fleet.scenario())

            (rollout,) = fleet.measured(outcome)
            counts = f"{rollout.new} new, {rollout.old} old, {rollout.refused} refused of {fleet.hosts}"
            print(f"{name}: {counts}, the longest attempt took {rollout.longest_attempt_s:.1f} s", flush=True)
            _print_objections(outcome)


@main.command()
@click.argument("first", type=click.IntRange(0), default=0)
@click.option("--count", "seed_count", type=click.IntRange(1), default=40, show_default=True)
def refusals(first: int, seed_count: int) -> None:
    """Count what pods with default values get in an outage, in the seeds from FIRST on in which tags move."""
    results: Counter[tuple[str, str]] = Counter()
    with closing(Simulator()) as simulator:
        for scenario in islice(_scenarios_with_default_values(first), seed_count):
            outcome = simulator.run(scenario)
            assert not outcome.errors, outcome.errors[:3]
            results.update(_results_in_outage(outcome))
            _print_objections(outcome)

    for (situation, result), pulls in sorted(results.items()):
        print(f"{situation}, {result}: {pulls} of {results.total()} pulls ({pulls / results.total():.1%})")


def _scenarios_with_default_values(first: int) -> Iterator[Scenario]:
    seeds = (seed for seed in count(first) if story_of(seed) is Story.MOVED_TAGS)
    for scenario in map(scenario_of, seeds):
        if not all(map(accepts_old_images, scenario.hosts)):
            yield scenario


def _results_in_outage(outcome: Outcome) -> Iterator[tuple[str, str]]:
    """Yield for each pull in the outage whether the tag's latest image was left, and what its first attempt has got."""
    (outage,) = outcome.scenario.registry_faults
    for result in outcome.pulls:
        host = result.pull.host
        if result.pull.at_s < outage.at_s or accepts_old_images(outcome.scenario.hosts[host]):
            continue

        attempt = result.attempts[0]
        history = TagHistory(outcome, host, attempt)
        latest = history.confirmations[-1].image
        situation = _describe_situation(history, latest)

        if history.is_away_throughout(host):
            yield "the pod's own mirror is away", "any result"
        elif attempt.ending is not Ending.DONE:
            yield situation, "refused"
        else:
            yield situation, "latest image" if attempt.image == latest else "old image"


def _describe_situation(history: TagHistory, latest: str) -> str:
    running = [copy for copy in history.recent_copies() if not history.is_away_throughout(copy.host)]
    copies = [copy for copy in running if copy.image == latest and history.is_kept(copy)]
    if not copies:
        return "the latest image is gone"
    if all(history.remembered_confirmation_s(copy) < history.last_rival_s(latest) for copy in copies):
        return "the tag has moved back, and only earlier copies of its image are left"
    return "a running host has the latest confirmation"


def _print_objections(outcome: Outcome) -> None:
    objections = [*wrong_digests(outcome), *needless_refusals(outcome)]
    if objections:
        print(f"  seed {outcome.scenario.seed}: {len(objections)} objections, such as {objections[0]}", flush=True)


if __name__ == "__main__":
    main()
