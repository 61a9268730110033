"""One host of a rollout receives wrong bytes. That may cost the healthy hosts one attempt, but not each of them.

The bad host begins first, as it also does in each retry: its pull fails a moment before those of its children.
"""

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
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Scenario,
)

#: A host that handles rejected bytes as a real containerd does.
HOST = Host(writes_wrong_bytes=True, deletes_unused_blobs=True)
APP = Image("app", [20 * MB])
WARNING = "containerd did not store its download"
#: Long enough for four attempts.
BAD_FOR_S = 50


def run_rollout(
    simulator: Simulator, faults: Sequence[Fault], host: Host = HOST, image: Image = APP, hosts: int = 4
) -> Outcome:
    """Let the hosts begin to pull in the order of their numbers."""
    pulls = [Pull(number, image.name, at_s=0.2 * number) for number in range(hosts)]
    return run_scenario(simulator, Scenario([host] * hosts, [image], pulls, faults, uplink=10 * MB))


def run_scenario(simulator: Simulator, scenario: Scenario) -> Outcome:
    outcome = simulator.run(replace(scenario, patience_s=60))
    print(*outcome.log, sep="\n")  # pytest shows it if the test fails
    assert not outcome.errors
    return outcome


def failures(outcome: Outcome) -> list[int]:
    return [len(each.failures) for each in outcome.pulls]


def complaints_in_retries(outcome: Outcome, about: int) -> list[str]:
    """Return the warnings that name this host as a peer, after the first attempts have ended.

    In the model, only a layer's last byte is wrong, and a wary child can still get the right one elsewhere. A real
    child has long written the wrong bytes by then, and fails. So a count of the failed attempts would be too mild.
    """
    lines = (line for line in outcome.log if " warning: " in line and f"n{about}-" in line)
    return [line for line in lines if float(line.split()[0]) > BACK_OFF_S]


def warnings(outcome: Outcome) -> list[str]:
    return [line for line in outcome.log if WARNING in line]


@pytest.mark.parametrize("containerd", [OLD, NEW])
@pytest.mark.parametrize("deletes_manifest", [True, False])
@pytest.mark.parametrize(
    "image",
    [APP, replace(APP, has_index=True), Image("app", [8 * MB] * 5), Image("app", [20 * MB, 5 * MB, 300_000])],
    ids=["one layer", "an index", "many layers", "mixed sizes"],
)
def test_a_root_gets_wrong_bytes(simulator: Simulator, image: Image, deletes_manifest: bool, containerd: str) -> None:
    """The root leads no further attempt, and says so in its log."""
    host = replace(HOST, containerd=containerd, deletes_unused_blobs=deletes_manifest)

    outcome = run_rollout(simulator, [Fault(Mishap.GARBLE, 0, BAD_FOR_S, host=0)], host, image)

    _bad, *healthy = failures(outcome)
    assert max(healthy) <= 1
    assert complaints_in_retries(outcome, about=0) == []
    assert warnings(outcome)
    assert all(" n0 " in line for line in warnings(outcome))


def test_a_later_root_gets_wrong_bytes(simulator: Simulator) -> None:
    """The bad host replaces a root that is lost. It hands over too, although it is not the image's first root."""
    faults = [Fault(Mishap.REBOOT, 1, BAD_FOR_S, host=0), Fault(Mishap.GARBLE, 0, BAD_FOR_S, host=1)]

    outcome = run_rollout(simulator, faults, replace(HOST, deletes_unused_blobs=False))

    _lost, _bad, *healthy = failures(outcome)
    assert healthy == [1, 1]
    assert complaints_in_retries(outcome, about=1) == []


def test_two_bad_hosts(simulator: Simulator) -> None:
    """Each of them costs the healthy hosts one attempt at most."""
    outcome = run_rollout(simulator, [Fault(Mishap.GARBLE, 0, BAD_FOR_S, host=bad) for bad in (0, 1)])

    assert max(failures(outcome)[2:]) <= 2
    assert {line.split()[1] for line in warnings(outcome)} == {"n0", "n1"}


@pytest.mark.parametrize("image", [APP, Image("app", [8 * MB] * 5)], ids=["one layer", "many layers"])
def test_a_parent_damages_what_it_copies(simulator: Simulator, image: Image) -> None:
    """The hosts behind it in the chain lose one attempt. Neither they nor the sound root are blamed."""
    outcome = run_rollout(simulator, [Fault(Mishap.DAMAGE, 0, BAD_FOR_S, host=1)], image=image)

    root, _bad, *behind = failures(outcome)
    assert (root, max(behind)) == (0, 1)
    assert complaints_in_retries(outcome, about=1) == []
    assert {line.split()[1] for line in warnings(outcome)} == {"n1"}


def test_the_healthy_hosts_still_share(simulator: Simulator) -> None:
    """They have rejected the same bytes as the root, but those came from a peer. So one of them can be the new root."""
    outcome = run_rollout(simulator, [Fault(Mishap.GARBLE, 0, BAD_FOR_S, host=0)], hosts=6)

    _bad, *healthy = outcome.pulls
    assert sum(each.registry_bytes for each in healthy) == pytest.approx(20 * MB, rel=0.01)


def test_a_repaired_host_shares_again(simulator: Simulator) -> None:
    """The hand-over holds only for retries. When all pull the image anew, the same host is the root, for one copy."""
    pulls = [Pull(number, "app", at_s + 0.2 * number) for at_s in (0, 150) for number in range(3)]
    faults = [Fault(Mishap.GARBLE, 0, 5, host=0), *(Fault(Mishap.REMOVE, 40, 1, number) for number in range(3))]

    outcome = run_scenario(simulator, Scenario([HOST] * 3, [APP], pulls, faults, uplink=10 * MB))

    assert len(warnings(outcome)) == 1
    assert sum(each.registry_bytes for each in outcome.pulls[3:]) == pytest.approx(20 * MB, rel=0.01)


@pytest.mark.parametrize(
    ("root", "faults", "registry_faults"),
    [
        pytest.param(replace(HOST, disk=1 * MB, cached=20 * MB, waits_for_fsync=True), [], [], id="slow fsync"),
        pytest.param(HOST, [Fault(Mishap.CANCEL, 1, 1, host=0)], [], id="cancelled"),
        pytest.param(HOST, [Fault(Mishap.REBOOT, 1, 1, host=0)], [], id="reboot"),
        pytest.param(HOST, [], [RegistryFault(503, 0, 25, "blobs")], id="the registry fails"),
    ],
)
def test_a_sound_root_is_not_blamed(
    simulator: Simulator, root: Host, faults: list[Fault], registry_faults: list[RegistryFault]
) -> None:
    """A download that is slow to be stored, or ends before its last byte, is no reason to hand over."""
    pulls = [Pull(number, "app", at_s=0.2 * number) for number in range(3)]
    scenario = Scenario([root, HOST, HOST], [APP], pulls, faults, uplink=10 * MB, registry_faults=registry_faults)

    assert warnings(run_scenario(simulator, scenario)) == []
