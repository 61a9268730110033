"""Leaving the cluster: the intent, the goodbye, and what a leaving node does not do any more."""

from gossip.membership import MemberState
from gossip.swim.effects import Effect, Finished
from gossip.wire.messages import Ack, Alive, Dead, JoinIntent, LeaveIntent, Ping, PushPull, Suspect
from lab.fakes.streams import encode_stream
from tests.gossip.swim.cores import ME, QUIET, Core, entry, opened, sent, told

MANY = tuple(f"m{number}" for number in range(1, 30))


def leave(core: Core, timeout_s: float = 5.0) -> list[Effect]:
    """Start to leave. Return the effects."""
    core.swim.leave("token", timeout_s, core.now)
    return core.swim.take_effects()


def finished(effects: list[Effect]) -> list[int]:
    """Return the result of each finished `Swim.leave`: whether the other members were told in time."""
    return [effect.result for effect in effects if isinstance(effect, Finished)]


def test_intent_then_good_bye() -> None:
    """A leaving node sends its intent and then its goodbye, each as often as other gossip, within half a second."""
    core = Core(QUIET, *MANY)
    effects = leave(core)
    assert core.state(ME) is MemberState.LEAVING
    effects += core.after(0.5)
    words = [message for message in told(effects) if isinstance(message, LeaveIntent | Dead)]
    assert [type(word) for word in words] == [LeaveIntent] * 8 + [Dead] * 8
    assert words[-1] == Dead(1, ME, ME)
    assert finished(effects) == [True]
    assert core.state(ME) is MemberState.LEFT


def test_leaving_without_other_members() -> None:
    """Without other living members a node leaves at once."""
    core = Core(QUIET, settled=False)
    assert finished(leave(core)) == [True]
    core = Core(QUIET, "m1")
    core.hear(Dead(1, "m1", "m1"))
    assert finished(leave(core)) == [True]


def test_time_runs_out() -> None:
    """If the others could not be told in time, the result says so. The goodbye is sent all the same."""
    core = Core(QUIET, *MANY)
    effects = leave(core, timeout_s=0.001) + core.after(0.002)
    assert finished(effects) == [False]
    assert core.state(ME) is MemberState.LEFT
    assert Dead(1, ME, ME) in told(core.after(0.1))


def test_leave_during_a_join() -> None:
    """If a join ends while the node is leaving, the node still leaves, and starts no push/pull afterwards."""
    core = Core(QUIET, *MANY)
    core.swim.join(1, [("10.0.50.2", 7946)], core.now)
    (call,) = opened(core.swim.take_effects())
    effects = leave(core)
    core.swim.streams.opened(call.stream)
    core.swim.streams.received(call.stream, encode_stream(PushPull(True, ())), core.now)
    effects += core.swim.take_effects() + core.after(1)
    assert [message for message in told(effects) if isinstance(message, JoinIntent)] == []
    assert core.state(ME) is MemberState.LEFT
    assert opened(core.after(20_000)) == []


def test_after_leaving() -> None:
    """A node that has left answers pings, but does not probe, refute or change its tags."""
    core = Core(QUIET, *MANY)
    leave(core)
    core.after(1)
    assert [message for _, message in sent(core.hear(Ping(7, ME)))] == [Ack(7)]
    core.hear(Suspect(1, ME, "m1"), Alive(5, ME, b"\x0a\0\0\1", 7946))
    core.push_pull([entry("m1")])
    core.swim.set_tags({"zone": "b"}, core.now)
    effects = core.after(20_000)
    assert sent(effects, Ping) == []
    assert opened(effects) == []
    assert [message for message in told(effects) if isinstance(message, Alive)] == []
    assert core.state(ME) is MemberState.LEFT
    assert dict(core.swim.local().tags) == {}


def test_leaving_node_does_not_refute() -> None:
    """A leaving node does not refute that it is dead. It still says goodbye."""
    core = Core(QUIET, *MANY)
    leave(core)
    effects = core.hear(Dead(1, ME, "m1")) + core.after(1)
    assert [message for message in told(effects) if isinstance(message, Alive)] == []
    assert Dead(1, ME, ME) in told(effects)
    assert finished(effects) == [True]
    assert core.state(ME) is MemberState.LEFT
