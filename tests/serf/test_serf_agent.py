"""Our nodes and a stock `serf agent` work in one cluster. `serf_cluster.py` explains the terms."""

from collections.abc import Iterator

import pytest

from gossip.membership import MemberState
from tests.serf.serf_cluster import (
    AgentCluster,
    RykteNode,
    running_agent_cluster,
    send_event,
    wait_at_each,
    wait_for_a_calm_minute,
    wait_for_gossip,
    wait_until_agent_sees,
    wait_until_nodes_see,
)


@pytest.fixture
def cluster() -> Iterator[AgentCluster]:
    with running_agent_cluster(agent_tags={"role": "stock"}) as cluster:
        yield cluster


def test_agent_and_nodes_see_each_other_with_their_tags(cluster: AgentCluster) -> None:
    for node in cluster.nodes:
        assert cluster.agent.members()[node.name] == ("alive", {"node": node.name, "zone": "a"})

        agent_as_seen = node.recorder.members["agent"]
        assert dict(agent_as_seen.tags) == {"role": "stock"}
        assert (agent_as_seen.host, agent_as_seen.port) == cluster.agent.address


def test_changed_tags_arrive_in_both_directions(cluster: AgentCluster) -> None:
    new_tags = {"node": "rykte1", "zone": "b"}
    cluster.nodes[0].membership.set_tags(new_tags)
    wait_for_gossip("rykte1 at the agent", lambda: cluster.agent.members()["rykte1"], ("alive", new_tags))

    cluster.agent.ask("tags", "-set", "role=changed")
    wait_at_each(cluster.nodes, "the agent's role", lambda node: node.tags_of("agent")["role"], "changed")


def test_events_reach_all_members_but_the_sending_node(cluster: AgentCluster) -> None:
    sender, *others = cluster.nodes
    agents_event = ("deploy", b"version 7")
    payloads = ["payload 0", "payload 1", "payload 2"]

    send_event(cluster.agent, "deploy", "version 7")
    wait_at_each(cluster.nodes, "the received events", lambda node: set(node.recorder.payloads), {agents_event})

    for payload in payloads:
        sender.membership.broadcast("delta", payload.encode())
    all_events = {agents_event, *(("delta", payload.encode()) for payload in payloads)}
    wait_for_gossip("the agent's events", lambda: sorted(cluster.agent.payloads("delta").splitlines()), payloads)
    wait_at_each(others, "the received events", lambda node: set(node.recorder.payloads), all_events)

    # No event has arrived twice meanwhile, or has returned to its sender.
    assert sorted(cluster.agent.payloads("delta").splitlines()) == payloads
    assert sender.recorder.payloads == [agents_event]


def test_serf_reachability_reaches_all_members(cluster: AgentCluster) -> None:
    assert "Successfully contacted all live nodes" in cluster.agent.ask("reachability")


def test_a_killed_agent_is_failed_until_it_restarts(cluster: AgentCluster) -> None:
    cluster.agent.kill()
    wait_at_each(cluster.nodes, "the agent's reported failures", lambda node: node.recorder.count("failed", "agent"), 1)
    for node in cluster.nodes:
        assert node.state_of("agent") is MemberState.FAILED

    # The agent is not told to join. Our nodes find it, because they regularly contact failed members.
    cluster.agent.start()
    wait_until_nodes_see(cluster.nodes, "agent", MemberState.ALIVE)
    cluster.wait_until_agent_sees_all_alive()


def test_a_crashed_node_is_failed_until_it_returns_with_the_same_name(cluster: AgentCluster) -> None:
    crashed, *others = cluster.nodes

    crashed.stop()
    wait_until_agent_sees(cluster.agent, crashed.name, "failed")
    wait_until_nodes_see(others, crashed.name, MemberState.FAILED)

    restarted = RykteNode(crashed.name, host=crashed.host)
    cluster.nodes[0] = restarted  # so that the fixture stops it
    restarted.start()
    assert restarted.membership.join([cluster.agent.address]) == 1
    wait_until_agent_sees(cluster.agent, crashed.name, "alive")
    wait_until_nodes_see(others, crashed.name, MemberState.ALIVE)


def test_a_node_that_leaves_is_not_seen_as_failed(cluster: AgentCluster) -> None:
    leaver, *others = cluster.nodes

    leaver.leave_and_stop()

    wait_until_agent_sees(cluster.agent, leaver.name, "left")
    wait_until_nodes_see(others, leaver.name, MemberState.LEFT)
    for node in others:
        assert node.recorder.count("failed", leaver.name) == 0


def test_an_agent_that_leaves_is_not_seen_as_failed(cluster: AgentCluster) -> None:
    cluster.agent.ask("leave")

    wait_until_nodes_see(cluster.nodes, "agent", MemberState.LEFT)
    for node in cluster.nodes:
        assert node.recorder.count("failed", "agent") == 0


def test_an_idle_cluster_has_no_suspicion_and_no_warning_for_a_minute(cluster: AgentCluster) -> None:
    wait_for_a_calm_minute(
        [cluster.agent, *cluster.nodes], are_healthy=lambda: all(node.is_healthy() for node in cluster.nodes)
    )
