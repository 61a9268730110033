"""Our nodes respond to the queries of a Serf agent, and to its vote on duplicate names."""

import json
from collections.abc import Iterator

import pytest

from lab.loopback.engines import PORT, fresh_host, wait
from lab.loopback.serf_agent import SerfAgent
from tests.serf.serf_cluster import Cluster, RykteNode

EVERYBODY = {"agent", "rykte1", "rykte2", "rykte3"}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """An agent and three engines, in two zones."""
    with SerfAgent("agent", fresh_host(), PORT, {"zone": "b"}) as agent:
        cluster = Cluster(agent, [RykteNode(f"rykte{number}") for number in (1, 2, 3)])
        try:
            cluster.form()
            yield cluster
        finally:
            cluster.stop()


def acknowledged(agent: SerfAgent, *options: str) -> set[str]:
    """Return the members that acknowledge a query with these options, as the agent counts them."""
    found = json.loads(agent.ask("query", "-format=json", "-timeout=5s", *options, "uptime", "now"))
    return set(found["Acks"] or [])


def test_queries_are_acknowledged(cluster: Cluster) -> None:
    """All members acknowledge a query, directly and through two other members (`-relay-factor`)."""
    assert acknowledged(cluster.agent) == EVERYBODY
    assert acknowledged(cluster.agent, "-relay-factor=2") == EVERYBODY
    assert acknowledged(cluster.agent, "-no-ack") == set()
    assert cluster.agent.refusals() == []


def test_filters(cluster: Cluster) -> None:
    """Our nodes respond to a query that names them, as an agent does, but not to queries with a tag filter."""
    agent = cluster.agent
    assert acknowledged(agent, "-node=rykte2", "-node=agent") == {"rykte2", "agent"}
    assert acknowledged(agent, "-tag", "zone=[ab]") == {"agent"}
    assert agent.refusals() == []


def test_an_agent_with_our_name_stops(cluster: Cluster) -> None:
    """If an agent has the name of one of our nodes, it asks the other members about the name, and stops."""
    with SerfAgent("rykte1", fresh_host(), PORT) as impostor:
        impostor.ask("join", f"{cluster.agent.host}:{PORT}")
        wait(lambda: "minority in name conflict resolution" in impostor.log())
    assert cluster.nodes[0].membership.alive
    assert cluster.agent.statuses() == dict.fromkeys(EVERYBODY, "alive")


def test_a_node_with_the_agents_name(cluster: Cluster) -> None:
    """A node that joins with the agent's name logs the conflict, and the agent stays in the cluster."""
    impostor = RykteNode("agent")
    impostor.membership.start(impostor.recorder)
    try:
        impostor.membership.join([(cluster.nodes[0].host, PORT)])
        wait(lambda: "two nodes have the same name" in impostor.notices.events())
        assert cluster.agent.statuses() == dict.fromkeys(EVERYBODY, "alive")
    finally:
        impostor.membership.stop()
