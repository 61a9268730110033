"""Simulated rollouts in which the root's mirror goes away (`app/herd`, `app/fetch`).

The root's containerd goes on downloading, but no other host can copy from it. So the others wait for a restart, and
otherwise choose a new root, which costs a second copy. That wait uses up most of the time that their deadlines allow.
If the new root does not begin with the layers that occupy their download slots, each of them falls back too.

The first root is host 0. The seed decides the order in which each containerd requests the layers.
"""

import pytest

from lab.simulation.pulls import Run
from lab.simulation.pulls.scenario import MB, Fault, Host, Image, Mishap, Pull, Scenario, promised_s

#: One copy for each root, and a little for responses that were cut.
_MAX_COPIES = 2.05
#: One download of this image takes 12 s.
_USUAL_LAYERS = [25 * MB] * 12
_FOR_GOOD_S = 100


def _rollout(fault: Fault, *, seed: int, hosts: int = 4) -> Scenario:
    """Host 0 begins just before the others. In a cluster of five, the hosts that don't pull still coordinate."""
    pulls = [Pull(host=host, image="app", at_s=0.2 if host else 0) for host in range(hosts)]
    images = [Image("app", layers=_USUAL_LAYERS)]
    return Scenario([Host()] * 5, images, pulls, [fault], uplink=25 * MB, first_byte_s=0.12, seed=seed)


def _crash(at_s: float) -> Fault:
    return Fault(Mishap.CRASH, at_s, _FOR_GOOD_S, host=0)


@pytest.mark.parametrize(
    "scenario",
    [
        # The coordinators of the waiting layers give the root up at different times.
        pytest.param(_rollout(_crash(at_s=4), seed=0), id="crash"),
        pytest.param(_rollout(_crash(at_s=4), seed=2, hosts=5), id="crash with five hosts"),
        # The registry's speed is hardly known when the wait begins, and the waiting responses have begun already.
        pytest.param(_rollout(_crash(at_s=0.7), seed=3), id="crash in the first second"),
        pytest.param(_rollout(Fault(Mishap.RESTART, 4, _FOR_GOOD_S, host=0), seed=0), id="orderly stop"),
    ],
)
def test_a_lost_root_costs_at_most_one_more_copy(run: Run, scenario: Scenario) -> None:
    outcome = run(scenario)

    assert outcome.copies <= _MAX_COPIES
    assert max(outcome.seconds) < promised_s(scenario.single_host_s)


@pytest.mark.parametrize("mishap", [Mishap.RESTART, Mishap.CRASH])
def test_an_upgrade_of_the_root_costs_no_second_copy(run: Run, mishap: Mishap) -> None:
    """The uplink is thin, so the root's mirror is back while most layers still wait for a download slot."""
    pulls = [Pull(host=host, image="app", at_s=0.2 if host else 0) for host in range(3)]
    images = [Image("app", layers=[10 * MB] * 9)]
    fault = Fault(mishap, at_s=10, for_s=8, host=0)

    outcome = run(Scenario([Host()] * 3, images, pulls, [fault], uplink=2 * MB, first_byte_s=0.12))

    assert outcome.copies < 1.05
