"""Tests for the gossip protocol in whole clusters: nodes join, fail and leave, and the network is split and repaired.

There is no central list of members. Each node pings others with datagrams (UDP), tries a stream (TCP) if that fails,
and passes on what it learns. So each has a view of its own, in which it *sees* a member as alive, as failed, or as
having left on purpose. A cluster is *complete* when every running node sees every other one alive.

The nodes are called `n0`, `n1` and so on, and run the real protocol on a virtual clock; `simulation.run` advances it by
some seconds. Each `wait_…` method fails the test at its timeout, and otherwise returns the seconds that it took. So a
test may end with a wait instead of an `assert`.
"""

import pytest

from gossip.membership import MemberState
from gossip.swim.effects import Notice
from tests.contracts.membership import Recorder
from tests.simulation.cluster import Cluster


def complete_cluster(size: int, seed: int = 1) -> Cluster:
    cluster = Cluster(size, seed=seed)
    cluster.wait_until_complete(timeout_s=10)
    return cluster


def node_names(numbers: range) -> list[str]:
    return [f"n{number}" for number in numbers]


# -- joining --


@pytest.mark.parametrize("seed", [1, 2])
def test_a_hundred_new_nodes_know_each_other_within_five_seconds(seed: int) -> None:
    cluster = Cluster(100, seed=seed)

    assert cluster.wait_until_complete(timeout_s=10) < 5


def test_lost_datagrams_make_no_node_fail() -> None:
    cluster = Cluster(60, loss=0.05, spread_s=1.0)

    cluster.wait_until_complete(timeout_s=30)
    cluster.simulation.run(60)

    assert cluster.is_complete()
    assert cluster.members_ever_reported_as("failed") == set()


def test_a_node_with_a_members_name_does_not_disturb_the_cluster() -> None:
    cluster = complete_cluster(20)
    impostors_log: list[Notice] = []
    impostor = cluster.simulation.node("n5", notify=impostors_log.append)
    impostor.start(Recorder())

    impostor.begin_join([cluster.nodes["n0"].address], lambda _reached_count: None)
    cluster.simulation.run(15)

    assert "two nodes have the same name" in [notice.event for notice in impostors_log]
    cluster.simulation.run(60)
    assert cluster.is_complete()
    assert cluster.members_ever_reported_as("failed") == set()
    assert cluster.members_ever_reported_as("left") == set()


# -- broadcasts --


def test_a_broadcast_reaches_each_node_quickly_and_only_once() -> None:
    cluster = complete_cluster(100)
    cluster.simulation.run(5)  # the gossip about the joins ends

    cluster.nodes["n7"].broadcast("topic", b"news")

    assert cluster.wait_for_receivers(b"news", at_least=97, timeout_s=5) < 0.5
    assert cluster.wait_for_receivers(b"news", at_least=99, timeout_s=5) < 2.0
    cluster.simulation.run(5)
    assert cluster.recorders["n7"].payloads == []  # the sender does not get its own broadcast
    assert max(len(recorder.payloads) for recorder in cluster.recorders.values()) == 1


def test_99_percent_of_many_broadcasts_arrive_despite_losses() -> None:
    size = 50
    cluster = Cluster(size, loss=0.05)
    cluster.wait_until_complete(timeout_s=30)
    payloads = [b"%d" % number for number in range(size)]

    for node, payload in zip(cluster.nodes.values(), payloads, strict=True):
        node.broadcast("topic", payload)
    cluster.simulation.run(20)

    delivery_count = sum(cluster.count_receivers(payload) for payload in payloads)
    assert delivery_count >= 0.99 * size * (size - 1)


# -- crashes, leaving and restarts --


def test_all_nodes_see_a_crash_within_twenty_seconds() -> None:
    cluster = complete_cluster(60)

    cluster.kill("n50")

    assert cluster.wait_until_all_see(["n50"], MemberState.FAILED, timeout_s=60) < 20
    assert cluster.is_complete()


def test_the_survivors_see_that_a_third_has_crashed() -> None:
    cluster = complete_cluster(45)
    crashed = node_names(range(0, 45, 3))

    for name in crashed:
        cluster.kill(name)

    cluster.wait_until_all_see(crashed, MemberState.FAILED, timeout_s=180)
    cluster.wait_until_complete(timeout_s=30)


def test_a_leaving_node_is_seen_as_left_and_never_as_failed() -> None:
    cluster = complete_cluster(60)

    cluster.leave_and_stop("n10")

    assert cluster.wait_until_all_see(["n10"], MemberState.LEFT, timeout_s=10) < 2
    cluster.simulation.run(30)
    assert "n10" not in cluster.members_ever_reported_as("failed")


def test_a_crashed_node_can_return_at_once_under_a_new_name() -> None:
    cluster = complete_cluster(40)
    host = cluster.host_of("n20")

    cluster.kill("n20")
    cluster.start_node("n20-again", host=host)

    assert cluster.wait_until_all_see(["n20-again"], MemberState.ALIVE, timeout_s=10) < 3
    cluster.wait_until_all_see(["n20"], MemberState.FAILED, timeout_s=60)
    assert cluster.is_complete()


def test_no_node_counts_as_failed_during_a_rolling_restart() -> None:
    cluster = complete_cluster(20)

    for name in list(cluster.nodes):
        host = cluster.host_of(name)
        cluster.leave_and_stop(name)
        cluster.start_node(f"{name}-again", host=host)
        cluster.simulation.run(1)

    cluster.wait_until_complete(timeout_s=30)
    assert cluster.members_ever_reported_as("failed") == set()


def test_all_views_agree_after_many_crashes_and_joins() -> None:
    cluster = complete_cluster(30, seed=5)
    crashed = node_names(range(0, 30, 2))
    survivors = node_names(range(1, 30, 2))

    for number, name in enumerate(crashed):
        cluster.kill(name)
        cluster.start_node(f"x{number}")
        cluster.simulation.run(0.7)

    cluster.wait_until_complete(timeout_s=60)
    # A new node may never have heard of a crashed one.
    cluster.wait_until_all_see(crashed, MemberState.FAILED, seen_by=survivors, timeout_s=180)


# -- faults of the network and of the CPU --


def test_two_halves_become_one_cluster_again_after_a_short_partition() -> None:
    cluster = complete_cluster(30)
    cluster.cut_off(node_names(range(15)))
    cluster.simulation.run(10)

    cluster.simulation.network.heal()

    cluster.wait_until_complete(timeout_s=60)


def test_halves_that_see_each_other_as_failed_reunite() -> None:
    cluster = complete_cluster(30)
    first_half = node_names(range(15))
    second_half = node_names(range(15, 30))
    cluster.cut_off(first_half)
    cluster.simulation.run(90)
    assert cluster.all_see(second_half, MemberState.FAILED, seen_by=first_half)
    assert cluster.all_see(first_half, MemberState.FAILED, seen_by=second_half)

    cluster.simulation.network.heal()

    cluster.wait_until_complete(timeout_s=60)


def test_a_node_that_counts_as_failed_returns_with_its_network() -> None:
    cluster = complete_cluster(20)
    cluster.cut_off(["n4"])
    cluster.wait_until_all_see(["n4"], MemberState.FAILED, seen_by=["n0", "n1", "n19"], timeout_s=60)
    cluster.simulation.run(60)

    cluster.simulation.network.heal()

    cluster.wait_until_complete(timeout_s=60)


def test_streams_keep_a_node_without_datagrams_alive() -> None:
    cluster = complete_cluster(10)
    cluster.simulation.run(3)
    hosts_without_datagrams = cluster.simulation.network.conditions.muted

    hosts_without_datagrams.append(cluster.host_of("n3"))
    cluster.simulation.run(6)
    hosts_without_datagrams.clear()
    cluster.simulation.run(30)

    assert "n3" not in cluster.members_ever_reported_as("failed")
    assert cluster.is_complete()


def test_repeated_stalls_of_two_seconds_make_no_node_fail() -> None:
    cluster = complete_cluster(10)

    for _ in range(10):
        cluster.nodes["n3"].stall(2.0)
        cluster.simulation.run(3)
    cluster.simulation.run(30)

    assert cluster.members_ever_reported_as("failed") == set()
    assert cluster.is_complete()
