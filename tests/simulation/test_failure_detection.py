"""Tests that simulated clusters find crashed nodes quickly, and do not declare living ones dead.

In the gossip protocol, SWIM, each node *probes* others with a ping. A member that sends no ack is *suspected*, and
is declared dead unless it objects in time. All times here are virtual.

A slow node misses acks, and so tends to accuse healthy members. *Lifeguard* is an extension of SWIM against that: a
node that seems to be slow gives its probes more time, and a suspicion lasts longer while few members confirm it.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from statistics import median

import pytest

from gossip.swim.settings import LAN, Settings
from lab.simulation.gossip.simulate import SimulatedMembership
from lab.simulation.gossip.watch import WatchedCluster

WITHOUT_LIFEGUARD = replace(LAN, health_max=1, suspicion_max_mult=1)
DISTURBANCE_S = 12.0


def find_false_deaths(
    disturb: Callable[[SimulatedMembership, float], None],
    *,
    size: int,
    minutes: float,
    settings: Settings = LAN,
    every_s: float = 15.0,
) -> set[str]:
    """Disturb one node again and again, and lose 5 % of all datagrams. Return the others that anybody declared dead."""
    cluster = WatchedCluster(size, seed=1, loss=0.05, settings=settings)
    while cluster.simulation.now < 60 * minutes:
        disturb(cluster.nodes["n3"], DISTURBANCE_S)
        cluster.simulation.run(every_s)
    return cluster.falsely_failed("n3")


@pytest.mark.parametrize("size", [3, 5, 10])
def test_a_small_cluster_usually_sees_a_crash_within_8_s(size: int) -> None:
    delays_s: list[float] = []

    for seed in range(12):
        delays_s += WatchedCluster(size, seed=seed).detection_times(["n1"], interval_s=40.0)

    assert median(delays_s) < 8


def test_a_hundred_nodes_usually_see_a_crash_within_12_s() -> None:
    cluster = WatchedCluster(100, seed=1)

    sorted_delays_s = cluster.detection_times(["n5", "n23", "n41", "n59", "n77"], interval_s=20.0)

    assert median(sorted_delays_s) < 12
    assert sorted_delays_s[int(0.99 * len(sorted_delays_s))] < 18


def test_a_node_that_stalls_most_of_the_time_declares_nobody_dead() -> None:
    assert find_false_deaths(SimulatedMembership.stall, size=100, minutes=2) == set()


@pytest.mark.parametrize("timers_first", [False, True])
def test_node_with_little_cpu_time_declares_nobody_dead(timers_first: bool) -> None:
    """A node that gets only 50 ms of CPU time between stalls of 12 s declares nobody dead, even without Lifeguard.

    The second step of a probe has its own complete timeout. If the timeout were counted from the first ping, as in
    memberlist, it would expire during the stall, and the node would declare several others dead.
    """
    stall = partial(SimulatedMembership.stall, timers_first=timers_first)

    dead = find_false_deaths(stall, size=20, minutes=10, settings=WITHOUT_LIFEGUARD, every_s=DISTURBANCE_S + 0.05)

    assert dead == set()


def test_only_lifeguard_prevents_false_deaths_from_late_messages() -> None:
    """The node's timers run on time. This is the slow node of the Lifeguard paper."""
    hold_messages = SimulatedMembership.hold_messages

    dead_with_lifeguard = find_false_deaths(hold_messages, size=40, minutes=2, settings=LAN)
    dead_without_lifeguard = find_false_deaths(hold_messages, size=40, minutes=2, settings=WITHOUT_LIFEGUARD)

    assert dead_with_lifeguard == set()
    assert len(dead_without_lifeguard) > 10
