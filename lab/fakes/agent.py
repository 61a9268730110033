"""A fake `serf agent`. It has the real RPC port, but does not gossip.

Nodes find each other by gossip. A node can leave that to HashiCorp's program Serf, and control it over its RPC port.
Our client for that is the *engine* `serf`. Its tests need an agent that misbehaves on demand, for example:

    agent = FakeAgents().agent("a", "127.0.0.2")
    agent.silent.add("members")     # the command `members` now gets no reply

The RPC protocol is a stream of msgpack objects. A request is a header with a `Command` and a number `Seq`, and for some
commands a body. A reply is a header with that `Seq` and an `Error`, and again maybe a body. After the command `stream`,
the agent also sends each *event*, such as a new member or a broadcast, as a further reply with that command's `Seq`.

The agents of one `FakeAgents` know each other after a join. An event on one agent reaches all others at once. With fake
agents, the engine passes `tests/contracts/membership.py`, as it does with real ones.
"""

import ipaddress
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgpack
from gevent import socket
from gevent.server import StreamServer

RPC_PORT = 7373
GOSSIP_PORT = 7946
#: Serf's limit for a member's *tags*, which are its labels, after their encoding.
_MAX_TAGS_BYTES = 512
#: Go keeps an IPv4 address as an IPv6 address with this prefix, and Serf sends it so.
_IPV4_PREFIX = bytes(10) + b"\xff\xff"
_COMMANDS_WITH_BODY = frozenset({"handshake", "auth", "event", "join", "tags", "stream"})


class FakeAgents:
    """The network between fake agents."""

    def __init__(self) -> None:
        #: The agents by their hosts.
        self.running: dict[str, FakeAgent] = {}

    def agent(self, name: str, host: str, **more: Any) -> FakeAgent:
        """Return a new agent that listens on its RPC port."""
        return FakeAgent(self, name, host, **more)

    def stop(self) -> None:
        """Stop all running agents."""
        for agent in list(self.running.values()):
            agent.kill()


@dataclass
class _Session:
    """One RPC connection, on the agent's side."""

    socket: socket.socket
    has_handshake: bool = False
    is_authenticated: bool = False
    #: The `Seq` of each command `stream`.
    streams: list[int] = field(default_factory=list)

    def reply(self, seq: int, body: dict[str, Any] | None = None, *, error: str = "") -> None:
        packer = msgpack.Packer(use_bin_type=True)  # like Serf agents, which use different types for bytes and text
        data = packer.pack({"Seq": seq, "Error": error})
        if body is not None:
            data += packer.pack(body)
        with suppress(OSError):  # the client has disconnected
            self.socket.sendall(data)


def _read_requests(client: socket.socket) -> Iterator[tuple[dict[str, Any], Any]]:
    """Yield the header of each request and its body or None, until the client disconnects."""
    unpacker = msgpack.Unpacker(raw=False, unicode_errors="surrogateescape")
    pending_header: dict[str, Any] | None = None
    while data := client.recv(65536):
        unpacker.feed(data)
        for item in unpacker:
            if pending_header is not None:
                yield pending_header, item
                pending_header = None
            elif item["Command"] in _COMMANDS_WITH_BODY:
                pending_header = item
            else:
                yield item, None


class FakeAgent:
    """One agent. Set the public attributes to make it misbehave."""

    def __init__(self, network: FakeAgents, name: str, host: str, *, auth_key: str = "") -> None:
        self.name = name
        self.host = host
        self.auth_key = auth_key
        self.tags: dict[str, str] = {}
        #: Commands that get no reply.
        self.silent: set[str] = set()
        #: Commands that get this error.
        self.refusals: dict[str, str] = {}
        #: Commands that get these bytes instead of a reply.
        self.garbage: dict[str, bytes] = {}
        #: The command and the body of each request so far.
        self.asked: list[tuple[str, Any]] = []
        self._network = network
        #: A *row* for each member that this agent knows, by name. It has the form of the RPC: see `row`.
        self._rows: dict[str, dict[str, Any]] = {}
        self._sessions: list[_Session] = []
        self._server = StreamServer((host, RPC_PORT), self._serve)
        self._server.start()
        network.running[host] = self
        self._rows[name] = self.row()

    # -- methods for tests --

    def row(self, status: str = "alive") -> dict[str, Any]:
        """Return this agent's entry in a list of members."""
        address = ipaddress.ip_address(self.host).packed
        return {
            "Name": self.name,
            "Addr": _IPV4_PREFIX + address if len(address) == 4 else address,
            "Port": GOSSIP_PORT,
            "Tags": dict(self.tags),
            "Status": status,
            "ProtocolCur": 2,
        }

    def kill(self) -> None:
        """Simulate a crash: the connections break, and the other agents mark this one as failed."""
        self.drop()
        self._server.stop(timeout=1)
        if self._network.running.pop(self.host, None) is not None:
            for other in self._others():
                other.learn(self.row("failed"), "member-failed")

    def drop(self) -> None:
        """Close all RPC connections."""
        for session in self._sessions:
            with suppress(OSError):  # the client has closed it first
                session.socket.shutdown(socket.SHUT_RDWR)
        self._sessions.clear()

    def learn(self, row: dict[str, Any], event: str) -> None:
        """Add a member, and send the event to all clients that subscribed to events."""
        self._rows[row["Name"]] = row
        self.emit({"Event": event, "Members": [row]})

    def forget(self, name: str) -> None:
        """Delete a member, and send the event `member-reap` to all clients that subscribed to events."""
        row = self._rows.pop(name)
        self.emit({"Event": "member-reap", "Members": [row]})

    def miss(self, row: dict[str, Any]) -> None:
        """Add a member without sending an event, as if the agent had dropped the event."""
        self._rows[row["Name"]] = row

    def emit(self, body: dict[str, Any]) -> None:
        """Send an event to all clients that subscribed to events."""
        for session in list(self._sessions):
            for seq in session.streams:
                session.reply(seq, body)

    def say(self, data: bytes) -> None:
        """Send these bytes to all clients."""
        for session in list(self._sessions):
            session.socket.sendall(data)

    def knows(self, name: str) -> bool:
        return name in self._rows

    # -- the agent --

    def _others(self) -> list[FakeAgent]:
        """Return the other running agents of its cluster."""
        return [agent for agent in self._network.running.values() if agent is not self and agent.knows(self.name)]

    def _serve(self, client: socket.socket, _address: object) -> None:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # like Go's listeners
        session = _Session(client)
        self._sessions.append(session)
        with suppress(OSError):
            for header, body in _read_requests(client):
                self._answer(session, header["Command"], header["Seq"], body)
        if session in self._sessions:
            self._sessions.remove(session)

    def _answer(self, session: _Session, command: str, seq: int, body: Any) -> None:
        self.asked.append((command, body))
        if command in self.silent:
            return
        if command in self.garbage:
            session.socket.sendall(self.garbage[command])
            return

        error = self._access_error(session, command) or self.refusals.get(command, "")
        if error:
            session.reply(seq, error=error)
            return

        handlers: dict[str, Callable[[_Session, int, Any], None]] = {
            "handshake": self._handshake,
            "auth": self._auth,
            "stats": self._stats,
            "members": self._members,
            "event": self._event,
            "tags": self._set_tags,
            "join": self._join,
            "stream": self._stream,
        }
        handlers[command](session, seq, body)

    def _access_error(self, session: _Session, command: str) -> str:
        """Return why this session may not send the command yet, or an empty text."""
        if not session.has_handshake and command != "handshake":
            return "Handshake required"
        if self.auth_key and not session.is_authenticated and command not in ("handshake", "auth"):
            return "Authentication required"
        return ""

    # -- one handler for each command --

    def _handshake(self, session: _Session, seq: int, body: Any) -> None:
        session.has_handshake = body["Version"] == 1
        session.reply(seq, error="" if session.has_handshake else "Unsupported IPC version")

    def _auth(self, session: _Session, seq: int, body: Any) -> None:
        session.is_authenticated = body["AuthKey"] == self.auth_key
        session.reply(seq, error="" if session.is_authenticated else "Invalid authentication token")

    def _stats(self, session: _Session, seq: int, _body: Any) -> None:
        session.reply(seq, {"agent": {"name": self.name}, "serf": {"members": "1"}})

    def _members(self, session: _Session, seq: int, _body: Any) -> None:
        session.reply(seq, {"Members": list(self._rows.values())})

    def _event(self, session: _Session, seq: int, body: Any) -> None:
        payload = body["Payload"].encode(errors="surrogateescape")  # the client sends bytes and text as the same type
        event = {"Event": "user", "LTime": 1, "Name": body["Name"], "Payload": payload, "Coalesce": False}
        self.emit(event)
        session.reply(seq)
        for other in self._others():
            other.emit(event)

    def _set_tags(self, session: _Session, seq: int, body: Any) -> None:
        tags = {name: value for name, value in self.tags.items() if name not in body["DeleteTags"]} | body["Tags"]
        if len(msgpack.packb(tags)) >= _MAX_TAGS_BYTES:
            session.reply(seq, error="Encoded length of tags exceeds limit of 512 bytes")
            return
        self.tags = tags
        self._rows[self.name] = self.row()
        session.reply(seq)
        for agent in (self, *self._others()):
            agent.learn(self.row(), "member-update")

    def _join(self, session: _Session, seq: int, body: Any) -> None:
        reached = 0
        for address in body["Existing"]:
            host = address.rpartition(":")[0].strip("[]")  # of `host:port` or `[IPv6]:port`
            other = self._network.running.get(host)
            if other is not None:
                reached += 1
                self._meet(other)
        failed = len(body["Existing"]) - reached
        session.reply(seq, {"Num": reached}, error=f"{failed} nodes don't answer" if failed else "")

    def _meet(self, peer: FakeAgent) -> None:
        """Merge the clusters of two agents."""
        mine = [self, *self._others()]
        theirs = [peer, *peer._others()]
        for here in mine:
            for there in theirs:
                if here is not there:
                    here.learn(there.row(), "member-join")
                    there.learn(here.row(), "member-join")

    def _stream(self, session: _Session, seq: int, body: Any) -> None:
        assert "user" in body["Type"], "the fake can't filter events, so a client must also subscribe to broadcasts"
        session.streams.append(seq)
        session.reply(seq)
