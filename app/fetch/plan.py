"""All decisions for one request: which peer sends the content, and when the registry does. Pure.

The plan passes each event to one of two machines, and returns its action:

    order.py ──► rounds.py ── no holder is due ──► wait.py ── no parent, and no holder left ──► Leave
                  │    ▲                            │   │
                  │    └──── no parent ─────────────┘   │
                  └──► Open ──► Copy ◄── Open ◄─────────┘      After `Slow` or `Failed`, the rounds go on.

**While a peer delivers, a time limit only chooses another peer.** A request goes to the registry if no holder is left
and its wait ends (`_ENDS` in `wait.py`), or if its pull is late: then `app/pulls` cancels it, in any state.
"""

from collections.abc import Collection
from math import inf
from random import Random

from app.fetch import settings, steps
from app.fetch.order import Rank
from app.fetch.rounds import HolderRounds, RoundStage
from app.fetch.steps import Action, Candidate, ContentRequest, FetchContext, PlanEvent, SourceFailure, WaitEnd
from app.fetch.wait import ParentWait, WaitState
from app.peers.health import PeerHealth
from app.pulls.record import FallbackReason

_REASONS = {WaitEnd.UPSTREAM: FallbackReason.FIRST, WaitEnd.GIVEN_UP: FallbackReason.PEERS_FAILED}


class Plan:
    """One request. Do `action`, and pass its result to `step`, until the action is `SendEmpty` or `Leave`."""

    def __init__(
        self, request: ContentRequest, context: FetchContext, health: PeerHealth, rng: Random, excluded: Collection[str]
    ) -> None:
        self._request, self._context, self._health, self._rng = request, context, health, rng
        self.rounds = HolderRounds(request, context, health, excluded)
        self._wait: ParentWait | None = None
        self._began_at = self._acted_at = context.now
        self._is_head_early = False  # the client has the head, and no body has begun
        self.action: Action = self._begin()

    def step(self, event: PlanEvent) -> None:
        """Set the next `action`."""
        is_deferred = isinstance(self.action, steps.Pause) and self.rounds.stage is RoundStage.SEARCH  # by `_begin`
        self.action = self._begin() if is_deferred else self._react(event) or self._next_action()
        self._acted_at = self._context.now
        if isinstance(self.action, steps.Open | steps.SendEmpty | steps.Leave):
            self.rounds.source = None

    def _begin(self) -> Action:
        """Look for holders, unless containerd should request other layers first."""
        context = self._context
        rank = context.rank_layer() if self._request.is_layer and not context.offset else Rank.DUE
        if rank is Rank.UNKNOWN:
            return steps.Pause(settings.QUEUE_INTERVAL_S)
        if rank is not Rank.DUE and context.track_empty().take(1 if rank is Rank.EARLY else settings.MAX_EMPTY):
            context.track_empty().maximum = settings.MAX_EMPTY + 1  # containerd allows one more at the first byte
            return steps.SendEmpty(self._request.size)
        return steps.Search(self.rounds.known)

    def _react(self, event: PlanEvent) -> Action | None:
        """Record the result of the last action. Return the next action if the event alone decides it."""
        rounds, wait, source = self.rounds, self._wait, self.rounds.source
        match self.action, event:
            case _, steps.Searched() as found:
                rounds.searched(found, self._acted_at)
                if wait and not rounds.queue:
                    wait.refused_until = inf  # no node can serve the request yet, and none refuses it
            case steps.Open(opened), steps.Opened():
                rounds.source, self._wait, self._is_head_early = opened, None, False
                return steps.Copy()
            case steps.Open(opened), steps.Failed() as failed:
                return self._failed(opened, failed)
            case _, steps.Failed() as failed if source:
                rounds.source = None
                return self._failed(source, failed)
            case _, steps.Slow(gained) if source:
                return self._failed(source, steps.Failed(SourceFailure.SLOW, has_head=True, gained=gained))
            case _, steps.RangeChanged() if source:
                return rounds.open(source)
            case _, steps.Advised(advice) if wait:
                wait.advice = advice
                return self._enter(wait, WaitState.ADVISED)
            case steps.Pause(), _ if wait:
                return self._enter(wait, WaitState.PAUSED)
        return None

    def _failed(self, source: Candidate, event: steps.Failed) -> Action | None:
        if source.parent and self._wait and not event.has_head:
            self._wait.failure = event.failure
            return self._enter(self._wait, WaitState.REFUSED)
        self._wait = None if source.parent else self._wait
        self.rounds.failed(source, event, self._acted_at)
        return None

    def _next_action(self) -> Action:
        request, context, rounds = self._request, self._context, self.rounds
        needs_head = request.is_layer and not (context.has_head or rounds.source)
        is_due = needs_head and context.now > self._began_at + settings.EARLY_HEAD_DELAY_S
        if is_due and context.track_empty().take(settings.MAX_EMPTY + (context.offset == 0)):
            self._is_head_early = True
            return steps.SendHead(request.size)
        if turn := rounds.next_turn():
            return turn
        if rounds.stage is RoundStage.SEARCH:
            return steps.Search(rounds.known)
        if rounds.stage is RoundStage.WAIT and request.may_share:
            if self._wait is None:
                self._wait = ParentWait(
                    request, context, self._health, rounds, lambda: self._is_head_early, context.now
                )
            if action := self._enter(self._wait, WaitState.READY):
                return action
        if not (rounds.queue and context.check_client()):
            return steps.Leave(rounds.fallback_reason or FallbackReason.NO_HOLDER)
        return rounds.next_round(self._rng) or self._next_action()

    def _enter(self, wait: ParentWait, state: WaitState) -> Action | None:
        """Return the wait's next action. If it ends, go on with the holders that are left, or else at the registry."""
        if not isinstance(end := wait.enter(state), WaitEnd):
            return end
        self._wait = None
        if end is WaitEnd.NOT_NEEDED:
            return None
        if end is WaitEnd.REQUEUED:
            self._context.track_empty().count += not self._is_head_early  # an early head is counted already
            return steps.SendEmpty(wait.size)
        self.rounds.waited(is_in_line=end is WaitEnd.IN_LINE)
        if self.rounds.queue and end is not WaitEnd.CANCELLED:
            return self._next_action()
        return steps.Leave(self.rounds.fallback_reason or _REASONS.get(end, FallbackReason.NO_HOLDER), end)
