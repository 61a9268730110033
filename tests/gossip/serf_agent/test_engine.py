"""The engine for Serf agents, with fake agents that hang, restart and refuse."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from random import Random

import gevent
import pytest

from gossip.errors import Unreachable, UsageError
from gossip.membership import Member, MemberState
from gossip.serf_agent import connection
from gossip.serf_agent import engine as engine_module
from gossip.serf_agent.connection import AgentAccess
from gossip.serf_agent.engine import SerfAgentEngine
from lab.fakes.agent import RPC_PORT, FakeAgent, FakeAgents
from lab.loopback.engines import Harness, Notices, fresh_host, wait
from tests.contracts.membership import MembershipSuite, Recorder, states


def make_engine(
    host: str,
    tags: Mapping[str, str] | None = None,
    *,
    notices: Notices | None = None,
    auth_file: Path | None = None,
    own_tags: frozenset[str] = frozenset(),
) -> SerfAgentEngine:
    access = AgentAccess(host, RPC_PORT, auth_file, timeout_s=5.0)
    return SerfAgentEngine(access, tags or {}, rng=Random(host), notify=notices or Notices(), own_tags=own_tags)


class NodeWithAgent(SerfAgentEngine):
    """An engine with an agent of its own, which starts and stops with it."""

    def __init__(self, network: FakeAgents, name: str, host: str, tags: Mapping[str, str]) -> None:
        super().__init__(AgentAccess(host, RPC_PORT), tags, rng=Random(name), notify=Notices())
        self._network = network
        self._agent_name = name
        self._host = host
        self._agent: FakeAgent | None = None

    def start(self, listener: Recorder) -> None:  # type: ignore[override]  # the suite passes only recorders
        if self._host in self._network.running:
            raise Unreachable(f"an agent of the same address can't start: {self._host}")
        self._agent = self._network.agent(self._agent_name, self._host)
        super().start(listener)

    def stop(self) -> None:
        super().stop()
        if self._agent is not None:
            self._agent.kill()
            self._agent = None


class TestContract(MembershipSuite):
    """Applies the tests of all engines to the engine `serf`."""

    @pytest.fixture
    def harness(self) -> Iterator[Harness]:
        network = FakeAgents()
        harness = Harness(lambda name, host, tags: NodeWithAgent(network, name, host, tags))
        yield harness
        harness.stop()


HOST = "127.0.0.1"


class Shared:
    """A running engine with an agent that other programs also use."""

    def __init__(self) -> None:
        self.network = FakeAgents()
        self.agent = self.network.agent("agent", fresh_host())
        self.agent.tags = {"role": "operator's", "zone": "left behind"}
        self.agent.miss(self.agent.row())
        self.recorder = Recorder()
        self.notices = Notices()
        own = frozenset({"http", "zone"})
        self.engine = make_engine(self.agent.host, {"http": "5000"}, notices=self.notices, own_tags=own)

    def start(self) -> "Shared":
        self.engine.start(self.recorder)
        return self

    def other(self, name: str) -> FakeAgent:
        """Start another agent, and let ours join it."""
        other = self.network.agent(name, fresh_host())
        assert self.engine.join([(other.host, 7946)]) == 1
        return other

    def agent_again(self, name: str = "agent") -> FakeAgent:
        """Start the agent again. It has forgotten everything."""
        self.agent = self.network.agent(name, self.agent.host)
        return self.agent

    def stop(self) -> None:
        self.engine.stop()
        self.network.stop()


@pytest.fixture
def shared(monkeypatch: pytest.MonkeyPatch) -> Iterator[Shared]:
    monkeypatch.setattr(engine_module, "RECONNECT_DELAYS_S", (0.001, 0.01))
    shared = Shared()
    yield shared
    shared.stop()


def test_tags_of_the_operator_stay(shared: Shared) -> None:
    """The operator's tags stay. Our tags from before a restart are deleted."""
    shared.start()
    assert shared.agent.tags == {"role": "operator's", "http": "5000"}
    assert dict(shared.engine.local().tags) == {"http": "5000"}
    shared.engine.set_tags({"zone": "b"})
    wait(lambda: shared.agent.tags == {"role": "operator's", "zone": "b"})


def test_tags_are_too_large(shared: Shared) -> None:
    """If our tags and the operator's are too large together, `set_tags` fails, and so does a reconnection."""
    shared.start()
    shared.engine.set_tags({"zone": "z" * 470})
    shared.agent.tags["role"] = "r" * 100
    shared.agent.drop()
    wait(lambda: "serf agent still unreachable" in shared.notices.events())
    shared.agent.tags["role"] = "r"
    wait(lambda: "serf agent is back" in shared.notices.events())
    with pytest.raises(UsageError, match="512"):
        shared.engine.set_tags({"zone": "z" * 500})


def test_members_from_before_the_start(shared: Shared) -> None:
    """Members that the agent knows already are reported as joined."""
    shared.agent.miss(FakeAgent(shared.network, "early", fresh_host()).row())
    shared.start()
    assert shared.recorder.told == [("joined", "early")]
    assert states(shared.engine) == {"agent": MemberState.ALIVE, "early": MemberState.ALIVE}


def test_no_agent() -> None:
    """Without an agent the start fails. The error names the agent's address and the option for it."""
    host = fresh_host()
    engine = make_engine(host)
    with pytest.raises(Unreachable, match=rf"{host}:7373: Connection refused.*--serf-rpc-addr"):
        engine.start(Recorder())
    assert not engine.alive
    engine.stop()


def test_another_program_answers(shared: Shared) -> None:
    """If something else answers at the address, the start fails, and the socket is closed."""
    shared.agent.garbage["handshake"] = b"HTTP/1.1 400 Bad Request\r\n\r\n"
    with pytest.raises(Unreachable, match="not from a Serf agent"):
        shared.start()


def test_second_start(shared: Shared) -> None:
    """An engine cannot be started twice."""
    shared.start()
    with pytest.raises(UsageError, match="already"):
        shared.engine.start(Recorder())


def test_agent_runs_after_leave(shared: Shared) -> None:
    """After `leave`, others see that this node left. The agent keeps running with the operator's tags."""
    shared.start()
    watcher = Recorder()
    other = shared.other("other")
    watching = make_engine(other.host)
    watching.start(watcher)
    assert shared.engine.leave(5.0)
    wait(lambda: watcher.count("left", "agent") == 1)
    assert shared.agent.tags == {"role": "operator's", "bye": "1"}
    shared.engine.broadcast("late", b"")
    shared.engine.stop()
    again = make_engine(shared.agent.host, {"http": "5001"})
    again.start(Recorder())
    wait(lambda: watcher.count("joined", "agent") == 2)
    assert dict(watcher.members["agent"].tags) == {"role": "operator's", "http": "5001"}
    assert watcher.payloads == []
    again.stop()
    watching.stop()


def test_agent_refuses_leave(shared: Shared) -> None:
    """If the agent hangs or refuses, `leave` ends in time and returns False."""
    shared.start()
    shared.agent.refusals["tags"] = "no"
    assert not shared.engine.leave(5.0)
    shared.agent.refusals.clear()
    shared.agent.silent.add("tags")
    assert not shared.engine.leave(0.01)
    shared.agent.kill()
    assert not shared.engine.leave(5.0)


def test_agent_restarts(shared: Shared) -> None:
    """A restarted agent gets our tags, and joins members that it knew before. Then `lost` is called."""
    shared.start()
    other = shared.other("other")
    told = list(shared.recorder.told)
    shared.agent.kill()
    wait(lambda: "serf agent lost, reconnecting" in shared.notices.events())
    shared.engine.broadcast("kept", b"until it is back")
    assert shared.engine.alive
    assert states(shared.engine) == {"agent": MemberState.ALIVE, "other": MemberState.ALIVE}
    assert shared.engine.join([(other.host, 7946)]) == 0
    shared.agent_again()
    wait(lambda: shared.recorder.count("lost", "") == 1)
    assert shared.agent.tags == {"http": "5000"}
    assert shared.recorder.told == [*told, ("lost", "")]
    wait(lambda: ("event", {"Name": "kept", "Payload": "until it is back", "Coalesce": False}) in shared.agent.asked)
    assert shared.recorder.payloads == []


def test_changes_during_a_lost_connection(shared: Shared) -> None:
    """After a reconnect, all changes in the meantime are reported."""
    shared.start()
    gone, leaver, changed = (shared.other(name) for name in ("gone", "leaver", "changed"))
    reaped = shared.other("reaped")
    late = FakeAgent(shared.network, "late", fresh_host())
    told = len(shared.recorder.told)
    changed.tags = {"new": "tag"}
    for row in (gone.row("failed"), leaver.row("left"), changed.row(), late.row()):
        shared.agent.miss(row)
    shared.agent._rows.pop(reaped.name)
    shared.agent.drop()
    wait(lambda: shared.recorder.count("lost", "") == 1)
    news = {("failed", "gone"), ("left", "leaver"), ("updated", "changed"), ("joined", "late"), ("failed", "reaped")}
    assert set(shared.recorder.told[told:]) == {*news, ("lost", "")}


def test_missed_events(shared: Shared, monkeypatch: pytest.MonkeyPatch) -> None:
    """Changes without an event are found by the regular request for all members."""
    monkeypatch.setattr(engine_module, "LISTING_INTERVAL_S", 0.01)
    shared.start()
    shared.agent.miss(FakeAgent(shared.network, "quiet", fresh_host()).row())
    wait(lambda: shared.recorder.count("joined", "quiet") == 1)


def test_agent_hangs(shared: Shared, monkeypatch: pytest.MonkeyPatch) -> None:
    """An agent that hangs is found by the regular request, and used again when it answers."""
    monkeypatch.setattr(engine_module, "LISTING_INTERVAL_S", 0.01)
    shared.start()
    # Only the request that hangs gets the short timeout. On a busy machine, the others could miss it too.
    assert shared.engine._connection is not None
    shared.engine._connection._access = AgentAccess(shared.agent.host, RPC_PORT, timeout_s=0.05)
    shared.agent.silent.add("members")
    wait(lambda: "serf agent lost, reconnecting" in shared.notices.events())
    shared.agent.silent.clear()
    wait(lambda: "serf agent is back" in shared.notices.events())
    lost = next(dict(notice.fields) for notice in shared.notices.kept if notice.event.startswith("serf agent lost"))
    assert "did not answer `members` within 0.05 s" in str(lost["reason"])


def test_another_agent_at_the_address(shared: Shared) -> None:
    """If the agent returns with another name, the engine ends, because other nodes know our content by the old name."""
    shared.start()
    shared.agent.kill()
    shared.agent_again("stranger")
    wait(lambda: not shared.engine.alive)
    (failed,) = [notice for notice in shared.notices.kept if notice.event == "gossip engine failed"]
    assert "name changed from agent to stranger" in str(dict(failed.fields)["error"])


def test_invalid_reply(shared: Shared) -> None:
    """An invalid reply ends the connection, but not the engine."""
    shared.start()
    shared.agent.say(b"\xc1\xc1\xc1")
    wait(lambda: shared.recorder.count("lost", "") == 1)
    assert shared.engine.alive


def test_invalid_member(shared: Shared) -> None:
    """Invalid data of another node is ignored."""
    odd = FakeAgent(shared.network, "odd", fresh_host()).row() | {"Addr": b"12345"}
    shared.agent.miss(odd)
    shared.start()
    shared.agent.learn(odd, "member-update")
    shared.other("other")
    assert set(states(shared.engine)) == {"agent", "other"}
    assert shared.recorder.count("lost", "") == 0


def test_reaped_members(shared: Shared) -> None:
    """If the agent deletes a failed member, the engine does so too. The listener gets no second report."""
    shared.start()
    other = shared.other("other")
    other.kill()
    wait(lambda: shared.recorder.count("failed", "other") == 1)
    shared.agent.forget("other")
    wait(lambda: set(states(shared.engine)) == {"agent"})
    assert shared.recorder.told == [("joined", "other"), ("failed", "other")]


def test_broadcasts_without_an_agent(shared: Shared) -> None:
    """The number of waiting broadcasts is limited. Further ones are dropped, which is logged once."""
    shared.start()
    shared.agent.kill()
    wait(lambda: "serf agent lost, reconnecting" in shared.notices.events())
    for number in range(1100):
        shared.engine.broadcast("t", b"%d" % number)
    assert shared.notices.events().count("serf agent is slow or unreachable, broadcasts dropped") == 1
    agent = shared.agent_again()
    wait(lambda: sum(1 for command, _ in agent.asked if command == "event") == 1024)


def test_own_broadcasts(shared: Shared) -> None:
    """This node's own events are not reported. An equal event of another node is reported."""
    shared.start()
    for payload in (b"1", b"1", b"2"):
        shared.engine.broadcast("t", payload)
    wait(lambda: [command for command, _ in shared.agent.asked].count("event") == 3)
    for topic, payload in (("t", b"1"), ("u", b"1"), ("t", b"3")):
        shared.agent.emit({"Event": "user", "Name": topic, "Payload": payload})
    wait(lambda: len(shared.recorder.payloads) == 3)
    assert shared.recorder.payloads == [("t", b"1"), ("u", b"1"), ("t", b"3")]


def test_a_refused_broadcast(shared: Shared) -> None:
    """A refused broadcast is logged, and an equal one of another node still arrives."""
    shared.start()
    other = shared.other("other")
    shared.agent.refusals["event"] = "user event exceeds limit"
    shared.engine.broadcast("t", b"x")
    wait(lambda: "serf agent refuses a broadcast" in shared.notices.events())
    sender = make_engine(other.host)
    sender.start(Recorder())
    sender.broadcast("t", b"x")
    wait(lambda: shared.recorder.payloads == [("t", b"x")])
    sender.stop()


def test_join_without_a_reply(shared: Shared, monkeypatch: pytest.MonkeyPatch) -> None:
    """A join without a reply returns 0, and does not delay anything else."""
    monkeypatch.setattr(connection, "JOIN_TIMEOUT_S", 0.2)
    shared.start()
    shared.agent.silent.add("join")
    joining = gevent.spawn(shared.engine.join, [(HOST, 1)])
    wait(lambda: "join" in dict(shared.agent.asked))
    shared.engine.broadcast("t", b"x")
    wait(lambda: "event" in dict(shared.agent.asked))
    assert not joining.ready()
    assert joining.get(timeout=10) == 0
    assert shared.recorder.count("lost", "") == 0


def test_agent_is_slow_to_announce_tags(shared: Shared) -> None:
    """The agent can time out while it announces tags to slow members, which is no error."""
    shared.agent.refusals["tags"] = "timeout waiting for update broadcast"
    shared.start()
    shared.engine.set_tags({"zone": "a"})
    wait(lambda: [command for command, _ in shared.agent.asked].count("tags") == 2)
    shared.agent.refusals["tags"] = "no"
    shared.engine.set_tags({"zone": "b"})
    wait(lambda: "could not send tags or a broadcast" in shared.notices.events())
    assert [notice.level for notice in shared.notices.kept] == ["warning"]


def test_calls_after_the_end(shared: Shared) -> None:
    """Before the start and after `stop`, calls do nothing. Only `local` raises an error before the start."""
    shared.engine.broadcast("t", b"early")
    assert shared.engine.members() == ()
    assert not shared.engine.leave(0.1)
    with pytest.raises(UsageError):
        shared.engine.local()
    shared.start()
    shared.engine.stop()
    assert not shared.engine.alive
    shared.engine.broadcast("t", b"late")
    assert shared.engine.join([(HOST, 1)]) == 0
    assert not [command for command, _ in shared.agent.asked if command == "event"]


def test_a_broken_listener(shared: Shared) -> None:
    """An error of the listener is logged, and the engine goes on."""

    class Broken(Recorder):
        def joined(self, member: Member) -> None:
            if not self.told:
                self.told.append(("tried", member.name))
                raise RuntimeError("broken listener")
            super().joined(member)

    shared.recorder = Broken()
    shared.start()
    other = FakeAgent(shared.network, "other", fresh_host())
    shared.agent.learn(other.row(), "member-join")
    wait(lambda: "membership listener failed" in shared.notices.events())
    other.kill()
    wait(lambda: shared.recorder.count("failed", "other") == 1)
    assert shared.engine.alive
