"""The failure detector finds dead nodes quickly, and does not declare living ones dead."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from statistics import median

import pytest

from gossip.swim.settings import LAN, Settings
from lab.simulation.gossip.simulate import SimulatedMembership
from lab.simulation.gossip.watch import WatchedCluster

#: Without Lifeguard, a node ignores its own health, and a suspicion does not get longer if few members confirm it.
WITHOUT_LIFEGUARD = replace(LAN, health_max=1, suspicion_max_mult=1)


def falsely_failed(
    size: int,
    minutes: float,
    settings: Settings,
    disturb: Callable[[SimulatedMembership, float], None],
    period_s: float = 15.0,
) -> set[str]:
    """Return the healthy members that any node declared dead while one node was disturbed for 12 s of each period."""
    cluster = WatchedCluster(size, seed=1, loss=0.05, settings=settings)
    while cluster.simulation.now < 60 * minutes:
        disturb(cluster.nodes["n3"], 12.0)
        cluster.simulation.run(period_s)
    return cluster.falsely_failed("n3")


@pytest.mark.parametrize("size", [3, 5, 10])
def test_detection_in_small_clusters(size: int) -> None:
    """In clusters of up to ten nodes, half of them see a crash within 8 s."""
    times: list[float] = []
    for seed in range(12):
        times += WatchedCluster(size, seed=seed).detection_times(["n1"], 40.0)
    assert median(times) < 8


def test_detection_in_a_cluster_of_100() -> None:
    """Of a hundred nodes, half see a crash within 12 s, and 99 % within 18 s."""
    times = WatchedCluster(100, seed=1).detection_times([f"n{number}" for number in range(5, 95, 18)], 20.0)
    assert median(times) < 12
    assert times[int(0.99 * len(times))] < 18


def test_stalled_node_declares_nobody_dead() -> None:
    """If one node of a hundred stalls for 12 s of every 15 s, with 5 % loss, no other node is declared dead."""
    assert falsely_failed(100, 2, LAN, SimulatedMembership.stall) == set()


@pytest.mark.parametrize("timers_first", [False, True])
def test_node_with_little_cpu_time_declares_nobody_dead(timers_first: bool) -> None:
    """A node that gets only 50 ms of CPU time between stalls of 12 s declares nobody dead, even without Lifeguard.

    The second step of a probe has its own complete timeout. If the timeout were counted from the first ping, as in
    memberlist, it would expire during the stall, and the node would declare several others dead.
    """
    stall = partial(SimulatedMembership.stall, timers_first=timers_first)
    assert falsely_failed(20, 10, WITHOUT_LIFEGUARD, stall, period_s=12.05) == set()


def test_lifeguard_helps_against_a_slow_node() -> None:
    """If a node gets its messages late, but its timers run on time, only Lifeguard keeps it from declaring others dead.

    This is the slow node of the Lifeguard paper.
    """
    saved, lost = (
        falsely_failed(40, 2, settings, SimulatedMembership.hold_messages) for settings in (LAN, WITHOUT_LIFEGUARD)
    )
    assert saved == set()
    assert len(lost) > 10
