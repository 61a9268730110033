"""Tests for the fake gossip engine of `lab/fakes/membership.py`, which calls the listeners of all nodes at once.

It must pass the same tests as the real engines, so that the tests which use it see a realistic engine.
"""

from collections.abc import Callable, Mapping

import pytest

from gossip.membership import Membership, MemberState
from lab.fakes.membership import FakeCluster
from tests.contracts.membership import Harness, MembershipSuite, Recorder, states


class FakeHarness:
    """A harness without time: a condition holds at once or never."""

    def __init__(self) -> None:
        self.cluster = FakeCluster()

    def node(self, name: str, tags: Mapping[str, str] | None = None, *, host: str = "") -> Membership:
        return self.cluster.node(name, tags, host=host)

    def wait(self, condition: Callable[[], bool]) -> None:
        assert condition()

    def settle(self) -> None:
        """Do nothing, because all messages have arrived already."""


class TestFakeMembership(MembershipSuite):
    @pytest.fixture
    def harness(self) -> Harness:
        return FakeHarness()


def test_a_test_can_make_a_node_suspect_a_member_and_report_missed_broadcasts() -> None:
    cluster = FakeCluster()
    cluster.started("one", tags={}, listener=Recorder())
    at_two = Recorder()
    two = cluster.started("two", tags={}, listener=at_two)

    two.suspect("one")
    two.lose()  # as if it had missed broadcasts

    assert states(two)["one"] is MemberState.SUSPECT
    assert at_two.told == [("joined", "one"), ("updated", "one"), ("lost", "")]


def test_a_broadcast_from_within_a_listener_is_delivered_after_that_listener_has_returned() -> None:
    cluster = FakeCluster()
    nodes: list[Membership] = []
    calls: list[str] = []

    class AnsweringListener(Recorder):
        def received(self, topic: str, payload: bytes) -> None:
            calls.append(f"enter {topic}")
            if topic == "question":
                for node in nodes:
                    node.broadcast("answer", payload)
            calls.append(f"exit {topic}")

    nodes += [cluster.started(name, tags={}, listener=AnsweringListener()) for name in ("one", "two")]

    nodes[0].broadcast("question", b"?")

    # Two gets the question, and then each node gets the other's answer.
    assert calls == ["enter question", "exit question", "enter answer", "exit answer", "enter answer", "exit answer"]
    assert [topic for _sender, topic, _payload in cluster.broadcasts] == ["question", "answer", "answer"]
