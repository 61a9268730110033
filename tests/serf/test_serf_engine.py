"""The engine `serf` passes the tests of all engines, with one Serf agent for each node.

These tests don't cover its differences from the embedded engine; see docs/how-to/serf.md.
"""

from collections.abc import Iterator, Mapping
from itertools import count
from pathlib import Path
from random import Random

import pytest

from gossip.errors import Unreachable
from gossip.membership import MembershipListener
from gossip.serf_agent.connection import AgentAccess
from gossip.serf_agent.engine import SerfAgentEngine
from lab.loopback.engines import PORT, Harness, Notices, fresh_host
from lab.loopback.serf_agent import AgentFailed, SerfAgent
from tests.contracts.membership import MembershipSuite, Recorder, states

#: Agents delay events until none has come for 1 s, at most 3 s.
SETTLE_S = 3.5


class NodeWithAgent(SerfAgentEngine):
    """An engine with its own agent."""

    def __init__(self, name: str, host: str, rpc_port: int, tags: Mapping[str, str]) -> None:
        self.notices = Notices()
        super().__init__(AgentAccess(host, rpc_port), tags, rng=Random(name), notify=self.notices)
        self._agent = SerfAgent(name, host, PORT, rpc_port=rpc_port)

    def start(self, listener: MembershipListener) -> None:
        try:
            self._agent.start()
        except AgentFailed:  # its address is in use, so the engine finds no agent
            self._agent.kill()
        super().start(listener)

    def stop(self) -> None:
        super().stop()
        self._agent.close()


class TestSerfAgentEngine(MembershipSuite):
    """Runs the tests of all engines on the engine `serf`."""

    @pytest.fixture
    def harness(self) -> Iterator[Harness]:
        rpc_ports = count(7373)
        harness = Harness(lambda name, host, tags: NodeWithAgent(name, host, next(rpc_ports), tags), SETTLE_S)
        yield harness
        harness.stop()


def test_an_agent_with_a_token_and_tags_of_its_own(tmp_path: Path) -> None:
    """The engine changes only its own tags on the agent, and `leave` does not stop the agent."""
    token = tmp_path / "token"
    token.write_text("secret\n")
    with SerfAgent("agent", fresh_host(), PORT, {"role": "operators"}, token="secret") as agent:
        access = AgentAccess(agent.host, agent.rpc_port, token)
        engine = SerfAgentEngine(access, {"http": "5000"}, rng=Random(1), notify=Notices())
        engine.start(Recorder())
        assert agent.members()["agent"] == ("alive", {"role": "operators", "http": "5000"})
        assert states(engine).keys() == {"agent"}
        assert engine.leave(5.0)
        engine.stop()
        assert agent.members()["agent"] == ("alive", {"role": "operators", "bye": "1"})


def test_a_token_that_is_missing_or_wrong(tmp_path: Path) -> None:
    """If the agent's RPC token is missing or wrong, the start fails. The error names the option or the file."""
    token = tmp_path / "token"
    token.write_text("wrong\n")
    with SerfAgent("agent", fresh_host(), PORT, token="secret") as agent:
        for file, words in ((None, "--serf-rpc-auth-file"), (token, f"refuses the token in {token}")):
            access = AgentAccess(agent.host, agent.rpc_port, file)
            engine = SerfAgentEngine(access, {}, rng=Random(1), notify=Notices())
            with pytest.raises(Unreachable, match=words):
                engine.start(Recorder())
            engine.stop()
