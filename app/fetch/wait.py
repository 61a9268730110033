"""The wait for a parent: what a request asks its coordinator, and when it stops. Pure.

    ┌─► READY ── Ask ──► ADVISED ─┬─ Open ───► REFUSED ─┐
    │                             ├─ Pause ──► PAUSED ──┤
    │                             └─ ChangeRoot ────────┤
    └───────────────────────────────────────────────────┘

The wait lasts until a source begins a body, or a row of `_ENDS` applies.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf

from app.fetch import settings
from app.fetch.rounds import HolderRounds
from app.fetch.steps import (
    Action,
    Ask,
    Candidate,
    ChangeRoot,
    ContentRequest,
    FetchContext,
    Pause,
    Search,
    SourceFailure,
    WaitEnd,
)
from app.herd.messages import MAX_NAMES, Advice, AskAgain, RootLost, UseParent, UseRegistry
from app.herd.settings import MAX_HOLD_S
from app.peers.health import PeerHealth
from app.peers.messages import MAX_PAUSE_S


class WaitState(Enum):
    READY = auto()  # no holder is due, so the coordinator is asked
    ADVISED = auto()  # it has replied, or none has
    REFUSED = auto()  # the parent that it has named has not begun a body
    PAUSED = auto()  # it has had no parent, and the pause after that is over


@dataclass(slots=True)
class ParentWait:
    """One wait. It only reads the `rounds`. `is_head_early`: the client has the head, and no body has begun."""

    request: ContentRequest
    context: FetchContext
    health: PeerHealth
    rounds: HolderRounds
    is_head_early: Callable[[], bool]
    began_at: float
    #: The latest exchange: `ask` is set in `READY`, `advice` holds from `ADVISED` on, and `failure` only in `REFUSED`.
    ask: Ask = field(init=False)
    asked_at: float = field(init=False)
    advice: Advice | None = None
    failure: SourceFailure | None = None
    #: Parents that have refused, and until when they are avoided. `refusals` counts those of forced requests.
    avoided: dict[str, float] = field(default_factory=dict)
    refusals: int = 0
    #: When the wait ends. Each is finite only while parents refuse, or containerd needs a slot that can't be freed.
    refused_until: float = inf
    slot_until: float = inf

    def enter(self, state: WaitState) -> WaitEnd | Action | None:
        """Return how the wait ends in this state, or else the next action. After None, the wait is `READY` again."""
        if end := next((end for end, applies in _ENDS[state] if applies(self)), None):
            return end
        now = self.context.now
        match state, self.advice:
            case WaitState.READY, _:
                self.slot_until = self.slot_until if self.context.needs_slot else inf
                self.ask, self.asked_at = self._next_ask(), now
                return self.ask
            case WaitState.ADVISED, UseParent() as parent:
                return self.rounds.open(Candidate(parent.node, parent=parent))
            case WaitState.ADVISED, RootLost(root):
                return ChangeRoot(root)
            case WaitState.ADVISED, AskAgain(pause_ms=pause_ms):
                # A coordinator that already holds too many requests responds at once, so wait here instead. Wait longer
                # if it asks for that, unless another parent or a download slot is needed.
                # Case: `test_between_two_requests`. Case: `test_containerd_needs_its_slot`.
                wanted_s = 0.0 if self.ask.avoid or self.context.needs_slot else min(pause_ms / 1000, MAX_PAUSE_S)
                return Pause(max(wanted_s, self.asked_at + self.ask.hold_s - now))
            case WaitState.REFUSED, UseParent() as parent:
                self.avoided[parent.node] = now + self._delay_s  # Case: `test_a_parent_is_not_ready`.
                self.refusals += not parent.may_refuse
                self.refused_until = min(self.refused_until, now + settings.SHORT_WAIT_TIMEOUT_S)
            case WaitState.PAUSED, _ if self.context.needs_slot:
                self.slot_until = min(self.slot_until, now + settings.SLOT_TIMEOUT_S)
            case WaitState.PAUSED, _ if not self.avoids_parent and len(self.rounds.known) < settings.MAX_HOLDERS:
                # The coordinator does not know all holders. Case: `test_a_holder_outside_the_herd`.
                return Search(self.rounds.known)
        return None

    def _next_ask(self) -> Ask:
        context, rounds, holder = self.context, self.rounds, self.rounds.named_holder
        failing = (each.name for each in rounds.queue if each.failure is not SourceFailure.BUSY)
        avoid = (*rounds.dropped, *failing, *(name for name, until in self.avoided.items() if until > context.now))
        # Case: `test_waiting_layers_free_their_slots`. Case: `test_the_same_image_in_two_repositories`.
        hold_s = max(settings.MIN_HOLD_S, 0.0 if self.may_free_slot() else self.slot_until - context.now)
        hold_s = min(hold_s, self._delay_s if avoid else MAX_HOLD_S)  # an avoided parent may deliver soon
        return Ask(hold_s, avoid[-MAX_NAMES:], "" if holder is None else holder.name, tuple(rounds.dropped))

    def may_free_slot(self, counted: int = 0) -> bool:
        """Return whether containerd needs the slot, and accepts an empty response. An early head is `counted`."""
        return self.context.needs_slot and (empty := self.context.track_empty()).count - counted < empty.maximum

    def is_older(self, seconds: float) -> bool:
        return self.context.now >= self.began_at + seconds

    @property
    def _delay_s(self) -> float:
        return min(settings.MIN_REFUSAL_DELAY_S * 2.0 ** min(self.refusals, 16), MAX_HOLD_S)

    @property
    def avoids_parent(self) -> bool:
        return not self.avoided.keys().isdisjoint(self.ask.avoid)

    @property
    def parent(self) -> str:
        return self.advice.node if isinstance(self.advice, UseParent) else ""

    @property
    def size(self) -> int:
        """The size for an empty response, or 0. Only a coordinator knows that of a manifest."""
        return (
            self.advice.total if self.request.is_manifest and isinstance(self.advice, AskAgain) else self.request.size
        )


def _is_parent_lost(wait: ParentWait) -> bool:
    has_responded = wait.failure in (SourceFailure.ABSENT, SourceFailure.BUSY)
    return not has_responded and wait.health.unresponsive_s(wait.parent) > settings.LOST_PARENT_TIMEOUT_S


#: All conditions that end a wait without a body. The first row of the state that applies decides.
_ENDS: dict[WaitState, list[tuple[WaitEnd, Callable[[ParentWait], object]]]] = {
    WaitState.READY: [
        # The open body grows, or the coordinator would hear of no holder although some are left.
        (WaitEnd.NOT_NEEDED, lambda it: it.rounds.is_delivering or (it.rounds.queue and not it.rounds.named_holder)),
        # containerd needs the download slot, or will soon cancel the pull. Case: `test_all_slots_wait_for_minutes`.
        (WaitEnd.REQUEUED, lambda it: it.is_head_early() and it.may_free_slot(counted=1)),
        (WaitEnd.GIVEN_UP, lambda it: it.context.now >= it.slot_until and it.context.needs_slot),
        (
            WaitEnd.GIVEN_UP,
            lambda it: it.context.idle_s >= settings.IDLE_PULL_TIMEOUT_S and it.is_older(settings.SLOT_TIMEOUT_S),
        ),
        # Only a known layer gets an early head, so other content must not wait for long. Case: `test_an_occupied_root`.
        (WaitEnd.GIVEN_UP, lambda it: not it.request.is_layer and it.is_older(settings.SHORT_WAIT_TIMEOUT_S)),
        # The coordinator may count on a node that has dropped out here, or that keeps refusing.
        (WaitEnd.GIVEN_UP, lambda it: it.rounds.dropped and it.is_older(settings.SHORT_WAIT_TIMEOUT_S)),
        (WaitEnd.GIVEN_UP, lambda it: it.context.now >= it.refused_until),
    ],
    WaitState.ADVISED: [
        (WaitEnd.CANCELLED, lambda it: not it.context.check_client()),
        (WaitEnd.NO_COORDINATOR, lambda it: it.advice is None),
        (WaitEnd.UPSTREAM, lambda it: isinstance(it.advice, UseRegistry)),
        # Don't rely on the coordinator to leave out a parent that has failed: both may be the same hostile member.
        (WaitEnd.GIVEN_UP, lambda it: it.parent in it.rounds.dropped),
        # The content ends before the requested byte.
        (WaitEnd.GIVEN_UP, lambda it: isinstance(it.advice, AskAgain) and 0 < it.advice.total <= it.context.offset),
    ],
    WaitState.REFUSED: [
        (WaitEnd.GIVEN_UP, _is_parent_lost),
        # The response is invalid, or has another size than containerd expects.
        (WaitEnd.GIVEN_UP, lambda it: it.failure is SourceFailure.WRONG),
        (WaitEnd.GIVEN_UP, lambda it: it.request.is_manifest and it.refusals >= settings.MAX_MANIFEST_REFUSALS),
        (WaitEnd.GIVEN_UP, lambda it: it.parent == it.ask.holder and it.refusals >= settings.MAX_BUSY_REFUSALS),
    ],
    WaitState.PAUSED: [
        # containerd needs the download slot. Case: `test_waiting_layers_free_their_slots`.
        (WaitEnd.REQUEUED, lambda it: it.size and not it.is_head_early() and it.may_free_slot()),
        # A busy or slow holder may deliver by now. Case: `test_a_holder_thaws`. Case: `test_one_upload_slot`.
        (WaitEnd.IN_LINE, lambda it: it.rounds.queue and not it.avoids_parent),
    ],
}
