"""A peer has an image's manifests but no layer, and the registry may refuse the layers. No seed draws this."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.scenario import (
    BACK_OFF_S,
    MB,
    NEW,
    OLD,
    Fault,
    Host,
    Image,
    Layout,
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Scenario,
)
from tests.simulation.outcomes import pull_of

_LAYER_BYTES = 5 * MB
#: By this time, host 0 has the image, and loses its layers.
_DISCARD_AT_S = 5.0
_PULL_AT_S = 10.0


def without_layers(hosts: Sequence[Host], *, by_tag: bool = False, has_index: bool = False) -> Scenario:
    """Return a scenario in which these hosts pull an image of which host 0 has all but the layers."""
    pulling = [replace(host, deletes_unused_blobs=True) for host in hosts]
    later_pulls = [Pull(number, "app", _PULL_AT_S, by_tag) for number in range(1, len(hosts) + 1)]
    return Scenario(
        hosts=[Host(), *pulling],
        images=[Image("app", [_LAYER_BYTES, _LAYER_BYTES], has_index=has_index)],
        pulls=[Pull(0, "app", by_tag=by_tag), *later_pulls],
        faults=[Fault(Mishap.DISCARD, _DISCARD_AT_S, for_s=0, host=0)],
        patience_s=90,
    )


def run_to_end(simulator: Simulator, scenario: Scenario) -> Outcome:
    outcome = simulator.run(scenario)
    print(*outcome.log, sep="\n")  # pytest shows it if the test fails
    assert not outcome.errors
    return outcome


@pytest.mark.parametrize("release", [OLD, NEW])
@pytest.mark.parametrize("layout", list(Layout))
@pytest.mark.parametrize("by_tag", [False, True])
@pytest.mark.parametrize("has_index", [False, True])
def test_a_lazy_cache(simulator: Simulator, release: str, layout: Layout, by_tag: bool, has_index: bool) -> None:
    """A pull from a lazy cache works at its second attempt, by tag and by digest, and also below an index.

    The cache has a layer only after a request for its manifest. In the first attempt, a peer that lacks the layers
    serves the manifest, so the cache refuses them. In the second, the mirror leaves the manifest to the cache.
    """
    client = 1
    scenario = without_layers([Host(containerd=release, layout=layout)], by_tag=by_tag, has_index=has_index)

    outcome = run_to_end(simulator, replace(scenario, lazy_from_s=_DISCARD_AT_S))

    assert len(pull_of(outcome, client).failures) == 1


def test_the_retries_share_the_layers(simulator: Simulator) -> None:
    """After a failed attempt, each node downloads its own manifest, but the registry sends each layer only once."""
    scenario = without_layers([Host()] * 5, has_index=True)
    pulls = run_to_end(simulator, replace(scenario, lazy_from_s=_DISCARD_AT_S)).pulls[1:]
    assert [len(pull.failures) for pull in pulls] == [1] * 5
    assert sum(pull.registry_bytes for pull in pulls) < 2.1 * _LAYER_BYTES


def test_a_registry_that_has_the_layers(simulator: Simulator) -> None:
    """Without a fault, the registry sends no manifest that a peer has. Here it would refuse to."""
    pull_limit = RegistryFault(429, _DISCARD_AT_S, for_s=1000, path="/manifests/")
    scenario = without_layers([Host(), Host(layout=Layout.SINGLE)], has_index=True)
    outcome = run_to_end(simulator, replace(scenario, registry_faults=[pull_limit]))
    assert [pull.failures for pull in outcome.pulls] == [[], [], []]
    assert sum(pull.registry_bytes for pull in outcome.pulls[1:]) == 2 * _LAYER_BYTES


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize(("layout", "failed_attempts"), [(Layout.WRAP, 1), (Layout.SINGLE, 2)])
def test_a_registry_that_refuses_manifests(
    simulator: Simulator, status: int, layout: Layout, failed_attempts: int
) -> None:
    """If the layers have failed for another reason, the last entry serves the manifest. Without one, a retry does."""
    faults = [
        RegistryFault(status, _DISCARD_AT_S, for_s=10, path="/blobs/"),
        RegistryFault(status, _DISCARD_AT_S, for_s=1000, path="/manifests/"),
    ]
    scenario = without_layers([Host(layout=layout)], has_index=True)
    outcome = run_to_end(simulator, replace(scenario, registry_faults=faults))
    assert len(outcome.pulls[-1].failures) == failed_attempts


@pytest.mark.parametrize("release", [OLD, NEW])
def test_a_silent_registry(simulator: Simulator, release: str) -> None:
    """If a peer has the layers by the second attempt, that does not wait for a registry that has begun to hang."""
    client, full_holder = 1, 2
    scenario = without_layers([Host(containerd=release)])
    # The first attempt fails, since neither the only host with the layers nor the registry sends them.
    holder_restarts = Fault(Mishap.RESTART, at_s=_PULL_AT_S - 2, for_s=5, host=full_holder)
    registry_fails = RegistryFault(status=503, at_s=_PULL_AT_S - 1, for_s=3)
    registry_hangs = RegistryFault(status=None, at_s=_PULL_AT_S + 2, for_s=120)
    scenario = replace(
        scenario,
        hosts=[*scenario.hosts, Host()],
        pulls=[Pull(full_holder, "app"), *scenario.pulls],
        faults=[*scenario.faults, holder_restarts],
        registry_faults=[registry_fails, registry_hangs],
    )

    client_pull = pull_of(run_to_end(simulator, scenario), client)

    assert len(client_pull.failures) == 1
    # The kubelet's back-off takes 10 s, so both attempts together must take less than 2 s. Measured: 10.2 s.
    assert client_pull.seconds < BACK_OFF_S + 2
