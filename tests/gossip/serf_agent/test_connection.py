"""Connections to an agent: authentication, replies, and errors with a reason."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gevent
import pytest
from gevent import Timeout, socket

from gossip.errors import Unreachable
from gossip.serf_agent.connection import AgentAccess, AgentConnection
from lab.fakes.agent import RPC_PORT, FakeAgent, FakeAgents
from lab.loopback.engines import fresh_host, wait


@pytest.fixture
def agent() -> Iterator[FakeAgent]:
    network = FakeAgents()
    yield network.agent("agent", fresh_host())
    network.stop()


def connect(agent: FakeAgent, auth_file: Path | None = None, records: list[Any] | None = None) -> AgentConnection:
    heard = [] if records is None else records
    return AgentConnection(AgentAccess(agent.host, RPC_PORT, auth_file, timeout_s=5.0), heard.append)


def test_the_token(agent: FakeAgent, tmp_path: Path) -> None:
    """The agent's RPC token is read for each connection. If it is missing or wrong, the error says what to do."""
    agent.auth_key = "secret"
    token = tmp_path / "token"
    token.write_text("secret\n")
    connection = connect(agent, token)
    assert connection.request("members")
    connection.close()
    token.write_text("wrong")
    with pytest.raises(Unreachable, match=rf"refuses the token in {token}"):
        connect(agent, token)
    for text in ("", "\n"):
        token.write_text(text)
        with pytest.raises(Unreachable, match="is empty"):
            connect(agent, token)
    token.write_bytes(b"\xff")
    with pytest.raises(Unreachable, match="is not a text file: write"):
        connect(agent, token)
    with pytest.raises(Unreachable, match=r"can't be read \(No such file or directory\): make it readable"):
        connect(agent, tmp_path / "missing")
    without = connect(agent)
    with pytest.raises(Unreachable, match="--serf-rpc-auth-file"):
        without.request("members")
    without.close()


def test_a_refusal(agent: FakeAgent) -> None:
    """`request` raises the agent's error, `call` returns it. The connection stays open."""
    agent.refusals["event"] = "not today"
    connection = connect(agent)
    event = {"Name": "n", "Payload": b"", "Coalesce": False}
    with pytest.raises(Unreachable, match="refuses `event`: not today"):
        connection.request("event", event)
    assert connection.call("event", event).error == "not today"
    assert connection.request("members")
    connection.close()


def test_agent_closes_the_connection(agent: FakeAgent) -> None:
    """If the agent closes the connection, pending and later calls raise an error with the reason."""
    connection = connect(agent)
    agent.silent.add("stats")
    waiting = gevent.spawn(connection.call, "stats")
    wait(lambda: ("stats", None) in agent.asked)
    agent.drop()
    with pytest.raises(Unreachable, match="closed the connection"):
        waiting.get(timeout=10)
    with pytest.raises(Unreachable, match="closed the connection"):
        connection.call("stats")
    connection.close()


def test_a_silent_agent(agent: FakeAgent) -> None:
    """A call without a reply in time ends the connection, because the reply could come later."""
    connection = connect(agent)
    agent.silent.add("stats")
    with pytest.raises(Unreachable, match=r"did not answer `stats` within 0.01 s"):
        connection.call("stats", timeout_s=0.01)
    assert connection.ended.is_set()
    connection.close()


def test_timeout_of_the_caller(agent: FakeAgent) -> None:
    """A timeout of the caller does not end the connection."""
    connection = connect(agent)
    agent.silent.add("stats")
    with pytest.raises(Timeout), Timeout(0.01):
        connection.call("stats")
    assert connection.request("members")
    connection.close()


def test_several_calls_at_once(agent: FakeAgent) -> None:
    """Each call gets its own reply."""
    records: list[Any] = []
    connection = connect(agent, records=records)
    connection.request("stream", {"Type": "user"})
    calls = [gevent.spawn(connection.request, command) for command in ("members", "stats") * 20]
    agent.emit({"Event": "user", "Name": "n", "Payload": b""})
    answers = [call.get(timeout=10) for call in calls]
    assert [b"Members" in answer for answer in answers] == [True, False] * 20
    assert len(records) == 1
    connection.close()


def test_no_answer_to_the_handshake(agent: FakeAgent) -> None:
    """An agent that does not answer the handshake raises an error, and the socket is closed."""
    agent.silent.add("handshake")
    with pytest.raises(Unreachable, match="did not answer `handshake`"):
        AgentConnection(AgentAccess(agent.host, RPC_PORT, timeout_s=0.01), lambda record: None)


def test_a_slow_agent() -> None:
    """A reply that arrives byte by byte is read."""
    answers = (b"\x82\xa3Seq\x01\xa5Error\xa0", b"\x82\xa3Seq\x02\xa5Error\xa0\x81\xa7Members\x90")

    def trickle(server: socket.socket) -> None:
        client, _ = server.accept()
        with client:
            for answer in answers:
                client.recv(1 << 16)
                for byte in answer:
                    client.sendall(bytes((byte,)))
                    gevent.sleep(0)

    with socket.create_server((fresh_host(), RPC_PORT)) as server:
        slow = gevent.spawn(trickle, server)
        connection = AgentConnection(AgentAccess(server.getsockname()[0], RPC_PORT), lambda record: None)
        assert connection.request("members") == {b"Members": []}
        connection.close()
        slow.join(timeout=10)


def test_ipv6_address() -> None:
    """An IPv6 address is shown in brackets."""
    assert AgentAccess("::1", 7373).shown == "[::1]:7373"
    assert AgentAccess("127.0.0.1", 7373).shown == "127.0.0.1:7373"
