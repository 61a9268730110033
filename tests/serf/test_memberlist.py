"""Our engine and a Go program with current memberlist form one cluster. The program forwards Serf's messages without
decoding them.

The Go node announces Serf's protocol versions. The last test shows what happens without them.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import pytest

from gossip.membership import MemberState
from gossip.wire.keyring import ClusterKey, Keyring
from gossip.wire.messages import SerfMessage, SerfState, UserEvent
from gossip.wire.serf import decode_serf, encode_serf, encode_tags
from lab.loopback.engines import fresh_host, wait
from tests.contracts.membership import states
from tests.gossip.wire.encryption import KEYS
from tests.serf.memberlist_node import MemberlistNode
from tests.serf.serf_cluster import RykteNode

#: The Lamport times of the Go node at the start. Our nodes have to continue from there.
STATE = SerfState(ltime=700, status_ltimes={"go": 600}, event_ltime=800, query_ltime=900)


@dataclass(frozen=True)
class Variant:
    """The settings of the Go node and ours. The Go node compresses all messages on streams (memberlist's default)."""

    id: str
    protocol: int = 2
    key: ClusterKey | None = None


VARIANTS = (
    Variant("plain"),
    Variant("lowest-protocol", protocol=1),  # not encrypted: its first encryption is not supported
    Variant("sealed", key=KEYS[0]),
    Variant("highest-protocol", protocol=5),
)


class Cluster:
    """The Go node and two of our nodes that join it."""

    def __init__(self, variant: Variant) -> None:
        self.variant = variant
        self.go = self.another("go")
        self.ours = [self.node(f"rykte{number}") for number in (1, 2)]
        self._started: list[RykteNode] = []

    def another(self, name: str, **changes: object) -> MemberlistNode:
        """Return another Go node for this cluster, not started."""
        settings = {"protocol": self.variant.protocol, "key": self.variant.key} | changes
        meta = encode_tags({"node": name})
        return MemberlistNode(name, fresh_host(), meta=meta, state=encode_serf(STATE), **settings)  # type: ignore[arg-type]

    def node(self, name: str) -> RykteNode:
        """Return one of our nodes, not started."""
        keyring = Keyring([self.variant.key]) if self.variant.key else None
        return RykteNode(name, keyring)

    def start(self, node: RykteNode) -> None:
        """Start a node, which stops with the cluster."""
        node.membership.start(node.recorder)
        self._started.append(node)

    def form(self) -> None:
        self.go.start()
        for node in self.ours:
            self.start(node)
            assert node.membership.join([self.go.address]) == 1
        wait(lambda: self.go.members() == {"go", "rykte1", "rykte2"})
        wait(lambda: all({node.name, *node.recorder.members} == self.go.members() for node in self.ours))

    def assert_untroubled(self) -> None:
        """Check that neither the Go node nor ours have refused a message, and that no member has failed."""
        assert [each for member in (self.go, *self.ours) for each in member.refusals()] == []

    def stop(self) -> None:
        for node in self._started:
            node.membership.stop()
        self.go.__exit__()


@pytest.fixture(params=VARIANTS, ids=lambda variant: variant.id)
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """The cluster in each variant."""
    yield from formed(request.param)


@pytest.fixture
def plain_cluster() -> Iterator[Cluster]:
    """The cluster with default settings."""
    yield from formed(VARIANTS[0])


def formed(variant: Variant) -> Iterator[Cluster]:
    cluster = Cluster(variant)
    try:
        cluster.form()
        yield cluster
    finally:
        cluster.stop()


def serf_messages(node: MemberlistNode, event: str) -> list[SerfMessage]:
    """Return the decoded messages that the Go node got from our nodes."""
    return [decode_serf(payload) for payload in node.payloads(event)]


def event_of(topic: str, payload: bytes, ltime: int = STATE.event_ltime) -> bytes:
    return encode_serf(UserEvent(ltime, topic, payload))


def everybody(condition: Callable[[RykteNode], bool], nodes: list[RykteNode]) -> None:
    wait(lambda: all(condition(node) for node in nodes))


def test_meta_both_ways(cluster: Cluster):
    """Our nodes see the Go node's `meta` as tags, and the Go node sees our tags as `meta`. Changes arrive too."""
    first = cluster.ours[0]
    assert cluster.go.reports("join", "rykte1")[0]["payload"] == encode_tags({"node": "rykte1", "zone": "a"})
    assert dict(first.recorder.members["go"].tags) == {"node": "go"}
    first.membership.set_tags({"zone": "b"})
    wait(lambda: [each["payload"] for each in cluster.go.reports("update", "rykte1")] == [encode_tags({"zone": "b"})])
    assert "error" not in cluster.go.do("meta", payload=encode_tags({"role": "new"}))
    everybody(lambda node: dict(node.recorder.members["go"].tags) == {"role": "new"}, cluster.ours)
    cluster.assert_untroubled()


def test_state_exchange(cluster: Cluster):
    """Each join exchanges Serf's state. The Go node gets ours, and our Lamport clocks continue from its times."""
    told = serf_messages(cluster.go, "state")
    exchanged = [state for state in told if isinstance(state, SerfState)]
    assert len(exchanged) == len(told) >= 2
    assert {name for state in exchanged for name in state.status_ltimes} >= {"rykte1", "rykte2"}
    cluster.ours[0].membership.broadcast("delta", b"after")
    wait(lambda: any(isinstance(each, UserEvent) for each in serf_messages(cluster.go, "message")))
    (event,) = {each for each in serf_messages(cluster.go, "message") if isinstance(each, UserEvent)}
    assert (event.name, event.payload) == ("delta", b"after")
    assert event.ltime >= STATE.event_ltime
    cluster.assert_untroubled()


def test_user_messages(cluster: Cluster):
    """Our nodes get each broadcast of the Go node once. A small event that it sends to one node reaches both."""
    first, second = cluster.ours
    large = b"two" * 2500
    cluster.go.do("broadcast", payload=event_of("gossiped", b"one"))
    for number, (topic, payload) in enumerate((("large", large), ("small", b"three")), 1):
        done = cluster.go.do("send", first.name, event_of(topic, payload, STATE.event_ltime + number))
        assert "error" not in done
    wait(lambda: len(first.recorder.payloads) >= 3 and len(second.recorder.payloads) >= 2)
    gossiped, small = ("gossiped", b"one"), ("small", b"three")
    assert sorted(first.recorder.payloads) == sorted([gossiped, small, ("large", large)])
    assert sorted(second.recorder.payloads) == sorted([gossiped, small])


def test_leaves(cluster: Cluster):
    """If one of our nodes or the Go node leaves, the other members report that it left, not that it failed."""
    leaver, other = cluster.ours
    assert leaver.membership.leave(5.0)
    leaver.membership.stop()
    wait(lambda: len(cluster.go.reports("gone", leaver.name)) == 1)
    assert "error" not in cluster.go.do("leave")
    wait(lambda: other.state_of("go") is MemberState.LEFT)
    assert other.state_of(leaver.name) is MemberState.LEFT
    assert other.recorder.count("failed", "go") == other.recorder.count("failed", leaver.name) == 0
    assert "as failed, suspect timeout reached" not in cluster.go.log()


def test_crash_and_restart(plain_cluster: Cluster):
    """If the Go node is killed, our nodes report it as failed. It can return with the same name."""
    crashed, other = plain_cluster.ours
    crashed.membership.stop()
    plain_cluster.go.kill()
    wait(lambda: other.state_of("go") is MemberState.FAILED)
    plain_cluster.go.start()
    wait(lambda: other.state_of("go") is MemberState.ALIVE)
    wait(lambda: plain_cluster.go.members() == {"go", other.name})


@pytest.mark.parametrize(
    "change",
    [{"key": KEYS[2]}, {"key": None}, {"serf": 0}],
    ids=["other-key", "no-key", "no-serf"],
)
def test_nodes_without_the_key_are_ignored(change: dict[str, object]):
    """A Go node with another key, or without Serf's protocol versions, can't become a member."""
    cluster = Cluster(Variant("sealed", key=KEYS[1]))
    with cluster.another("stranger", **change) as stranger:
        try:
            cluster.form()
            first = cluster.ours[0]
            assert not stranger.join(first.host)
            assert first.membership.join([stranger.address]) == 0
            assert stranger.members() == {"stranger"}
            assert cluster.go.members() == {"go", "rykte1", "rykte2"}
            assert all("stranger" not in states(node.membership) for node in cluster.ours)
        finally:
            cluster.stop()
