"""All decisions for one request: which peer sends the content, and when the registry does. Pure.

**A time limit chooses another peer. Only the deadline chooses the registry.** A request leaves the peers if

1. nobody has the content or will get it, or all who have it refuse, can't be connected to, or send wrong bytes;
2. its pull is late: then `attempts.py` cancels it, in any state; or
3. its last source has sent nothing for `LAST_SOURCE_S`, or containerd's own limits are near.

The holders stand in a queue, and have their turns in *rounds*. One that fails goes to the end of the queue, or drops
out (`Plan._stays`). When all have had their turn, the request searches for new ones. Then it *waits* for a parent from
the coordinator, and then the next round begins. If the queue is empty, the end of that wait is the end of the request.

| The last action is the state | Its events | What follows |
| --- | --- | --- |
| `Search` | `Searched` | the next turn |
| `Open` | `Opened`; `Failed` | `Copy`; the next turn, or `Leave` if a parent is hopeless |
| `Copy` | `Slow`; `Failed`; `Again` | the next turn, which is `Copy` for the last source; the next turn; `Open` |
| `Ask` | `Advised` | `Open`, `Pause`, `Replace`, or the end of the wait |
| `Defer` | `Done` | `Defer`, `SendEmpty` or the first `Search`; see `order.py` |
| `Pause` | `Done` | the next turn; in a wait, `SendEmpty`, `Search` or `Ask` |
| `Replace`, `SendHead` | `Done` | the next turn |
| `SendEmpty`, `Leave` | | the request has ended |
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from math import inf
from random import Random
from typing import Protocol, TypeAlias

from app.fetch import settings
from app.fetch.order import Rank
from app.herd.messages import MAX_NAMES, Advice, AskAgain, RootLost, UseParent, UseRegistry
from app.herd.settings import MAX_HOLD_S, NODE_STALL_TIMEOUT_S, PROGRESS_TTL_S
from app.peers.health import PROOF_BYTES, PeerHealth, PeerState
from app.peers.messages import MAX_PAUSE_S
from app.peers.tags import zone
from app.pulls.record import FallbackReason
from app.source import SMALL_BYTES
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
    """Why a wait has ended without a parent. These are values of a metric's label."""

    UPSTREAM = "upstream"
    GIVEN_UP = "given_up"
    NO_COORDINATOR = "no_coordinator"
    CANCELLED = "cancelled"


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
    """The present state of the request and the node. The plan looks only at what it needs, since looks cost time."""

    @property
    def now(self) -> float: ...
    @property
    def offset(self) -> int:
        """The position of the next byte."""

    @property
    def total(self) -> int:
        """The size of the content according to containerd or a holder, or 0."""

    @property
    def empty(self) -> EmptyResponses:
        """The count for `offset`."""

    @property
    def has_left(self) -> bool:
        """Whether the client has closed the request."""

    @property
    def needs_slot(self) -> bool:
        """Whether containerd needs the request's download slot for other content."""

    @property
    def rank(self) -> Rank:
        """Whether containerd should get other layers first."""

    @property
    def silent_s(self) -> float:
        """For how long the pull has waited without a byte."""

    @property
    def registry_works(self) -> bool:
        """Whether the registry is known to deliver. A look begins a check of it."""

    @property
    def registry_has_failed(self) -> bool:
        """Whether the registry is known not to deliver."""


@dataclass(eq=False, slots=True)
class Candidate:
    """A source: a holder, which has a `member`, or a `parent` that a coordinator has named."""

    name: str
    member: Member | None = None
    parent: UseParent | None = None
    failure: SourceFailure | None = None  # its latest one
    is_due: bool = True  # it has not had its turn in this round

    @property
    def longest_pause_s(self) -> float:
        """For how long its body may pause before it is slow."""
        if self.parent is None:
            return settings.SLOW_S
        return min(max(PROGRESS_TTL_S, settings.PAUSES * self.parent.max_gap_ms / 1000), NODE_STALL_TIMEOUT_S)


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
    """The body is slow (see `settings.SLOW_S`), or the coordinator says that this node must leave its parent.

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
class Again:
    """The body is closed, and other bytes are needed from the same source."""


@dataclass(frozen=True, slots=True)
class Advised:
    """The reply of a coordinator, or None if none responds."""

    advice: Advice | None


@dataclass(frozen=True, slots=True)
class Done:
    """An action without a result is done."""


PlanEvent: TypeAlias = Searched | Opened | Slow | Failed | Again | Advised | Done

# -- actions --


@dataclass(frozen=True, slots=True)
class Defer:
    """Wait until containerd has queued more layers."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Search:
    """Look for holders, except for the `known` ones."""

    known: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class Open:
    """Request the content, and wait up to `limit_s` for its head. `insists`: there is no better source.

    `is_awaited`: the limit holds for the connection too, instead of the usual short one.
    """

    source: Candidate
    limit_s: float
    insists: bool = False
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
class Replace:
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
    """Leave the request to the registry. `end` is None if it has not waited. `lost`: a parent that is out of reach."""

    fallback_reason: FallbackReason
    end: WaitEnd | None = None
    lost: str = ""


Action: TypeAlias = Defer | Search | Open | Copy | Ask | Pause | Replace | SendHead | SendEmpty | Leave


@dataclass(slots=True)
class _Wait:
    """One wait for a parent."""

    began_at: float
    ask: Ask = Ask(0.0)
    total: int = 0  # the latest size that a coordinator knew
    #: Parents that have refused, and until when they are avoided. `refusals` counts those of an insisting node.
    avoided: dict[str, float] = field(default_factory=dict)
    refusals: int = 0
    #: When the wait ends if parents still refuse, or if containerd still needs the request's slot.
    refused_until: float = inf
    slot_until: float = inf

    @property
    def pause_s(self) -> float:
        return min(settings.FIRST_PAUSE_S * 2.0 ** min(self.refusals, 16), MAX_HOLD_S)


class Plan:
    """One request. Do `action`, and pass its result to `step`."""

    def __init__(
        self, need: ContentRequest, at: FetchContext, health: PeerHealth, rng: Random, excluded: Collection[str]
    ) -> None:
        """`excluded` are the peers that have sent wrong bytes of this content."""
        #: The source whose body is open.
        self.source: Candidate | None = None
        #: Whether the client has the head of the response. The caller sets it.
        self.has_head = False
        self._need, self._at, self._health, self._rng = need, at, health, rng
        self._queue: list[Candidate] = []
        #: Holders in other zones. The coordinator lets one node of this zone copy from them, and the others from that.
        self._far: list[Candidate] = []
        self._dropped = dict.fromkeys(excluded)
        self._breaks: Counter[str] = Counter()
        self._wait: _Wait | None = None
        self._why = FallbackReason.PEERS_FAILED if excluded else None
        self._began_at = self._acted_at = self._round_at = at.now
        self._quiet_since = inf  # from when on the request has waited for its holders in vain
        self._pause_s = 0.0  # the longest pause before this round; 0 in the first one
        self._has_searched = self._has_waited = False  # in this round
        #: Whether the last wait has ended with a coordinator that still looks for a parent. Then busy holders may
        #: refuse: if all nodes that have waited insisted, a holder on a slow link could feed none of them.
        self._is_in_line = False
        self._is_head_early = False  # the client has the head, and no body has begun
        self.action: Action = self._begin()

    def step(self, event: PlanEvent) -> None:
        """Set the next `action` after an event that the table above allows."""
        self.action = self._begin() if isinstance(self.action, Defer) else self._react(event) or self._next_turn()
        self._acted_at = self._at.now
        if isinstance(self.action, Open | SendEmpty | Leave):
            self.source = None

    def healthy_holders(self) -> list[Member]:
        """Return the holders that may send stripes of the open body, its source first. A parent sends all alone."""
        if self.source is None or self.source.parent is not None:
            return []
        holders = sorted(self._queue, key=lambda each: each is not self.source)
        return [each.member for each in holders if each.member and self._health.state(each.name) is PeerState.HEALTHY]

    def _begin(self) -> Defer | SendEmpty | Search:
        """Look for holders, unless containerd should request other layers first."""
        at = self._at
        rank = at.rank if self._need.is_layer and not at.offset else Rank.DUE
        if rank is Rank.UNKNOWN:
            return Defer(settings.QUEUE_INTERVAL_S)
        if rank is not Rank.DUE and at.empty.take(1 if rank is Rank.EARLY else settings.MAX_EMPTY):
            at.empty.maximum = settings.MAX_EMPTY + 1  # containerd allows one more at the first byte
            return SendEmpty(self._need.size)
        return Search(tuple(self._dropped))

    def _react(self, event: PlanEvent) -> Action | None:
        """Record the event. Return the action if the event alone decides it."""
        last = self.action
        match event:
            case Searched():
                self._searched(event)
            case Opened() if isinstance(last, Open):
                self.source, self._wait, self._is_head_early = last.source, None, False
                return Copy()
            case Again() if self.source is not None:
                return self._open(self.source)
            case Slow() if self.source is not None:
                return self._failed(self.source, Failed(SourceFailure.SLOW, has_head=True, gained=event.gained))
            case Failed():
                source, self.source = last.source if isinstance(last, Open) else self.source, None
                assert source is not None
                return self._failed(source, event)
            case Advised(advice) if self._wait is not None:
                return self._end_wait(WaitEnd.CANCELLED) if self._at.has_left else self._advised(self._wait, advice)
        return self._paused(self._wait) if isinstance(last, Pause) and self._wait is not None else None

    # -- the rounds --

    def _next_turn(self) -> Action:
        if self._must_send_head():
            self._is_head_early = True
            return SendHead(self._need.size)
        for holder in [each for each in self._queue if each.is_due]:
            if self._stays(holder):
                return self._turn_of(holder)
            self._drop(holder)
        if not self._has_searched:
            return self._search()
        for holder in [each for each in self._queue if not self._stays(each)]:
            self._drop(holder)
        if self._may_wait():
            self._wait = wait = self._wait or _Wait(self._at.now)
            return self._wait_is_over(wait) or self._ask(wait)
        return self._next_round()

    def _turn_of(self, holder: Candidate) -> Open | Copy:
        holder.is_due = False
        return Copy() if holder is self.source else self._open(holder)

    def _open(self, source: Candidate) -> Open:
        """The time limit is short while another holder may deliver. Otherwise it grows with the time spent in vain."""
        if source.parent is not None:
            return Open(source, 2 * settings.SLOW_S, insists=not source.parent.may_refuse)
        others = [each.failure for each in self._queue if each is not source]
        insists = self._pause_s > 0 and not self._is_in_line
        if None in others or SourceFailure.BUSY in others:
            return Open(source, settings.SLOW_S, insists)
        waited_s = max(0.0, self._at.now - self._quiet_since)
        min_s = settings.SLOW_S if self._need.is_lookup or others else 2 * settings.SLOW_S
        limit_s = max(min_s, min(waited_s, settings.LAST_SOURCE_S - waited_s))
        is_awaited = self._health.is_delivering(source.name) or self._at.registry_has_failed
        return Open(source, limit_s, insists, is_awaited)

    def _search(self) -> Action:
        known = [*self._dropped, *(each.name for each in (*self._queue, *self._far))]
        if len(known) < settings.MAX_HOLDERS:
            return Search(known)
        self._has_searched = True
        return self._next_turn()

    def _searched(self, event: Searched) -> None:
        self._has_searched, need = True, self._need
        stays_near = (
            need.may_share
            and need.zone
            and self._at.total > SMALL_BYTES
            and self._why is not FallbackReason.PEERS_FAILED
        )
        for member in event.holders[: settings.MAX_HOLDERS]:
            is_far = stays_near and zone(member) not in ("", need.zone)
            (self._far if is_far else self._queue).append(Candidate(member.name, member))
        for member, failure in event.failed:
            self._queue.append(holder := Candidate(member.name, member, is_due=False))
            self._holder_failed(holder, Failed(failure))
        if self._wait is not None and not self._queue:
            self._wait.refused_until = inf  # no node can serve the request yet, and none refuses it

    def _failed(self, source: Candidate, event: Failed) -> Action | None:
        if event.gained >= PROOF_BYTES:
            self._quiet_since = inf
        if source.parent is not None and not event.has_head and self._wait is not None:
            return self._refused(self._wait, source.parent, event.failure)
        if source.parent is not None:  # the coordinator may name it again, since it may only lack further bytes
            self.source, self._wait, self._has_searched, self._has_waited = None, None, False, False
            self._count_break(source, event)
            self._why = FallbackReason.PEERS_FAILED if self._breaks[source.name] else self._why
            return None
        self._holder_failed(source, event)
        if event.failure is SourceFailure.SLOW and event.gained >= PROOF_BYTES:
            for holder in self._queue:  # a holder that delivers gives way only to one that has never had a turn
                holder.is_due = holder.failure is None
        if event.failure is not SourceFailure.ABSENT:
            self._has_searched = False
        return None

    def _holder_failed(self, holder: Candidate, event: Failed) -> None:
        """Move the holder to the end of the queue, or let it drop out."""
        self._queue.remove(holder)
        if event.failure is SourceFailure.ABSENT:
            return  # it may have the content soon, so it does not drop out for good
        holder.failure = event.failure
        self._quiet_since = min(self._quiet_since, self._at.now if event.gained >= PROOF_BYTES else self._acted_at)
        self._queue.append(holder)
        if event.failure is SourceFailure.BUSY:
            self._why = self._why or FallbackReason.BUSY
            return
        self._why = FallbackReason.PEERS_FAILED
        self._use_far_holders()
        if event.failure in (SourceFailure.CLOSED, SourceFailure.WRONG):
            self._count_break(holder, event)

    def _count_break(self, source: Candidate, event: Failed) -> None:
        self._breaks[source.name] = 0 if event.gained >= settings.MIN_BYTES else self._breaks[source.name] + 1
        is_hopeless = self._breaks[source.name] >= settings.MAX_BREAKS
        if event.failure is SourceFailure.WRONG or (
            is_hopeless and (source.parent or not self._at.registry_has_failed)
        ):
            self._drop(source)

    def _stays(self, holder: Candidate) -> bool:
        """Return whether a holder gets another turn."""
        at, health = self._at, self._health
        if holder.failure is SourceFailure.BUSY and health.is_delivering(holder.name):
            self._quiet_since = at.now  # this node's other downloads may occupy the slot
        if holder.failure is not None and at.now - self._quiet_since >= settings.LAST_SOURCE_S:
            return False
        if health.state(holder.name) is PeerState.UNRESPONSIVE and holder is not self.source:
            return at.registry_has_failed or (health.silent_s(holder.name) < settings.CHECK_S and not at.registry_works)
        return not (self._need.is_lookup and holder.failure is SourceFailure.SLOW and at.registry_works)

    def _drop(self, source: Candidate) -> None:
        if source.failure is SourceFailure.SLOW and self._at.now - self._quiet_since >= settings.LAST_SOURCE_S:
            self._health.stayed_silent(source.name)
        self._queue = [each for each in self._queue if each is not source]
        self._dropped[source.name] = None
        self._why = self._why if source.failure is SourceFailure.BUSY else FallbackReason.PEERS_FAILED
        self._use_far_holders()
        if not self._queue:  # the coordinator must hear that no holder is left
            self._quiet_since, self._has_waited = inf, False
        if source is self.source:
            self.source = None

    def _use_far_holders(self) -> None:
        self._queue, self._far = [*self._far, *self._queue], []

    def _next_round(self) -> Action:
        """Begin the next round. The pauses are random, so that many nodes don't ask a busy holder at the same time."""
        now, self._wait = self._at.now, None
        if not self._queue or self._at.has_left:
            return Leave(self._why or FallbackReason.NO_HOLDER)
        is_quick = now - self._round_at < self._pause_s + settings.ROUND_S
        self._pause_s = min(max(2 * self._pause_s * is_quick, settings.ROUND_S), settings.MAX_ROUND_S)
        self._round_at, self._has_waited = now, False
        if self.source is not None and self._health.is_delivering(self.source.name):
            return Copy()
        for holder in self._queue:
            holder.is_due = True
        return self._next_turn() if self.source is not None else Pause(self._rng.uniform(0.0, self._pause_s))

    def _must_send_head(self) -> bool:
        at = self._at
        is_due = self._need.is_layer and not self.has_head and at.now > self._began_at + settings.HEAD_S
        return is_due and self.source is None and at.empty.take(settings.MAX_EMPTY + (at.offset == 0))

    # -- the wait for a parent --

    def _may_wait(self) -> bool:
        """While holders are left, the coordinator must hear of one, or it would send this node to the registry."""
        if not self._need.may_share or self._has_waited:
            return False
        if self.source is not None and self._health.is_delivering(self.source.name):
            return False
        return not self._queue or self._named_holder() is not None

    def _named_holder(self) -> Candidate | None:
        """Return the holder to name to the coordinator."""
        busy = (each for each in self._queue if each.failure is SourceFailure.BUSY)
        slow = (each for each in self._queue if each.failure is SourceFailure.SLOW)
        return next(iter((*busy, *self._far, *slow)), None) if self._at.total else None

    def _ask(self, wait: _Wait) -> Ask:
        at, holder = self._at, self._named_holder()
        troubled = (each.name for each in self._queue if each.failure is not SourceFailure.BUSY)
        avoid = (*self._dropped, *troubled, *(name for name, until in wait.avoided.items() if until > at.now))
        hold_s = min(self._hold_s(wait), wait.pause_s if avoid else inf)  # an avoided parent may deliver soon
        wait.ask = Ask(hold_s, avoid[-MAX_NAMES:], "" if holder is None else holder.name, tuple(self._dropped))
        return wait.ask

    def _hold_s(self, wait: _Wait) -> float:
        at = self._at
        if at.needs_slot and at.empty.count < at.empty.maximum:
            return settings.SHORT_HOLD_S
        return min(MAX_HOLD_S, max(settings.SHORT_HOLD_S, wait.slot_until - at.now))

    def _advised(self, wait: _Wait, advice: Advice | None) -> Action:
        at, holder = self._at, self._named_holder()
        match advice:
            case None:
                return self._end_wait(WaitEnd.NO_COORDINATOR)
            case UseRegistry():
                return self._end_wait(WaitEnd.UPSTREAM)
            # Don't rely on the coordinator to leave out a parent that has failed: both may be the same hostile member.
            case UseParent(node) if node in self._dropped:
                return self._end_wait(WaitEnd.GIVEN_UP)
            case UseParent(node):
                return self._open(Candidate(node, parent=advice))
            case RootLost(root):
                return Replace(root)
        assert isinstance(advice, AskAgain)
        if 0 < advice.total <= at.offset or (holder is not None and holder.failure is SourceFailure.SLOW):
            return self._end_wait(WaitEnd.GIVEN_UP)
        # A coordinator that already holds too many requests responds at once, so wait here instead. Wait longer if it
        # asks for that, unless another parent or a download slot is needed.
        wait.total = advice.total
        wanted_s = 0.0 if wait.ask.avoid or at.needs_slot else min(advice.pause_ms / 1000, MAX_PAUSE_S)
        return Pause(max(wanted_s, self._acted_at + wait.ask.hold_s - at.now))

    def _refused(self, wait: _Wait, parent: UseParent, failure: SourceFailure) -> Action | None:
        """Handle a parent that has not begun a body. Another size than containerd expects counts as `WRONG`."""
        now, name = self._at.now, parent.node
        has_failed = failure not in (SourceFailure.ABSENT, SourceFailure.BUSY)
        if has_failed and (name == wait.ask.holder or self._health.silent_s(name) > settings.OUT_OF_REACH_S):
            return self._end_wait(WaitEnd.GIVEN_UP, lost=name)
        is_for_good = self._need.is_manifest and wait.refusals >= settings.MAX_MANIFEST_REFUSALS
        is_busy = name == wait.ask.holder and wait.refusals >= settings.MAX_BUSY_REFUSALS
        if failure is SourceFailure.WRONG or is_for_good or is_busy:
            return self._end_wait(WaitEnd.GIVEN_UP)
        wait.avoided[name] = now + wait.pause_s
        wait.refusals += not parent.may_refuse
        wait.refused_until = min(wait.refused_until, now + settings.DOUBT_S)
        return None

    def _paused(self, wait: _Wait) -> Action | None:
        """The coordinator has had no parent. Free the slot, or look for holders that the coordinator does not know."""
        if self._at.needs_slot:
            return self._free_slot(wait)
        if wait.avoided.keys() & wait.ask.avoid:
            return None
        return self._end_wait(WaitEnd.GIVEN_UP, is_in_line=True) if self._queue else self._search()

    def _free_slot(self, wait: _Wait) -> SendEmpty | None:
        """Send an empty response. If that is not possible, let the wait end soon."""
        size, empty = wait.total if self._need.is_manifest else self._need.size, self._at.empty
        # A response with an early head is counted already, and `_wait_is_over` ends it.
        if size and not self._is_head_early and empty.take(empty.maximum):
            return SendEmpty(size)
        wait.slot_until = min(wait.slot_until, self._at.now + settings.LAST_CHANCE_S)
        return None

    def _wait_is_over(self, wait: _Wait) -> Action | None:
        at = self._at
        if not at.needs_slot:
            wait.slot_until = inf
        elif self._is_head_early and at.empty.count <= at.empty.maximum:
            return SendEmpty(self._need.size)
        is_doubtful = bool(self._dropped) or not self._need.is_layer
        doubt_until = min(wait.refused_until, wait.began_at + settings.DOUBT_S if is_doubtful else inf)
        is_silent = at.silent_s >= settings.GIVE_UP_S and at.now > wait.began_at + settings.LAST_CHANCE_S
        return self._end_wait(WaitEnd.GIVEN_UP) if is_silent or at.now >= min(doubt_until, wait.slot_until) else None

    def _end_wait(self, end: WaitEnd, lost: str = "", *, is_in_line: bool = False) -> Action:
        """Go on with the holders that are left. Without any, leave the request to the registry."""
        self._wait, self._has_waited, self._is_in_line = None, True, is_in_line
        if not self._queue:
            self._use_far_holders()
        if self._queue and end is not WaitEnd.CANCELLED:
            return self._next_turn()
        why = {WaitEnd.UPSTREAM: FallbackReason.FIRST, WaitEnd.GIVEN_UP: FallbackReason.PEERS_FAILED}.get(
            end, FallbackReason.NO_HOLDER
        )
        return Leave(self._why or why, end, lost)
