"""Three of our engines and a stock `serf agent` work in one cluster."""

from collections.abc import Iterator

import pytest

from gossip.membership import MemberState
from lab.loopback.engines import PORT, fresh_host, wait
from lab.loopback.serf_agent import SerfAgent
from tests.serf.serf_cluster import Cluster, RykteNode, wait_for_a_calm_minute


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with SerfAgent("agent", fresh_host(), PORT, {"role": "stock"}) as agent:
        cluster = Cluster(agent, [RykteNode(f"rykte{number}") for number in (1, 2, 3)])
        try:
            cluster.form()
            yield cluster
        finally:
            cluster.stop()


def test_members_and_tags(cluster: Cluster) -> None:
    """The agent and our nodes see new members with their tags. Changed tags arrive within one or two gossip rounds."""
    first, agent = cluster.nodes[0], cluster.agent
    for node in cluster.nodes:
        assert agent.members()[node.name] == ("alive", {"node": node.name, "zone": "a"})
        assert dict(node.recorder.members["agent"].tags) == {"role": "stock"}
        assert (node.recorder.members["agent"].host, node.recorder.members["agent"].port) == agent.address
    first.membership.set_tags({"node": first.name, "zone": "b"})
    wait(lambda: agent.members()[first.name][1]["zone"] == "b")
    agent.ask("tags", "-set", "role=changed")
    wait(lambda: all(node.recorder.members["agent"].tags["role"] == "changed" for node in cluster.nodes))


def test_events_both_ways(cluster: Cluster) -> None:
    """User events of the agent reach all nodes, and broadcasts of a node reach the agent and all other nodes."""
    sender, *others = cluster.nodes
    cluster.agent.ask("event", "-coalesce=false", "deploy", "version 7")
    wait(lambda: all(("deploy", b"version 7") in node.recorder.payloads for node in cluster.nodes))
    for number in range(3):
        sender.membership.broadcast("delta", b"payload %d" % number)
    wait(lambda: len(cluster.agent.payloads("delta").splitlines()) == 3)
    wait(lambda: all(len(set(node.recorder.payloads)) == 4 for node in others))
    assert sorted(cluster.agent.payloads("delta").splitlines()) == ["payload 0", "payload 1", "payload 2"]
    assert [topic for topic, _ in sender.recorder.payloads] == ["deploy"]


def test_reachability(cluster: Cluster) -> None:
    """`serf reachability` finds all four members."""
    assert "Successfully contacted all live nodes" in cluster.agent.ask("reachability")


def test_an_agent_that_crashes(cluster: Cluster) -> None:
    """If an agent is killed, all nodes see it as failed. After a restart with the same name, it is a member again."""
    cluster.agent.kill()
    wait(lambda: all(node.recorder.count("failed", "agent") == 1 for node in cluster.nodes))
    assert all(node.state_of("agent") is MemberState.FAILED for node in cluster.nodes)
    cluster.agent.start()
    # No test code makes it join. Our nodes regularly contact failed members.
    wait(lambda: all(node.state_of("agent") is MemberState.ALIVE for node in cluster.nodes))
    wait(lambda: set(cluster.agent.statuses().values()) == {"alive"} and len(cluster.agent.statuses()) == 4)


def test_a_node_that_crashes(cluster: Cluster) -> None:
    """If a node stops without leaving, all members see it as failed. It can return at once with the same name."""
    gone, *others = cluster.nodes
    gone.membership.stop()
    wait(lambda: cluster.agent.statuses()[gone.name] == "failed")
    wait(lambda: all(node.state_of(gone.name) is MemberState.FAILED for node in others))
    again = RykteNode(gone.name, host=gone.host)
    cluster.nodes[0] = again
    again.membership.start(again.recorder)
    assert again.membership.join([cluster.agent.address]) == 1
    wait(lambda: cluster.agent.statuses()[gone.name] == "alive")
    wait(lambda: all(node.state_of(gone.name) is MemberState.ALIVE for node in others))


def test_a_node_that_leaves(cluster: Cluster) -> None:
    """If a node leaves, the agent and the other nodes see it as `left`, not as `failed`."""
    leaver, *others = cluster.nodes
    assert leaver.membership.leave(5.0)
    leaver.membership.stop()
    wait(lambda: cluster.agent.statuses()[leaver.name] == "left")
    wait(lambda: all(node.state_of(leaver.name) is MemberState.LEFT for node in others))
    assert all(node.recorder.count("failed", leaver.name) == 0 for node in others)


def test_an_agent_that_leaves(cluster: Cluster) -> None:
    """If an agent leaves, our nodes see it as left, not as failed."""
    cluster.agent.ask("leave")
    wait(lambda: all(node.state_of("agent") is MemberState.LEFT for node in cluster.nodes))
    assert all(node.recorder.count("failed", "agent") == 0 for node in cluster.nodes)


def test_no_suspicions_for_a_minute(cluster: Cluster) -> None:
    """For a minute, no member is suspected, no warning is logged, and all health scores are good."""
    wait_for_a_calm_minute(
        lambda: [each for member in (cluster.agent, *cluster.nodes) for each in member.complaints()],
        lambda: all(node.is_healthy() for node in cluster.nodes),
    )
