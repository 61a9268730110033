"""Fleets that are divided into cells. `make bench NAME=fleet` runs 5,000 nodes with more stand-ins and layers."""

from dataclasses import replace
from math import inf

import pytest

from lab.simulation.pulls import Run
from lab.simulation.pulls.fleet import Fleet, Rollout
from lab.simulation.pulls.scenario import MB, Fault, Host, Image, Mishap, Pull, Scenario

#: Four cells. Host 0 is the root, and host 1 the gate of its cell. One download takes 6 s.
_FLEET = Fleet(16, [150], sends=50 * MB, receives=50 * MB, uplink=25 * MB, first=[0, 1], cell_nodes=4)
_THOUSANDS = Fleet(5000, [8, 4], stand_ins=50)


def measure(run: Run, fleet: Fleet, scenario: Scenario | None = None) -> Rollout:
    (rollout,) = fleet.measured(run(scenario or fleet.scenario()))
    return rollout


@pytest.mark.parametrize("by_tag", [True, False], ids=["by tag", "by digest"])
def test_thousands_of_nodes(run: Run, by_tag: bool) -> None:
    """5,000 nodes take one copy from the registry, and none of them takes a busy mirror for dead."""
    # Each of the 50 simulated hosts causes the load of 100 nodes.
    fleet = Fleet(nodes=5000, stand_ins=50, layers_mb=[8, 4], by_tag=by_tag)

    outcome = run(fleet.scenario())

    (rollout,) = fleet.measured(outcome)
    assert rollout.copies < 1.01
    false_alarms = [line for line in outcome.log if "peer failed" in line or "coordinator does not respond" in line]
    assert not false_alarms


def test_thousands_of_nodes_without_cells(run: Run) -> None:
    """The simulation shows what cells are for: one coordinator can't serve them all."""
    assert measure(run, replace(_THOUSANDS, stand_ins=20, cell_nodes=inf)).copies > 5


@pytest.mark.parametrize("is_held", [False, True], ids=["new", "held"])
def test_cells_in_zones(run: Run, is_held: bool) -> None:
    """Each layer enters each other zone once, although each zone has two cells."""
    rollout = measure(run, replace(_FLEET, nodes=18, layers_mb=[50, 30, 20], first=(), zones=3, is_held=is_held))
    assert 1.99 < rollout.crossed < 2.1
    assert rollout.copies < (0.01 if is_held else 1.01)


def test_few_pods_in_many_cells(run: Run) -> None:
    """Hosts that are alone in their cells share one download."""
    scenario = replace(_FLEET, layers_mb=[20, 10], cell_nodes=1).scenario()
    pulls = scenario.pulls[:6]
    assert measure(run, replace(_FLEET, layers_mb=[20, 10]), replace(scenario, pulls=pulls)).copies < 1.01


def test_the_gate_of_a_cell_vanishes(run: Run) -> None:
    """Another host of its cell takes over."""
    rollout = measure(run, replace(_FLEET, faults=[Fault(Mishap.REBOOT, 2, 20, host=1)]))
    assert rollout.copies < 1.01
    assert rollout.last_fast_s < 2.5 * rollout.alone_s


@pytest.mark.parametrize("is_held", [False, True], ids=["new", "held"])
def test_a_slow_gate_of_a_cell(run: Run, is_held: bool) -> None:
    """The gate of a cell has a tenth of the speed. It resigns, so that its cell need not wait or go to the registry."""
    slow_gate = 4
    fleet = Fleet(
        nodes=16,
        cell_nodes=4,
        layers_mb=[150],
        sends=50 * MB,
        receives=50 * MB,
        uplink=25 * MB,
        first=[0, 1, 2, 3, slow_gate],
        is_held=is_held,
        faults=[Fault(Mishap.SLOW, at_s=0, for_s=60, host=slow_gate)],
    )

    rollout = measure(run, fleet)

    # A new image costs one copy. The slow gate itself becomes late, and takes another 0.35 from the registry.
    assert rollout.copies < (0.5 if is_held else 1.5)
    # One download takes 6 s, and a copy from the slow gate would take 30 s. Measured: 10.9 s, and 8.8 s with a holder.
    assert rollout.last_fast_s < 2 * rollout.alone_s


def test_the_root_skips_its_cell(run: Run) -> None:
    """The root does not wait for its cell's gate, which waits for the root.

    Only the root lacks the base, so its cell has a gate for the last layer before the root asks for that layer.
    """
    root, *others = range(6)
    base = [8 * MB] * 3
    scenario = Scenario(
        hosts=[Host(link=25 * MB)] * 6,
        cell_hosts=2.9,
        images=[Image("base", layers=[1 * MB], base=base), Image("app", layers=[8 * MB], base=base)],
        pulls=[
            *(Pull(host, "base") for host in others),
            Pull(root, "app", at_s=5),
            *(Pull(host, "app", at_s=5.05) for host in others),
        ],
    )

    outcome = run(scenario)

    assert outcome.copies < 1.01
    # The root's link needs 1.3 s for the whole image. Measured: 1.6 s, and 3.1 s without the rule.
    slowest_pull_s = max(outcome.seconds)
    assert slowest_pull_s < 2.3


def test_the_root_of_cells_restarts(run: Run) -> None:
    """The new mirror does not know that it is the root, and so asks its cell. That delays nobody for long."""
    fleet = replace(_FLEET, nodes=9, layers_mb=[30] * 5, faults=[Fault(Mishap.CRASH, 1, 0.5, host=0)])
    assert measure(run, fleet).last_s < 3 * fleet.alone_s
