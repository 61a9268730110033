"""Our nodes encrypt their gossip as `serf agent -encrypt` does. `serf_cluster.py` explains the terms.

Serf can also change the keys of a running cluster, with `serf keys`. Our nodes take their keys only from their key
file, so they ignore this command.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from gossip.membership import MemberState
from gossip.wire.keyring import ClusterKey
from lab.images import write_layout
from lab.loopback.engines import PORT, TIMEOUT_S, fresh_host
from lab.loopback.mirrors import LoopbackNode
from lab.loopback.serf_agent import SerfAgent
from tests.gossip.wire.encryption import KEYS
from tests.serf.serf_cluster import (
    AgentCluster,
    RykteNode,
    assert_no_serious_complaints,
    running_agent_cluster,
    send_event,
    wait_at_each,
    wait_for_gossip,
    wait_until_agent_sees,
    wait_until_nodes_see,
)

CLUSTER_KEY, SECOND_KEY, FOREIGN_KEY = KEYS[:3]


@pytest.fixture
def cluster() -> Iterator[AgentCluster]:
    with running_agent_cluster(key=CLUSTER_KEY) as cluster:
        yield cluster


def assert_events_travel_both_ways(cluster: AgentCluster) -> None:
    """Let the agent and a node send an event each, and wait until all other members have them."""
    sender, *others = cluster.nodes
    send_event(cluster.agent, "from-agent", "news")
    sender.membership.broadcast("from-node", b"news")

    agents_event = ("from-agent", b"news")
    nodes_event = ("from-node", b"news")
    wait_at_each([sender], "the received events", lambda node: set(node.recorder.payloads), {agents_event})
    wait_at_each(others, "the received events", lambda node: set(node.recorder.payloads), {agents_event, nodes_event})
    wait_for_gossip("the agent's events", lambda: set(cluster.agent.payloads("from-node").splitlines()), {"news"})


def test_events_queries_and_a_leave_work_with_encryption(cluster: AgentCluster) -> None:
    assert_events_travel_both_ways(cluster)
    assert "Successfully contacted all live nodes" in cluster.agent.ask("reachability")
    assert_no_serious_complaints([cluster.agent, *cluster.nodes])

    leaver, *others = cluster.nodes
    leaver.leave_and_stop()
    wait_until_agent_sees(cluster.agent, leaver.name, "left")
    wait_until_nodes_see(others, leaver.name, MemberState.LEFT)


def test_serf_keys_neither_lists_nor_changes_the_keys_of_our_nodes(cluster: AgentCluster) -> None:
    keyrings = [node.keyring for node in cluster.nodes if node.keyring is not None]
    assert len(keyrings) == len(cluster.nodes)
    for keyring in keyrings:
        keyring.use([CLUSTER_KEY, SECOND_KEY])

    list_output = cluster.agent.keys("-list")
    install_output = cluster.agent.keys(f"-install={FOREIGN_KEY.text()}")

    only_the_agent = "1/4 nodes reported success"
    assert only_the_agent in list_output
    assert only_the_agent in install_output
    assert {keyring.keys for keyring in keyrings} == {(CLUSTER_KEY, SECOND_KEY)}
    assert_events_travel_both_ways(cluster)


@pytest.mark.parametrize("key", [pytest.param(FOREIGN_KEY, id="another key"), pytest.param(None, id="no key")])
def test_a_stranger_without_the_key_can_neither_join_nor_be_joined(
    cluster: AgentCluster, key: ClusterKey | None
) -> None:
    member = cluster.nodes[0]
    strange_node = RykteNode("strange-node", key=key)
    strange_node.start()

    with SerfAgent("strange-agent", fresh_host(), PORT, key=key.text() if key else "") as strange_agent:
        try:
            assert strange_node.membership.join([cluster.agent.address]) == 0
            assert cluster.agent.refuses("join", f"{strange_node.host}:{PORT}")
            assert strange_agent.refuses("join", f"{member.host}:{PORT}")
            assert member.membership.join([strange_agent.address]) == 0

            assert set(strange_agent.statuses()) == {"strange-agent"}
            assert [known.name for known in strange_node.membership.members()] == ["strange-node"]
        finally:
            strange_node.stop()

    assert set(cluster.agent.statuses()) == cluster.names
    assert "gossip of another cluster refused" in member.notices.events()


def test_an_invalid_key_ends_the_mirror_with_its_line_and_the_fix_but_is_not_shown(tmp_path: Path) -> None:
    truncated_key = SECOND_KEY.text()[:10]
    key_file = tmp_path / "keys"
    key_file.write_text(f"{CLUSTER_KEY.text()}\n\n{truncated_key}\n")
    mirror = LoopbackNode.make(1, tmp_path, host=fresh_host())
    mirror.key_file = key_file
    write_layout(mirror.layout, {})

    mirror.start()
    assert mirror.process is not None
    try:
        exit_code = mirror.process.wait(timeout=TIMEOUT_S)
    finally:
        mirror.stop()
        log = mirror.log.read_text()
        print(log)  # if the mirror did not end, this shows how far it came

    assert exit_code != 0
    assert f"--key-file '{key_file}', line 3: " in log
    assert "rykte keygen" in log
    assert truncated_key not in log
