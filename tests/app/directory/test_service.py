"""The directory's service on a fake membership. A request to a node calls its service directly, without HTTP."""

import random
from collections.abc import Callable, Iterator
from types import SimpleNamespace

import gevent
import pytest
from gevent.event import Event
from structlog.testing import capture_logs

from app.directory import DirectoryError
from app.directory.antientropy import COMPARE, encode_compare, encode_wanted
from app.directory.service import DirectoryService
from app.peers.errors import PeerError
from app.telemetry.metrics import Metrics
from gossip.membership import Member, MemberState
from lab.fakes.membership import FakeCluster, FakeMembership

KEY = 0x0123456789ABCDEF
TAGS = {"v": "1", "http": "5000"}


class Node:
    def __init__(self, lab: "Lab", name: str) -> None:
        self.membership: FakeMembership = lab.cluster.node(name, TAGS)
        self.metrics = Metrics()
        self.service = DirectoryService(self.membership, lab, self.metrics, random.Random(name))

    @property
    def synchronised(self) -> bool:
        """Return whether another node has sent its whole directory to this one."""
        return self.service._protocol is not None and self.service._protocol.schedule.is_synchronised

    def start(self) -> None:
        self.membership.start(self.service)
        self.service.start()

    def count(self, sample: str, **labels: str) -> float:
        return self.metrics.registry.get_sample_value(sample, labels) or 0.0


class Lab:
    """Services in one cluster. Nodes in `down` refuse requests. While `answering` is not set, no node responds."""

    def __init__(self) -> None:
        self.cluster = FakeCluster()
        self.nodes: dict[str, Node] = {}
        self.down: set[str] = set()
        self.answers_nonsense = False
        self.answering = Event()
        self.answering.set()

    def node(self, name: str) -> Node:
        node = self.nodes[name] = Node(self, name)
        return node

    def started(self, name: str) -> Node:
        node = self.node(name)
        node.start()
        node.membership.join([other.membership.address for other in self.nodes.values() if other is not node])
        return node

    def post(self, member: Member, path: str, body: bytes, _max_bytes: int) -> bytes:
        return self.fetch(member, path.rpartition("/")[2], body)

    def fetch(self, member: Member, what: str, body: bytes) -> bytes:
        gevent.sleep(0)
        self.answering.wait()
        if member.name in self.down:
            raise PeerError("refused", member.name, "does not listen")
        return b"nonsense" if self.answers_nonsense else self.nodes[member.name].service.answer(what, body)


@pytest.fixture
def lab() -> Iterator[Lab]:
    lab = Lab()
    yield lab
    for node in lab.nodes.values():
        node.service.stop()


def until(condition: Callable[[], object]) -> None:
    """Let other greenlets run until the condition holds."""
    with gevent.Timeout(30):
        while not condition():
            gevent.sleep(0.001)


def names(members: list[Member]) -> list[str]:
    return sorted(member.name for member in members)


def test_a_new_node_gets_the_existing_keys(lab: Lab) -> None:
    """A new node learns all existing keys."""
    seed = lab.started("seed")
    seed.service.announce(KEY)
    joiner = lab.started("joiner")

    until(lambda: joiner.synchronised)

    assert names(joiner.service.candidates(KEY)) == ["seed"]
    assert len(joiner.service.candidates(KEY)) == 1
    row = joiner.service.filter_status(seed.membership.local())
    assert row is not None
    assert row.keys == 1


def test_a_new_key_reaches_all_nodes(lab: Lab) -> None:
    """A new key reaches all nodes by a broadcast, which each side counts."""
    a, b, c = (lab.started(name) for name in "abc")
    until(lambda: all(node.synchronised for node in (a, b, c)))

    b.service.announce(KEY)
    until(lambda: a.service.candidates(KEY) and c.service.candidates(KEY))

    assert b.count("rykte_directory_deltas_total", direction="sent") == 1
    assert a.count("rykte_directory_deltas_total", direction="received") == 1
    until(lambda: a.count("rykte_directory_filters") == 2)


def test_a_new_key_wakes_the_timer(lab: Lab) -> None:
    """A new key is sent within a millisecond, because it wakes the timer."""
    a, b = lab.started("a"), lab.started("b")
    until(lambda: a.synchronised and b.synchronised)
    until(lambda: not a.service._task._wake_requested.is_set())
    a.service.announce(KEY)
    assert a.service._task._wake_requested.is_set()


def test_members_from_before_the_start_are_known(lab: Lab) -> None:
    """After its start, the service also knows the members that joined before."""
    lab.started("seed").service.announce(KEY)
    late = lab.node("late")
    late.membership.start(late.service)
    late.membership.join([lab.nodes["seed"].membership.address])
    assert late.service.candidates(KEY) == []
    assert not late.service.candidates(KEY)
    assert late.service.filter_status(lab.nodes["seed"].membership.local()) is None

    late.service.start()
    until(lambda: names(late.service.candidates(KEY)) == ["seed"])


def test_a_peer_whose_port_is_not_open_yet_is_asked_again(lab: Lab) -> None:
    """If a peer does not respond yet, the request is repeated."""
    lab.started("seed").service.announce(KEY)
    lab.down.add("seed")
    joiner = lab.started("joiner")
    until(lambda: joiner.count("rykte_directory_syncs_total", result="failed"))
    assert not joiner.synchronised

    lab.down.clear()
    until(lambda: names(joiner.service.candidates(KEY)) == ["seed"])
    assert joiner.count("rykte_directory_syncs_total", result="repaired") >= 1


def test_a_new_node_waits_for_the_filters(lab: Lab) -> None:
    """A new node can wait until it has the filters of the others."""
    lab.started("seed").service.announce(KEY)
    lab.answering.clear()
    joiner = lab.started("joiner")
    assert not joiner.service.wait_synchronised(0.0)
    lab.answering.set()
    assert joiner.service.wait_synchronised(30.0)
    assert names(joiner.service.candidates(KEY)) == ["seed"]


def test_the_wait_ends_without_a_response(lab: Lab) -> None:
    """A new node does not wait for filters if it is alone, and stops waiting if its requests for them fail."""
    seed = lab.started("seed")
    assert seed.service.wait_synchronised(0.0)
    lab.down.add("seed")
    joiner = lab.started("joiner")
    assert joiner.service.wait_synchronised(30.0)
    assert not joiner.synchronised


def test_the_wait_ends_after_invalid_responses(lab: Lab) -> None:
    """A new node stops waiting for filters if the responses are invalid."""
    lab.started("seed")
    lab.answers_nonsense = True
    joiner = lab.started("joiner")
    assert joiner.service.wait_synchronised(5.0)
    assert not joiner.synchronised


def test_only_members_that_take_part_are_candidates(lab: Lab) -> None:
    """A suspected member stays a candidate. Members that failed or left are no candidates."""
    a, b = lab.started("a"), lab.started("b")
    b.service.announce(KEY)
    until(lambda: a.service.candidates(KEY))

    a.membership.suspect("b")
    assert [member.state for member in a.service.candidates(KEY)] == [MemberState.SUSPECT]

    b.service.stop()
    b.membership.leave(1.0)
    assert a.service.candidates(KEY) == []
    b.membership.stop()

    c = lab.started("c")
    c.service.announce(KEY)
    until(lambda: a.service.candidates(KEY))
    c.membership.stop()
    assert a.service.candidates(KEY) == []


def test_the_metrics_show_fill_ratio_and_age_of_the_filters(lab: Lab) -> None:
    """The metrics show the fill ratio and age of the filters, and the causes of 404 responses."""
    a, b = lab.started("a"), lab.started("b")
    b.service.announce(KEY)
    until(lambda: a.service.candidates(KEY))
    (holder,) = a.service.candidates(KEY)
    a.service.record_miss(holder, KEY)

    sample = a.metrics.registry.get_sample_value
    fill = sample("rykte_directory_filter_fill_ratio", {"of": "max"})
    assert fill == pytest.approx(11 / (1 << 14), rel=0.1)
    assert sample("rykte_directory_filter_age_seconds", {"of": "mean"}) is not None
    row = a.service.filter_status(b.membership.local())
    assert row is not None
    assert row.misses == {}
    assert names(a.service.sample(KEY, 24)) == ["b"]


def test_a_zone_that_is_set_after_the_start_counts(lab: Lab) -> None:
    """If the node learns its zone after the start, candidates in this zone are preferred from then on."""
    a, b, c = (lab.started(name) for name in "abc")
    for node in (b, c):
        node.service.announce(KEY)
    until(lambda: len(a.service.candidates(KEY)) == 2)
    for node in (a, c):
        node.membership.set_tags({**TAGS, "zone": "here"})
    assert all(names(a.service.sample(KEY, 1)) == ["c"] for _ in range(20))


def test_other_topics_are_ignored(lab: Lab) -> None:
    """Broadcasts with other topics are ignored. Invalid ones with our topic are counted."""
    a, b = lab.started("a"), lab.started("b")
    b.membership.broadcast("deploy", b"v2")
    b.membership.broadcast("rykte", b"\x02 the next version")
    assert a.count("rykte_directory_deltas_total", direction="refused") == 1


def test_lost_broadcasts_are_repaired(lab: Lab) -> None:
    """If the gossip reports lost broadcasts, the next comparison starts at once."""
    a, b = lab.started("a"), lab.started("b")
    until(lambda: a.synchronised and b.synchronised)
    b.service.membership = lab.cluster.node("nowhere")  # its broadcasts reach nobody
    b.service.announce(KEY)

    a.membership.lose()

    until(lambda: a.service.candidates(KEY))


def test_both_kinds_of_requests_are_answered(lab: Lab) -> None:
    """Requests for a comparison and for filters get a response. Others are refused."""
    service = lab.started("a").service
    assert service.answer("compare", encode_compare({}, bytes(8)))[:2] == b"\x01\x00"
    assert service.answer("filters", encode_wanted({}, everything=True))[0] == 1
    with pytest.raises(DirectoryError, match="compare, filters"):
        service.answer("everything", b"")
    with pytest.raises(DirectoryError):
        service.answer(COMPARE, b"nonsense")


def test_requests_before_the_start_are_refused(lab: Lab) -> None:
    """Before its start the service refuses requests, so that other nodes try again."""
    with pytest.raises(DirectoryError, match="not started"):
        lab.node("a").service.answer("compare", encode_compare({}, bytes(8)))


def test_an_unexpected_error_of_a_request_is_logged(lab: Lab) -> None:
    """An unexpected exception during a request is logged with its traceback, and the request is repeated."""
    seed = lab.started("seed")
    seed.service.announce(KEY)
    faults = iter([ZeroDivisionError("bug")])

    def post(member: Member, path: str, body: bytes, max_bytes: int) -> bytes:
        for fault in faults:
            raise fault
        return lab.post(member, path, body, max_bytes)

    joiner = lab.node("joiner")
    joiner.service.peers = SimpleNamespace(post=post)
    with capture_logs() as logs:
        joiner.start()
        joiner.membership.join([seed.membership.address])
        until(lambda: joiner.service.candidates(KEY))
    assert [line["event"] for line in logs if line["log_level"] == "error"] == ["directory request failed"]


def test_stop_ends_running_requests(lab: Lab) -> None:
    """`stop` ends all running requests, and can be called twice."""
    seed = lab.started("seed")
    asked = []

    def hang(member: Member, path: str, body: bytes, max_bytes: int) -> bytes:
        asked.append(path)
        Event().wait()
        return b""

    joiner = lab.node("joiner")
    joiner.service.peers = SimpleNamespace(post=hang)
    joiner.start()
    joiner.membership.join([seed.membership.address])
    until(lambda: asked)

    joiner.service.stop()
    joiner.service.stop()

    assert len(joiner.service._requests) == 0


MEMBER = Member("node-1-abc123", "fd00::1", 7946, MemberState.ALIVE, {"node": "node-1", "http": "5000"})


def listener() -> tuple[DirectoryService, Metrics, list[Member]]:
    """Return a service that is not started, its metrics, and the members that it forgets."""
    metrics, forgotten = Metrics(), list[Member]()
    service = DirectoryService(
        FakeCluster().node("a"),
        SimpleNamespace(post=lambda *_: b""),
        metrics=metrics,
        rng=random.Random(1),
    )
    service.member_gone.connect(forgotten.append)
    return service, metrics, forgotten


@pytest.mark.parametrize(("event", "is_gone"), [("joined", False), ("left", True), ("failed", True)])
def test_membership_changes_are_counted_and_logged(event: str, is_gone: bool) -> None:
    """Membership changes are counted, and logged with the node's configured name, its gossip name and its address."""
    service, metrics, forgotten = listener()
    with capture_logs() as lines:
        getattr(service, event)(MEMBER)
    assert lines == [
        {
            "event": f"member {event}",
            "log_level": "info",
            "node": "node-1",
            "member": "node-1-abc123",
            "address": "[fd00::1]:7946",
        }
    ]
    assert metrics.registry.get_sample_value("rykte_gossip_events_total", {"event": event}) == 1
    assert forgotten == ([MEMBER] if is_gone else [])


def test_membership_changes_of_a_large_cluster_are_only_logged_for_debugging() -> None:
    """In a large cluster, members join and leave all the time."""
    service, _, _ = listener()
    service._directory.present = {str(number).encode(): None for number in range(200)}
    with capture_logs() as lines:
        service.joined(MEMBER)
    assert [line["log_level"] for line in lines] == ["debug"]


def test_updates_are_only_logged_for_debugging() -> None:
    """Updates of a member are only logged for debugging. If its mirror has stopped, the member is forgotten."""
    service, metrics, forgotten = listener()
    stopped = Member("agent", "fd00::1", 7946, MemberState.ALIVE, {"bye": "1"})
    with capture_logs() as lines:
        service.updated(MEMBER)
        service.updated(stopped)
    assert [line["log_level"] for line in lines] == ["debug"] * 2
    assert metrics.registry.get_sample_value("rykte_gossip_events_total", {"event": "joined"}) == 0
    assert forgotten == [stopped]


def test_lost_payloads_are_a_warning() -> None:
    """Lost broadcasts are logged as a warning."""
    service, _, _ = listener()
    with capture_logs() as lines:
        service.received("rykte", b"payload")
        service.lost()
    assert [line["log_level"] for line in lines] == ["warning"]
