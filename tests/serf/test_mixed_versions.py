"""All implementations of the gossip work in one encrypted cluster. `serf_cluster.py` explains the terms.

The members are Debian's old Serf agent (`debian`), the current agent (`current`), a Go program that uses only
memberlist (`go`), and two of our nodes.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from gossip.membership import MemberState
from gossip.wire.messages import SerfState
from gossip.wire.serf import encode_serf, encode_tags
from lab.loopback.engines import PORT, fresh_host
from lab.loopback.serf_agent import SerfAgent
from lab.programs import program
from lab.waiting import strict_wait_until
from tests.gossip.wire.encryption import KEYS
from tests.serf.memberlist_node import MemberlistNode
from tests.serf.serf_cluster import (
    GOSSIP_TIMEOUT_S,
    RykteNode,
    send_event,
    wait_at_each,
    wait_for_a_calm_minute,
    wait_for_gossip,
    wait_until_nodes_see,
)

KEY = KEYS[0]
DEBIAN_SERF = "/usr/bin/serf"
ALL_MEMBERS = {"debian", "current", "go", "rykte1", "rykte2"}


@dataclass
class MixedCluster:
    debian: SerfAgent
    current: SerfAgent
    go: MemberlistNode
    nodes: list[RykteNode]

    @property
    def agents(self) -> tuple[SerfAgent, SerfAgent]:
        return self.debian, self.current

    def form(self) -> None:
        """Let each member join one of another kind, and wait until all know each other."""
        first, second = self.nodes
        first.start()
        second.start()

        assert first.membership.join([self.debian.address]) == 1
        self.current.ask("join", f"{first.host}:{PORT}")
        assert self.go.join(self.current.host)
        assert second.membership.join([self.go.address]) == 1

        all_alive = dict.fromkeys(ALL_MEMBERS, "alive")
        wait_for_gossip("the agents' members", lambda: [agent.statuses() for agent in self.agents], [all_alive] * 2)
        wait_at_each(self.nodes, "the known members", RykteNode.known_names, ALL_MEMBERS)
        wait_for_gossip("the Go node's members", self.go.members, ALL_MEMBERS)

    def let_go_node_leave(self) -> None:
        assert "error" not in self.go.send_command("leave")

        # The Go node does not announce its leave in Serf's way. So the agents see it as failed, until a push/pull with
        # one of our nodes says that it has left.
        strict_wait_until(
            "both agents see the Go node as failed or left",
            lambda: {agent.statuses()["go"] for agent in self.agents},
            satisfies=lambda statuses: statuses <= {"failed", "left"},
            timeout_s=GOSSIP_TIMEOUT_S,
        )
        wait_until_nodes_see(self.nodes, "go", MemberState.LEFT)


@pytest.fixture
def cluster() -> Iterator[MixedCluster]:
    """The cluster, after all members know each other."""
    go_meta = encode_tags({"node": "go"})
    go_state = encode_serf(SerfState(ltime=1, status_ltimes={"go": 1}))
    nodes = [RykteNode("rykte1", key=KEY), RykteNode("rykte2", key=KEY)]
    with (
        SerfAgent("debian", fresh_host(), PORT, key=KEY.text(), program=DEBIAN_SERF) as debian,
        SerfAgent("current", fresh_host(), PORT, key=KEY.text(), program=str(program("serf"))) as current,
        MemberlistNode("go", fresh_host(), key=KEY, meta=go_meta, state=go_state) as go,
    ):
        cluster = MixedCluster(debian, current, go, nodes)
        try:
            cluster.form()
            yield cluster
        finally:
            for node in nodes:
                node.stop()


def test_an_idle_cluster_has_no_suspicion_and_no_warning_for_a_minute(cluster: MixedCluster) -> None:
    wait_for_a_calm_minute(
        [*cluster.agents, cluster.go, *cluster.nodes],
        are_healthy=lambda: cluster.go.is_healthy() and all(node.is_healthy() for node in cluster.nodes),
    )


def test_events_of_each_agent_and_of_a_node_reach_all_others(cluster: MixedCluster) -> None:
    cluster.let_go_node_leave()  # it does not take part in Serf's own protocol
    sender, receiver = cluster.nodes

    send_event(cluster.debian, "news", "of debian")
    send_event(cluster.current, "news", "of current")
    sender.membership.broadcast("news", b"of ours")

    all_payloads = {"of debian", "of current", "of ours"}
    wait_for_gossip(
        "the events at both agents",
        lambda: [set(agent.payloads("news").splitlines()) for agent in cluster.agents],
        [all_payloads, all_payloads],
    )
    # A node does not receive its own event.
    wait_for_gossip(
        "the number of events at each node",
        lambda: {node.name: len(node.recorder.payloads) for node in cluster.nodes},
        {sender.name: 2, receiver.name: 3},
    )
    assert {payload.decode() for _, payload in receiver.recorder.payloads} == all_payloads
