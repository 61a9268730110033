"""Whole clusters on the virtual network: nodes join, fail and leave, and the network is split and repaired."""

import pytest

from gossip.membership import MemberState
from gossip.swim.effects import Notice
from tests.contracts.membership import Recorder
from tests.simulation.cluster import Cluster


@pytest.mark.parametrize("seed", [1, 2])
def test_join_storm(seed: int) -> None:
    """If a hundred nodes start at the same moment, all know each other within seconds."""
    cluster = Cluster(100, seed=seed)
    assert cluster.until(cluster.complete, 10) < 5


def test_join_storm_with_loss() -> None:
    """If 5 % of the datagrams are lost, sixty nodes find each other, and none counts as failed in the next minute."""
    cluster = Cluster(60, loss=0.05, spread_s=1.0)
    cluster.until(cluster.complete, 30)
    cluster.simulation.run(60)
    assert cluster.complete()
    assert not any(what == "failed" for recorder in cluster.recorders.values() for what, _ in recorder.told)


def test_broadcast_reaches_all() -> None:
    """A broadcast reaches each of a hundred nodes once: nearly all within 0.5 s, and the last ones within 2 s."""
    cluster = Cluster(100)
    cluster.until(cluster.complete, 10)
    cluster.simulation.run(5)
    cluster.nodes["n7"].broadcast("topic", b"news")
    assert cluster.until(lambda: cluster.heard(b"news") >= 97, 5) < 0.5
    assert cluster.until(lambda: cluster.heard(b"news") == 99, 5) < 2.0
    cluster.simulation.run(5)
    assert cluster.recorders["n7"].payloads == []
    assert all(len(recorder.payloads) <= 1 for recorder in cluster.recorders.values())


def test_burst_of_broadcasts_under_loss() -> None:
    """If 5 % of the datagrams are lost, at least 99 % of the copies of 50 broadcasts arrive."""
    cluster = Cluster(50, loss=0.05)
    cluster.until(cluster.complete, 30)
    for number in range(50):
        cluster.nodes[f"n{number}"].broadcast("topic", b"%d" % number)
    cluster.simulation.run(20)
    copies = sum(cluster.heard(b"%d" % number) for number in range(50))
    assert copies >= 0.99 * 50 * 49


def test_crash_is_found_by_all() -> None:
    """If one of sixty nodes is killed, all others see it as failed within 20 s."""
    cluster = Cluster(60)
    cluster.until(cluster.complete, 10)
    cluster.kill("n50")
    assert cluster.until(lambda: cluster.all_see(["n50"], MemberState.FAILED), 60) < 20
    assert cluster.all_see([name for name in cluster.nodes if name != "n50"], MemberState.ALIVE)


def test_many_crashes_at_once() -> None:
    """If a third of the nodes crash at the same moment, the others see exactly these as failed."""
    cluster = Cluster(45)
    cluster.until(cluster.complete, 10)
    dead = [f"n{number}" for number in range(0, 45, 3)]
    for name in dead:
        cluster.kill(name)
    cluster.until(lambda: cluster.all_see(dead, MemberState.FAILED), 180)
    cluster.until(cluster.complete, 30)


def test_leaving_node() -> None:
    """If a node leaves, all others see it as left, and none ever sees it as failed."""
    cluster = Cluster(60)
    cluster.until(cluster.complete, 10)
    leaver = cluster.nodes.pop("n10")
    assert leaver.leave(5.0)
    leaver.stop()
    assert cluster.until(lambda: cluster.all_see(["n10"], MemberState.LEFT), 10) < 2
    cluster.simulation.run(30)
    assert not any(recorder.count("failed", "n10") for recorder in cluster.recorders.values())


@pytest.mark.parametrize("cut_s", [10, 90])
def test_partition_and_heal(cut_s: float) -> None:
    """Two halves of a split network become one cluster again, also if they have seen each other as failed."""
    cluster = Cluster(30)
    cluster.until(cluster.complete, 10)
    half = [f"n{number}" for number in range(15)]
    rest = [f"n{number}" for number in range(15, 30)]
    cluster.simulation.network.partition(cluster.hosts(half))
    cluster.simulation.run(cut_s)
    if cut_s > 60:
        assert cluster.all_see(rest, MemberState.FAILED, seen_by=half)
        assert cluster.all_see(half, MemberState.FAILED, seen_by=rest)
    cluster.simulation.network.heal()
    cluster.until(cluster.complete, 60)


def test_isolated_node_returns() -> None:
    """A node that was disconnected until all saw it as failed finds the others again by itself."""
    cluster = Cluster(20)
    cluster.until(cluster.complete, 10)
    cluster.simulation.network.partition(cluster.hosts(["n4"]))
    cluster.until(lambda: cluster.all_see(["n4"], MemberState.FAILED, seen_by=["n0", "n1", "n19"]), 60)
    cluster.simulation.run(60)
    cluster.simulation.network.heal()
    cluster.until(cluster.complete, 60)


def test_restart_under_a_new_name() -> None:
    """If a killed node returns at its address with a new name, it is a member at once, and the old name fails later."""
    cluster = Cluster(40)
    cluster.until(cluster.complete, 10)
    host = cluster.nodes["n20"].address[0]
    cluster.kill("n20")
    cluster.add("n20-again", host=host)
    assert cluster.until(lambda: cluster.all_see(["n20-again"], MemberState.ALIVE), 10) < 3
    cluster.until(lambda: cluster.all_see(["n20"], MemberState.FAILED), 60)
    assert cluster.complete()


def test_duplicate_name() -> None:
    """A new node with the name of an existing one is refused and logs the reason. The cluster does not change."""
    cluster = Cluster(20)
    cluster.until(cluster.complete, 10)
    notices: list[Notice] = []
    impostor = cluster.simulation.node("n5", notify=notices.append)
    impostor.start(Recorder())
    impostor.begin_join([cluster.nodes["n0"].address], lambda _reached: None)
    cluster.simulation.run(15)
    assert "two nodes have the same name" in [notice.event for notice in notices]
    cluster.simulation.run(60)
    assert cluster.complete()
    assert not any(what in ("failed", "left") for recorder in cluster.recorders.values() for what, _ in recorder.told)


def test_rolling_restart() -> None:
    """If all nodes leave and return with new names one after another, all are members at the end."""
    cluster = Cluster(20)
    cluster.until(cluster.complete, 10)
    for name in list(cluster.nodes):
        leaver = cluster.nodes.pop(name)
        assert leaver.leave(5.0)
        leaver.stop()
        cluster.add(f"{name}-again", host=leaver.address[0])
        cluster.simulation.run(1)
    cluster.until(cluster.complete, 30)
    assert not any(what == "failed" for recorder in cluster.recorders.values() for what, _ in recorder.told)


def test_lost_datagrams_of_one_node() -> None:
    """If a node's datagrams are lost for six seconds, but streams work, it does not count as failed."""
    cluster = Cluster(10)
    cluster.until(cluster.complete, 10)
    cluster.simulation.run(3)
    cluster.simulation.network.conditions.muted.extend(cluster.hosts(["n3"]))
    cluster.simulation.run(6)
    cluster.simulation.network.conditions.muted.clear()
    cluster.simulation.run(30)
    assert not any(recorder.count("failed", "n3") for recorder in cluster.recorders.values())
    assert cluster.complete()


def test_stalled_node_makes_no_other_fail() -> None:
    """A node whose CPU repeatedly stalls for 2 s makes no other node fail, and does not fail itself."""
    cluster = Cluster(10)
    cluster.until(cluster.complete, 10)
    for _ in range(10):
        cluster.nodes["n3"].stall(2.0)
        cluster.simulation.run(3)
    cluster.simulation.run(30)
    assert not any(what == "failed" for recorder in cluster.recorders.values() for what, _ in recorder.told)
    assert cluster.complete()


def test_nodes_agree_after_many_changes() -> None:
    """If nodes crash and join continuously, all agree on the members soon after the last change."""
    cluster = Cluster(30, seed=5)
    cluster.until(cluster.complete, 10)
    for number in range(15):
        cluster.kill(f"n{2 * number}")
        cluster.add(f"x{number}")
        cluster.simulation.run(0.7)
    cluster.until(cluster.complete, 60)
    gone = [f"n{2 * number}" for number in range(15)]
    first = [name for name in cluster.nodes if name.startswith("n")]
    cluster.until(lambda: cluster.all_see(gone, MemberState.FAILED, seen_by=first), 180)
