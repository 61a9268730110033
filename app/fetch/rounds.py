"""The rounds of holders: which holder a request asks next, for how long, and which one drops out. Pure.

The holders stand in a queue, and each has one turn in a round. One that fails goes to the end of the queue, or drops
out. A holder that is due always comes first. When none is, the round goes through its stages:

    SEARCH ──► WAIT (`wait.py`) ──► PAUSE or IN_LINE ──► the registry, if the queue is empty
       ▲        ▲                     │
       │        └── the next round ───┘
       └── from any stage: a source fails, or the last holder drops out
"""

from collections import Counter
from collections.abc import Collection
from enum import Enum, auto
from math import inf
from random import Random

from app.fetch import settings
from app.fetch.steps import Candidate, ContentRequest, Copy, Failed, FetchContext, Open, Pause, Searched, SourceFailure
from app.peers.health import PROOF_BYTES, PeerHealth, PeerState
from app.peers.tags import zone
from app.pulls.record import FallbackReason
from app.source import SMALL_BYTES
from gossip.membership import Member


class RoundStage(Enum):
    """What a request does when no holder is due."""

    SEARCH = auto()
    WAIT = auto()
    PAUSE = auto()
    IN_LINE = auto()  # like `PAUSE`, but the coordinator still looks for a parent


class HolderRounds:
    """The holders of one request. `excluded` are the peers that have sent wrong bytes of this content."""

    def __init__(
        self, request: ContentRequest, context: FetchContext, health: PeerHealth, excluded: Collection[str]
    ) -> None:
        self._request, self._context, self._health = request, context, health
        self.stage = RoundStage.SEARCH
        #: The source whose body is open: a parent, or a holder of the queue.
        self.source: Candidate | None = None
        #: A holder is in only one of `queue`, `_far` and `dropped`, and never leaves `dropped`.
        self.queue: list[Candidate] = []
        self._far: list[Candidate] = []  # in other zones; the coordinator lets one node of this zone copy from them
        self.dropped = dict.fromkeys(excluded)
        #: Only ever changes from None to `BUSY`, and from either to `PEERS_FAILED`.
        self.fallback_reason = FallbackReason.PEERS_FAILED if excluded else None
        self._breaks: Counter[str] = Counter()
        self._stalled_since = inf  # from when on the request has waited for its holders in vain
        #: Whether a busy holder must accept the request: after a round, unless a coordinator still looks for a parent.
        #: If all nodes in line forced it, a slow link could feed none of them. Case: `test_hosts_wait_in_line`.
        self._is_forced = False  # Case: `test_a_busy_holder_refuses`.

    @property
    def known(self) -> list[str]:
        return [*self.dropped, *(each.name for each in (*self.queue, *self._far))]

    @property
    def is_delivering(self) -> bool:
        return self.source is not None and self._health.is_delivering(self.source.name)

    @property
    def named_holder(self) -> Candidate | None:
        """The holder to name to the coordinator, so that it does not send this node to the registry."""
        # Case: `test_hosts_wait_in_line`. Case: `test_a_parent_replaces_a_frozen_holder`.
        busy = (each for each in self.queue if each.failure is SourceFailure.BUSY)
        slow = (each for each in self.queue if each.failure is SourceFailure.SLOW)
        return next(iter((*busy, *self._far, *slow)), None) if self._context.total else None

    def healthy_holders(self) -> list[Member]:
        """Return the holders that may send stripes of the open body, its source first. A parent sends all alone."""
        if self.source is None or self.source.parent is not None:
            return []
        holders = sorted(self.queue, key=lambda each: each is not self.source)
        return [each.member for each in holders if each.member and self._health.state(each.name) is PeerState.HEALTHY]

    def next_turn(self) -> Open | Copy | None:
        """Give the next due holder its turn. Return None if there is none; then `stage` says what follows."""
        # A dead holder in another zone must drop out too. While this node names it, the coordinator keeps offering it.
        # Case: `test_the_only_holder_vanishes`.
        if any(self._health.state(each.name) is PeerState.UNRESPONSIVE for each in self._far):
            self._use_far_holders()
        for holder in [each for each in self.queue if each.is_due]:
            if self._check_holder(holder):
                holder.is_due = False
                return Copy() if holder is self.source else self.open(holder)
            self._drop(holder)
        if self.stage is RoundStage.SEARCH and len(self.known) >= settings.MAX_HOLDERS:
            self.stage = RoundStage.WAIT
        if self.stage is not RoundStage.SEARCH:
            for holder in [each for each in self.queue if not self._check_holder(each)]:
                self._drop(holder)
        return None

    def next_round(self, rng: Random) -> Copy | Pause | None:
        """Begin the next round. The pauses are random, so that many nodes don't ask a busy holder at the same time."""
        self._is_forced, self.stage = self.stage is not RoundStage.IN_LINE, RoundStage.WAIT
        if self.is_delivering:  # Case: `test_only_a_slow_holder_delivers`.
            return Copy()
        for holder in self.queue:
            holder.is_due = True
        return None if self.source is not None else Pause(rng.uniform(0.0, settings.MAX_ROUND_DELAY_S))

    def open(self, source: Candidate) -> Open:
        """The time limit is short while another holder may deliver. Otherwise it grows with the time spent in vain."""
        if source.parent is not None:
            return Open(source, 2 * settings.HOLDER_TIMEOUT_S, is_forced=not source.parent.may_refuse)
        others = [each.failure for each in self.queue if each is not source]
        if None in others or SourceFailure.BUSY in others:  # Case: `test_holders_freeze`.
            return Open(source, settings.HOLDER_TIMEOUT_S, self._is_forced)
        waited_s = max(0.0, self._context.now - self._stalled_since)
        # The only holder may lack CPU time, which the model has no limit for: `holder-cpu-50m` of `bench.slowdown`.
        min_s = settings.HOLDER_TIMEOUT_S if self._request.is_lookup or others else 2 * settings.HOLDER_TIMEOUT_S
        limit_s = max(min_s, min(waited_s, settings.LAST_HOLDER_TIMEOUT_S - waited_s))
        is_awaited = self._health.is_delivering(source.name) or self._context.registry_has_failed
        return Open(source, limit_s, self._is_forced, is_awaited)  # Case: `test_a_congested_holder`.

    def searched(self, event: Searched, began_at: float) -> None:
        """Queue the holders that a search has found."""
        self.stage = RoundStage.WAIT
        own, has_failed = self._request.zone, self.fallback_reason is FallbackReason.PEERS_FAILED
        # Small content is not worth a further hop. Case: `test_small_layers_from_another_zone`.
        stays_near = self._request.may_share and own and self._context.total > SMALL_BYTES and not has_failed
        for member in event.holders[: settings.MAX_HOLDERS]:
            is_far = stays_near and zone(member) not in ("", own)  # Case: `test_a_holder_in_another_zone`.
            (self._far if is_far else self.queue).append(Candidate(member.name, member))
        for member, failure in event.failed:
            self._put_back(Candidate(member.name, member, is_due=False), Failed(failure), began_at)

    def waited(self, *, is_in_line: bool) -> None:
        """Record that the wait has ended without a parent."""
        self.stage = RoundStage.IN_LINE if is_in_line else RoundStage.PAUSE
        if not self.queue:
            self._use_far_holders()

    def failed(self, source: Candidate, event: Failed, began_at: float) -> None:
        """Record that a source has failed, or was slow, in an action that `began_at` this time."""
        if event.gained >= PROOF_BYTES:
            self._stalled_since, began_at = inf, self._context.now
        if source.parent is not None:  # the coordinator may name it again, since it may only lack further bytes
            self.source, self.stage = None, RoundStage.SEARCH
            self._count_break(source, event)
            if event.failure is SourceFailure.UNREACHABLE:  # its machine has vanished, so nobody may wait for it
                self._drop(source)
            self.fallback_reason = FallbackReason.PEERS_FAILED if self._breaks[source.name] else self.fallback_reason
            return
        self.queue.remove(source)
        self._put_back(source, event, began_at)
        # A holder that delivers gives way only to an untried one. Case: `test_only_a_slow_holder_delivers`.
        if event.failure is SourceFailure.SLOW and event.gained >= PROOF_BYTES:
            for holder in self.queue:
                holder.is_due = holder.failure is None
        if event.failure is not SourceFailure.ABSENT:  # Case: `test_a_better_holder_appears`.
            self.stage = RoundStage.SEARCH

    def _put_back(self, holder: Candidate, event: Failed, stalled_since: float) -> None:
        """Put a holder that has failed at the end of the queue, or let it drop out."""
        if event.failure is SourceFailure.ABSENT:
            return  # it may have the content soon, so it does not drop out for good
        holder.failure, self._stalled_since = event.failure, min(self._stalled_since, stalled_since)
        self.queue.append(holder)
        if event.failure is SourceFailure.BUSY:
            self.fallback_reason = self.fallback_reason or FallbackReason.BUSY
            return
        self.fallback_reason = FallbackReason.PEERS_FAILED
        self._use_far_holders()  # Case: `test_the_near_holder_freezes`.
        if event.failure in (SourceFailure.CLOSED, SourceFailure.WRONG):
            self._count_break(holder, event)

    def _count_break(self, source: Candidate, event: Failed) -> None:
        self._breaks[source.name] = 0 if event.gained >= settings.MIN_USEFUL_BYTES else self._breaks[source.name] + 1
        is_spared = source.parent is None and self._context.registry_has_failed  # Case: `test_a_holder_breaks_off`.
        if event.failure is SourceFailure.WRONG or (self._breaks[source.name] >= settings.MAX_BREAKS and not is_spared):
            self._drop(source)

    def _check_holder(self, holder: Candidate) -> bool:
        """Return whether a holder gets another turn. This may begin a check of the registry."""
        context, health = self._context, self._health
        # This node's other downloads may occupy the slot. Case: `test_the_own_download_has_the_upload_slot`.
        if holder.failure is SourceFailure.BUSY and health.is_delivering(holder.name):
            self._stalled_since = context.now
        if holder.failure is not None and self._has_timed_out:
            return False
        # Case: `test_holders_behind_a_firewall`.
        if health.state(holder.name) is PeerState.UNRESPONSIVE and holder is not self.source:
            is_recent = health.unresponsive_s(holder.name) < settings.LOST_HOLDER_TIMEOUT_S
            return context.registry_has_failed or (is_recent and not context.check_registry())
        # Case: `test_a_frozen_holder_of_the_manifest`.
        return not (self._request.is_lookup and holder.failure is SourceFailure.SLOW and context.check_registry())

    @property
    def _has_timed_out(self) -> bool:
        return self._context.now - self._stalled_since >= settings.LAST_HOLDER_TIMEOUT_S

    def _drop(self, source: Candidate) -> None:
        if source.failure is SourceFailure.SLOW and self._has_timed_out:
            self._health.timed_out(source.name)  # for the next layers; see `large-packets-lost` in the fault matrix
        self.queue = [each for each in self.queue if each is not source]
        self.dropped[source.name] = None
        if source.failure is not SourceFailure.BUSY:
            self.fallback_reason = FallbackReason.PEERS_FAILED
        self._use_far_holders()
        if not self.queue:  # the coordinator must hear that no holder is left
            self._stalled_since, self.stage = inf, RoundStage.SEARCH
        if source is self.source:
            self.source = None

    def _use_far_holders(self) -> None:
        self.queue, self._far = [*self._far, *self.queue], []
