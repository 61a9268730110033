"""The messages of memberlist and Serf, as dataclasses.

The attributes are named like Go's fields (memberlist `net.go` and `state.go`, Serf `messages.go`), in Python's
spelling. Their types also say how to read the fields; see `fields.Layout`. Addresses are packed: 4 bytes for IPv4, 16
for IPv6. Node names are decoded with `surrogateescape`, so that names with any bytes can be forwarded unchanged.
"""

from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from typing import Annotated, Any

from gossip.errors import WireError
from gossip.wire import fields

#: Senders use at most 512 bytes (memberlist's `MetaMaxSize`), but receivers accept more.
MAX_META_BYTES = 1024
#: A node announces six version numbers. Newer releases of memberlist or Serf might add some.
_MAX_VERSIONS = 16


class WireState(IntEnum):
    """The state of a node in a push/pull, from best to worst."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


def _state(value: Any) -> WireState:
    number = fields.uint32(value)
    if number > WireState.LEFT:
        raise WireError(f"{number} is not a state, 0 (alive) to 3 (left)")
    return WireState(number)


def _versions(value: Any) -> bytes:
    """Read version numbers, which some agents send as an array."""
    try:
        return fields.raw(bytes(value) if isinstance(value, list) else value, _MAX_VERSIONS)
    except (TypeError, ValueError) as error:
        raise WireError(f"not a list of version numbers: {error}") from error


def _times(value: Any) -> dict[str, int]:
    return {fields.text(name): fields.uint64(time) for name, time in fields.mapping(value or {}).items()}


Bool = Annotated[bool, fields.boolean]
Uint16 = Annotated[int, fields.uint16]
Uint32 = Annotated[int, fields.uint32]
Uint64 = Annotated[int, fields.uint64]
LTime = Annotated[Uint64, "LTime"]
Id = Annotated[Uint32, "ID"]
Text = Annotated[str, fields.text]
Texts = Annotated[tuple[str, ...], fields.names]
Name = Annotated[str, fields.node_name]
Sender = Annotated[Text, "From"]
Bytes = Annotated[bytes, fields.raw]
Address = Annotated[bytes, fields.address]
OptionalAddress = Annotated[bytes, lambda value: fields.address(value) if value else b""]
Meta = Annotated[bytes, partial(fields.raw, max_bytes=MAX_META_BYTES)]
LongText = Annotated[str, partial(fields.text, max_bytes=9216)]  # Serf's largest limit for an event
#: Six version numbers: the lowest, highest and current version of memberlist's protocol, then the same for Serf's.
Versions = Annotated[bytes, _versions, "Vsn"]
#: The versions that stock Serf agents and this program announce.
SERF_VERSIONS: Versions = bytes((1, 5, 2, 2, 5, 5))


@dataclass(frozen=True, slots=True)
class Ping:
    """`node` is the name of the node that should respond; empty for any node.

    The ack goes to the source address if the receiver's member table confirms it, else to where the packet came from.
    """

    seq_no: Uint32
    node: Text
    source_addr: OptionalAddress = b""
    source_port: Uint16 = 0
    source_node: Text = ""


@dataclass(frozen=True, slots=True)
class IndirectPing:
    """Asks the receiver to ping `node` at `target` and `port`. With `nack`, the receiver also reports a missing ack."""

    seq_no: Uint32
    target: Address
    port: Uint16
    node: Text
    nack: Bool = False
    source_addr: OptionalAddress = b""
    source_port: Uint16 = 0
    source_node: Text = ""


@dataclass(frozen=True, slots=True)
class Ack:
    """The response to a ping. Serf agents put their network coordinate into `payload`."""

    seq_no: Uint32
    payload: Bytes = b""


@dataclass(frozen=True, slots=True)
class Nack:
    """The response to an indirect ping whose target did not respond in time."""

    seq_no: Uint32


@dataclass(frozen=True, slots=True)
class Suspect:
    """`sender` got no response from `node`."""

    incarnation: Uint32
    node: Name
    sender: Sender


@dataclass(frozen=True, slots=True)
class Alive:
    """A node is alive at this address. `meta` holds its tags."""

    incarnation: Uint32
    node: Name
    addr: Address
    port: Uint16
    meta: Meta = b""
    versions: Versions = SERF_VERSIONS


@dataclass(frozen=True, slots=True)
class Dead:
    """A node has failed, or has left if `sender` is the node itself."""

    incarnation: Uint32
    node: Name
    sender: Sender


@dataclass(frozen=True, slots=True)
class NodeEntry:
    """One member in a push/pull."""

    name: Name
    addr: Address
    port: Uint16
    meta: Meta
    incarnation: Uint32
    state: Annotated[WireState, _state]
    versions: Versions = SERF_VERSIONS


@dataclass(frozen=True, slots=True)
class PushPull:
    """A member table. `user_state` is an encoded `SerfState`, or empty. Exists only on streams."""

    join: bool
    nodes: tuple[NodeEntry, ...]
    user_state: bytes = b""


@dataclass(frozen=True, slots=True)
class UserMessage:
    """A message of the layer above memberlist: an encoded `SerfMessage`."""

    payload: bytes


@dataclass(frozen=True, slots=True)
class ErrorReply:
    """The reason why a request on a stream was refused."""

    error: LongText


Message = Ping | IndirectPing | Ack | Nack | Suspect | Alive | Dead | PushPull | UserMessage | ErrorReply


@dataclass(frozen=True, slots=True)
class LeaveIntent:
    """A member is about to leave, or an operator removes a failed one. With `prune`, Serf agents delete the member."""

    ltime: LTime
    node: Text
    prune: Bool = False


@dataclass(frozen=True, slots=True)
class JoinIntent:
    """A member has joined."""

    ltime: LTime
    node: Text


@dataclass(frozen=True, slots=True)
class UserEvent:
    """A broadcast. If `coalesce` is set, agents may merge events with the same name."""

    ltime: LTime
    name: LongText
    payload: Bytes
    coalesce: Annotated[Bool, "CC"] = False


@dataclass(frozen=True, slots=True)
class SerfState:
    """Serf's part of a push/pull: the clocks, and the Lamport time of each member's status.

    Agents also send recent events. We ignore them, because a program that uses this package has to repair missed events
    by other means anyway.
    """

    ltime: LTime
    status_ltimes: Annotated[dict[str, int], _times, "StatusLTimes"] = field(default_factory=dict)
    left_members: Texts = ()
    event_ltime: Annotated[Uint64, "EventLTime"] = 0
    query_ltime: Annotated[Uint64, "QueryLTime"] = 0


@dataclass(frozen=True, slots=True)
class SerfQuery:
    """A request to all members that match the encoded `filters`. They send their responses to `addr` and `port`."""

    ltime: LTime
    id: Id
    addr: Address
    port: Uint16
    source_node: Text
    filters: Annotated[tuple[bytes, ...], lambda value: tuple(map(fields.raw, fields.array(value)))]
    flags: Uint32
    timeout_ns: Annotated[Uint64, "Timeout"]
    name: LongText
    payload: Bytes


@dataclass(frozen=True, slots=True)
class QueryResponse:
    """The response to a query, or only an ack."""

    ltime: LTime
    id: Id
    sender: Sender
    flags: Uint32
    payload: Bytes = b""


@dataclass(frozen=True, slots=True)
class ConflictResponse:
    """The response to a query about a duplicate name: the address of the member that the sender knows by this name, or
    nothing. The agents with this name compare the address with their own.
    """

    addr: OptionalAddress = b""
    port: Uint16 = 0


#: The messages of Serf in the order of their type bytes, which begin at 0. The next two, of `serf keys`, are not used.
SerfMessage = LeaveIntent | JoinIntent | SerfState | UserEvent | SerfQuery | QueryResponse | ConflictResponse
