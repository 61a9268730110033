"""Collecting the reports of other nodes."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

import gevent
import pytest
from gevent.event import Event

from app.admin.documents import Document, NodeState
from app.admin.reporting.collector import Collector, ReportMemory, ReportRequest
from app.background import let_others_run
from app.json_size import MAX_VALUES
from app.peers.errors import Declined, PeerError
from app.peers.messages import BadMessage
from app.peers.tags import node_name_of
from gossip.membership import Member, MemberState
from lab.fakes.admin import fake_mirror
from lab.fakes.clock import FakeClock


class Count(Document, frozen=True):
    number: int
    for_peer: bool = False


class Crowd:
    """A collector, whose peers run the same code. `faults` has what a node raises or responds instead."""

    alive = True

    def __init__(self) -> None:
        self.all = [fake_mirror(number).member for number in range(3)]
        self.numbers: dict[str, int] = {}
        self.faults: dict[str, PeerError | bytes] = {}
        self.responses: list[tuple[str, bytes]] = []
        self.gate, self.waiting = Event(), 0
        self.gate.set()
        self.clock = FakeClock()
        self.memory = ReportMemory()
        self.collector = self._collector("node-0")

    def members(self) -> list[Member]:
        return self.all

    def local(self) -> Member:
        return self.all[0]

    def collect(self, after_s: float = 1.0, wait_s: float = 30.0) -> dict[str, int | NodeState]:
        self.clock.now += after_s
        self.responses.clear()
        collected = self.collector.collect(wait_s)
        return {node_name_of(each.member): each.report.number if each.report else each.state for each in collected}

    def _collector(self, node: str) -> Collector[Count]:
        def make(_most: int, for_peer: bool) -> Count:
            return Count(self.numbers.get(node, 0), for_peer)

        return Collector(
            name="count",
            kind=Count,
            make_report=make,
            cluster=self,
            post=self._post,
            clock=self.clock,
            memory=self.memory,
            fresh_s=0.5,
            is_busy=lambda it: it.number > 0,
        )

    def _post(self, member: Member, _path: str, body: bytes, _limit: int, _timeout_s: float) -> bytes:
        self.waiting += 1
        self.gate.wait()
        node = node_name_of(member)
        response = self.faults.get(node) or self._collector(node).answer(body)
        if isinstance(response, PeerError):
            raise response
        self.responses.append((node, response))
        return response


@pytest.fixture
def crowd() -> Iterator[Crowd]:
    crowd = Crowd()
    yield crowd
    crowd.collector.stop()


def test_only_while_somebody_looks(crowd: Crowd) -> None:
    """Nothing is sent without a request, or while the reports are fresh."""
    gevent.idle()
    assert crowd.waiting == 0
    crowd.numbers["node-2"] = 7
    assert crowd.collect() == {"node-0": 0, "node-1": 0, "node-2": 7}
    crowd.numbers["node-2"] = 8
    assert (crowd.collect(after_s=0.4)["node-2"], crowd.responses) == (7, [])
    crowd.clock.now += 100
    gevent.idle()
    assert crowd.waiting == 2


def test_unchanged_reports_are_not_sent_again(crowd: Crowd) -> None:
    """A node whose report is the same responds with an empty body. Peers get the report that is meant for peers."""
    crowd.collect()
    crowd.numbers["node-2"] = 8
    assert crowd.collect() == {"node-0": 0, "node-1": 0, "node-2": 8}
    assert dict(crowd.responses) == {"node-1": b"", "node-2": b'{"number":8,"for_peer":true}'}
    assert crowd.collector.own_entry().report == Count(0, for_peer=False)


@pytest.mark.parametrize(
    ("fault", "state"),
    [
        (PeerError("timeout", "x", "did not answer in time"), NodeState.UNREACHABLE),
        (PeerError("denied", "x", "has another key"), NodeState.UNREACHABLE),
        (Declined("x", 503, "is full"), NodeState.UNREACHABLE),
        (Declined("x", 404, "knows no reports"), NodeState.OTHER_VERSION),
        (b'{"number": "many"}', NodeState.OTHER_VERSION),
        (b"\xff", NodeState.OTHER_VERSION),
        (b'{"x":' + b"[" * 50_000, NodeState.OTHER_VERSION),
    ],
    ids=lambda value: repr(value)[:30],
)
def test_node_without_a_report(crowd: Crowd, fault: PeerError | bytes, state: NodeState) -> None:
    """A node that stops reporting is shown as such, without its old report, until it responds again."""
    crowd.collect()
    crowd.faults["node-1"] = fault
    assert crowd.collect() == {"node-0": 0, "node-1": state, "node-2": 0}
    crowd.faults.clear()
    crowd.collect()
    assert crowd.collect()["node-1"] == 0


def test_unreachable_nodes_are_not_awaited_again(crowd: Crowd) -> None:
    """Once a node has been unreachable, requests of the API don't wait for it."""
    crowd.faults = dict.fromkeys(("node-1", "node-2"), PeerError("timeout", "x", "did not answer in time"))
    crowd.collect()
    crowd.gate.clear()
    assert crowd.collect(wait_s=1e6)["node-1"] is NodeState.UNREACHABLE


def test_requests_are_bounded(crowd: Crowd) -> None:
    """However many look, each node gets one request, and 64 run at a time."""
    crowd.all = [fake_mirror(number).member for number in range(300)]
    crowd.gate.clear()
    for _ in range(3):
        assert crowd.collect(after_s=10, wait_s=0)["node-299"] is NodeState.PENDING
        for _ in range(100):
            let_others_run()
    assert crowd.waiting == 64
    crowd.gate.set()
    assert set(crowd.collect(after_s=0).values()) == {0}
    assert crowd.waiting == 299


def test_other_work_runs_between_requests(crowd: Crowd) -> None:
    """Work that needs ten turns, such as a response of the API, does not wait for hundreds of reports."""
    crowd.all = [fake_mirror(number).member for number in range(300)]
    crowd.collect(wait_s=0)
    for _ in range(10):
        let_others_run()
    assert 0 < crowd.waiting <= 20


def test_result_does_not_change(crowd: Crowd) -> None:
    """A report that arrives after the wait is only in the next result, so that a response knows what it lacks."""
    early = crowd.collector.collect(0)
    assert crowd.collect()["node-1"] == 0
    assert (early[1].report, early[1].state) == (None, NodeState.PENDING)


def test_busy_nodes_of_a_large_cluster(crowd: Crowd) -> None:
    """Among 1,000 nodes, idle ones are asked every five seconds, and the few that are busy each time."""
    crowd.all = [fake_mirror(number).member for number in range(1000)]
    crowd.numbers["node-7"] = 1
    crowd.collect()
    crowd.collect(after_s=1)
    assert [node for node, _ in crowd.responses] == ["node-7"]
    crowd.collect(after_s=4.5)
    assert len(crowd.responses) == 999


def test_each_node_is_listed_once(crowd: Crowd) -> None:
    """Earlier starts of a mirror, nodes that have left, and plain Serf agents are left out. Failed nodes are not."""
    own, first, second = crowd.all

    def earlier(member: Member, state: MemberState, **changed: str) -> Member:
        return replace(
            member, name=f"{member.name} {state}", state=state, tags={**member.tags, "since": "0"}, **changed
        )

    crowd.all += [
        earlier(own, MemberState.SUSPECT),
        earlier(first, MemberState.ALIVE),
        earlier(second, MemberState.FAILED, host="10.9.9.1"),
        replace(fake_mirror(3).member, state=MemberState.FAILED),
        replace(fake_mirror(4).member, state=MemberState.LEFT),
        earlier(fake_mirror(4).member, MemberState.FAILED, host="10.9.9.2"),
        Member("agent", "10.9.9.3", 7946, MemberState.ALIVE),
    ]
    collected = crowd.collector.collect(30)
    assert [each.member.name for each in collected] == [f"member-{number}" for number in range(4)]
    assert (collected[3].state, crowd.waiting) == (NodeState.FAILED, 2)


@pytest.mark.parametrize("state", [MemberState.FAILED, MemberState.LEFT])
def test_restart_after_the_clock_was_set_back(crowd: Crowd, state: MemberState) -> None:
    """A running mirror is not hidden by an earlier start of it that has a later time."""
    crowd.all.append(replace(crowd.all[1], name="before", state=state, tags={**crowd.all[1].tags, "since": "9"}))
    assert crowd.collect() == {"node-0": 0, "node-1": 0, "node-2": 0}


@pytest.mark.parametrize("padding", [b'"%b"' % (b"x" * 5000), b"[%b0]" % (b"0," * 200)], ids=["long", "many"])
def test_memory_is_bounded(crowd: Crowd, padding: bytes) -> None:
    """If the reports together are too large, the largest ones are dropped, and never those of the modest nodes."""
    crowd.all = [fake_mirror(number).member for number in range(6)]
    crowd.memory.max_bytes = 10_000
    crowd.faults = dict.fromkeys(("node-1", "node-2", "node-3"), b'{"number":1,"x":%b}' % padding)
    for _ in range(3):
        assert Counter(crowd.collect().values()) == {0: 3, 1: 1, NodeState.LEFT_OUT: 2}


@pytest.mark.parametrize("max_kept_bytes", [1000, 10**9], ids=["no room", "too many values"])
def test_dropped_report_is_not_requested_each_time(crowd: Crowd, max_kept_bytes: int) -> None:
    """A node whose report was too large is asked again only after a minute."""
    crowd.memory.max_bytes = max_kept_bytes
    crowd.faults["node-1"] = b'{"number":1,"x":[%b0]}' % (b"0," * (MAX_VALUES if max_kept_bytes > 1000 else 100))
    crowd.collect()
    crowd.faults.clear()
    assert (crowd.collect(after_s=59)["node-1"], list(dict(crowd.responses))) == (NodeState.LEFT_OUT, ["node-2"])
    assert crowd.collect(after_s=2)["node-1"] == 0


def test_one_answer_at_a_time(crowd: Crowd) -> None:
    """However many peers ask at once, only one report is in the making."""
    steps: list[str] = []

    def make(_most: int, for_peer: bool) -> Count:
        steps.append("begin")
        gevent.idle()
        steps.append("end")
        return Count(0)

    crowd.collector.make_report = make
    gevent.joinall(
        [gevent.spawn(crowd.collector.answer, ReportRequest().to_json()) for _ in range(3)], raise_error=True
    )
    assert steps == ["begin", "end"] * 3


@pytest.mark.parametrize("body", [b"", b"{}x", b'{"max_finished": -1}', ReportRequest("x" * 256).to_json()], ids=len)
def test_invalid_request(crowd: Crowd, body: bytes) -> None:
    """A request that no mirror would send is refused."""
    with pytest.raises(BadMessage):
        crowd.collector.answer(body)
