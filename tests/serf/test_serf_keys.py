"""Encryption with Serf agents: `serf agent -encrypt` works with our engines and nodes, but `serf keys` does not."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from gossip.membership import MemberState
from gossip.wire.keyring import ClusterKey, Keyring
from lab.images import write_layout
from lab.loopback.engines import PORT, TIMEOUT_S, fresh_host, wait
from lab.loopback.mirrors import LoopbackNode
from lab.loopback.serf_agent import SerfAgent
from tests.gossip.wire.encryption import KEYS
from tests.serf.serf_cluster import Cluster, RykteNode

OLD, NEW, OTHER = KEYS[:3]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """An agent and three engines with the same key."""
    with SerfAgent("agent", fresh_host(), PORT, key=OLD.text()) as agent:
        cluster = Cluster(agent, [RykteNode(f"rykte{number}", Keyring([OLD])) for number in (1, 2, 3)])
        try:
            cluster.form()
            yield cluster
        finally:
            cluster.stop()


def rings(cluster: Cluster) -> set[tuple[ClusterKey, ...]]:
    return {node.keyring.keys for node in cluster.nodes if node.keyring is not None}


def everybody_hears(cluster: Cluster, what: str) -> None:
    """Check that an event of the agent and one of a node reach all others."""
    sender, *others = cluster.nodes
    cluster.agent.ask("event", "-coalesce=false", "agents", what)
    sender.membership.broadcast("ours", what.encode())
    wait(lambda: all(("agents", what.encode()) in node.recorder.payloads for node in cluster.nodes))
    wait(lambda: all(("ours", what.encode()) in node.recorder.payloads for node in others))
    wait(lambda: what in cluster.agent.payloads("ours").splitlines())


def assert_untroubled(cluster: Cluster) -> None:
    """Check that neither the agent nor our nodes have refused a message, and that no member has failed."""
    assert [each for member in (cluster.agent, *cluster.nodes) for each in member.refusals()] == []


def test_one_cluster(cluster: Cluster) -> None:
    """With encryption, nodes can join an agent, exchange events with it, answer `serf reachability`, and leave."""
    everybody_hears(cluster, "news")
    assert "Successfully contacted all live nodes" in cluster.agent.ask("reachability")
    assert_untroubled(cluster)
    leaver, *others = cluster.nodes
    assert leaver.membership.leave(5.0)
    leaver.membership.stop()
    wait(lambda: cluster.agent.statuses()[leaver.name] == "left")
    wait(lambda: all(node.state_of(leaver.name) is MemberState.LEFT for node in others))


def test_serf_keys(cluster: Cluster) -> None:
    """`serf keys` neither shows nor changes the keys of our nodes."""
    for node in cluster.nodes:
        assert node.keyring is not None
        node.keyring.use([OLD, NEW])
    for argument in ("-list", f"-install={OTHER.text()}"):
        assert "1/4 nodes reported success" in cluster.agent.keys(argument)
    assert rings(cluster) == {(OLD, NEW)}
    everybody_hears(cluster, "news")


@pytest.mark.parametrize("key", [OTHER, None])
def test_nodes_without_the_key_are_ignored(cluster: Cluster, key: ClusterKey | None) -> None:
    """A node or agent with another key, or without one, can't join the cluster, and no member can join it."""
    first = cluster.nodes[0]
    stranger = RykteNode("stranger", Keyring([key]) if key else None)
    stranger.membership.start(stranger.recorder)
    with SerfAgent("outsider", fresh_host(), PORT, key=key.text() if key else "") as outsider:
        try:
            assert stranger.membership.join([cluster.agent.address]) == 0
            assert cluster.agent.refuses("join", f"{stranger.host}:{PORT}")
            assert outsider.refuses("join", f"{first.host}:{PORT}")
            assert first.membership.join([outsider.address]) == 0
            assert set(outsider.statuses()) == {"outsider"}
            assert [member.name for member in stranger.membership.members()] == ["stranger"]
        finally:
            stranger.membership.stop()
    everybody = {"agent", *(node.name for node in cluster.nodes)}
    assert set(cluster.agent.statuses()) == everybody
    assert "gossip of another cluster refused" in first.notices.events()


def test_invalid_key_file(tmp_path: Path) -> None:
    """With an invalid key file, `rykte serve` ends and reports the line and the fix."""
    path = tmp_path / "keys"
    path.write_text(f"{OLD.text()}\n\n{NEW.text()[:10]}\n")
    node = LoopbackNode.make(1, tmp_path, host=fresh_host())
    node.key_file = path
    write_layout(node.layout, {})
    node.start()
    assert node.process is not None
    try:
        status = node.process.wait(timeout=TIMEOUT_S)
    finally:
        node.stop()
        print(told := node.log.read_text())  # shows how far a node came that did not end
    assert status != 0
    assert f"--key-file '{path}', line 3: " in told
    assert "rykte keygen" in told
    assert NEW.text()[:10] not in told
