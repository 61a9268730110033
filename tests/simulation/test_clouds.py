"""Real mirrors in simulated clouds: machines that vanish, and peers that only look as if they had."""

from dataclasses import replace

import pytest

from lab.simulation.pulls import Run
from lab.simulation.pulls.cloud import USUAL, WEB_MB, CloudRollout
from lab.simulation.pulls.scenario import MB, NEW, NO_DEADLINE, OLD, Fault, Host, Image, Mishap, Pull, Scenario

#: The holder has pulled the image by this time, and the other hosts begin.
_AT_S = 30.0
#: One download takes 6 s, from the registry as from a peer.
_IMAGE = Image("app", [20 * MB] * 3)
_HOST = Host(NEW, link=10 * MB)
#: Manifests and configs have fewer bytes.
_NO_LAYER = 10_000


def in_zones(zones: str) -> list[Host]:
    return [replace(_HOST, options={"zone": zone}) for zone in zones]


def rollout(hosts: list[Host], *faults: Fault, is_held: bool = False, image: Image = _IMAGE) -> Scenario:
    """Return a scenario in which the hosts begin in turn, and so form a chain. The first one may have the image."""
    pulls = [Pull(host, "app", _AT_S + 0.2 * (host - is_held), by_tag=True) for host in range(is_held, len(hosts))]
    return Scenario(hosts, [image], [Pull(0, "app", by_tag=True)] * is_held + pulls, faults, 1000 * MB)


@pytest.mark.parametrize(
    ("hosts", "max_s"),
    [([replace(_HOST, containerd=OLD)] * 2, 8.5), ([_HOST] * 2, 8.5), (in_zones("abb"), 10.5)],
    ids=[OLD, NEW, "zones"],
)
def test_the_only_holder_vanishes(run: Run, hosts: list[Host], max_s: float) -> None:
    """The pulls lose about two seconds, and the registry sends the rest once."""
    outcome = run(rollout(hosts, Fault(Mishap.CUT, _AT_S + 2, 60, host=0), is_held=True))
    assert max(each.seconds for each in outcome.pulls[1:]) < max_s
    assert sum(each.registry_bytes for each in outcome.pulls[1:]) < 50 * MB


@pytest.mark.parametrize("lost", [0, 1], ids=["root", "child"])
def test_a_machine_vanishes(run: Run, lost: int) -> None:
    """The hosts below it soon continue, and share one download of the rest."""
    outcome = run(rollout([_HOST] * 4, Fault(Mishap.REBOOT, _AT_S + 2, 20, host=lost)))
    others = [each for each in outcome.pulls if each.pull.host != lost]
    assert max(each.seconds for each in others) < 9.5
    assert sum(each.registry_bytes for each in others) < 61 * MB


def test_a_holder_behind_a_long_queue(run: Run) -> None:
    """A silent holder is kept if a new connection to it takes more than a second."""
    faults = Fault(Mishap.QUEUE, _AT_S + 1, 8, host=1), Fault(Mishap.FREEZE, _AT_S + 2, 5, host=0)
    assert run(rollout([_HOST] * 2, *faults, is_held=True)).pulls[1].registry_bytes < _NO_LAYER


@pytest.mark.parametrize(("gap_s", "max_bytes"), [(1.2, _NO_LAYER), (3.0, 50 * MB)])
def test_a_gap_in_the_network(run: Run, gap_s: float, max_bytes: int) -> None:
    """A short gap costs nothing. A longer one costs the rest of the image, once for all hosts."""
    outcome = run(rollout([_HOST] * 4, Fault(Mishap.CUT, _AT_S + 2, gap_s, host=0), is_held=True))
    assert sum(each.registry_bytes for each in outcome.pulls[1:]) < max_bytes


def test_a_gate_below_a_holder(run: Run) -> None:
    """A holder with a thin link sends the layer once, although two zones need it. One copy takes 12 s."""
    holder, *others = in_zones("abab")
    hosts = [holder, *(replace(each, link=25 * MB) for each in others)]
    outcome = run(rollout(hosts, is_held=True, image=Image("app", [120 * MB])))
    assert max(each.seconds for each in outcome.pulls[1:]) < 15
    assert sum(each.registry_bytes for each in outcome.pulls[1:]) < _NO_LAYER


def test_a_root_waits_for_its_disk(run: Run) -> None:
    """A root that has all bytes is not slow, however long its fsync takes. Its child goes on copying."""
    root = Host(NEW, link=8 * MB, receives=30 * MB, disk=10 * MB, cached=200 * MB, waits_for_fsync=True)
    images = [Image("earlier", [36 * MB]), Image("app", [150 * MB])]
    pulls = [Pull(1, "earlier"), Pull(0, "app", 5), Pull(1, "app", 5.5)]
    assert run(Scenario([root, Host(NEW, options=NO_DEADLINE)], images, pulls, uplink=30 * MB)).copies < 1.01


def test_usual_machines(run: Run) -> None:
    """With unpacking and default disks, pods start no later than without mirrors, from one copy."""
    cloud = CloudRollout([USUAL] * 3, WEB_MB)
    own, without = (cloud.measured(run(replace(cloud.scenario(), has_mirrors=each))) for each in (True, False))
    assert without.last_s > sum(WEB_MB) * MB / USUAL.unpack_rate
    assert (own.copies, without.copies) == pytest.approx((1, 3), abs=0.01)
    assert own.last_s < 1.05 * without.last_s
