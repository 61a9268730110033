"""Real mirrors in small simulated fleets. `make bench NAME=fleet` runs large ones."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.fleet import Fleet, Rollout
from lab.simulation.pulls.scenario import MB, Fault, Mishap

Run = Callable[[Fleet], list[Rollout]]
_SLOW = Fleet(16, [16, 8, 4], sends=5 * MB, receives=5 * MB, uplink=5 * MB)
_FAST = Fleet(12, [50, 30, 20], sends=25 * MB, receives=25 * MB, uplink=25 * MB)
_LARGER = replace(_FAST, nodes=16, uplink=125 * MB, larger=4)
_MIXED = replace(_FAST, nodes=16, tenth=1 / 3)
_NO_LIMIT = 1e6 * MB
_CHAIN = Fleet(9, [150], sends=10 * MB, receives=10 * MB, uplink=20 * MB, first=[0, 1, 2])


@pytest.fixture(scope="module")
def simulator() -> Iterator[Simulator]:
    with closing(Simulator()) as simulator:
        yield simulator


@pytest.fixture
def run(simulator: Simulator) -> Run:
    return lambda fleet: fleet.measured(simulator.run(fleet.scenario()))


@pytest.mark.parametrize(
    "fleet",
    [_SLOW, replace(_LARGER, first=[0]), replace(_MIXED, first=[0])],
    ids=["slow links", "one larger machine", "each tenth node is slow"],
)
def test_one_download(run: Run, fleet: Fleet) -> None:
    """The registry sends the image once, although the tree is slower than the speed that the mirrors know."""
    (rollout,) = run(fleet)
    assert rollout.copies < 1.15
    assert rollout.last_fast_s < 3 * fleet.alone_s


def test_the_larger_machine_is_the_root(run: Run) -> None:
    """All other nodes look late, but at most the first canary gets the rest of the image from the registry."""
    (rollout,) = run(replace(_LARGER, first=[15]))
    assert rollout.copies < 2.1
    assert rollout.last_s < 3 * rollout.alone_s


def test_a_slow_node_is_the_root(run: Run) -> None:
    """The root stays, so the registry sends one copy. The other nodes get almost the root's speed."""
    (rollout,) = run(replace(_MIXED, first=[5]))
    assert rollout.copies < 1.15
    assert rollout.last_s < 1.5 * rollout.alone_s / _MIXED.tenth


def test_one_holder_on_slow_links(run: Run) -> None:
    """The tree needs seconds to grow. Meanwhile, the nodes that wait leave the holder's link to its first children."""
    fleet = Fleet(nodes=16, layers_mb=[16, 8, 4], sends=5 * MB, receives=5 * MB, uplink=5 * MB, is_held=True)

    (rollout,) = run(fleet)

    assert rollout.copies == 0  # the registry sends nothing
    # A single download (`alone_s`) takes 5.6 s. Measured: 12.0 s for the last node.
    assert rollout.last_s < 3 * rollout.alone_s


def test_a_slow_node_becomes_a_leaf(run: Run) -> None:
    """A node with a tenth of the speed hardly delays the others."""
    (rollout,) = run(replace(_FAST, layers_mb=[150], tenth=0.1))
    assert rollout.last_fast_s < 3 * rollout.alone_s


@pytest.mark.parametrize(
    ("nodes", "zones", "faults", "max_downloads"),
    [
        pytest.param(9, 1, [], 1.1, id="healthy"),  # Measured: 15.5 s.
        pytest.param(5, 1, [Fault(Mishap.SLOW, at_s=2, for_s=4, host=2)], 1.5, id="slow for a moment"),  # 19.0 s.
        pytest.param(9, 3, [], 1.5, id="three zones"),  # 20.2 s.
    ],
)
def test_a_chain(run: Run, nodes: int, zones: int, faults: list[Fault], max_downloads: float) -> None:
    """A large layer passes through a chain, in which no fork stays."""
    fleet = Fleet(
        nodes=nodes,
        zones=zones,
        layers_mb=[150],
        sends=10 * MB,
        receives=10 * MB,
        uplink=20 * MB,
        first=[0, 1, 2],
        faults=faults,
    )

    (rollout,) = run(fleet)

    # A single download (`alone_s`) takes 15 s, and a node with two children would need the time of two.
    assert rollout.last_fast_s < max_downloads * rollout.alone_s


@pytest.mark.parametrize("seed", range(3))  # the seed decides which node is the coordinator
def test_a_node_of_a_chain_dies(simulator: Simulator, seed: int) -> None:
    """The chain closes the gap. That takes longer if the dead node was also the coordinator, which knew the chain."""
    fleet = replace(_CHAIN, faults=[Fault(Mishap.REBOOT, 3, 15, 2)], seed=seed)
    outcome = simulator.run(fleet.scenario())
    (rollout,) = fleet.measured(outcome)
    was_coordinator = any("coordinator does not respond, asking the next peer=n2-" in line for line in outcome.log)
    assert rollout.copies < 1.01
    assert rollout.last_fast_s < (2 if was_coordinator else 1.35) * rollout.alone_s


def test_a_slow_sender_in_a_chain(simulator: Simulator) -> None:
    """A node that keeps up, but sends at a third of the speed, moves to the end after its second slow child."""
    slow_sender = 2
    fleet = Fleet(nodes=6, layers_mb=[150], sends=10 * MB, receives=10 * MB, uplink=20 * MB, first=[0, 1, slow_sender])
    scenario = fleet.scenario()
    hosts = list(scenario.hosts)
    hosts[slow_sender] = replace(hosts[slow_sender], link=fleet.sends / 3)

    (rollout,) = fleet.measured(simulator.run(replace(scenario, hosts=hosts)))

    assert rollout.copies < 1.01
    # A single download (`alone_s`) takes 15 s, and a copy from the slow sender would take 45 s. Measured: 22.4 s.
    assert rollout.last_s < 1.8 * rollout.alone_s


@pytest.mark.parametrize("is_held", [False, True], ids=["new", "held"])
def test_zones(run: Run, is_held: bool) -> None:
    """Each layer enters each other zone once, whether it comes from the registry or from a holder."""
    fleet = Fleet(
        nodes=12, zones=3, layers_mb=[50, 30, 20], sends=25 * MB, receives=25 * MB, uplink=25 * MB, is_held=is_held
    )

    (rollout,) = run(fleet)

    # Both figures count copies of the image: two cross a border, and at most one comes from the registry.
    assert 1.99 < rollout.crossed < 2.1
    assert rollout.copies < (0.01 if is_held else 1.01)


@pytest.mark.parametrize("mishap", [Mishap.CRASH, Mishap.SLOW], ids=["dies", "is slow"])
def test_the_zone_gate_fails(run: Run, mishap: Mishap) -> None:
    """One other node of its zone takes over. Only the old zone gate needs the registry."""
    (rollout,) = run(replace(_FAST, layers_mb=[150], zones=3, first=[0, 1], faults=[Fault(mishap, 2, 60, host=1)]))
    assert rollout.crossed < 2.5
    assert rollout.copies < 2
    assert rollout.last_fast_s < 3 * rollout.alone_s


def test_the_registry_becomes_slower(run: Run) -> None:
    """The mirrors learn the new speed in one rollout, so the next one is shared again."""
    _, second = run(replace(_FAST, nodes=4, sends=125 * MB, receives=125 * MB, registry_share=1 / 3, rollouts=2))
    assert second.copies < 1.01


def test_a_slow_holder(run: Run) -> None:
    """If the registry can feed all nodes, they follow the canaries there. The holder alone would need over 40 s."""
    (rollout,) = run(replace(_FAST, uplink=_NO_LIMIT, is_held=True, faults=[Fault(Mishap.SLOW, -1, 60, host=0)]))
    assert rollout.last_s < 2.6 * rollout.alone_s + 10  # the promise for 12 nodes
