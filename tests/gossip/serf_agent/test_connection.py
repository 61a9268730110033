"""Tests for a connection to the RPC port of a Serf agent: its token, its replies, and errors that give a reason.

The agent is a fake on a real socket. A test can put a command into `agent.silent`, so that it gets no reply, or into
`agent.refusals`, so that it gets an error. `request("members")` serves as the proof that a connection works.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import gevent
import msgpack
import pytest
from gevent import Timeout, socket

from gossip.errors import Unreachable
from gossip.serf_agent.connection import AgentAccess, AgentConnection
from lab.fakes.agent import RPC_PORT, FakeAgent, FakeAgents
from lab.loopback.engines import fresh_host
from lab.waiting import wait_until


@pytest.fixture
def agent() -> Iterator[FakeAgent]:
    network = FakeAgents()
    yield network.agent("agent", fresh_host())
    network.stop()


def ignore_event(_event: object) -> None:
    pass


def connect(agent: FakeAgent, token_file: Path | None = None) -> AgentConnection:
    return AgentConnection(AgentAccess(agent.host, RPC_PORT, token_file, timeout_s=5.0), ignore_event)


@pytest.fixture
def connection(agent: FakeAgent) -> Iterator[AgentConnection]:
    with closing(connect(agent)) as connection:
        yield connection


# -- the token --


def test_the_token_is_read_again_for_each_connection(agent: FakeAgent, tmp_path: Path) -> None:
    agent.auth_key = "secret"
    token_file = tmp_path / "token"

    token_file.write_text("secret\n")
    with closing(connect(agent, token_file)) as connection:
        assert connection.request("members")

    token_file.write_text("wrong")
    with pytest.raises(Unreachable, match=f"refuses the token in {token_file}"):
        connect(agent, token_file)


@pytest.mark.parametrize(
    ("content", "error"),
    [
        pytest.param(b"", "is empty", id="empty"),
        pytest.param(b"\n", "is empty", id="only a newline"),
        pytest.param(b"\xff", "is not a text file: write", id="binary"),
    ],
)
def test_an_invalid_token_file_is_refused(agent: FakeAgent, tmp_path: Path, content: bytes, error: str) -> None:
    agent.auth_key = "secret"
    token_file = tmp_path / "token"
    token_file.write_bytes(content)

    with pytest.raises(Unreachable, match=error):
        connect(agent, token_file)


def test_the_error_about_a_missing_token_file_says_what_to_do(agent: FakeAgent, tmp_path: Path) -> None:
    agent.auth_key = "secret"

    with pytest.raises(Unreachable, match=r"can't be read \(No such file or directory\): make it readable"):
        connect(agent, tmp_path / "missing")


def test_if_the_agent_wants_a_token_and_we_have_none_the_error_names_the_option(agent: FakeAgent) -> None:
    agent.auth_key = "secret"

    with closing(connect(agent)) as connection, pytest.raises(Unreachable, match="--serf-rpc-auth-file"):
        connection.request("members")


# -- replies --


def test_request_raises_a_refusal_and_call_returns_it_and_the_connection_stays_open(
    agent: FakeAgent, connection: AgentConnection
) -> None:
    agent.refusals["event"] = "not today"
    event = {"Name": "n", "Payload": b"", "Coalesce": False}

    with pytest.raises(Unreachable, match="refuses `event`: not today"):
        connection.request("event", event)
    assert connection.call("event", event).error == "not today"

    assert connection.request("members")


def test_concurrent_requests_get_their_own_replies_even_if_an_event_comes_between(agent: FakeAgent) -> None:
    events: list[Any] = []
    commands = ["members", "stats"] * 20
    with closing(AgentConnection(AgentAccess(agent.host, RPC_PORT, timeout_s=5.0), events.append)) as connection:
        connection.request("stream", {"Type": "user"})  # subscribes to user events

        requests = [gevent.spawn(connection.request, command) for command in commands]
        agent.emit({"Event": "user", "Name": "n", "Payload": b""})
        replies = [request.get(timeout=10) for request in requests]

    answered_commands = ["members" if b"Members" in reply else "stats" for reply in replies]
    assert answered_commands == commands
    assert len(events) == 1


def test_a_reply_that_arrives_byte_by_byte_is_read() -> None:
    handshake_reply = msgpack.packb({"Seq": 1, "Error": ""})
    members_reply = msgpack.packb({"Seq": 2, "Error": ""}) + msgpack.packb({"Members": []})

    def reply_slowly(server: socket.socket) -> None:
        client, _ = server.accept()
        with client:
            for reply in (handshake_reply, members_reply):
                client.recv(1 << 16)
                for byte in reply:
                    client.sendall(bytes((byte,)))
                    gevent.sleep(0)

    host = fresh_host()
    with socket.create_server((host, RPC_PORT)) as server:
        slow_agent = gevent.spawn(reply_slowly, server)
        with closing(AgentConnection(AgentAccess(host, RPC_PORT), ignore_event)) as connection:
            assert connection.request("members") == {b"Members": []}
        slow_agent.join(timeout=10)


# -- missing replies --


def test_if_the_agent_closes_the_connection_pending_and_later_calls_fail(
    agent: FakeAgent, connection: AgentConnection
) -> None:
    agent.silent.add("stats")
    pending_call = gevent.spawn(connection.call, "stats")
    wait_until("the agent gets `stats`", lambda: agent.asked, satisfies=lambda requests: ("stats", None) in requests)

    agent.drop()

    with pytest.raises(Unreachable, match="closed the connection"):
        pending_call.get(timeout=10)
    with pytest.raises(Unreachable, match="closed the connection"):
        connection.call("stats")


def test_a_call_that_times_out_ends_the_connection_because_its_reply_could_still_come(
    agent: FakeAgent, connection: AgentConnection
) -> None:
    agent.silent.add("stats")

    with pytest.raises(Unreachable, match=r"did not answer `stats` within 0.01 s"):
        connection.call("stats", timeout_s=0.01)

    assert connection.ended.is_set()


def test_a_gevent_timeout_of_the_caller_does_not_end_the_connection(
    agent: FakeAgent, connection: AgentConnection
) -> None:
    agent.silent.add("stats")

    with pytest.raises(Timeout), Timeout(0.01):
        connection.call("stats")

    assert connection.request("members")


def test_a_connection_fails_if_the_agent_does_not_answer_the_handshake(agent: FakeAgent) -> None:
    """The check that runs after every test also shows that the socket is closed."""
    agent.silent.add("handshake")

    with pytest.raises(Unreachable, match="did not answer `handshake`"):
        AgentConnection(AgentAccess(agent.host, RPC_PORT, timeout_s=0.01), ignore_event)


def test_errors_show_an_ipv6_address_in_brackets() -> None:
    assert AgentAccess("::1", 7373).shown == "[::1]:7373"
    assert AgentAccess("127.0.0.1", 7373).shown == "127.0.0.1:7373"
