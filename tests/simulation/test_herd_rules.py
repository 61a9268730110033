"""A case for each rule of `app/herd` that only saves time or traffic. Each one fails without the rules that name it."""

import re
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import pytest

from app.herd.members import coordinator_rank
from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.fleet import Fleet, FleetScenario
from lab.simulation.pulls.registry import build
from lab.simulation.pulls.scenario import (
    MB,
    NEW,
    NO_DEADLINE,
    OLD,
    STALLS_BODY,
    Fault,
    Host,
    Image,
    Mishap,
    Pull,
    RegistryFault,
    Scenario,
)

#: Hosts without a deadline, so that the cases show what the herd itself does.
_HOST = Host(NEW, link=10 * MB, options=NO_DEADLINE)
_FAST = replace(_HOST, link=125 * MB)


def rollout(hosts: Sequence[Host], layers_mb: Sequence[float], *faults: Fault, at_s: Sequence[float] = ()) -> Scenario:
    """Return a scenario with an uplink of 10 MB/s. Without `at_s`, the hosts begin in turn, and so form a chain."""
    pulls = [Pull(host, "app", at_s[host] if at_s else 0.2 * host) for host in range(len(hosts))]
    return Scenario(hosts, [Image("app", [round(each * MB) for each in layers_mb])], pulls, faults, 10 * MB)


def in_zones(zones: str, link: float = 10 * MB) -> list[Host]:
    return [replace(_HOST, link=link, options=NO_DEADLINE | {"zone": zone}) for zone in zones]


# -- chains and trees --


def test_a_short_chain(run: Run) -> None:
    """Few hosts pass small layers through a chain too, and each hop begins at once. One download takes 4.5 s."""
    assert run(rollout([_HOST] * 5, [15] * 3, at_s=[0] + [0.05] * 4)).seconds[-1] < 6.4


def test_a_busy_disk(run: Run) -> None:
    """The middle host's disk is busy with another image. Its child moves up, and so does not miss its deadline."""
    images = [Image("app", [80 * MB]), Image("other", [60 * MB] * 3)]
    pulls = [Pull(0, "app"), Pull(1, "app", 0.3), Pull(2, "app", 1.5), Pull(1, "other")]
    outcome = run(Scenario([Host(disk=10 * MB, cached=MB)] * 3, images, pulls, uplink=125 * MB))
    assert outcome.pulls[2].seconds < 13
    assert outcome.copies < 1.01


def test_quick_hops(run: Run) -> None:
    """A waiting host hears of a parent as soon as there is one."""
    assert run(rollout([_FAST] * 6, [2], at_s=[0] + [0.05] * 5)).seconds[-1] < 0.6


def test_a_root_with_a_thin_link(run: Run) -> None:
    """The root of a tree has only one child, so all hosts get the full speed of its link."""
    assert run(rollout([_HOST] + [_FAST] * 9, [30], at_s=[0] + [0.1] * 9)).seconds[-1] < 4.5


def test_a_stuck_chain(run: Run) -> None:
    """A host does not wait for a chain's end that needs 14 s for its first bytes."""
    hosts = [_FAST, replace(_HOST, link=0.7 * MB), replace(_HOST, link=1.2 * MB)]
    scenario = rollout(hosts, [13], Fault(Mishap.SLOW, 0, 14, host=1), at_s=[0, 0.2, 2])
    assert run(replace(scenario, uplink=MB)).pulls[2].seconds < 19


def test_a_stuck_tree(run: Run) -> None:
    """The root soon gets a second child if its first one has nothing to pass on."""
    scenario = rollout([_FAST, replace(_HOST, link=0.2 * MB), _FAST], [3])
    assert run(replace(scenario, uplink=2 * MB)).pulls[2].seconds < 1.6


def test_a_small_layer_takes_one_hop(run: Run) -> None:
    """All waiting hosts get it from the root at once. The download takes 1 s, and a round trip 0.08 s."""
    scenario = rollout([replace(_FAST, latency_s=0.02)] * 10, [0.1], at_s=[0] + [0.05] * 9)
    assert run(replace(scenario, stream=0.1 * MB)).seconds[-1] < 1.5


def test_many_held_layers(run: Run) -> None:
    """A busy host passes on the layers that it is receiving, and leaves complete ones to hosts that are free."""
    fleet = Fleet(8, [5] * 12, sends=25 * MB, receives=25 * MB, is_held=True)
    assert run(fleet.scenario()).seconds[-1] < 4.6


def test_a_busy_parent_is_left_alone(run: Run) -> None:
    """After a parent has refused a child, the waiting hosts don't all ask it again and again."""
    fleet = Fleet(12, [16, 8, 4], sends=5 * MB, receives=5 * MB, uplink=5 * MB, is_held=True)
    assert sum(" request method=" in line for line in run(fleet.scenario()).log) < 500


# -- slow hosts --


@pytest.mark.parametrize("link", [3.3 * MB, 5 * MB], ids=["receives slowly", "can't feed two children"])
def test_a_slow_sibling(run: Run, link: float) -> None:
    """A host in a tree loses its children if they would do much better below its sibling."""
    hosts = [_HOST, _HOST, replace(_HOST, link=link), *[_HOST] * 8]
    assert run(rollout(hosts, [44], at_s=[0, 0.1, 0.3] + [0.32] * 8)).seconds[-2] < 14


def test_a_slow_sender(run: Run) -> None:
    """The root's only child keeps up, but then sends slowly. It loses its children."""
    fast = replace(_HOST, link=40 * MB)
    hosts = [fast, replace(fast, link=10 * MB, receives=200 * MB), *[fast] * 7]
    scenario = rollout(hosts, [36], Fault(Mishap.SLOW, 1, 20, host=1), at_s=[0, 0.05] + [0.3] * 7)
    assert run(replace(scenario, uplink=3 * MB)).seconds[-1] < 18


def test_wavering_links(run: Run) -> None:
    """One bad measurement does not reorder a chain."""
    outcome = run(replace(rollout([replace(_HOST, wavers=0.6)] * 5, [120]), seed=1))
    assert outcome.seconds[2] < 23


def test_coarse_measurements(run: Run) -> None:
    """On slow links, one piece more or less changes a measured speed much. That does not reorder a chain."""
    assert run(replace(rollout([replace(_HOST, link=MB, wavers=0.6)] * 4, [20]), seed=1)).seconds[-1] < 43


def test_a_root_is_replaced(run: Run) -> None:
    """One child continues for a slow root. So the deadline does not send each child to the registry."""
    images = [Image("earlier", [20 * MB]), Image("app", [30 * MB] * 3)]
    pulls = [Pull(1, "earlier"), Pull(0, "app", 5), *(Pull(host, "app", 5.1) for host in (1, 2, 3))]
    hosts, slow = [Host(link=10 * MB), *[Host()] * 3], Fault(Mishap.SLOW, 4, 25, host=0)
    assert max(each.seconds for each in run(Scenario(hosts, images, pulls, [slow], 10 * MB)).pulls[2:]) < 22


def test_each_root_would_be_slow(run: Run) -> None:
    """If the registry itself has become slow, the second root stays. Each further one would share the uplink."""
    images = [Image("earlier", [60 * MB]), Image("app", [15 * MB] * 3)]
    pulls = [Pull(1, "earlier"), Pull(0, "app", 5), *(Pull(host, "app", 5.1) for host in (1, 2, 3))]
    scenario = Scenario([Host()] * 4, images, pulls, uplink=40 * MB, later_uplink=3 * MB, rollout_at_s=4)
    assert run(scenario).seconds[-1] < 42


# -- zones --


def test_a_gate_gives_way(run: Run) -> None:
    """A zone gate that was first moves behind the hosts of its parent's zone, so that no fork stays."""
    assert run(rollout(in_zones("abaab"), [120])).seconds[-1] < 19


def test_a_gate_is_far_ahead(run: Run) -> None:
    """A zone does not wait until a late host of another zone has caught up."""
    assert run(rollout(in_zones("abba"), [160], at_s=[0, 0.2, 0.4, 10])).seconds[-1] < 26


def test_a_slow_gate(run: Run) -> None:
    """The child of a slow zone gate does not return to it, but becomes the next gate."""
    assert run(rollout(in_zones("abbb"), [80], Fault(Mishap.SLOW, 1, 12, host=1))).seconds[-2] < 14


def test_a_stuck_zone(run: Run) -> None:
    """A host does not wait for a zone gate that needs 10 s for its first bytes."""
    hosts = [*in_zones("a"), *in_zones("b", link=0.1 * MB), *in_zones("b")]
    assert run(rollout(hosts, [2])).pulls[2].seconds < 5


def test_a_slow_zone(run: Run) -> None:
    """If all hosts need seconds for their first bytes, the zone is not stuck, and the layer enters it only once."""
    assert run(rollout(in_zones("abbb", link=0.3 * MB), [3], at_s=[0, 11, 11.1, 11.2])).crossed_bytes < 4 * MB


# -- roots and coordinators --


def test_one_root_for_all_layers(run: Run) -> None:
    """The root does not come to depend on a slower host that requests some layers before it."""
    hosts = [replace(_FAST, containerd=OLD), replace(_HOST, link=2 * MB)]
    assert run(rollout(hosts, [2] * 6, at_s=[0, 0.05])).pulls[0].seconds < 3


@pytest.mark.parametrize(("at_s", "busy_s", "max_s"), [(0.03, 30, 24), (0.005, 80, 70)], ids=["config", "layer"])
def test_an_occupied_root(run: Run, at_s: float, busy_s: int, max_s: float) -> None:
    """A host stops waiting for a root whose download slots another image has taken, before the config or the layer."""
    images = [Image("large", [busy_s * MB // 10] * 3), Image("app", [10_000])]
    pulls = [Pull(0, "large"), Pull(0, "app", at_s), Pull(1, "app", 1)]
    assert run(Scenario([_FAST] * 2, images, pulls, stream=MB / 10)).pulls[2].seconds < max_s


def test_an_unreachable_root(run: Run) -> None:
    """A host that can't connect to the root does not wait for it again at each layer."""
    host = replace(_FAST, containerd=OLD)
    scenario = rollout([replace(host, has_firewall=True), host], [5] * 6, at_s=[0, 0.05])
    assert run(replace(scenario, stream=MB)).pulls[1].seconds < 16.5


def test_a_new_manifest(run: Run) -> None:
    """No host is sent to the root before that may serve the manifest, so none has to ask twice."""
    outcome = run(rollout([_FAST] * 4, [0.01], at_s=[0] + [0.005] * 3))
    assert sum(" request method=" in line for line in outcome.log) < 27


def test_all_are_refused(simulator: Simulator) -> None:
    """If the registry refuses all hosts, they don't find that out one by one. Each repeats its pull after 10 s."""
    faults = [Fault(Mishap.REFUSE, 0, 9, host) for host in range(7)]
    outcome = simulator.run(rollout([_FAST] * 7, [2], *faults, at_s=[0] + [0.05] * 6))
    assert not outcome.errors
    assert outcome.seconds[-1] < 13


@pytest.mark.parametrize("release", [OLD, NEW])
def test_the_retry_of_a_failed_rollout(simulator: Simulator, release: str) -> None:
    """All hosts have failed on a layer. Their retries share one copy, although all begin before its first piece."""
    scenario = rollout([replace(_FAST, containerd=release)] * 4, [3], at_s=[0] + [0.05] * 3)
    outage = RegistryFault(503, 0, 9, build(scenario.images[0]).children[-1].digest)
    outcome = simulator.run(replace(scenario, uplink=MB / 4, registry_faults=[outage]))
    assert not outcome.errors
    assert [len(each.failures) for each in outcome.pulls] == [1] * 4
    assert outcome.copies < 1.01


def test_a_config_hangs(simulator: Simulator) -> None:
    """Another host waits only some seconds for a root that gets no response for the config."""
    hangs = RegistryFault(None, 0, 18, "/blobs/", every=1000)
    outcome = simulator.run(replace(rollout([_FAST] * 2, [0.1]), registry_faults=[hangs]))
    assert not outcome.errors
    assert outcome.pulls[1].seconds < 8


@pytest.mark.parametrize("seed", [3, 5])  # the seed decides which hosts are the coordinators
def test_a_forgotten_root(run: Run, seed: int) -> None:
    """A host finds a running download, although the only mirror that knew the image's root has restarted."""
    scenario = rollout([_FAST] * 2, [40], Fault(Mishap.CRASH, 0.5, 0.3, host=0), at_s=[0, 2.5])
    assert run(replace(scenario, seed=seed)).copies < 1.01


def test_a_root_needs_a_slot(run: Run) -> None:
    """Requests that wait for another root free their download slots for the image of which this host is the root."""
    images = [Image("slow", [MB] * 3), Image("app", [10_000])]
    pulls = [Pull(0, "slow"), Pull(1, "app", 0.11), Pull(1, "slow", 0.1)]
    assert run(Scenario([replace(_FAST, containerd=OLD), _FAST], images, pulls, stream=0.2 * MB)).pulls[1].seconds < 2


def test_one_slot_is_enough(run: Run) -> None:
    """Two layers wait for a slow root's first bytes. They stay, since the host's own image can use the third slot."""
    images = [Image("slow", [2 * MB] * 2), Image("app", [2 * MB])]
    pulls = [Pull(0, "slow"), Pull(1, "app", 0.1), Pull(1, "slow", 0.5)]
    assert run(Scenario([_FAST] * 2, images, pulls, stream=0.1 * MB)).copies < 1.01


def test_a_download_needs_a_slot(run: Run) -> None:
    """Base layers that wait for another image's root free a slot for the layer that this host must download."""
    images = [Image("a", [], base=[MB] * 3), Image("b", [MB], base=[MB] * 3)]
    hosts, pulls = [replace(_FAST, containerd=OLD), _FAST], [Pull(0, "a"), Pull(1, "b", 0.2)]
    assert run(Scenario(hosts, images, pulls, stream=0.2 * MB)).pulls[1].seconds < 7


def test_one_download_stalls(run: Run) -> None:
    """A host takes over a layer that stands still at the root, although the root's other layer arrives for 100 s."""
    scenario = rollout([_FAST] * 2, [2, 30])
    stall = RegistryFault(STALLS_BODY, 0, 130, build(scenario.images[0]).children[1].digest, every=1000)
    assert run(replace(scenario, stream=0.3 * MB, registry_faults=[stall])).pulls[1].seconds < 108


def test_the_root_has_the_base(run: Run) -> None:
    """A mirror that has just started lacks the root's filter. It still gets the root's old layers at once."""
    hosts = [replace(_FAST, options=NO_DEADLINE | {"bootstrap_peers": "10.0.0.1"})] * 3
    images = [Image("a", [], base=[2 * MB] * 6), Image("b", [2 * MB], base=[2 * MB] * 6)]
    pulls = [Pull(1, "a", 0.2), Pull(1, "b", 34.99), Pull(2, "b", 35.05)]
    assert run(Scenario(hosts, images, pulls, [Fault(Mishap.RESTART, 0, 35, host=2)], seed=1)).pulls[2].seconds < 1


@pytest.mark.parametrize("seed", range(3))  # the seed decides which hosts are the coordinators
def test_a_new_member(run: Run, seed: int) -> None:
    """A host shares the download, although it asks before the gossip has told all coordinators of it.

    It downloads only the layers that it coordinates itself, since no report of the root has reached it yet.
    """
    hosts = [replace(_FAST, options=NO_DEADLINE | {"bootstrap_peers": "10.0.0.1"})] * 4
    scenario = rollout(hosts, [3] * 3, Fault(Mishap.RESTART, 0, 1, host=3), at_s=[0.8, 0.9, 0.9, 1.02])
    outcome = run(replace(scenario, seed=seed))
    members = dict(re.findall(r"member joined node=(\S+) member=(\S+)", "\n".join(outcome.log)))
    _config, *layers = build(scenario.images[0]).children
    coordinators = [min(members.values(), key=partial(coordinator_rank, each.digest)) for each in layers]
    assert outcome.copies < 1.01 + coordinators.count(members["n3"]) / len(layers)


def test_dead_coordinators(run: Run) -> None:
    """A pull hardly waits for coordinators whose machines have crashed since the last pull."""
    images = [Image(name, [2 * MB] * 6) for name in ("earlier", "app")]
    faults = [Fault(Mishap.CUT, 2.4, 20, host) for host in (1, 2)]
    outcome = run(Scenario([_FAST] * 3, images, [Pull(0, "earlier"), Pull(0, "app", 2.5)], faults, 125 * MB))
    assert outcome.pulls[1].seconds < 2


def test_an_isolated_host(run: Run) -> None:
    """If no coordinator responds although the gossip sees no fault, a pull does not try all of them."""
    hosts, faults = [replace(_FAST, receives=125 * MB)] * 16, [Fault(Mishap.FREEZE, 0.9, 60, n) for n in range(15)]
    assert run(FleetScenario(hosts, [Image("app", [2 * MB] * 3)], [Pull(15, "app", 1)], faults)).seconds[-1] < 12


def test_small_layers_on_a_thin_uplink(run: Run) -> None:
    """The root's files show no byte for 10 s, since containerd writes whole pieces. The others go on waiting."""
    assert run(replace(rollout([_FAST] * 3, [1] * 3), uplink=0.3 * MB)).copies < 1.01
