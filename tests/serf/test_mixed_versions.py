"""All implementations in one encrypted cluster: Debian's agent, the current agent, memberlist, and our engine."""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from gossip.membership import MemberState
from gossip.wire.keyring import Keyring
from gossip.wire.messages import SerfState
from gossip.wire.serf import encode_serf, encode_tags
from lab.loopback.engines import PORT, fresh_host, wait
from lab.loopback.serf_agent import SerfAgent
from lab.programs import program
from tests.gossip.wire.encryption import KEYS
from tests.serf.memberlist_node import MemberlistNode
from tests.serf.serf_cluster import RykteNode, wait_for_a_calm_minute

KEY, NEW = KEYS[:2]
DEBIAN = "/usr/bin/serf"


@dataclass
class Cluster:
    """Two agents, a memberlist node and two of our nodes. Each has joined a node of another kind."""

    debian: SerfAgent
    current: SerfAgent
    go: MemberlistNode
    ours: list[RykteNode]

    @property
    def agents(self) -> tuple[SerfAgent, SerfAgent]:
        return self.debian, self.current

    def form(self) -> None:
        first, second = self.ours
        for node in self.ours:
            node.membership.start(node.recorder)
        assert first.membership.join([self.debian.address]) == 1
        self.current.ask("join", f"{first.host}:{PORT}")
        assert self.go.join(self.current.host)
        assert second.membership.join([self.go.address]) == 1
        names = {"debian", "current", "go", *(node.name for node in self.ours)}
        wait(lambda: all(agent.statuses() == dict.fromkeys(names, "alive") for agent in self.agents))
        wait(lambda: all({node.name, *node.recorder.members} == names for node in self.ours))
        wait(lambda: self.go.members() == names)

    def without_go(self) -> None:
        """Stop the memberlist node, because it does not respond to queries."""
        assert "error" not in self.go.do("leave")
        # The memberlist node left without Serf's leave intent. So the agents see it as failed, until a push/pull with
        # one of our nodes says that it left.
        wait(lambda: all(agent.statuses()["go"] in ("failed", "left") for agent in self.agents))
        wait(lambda: all(node.state_of("go") is MemberState.LEFT for node in self.ours))


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """The cluster, after all members know each other."""
    current = str(program("serf"))
    told = {"meta": encode_tags({"node": "go"}), "state": encode_serf(SerfState(1, {"go": 1}))}
    ours = [RykteNode(f"rykte{number}", Keyring([KEY])) for number in (1, 2)]
    with (
        SerfAgent("debian", fresh_host(), PORT, key=KEY.text(), program=DEBIAN) as debian,
        SerfAgent("current", fresh_host(), PORT, key=KEY.text(), program=current) as agent,
        MemberlistNode("go", fresh_host(), key=KEY, **told) as go,
    ):
        cluster = Cluster(debian, agent, go, ours)
        try:
            cluster.form()
            yield cluster
        finally:
            for node in ours:
                node.membership.stop()


def test_no_suspicions_for_a_minute(cluster: Cluster):
    """For a minute, no member is suspected, no warning is logged, and all health scores are good."""
    members = (*cluster.agents, cluster.go, *cluster.ours)
    wait_for_a_calm_minute(
        lambda: [each for member in members for each in member.complaints()],
        lambda: cluster.go.health() == 0 and all(node.is_healthy() for node in cluster.ours),
    )


def test_events_reach_all(cluster: Cluster):
    """Events from each agent and from our nodes reach all others."""
    cluster.without_go()
    cluster.debian.ask("event", "-coalesce=false", "news", "of debian")
    cluster.current.ask("event", "-coalesce=false", "news", "of current")
    cluster.ours[0].membership.broadcast("news", b"of ours")
    everything = {"of debian", "of current", "of ours"}
    wait(lambda: all(set(agent.payloads("news").splitlines()) == everything for agent in cluster.agents))
    wait(lambda: len(cluster.ours[0].recorder.payloads) == 2 and len(cluster.ours[1].recorder.payloads) == 3)
    assert {payload.decode() for _, payload in cluster.ours[1].recorder.payloads} == everything
