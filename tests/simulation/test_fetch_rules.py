"""Small simulated cases for the heuristics of `app/fetch`. Each fails without the rule whose comment names it."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest

from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.fleet import Fleet
from lab.simulation.pulls.scenario import (
    MB,
    NO_DEADLINE,
    ONE_SLOT,
    ORDERS,
    Fault,
    Host,
    Image,
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Scenario,
)

_FAST = 125 * MB
#: Manifests and configs have fewer bytes.
_NO_LAYER = 10_000
_BACKWARDS = range(40)[::-1]


def host(sends: float = _FAST, options: Mapping[str, str] | None = None, **fields: Any) -> Host:
    """Return a host without a deadline, which would hide what a rule does."""
    return replace(Host(link=sends, receives=_FAST, options={**NO_DEADLINE, **(options or {})}), **fields)


def loner(sends: float = _FAST, zone: str = "", **fields: Any) -> Host:
    """Return a host that shares no running downloads. It asks the holders of its own zone first."""
    return host(sends, {"herd": "false", "zone": zone}, **fields)


def held(holders: list[Host], others: list[Host], layers: list[int], *faults: Fault, at_s: float = 5) -> Scenario:
    """Return a scenario in which the `others` pull later than the `holders`. The faults' times count from then."""
    hosts, later = [*holders, *others], [replace(each, at_s=at_s + each.at_s) for each in faults]
    pulls = [Pull(number, "app", at_s * (number >= len(holders))) for number in range(len(hosts))]
    return Scenario(hosts, [Image("app", layers)], pulls, later, _FAST)


def herd(hosts: Sequence[Host], layers: list[int], **fields: Any) -> Scenario:
    """Return a scenario in which the first host is the root."""
    pulls = [Pull(number, "app", 0.05 * bool(number)) for number in range(len(hosts))]
    return Scenario(hosts, [Image("app", layers)], pulls, **fields)


def frozen(hosts: int, at_s: float) -> list[Fault]:
    return [Fault(Mishap.FREEZE, at_s, 60, number) for number in range(hosts)]


def requests(outcome: Outcome) -> int:
    """Return how many requests for content the mirrors have got."""
    return sum(" request method=" in line for line in outcome.log)


# -- the search --


def test_a_single_candidate(run: Run) -> None:
    """Each blob of the only holder takes one round trip, and not two."""
    assert run(held([host(latency_s=0.02)], [host()], [2000] * 9)).pulls[-1].seconds < 0.45


def test_frozen_candidates(run: Run) -> None:
    """The best three candidates don't respond, and hardly delay the search."""
    outcome = run(held([*[loner()] * 3, loner(zone="b")], [loner()], [MB], *frozen(3, -0.1)))
    assert outcome.pulls[-1].seconds < 0.2


def test_holders_behind_a_firewall(run: Run) -> None:
    """Holders that are known to be unreachable are neither probed nor awaited for each layer."""
    assert run(held([loner(has_firewall=True)] * 2, [host()], [MB] * 9)).pulls[-1].seconds < 1


def test_a_better_holder_appears(run: Run) -> None:
    """A request with a slow holder finds one that was away when it began."""
    outcome = run(held([loner(60_000), loner()], [host()], [2 * MB], Fault(Mishap.RESTART, -3, 5, 1)))
    assert outcome.pulls[-1].seconds < 5


# -- the rounds --


def test_holders_freeze(run: Run) -> None:
    """Each frozen holder costs a second, however many have failed before it."""
    outcome = run(held([*[loner(5 * MB)] * 5, loner(zone="b")], [loner()], [7 * MB], *frozen(5, 0.1)))
    assert outcome.pulls[-1].seconds < 7


def test_only_a_slow_holder_delivers(run: Run) -> None:
    """The request stays with it, and does not try a frozen one again and again."""
    assert run(held([loner(100_000)] * 2, [host()], [MB], *frozen(1, -0.1))).pulls[-1].seconds < 15


def test_a_frozen_holder_of_the_manifest(run: Run) -> None:
    """The HEAD request that begins the pull does not wait, although no deadline would end it."""
    assert run(held([loner()], [Host()], [MB], *frozen(1, -0.1))).pulls[-1].seconds < 10


def test_a_congested_holder(simulator: Simulator) -> None:
    """In an outage, a pull gets the image from a holder whose round trip takes seconds."""
    outage = Fault(Mishap.BLOCK, -1, 300, 1)
    outcome = simulator.run(held([host(latency_s=1.2)], [host()], [MB], outage, at_s=30))
    # The second attempt works. containerd dials twice for a digest, so the check proves the outage only after 76 s.
    assert outcome.pulls[-1].seconds < 93


def test_the_own_download_has_the_upload_slot(run: Run) -> None:
    """The second layer waits for as long as the first one arrives."""
    one = host(MB, ONE_SLOT | {"herd": "false"})
    assert run(held([one], [one], [25 * MB, 24 * MB])).pulls[-1].registry_bytes < _NO_LAYER


def test_a_holder_in_another_zone(run: Run) -> None:
    """The layer crosses the border once."""
    outcome = run(held([host(options={"zone": "a"})], [host(options={"zone": "b"})] * 3, [20 * MB]))
    assert outcome.crossed_bytes < 25 * MB


def test_small_layers_from_another_zone(run: Run) -> None:
    """Each layer takes two round trips to the holder, and none to a coordinator."""
    far = host(options={"zone": "a"}, latency_s=0.02)
    assert run(held([far], [host(options={"zone": "b"})], [2000] * 9)).pulls[-1].seconds < 0.58


def test_the_near_holder_freezes(run: Run) -> None:
    """One in another zone takes over at once."""
    near, far = host(10 * MB, {"zone": "a"}), host(options={"zone": "b"})
    assert run(held([near, far], [near], [7 * MB], *frozen(1, 0.1))).pulls[-1].seconds < 2.5


# -- the wait for a parent --


def test_hosts_wait_in_line(run: Run) -> None:
    """Hosts that a busy holder refuses copy from each other. The holder alone would need 30 s."""
    assert run(held([host(2 * MB)], [host(2 * MB)] * 4, [5 * MB] * 3, at_s=40)).seconds[-1] < 25


def test_children_of_a_holder(run: Run) -> None:
    """Hosts that have found a holder without a coordinator become parents too, if that holder sends several bodies."""
    fleet = Fleet(16, [16, 8, 4], sends=5 * MB, receives=5 * MB, uplink=5 * MB, is_held=True)
    assert run(fleet.scenario()).seconds[-1] < 14.3


def test_one_upload_slot(run: Run) -> None:
    """Hosts that the holder keeps refusing don't flood it with requests, and ask it directly in the end.

    That does not always help: the seeds take 21 to 27 s. If the hosts only asked the coordinator, all would take 27 s.
    """
    one = host(2 * MB, ONE_SLOT)
    outcomes = [run(replace(held([one], [one] * 2, [12 * MB] * 3), seed=seed)) for seed in range(5)]
    seconds = [each.seconds[-1] for each in outcomes]
    assert min(seconds) < 24
    assert max(seconds) < 28
    assert max(map(requests, outcomes)) < 110


def test_a_parent_replaces_a_frozen_holder(run: Run) -> None:
    """When one host goes to the registry by its deadline, the other one copies the growing layer."""
    scenario = held([host(10 * MB)], [Host(), host(receives=10 * MB)], [60 * MB], *frozen(1, 0.5), at_s=20)
    assert run(replace(scenario, uplink=10 * MB)).pulls[-1].seconds < 22


def test_a_holder_thaws(run: Run) -> None:
    """The wait for a parent does not keep the request from its holder."""
    assert run(held([loner()], [host()], [20 * MB], Fault(Mishap.FREEZE, 0.05, 2.5, 0))).pulls[-1].seconds < 4


def test_a_holder_outside_the_herd(run: Run) -> None:
    """While the root is stuck, its child finds a holder that no coordinator knows."""
    hosts, pulls = [host(receives=2 * MB), loner(), host()], [Pull(0, "app"), Pull(1, "app", 1), Pull(2, "app", 0.1)]
    outcome = run(Scenario(hosts, [Image("app", [5 * MB] * 3)], pulls, [Fault(Mishap.BLOCK, 0.5, 12, 0)], _FAST))
    assert outcome.pulls[-1].seconds < 5


def test_a_root_behind_a_firewall(run: Run) -> None:
    """The child soon goes to the registry, although the coordinator keeps naming the root."""
    assert run(herd([host(has_firewall=True), host()], [20 * MB], stream=MB)).pulls[-1].seconds < 20 + 8


def test_the_same_image_in_two_repositories(run: Run) -> None:
    """The root will never send its manifest under the other name, and the child soon stops asking."""
    images = [Image("a", [2 * MB]), Image("b", [2 * MB], copy_of="a")]
    assert run(Scenario([host()] * 2, images, [Pull(0, "a"), Pull(1, "b", 0.005)])).pulls[-1].seconds < 2


def test_a_registry_with_long_gaps(run: Run) -> None:
    """The children learn that the root's file grows only every 7 s, and stop breaking off their bodies."""
    assert requests(run(herd([host()] * 3, [5 * MB], uplink=0.15 * MB))) < 23


@pytest.mark.parametrize("chunks", [False, True])
def test_waiting_layers_free_their_slots(run: Run, chunks: bool) -> None:
    """A host gets an image of which it is the root, while the layers of another one wait for a stuck root."""
    images = [Image("a", [5 * MB] * 3), Image("b", [20 * MB], has_index=True)]
    pulls = [Pull(0, "a"), Pull(1, "a", 0.24), Pull(1, "b", 0.2)]
    hosts = [host(), host(chunks=chunks)]
    outcome = run(Scenario(hosts, images, pulls, [Fault(Mishap.BLOCK, 0.07, 14, 0)]))
    assert outcome.pulls[-1].seconds < 2


def test_a_busy_holder_refuses(run: Run) -> None:
    """If all hosts forced the only holder, its link would feed none of them in time."""
    fleet = Fleet(6, [16, 8, 4], sends=5 * MB, receives=5 * MB, uplink=5 * MB, is_held=True)
    assert run(fleet.scenario()).seconds[-1] < 15


def test_all_slots_wait_for_minutes(run: Run) -> None:
    """Before containerd would cancel the pull, the child turns to the layers that the root is downloading."""
    hosts = [host(), host(order=_BACKWARDS)]
    assert run(herd(hosts, [19 * MB] * 3 + [1_500_000] * 6, uplink=0.3 * MB)).copies < 1.01


# -- the order of the layers --


@pytest.mark.parametrize(
    ("order", "layers", "max_s"),
    [(ORDERS[11], [8 * MB] * 9, 3.9), (_BACKWARDS, [4 * MB] * 24, 5.6)],
    ids=["few", "many"],
)
def test_first_layers_last(run: Run, order: Sequence[int], layers: list[int], max_s: float) -> None:
    """A child that requests the layers in order keeps up with a root whose containerd has drawn a bad order."""
    hosts = [host(25 * MB, order=order), host(order=range(40))]
    assert run(herd(hosts, layers)).pulls[-1].seconds < max_s


@pytest.mark.parametrize("layers", [[MB] * 12, [15 * MB] * 5], ids=["few bytes", "few layers"])
def test_a_small_pull(run: Run, layers: list[int]) -> None:
    """No layer is requested twice."""
    assert requests(run(herd([host(order=_BACKWARDS)], layers, uplink=_FAST))) == len(layers) + 3


def test_a_larger_pull_follows(run: Run) -> None:
    """The layers of the first pull don't move behind it."""
    images, pulls = [Image("a", [6 * MB] * 12), Image("b", [50 * MB] * 4)], [Pull(0, "a"), Pull(0, "b", 0.001)]
    assert run(Scenario([host(order=ORDERS[11])], images, pulls)).pulls[0].seconds < 5


def test_an_earlier_pull(run: Run) -> None:
    """It is ahead in the root's queue anyway. So the layers are ordered, and the child keeps up."""
    hosts = [host(25 * MB, order=ORDERS[11]), host()]
    images = [Image("a", [30 * MB]), Image("b", [8 * MB] * 9)]
    assert run(Scenario(hosts, images, [Pull(0, "a"), Pull(0, "b", 0.1), Pull(1, "b", 0.15)])).pulls[-1].seconds < 5.2


# -- bodies --


def test_a_small_layer_in_a_chain(run: Run) -> None:
    """Each host passes the layer on before it has all of it."""
    assert run(herd([host(2 * MB)] * 4, [4 * MB], uplink=2 * MB)).seconds[-1] < 5


def test_a_small_layer_takes_long(run: Run) -> None:
    """containerd 2 gets a head before it would go to the registry."""
    assert run(held([loner(100_000)], [host()], [4 * MB])).pulls[-1].registry_bytes < _NO_LAYER


@pytest.mark.parametrize(("first", "second", "max_s"), [(60, 60, 0.58), (1, 25, 6), (125, 5, 0.45)])
def test_two_holders(run: Run, first: int, second: int, max_s: float) -> None:
    """Equal holders share a layer. A much slower one does not delay it, whether it is asked first or not."""
    assert run(held([loner(first * MB), loner(second * MB, "b")], [loner()], [40 * MB])).pulls[-1].seconds < max_s


def test_a_slow_client(run: Run) -> None:
    """If the client's disk is the limit, no stripes are requested."""
    assert requests(run(held([loner()] * 2, [host(disk=10 * MB)], [40 * MB]))) < 30


def test_a_rejected_layer_takes_long(simulator: Simulator) -> None:
    """In an outage, the attempt after wrong bytes works, although the layer's verification takes over 30 s."""
    wrong_bytes = Fault(Mishap.LIE, at_s=5, for_s=36, host=0)  # the last bytes of the layer, which takes 40 s
    client = Host()  # its deadline makes it check the registry, and so find the outage
    scenario = held([loner(1 * MB)], [client], [40 * MB], wrong_bytes)
    outage = RegistryFault(503, at_s=4, for_s=900)

    outcome = simulator.run(replace(scenario, registry_faults=[outage], patience_s=300))

    assert not outcome.errors
    (failure,) = outcome.pulls[-1].failures
    assert "has wrong bytes" in failure
