"""Simulated pulls on nodes that are far apart, as on satellite links, while only those nodes can deliver.

A mirror gives a connection 0.3 s, so that a dead peer hardly delays a pull. On a longer way, each peer looks dead. That
costs only a download while the registry works. Without the registry, the mirror must wait for the far holder.
"""

from collections.abc import Mapping
from dataclasses import replace

import pytest

from lab.simulation.pulls import Run
from lab.simulation.pulls.scenario import (
    MB,
    STALE_TAGS,
    Fault,
    Host,
    Image,
    Import,
    Mishap,
    Pull,
    RegistryFault,
    Scenario,
)
from tests.simulation.outcomes import REFUSED, received_images

_LAYERS = [20_000, 2 * MB]
#: The client's mirror restarts, and so has to fetch the holders' filters. Before, the gossip has brought their keys.
_RESTART = Fault(Mishap.RESTART, at_s=30, for_s=10, host=0)
_PULL_AT_S = 60.0
_OUTAGE = RegistryFault(503, at_s=_PULL_AT_S - 1, for_s=1000)

all_distances = pytest.mark.parametrize("round_trip_s", [0.4, 1.2])


def far_client(round_trip_s: float, *, by_tag: bool = True, options: Mapping[str, str] = {}) -> Scenario:
    """Return a scenario in which host 1 has a private image, and the far host 0 pulls it in an outage."""
    return Scenario(
        hosts=[Host(latency_s=round_trip_s / 2, options=options), Host(options=options), Host(options=options)],
        images=[Image("app", layers=_LAYERS, has_index=True)],
        pulls=[Pull(host=1, image="app", by_tag=by_tag), Pull(host=0, image="app", at_s=_PULL_AT_S, by_tag=by_tag)],
        faults=[_RESTART],
        registry_faults=[_OUTAGE],
        needs_login=True,
        patience_s=120,
    )


@all_distances
@pytest.mark.parametrize("by_tag", [False, True])
def test_in_an_outage_a_pull_waits_for_its_far_holder(
    run_allowing_failures: Run, round_trip_s: float, by_tag: bool
) -> None:
    outcome = run_allowing_failures(far_client(round_trip_s, by_tag=by_tag))

    assert received_images(outcome.pulls[-1]) == ["app"]


@all_distances
def test_a_far_holder_of_the_new_image_wins(run_allowing_failures: Run, round_trip_s: float) -> None:
    """The client has the old image itself, and its mirror is away while the tag moves."""
    scenario = far_client(round_trip_s)
    old = Image("old", layers=_LAYERS, pushed_to="app")
    new = Image("app", layers=_LAYERS, pushed_at_s=25)
    pulls = [
        Pull(host=0, image="old", by_tag=True),
        Pull(host=1, image="app", at_s=33, by_tag=True),
        scenario.pulls[-1],
    ]

    outcome = run_allowing_failures(replace(scenario, images=[old, new], pulls=pulls))

    assert received_images(outcome.pulls[-1]) == ["app"]


@all_distances
def test_a_stale_tag_waits_for_its_far_holder(run_allowing_failures: Run, round_trip_s: float) -> None:
    """No connection to the holder is left for the downloads: a verifier delays them, and others supply the filters."""
    scenario = far_client(round_trip_s, options=STALE_TAGS)
    hosts = [replace(scenario.hosts[0], verifies_s=6), *[Host()] * 7]
    rate_limit = replace(_OUTAGE, status=429)

    outcome = run_allowing_failures(replace(scenario, hosts=hosts, registry_faults=[rate_limit]))

    assert received_images(outcome.pulls[-1]) == [REFUSED, "app"]


@all_distances
def test_in_an_air_gap_a_pull_waits_for_its_far_holder(run_allowing_failures: Run, round_trip_s: float) -> None:
    scenario = far_client(round_trip_s)
    air_gap = replace(
        scenario,
        is_air_gap=True,
        imports=[Import(host=1, image="app")],
        pulls=scenario.pulls[-1:],
        registry_faults=[],
        needs_login=False,
    )

    outcome = run_allowing_failures(air_gap)

    assert received_images(outcome.pulls[-1]) == ["app"]


def test_an_operator_gets_the_report_of_a_far_node(run_allowing_failures: Run) -> None:
    look_at_s = _PULL_AT_S - 5

    outcome = run_allowing_failures(replace(far_client(round_trip_s=0.4), look_times_s=[look_at_s]))

    nodes = outcome.cluster_views[look_at_s, "n1"]["nodes"]
    assert {node["node"]: node["state"] for node in nodes} == dict.fromkeys(["n0", "n1", "n2"], "healthy")
