"""Real mirrors in simulated clouds: machines that vanish, and peers that only look as if they had."""

from dataclasses import replace

import pytest

from lab.simulation.pulls import Run
from lab.simulation.pulls.cloud import USUAL, WEB_MB, CloudRollout
from lab.simulation.pulls.scenario import MB, NEW, NO_DEADLINE, OLD, Fault, Host, Image, Mishap, Pull, Scenario
from tests.simulation.outcomes import pull_of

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
    [
        pytest.param([replace(_HOST, containerd=OLD)] * 2, 8.5, id=OLD),
        pytest.param([_HOST] * 2, 8.5, id=NEW),
        pytest.param(in_zones("abb"), 10.5, id="zones"),
    ],
)
def test_the_only_holder_vanishes(run: Run, hosts: list[Host], max_s: float) -> None:
    """The only holder's machine vanishes 2 s into a rollout. The pulls soon notice, and the registry sends the rest."""
    holder_vanishes = Fault(Mishap.CUT, at_s=_AT_S + 2, for_s=60, host=0)
    scenario = rollout(hosts, holder_vanishes, is_held=True, image=Image("app", layers=[20 * MB] * 3))

    _holder_pull, *client_pulls = run(scenario).pulls

    # One download takes 6 s, and the pulls lose about two more. Measured: 8.2 s, and 8.3 s with zones.
    assert max(pull.seconds for pull in client_pulls) < max_s
    # The holder has sent 20 MB, so one copy of the rest has 40 MB.
    assert sum(pull.registry_bytes for pull in client_pulls) < 50 * MB


@pytest.mark.parametrize("lost_host", [0, 1], ids=["root", "child"])
def test_a_machine_vanishes(run: Run, lost_host: int) -> None:
    """A machine in a chain of four loses its power. The hosts below it soon continue, and share one download."""
    power_loss = Fault(Mishap.REBOOT, at_s=_AT_S + 2, for_s=20, host=lost_host)
    scenario = rollout([Host(link=10 * MB)] * 4, power_loss, image=Image("app", layers=[20 * MB] * 3))

    outcome = run(scenario)

    other_pulls = [each for each in outcome.pulls if each.pull.host != lost_host]
    # One download takes 6 s. Measured: 8.5 s if the root vanishes, and 8.7 s if its child does.
    assert max(pull.seconds for pull in other_pulls) < 9.5
    # One copy has 60 MB.
    assert sum(pull.registry_bytes for pull in other_pulls) < 61 * MB


def test_a_holder_behind_a_long_queue(run: Run) -> None:
    """A holder is silent for 5 s, and a new connection to it takes over a second. It is still not taken for dead."""
    holder, client = range(2)
    slow_connections = Fault(Mishap.QUEUE, at_s=_AT_S + 1, for_s=8, host=client)
    holder_pauses = Fault(Mishap.FREEZE, at_s=_AT_S + 2, for_s=5, host=holder)
    scenario = rollout([Host(link=10 * MB)] * 2, slow_connections, holder_pauses, is_held=True)

    client_pull = pull_of(run(scenario), client)

    assert client_pull.registry_bytes < _NO_LAYER


@pytest.mark.parametrize(("gap_s", "max_bytes"), [(1.2, _NO_LAYER), (3.0, 50 * MB)])
def test_a_gap_in_the_network(run: Run, gap_s: float, max_bytes: int) -> None:
    """A short gap costs nothing. A longer one costs the rest of the image, once for all hosts."""
    outcome = run(rollout([_HOST] * 4, Fault(Mishap.CUT, _AT_S + 2, gap_s, host=0), is_held=True))
    assert sum(each.registry_bytes for each in outcome.pulls[1:]) < max_bytes


def test_a_gate_below_a_holder(run: Run) -> None:
    """A holder with a thin link sends the layer once, although two zones need it."""
    holder = Host(link=10 * MB, options={"zone": "a"})
    clients = [Host(link=25 * MB, options={"zone": zone}) for zone in ("b", "a", "b")]
    # By then, the coordinator has forgotten the holder's own download, and so knows no speed of the holder.
    start_s = 60
    pulls = [Pull(0, "app"), *(Pull(host, "app", at_s=start_s + 0.2 * host) for host in (1, 2, 3))]
    scenario = Scenario([holder, *clients], [Image("app", layers=[120 * MB])], pulls, uplink=1000 * MB)

    _holder_pull, *client_pulls = run(scenario).pulls

    # The holder needs 12 s for one copy, and 24 s for two. Measured: 13.1 s, and 23.9 s without either rule.
    assert max(pull.seconds for pull in client_pulls) < 15
    assert sum(pull.registry_bytes for pull in client_pulls) < _NO_LAYER


def test_a_root_waits_for_its_disk(run: Run) -> None:
    """A root that has all bytes is not slow, however long its fsync takes. Its child goes on copying."""
    root, child = range(2)
    # The root receives the layer in 5 s. Its disk needs 15 s for it, and the copy for its child 19 s.
    slow_disk = Host(link=8 * MB, receives=30 * MB, disk=10 * MB, cached=200 * MB, waits_for_fsync=True)
    shows_registry_speed = Pull(child, "earlier")
    scenario = Scenario(
        hosts=[slow_disk, Host(options=NO_DEADLINE)],
        images=[Image("earlier", layers=[36 * MB]), Image("app", layers=[150 * MB])],
        pulls=[shows_registry_speed, Pull(root, "app", at_s=5), Pull(child, "app", at_s=5.5)],
        uplink=30 * MB,
    )

    outcome = run(scenario)

    # The registry sends each image once.
    assert outcome.copies < 1.01


def test_usual_machines(run: Run) -> None:
    """With unpacking and default disks, pods start no later than without mirrors, from one copy."""
    cloud = CloudRollout([USUAL] * 3, WEB_MB)
    own, without = (cloud.measured(run(replace(cloud.scenario(), has_mirrors=each))) for each in (True, False))
    assert without.last_s > sum(WEB_MB) * MB / USUAL.unpack_rate
    assert (own.copies, without.copies) == pytest.approx((1, 3), abs=0.01)
    assert own.last_s < 1.05 * without.last_s
