"""A TCP connection to a Serf agent's RPC.

The agent handles the requests of a connection one after another, so a slow request should have its own connection. One
greenlet reads, and callers write. Any error ends the connection; the engine then opens a new one.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import gevent
from gevent import Greenlet, socket
from gevent.event import AsyncResult, Event
from gevent.lock import RLock

from gossip.errors import Unreachable, WireError
from gossip.serf_agent.rpc import AUTHENTICATION_REQUIRED, AgentReply, AgentRpc
from gossip.wire.fields import Fields

#: The time limit of a join grows by this for each address. The agent tries them one after another, each for up to 10 s.
JOIN_TIMEOUT_S = 10.0
_IPC_VERSION = 1
_PIECE_BYTES = 64 << 10


@dataclass(frozen=True, slots=True)
class AgentAccess:
    """How to reach an agent. `auth_file` contains the agent's RPC token, and is read again for each new connection.

    The agent replies to new tags after it has informed the cluster, which can take 5 s. `timeout_s` must be longer.
    """

    host: str
    port: int
    auth_file: Path | None = None
    timeout_s: float = 10.0

    @property
    def shown(self) -> str:
        """The address as `host:port`, with brackets around an IPv6 host. The `join` request needs this form."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def token(self) -> str | None:
        """Read the agent's RPC token. Raises `Unreachable` if the file is unreadable or empty."""
        if self.auth_file is None:
            return None
        try:
            token = self.auth_file.read_text().strip()
        except OSError as error:
            raise Unreachable(
                f"the agent's token in {self.auth_file} can't be read ({error.strerror}): make it readable for this"
                " process"
            ) from error
        except UnicodeDecodeError:
            # `from None`, because the error's text would contain a part of the token.
            raise Unreachable(f"{self.auth_file} is not a text file: write the agent's rpc_auth into it") from None
        if not token:
            raise Unreachable(f"{self.auth_file} is empty: write the agent's rpc_auth into it")
        return token


class AgentConnection:
    """A connection to an agent. The constructor connects and authenticates, which blocks."""

    def __init__(self, access: AgentAccess, on_event: Callable[[Fields], None]) -> None:
        """`on_event` is called for each event and must not switch greenlets. Raises `Unreachable`."""
        self._access = access
        self._on_event = on_event
        self._rpc = AgentRpc()
        self._waiting: dict[int, AsyncResult[AgentReply]] = {}
        self._writing = RLock()
        self.ended = Event()
        self.reason = ""
        token = access.token()
        try:
            self._socket = socket.create_connection((access.host, access.port), access.timeout_s)
        except OSError as error:
            raise Unreachable(
                f"no Serf agent answers at {access.shown}: {error.strerror or error};"
                " start `serf agent`, or give its RPC address by --serf-rpc-addr"
            ) from error
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.settimeout(None)  # in a quiet cluster, the agent sends nothing for a long time
        self._reader: Greenlet[..., Any] = gevent.spawn(self._read)
        try:
            self.request("handshake", {"Version": _IPC_VERSION})
            if token is not None and self.call("auth", {"AuthKey": token}).error:
                raise Unreachable(
                    f"the Serf agent at {access.shown} refuses the token in {access.auth_file}:"
                    " write the agent's rpc_auth into that file"
                )
        except BaseException:
            self.close()
            raise

    def call(self, command: str, body: Mapping[str, Any] | None = None, timeout_s: float | None = None) -> AgentReply:
        """Send a request and return the reply, which may be an error. Blocks. Raises `Unreachable` after a timeout."""
        limit_s = timeout_s or self._access.timeout_s
        reply = gevent.with_timeout(limit_s, lambda: self._send(command, body).get(), timeout_value=None)
        if reply is None:
            self.fail(f"the Serf agent at {self._access.shown} did not answer `{command}` within {limit_s:g} s")
            raise Unreachable(self.reason)
        return reply

    def request(self, command: str, body: Mapping[str, Any] | None = None) -> Fields:
        """Send a request and return the reply's body. Blocks. Raises `Unreachable`, also if the reply is an error."""
        reply = self.call(command, body)
        if reply.error == AUTHENTICATION_REQUIRED:
            raise Unreachable(
                f"the Serf agent at {self._access.shown} requires a token:"
                " give a file with its rpc_auth by --serf-rpc-auth-file"
            )
        if reply.error:
            raise Unreachable(f"the Serf agent at {self._access.shown} refuses `{command}`: {reply.error}")
        return {} if reply.body is None else reply.body

    def join(self, addresses: Sequence[tuple[str, int]]) -> AgentReply:
        """Make the agent join the cluster at these addresses. Blocks. Raises `Unreachable`."""
        existing = [AgentAccess(host, port).shown for host, port in addresses]
        return self.call("join", {"Existing": existing, "Replay": False}, JOIN_TIMEOUT_S * (len(existing) + 1))

    def fail(self, reason: str) -> None:
        """Mark the connection as ended: all waiting calls raise `Unreachable`. The socket stays open until `close`."""
        if not self.ended.is_set():
            self.reason = reason
            self.ended.set()
        while self._waiting:
            _, reply = self._waiting.popitem()
            reply.set_exception(Unreachable(self.reason))

    def close(self) -> None:
        """Close the connection and wait for the reader. Idempotent. Don't call it in `on_event`."""
        self.fail("closed")
        self._reader.kill()
        self._socket.close()

    def _send(self, command: str, body: Mapping[str, Any] | None) -> AsyncResult[AgentReply]:
        reply: AsyncResult[AgentReply] = AsyncResult()
        with self._writing:
            if self.ended.is_set():
                raise Unreachable(self.reason)
            seq, data = self._rpc.request(command, body)
            self._waiting[seq] = reply
            try:
                self._socket.sendall(data)
            except OSError as error:
                self.fail(f"the Serf agent at {self._access.shown} is lost: {error}")
        return reply

    def _read(self) -> None:
        try:
            while data := self._socket.recv(_PIECE_BYTES):
                for received in self._rpc.feed(data):
                    if reply := self._waiting.pop(received.seq, None):
                        reply.set(received)
                    elif received.body is not None:
                        self._on_event(received.body)
                if len(data) == _PIECE_BYTES:
                    gevent.sleep(0)  # there is more, such as a list of thousands of members: let others run
            reason = "it closed the connection"
        except OSError as error:
            reason = str(error)
        except WireError as error:
            reason = f"the reply is not from a Serf agent ({error}); check the RPC address"
        except Exception as error:  # noqa: BLE001 (the engine must notice every failure)
            reason = f"reading failed: {error!r}"
        self.fail(f"the Serf agent at {self._access.shown} is lost: {reason}")
