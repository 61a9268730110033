"""Real mirrors in small simulated fleets. `make bench-fleet` runs large ones."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from tests.clusters.pulls import Simulator
from tests.clusters.pulls.fleet import Fleet, Rollout
from tests.clusters.pulls.scenario import MB, Fault, Mishap

Run = Callable[[Fleet], list[Rollout]]
_SLOW = Fleet(16, [16, 8, 4], sends=5 * MB, receives=5 * MB, uplink=5 * MB)
_FAST = Fleet(12, [50, 30, 20], sends=25 * MB, receives=25 * MB, uplink=25 * MB)
_NO_LIMIT = 1e6 * MB


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    with closing(Simulator()) as simulator:
        yield lambda fleet: fleet.measured(simulator.run(fleet.scenario()))


@pytest.mark.parametrize(
    "fleet",
    [_SLOW, replace(_FAST, nodes=16, uplink=125 * MB, larger=4, seed=1), replace(_FAST, nodes=16, tenth=1 / 3)],
    ids=["slow links", "one larger machine", "each tenth node is slow"],
)
def test_one_download(run: Run, fleet: Fleet) -> None:
    """The registry sends the image once, although the tree is slower than the speed that the mirrors know."""
    (rollout,) = run(fleet)
    assert rollout.copies < 1.15
    assert rollout.last_fast_s < 3.5 * fleet.alone_s  # also if the root is one of the slow nodes


def test_a_slow_node_becomes_a_leaf(run: Run) -> None:
    """A node with a tenth of the speed hardly delays the others."""
    (rollout,) = run(replace(_FAST, layers_mb=[150], tenth=0.1))
    assert rollout.last_fast_s < 3 * rollout.alone_s


@pytest.mark.parametrize("is_held", [False, True], ids=["new", "held"])
def test_zones(run: Run, is_held: bool) -> None:
    """Each layer enters each other zone once."""
    (rollout,) = run(replace(_FAST, zones=3, is_held=is_held))
    assert 1.99 < rollout.crossed < 2.1
    assert rollout.copies < (0.01 if is_held else 1.01)


def test_the_registry_becomes_slower(run: Run) -> None:
    """The mirrors learn the new speed in one rollout, so the next one is shared again."""
    _, second = run(replace(_FAST, nodes=4, sends=125 * MB, receives=125 * MB, registry_share=1 / 3, rollouts=2))
    assert second.copies < 1.01


def test_a_slow_holder(run: Run) -> None:
    """If the registry can feed all nodes, they follow the scouts there. The holder alone would need over 40 s."""
    (rollout,) = run(replace(_FAST, uplink=_NO_LIMIT, is_held=True, faults=[Fault(Mishap.SLOW, -1, 60, host=0)]))
    assert rollout.last_s < 4.5 * rollout.alone_s
