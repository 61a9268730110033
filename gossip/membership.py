"""The interface of a membership engine: the members of the cluster, and small broadcasts to all of them.

All engines and fakes pass the tests in `tests/contracts/membership.py`. Engines don't interpret the payloads.

Threading: call an engine only from the gevent hub that called `start`. The engine calls the listener in the same hub,
one method at a time. A listener must neither block nor switch greenlets. It can spawn a greenlet for slow work.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

#: Largest `topic` + `payload` in bytes that every engine can send. A stock Serf agent limits an event to 512 bytes,
#: including the encoding that the agent adds.
MAX_PAYLOAD_BYTES = 460


class MemberState(Enum):
    """The state of a member, as this node sees it. Only ALIVE and SUSPECT members are used as peers."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    LEAVING = "leaving"
    LEFT = "left"
    FAILED = "failed"

    @property
    def takes_part(self) -> bool:
        """Whether other nodes should send requests to the member."""
        return self is MemberState.ALIVE or self is MemberState.SUSPECT

    @property
    def absent(self) -> bool:
        """Whether the member has left or failed, and is only remembered. A LEAVING member still responds."""
        return self is MemberState.LEFT or self is MemberState.FAILED


@dataclass(frozen=True, slots=True)
class Member:
    """A snapshot of one member.

    `name` is new at each start of a node. Only a Serf agent keeps its name after a restart; instead, the tag `start`
    has a new value. The tag `node` has the name that the operator gave the node. `host` is an IPv4 or IPv6 address as
    text, `port` is the gossip port.
    """

    name: str
    host: str
    port: int
    state: MemberState
    tags: Mapping[str, str] = field(default_factory=dict)


class MembershipListener(Protocol):
    """Gets the reports of an engine. Its methods must not block, switch greenlets or raise."""

    def joined(self, member: Member) -> None:
        """A member is new, or has returned after `failed` or `left`. Never called for the local member."""

    def updated(self, member: Member) -> None:
        """A member's tags have changed, or its state has changed between ALIVE, SUSPECT and LEAVING."""

    def left(self, member: Member) -> None:
        """The member has left the cluster."""

    def failed(self, member: Member) -> None:
        """The member has failed. If it returns, `joined` is called."""

    def received(self, topic: str, payload: bytes) -> None:
        """Another node has sent a broadcast. Broadcasts may arrive twice or out of order."""

    def lost(self) -> None:
        """Some broadcasts may be lost, because a queue was full or the Serf agent was unreachable."""


class Membership(Protocol):
    """A membership engine. Only methods whose docstring says that they block may switch greenlets."""

    def start(self, listener: MembershipListener) -> None:
        """Start, at first without other members. Blocks for some ms. Raises `Unreachable` if the address is in use."""

    def join(self, addresses: Sequence[tuple[str, int]]) -> int:
        """Contact these `(host, port)` addresses, and wait for all of them. Return how many responded.

        0 is not an error: the caller decides whether to retry. Unreachable addresses are logged.
        """

    def broadcast(self, topic: str, payload: bytes) -> None:
        """Send a broadcast to all members. Never blocks. Delivery is not guaranteed.

        Raises `UsageError` if `topic` + `payload` is longer than `MAX_PAYLOAD_BYTES`.
        """

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Replace the local member's tags. Raises `UsageError` if their encoding is longer than 512 bytes."""

    def members(self) -> Sequence[Member]:
        """Return all known members, including the local one. Members that left or failed stay for some time.

        The list can contain a change before the listener is called for it.
        """

    def local(self) -> Member:
        """Return the local member."""

    def leave(self, timeout_s: float) -> bool:
        """Leave the cluster. Return whether the other members know it. Blocks until they do, at most `timeout_s`."""

    def stop(self) -> None:
        """Stop and free all resources. Idempotent. Without an earlier `leave`, the other members see a failure."""


class Engine(Membership, Protocol):
    """A membership engine with figures for health checks, metrics and the command `rykte doctor`."""

    @property
    def alive(self) -> bool:
        """Whether the engine takes part in the cluster. False before `start`, after `stop` and after a crash."""

    @property
    def refused(self) -> Mapping[str, int]:
        """Number of refused messages by reason: `foreign` (another cluster) or `malformed`."""

    @property
    def by_stream_only(self) -> frozenset[str]:
        """Names of members that respond to probes by TCP but not by UDP."""
