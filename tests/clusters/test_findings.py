"""What an operator sees of a simulated cluster with one fault."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.clusters.pulls import Simulator
from tests.clusters.pulls.scenario import MB, Fault, Host, Image, Mishap, Pull, Scenario

_BEGIN_S = 10.0


@pytest.fixture(scope="module")
def simulator() -> Iterator[Simulator]:
    with closing(Simulator()) as simulator:
        yield simulator


@pytest.mark.parametrize(("hosts", "for_s"), [(2, 30), (3, 8), (5, 30)])
@pytest.mark.parametrize("mishap", Mishap, ids=lambda mishap: mishap.name.lower())
def test_only_the_broken_node_is_blamed(simulator: Simulator, mishap: Mishap, hosts: int, for_s: float) -> None:
    """During a fault of n1, the other mirrors show no other node as not well. Soon after it, all nodes are well.

    Each look makes all doctors run. The first one comes before the gossip has noticed the fault.
    """
    during, after = [_BEGIN_S + 0.1, _BEGIN_S + for_s - 2.5], _BEGIN_S + for_s + 30
    pulls, fault = [Pull(host, "app") for host in range(hosts)], Fault(mishap, _BEGIN_S, for_s, host=1)
    outcome = simulator.run(Scenario([Host()] * hosts, [Image("app", [MB])], pulls, [fault], looks_s=[*during, after]))
    assert not outcome.errors
    names = {f"n{host}" for host in range(hosts)}

    def blamed(at_s: float, asked: str) -> dict[str, object]:
        nodes = outcome.seen[at_s, asked]["nodes"]
        return {each["node"]: each for each in nodes if each["state"] != "well" or each["findings"]}

    is_lost = mishap in (Mishap.CRASH, Mishap.FREEZE, Mishap.CUT, Mishap.REBOOT)
    for asked in names - {"n1"}:
        for at_s in during:
            assert blamed(at_s, asked).keys() == {"n1"} if is_lost else blamed(at_s, asked).keys() <= {"n1"}
    for asked in names:
        assert blamed(after, asked) == {}
        assert {each["node"] for each in outcome.seen[after, asked]["nodes"]} == names
