"""What an operator sees of a simulated cluster with one fault."""

import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.scenario import (
    MB,
    NEW,
    NO_DEADLINE,
    OLD,
    Fault,
    Host,
    Image,
    Layout,
    Mishap,
    Pull,
    RegistryFault,
    Scenario,
)

_BEGIN_S = 10.0
#: The model of containerd can't check registries. Without this option, each doctor would warn of that.
_HEALTHY = Host(options={"stale_tags": "."})


@pytest.fixture(scope="module")
def simulator() -> Iterator[Simulator]:
    with closing(Simulator()) as simulator:
        yield simulator


@pytest.mark.parametrize(("hosts", "for_s"), [(2, 30), (3, 8)])
@pytest.mark.parametrize("mishap", Mishap, ids=lambda mishap: mishap.name.lower())
def test_only_the_broken_node_is_blamed(simulator: Simulator, mishap: Mishap, hosts: int, for_s: float) -> None:
    """During a fault of n1, the other mirrors show no other node as not healthy. Soon after it, all nodes are healthy.

    Each look makes all doctors run. The first one comes before the gossip has noticed the fault.
    """
    during, after = [_BEGIN_S + 0.1, _BEGIN_S + for_s - 2.5], _BEGIN_S + for_s + 30
    pulls, fault = [Pull(host, "app") for host in range(hosts)], Fault(mishap, _BEGIN_S, for_s, host=1)
    outcome = simulator.run(
        Scenario([_HEALTHY] * hosts, [Image("app", [MB])], pulls, [fault], looks_s=[*during, after])
    )
    assert not outcome.errors
    names = {f"n{host}" for host in range(hosts)}

    def blamed(at_s: float, asked: str) -> dict[str, object]:
        nodes = outcome.seen[at_s, asked]["nodes"]
        return {each["node"]: each for each in nodes if each["state"] != "healthy" or each["findings"]}

    is_lost = mishap in (Mishap.CRASH, Mishap.FREEZE, Mishap.CUT, Mishap.REBOOT)
    for asked in names - {"n1"}:
        for at_s in during:
            found = blamed(at_s, asked)
            assert found.keys() == {"n1"} if is_lost else found.keys() <= {"n1"}, found
    for asked in names:
        assert blamed(after, asked) == {}
        assert {each["node"] for each in outcome.seen[after, asked]["nodes"]} == names


@pytest.mark.parametrize(("hosts", "at_once", "apart_s"), [(2, 1, 3), (4, 1, 1.5), (8, 4, 1.5)])
def test_the_figures_outlive_the_mirrors(simulator: Simulator, hosts: int, at_once: int, apart_s: float) -> None:
    """After two upgrades of all mirrors and the loss of the root, the figures are still those of the registry."""
    pulls = [Pull(host, "app", 0.05 * bool(host)) for host in range(hosts)]
    # In the model of the gossip, mirrors that start within 0.15 s may never meet.
    restarts = [
        Fault(Mishap.RESTART, 8 + n // at_once * apart_s, 0.1 + n % at_once / 5, n % hosts) for n in range(2 * hosts)
    ]
    lost_at = restarts[-1].at_s + 12
    faults = [*restarts, Fault(Mishap.REBOOT, lost_at, 60, host=0)]
    looks = [lost_at - 6, lost_at + 1, lost_at + 10]
    outcome = simulator.run(Scenario([Host()] * hosts, [Image("app", [5 * MB] * 2)], pulls, faults, looks_s=looks))
    assert not outcome.errors
    upgraded, silent, lost = (outcome.seen[at_s, "n1"] for at_s in looks)
    for seen in (upgraded, lost):
        assert seen["traffic"]["from_registries"] == sum(each.registry_bytes for each in outcome.pulls)
        assert seen["traffic"]["saved_share"] == pytest.approx(1 - outcome.copies / hosts, abs=0.001)
        assert seen["now_at"] - seen["since_at"] > looks[0]
    assert sorted(each["node"] for each in upgraded["finished"]) == sorted(f"n{host}" for host in range(hosts))
    assert sum(each["from_registries"] for each in upgraded["history"]) == upgraded["traffic"]["from_registries"]
    assert [each["incomplete_nodes"] for each in (upgraded, silent, lost)] == [0, 1, 1]


@pytest.mark.parametrize("loss", [Mishap.CRASH, Mishap.RESTART], ids=["killed", "stopped"])
@pytest.mark.parametrize("missed", ["nothing", "during the upgrade", "after the loss"])
def test_the_share_is_right_or_incomplete(simulator: Simulator, missed: str, loss: Mishap) -> None:
    """After an upgrade of all mirrors and the loss of one, the share is within 5 points of the registry's log.

    If a node has pulled while its mirror was down, it is not. Then that node counts as incomplete.
    """
    upgrade = [Fault(Mishap.RESTART, 8 + 6 * host, 4, host) for host in range(4)]
    unseen = {"nothing": [], "during the upgrade": [Pull(2, "other", 22)], "after the loss": [Pull(0, "other", 47)]}
    pulls = [*(Pull(host, "app", 0.05 * bool(host)) for host in range(4)), *unseen[missed]]
    images, faults = [Image("app", [5 * MB]), Image("other", [5 * MB])], [*upgrade, Fault(loss, 45, 30, host=0)]
    outcome = simulator.run(Scenario([Host()] * 4, images, pulls, faults, looks_s=[40, 60, 90]))
    assert not outcome.errors
    upgraded, lost, back = (outcome.seen[at_s, "n1"] for at_s in (40, 60, 90))
    logged = 1 - sum(each.registry_bytes for each in outcome.pulls) / (5 * MB * len(pulls))
    for seen in (lost, back):
        assert (abs(seen["traffic"]["saved_share"] - logged) < 0.05) == (missed == "nothing")
    assert upgraded["incomplete_nodes"] == (missed == "during the upgrade")
    assert lost["incomplete_nodes"] == 1 + (missed == "during the upgrade")  # nobody knows what n0 pulls
    assert back["incomplete_nodes"] == (missed != "nothing")


def test_a_restart_right_after_a_pull(simulator: Simulator) -> None:
    """The pull is kept, although the mirror has stopped before it was sure that no further request would come."""
    faults = [Fault(Mishap.RESTART, 1, 1, host=0)]
    seen = simulator.run(Scenario([Host()] * 2, [Image("app", [MB])], [Pull(0, "app")], faults, looks_s=[15])).seen
    assert [(each["node"], each["state"]) for each in seen[15, "n1"]["finished"]] == [("n0", "done")]


@pytest.mark.parametrize("mishap", [Mishap.RESTART, Mishap.CRASH])
def test_a_restart_during_a_pull(simulator: Simulator, mishap: Mishap) -> None:
    """The figures say that they are incomplete, and the pull has no time, since the mirror has seen only its end."""
    faults = [Fault(mishap, 9, 1, host=0)]
    scenario = Scenario([Host()] * 2, [Image("app", [30 * MB])], [Pull(0, "app")], faults, 2 * MB, looks_s=[30])
    seen = simulator.run(scenario).seen[30, "n1"]
    assert seen["incomplete_nodes"] == 1
    assert [each["took_s"] for each in seen["finished"]] == [None]


def _text(cause: dict[str, Any]) -> str:
    """Return the kind and all texts of a cause, in one line."""
    return " ".join([f"{cause['kind']}: {cause['headline']}.", *cause["evidence"], cause["hint"] or ""])


_PATIENT = Host(options=NO_DEADLINE)
_SLOW = replace(_PATIENT, link=2 * MB)
#: n0 has the image. Then n1 pulls it.
_LATER = Scenario([_PATIENT] * 2, [Image("app", [20 * MB])], [Pull(0, "app"), Pull(1, "app", 15)], looks_s=[45])
_TOGETHER = replace(_LATER, pulls=[Pull(0, "app"), Pull(1, "app", 0.05)], uplink=2 * MB)
_CAUSES = {
    "slow registry": (
        replace(_TOGETHER, pulls=[Pull(1, "app")]),
        r"^registry: .* sent 20.0 MB at 2.\d MB/s to n1.* no other node",
    ),
    "slow holder": (
        replace(_LATER, hosts=[_SLOW, _PATIENT]),
        r"^peers: .* of 10.\ds. n1 received 20.0 MB at 2.\d MB/s from n0. The limit can",
    ),
    "wait for the root": (_TOGETHER, r"^shared_download: .* from n0. The registry sent 20.0 MB at 2.\d MB/s to n0"),
    "killed holder": (
        replace(_LATER, hosts=[_SLOW, _PATIENT], faults=[Fault(Mishap.CRASH, 17, 60, host=0)], uplink=2 * MB),
        r"^failover: .* n0 to n1 broke off after [23].\ds. Then the registry sent 1[3-6].\d MB of that layer",
    ),
    "fallback": (
        replace(_LATER, hosts=[Host(link=10 * MB), Host()], faults=[Fault(Mishap.SLOW, 14, 60, host=0)]),
        r"^deadline: .* it had received .* from n0\b.* The registry sent .* to n1",
    ),
    "slower registry": (
        replace(
            _LATER,
            images=[Image("old", [20 * MB]), Image("app", [20 * MB])],
            pulls=[Pull(0, "old"), Pull(0, "app", 15), Pull(1, "app", 15.05)],
            uplink=10 * MB,
            later_uplink=2 * MB,
            rollout_at_s=10,
        ),
        r"^slow_registry: .* 20.0 MB at 2.\d MB/s to n0. In earlier pulls, the registry sent (9|10).\d MB/s",
    ),
    "slow unpacking": (
        replace(_LATER, hosts=[_PATIENT, replace(_PATIENT, unpacks_s=13)]),
        r"^unpacking: .* took 1[23].\ds of 13.\ds",
    ),
}


@pytest.mark.parametrize(("scenario", "pattern"), _CAUSES.values(), ids=_CAUSES)
def test_the_true_cause_is_named(simulator: Simulator, scenario: Scenario, pattern: str) -> None:
    """The pull of n1 is slow for one reason. Its cause names that, and its time is the one that containerd took."""
    outcome = simulator.run(scenario)
    (pull,) = (each for each in outcome.seen[45, "n1"]["finished"] if each["node"] == "n1")
    assert re.search(pattern, _text(pull["cause"])), pull["cause"]
    assert pull["took_s"] == pytest.approx(outcome.pulls[-1].seconds, abs=0.5)


@pytest.mark.parametrize("layout", list(Layout))
def test_the_cause_in_an_outage(simulator: Simulator, layout: Layout) -> None:
    """It says that the cluster has resolved the tag, and how old the digest is."""
    pulls, outage = [Pull(0, "app", by_tag=True), Pull(1, "app", 15, by_tag=True)], RegistryFault(503, 10, 100)
    hosts = [Host(NEW, layout=layout)] * 2
    scenario = Scenario(hosts, [Image("app", [MB])], pulls, registry_faults=[outage], looks_s=[45])
    rollout = simulator.run(scenario).seen[45, "n0"]["rollout"]
    # At a single entry, only the retry is listed, and it comes too late to be in one rollout with the pull of n0.
    assert layout is Layout.SINGLE or rollout["summary"].endswith("The slowest pull is that of n1.")
    said = _text(rollout["cause"])
    assert re.search(r"was down for this node, so the cluster resolved the tag.* digest [23]\ds earlier", said), said
    assert "registry resolves" not in said


@pytest.mark.parametrize("for_s", [1, 15, 100], ids=["back at once", "back later", "gone"])
def test_a_rollout_whose_root_is_killed(simulator: Simulator, for_s: float) -> None:
    """The cause names the root, and the summary says that the sum lacks its bytes."""
    pulls, fault = [Pull(host, "app", 0.05 * host, by_tag=True) for host in range(3)], Fault(Mishap.CRASH, 3, for_s, 0)
    scenario = Scenario([Host()] * 3, [Image("app", [8 * MB])], pulls, [fault], MB, looks_s=[35])
    rollout = simulator.run(scenario).seen[35, "n1"]["rollout"]
    assert re.search(r"at least \S+ copies: the records of n0 have a gap", rollout["summary"]), rollout["summary"]
    assert re.search(r"from n0 to n\d broke off", _text(rollout["cause"])), rollout["cause"]


#: None stands for a registry that gets ten times slower.
_PLANTED = None, Mishap.CRASH, Mishap.FREEZE, Mishap.CUT, Mishap.BLOCK, Mishap.SLOW, Mishap.REBOOT, Mishap.RESTART
#: The words that blame a node, or the way between two nodes.
_BLAME = re.compile(
    r"(?:fail over from|wrong bytes from|slowest sender was|slow for|containerd on|mirror on) n\d"
    r"|n\d (?:could not connect to|stopped waiting for [a-z ]+|received no response from|to) ?n\d"
)


# `case` chooses the cluster and the fault, and `seed` the mirrors' own draws. In case 20, the root loses the registry,
# and the seed decides whether one node takes over all its layers.
@pytest.mark.parametrize(
    ("case", "seed"), [*((each, each) for each in (*range(len(_PLANTED)), 20, 40)), (20, 0), (20, 3)]
)
def test_a_random_fault_is_named(simulator: Simulator, case: int, seed: int) -> None:
    """If one fault costs a pull of another node much time, its cause names that fault. None blames a healthy node.

    Without the fault, each pull takes about 3 s. n0 is the root, or has the image already.
    """
    rng, mishap = Random(case), _PLANTED[case % len(_PLANTED)]
    hosts = [Host(rng.choice([OLD, NEW]), link=8 * MB, options=rng.choice([{}, NO_DEADLINE]))] * rng.randint(3, 4)
    images = [Image("old", [5 * MB]), Image("app", rng.choice([[12 * MB], [6 * MB, 5 * MB, MB]]))]
    pulls = [Pull(0, "old"), Pull(0, "app", rng.choice([3, 10, 10]) if mishap else 10)]
    pulls += [Pull(host, "app", rng.uniform(10.05, 10.3)) for host in range(1, len(hosts))]
    host, at_s = rng.choice([0, 0, 1]), rng.uniform(10.1, 11.5)
    scenario = Scenario(hosts, images, pulls, uplink=5 * MB, looks_s=[70], seed=seed)
    if mishap is None:
        culprit, scenario = "registry", replace(scenario, later_uplink=MB / 2, rollout_at_s=at_s)
    else:
        culprit, scenario = f"n{host}", replace(scenario, faults=[Fault(mishap, at_s, 20, host)])
    outcome = simulator.run(scenario)
    assert not outcome.errors
    explained = [each for each in outcome.seen[70, "n2"]["finished"] if each["cause"] and "/app" in each["image"]]
    print(mishap, culprit, *(f"{it['node']} {it['took_s']}: {_text(it['cause'])}" for it in explained), sep="\n")
    assert len(explained) >= len(hosts) - 1
    successors = [each for each in outcome.pulls[2:] if each.registry_bytes > MB / 2]
    for pull in explained:
        said = _text(pull["cause"])
        assert all(culprit in words for words in _BLAME.findall(said))
        if mishap and pull["cause"]["kind"] == "slow_registry":
            # A known limit: successors that share the uplink are each too slow to show that the registry was fast.
            assert mishap is Mishap.BLOCK
            assert len(successors) > 1
            assert f"to {culprit}. That download stalled" in said
        if pull["took_s"] > 6 and pull["node"] != culprit:
            assert (culprit if mishap else "slow_registry: ") in said


@pytest.mark.parametrize(
    ("containerd", "layers", "slowdown", "slow_from_s"),
    [
        pytest.param(NEW, [2 * MB] * 4, 40, 10.6, id="during the pulls"),
        pytest.param(OLD, [1 * MB] * 6, 20, 8, id="with layers of one piece"),
    ],
)
def test_a_slower_registry_is_not_blamed_on_a_root(
    simulator: Simulator, containerd: str, layers: list[int], slowdown: int, slow_from_s: float
) -> None:
    """If the registry gets so slow that healthy roots are replaced, each cause names the registry, and no node."""
    look_at_s = 150  # all pulls have finished by then
    shows_registry_speed = Pull(host=0, image="old")
    rollout = [Pull(host, "app", at_s=10 + 0.05 * host, by_tag=True) for host in range(4)]
    scenario = Scenario(
        hosts=[Host(containerd=containerd, link=12 * MB)] * 4,
        images=[Image("old", layers=[20 * MB]), Image("app", layers=layers)],
        pulls=[shows_registry_speed, *rollout],
        uplink=7 * MB,
        later_uplink=7 * MB / slowdown,
        rollout_at_s=slow_from_s,
        looks_s=[look_at_s],
        patience_s=150,
        seed=106,
    )

    outcome = simulator.run(scenario)

    assert not outcome.errors
    # An operator asks the mirror of host 1 for the finished pulls of all hosts.
    finished_pulls = outcome.seen[look_at_s, "n1"]["finished"]
    app_pulls = [pull for pull in finished_pulls if "/app" in pull["image"]]

    # A root really has been replaced, so there is a node that could be blamed.
    failovers = [each for pull in app_pulls for part in pull["parts"] for each in part["latest_failovers"]]
    assert any(failover["reason"] == "replaced" for failover in failovers)

    blamed_nodes = [_BLAME.findall(_text(pull["cause"])) for pull in app_pulls]
    assert blamed_nodes == [[]] * 4
    assert [pull["cause"]["kind"] for pull in app_pulls] == ["slow_registry"] * 4
