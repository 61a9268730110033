"""What a plan and its `Fetch` say to each other: the request, the events and the actions. Pure."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Protocol, TypeAlias

from app.fetch import settings
from app.fetch.order import Rank
from app.herd.messages import Advice, UseParent
from app.herd.settings import NODE_STALL_TIMEOUT_S, PROGRESS_TTL_S
from app.pulls.record import FallbackReason
from gossip.membership import Member


class SourceFailure(Enum):
    """Why a source does not send the content."""

    ABSENT = auto()  # it does not have it
    BUSY = auto()  # it has no free upload slot
    SLOW = auto()  # it has missed a time limit
    UNREACHABLE = auto()  # it can't be connected to
    CLOSED = auto()  # it has closed the connection
    WRONG = auto()  # its response or its bytes are wrong


class WaitEnd(StrEnum):
    """How a wait ends without a parent. The first four can be in a `Leave`, and are values of a metric's label."""

    UPSTREAM = "upstream"
    GIVEN_UP = "given_up"
    NO_COORDINATOR = "no_coordinator"
    CANCELLED = "cancelled"
    NOT_NEEDED = auto()  # the next round begins
    IN_LINE = auto()  # the holders get another round while the coordinator looks for a parent
    REQUEUED = auto()  # an empty response frees containerd's download slot


@dataclass(frozen=True, slots=True)
class ContentRequest:
    """What the client has requested."""

    size: int = 0  # from the image's manifest, or 0
    is_manifest: bool = False
    is_layer: bool = False  # and its manifest is known
    is_lookup: bool = False  # the client wants no bytes, so a wait saves no traffic, and has no deadline
    may_share: bool = False  # the content may come from a parent
    zone: str = ""  # of this node


@dataclass(slots=True)
class EmptyResponses:
    """Counts the responses for one digest and offset that may have ended without a byte; see `settings.MAX_EMPTY`.

    A response with an early head is counted too, since it may get no body. The count stays until the blob is here,
    because a count that is too high fails no pull. A restart loses the count, so a layer gets empty responses only if
    this process has seen the request for its manifest.
    """

    count: int = 0
    #: Up to this count, the layer frees its download slot when containerd needs it.
    maximum: int = settings.MAX_EMPTY

    def take(self, maximum: int) -> bool:
        """Count another one and return True, unless there were `maximum` already."""
        is_allowed = self.count < maximum
        self.count += is_allowed
        return is_allowed


class FetchContext(Protocol):
    """The present state of the request and the node. The plan reads only what it needs, since that costs time."""

    offset: int  # the position of the next byte
    has_head: bool  # the client has the head of the response

    @property
    def now(self) -> float: ...
    @property
    def total(self) -> int:
        """The size of the content according to containerd or a holder, or 0."""

    @property
    def needs_slot(self) -> bool:
        """Whether containerd needs the request's download slot for other content."""

    @property
    def idle_s(self) -> float:
        """For how long the pull has waited without a byte."""

    @property
    def registry_has_failed(self) -> bool:
        """Whether the registry is known not to deliver."""

    def check_registry(self) -> bool:
        """Return at once whether the registry is known to deliver. If that is unknown, begin a check of it."""

    def check_client(self) -> bool:
        """Return whether the client's connection is still open."""

    def track_empty(self) -> EmptyResponses:
        """Return the count for `offset`, which later requests share."""

    def rank_layer(self) -> Rank:
        """Read containerd's queue, and return whether it should get other layers first."""


@dataclass(eq=False, slots=True)
class Candidate:
    """A source: a holder, which has a `member`, or a `parent` that a coordinator has named."""

    name: str
    member: Member | None = None
    parent: UseParent | None = None
    failure: SourceFailure | None = None  # its latest one
    is_due: bool = True  # it has not had its turn in this round

    @property
    def max_pause_s(self) -> float:
        """For how long its body may pause before it is slow."""
        if self.parent is None:
            return settings.HOLDER_TIMEOUT_S
        return min(
            max(PROGRESS_TTL_S, settings.PARENT_GAP_FACTOR * self.parent.max_gap_ms / 1000), NODE_STALL_TIMEOUT_S
        )


# -- events --


@dataclass(frozen=True, slots=True)
class Searched:
    """Peers that may have the content: the likeliest first, and then those whose probes have failed."""

    holders: Sequence[Member] = ()
    failed: Sequence[tuple[Member, SourceFailure]] = ()


@dataclass(frozen=True, slots=True)
class Opened:
    """The first bytes have arrived."""


@dataclass(frozen=True, slots=True)
class Slow:
    """The body is slow (see `settings.HOLDER_TIMEOUT_S`), or the coordinator says that this node must leave its parent.

    `gained`: the new bytes since the last `Slow` or `Failed`.
    """

    gained: int = 0


@dataclass(frozen=True, slots=True)
class Failed:
    """The source does not send the content, or not the rest. `has_head`: it has begun a body. `gained`: see `Slow`."""

    failure: SourceFailure
    has_head: bool = False
    gained: int = 0


@dataclass(frozen=True, slots=True)
class RangeChanged:
    """The body is closed, and other bytes are needed from the same source."""


@dataclass(frozen=True, slots=True)
class Advised:
    """The reply of a coordinator, or None if none responds."""

    advice: Advice | None


@dataclass(frozen=True, slots=True)
class Done:
    """An action without a result is done."""


PlanEvent: TypeAlias = Searched | Opened | Slow | Failed | RangeChanged | Advised | Done

# -- actions --


@dataclass(frozen=True, slots=True)
class Search:
    """Look for holders, except for the `known` ones."""

    known: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class Open:
    """Request the content, and wait up to `limit_s` for its head. `is_forced`: there is no better source.

    `is_awaited`: the limit holds for the connection too, instead of the usual short one.
    """

    source: Candidate
    limit_s: float
    is_forced: bool = False
    is_awaited: bool = False


@dataclass(frozen=True, slots=True)
class Copy:
    """Move the bytes of the open body."""


@dataclass(frozen=True, slots=True)
class Ask:
    """Ask the coordinator, which may hold the request for `hold_s`. It sends nobody to the registry if it hears of a
    `holder`. `failed` are those of `avoid` that have dropped out.
    """

    hold_s: float
    avoid: tuple[str, ...] = ()
    holder: str = ""
    failed: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class Pause:
    seconds: float


@dataclass(frozen=True, slots=True)
class ChangeRoot:
    """Ask for another root."""

    lost: str


@dataclass(frozen=True, slots=True)
class SendHead:
    """Send containerd the head of the response, and go on waiting."""

    size: int


@dataclass(frozen=True, slots=True)
class SendEmpty:
    """End the response without a further byte, to free its slot."""

    size: int


@dataclass(frozen=True, slots=True)
class Leave:
    """Leave the request to the registry. `end` is None if it has not waited."""

    fallback_reason: FallbackReason
    end: WaitEnd | None = None


Action: TypeAlias = Search | Open | Copy | Ask | Pause | ChangeRoot | SendHead | SendEmpty | Leave
