"""The tests that every *engine* has to pass, which is an implementation of `gossip.membership.Membership`.

An engine keeps the list of the cluster's members, and broadcasts payloads to them. It reports changes and payloads to
its *listener*, which is a `Recorder` here. The test file of an engine subclasses `MembershipSuite`, and defines the
fixture `harness`. The tests let time pass only through the harness, so they also work with a virtual clock.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Protocol

import pytest

from gossip.errors import Unreachable, UsageError
from gossip.membership import MAX_PAYLOAD_BYTES, Member, Membership, MemberState

TOPIC = "test"
#: An address without a node, in every harness.
NOBODY = ("127.0.0.1", 1)


class Harness(Protocol):
    """Creates nodes of one engine on one network."""

    def node(self, name: str, tags: Mapping[str, str] | None = None, *, host: str = "") -> Membership:
        """Return a node that has not been started, with an address of its own or on that `host`."""

    def wait(self, condition: Callable[[], bool]) -> None:
        """Let time pass until `condition` holds. Raises `AssertionError` if it takes too long."""

    def settle(self) -> None:
        """Wait until all messages on the network have arrived."""


class Recorder:
    """A listener that records its calls."""

    def __init__(self) -> None:
        #: (event, member's name) for each report, such as `("joined", "two")`. The event `lost` has an empty name.
        self.told: list[tuple[str, str]] = []
        #: Each member as it was in its latest report.
        self.members: dict[str, Member] = {}
        #: (topic, payload) for each broadcast of another node.
        self.payloads: list[tuple[str, bytes]] = []

    def joined(self, member: Member) -> None:
        self._record("joined", member)

    def updated(self, member: Member) -> None:
        self._record("updated", member)

    def left(self, member: Member) -> None:
        self._record("left", member)

    def failed(self, member: Member) -> None:
        self._record("failed", member)

    def received(self, topic: str, payload: bytes) -> None:
        self.payloads.append((topic, payload))

    def lost(self) -> None:
        self.told.append(("lost", ""))

    def count(self, event: str, name: str) -> int:
        """Return how often this event was reported for that member."""
        return self.told.count((event, name))

    def _record(self, event: str, member: Member) -> None:
        self.told.append((event, member.name))
        self.members[member.name] = member


def states(node: Membership) -> dict[str, MemberState]:
    """Return the state of each member, as this node sees it."""
    return {member.name: member.state for member in node.members()}


def address(node: Membership) -> tuple[str, int]:
    """Return the address for joining a node."""
    local = node.local()
    return local.host, local.port


def wait_for_value(harness: Harness, what: str, observe: Callable[[], object], expected: object) -> None:
    """Let the harness's time pass until `observe` returns `expected`."""
    try:
        harness.wait(lambda: observe() == expected)
    except AssertionError as error:
        raise AssertionError(f"waited in vain for: {what}\nexpected: {expected!r}\nlast seen: {observe()!r}") from error


def wait_for_report(harness: Harness, recorder: Recorder, event: str, name: str) -> None:
    """Let the harness's time pass until this event has been reported once for that member."""
    try:
        harness.wait(lambda: recorder.count(event, name) == 1)
    except AssertionError as error:
        raise AssertionError(
            f"waited in vain for one report that {name} {event}\nlast seen: {recorder.told}"
        ) from error


def start_node(harness: Harness, name: str, tags: Mapping[str, str] | None = None, *, host: str = "") -> Membership:
    node = harness.node(name, tags, host=host)
    node.start(Recorder())
    return node


@dataclass(frozen=True)
class JoinedPair:
    """The nodes `one` and `two`, and their listeners."""

    one: Membership
    two: Membership
    at_one: Recorder
    at_two: Recorder


class MembershipSuite:
    """One test for each rule of `gossip.membership`."""

    @pytest.fixture
    def pair(self, harness: Harness) -> Iterator[JoinedPair]:
        """Two nodes that know each other. `two` has the tag `role=second`."""
        pair = JoinedPair(harness.node("one"), harness.node("two", {"role": "second"}), Recorder(), Recorder())
        pair.one.start(pair.at_one)
        pair.two.start(pair.at_two)
        assert pair.two.join([address(pair.one)]) == 1
        wait_for_report(harness, pair.at_one, "joined", "two")
        wait_for_report(harness, pair.at_two, "joined", "one")
        yield pair
        pair.one.stop()
        pair.two.stop()

    # -- starting and stopping --

    def test_a_new_node_lists_only_itself_and_reports_nothing(self, harness: Harness) -> None:
        node = harness.node("alone", {"zone": "a"})
        recorder = Recorder()

        node.start(recorder)

        assert list(node.members()) == [node.local()]
        assert node.local().name == "alone"
        assert node.local().state is MemberState.ALIVE
        assert dict(node.local().tags) == {"zone": "a"}
        harness.settle()
        assert recorder.told == []
        node.stop()

    def test_a_start_at_a_used_address_fails_and_the_node_can_still_be_stopped(self, harness: Harness) -> None:
        first = start_node(harness, "first")
        second = harness.node("second", host=first.local().host)

        with pytest.raises(Unreachable, match=first.local().host):
            second.start(Recorder())

        second.stop()
        first.stop()

    def test_a_node_may_be_stopped_twice_and_reports_nothing_afterwards(
        self, harness: Harness, pair: JoinedPair
    ) -> None:
        pair.two.stop()
        pair.two.stop()
        reports_before = list(pair.at_two.told)

        pair.one.broadcast(TOPIC, b"late")
        harness.settle()

        assert pair.at_two.told == reports_before
        assert pair.at_two.payloads == []

    # -- joining --

    def test_after_a_join_both_nodes_list_each_other_and_report_only_the_other(self, pair: JoinedPair) -> None:
        assert states(pair.one) == states(pair.two) == {"one": MemberState.ALIVE, "two": MemberState.ALIVE}
        assert pair.at_one.told == [("joined", "two")]
        assert pair.at_two.told == [("joined", "one")]

        reported = pair.at_one.members["two"]
        assert dict(reported.tags) == {"role": "second"}
        assert (reported.host, reported.port) == address(pair.two)

    def test_a_join_through_one_member_introduces_the_node_to_all(self, harness: Harness, pair: JoinedPair) -> None:
        three = start_node(harness, "three")

        assert three.join([address(pair.two)]) == 1

        nodes = [pair.one, pair.two, three]
        wait_for_value(
            harness, "the number of members at each node", lambda: [len(node.members()) for node in nodes], [3, 3, 3]
        )
        three.stop()

    def test_a_join_that_reaches_nobody_returns_zero(self, harness: Harness) -> None:
        node = start_node(harness, "lonely")

        assert node.join([NOBODY]) == 0

        assert len(node.members()) == 1
        node.stop()

    def test_a_join_counts_the_addresses_that_responded_but_not_its_own(self, harness: Harness) -> None:
        one = start_node(harness, "one")
        two = start_node(harness, "two")

        assert two.join([NOBODY, address(one), address(two)]) == 1

        one.stop()
        two.stop()

    # -- broadcasts --

    def test_a_payload_reaches_the_others_unchanged_but_not_its_sender(
        self, harness: Harness, pair: JoinedPair
    ) -> None:
        every_byte = bytes(range(256))

        pair.one.broadcast(TOPIC, every_byte)

        wait_for_value(harness, "the payloads at two", lambda: set(pair.at_two.payloads), {(TOPIC, every_byte)})
        harness.settle()
        assert set(pair.at_two.payloads) == {(TOPIC, every_byte)}
        assert pair.at_one.payloads == []

    def test_payloads_arrive_separately_even_if_empty_or_equal_to_an_own_one(
        self, harness: Harness, pair: JoinedPair
    ) -> None:
        payloads = [b"%d" % number for number in range(20)] + [b""]

        for payload in payloads:
            pair.one.broadcast(TOPIC, payload)
        pair.two.broadcast("other", b"1")

        expected_at_two = {(TOPIC, payload) for payload in payloads}
        wait_for_value(harness, "the payloads at two", lambda: set(pair.at_two.payloads), expected_at_two)
        wait_for_value(harness, "the payloads at one", lambda: pair.at_one.payloads, [("other", b"1")])

    def test_the_largest_payload_arrives_and_a_larger_one_is_refused(self, harness: Harness, pair: JoinedPair) -> None:
        largest = b"x" * (MAX_PAYLOAD_BYTES - len(TOPIC))

        with pytest.raises(UsageError, match=str(MAX_PAYLOAD_BYTES)):
            pair.one.broadcast(TOPIC, largest + b"x")
        pair.one.broadcast(TOPIC, largest)

        wait_for_value(harness, "the payloads at two", lambda: set(pair.at_two.payloads), {(TOPIC, largest)})

    def test_a_broadcast_without_other_members_is_no_error(self, harness: Harness) -> None:
        node = start_node(harness, "alone")

        node.broadcast(TOPIC, b"hello?")

        node.stop()

    # -- tags --

    def test_new_tags_apply_at_once_and_the_others_report_an_update(self, harness: Harness, pair: JoinedPair) -> None:
        pair.one.set_tags({"zone": "b"})

        assert dict(pair.one.local().tags) == {"zone": "b"}
        wait_for_value(harness, "the tags of one at two", lambda: dict(pair.at_two.members["one"].tags), {"zone": "b"})
        assert ("updated", "one") in pair.at_two.told

    def test_tags_of_more_than_512_bytes_are_refused_and_the_old_ones_stay(self, harness: Harness) -> None:
        node = start_node(harness, "node", {"zone": "a"})

        with pytest.raises(UsageError, match="512"):
            node.set_tags({"zone": "x" * 600})

        assert dict(node.local().tags) == {"zone": "a"}
        node.stop()

    # -- leaving and failing --

    def test_a_node_that_leaves_is_reported_as_left_and_never_as_failed(
        self, harness: Harness, pair: JoinedPair
    ) -> None:
        assert pair.two.leave(5.0)
        pair.two.stop()

        wait_for_value(harness, "the state of two at one", lambda: states(pair.one)["two"], MemberState.LEFT)
        harness.settle()
        assert pair.at_one.count("left", "two") == 1
        assert pair.at_one.count("failed", "two") == 0

    def test_broadcasts_just_before_a_leave_arrive(self, harness: Harness, pair: JoinedPair) -> None:
        payloads = [b"%036d" % number for number in range(64)]  # as many and as long as a mirror's last news
        for payload in payloads:
            pair.two.broadcast(TOPIC, payload)

        assert pair.two.leave(5.0)
        pair.two.stop()

        expected = {(TOPIC, payload) for payload in payloads}
        wait_for_value(harness, "the payloads at one", lambda: set(pair.at_one.payloads), expected)

    def test_leaving_without_other_members_succeeds(self, harness: Harness) -> None:
        node = start_node(harness, "alone")

        assert node.leave(5.0)

        node.stop()

    def test_a_node_that_stops_without_leaving_is_reported_as_failed(self, harness: Harness, pair: JoinedPair) -> None:
        pair.two.stop()

        wait_for_report(harness, pair.at_one, "failed", "two")
        assert states(pair.one)["two"] is MemberState.FAILED
        assert pair.at_one.count("left", "two") == 0

    def test_a_node_that_restarts_under_a_new_name_is_a_new_member(self, harness: Harness, pair: JoinedPair) -> None:
        host = pair.two.local().host
        pair.two.stop()

        restarted = start_node(harness, "two-again", host=host)
        assert restarted.join([address(pair.one)]) == 1

        wait_for_report(harness, pair.at_one, "joined", "two-again")
        assert states(pair.one)["two-again"] is MemberState.ALIVE
        restarted.stop()
