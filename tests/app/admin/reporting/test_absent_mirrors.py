"""Tests for how a mirror that has just started learns which others are down. Its gossip lists only those that run.

Each `Mirror` has its own view of the gossip, and asks the others by a direct call. A higher number is a later start.
"""

from dataclasses import replace
from math import inf

import pytest

from app.admin.documents import NodeState, to_json
from app.admin.reporting.absent_mirrors import REPORT_NAME, AbsentList, AbsentMirror, AbsentMirrors
from app.admin.reporting.bounds import read_document
from app.peers.errors import Declined
from gossip.membership import Member, MemberState
from lab.fakes.admin import fake_mirror
from lab.fakes.clock import FakeClock
from tests.app.admin.fleet import FleetOf


def _member(number: int, state: MemberState = MemberState.ALIVE, node: str = "") -> Member:
    member = fake_mirror(number, node).member
    return replace(member, state=state, tags={**member.tags, "since": str(number)})


class Mirror:
    def __init__(self, number: int, clock: FakeClock, *peers: Mirror) -> None:
        self.member = _member(number)
        self.others = [peer.member for peer in peers]
        self.absent = AbsentMirrors(self, self._post, clock)
        #: If this is set, it is raised or sent instead of the list.
        self.fault: Exception | bytes | None = None
        self.request_count = 0
        self._peers = {peer.member.name: peer for peer in peers}

    def lose(self, member: Member) -> None:
        self.others = [*(other for other in self.others if other.name != member.name), member]
        self.absent.record_loss(member)

    def learned(self) -> dict[str, NodeState]:
        return {entry.node: entry.state for entry in self.absent.entries()}

    def members(self) -> list[Member]:
        return [self.member, *self.others]

    def local(self) -> Member:
        return self.member

    def _post(self, member: Member, _path: str, _body: bytes, limit: int, _timeout_s: float) -> bytes:
        self.request_count += 1
        peer = self._peers[member.name]
        if isinstance(peer.fault, Exception):
            raise peer.fault
        body = peer.fault or peer.absent.answer()
        assert len(body) <= limit
        return body


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


def _started(number: int, clock: FakeClock, *peers: Mirror) -> Mirror:
    mirror = Mirror(number, clock, *peers)
    mirror.absent.ask_peer()
    return mirror


@pytest.mark.parametrize(
    ("in_gossip", "shown"),
    [
        (MemberState.FAILED, NodeState.FAILED),
        (MemberState.LEFT, NodeState.STOPPED),
        (MemberState.SUSPECT, NodeState.UNREACHABLE),
    ],
)
def test_a_new_mirror_names_a_node_as_its_peer_does(clock: FakeClock, in_gossip: MemberState, shown: NodeState) -> None:
    witness = Mirror(1, clock)
    witness.lose(_member(3, in_gossip))

    new = _started(9, clock, witness)

    assert new.learned() == {"node-3": shown}


def test_the_list_outlives_a_rolling_upgrade_but_not_its_ten_minutes(clock: FakeClock) -> None:
    """So a node that an autoscaler has removed does not stay for ever, however often the other mirrors restart."""
    mirror = Mirror(1, clock)
    mirror.lose(_member(3, MemberState.FAILED))
    for number in range(10, 15):
        clock.now += 110
        mirror = _started(number, clock, mirror)
    assert mirror.learned() == {"node-3": NodeState.FAILED}

    clock.now += 51

    assert mirror.learned() == {}


def test_a_suspect_counts_as_failed_once_the_peer_has_lost_it(clock: FakeClock) -> None:
    witness = Mirror(1, clock)
    witness.others = [_member(3, MemberState.SUSPECT)]
    new = _started(9, clock, witness)

    witness.lose(_member(3, MemberState.FAILED))
    new.absent.ask_peer()

    assert new.learned() == {"node-3": NodeState.FAILED}


@pytest.mark.parametrize("state", [MemberState.FAILED, MemberState.SUSPECT])
@pytest.mark.parametrize(
    "returned",
    [pytest.param(_member(3), id="the same mirror"), pytest.param(_member(20, node="node-3"), id="a new address")],
)
def test_a_node_that_returns_is_no_longer_absent(clock: FakeClock, state: MemberState, returned: Member) -> None:
    witness = Mirror(1, clock)
    witness.lose(_member(3, state))
    new = _started(9, clock, witness)

    new.others.append(returned)

    assert new.learned() == {}


def test_the_longest_name_of_a_node_is_passed_on(clock: FakeClock) -> None:
    witness = Mirror(1, clock)
    node = "n" * 253
    witness.lose(replace(_member(3, MemberState.FAILED, node=node), name=f"{node}-1a2b3c"))

    assert _started(9, clock, witness).learned() == {node: NodeState.FAILED}


def test_a_mirror_does_not_list_its_own_earlier_start(clock: FakeClock) -> None:
    witness = Mirror(1, clock)
    witness.lose(_member(3, MemberState.FAILED, node="node-9"))

    assert _started(9, clock, witness).learned() == {}


@pytest.mark.parametrize(
    "fault", [pytest.param(Declined("old", 400, "refuses"), id="rc.5"), pytest.param(b'{"mirrors": 1}', id="invalid")]
)
@pytest.mark.parametrize("faulty", [0, 1])
def test_a_peer_without_a_list_is_skipped(clock: FakeClock, fault: Exception | bytes, faulty: int) -> None:
    witnesses = [Mirror(1, clock), Mirror(2, clock)]
    for witness in witnesses:
        witness.lose(_member(3, MemberState.FAILED))
    witnesses[faulty].fault = fault

    assert _started(9, clock, *witnesses).learned() == {"node-3": NodeState.FAILED}


def test_a_large_scale_down_costs_a_new_mirror_four_requests_and_a_limited_list(clock: FakeClock) -> None:
    witnesses = [Mirror(number, clock) for number in range(3)]
    for witness in witnesses:
        witness.others = [_member(number, MemberState.FAILED) for number in range(10, 4010)]
        for member in witness.others:
            clock.now += 0.001
            witness.absent.record_loss(member)
    new = Mirror(5000, clock, *witnesses)

    while new.absent.ask_peer() is not None:
        pass

    assert new.request_count == 4
    assert set(new.learned()) == {f"node-{number}" for number in range(3010, 4010)}  # the latest


def test_a_mirror_asks_only_peers_that_have_started_before_it(clock: FakeClock) -> None:
    first = Mirror(1, clock, Mirror(2, clock))

    assert first.absent.ask_peer() == inf
    assert first.request_count == 0


@pytest.mark.parametrize(
    "member",
    [
        pytest.param(_member(1, MemberState.FAILED), id="it has failed"),
        pytest.param(replace(_member(1), tags={**_member(1).tags, "v": "2"}), id="another protocol version"),
    ],
)
def test_an_earlier_mirror_that_cannot_respond_is_not_asked(clock: FakeClock, member: Member) -> None:
    new = Mirror(9, clock, Mirror(1, clock))
    new.others = [member]

    new.absent.ask_peer()

    assert new.request_count == 0


def test_a_member_without_a_mirror_is_not_passed_on(clock: FakeClock) -> None:
    witness = Mirror(1, clock)
    witness.lose(replace(_member(3, MemberState.FAILED), name="serf-agent", tags={}))

    assert _started(9, clock, witness).learned() == {}


@pytest.mark.parametrize(
    ("extra_tag_count", "age_s"),
    [pytest.param(20, 0, id="it has many foreign tags"), pytest.param(0, 601, id="its time is over")],
)
def test_one_member_does_not_spoil_the_list(clock: FakeClock, extra_tag_count: int, age_s: float) -> None:
    witness = Mirror(1, clock)
    odd = _member(2, MemberState.FAILED)
    witness.lose(replace(odd, tags={**odd.tags, **{f"tag-{number}": "" for number in range(extra_tag_count)}}))
    clock.now += age_s
    witness.lose(_member(3, MemberState.FAILED))

    assert "node-3" in _started(9, clock, witness).learned()


def test_an_entry_that_calls_a_mirror_alive_is_ignored(clock: FakeClock) -> None:
    witness = Mirror(1, clock)
    alive = _member(3)
    witness.fault = to_json(AbsentList([AbsentMirror(alive.name, alive.host, alive.state, dict(alive.tags), ttl_s=60)]))

    assert _started(9, clock, witness).learned() == {}


def test_a_repeated_suspicion_does_not_renew_its_entry(clock: FakeClock) -> None:
    witness = Mirror(1, clock)
    witness.others = [_member(3, MemberState.SUSPECT)]
    new = _started(9, clock, witness)

    clock.now += 300
    new.absent.ask_peer()
    clock.now += 301

    assert new.learned() == {}


def test_the_api_gives_a_peer_the_list(fleet_of: FleetOf) -> None:
    fleet = fleet_of(2)
    fleet.mirrors[1].member = _member(1, MemberState.SUSPECT)

    body = fleet.api.answer_peer(REPORT_NAME, b"{}", "10.0.0.9")

    assert [mirror.name for mirror in read_document(body, AbsentList).mirrors] == ["member-1"]
