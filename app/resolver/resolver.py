"""Finds a holder: asks the directory for candidates, ranks them, and probes them by HEAD until one has the content.

`race.py` makes the decisions, and `probe.py` creates the requests and evaluates the responses. This module runs the
greenlets, reads the clock, and updates the metrics and `PeerHealth`. A probe that loses the race continues to its end.
So its connection can be reused, and the health of its peer is known.

If there is only one candidate, and the client wants the body, the candidate gets a GET at once. This saves time.

Unresponsive peers (see `health.py`) are asked only if no other peer has the content, by a trial request: a GET that
must deliver the start of the body. The client waits for at most `TRIAL_WAIT_S`. A slower trial continues in the
background, so that the peer is used again once it delivers.

While `PeerHealth.no_bodies_arrive` is true, all peers are asked by trial requests.

If all this finds nothing because a peer did not respond, the peers that are delivering other bodies get a HEAD request
with a longer time limit. For a patient query, all peers get it, also those that were too slow for this content.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from random import Random
from typing import Protocol

import structlog
from gevent.pool import Pool
from gevent.queue import Empty, Queue

from app.content.values import Descriptor
from app.directory.service import DirectoryService
from app.oci.key import Digest, Key, Tag
from app.peers.client import Peers
from app.peers.connection import PeerStream
from app.peers.errors import PeerError
from app.peers.http_message import ResponseHead
from app.peers.tags import zone
from app.resolver.health import PROOF_BYTES, PeerHealth
from app.resolver.probe import Answer, Failure, Full, Hit, Miss, check_announced, range_header, read_answer, request_of
from app.resolver.race import Lost, Race, RaceRules, Won
from app.source import PATIENCE, Kind, Query
from app.telemetry.metrics import Metrics
from gossip.membership import Member

log = structlog.get_logger()

#: Maximum number of running probes. 100 requests per second with three probes each need some dozen at a time. Above the
#: limit, peers are not asked, and count as full. At worst, the content then comes from the registry.
MAX_PROBES = 512
#: How long a request waits for peers that timed out before. A healthy peer may need 0.1 s to check a large layer, or
#: 0.25 s to report that it has no free upload slot.
TRIAL_WAIT_S = 0.3
#: A search that waits for slow peers looks this often whether they still deliver.
_LOOK_S = 0.25
#: Maximum number of candidates to rank. About a dozen of them are asked. If more peers match, nearly all of them have
#: the content, and ranking thousands would block the hub.
MAX_RANKED = 24
#: With `Query.latest`, wait this long for the responses of all candidates, and then compare them.
LATEST_S = 1.0
#: `confirm` requests at most this much of a blob. It must be more than `HELD_BYTES` of `app/local/body.py`: otherwise a
#: holder that has not verified the blob yet would send nothing until it has hashed all of it.
CONFIRM_BYTES = 160 * 1024

_Ask = Callable[[Query, Member], Answer]


@dataclass(frozen=True, slots=True)
class ParentTerms:
    """What to expect of a parent in a shared download: its body may pause for `longest_pause_s`."""

    longest_pause_s: float


@dataclass(frozen=True, slots=True)
class Holders:
    """The holders of some content.

    If the winner is a `parent`, it may still be downloading the content. `opened` then starts at the query's `start`.
    """

    winner: Member
    others: tuple[Member, ...]  # probably have it too, the likeliest first
    descriptor: Descriptor
    age_s: float | None  # how long ago the registry confirmed the winner's tag; None for a digest
    opened: PeerStream | None = None  # the winner's open response to a GET, if any; the caller must read or close it
    parent: ParentTerms | None = None


@dataclass(frozen=True, slots=True)
class Pending:
    """The search goes on, but the client must get the head of a response now. `size` is that of the content.

    `resume` continues the search. If it returns None, the response must end early, and the client repeats its request.
    """

    size: int
    resume: Callable[[], Holders | None] = lambda: None


@dataclass(frozen=True, slots=True)
class Failover:
    """What has gone wrong, if an earlier search for the same request has found a peer."""

    avoid: tuple[str, ...] = ()  # peers that failed to deliver the content
    busy: tuple[str, int] | None = None  # a holder that gave this node no upload slot, and the content's size


class Finder(Protocol):
    """Finds a holder of some content."""

    def find(self, query: Query, failover: Failover | None = None, /) -> Holders | Pending | None:
        """Return the holders of the content, or None if there are none."""


@dataclass(kw_only=True, eq=False)
class Resolver:
    """Finds the holders of some content. `find` switches greenlets.

    A search takes at most `rules.deadline_s`, and `PATIENCE` times as long again if it waits for slow peers.
    """

    directory: DirectoryService
    peers: Peers
    health: PeerHealth
    rules: RaceRules
    metrics: Metrics
    rng: Random
    clock: Callable[[], float]
    zone: Callable[[], str] = str
    probes: Pool = field(default_factory=lambda: Pool(MAX_PROBES))

    def find(self, query: Query, _failover: Failover | None = None, /) -> Holders | None:
        """Return a holder and alternatives, or None if no peer has the content. Errors of peers are never raised."""
        started = self.clock()
        found = self._search(query)
        if found is None and query.trace.was_unreachable:
            found = self._search_slow(query)
        outcome = "miss" if found is None else "hit"
        self.metrics.resolve_duration.labels(outcome).observe(self.clock() - started)
        return found

    def confirm(self, member: Member, key: Key) -> Digest | None:
        """Return the content's digest if the member delivers it now. Of a blob, only the start is requested."""
        if isinstance(key.reference, Tag):
            answer = self._try(Query(Kind.MANIFEST, key), member)
            return answer.descriptor.digest if isinstance(answer, Hit) else None
        answer = self._head(query := Query(Kind.BLOB, key), member)
        return key.reference if isinstance(answer, Hit) and self._sends(query, member, answer.descriptor) else None

    def stop(self) -> None:
        """End the probes that still run. May be called twice."""
        self.probes.kill()

    def candidates(self, query: Query, *, is_patient: bool = False) -> Sequence[Member]:
        """Return members that may have the content according to the directory, and are not excluded. Never blocks."""
        digest, matching = query.key.reference, self.directory.sample(query.key.fingerprint, MAX_RANKED)
        if not isinstance(digest, Digest):
            return matching
        allowed = [each for each in matching if not self.health.excluded(each.name, digest, is_patient=is_patient)]
        query.trace.was_unreachable |= len(allowed) < len(matching)
        return allowed

    def _search(self, query: Query) -> Holders | None:
        ends, candidates = self.clock() + self.rules.deadline_s, self.candidates(query)
        well = [each for each in candidates if not self.health.unresponsive(each.name)]
        if self.health.no_bodies_arrive:
            well = []
        on_trial = [each for each in candidates if each not in well and self.health.trial_due(each.name)]
        found = self._ask(query, well, ends) if well else None
        if found is None and on_trial:
            ends = min(ends, self.clock() + TRIAL_WAIT_S)
            found = self._race(query, on_trial, ends, self._head_or_try)
            if found is None and self.clock() >= ends:
                self.health.trials_took_too_long()
        if found is None and (self.clock() >= ends or len(well) + len(on_trial) < len(candidates)):
            query.trace.was_unreachable = True
        return found

    def _search_slow(self, query: Query) -> Holders | None:
        def is_awaited(member: Member) -> bool:
            return query.is_patient or (query.waits_for_slow_peers and self.health.is_delivering(member.name))

        slow = list(filter(is_awaited, self.candidates(query, is_patient=query.is_patient)))
        ends, ask = self.clock() + PATIENCE * self.rules.deadline_s, partial(self._head, patience=PATIENCE)
        return self._race(query, slow, ends, ask, lambda: any(map(is_awaited, slow)))

    def _ask(self, query: Query, candidates: Sequence[Member], ends: float) -> Holders | None:
        is_near = zone(candidates[0]) == self.zone()  # a body from another zone may not be used
        if query.start == 0 and len(candidates) == 1 and is_near and isinstance(query.key.reference, Digest):
            found = self._get(query, candidates[0], ends)
            if not isinstance(found, Full):
                return found if isinstance(found, Holders) else None
        return self._race(query, candidates, ends, self._head_or_try)

    def _race(
        self,
        query: Query,
        candidates: Sequence[Member],
        ends: float,
        ask: _Ask,
        may_wait: Callable[[], bool] = lambda: True,
    ) -> Holders | None:
        now, order = self.clock(), self.health.rank(candidates, self.zone(), self.rng)
        rules = replace(self.rules, deadline_s=ends - now)
        is_tag = isinstance(query.key.reference, Tag)
        if is_tag and query.latest:  # compare all responses
            rules = replace(rules, width=len(order), resolve_timeout_s=LATEST_S)
        race = Race(order, rules, compare=is_tag, now=now)
        answers: Queue[tuple[Member, Answer]] = Queue()
        while (verdict := race.verdict(self.clock() if may_wait() else inf)) is None:
            for member in race.ask(self.clock()):
                if self.probes.free_count():
                    self.probes.spawn(_probe, ask, query, member, answers)
                else:
                    answers.put((member, Full()))
            try:
                member, answer = answers.get(timeout=min(max(0.0, race.wake_at() - self.clock()), _LOOK_S))
            except Empty:
                continue
            if isinstance(answer, Hit) and answer.age_s is not None:
                # The responses don't arrive at the same time. So convert each age to its value when the race began.
                answer = replace(answer, age_s=answer.age_s - (self.clock() - now))
            race.answered(member, answer)
        return self._conclude(query, verdict, now)

    def _conclude(self, query: Query, verdict: Won | Lost, began: float) -> Holders | None:
        if isinstance(verdict, Lost):
            if verdict.full:
                query.trace.was_busy = True
                log.info("no peer that may have the content has a free upload slot", key=str(query.key))
            return None
        if verdict.conflict:
            self.metrics.tag_conflicts.inc()
            log.warning(
                "peers have different digests for a tag: using the one that its registry confirmed last",
                key=str(query.key),
                peer=verdict.winner.name,
                digest=str(verdict.hit.descriptor.digest),
            )
        age_s = None
        if isinstance(query.key.reference, Tag) and verdict.hit.age_s is not None:
            age_s = verdict.hit.age_s + self.clock() - began
        return Holders(verdict.winner, verdict.others, verdict.hit.descriptor, age_s)

    def _head_or_try(self, query: Query, member: Member) -> Answer:
        is_trial = self.health.no_bodies_arrive or self.health.unresponsive(member.name)
        return self._try(query, member) if is_trial else self._head(query, member)

    def _head(self, query: Query, member: Member, patience: int = 1) -> Answer:
        started = self.clock()
        try:
            head = self.peers.head(member, *request_of(query), patience * self.rules.deadline_s, patience)
        except PeerError as error:
            return self._failed(member, query, error)
        return self._judge(query, member, head, self.clock() - started)

    def _try(self, query: Query, member: Member) -> Answer:
        """Like `_head`, but with a GET: a peer only counts as a holder if the start of the body arrives too.

        A peer without a free upload slot responds with 503 instead of the body. Then a HEAD decides, as in `_head`.
        """
        started = self.clock()
        try:
            stream = self.peers.get(member, *request_of(query), self.rules.deadline_s)
            try:
                answer = self._judge(query, member, stream.head, self.clock() - started)
                if isinstance(answer, Hit):
                    proof = stream.read(PROOF_BYTES, started + 2 * self.rules.deadline_s)
                    if len(proof) == PROOF_BYTES:
                        self.health.delivered(member.name)
            finally:
                stream.close()
        except PeerError as error:
            return self._failed(member, query, error)
        return self._head(query, member) if isinstance(answer, Full) else answer

    def _sends(self, query: Query, member: Member, descriptor: Descriptor) -> bool:
        """Return whether the member sends the first byte of a blob, or only lacks a free upload slot."""
        (path, headers), stop = request_of(query), min(descriptor.size, CONFIRM_BYTES)
        headers |= range_header(0, stop, descriptor.size)
        try:
            with closing(self.peers.get(member, path, headers, self.rules.deadline_s)) as stream:
                if stream.head.status != 503:
                    check_announced(member.name, descriptor, 0, stop, stream.head)
                    stream.read(1, self.clock() + self.rules.deadline_s)
        except PeerError as error:
            log.info(
                "peer has the blob but did not deliver it", peer=member.name, key=str(query.key), reason=str(error)
            )
            return False
        return True

    def _get(self, query: Query, member: Member, ends: float) -> Answer | Holders:
        """Request the whole body. Return `Full` if the peer can't send it yet: then the caller uses HEAD instead."""
        started = self.clock()
        # `ended` below stops counting this transfer, and `Download` counts it again. No greenlet may run in between.
        self.health.began(member.name)
        try:
            stream = self.peers.get(member, *request_of(query), ends - started)
        except PeerError as error:
            fault = self._failed(member, query, error)
            return Full() if error.reason == "closed" else fault  # the peer may be restarting: ask again
        finally:
            self.health.ended(member.name)
        answer = self._judge(query, member, stream.head, self.clock() - started)
        if isinstance(answer, Hit):
            return Holders(member, (), answer.descriptor, None, stream)
        stream.close()
        return answer

    def _judge(self, query: Query, member: Member, head: ResponseHead, took_s: float) -> Answer:
        answer = read_answer(query.key, head)
        if isinstance(answer, Failure):
            return self._failed(member, query, answer)
        self.health.answered(member.name, took_s)
        if isinstance(answer, Hit):
            self.health.reported_load(member.name, answer.load)
        elif isinstance(answer, Miss):
            self.directory.missed(member, query.key.fingerprint)
        self.metrics.probes.labels(_RESULTS[type(answer)]).inc()
        return answer

    def _failed(self, member: Member, query: Query, reason: PeerError | Failure) -> Failure:
        detail = reason.detail if isinstance(reason, Failure) else str(reason)
        if isinstance(reason, PeerError) and reason.reason == "timeout":
            self.health.timed_out(member.name)
        self.health.failed(member.name)
        query.trace.was_unreachable = True
        self.metrics.probes.labels(_RESULTS[Failure]).inc()
        log.info("probe failed", peer=member.name, key=str(query.key), reason=detail)
        return Failure(detail)


def _probe(ask: _Ask, query: Query, member: Member, answers: "Queue[tuple[Member, Answer]]") -> None:
    """Probe a member, and put the result into `answers`, even if the probe is killed."""
    answer: Answer = Failure("the probe was ended")
    try:
        answer = ask(query, member)
    finally:
        answers.put((member, answer))


_RESULTS: dict[type[Answer], str] = {Hit: "hit", Miss: "miss", Full: "full", Failure: "error"}
