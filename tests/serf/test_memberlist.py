"""Our nodes form a cluster with the *Go node*, a program that uses HashiCorp's current memberlist without Serf.

memberlist carries three kinds of bytes for the layer above it, without decoding them: a member's *meta*, which holds
Serf's tags; the *state* that two members exchange when one joins; and *user messages*, which hold Serf's events. So
these tests encode and decode for the Go node, and see exactly what our nodes send. `serf_cluster.py` has further terms.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import pytest

from gossip.membership import MemberState
from gossip.wire.keyring import ClusterKey
from gossip.wire.messages import SerfState, UserEvent
from gossip.wire.serf import decode_serf, encode_serf, encode_tags
from lab.loopback.engines import fresh_host
from lab.waiting import strict_wait_until
from tests.contracts.membership import states
from tests.gossip.wire.encryption import KEYS
from tests.serf.memberlist_node import MemberlistNode
from tests.serf.serf_cluster import (
    GOSSIP_TIMEOUT_S,
    RykteNode,
    assert_no_serious_complaints,
    wait_at_each,
    wait_for_gossip,
    wait_until_nodes_see,
)

ALL_MEMBERS = {"go", "rykte1", "rykte2"}
#: Serf orders its messages by counters, the *Lamport times*. Our nodes have to continue from these of the Go node.
GO_STATE = SerfState(ltime=700, status_ltimes={"go": 600}, event_ltime=800, query_ltime=900)


@dataclass(frozen=True)
class GoSettings:
    """The settings of a Go node. It also compresses all messages on streams, which is memberlist's default."""

    protocol: int = 2
    serf_protocol: int = 5
    key: ClusterKey | None = None


def make_go_node(name: str, settings: GoSettings) -> MemberlistNode:
    return MemberlistNode(
        name,
        fresh_host(),
        meta=encode_tags({"node": name}),
        state=encode_serf(GO_STATE),
        key=settings.key,
        protocol=settings.protocol,
        serf_protocol=settings.serf_protocol,
    )


@dataclass
class GoCluster:
    go: MemberlistNode
    nodes: list[RykteNode]


@contextmanager
def running_go_cluster(settings: GoSettings) -> Iterator[GoCluster]:
    """Yield the Go node and two of our nodes with its key, after they have joined it and all know each other."""
    nodes = [RykteNode("rykte1", key=settings.key), RykteNode("rykte2", key=settings.key)]
    with make_go_node("go", settings) as go:
        try:
            for node in nodes:
                node.start()
                assert node.membership.join([go.address]) == 1
            wait_for_gossip("the Go node's members", go.members, ALL_MEMBERS)
            wait_at_each(nodes, "the known members", RykteNode.known_names, ALL_MEMBERS)
            yield GoCluster(go, nodes)
        finally:
            for node in nodes:
                node.stop()


@pytest.fixture(
    params=[
        pytest.param(GoSettings(), id="plain"),
        pytest.param(GoSettings(key=KEYS[0]), id="encrypted"),
        # Version 1 has an older kind of encryption, which our nodes don't support.
        pytest.param(GoSettings(protocol=1), id="lowest-protocol"),
        pytest.param(GoSettings(protocol=5), id="highest-protocol"),
    ]
)
def cluster(request: pytest.FixtureRequest) -> Iterator[GoCluster]:
    with running_go_cluster(request.param) as cluster:
        yield cluster


def events_received_by(go: MemberlistNode) -> set[UserEvent]:
    messages = [decode_serf(payload) for payload in go.payloads("message")]
    return {message for message in messages if isinstance(message, UserEvent)}


def encode_event(topic: str, payload: bytes, *, number: int) -> bytes:
    """Encode the Go node's event with this number, counted from 0."""
    return encode_serf(UserEvent(GO_STATE.event_ltime + number, topic, payload))


def test_our_tags_are_the_go_nodes_meta_and_changes_arrive_both_ways(cluster: GoCluster) -> None:
    go = cluster.go
    first = cluster.nodes[0]
    assert go.payloads("join", about="rykte1")[0] == encode_tags({"node": "rykte1", "zone": "a"})
    assert first.tags_of("go") == {"node": "go"}

    first.membership.set_tags({"zone": "b"})
    wait_for_gossip(
        "the new meta of rykte1", lambda: go.payloads("update", about="rykte1"), [encode_tags({"zone": "b"})]
    )

    assert "error" not in go.send_command("meta", payload=encode_tags({"role": "new"}))
    wait_at_each(cluster.nodes, "the Go node's tags", lambda node: node.tags_of("go"), {"role": "new"})

    assert_no_serious_complaints([go, *cluster.nodes])


def test_each_node_sends_its_serf_state_when_it_joins(cluster: GoCluster) -> None:
    received_states = [decode_serf(payload) for payload in cluster.go.payloads("state")]

    assert len(received_states) >= len(cluster.nodes)
    named_members: set[str] = set()
    for state in received_states:
        assert isinstance(state, SerfState)
        named_members.update(state.status_ltimes)
    assert named_members >= {"rykte1", "rykte2"}


def test_our_events_continue_from_the_lamport_time_of_the_go_node(cluster: GoCluster) -> None:
    cluster.nodes[0].membership.broadcast("delta", b"after")

    (event,) = strict_wait_until(
        "the Go node has an event", lambda: events_received_by(cluster.go), timeout_s=GOSSIP_TIMEOUT_S
    )
    assert event.name == "delta"
    assert event.payload == b"after"
    assert event.ltime >= GO_STATE.event_ltime
    assert_no_serious_complaints([cluster.go, *cluster.nodes])


def test_each_event_arrives_once_and_is_passed_on_if_it_fits_into_a_packet(cluster: GoCluster) -> None:
    first, second = cluster.nodes
    gossiped = ("gossiped", b"one")
    too_large = ("large", b"two" * 2500)
    small = ("small", b"three")

    cluster.go.send_command("broadcast", payload=encode_event(*gossiped, number=0))
    assert "error" not in cluster.go.send_command("send", to=first.name, payload=encode_event(*too_large, number=1))
    assert "error" not in cluster.go.send_command("send", to=first.name, payload=encode_event(*small, number=2))

    wait_for_gossip(
        "the events at the first node, and those at the second",
        lambda: [sorted(first.recorder.payloads), sorted(second.recorder.payloads)],
        [[gossiped, too_large, small], [gossiped, small]],
    )


def test_a_member_that_leaves_is_not_seen_as_failed(cluster: GoCluster) -> None:
    go = cluster.go
    leaver, other = cluster.nodes

    leaver.leave_and_stop()
    wait_for_gossip("the Go node's reports of the leave", lambda: len(go.reports("gone", about=leaver.name)), 1)
    assert "error" not in go.send_command("leave")
    wait_until_nodes_see([other], "go", MemberState.LEFT)

    assert other.state_of(leaver.name) is MemberState.LEFT
    assert other.recorder.count("failed", "go") == 0
    assert other.recorder.count("failed", leaver.name) == 0
    assert "as failed, suspect timeout reached" not in go.log()


def test_a_killed_go_node_is_failed_until_it_restarts() -> None:
    with running_go_cluster(GoSettings()) as cluster:
        crashed, survivor = cluster.nodes

        crashed.stop()
        cluster.go.kill()
        wait_until_nodes_see([survivor], "go", MemberState.FAILED)

        cluster.go.start()
        wait_until_nodes_see([survivor], "go", MemberState.ALIVE)
        wait_for_gossip("the Go node's members", cluster.go.members, {"go", survivor.name})


ENCRYPTED = GoSettings(key=KEYS[1])


@pytest.mark.parametrize(
    "strangers_settings",
    [
        pytest.param(replace(ENCRYPTED, key=KEYS[2]), id="another key"),
        pytest.param(replace(ENCRYPTED, key=None), id="no key"),
        pytest.param(replace(ENCRYPTED, serf_protocol=0), id="announces no version of Serf"),
    ],
)
def test_a_go_node_that_does_not_fit_can_neither_join_nor_be_joined(strangers_settings: GoSettings) -> None:
    with make_go_node("stranger", strangers_settings) as stranger, running_go_cluster(ENCRYPTED) as cluster:
        member = cluster.nodes[0]

        assert not stranger.join(member.host)
        assert member.membership.join([stranger.address]) == 0

        assert stranger.members() == {"stranger"}
        assert cluster.go.members() == ALL_MEMBERS
        for node in cluster.nodes:
            assert "stranger" not in states(node.membership)
