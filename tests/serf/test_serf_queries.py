"""Our nodes respond to the queries of a Serf agent. `serf_cluster.py` explains the terms.

A *query* is a broadcast that each receiver acknowledges to the sender. Rykte sends none, but Serf's tools do. An agent
also sends one if another member has its name: the members vote on whose name it is, and an agent that loses stops.
"""

import json
from collections.abc import Iterator

import pytest

from lab.loopback.engines import PORT, fresh_host
from lab.loopback.serf_agent import SerfAgent
from lab.waiting import strict_wait_until
from tests.serf.serf_cluster import GOSSIP_TIMEOUT_S, AgentCluster, RykteNode, running_agent_cluster

ALL_MEMBERS = {"agent", "rykte1", "rykte2", "rykte3"}


@pytest.fixture
def cluster() -> Iterator[AgentCluster]:
    """An agent with the tag `zone=b`, and three nodes with `zone=a`."""
    with running_agent_cluster(agent_tags={"zone": "b"}) as cluster:
        yield cluster


def send_query(agent: SerfAgent, *options: str) -> set[str]:
    """Run `serf query` with these options, and return the names of the members that have acknowledged it."""
    result = json.loads(agent.ask("query", "-format=json", "-timeout=5s", *options, "any-name", "any-payload"))
    return set(result["Acks"] or [])


def test_which_members_acknowledge_a_query(cluster: AgentCluster) -> None:
    """One cluster gets all queries, so that a node fails if it takes a later query for a repetition of the first."""
    assert send_query(cluster.agent) == ALL_MEMBERS
    # The responses also travel through two other members.
    assert send_query(cluster.agent, "-relay-factor=2") == ALL_MEMBERS
    assert send_query(cluster.agent, "-no-ack") == set()
    assert send_query(cluster.agent, "-node=rykte2", "-node=agent") == {"rykte2", "agent"}
    # Our nodes ignore a query with a tag filter, even if they match it.
    assert send_query(cluster.agent, "-tag", "zone=[ab]") == {"agent"}

    assert cluster.agent.serious_complaints() == []


def test_an_agent_with_the_name_of_our_node_loses_the_vote(cluster: AgentCluster) -> None:
    namesake = cluster.nodes[0]

    with SerfAgent(namesake.name, fresh_host(), PORT) as impostor:
        impostor.ask("join", f"{cluster.agent.host}:{PORT}")
        strict_wait_until(
            "the impostor logs that it has lost the vote",
            impostor.log,
            satisfies=lambda log: "minority in name conflict resolution" in log,
            timeout_s=GOSSIP_TIMEOUT_S,
        )

    assert namesake.membership.alive
    assert cluster.agent.statuses() == dict.fromkeys(ALL_MEMBERS, "alive")


def test_a_node_with_the_name_of_the_agent_logs_the_conflict_and_displaces_nobody(cluster: AgentCluster) -> None:
    impostor = RykteNode("agent")
    impostor.start()
    try:
        impostor.membership.join([(cluster.nodes[0].host, PORT)])

        strict_wait_until(
            "the impostor logs the conflict",
            impostor.notices.events,
            satisfies=lambda events: "two nodes have the same name" in events,
            timeout_s=GOSSIP_TIMEOUT_S,
        )
        assert cluster.agent.statuses() == dict.fromkeys(ALL_MEMBERS, "alive")
    finally:
        impostor.stop()
