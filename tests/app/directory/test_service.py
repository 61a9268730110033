"""Tests for `DirectoryService`, which tells a running node what content the other nodes have.

A node *announces* a *key* for each of its blobs and tags, which adds the key to its Bloom filter. A new key travels in
a gossip broadcast, a *delta*. A new node requests all filters from one peer, and is then *synchronised*. Later, the
nodes regularly *compare* their copies of the filters, to repair what the gossip has lost.

These tests run whole services in real time. The gossip is fake and delivers at once, and a request is a direct call
instead of HTTP. The fixture `cluster` is empty at first, and `holder` adds a node that has announced `KEY`.
"""

import random
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace

import gevent
import pytest
from gevent.event import Event
from structlog.testing import capture_logs

from app.directory import DirectoryError
from app.directory.announcer import MAX_BORROWED_TOKENS, MAX_BURST_DELTAS
from app.directory.antientropy import COMPARE, FILTERS, encode_compare, encode_wanted
from app.directory.bloom import HASHES, MAX_KEYS, MIN_LOG2
from app.directory.service import DirectoryService
from app.directory.versions import TOPIC
from app.oci.key import Digest, parse_image_name
from app.peers.errors import PeerError
from app.telemetry.metrics import Metrics
from gossip.membership import Member, MemberState
from lab.fakes.membership import FakeCluster, FakeMembership
from lab.waiting import strict_wait_until, strict_wait_until_equal

KEY = 0x0123456789ABCDEF
#: The gossip tags of a node that runs a mirror: the version of the protocol, and the port.
MIRROR_TAGS = {"v": "1", "http": "5000"}
EMPTY_COMPARISON = encode_compare({}, sender=bytes(8))


class Node:
    """A member of the fake gossip, with its service."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.name = name
        self.membership: FakeMembership = cluster.gossip.node(name, MIRROR_TAGS)
        self.metrics = Metrics()
        self.service = DirectoryService(self.membership, peers=cluster, metrics=self.metrics, rng=random.Random(name))

    def is_synchronised(self) -> bool:
        protocol = self.service._protocol
        return protocol is not None and protocol.schedule.is_synchronised

    def candidate_names(self) -> list[str]:
        """Return the nodes that this one would ask for `KEY`."""
        return sorted(member.name for member in self.service.candidates(KEY))

    def read_metric(self, name: str, **labels: str) -> float | None:
        return self.metrics.registry.get_sample_value(name, labels)

    def wait_for_candidates(self, *names: str) -> None:
        strict_wait_until_equal(f"the candidates for the key on {self.name}", self.candidate_names, list(names))


class Cluster:
    """The nodes, and the network for their requests."""

    def __init__(self) -> None:
        self.gossip = FakeCluster()
        self.nodes: dict[str, Node] = {}
        self.refusing_nodes: set[str] = set()
        self.garbles_responses = False
        #: While this is not set, all requests wait.
        self.delivers_requests = Event()
        self.delivers_requests.set()

    def create_node(self, name: str) -> Node:
        self.nodes[name] = Node(self, name)
        return self.nodes[name]

    def start_node(self, node: Node) -> None:
        node.membership.start(node.service)
        node.service.start()
        node.membership.join([other.membership.address for other in self.nodes.values() if other is not node])

    def add_node(self, name: str) -> Node:
        node = self.create_node(name)
        self.start_node(node)
        return node

    def wait_until_all_are_synchronised(self) -> None:
        strict_wait_until_equal(
            "the nodes that are synchronised",
            lambda: {name for name, node in self.nodes.items() if node.is_synchronised()},
            set(self.nodes),
        )

    def post(self, member: Member, path: str, body: bytes, _max_bytes: int, **_limits: float) -> bytes:
        """Stand in for the HTTP client of all nodes, and hand the request to the service of `member`."""
        gevent.sleep(0)  # like real I/O, this lets other greenlets run
        self.delivers_requests.wait()
        if member.name in self.refusing_nodes:
            raise PeerError("refused", member.name, "does not listen")
        if self.garbles_responses:
            return b"nonsense"
        kind = path.rpartition("/")[2]
        return self.nodes[member.name].service.answer(kind, body)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    for node in cluster.nodes.values():
        node.service.stop()


@pytest.fixture
def holder(cluster: Cluster) -> Node:
    """The cluster's first node, which has announced `KEY`."""
    node = cluster.add_node("holder")
    node.service.announce(KEY)
    return node


# -- a new node --
# A node waits for the filters before it reports that it is ready. `wait_synchronised` returns True when that wait is
# over, which is also the case after two failed requests, since all peers may have only just started.


def test_a_new_node_gets_the_existing_keys(cluster: Cluster, holder: Node) -> None:
    joiner = cluster.add_node("joiner")

    strict_wait_until("the new node is synchronised", joiner.is_synchronised)

    assert joiner.candidate_names() == ["holder"]
    status = joiner.service.filter_status(holder.membership.local())
    assert status is not None
    assert status.keys == 1


def test_a_node_among_mirrors_of_another_protocol_knows_that_and_waits_for_no_filter(cluster: Cluster) -> None:
    node = cluster.add_node("new")
    old = Member("old", "10.9.9.9", 7946, MemberState.ALIVE, {**MIRROR_TAGS, "v": "0"})

    node.service.joined(old)

    assert node.service.has_other_protocol
    assert node.service.wait_synchronised(0.0)

    node.service.left(replace(old, state=MemberState.LEFT))

    assert not node.service.has_other_protocol


def test_a_service_learns_of_members_that_joined_before_its_start(cluster: Cluster, holder: Node) -> None:
    late = cluster.create_node("late")
    late.membership.start(late.service)
    late.membership.join([holder.membership.address])
    assert late.candidate_names() == []
    assert late.service.filter_status(holder.membership.local()) is None

    late.service.start()

    late.wait_for_candidates("holder")


def test_a_peer_whose_port_is_not_open_yet_is_asked_again(cluster: Cluster, holder: Node) -> None:
    cluster.refusing_nodes.add(holder.name)
    joiner = cluster.add_node("joiner")
    strict_wait_until(
        "a failed request is counted", lambda: joiner.read_metric("rykte_directory_syncs_total", result="failed")
    )
    assert not joiner.is_synchronised()

    cluster.refusing_nodes.clear()

    joiner.wait_for_candidates("holder")
    assert joiner.read_metric("rykte_directory_syncs_total", result="repaired")


def test_a_new_node_can_wait_for_the_filters(cluster: Cluster, holder: Node) -> None:
    cluster.delivers_requests.clear()
    joiner = cluster.add_node("joiner")
    assert not joiner.service.wait_synchronised(timeout_s=0.0)

    cluster.delivers_requests.set()

    assert joiner.service.wait_synchronised(timeout_s=30.0)
    assert joiner.candidate_names() == [holder.name]


def test_a_node_without_peers_does_not_wait_for_filters(cluster: Cluster) -> None:
    assert cluster.add_node("alone").service.wait_synchronised(timeout_s=0.0)


def test_the_wait_for_filters_ends_if_the_requests_fail(cluster: Cluster, holder: Node) -> None:
    cluster.refusing_nodes.add(holder.name)

    joiner = cluster.add_node("joiner")

    assert joiner.service.wait_synchronised(timeout_s=30.0)
    assert not joiner.is_synchronised()


@pytest.mark.usefixtures("holder")
def test_the_wait_for_filters_ends_after_invalid_responses(cluster: Cluster) -> None:
    cluster.garbles_responses = True

    joiner = cluster.add_node("joiner")

    assert joiner.service.wait_synchronised(timeout_s=5.0)
    assert not joiner.is_synchronised()


# -- broadcasts --


def test_a_new_key_reaches_all_nodes_in_one_broadcast(cluster: Cluster) -> None:
    a, b, c = (cluster.add_node(name) for name in "abc")
    cluster.wait_until_all_are_synchronised()

    b.service.announce(KEY)

    a.wait_for_candidates("b")
    c.wait_for_candidates("b")
    assert b.read_metric("rykte_directory_deltas_total", direction="sent") == 1
    assert a.read_metric("rykte_directory_deltas_total", direction="received") == 1
    strict_wait_until_equal("the number of filters on a", lambda: a.read_metric("rykte_directory_filters"), 2)


def test_a_new_key_wakes_the_background_task(cluster: Cluster) -> None:
    """The task sends the broadcasts. If it slept on, the key would wait for its next timer."""
    node = cluster.add_node("a")
    cluster.add_node("b")
    cluster.wait_until_all_are_synchronised()
    wake_requested = node.service._task._wake_requested
    strict_wait_until_equal("whether an earlier wake-up is pending", wake_requested.is_set, False)

    node.service.announce(KEY)

    assert wake_requested.is_set()


def test_an_invalid_broadcast_is_counted_only_under_the_directorys_topic(cluster: Cluster) -> None:
    receiver = cluster.add_node("receiver")
    sender = cluster.add_node("sender")

    sender.membership.broadcast("deploy", b"v2")  # another program's broadcast
    sender.membership.broadcast(TOPIC, b"\x02 the next version")

    assert receiver.read_metric("rykte_directory_deltas_total", direction="refused") == 1


def test_a_key_whose_broadcast_was_lost_arrives_by_a_comparison(cluster: Cluster) -> None:
    receiver = cluster.add_node("receiver")
    sender = cluster.add_node("sender")
    cluster.wait_until_all_are_synchronised()
    sender.service.membership = cluster.gossip.node("nowhere")  # its broadcasts reach nobody
    sender.service.announce(KEY)

    receiver.membership.lose()  # the gossip reports that it has lost broadcasts

    receiver.wait_for_candidates("sender")


# -- lookups --


@pytest.fixture(params=["from the whole filter", "from a delta"])
def seeker(cluster: Cluster, request: pytest.FixtureRequest) -> Node:
    """A second node, which has learned that `holder` has `KEY`. List it before `holder` in a test's parameters."""
    if request.param == "from the whole filter":
        request.getfixturevalue("holder")  # announces the key while it has no peer, and so sends no delta
    node = cluster.add_node("seeker")
    holder: Node = request.getfixturevalue("holder")
    node.wait_for_candidates(holder.name)
    return node


def test_a_suspected_member_stays_a_candidate_until_leaving(seeker: Node, holder: Node) -> None:
    """The gossip suspects a member that has missed a probe, which may well be alive."""
    seeker.membership.suspect(holder.name)
    assert [member.state for member in seeker.service.candidates(KEY)] == [MemberState.SUSPECT]

    holder.service.stop()
    holder.membership.leave(1.0)
    assert seeker.candidate_names() == []


def test_a_failed_member_is_no_candidate(seeker: Node, holder: Node) -> None:
    holder.membership.stop()

    assert seeker.candidate_names() == []


def test_the_metrics_show_the_fill_ratio_and_age_of_the_filters(seeker: Node) -> None:
    share_of_one_key = HASHES / 2**MIN_LOG2

    assert seeker.read_metric("rykte_directory_filter_fill_ratio", of="max") == pytest.approx(share_of_one_key, rel=0.1)
    assert seeker.read_metric("rykte_directory_filter_age_seconds", of="mean") is not None


@pytest.mark.parametrize(("key_count", "showing"), [(100, {"holder": False}), (2 * MAX_KEYS, {})])
def test_an_overfull_filter_shows_no_digest(cluster: Cluster, holder: Node, key_count: int, showing: dict) -> None:
    """Its node may have a new image for the tag, although its filter matches the old digest too."""
    tag = parse_image_name("reg.test/app:main")
    digest = Digest.of(b"manifest")
    rng = random.Random(0)
    for key in tag.fingerprint_with(digest), *(rng.getrandbits(64) for _ in range(key_count)):
        holder.service.announce(key)

    seeker = cluster.add_node("seeker")
    cluster.wait_until_all_are_synchronised()

    assert seeker.service.has_candidate(tag.fingerprint_with(digest))
    assert seeker.service.peers_showing(tag, digest) == showing


def test_other_broadcasts_may_overdraw_the_budget_of_the_deltas_up_to_a_limit(seeker: Node, holder: Node) -> None:
    received = []
    seeker.service.broadcast_received.connect(lambda *broadcast: received.append(broadcast))

    sent_count = sum(holder.service.try_broadcast("other", b"news") for _ in range(3 * MAX_BURST_DELTAS))

    assert MAX_BURST_DELTAS < sent_count <= MAX_BURST_DELTAS + MAX_BORROWED_TOKENS
    strict_wait_until_equal("the received broadcasts", lambda: received, [("other", b"news")] * sent_count)


def test_a_404_has_no_immediate_effect(seeker: Node, holder: Node) -> None:
    """Only the peer's next filter shows whether the blob was deleted, or the match was a false positive."""
    (candidate,) = seeker.service.candidates(KEY)

    seeker.service.record_miss(candidate, KEY)

    status = seeker.service.filter_status(holder.membership.local())
    assert status is not None
    assert status.misses == {}
    assert [member.name for member in seeker.service.sample(KEY, maximum=24)] == ["holder"]


def test_a_zone_learned_after_the_start_makes_near_candidates_preferred(cluster: Cluster) -> None:
    seeker, far, near = (cluster.add_node(name) for name in ("seeker", "far", "near"))
    far.service.announce(KEY)
    near.service.announce(KEY)
    seeker.wait_for_candidates("far", "near")

    seeker.membership.set_tags({**MIRROR_TAGS, "zone": "here"})
    near.membership.set_tags({**MIRROR_TAGS, "zone": "here"})

    for _ in range(20):  # the sample is random
        assert [member.name for member in seeker.service.sample(KEY, maximum=1)] == ["near"]


# -- requests --


def test_both_kinds_of_requests_are_answered(cluster: Cluster) -> None:
    service = cluster.add_node("a").service
    format_version = b"\x01"
    not_equal = b"\x00"

    assert service.answer(COMPARE, EMPTY_COMPARISON).startswith(format_version + not_equal)
    assert service.answer(FILTERS, encode_wanted({}, everything=True)).startswith(format_version)


def test_invalid_requests_are_refused(cluster: Cluster) -> None:
    service = cluster.add_node("a").service

    with pytest.raises(DirectoryError, match="compare, filters"):
        service.answer("everything", b"")
    with pytest.raises(DirectoryError):
        service.answer(COMPARE, b"nonsense")


def test_a_request_before_the_start_is_refused(cluster: Cluster) -> None:
    """The peer then tries again, whereas an empty response would look as if there were no filters."""
    with pytest.raises(DirectoryError, match="not started"):
        cluster.create_node("a").service.answer(COMPARE, EMPTY_COMPARISON)


def test_a_request_that_hits_a_bug_is_logged_and_repeated(cluster: Cluster, holder: Node) -> None:
    bugs = [ZeroDivisionError("bug")]

    def post_with_one_bug(member: Member, path: str, body: bytes, max_bytes: int, **_limits: float) -> bytes:
        if bugs:
            raise bugs.pop()
        return cluster.post(member, path, body, max_bytes)

    joiner = cluster.create_node("joiner")
    joiner.service.peers = SimpleNamespace(post=post_with_one_bug)

    with capture_logs() as logs:
        cluster.start_node(joiner)
        joiner.wait_for_candidates(holder.name)

    assert [line["event"] for line in logs if line["log_level"] == "error"] == ["directory request failed"]


@pytest.mark.usefixtures("holder")
def test_stop_ends_a_hanging_request(cluster: Cluster) -> None:
    requested_paths = []

    def post_and_hang(_member: Member, path: str, _body: bytes, _max_bytes: int, **_limits: float) -> bytes:
        requested_paths.append(path)
        Event().wait()
        return b""

    joiner = cluster.create_node("joiner")
    joiner.service.peers = SimpleNamespace(post=post_and_hang)
    cluster.start_node(joiner)
    strict_wait_until("the new node sends a request", lambda: requested_paths)

    joiner.service.stop()
    joiner.service.stop()  # a second call does no harm

    assert len(joiner.service._requests) == 0


# -- the gossip's events, which the service logs and counts even before its start --

MEMBER = Member("node-1-abc123", "fd00::1", 7946, MemberState.ALIVE, {"node": "node-1", "http": "5000"})


@pytest.fixture
def unstarted(cluster: Cluster) -> Node:
    return cluster.create_node("a")


def _record_gone_members(node: Node) -> list[Member]:
    """Return a list that gets each member which the service reports as gone, so that others can forget it."""
    gone_members: list[Member] = []
    node.service.member_gone.connect(gone_members.append)
    return gone_members


@pytest.mark.parametrize(("event", "expected_gone"), [("joined", []), ("left", [MEMBER]), ("failed", [MEMBER])])
def test_a_change_of_the_membership_is_logged_and_counted(
    unstarted: Node, event: str, expected_gone: list[Member]
) -> None:
    gone_members = _record_gone_members(unstarted)
    handle_event = getattr(unstarted.service, event)

    with capture_logs() as logs:
        handle_event(MEMBER)

    assert logs == [
        {
            "event": f"member {event}",
            "log_level": "info",
            "node": "node-1",
            "member": "node-1-abc123",
            "address": "[fd00::1]:7946",
        }
    ]
    assert unstarted.read_metric("rykte_gossip_events_total", event=event) == 1
    assert gone_members == expected_gone


def test_above_200_nodes_a_change_of_the_membership_is_only_a_debug_line(unstarted: Node) -> None:
    """A rolling update would otherwise write millions of lines in the cluster."""
    # Pretend that the node has 200 peers.
    unstarted.service._directory.present = {str(number).encode(): None for number in range(200)}

    with capture_logs() as logs:
        unstarted.service.joined(MEMBER)

    assert [line["log_level"] for line in logs] == ["debug"]


def test_an_update_reports_a_member_as_gone_only_if_its_mirror_has_stopped(unstarted: Node) -> None:
    """A separate process may gossip for the mirror. The member then stays when the mirror stops, without its port."""
    gone_members = _record_gone_members(unstarted)
    without_mirror = Member("agent", "fd00::1", 7946, MemberState.ALIVE, {"bye": "1"})

    with capture_logs() as logs:
        unstarted.service.updated(MEMBER)
        unstarted.service.updated(without_mirror)

    assert [line["log_level"] for line in logs] == ["debug", "debug"]
    assert unstarted.read_metric("rykte_gossip_events_total", event="joined") == 0
    assert gone_members == [without_mirror]


def test_only_lost_broadcasts_are_logged(unstarted: Node) -> None:
    with capture_logs() as logs:
        unstarted.service.received(TOPIC, b"payload")
        unstarted.service.lost()

    assert [line["log_level"] for line in logs] == ["warning"]
