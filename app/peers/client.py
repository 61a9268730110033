"""Sends HEAD, GET and POST requests to other mirrors, on kept-alive connections.

The host is always the member's gossip address, and the port comes from its tag `http`. So no peer can direct this node
to a third machine. Each request names this node (`access.FORWARDED_BY`), so that it is never forwarded again, and is
signed with the cluster's key. Responses that could mislead this node are accepted only with a proof.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from math import inf

from app.access.access import CONTENT_DIGEST, FORWARDED_BY, Access, content_digest
from app.limited_dict import LimitedDict
from app.net.address import Address, host_port
from app.peers.connection import PeerConnection, PeerStream
from app.peers.errors import Declined, NoConnection, PeerError
from app.peers.health import PeerHealth
from app.peers.http_message import MessageError, ResponseHead, write_request
from app.peers.liveness import LivenessChecker
from app.peers.tags import registry_port
from gossip.membership import Member

#: A healthy peer misses shorter time limits on a busy machine.
_MIN_FAIR_TIMEOUT_S = 1.0
_PROOF_TTL_S = 60.0  # how long a member's proof of the key counts, since keys and the owners of addresses change
_MAX_TRUSTED = 4096  # members whose proof is remembered


def address_of(member: Member) -> Address:
    """Return the address of a member's registry port. Raises `PeerError` if its tag `http` is not a port."""
    port = registry_port(member)
    if port is None:
        raise PeerError("protocol", member.name, f"its tag http={member.tags.get('http', '')[:20]!r} is not a port")
    return member.host, port


def _is_telling(error: PeerError, method: str, timeout_s: float) -> bool:
    """Return whether a request without a response says something about the peer's health.

    A refused message does not: a mirror joins the gossip, and so gets messages, before it opens its port.
    """
    if error.reason != "timeout":
        return method != "POST"
    return isinstance(error, NoConnection) or timeout_s >= _MIN_FAIR_TIMEOUT_S


@dataclass(eq=False)
class Peers:
    """The client side of HTTP between mirrors. Used from one hub; methods switch greenlets and raise `PeerError`."""

    node_name: str
    access: Access
    #: Whether members may lack the key, because this node does not encrypt the gossip. Requests name images and
    #: digests, so each member must then prove the key before it gets one.
    doubts_members: bool
    #: Gets the outcome of each request.
    health: PeerHealth = field(default_factory=lambda: PeerHealth(time.monotonic))
    #: Maximum time to open a connection. A dead node delays a request by this time. A longer timeout would not help,
    #: since the kernel repeats a lost packet only after 1 s. A shorter one would exclude nodes on other continents.
    connect_timeout_s: float = 0.3
    #: How long to keep an idle connection. It must be shorter than `Connection.idle_s`, so that a request seldom meets
    #: a closed connection. Each request to any peer closes those that were idle for longer.
    idle_s: float = 4.0
    max_idle: int = 256  # maximum number of idle connections to all peers together
    #: Idle connections. Those that have been idle the longest come first.
    idle: list[PeerConnection] = field(default_factory=list, init=False)
    _trusted_until: LimitedDict[Address, float] = field(default_factory=lambda: LimitedDict(_MAX_TRUSTED), init=False)
    _closed: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self.liveness = LivenessChecker(self._connect_only, time.monotonic)

    def head(
        self, member: Member, path: str, headers: Mapping[str, str], timeout_s: float, connect_s: float | None = None
    ) -> ResponseHead:
        """Send a HEAD request. This takes at most `timeout_s`. `connect_s` replaces `connect_timeout_s`."""
        stream = self._request("HEAD", member, path, headers, b"", timeout_s, connect_s or self.connect_timeout_s)
        stream.close()
        return stream.head

    def get(
        self, member: Member, path: str, headers: Mapping[str, str], timeout_s: float, connect_s: float | None = None
    ) -> PeerStream:
        """Like `head`, but with GET. Return when the head has arrived. The caller must close the stream."""
        return self._request("GET", member, path, headers, b"", timeout_s, connect_s or self.connect_timeout_s)

    def post(self, member: Member, path: str, body: bytes, limit: int, timeout_s: float = 5.0) -> bytes:
        """Send `body`, maybe twice. Return the response's body, of at most `limit` bytes. Raises `PeerError`."""
        deadline = time.monotonic() + timeout_s
        connect_s = self.connect_timeout_s
        headers = {"Content-Type": "application/octet-stream", CONTENT_DIGEST: content_digest(body)}
        with closing(self._request("POST", member, path, headers, body, timeout_s, connect_s)) as stream:
            head = stream.head
            if head.status != 200:
                raise Declined(member.name, head.status, f"does not answer {path}")
            if stream.length > limit:
                problem = f"answered {path} with {stream.length} bytes, the limit is {limit}"
                raise PeerError("protocol", member.name, problem)
            received = stream.read(limit, deadline)
        if head.headers.get(CONTENT_DIGEST.lower()) != content_digest(received):
            raise PeerError("corrupt", member.name, f"sent a body for {path} that does not match its Content-Digest")
        return received

    def forget(self, member: Member, idle_s: float = 0.0) -> None:
        """Close the connections to the member that have been idle for `idle_s`. Running requests end by themselves."""
        before = time.monotonic() - idle_s
        self._drop([each for each in self.idle if each.peer == member.name and each.idle_since <= before])

    def forget_member(self, member: Member) -> None:
        """Forget a member that has left or failed: its connections, and how it has behaved."""
        self.forget(member)
        self.health.forget(member.name)

    def close(self) -> None:
        """Close all idle connections, and keep none from now on. Idempotent."""
        self._closed = True
        self.liveness.stop()
        self._drop(self.idle[:])

    def _connect_only(self, member: Member, timeout_s: float) -> None:
        PeerConnection(member.name, *address_of(member), timeout_s).close()

    def _request(
        self,
        method: str,
        member: Member,
        path: str,
        headers: Mapping[str, str],
        body: bytes,
        timeout_s: float,
        connect_s: float,
    ) -> PeerStream:
        """Sign and send a request. Return when the head of a response that can be trusted has arrived."""
        address = address_of(member)
        authorization, message = self._signed(method, member, path, headers, body)
        asked_at = time.monotonic()
        try:
            if self.doubts_members and asked_at >= self._trusted_until.get(address, -inf):
                self._demand_proof(member, timeout_s, connect_s)
            connection, head, early = self._send_with_retry(member.name, address, message, timeout_s, connect_s)
        except PeerError as error:
            if _is_telling(error, method, timeout_s):
                is_connected = not isinstance(error, NoConnection)
                is_refused = error.reason == "refused"
                self.health.record_no_response(member.name, asked_at, is_connected=is_connected, is_refused=is_refused)
            raise
        self.health.record_response(member.name, None if method == "POST" else time.monotonic() - asked_at)
        length = 0 if method == "HEAD" else head.content_length
        try:
            self._check(member.name, authorization, head)
            if length is None or len(early) > length:
                raise PeerError("protocol", member.name, "sent a body without a length, or a longer one than it said")
        except PeerError:
            connection.close()
            self.health.record_failure(member.name)
            raise
        return PeerStream(member, head, connection, early, length, self._settle)

    def _signed(
        self, method: str, member: Member, path: str, headers: Mapping[str, str], body: bytes = b""
    ) -> tuple[str, bytes]:
        """Return the signature of a request, and the whole request."""
        host = host_port(*address_of(member))
        authorization = self.access.sign(method, host, path, headers)
        signed = {**headers, FORWARDED_BY: self.node_name}
        if authorization:
            signed["Authorization"] = authorization
        try:
            return authorization, write_request(method, host, path, signed, body)
        except MessageError as error:
            raise PeerError("protocol", member.name, f"the request is not valid: {error}") from error

    def _demand_proof(self, member: Member, timeout_s: float, connect_s: float) -> None:
        """Send a request that reveals nothing. Raises `PeerError` unless the response has a proof."""
        address = address_of(member)
        authorization, message = self._signed("HEAD", member, "/v2/", {})
        connection, head, early = self._send_with_retry(member.name, address, message, timeout_s, connect_s)
        self._settle(connection, head.status == 200 and head.keeps_alive and not early)
        self._check(member.name, authorization, head)
        if head.status != 200:
            raise Declined(member.name, head.status, "did not prove that it has a key of this cluster")
        self._trusted_until[address] = time.monotonic() + _PROOF_TTL_S

    def _check(self, peer: str, authorization: str, head: ResponseHead) -> None:
        """Raise `PeerError` if this response must not be used. `authorization` is the signature of the request."""
        if head.status == 401:
            problem = (
                "does not accept this node's credential (HTTP 401): compare the key files (--key-file) and the clocks"
                " of both nodes"
            )
            raise PeerError("denied", peer, problem)
        # errors need no proof, since some are sent before the access check
        if head.status < 400 and not self.access.is_genuine(authorization, head.status, head.headers):
            problem = "can't prove that it has a key of this cluster: is another program at its address?"
            raise PeerError("denied", peer, problem)

    def _send_with_retry(
        self, peer: str, address: Address, message: bytes, timeout_s: float, connect_s: float
    ) -> tuple[PeerConnection, ResponseHead, bytes]:
        """Like `_send`, but sends the request again if this process has stood still during a timeout."""
        asked_at = time.monotonic()
        try:
            return self._send(peer, address, message, timeout_s, connect_s)
        except PeerError as error:
            # If this took 0.2 s longer than the limit, this process stood still, and the peer had no time to respond.
            if error.reason != "timeout" or time.monotonic() < asked_at + timeout_s + 0.2:
                raise
        return self._send(peer, address, message, timeout_s, connect_s)

    def _send(
        self, peer: str, address: Address, message: bytes, timeout_s: float, connect_s: float
    ) -> tuple[PeerConnection, ResponseHead, bytes]:
        """Send one request and read the head of its response. Replaces a pooled connection that is dead."""
        deadline = time.monotonic() + timeout_s
        pooled = self._pooled(peer)
        if pooled is not None:
            try:
                return pooled, *pooled.request(message, deadline)
            except PeerError as error:
                # The peer may have closed the pooled connection while it was idle. Then open a new one.
                if error.reason != "closed":
                    raise
        connect_s = min(connect_s, max(0.001, deadline - time.monotonic()))
        connection = PeerConnection(peer, *address, connect_s)
        return connection, *connection.request(message, deadline)

    def _pooled(self, peer: str) -> PeerConnection | None:
        """Return the idle connection of this peer that was used last, or None. Closes all that were idle for too long.

        On such a connection, a request to a crashed machine would wait longer than `connect_timeout_s`.
        """
        while self.idle and time.monotonic() - self.idle[0].idle_since > self.idle_s:
            self.idle.pop(0).close()
        for connection in self.idle[::-1]:
            if connection.peer == peer:
                self.idle.remove(connection)
                if connection.usable:
                    return connection
                connection.close()
        return None

    def _settle(self, connection: PeerConnection, reusable: bool) -> None:
        """Keep the connection after a request, or close it."""
        if not reusable or self._closed:
            connection.close()
            return
        connection.idle_since = time.monotonic()
        self.idle.append(connection)
        self._drop(self.idle[: -self.max_idle])

    def _drop(self, connections: Sequence[PeerConnection]) -> None:
        for each in connections:
            self.idle.remove(each)
            each.close()
