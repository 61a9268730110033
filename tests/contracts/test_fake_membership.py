"""The fake cluster passes the tests of the real engines. Its nodes suspect others and miss broadcasts on demand."""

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
    """Applies the tests of all engines to the fake engine."""

    @pytest.fixture
    def harness(self) -> Harness:
        return FakeHarness()


def test_suspicion_and_loss_on_demand() -> None:
    """A test can make a node suspect another one, and miss broadcasts."""
    cluster, recorder = FakeCluster(), Recorder()
    cluster.started("one", {}, Recorder())
    two = cluster.started("two", {}, recorder)
    two.suspect("one")
    two.lose()
    assert states(two)["one"] is MemberState.SUSPECT
    assert recorder.told == [("joined", "one"), ("updated", "one"), ("lost", "")]


def test_calls_are_never_nested() -> None:
    """If a listener sends a broadcast while it handles a call, it gets the next call only after it has returned."""
    cluster, depth, depths = FakeCluster(), [0], []

    class Echo(Recorder):
        def received(self, topic: str, payload: bytes) -> None:
            super().received(topic, payload)
            depth[0] += 1
            depths.append(depth[0])
            if topic == "question":
                one.broadcast("answer", payload)
                two.broadcast("answer", payload)
            depth[0] -= 1

    one = cluster.started("one", {}, Echo())
    two = cluster.started("two", {}, Echo())
    one.broadcast("question", b"?")
    assert depths == [1, 1, 1]
    assert [broadcast[1] for broadcast in cluster.broadcasts] == ["question", "answer", "answer"]
