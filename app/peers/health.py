"""Remembers how each peer has behaved, so that a request asks the best one first. No I/O.

A pull needs many layers. If each of them had to find out anew that a peer is frozen, each would lose seconds. But we
can't simply ban a peer that has failed, because it may be the only one that has the image. So the HTTP client and the
downloads record here what happens, and later requests ask three separate questions.

**Will a download from the peer work?** `state` says so, and `rank` uses it. Each failure starts a *back-off*, which
lasts 2 s at first, and doubles up to 60 s if the peer fails again after it.

| `PeerState` | When |
| --- | --- |
| `HEALTHY` | The peer is in no back-off |
| `FAILING` | It is in a back-off |
| `UNRESPONSIVE` | It is in a back-off, and we can't connect to it, or have waited 20 s in all for it in vain |

A *delivery*, which is `DELIVERY_BYTES` of a body, ends the back-off at once. A response's head (its status and headers)
does not, because it fits into one packet, and so may arrive over a link that loses all large packets.

**Will a small request work**, such as a HEAD? `is_worth_contacting` says so. Here a head is evidence enough, so a peer
whose bodies stall can be `UNRESPONSIVE` for downloads, and still be worth contacting.

**Can we trust its bytes?** A peer whose bytes were part of a wrong blob is *distrusted*: other holders go first, and
its layers are verified before the client gets any byte. If the mirror has seen the wrong hash itself, the peer is
*excluded* for that digest too.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from random import Random
from typing import NamedTuple

from app.limited_dict import LimitedDict
from app.oci.key import Digest
from app.peers.tags import zone
from gossip.membership import Member, MemberState

#: The first back-off is short, because a peer that restarts is back within seconds.
_MIN_BACK_OFF_S = 2.0
#: A peer that has recovered is avoided for at most this long after its last failure.
_MAX_BACK_OFF_S = 60.0
#: If a peer has not failed for this long after its back-off, its next failure counts as the first.
_FAILURES_TTL_S = _MAX_BACK_OFF_S

#: A peer is unresponsive once we have waited for it this long in all, without a delivery. `app/fetch` uses the same
#: time for giving up the last peer that has a layer.
#: Case: `test_the_registry_takes_over_from_a_silent_holder`.
UNRESPONSIVE_TIMEOUT_S = 20.0

#: This much of a body counts as a delivery, since it takes more than one packet.
DELIVERY_BYTES = 16 * 1024
#: A peer counts as delivering for this long after each delivery.
_DELIVERING_TTL_S = 2.0

#: How long a distrust or an exclusion lasts.
_WRONG_BYTES_TTL_S = 600.0
#: How long we use the load that a peer has reported.
_LOAD_TTL_S = 5.0

#: The weight of the newest latency in the moving mean, which then follows a change within about five responses.
_NEWEST_LATENCY_WEIGHT = 0.3
#: A peer that has never responded is ranked like a near one, so that new members are asked too.
_UNKNOWN_LATENCY_S = 0.001
#: Latencies are compared in steps of this size, because repeated requests to one peer differ by as much.
_LATENCY_STEP_S = 0.001

#: An attacker could announce any number of members, so both tables are limited. A full one drops its oldest entry.
_MAX_PEERS = 16_384
_MAX_EXCLUSIONS = 4_096


class PeerState(Enum):
    HEALTHY = auto()
    #: It has recently missed a time limit, broken off, or sent an invalid response.
    FAILING = auto()
    #: It is failing so badly that it seems to be gone.
    UNRESPONSIVE = auto()


class NoResponseCause(Enum):
    """Why a request got no response."""

    #: The connection attempt has timed out, or has failed in another way than by a refusal.
    CONNECT_FAILED = auto()
    #: The peer's port is closed, or there is no route to it.
    CONNECT_REFUSED = auto()
    #: We were connected, but the head came too late or was not acceptable, or the connection has ended.
    NO_HEAD = auto()
    #: We were connected, but then lost the route.
    REFUSED_AFTER_CONNECT = auto()

    @property
    def is_connect_error(self) -> bool:
        return self in (NoResponseCause.CONNECT_FAILED, NoResponseCause.CONNECT_REFUSED)

    @property
    def is_refusal(self) -> bool:
        return self in (NoResponseCause.CONNECT_REFUSED, NoResponseCause.REFUSED_AFTER_CONNECT)


@dataclass(slots=True)
class _Failures:
    """A peer's current series of failures. A delivery resets it, and so does a failure after `_FAILURES_TTL_S`."""

    back_off_s: float = 0.0
    back_off_until: float = -inf

    #: The sum of all waits that have ended in a failure.
    waited_in_vain_s: float = 0.0
    last_wait_ended_at: float = -inf

    # A response's head resets the remaining three fields.
    has_request_without_response: bool = False
    first_connect_failed_at: float | None = None
    #: Whether we are sure that the peer can't be connected to.
    is_unreachable: bool = False

    @property
    def is_empty(self) -> bool:
        return self.back_off_s == 0  # each failure sets it

    @property
    def has_waited_too_long(self) -> bool:
        return self.waited_in_vain_s >= UNRESPONSIVE_TIMEOUT_S

    def add_wait(self, wait_s: float, now: float) -> None:
        """Count a wait that has just ended in vain."""
        # We count no moment twice. If three layers have waited during the same second, that is one second, not three.
        not_yet_counted_s = now - self.last_wait_ended_at
        self.waited_in_vain_s += min(wait_s, not_yet_counted_s)
        if wait_s:
            self.last_wait_ended_at = now

    def add_connect_error(self, asked_at: float, now: float) -> None:
        # One lost packet can make a connection fail. So the peer is unreachable only if a second request fails to
        # connect, and has begun after the first one had failed.
        if self.first_connect_failed_at is None:
            self.first_connect_failed_at = now
        elif asked_at >= self.first_connect_failed_at:
            self.is_unreachable = True

    def restart_back_off(self, now: float) -> None:
        if self.has_waited_too_long:
            # With a short back-off, the peer would soon delay the next layer just as long.
            self.back_off_s = _MAX_BACK_OFF_S
        elif now >= self.back_off_until:
            # Only a failure after the back-off doubles it. Several requests that fail together thus count as one.
            doubled_s = max(2 * self.back_off_s, _MIN_BACK_OFF_S)
            self.back_off_s = min(doubled_s, _MAX_BACK_OFF_S)
        self.back_off_until = now + self.back_off_s


@dataclass(slots=True)
class _PeerRecord:
    #: The moving mean of the time to a response head. None until one has been measured.
    latency_s: float | None = None
    load: int = 0
    load_valid_until: float = 0.0
    distrusted_until: float = 0.0
    delivering_until: float = 0.0
    failures: _Failures = field(default_factory=_Failures)


#: Stands in for the record of a peer of which we know nothing. It is never changed.
_BLANK_RECORD = _PeerRecord()


class _PeerRank(NamedTuple):
    """The key by which peers are sorted. An earlier field counts more, and a lower value is better."""

    #: We don't find it `HEALTHY`, or the gossip does not find it alive. How bad it is makes no difference.
    is_in_trouble: bool
    is_in_other_zone: bool
    bodies_to_this_node: int
    load_magnitude: int
    latency_steps: int
    #: A random number. Without it, all nodes with the same knowledge would ask the same peer.
    tie_breaker: float


class PeerHealth:
    """What this node has seen of its peers. `name` is always a member's name, and `clock` must be monotonic."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._records: LimitedDict[str, _PeerRecord] = LimitedDict(_MAX_PEERS)
        self._bodies_in_flight: Counter[str] = Counter()
        self._excluded_until: LimitedDict[tuple[str, Digest], float] = LimitedDict(_MAX_EXCLUSIONS)

    # -- choosing a peer --

    def rank(self, candidates: Iterable[Member], own_zone: str, rng: Random) -> list[Member]:
        """Return the candidates in the order in which to ask them; see `_PeerRank`."""
        return sorted(candidates, key=lambda member: self._rank_of(member, own_zone, rng))

    def _rank_of(self, member: Member, own_zone: str, rng: Random) -> _PeerRank:
        name = member.name
        latency_s = self.latency_s(name)
        if latency_s is None:
            latency_s = _UNKNOWN_LATENCY_S

        return _PeerRank(
            is_in_trouble=member.state is not MemberState.ALIVE or self.state(name) is not PeerState.HEALTHY,
            is_in_other_zone=zone(member) != own_zone,
            bodies_to_this_node=self.in_flight(name),
            # The load is some seconds old, so we compare only its power of two: 4 to 7 are all equal.
            load_magnitude=self.load(name).bit_length(),
            latency_steps=int(latency_s / _LATENCY_STEP_S),
            tie_breaker=rng.random(),
        )

    def state(self, name: str) -> PeerState:
        failures = self._record_of(name).failures
        if self._clock() >= failures.back_off_until:
            return PeerState.HEALTHY

        # On a saturated link, TCP pauses some connections for seconds. A peer that delivers on others is not gone.
        seems_gone = failures.is_unreachable or failures.has_waited_too_long
        if seems_gone and not self.is_delivering(name):
            return PeerState.UNRESPONSIVE
        return PeerState.FAILING

    def is_worth_contacting(self, member: Member) -> bool:
        """Return whether we expect at least a head from the member, whatever becomes of its bodies."""
        failures = self._record_of(member.name).failures
        if not failures.has_request_without_response:
            return True

        # After its back-off, the member gets another chance, unless the gossip also suspects that it is dead.
        return self._clock() >= failures.back_off_until and member.state is not MemberState.SUSPECT

    def outage_s(self, name: str) -> float:
        """Return how long we have waited for the peer in vain, or have been unable to connect, whichever is longer.

        The end of the back-off does not reset this time, so it can be long for a peer that is `HEALTHY` again.
        """
        failures = self._record_of(name).failures
        if failures.first_connect_failed_at is None:
            return failures.waited_in_vain_s

        unconnected_s = self._clock() - failures.first_connect_failed_at
        return max(failures.waited_in_vain_s, unconnected_s)

    def is_delivering(self, name: str) -> bool:
        return self._clock() < self._record_of(name).delivering_until

    def is_distrusted(self, name: str) -> bool:
        return self._clock() < self._record_of(name).distrusted_until

    def excluded_peers(self, digest: Digest) -> tuple[str, ...]:
        """Return the names of the peers that must not be asked for this digest."""
        now = self._clock()
        return tuple(
            name
            for (name, wrong_digest), until in self._excluded_until.items()
            if wrong_digest == digest and now < until
        )

    def in_flight(self, name: str) -> int:
        """Return how many bodies this node is downloading from the peer."""
        return self._bodies_in_flight[name]

    def load(self, name: str) -> int:
        """Return how many large bodies the peer says that it is sending, or 0 if it has not told us recently."""
        record = self._record_of(name)
        return record.load if self._clock() < record.load_valid_until else 0

    def latency_s(self, name: str) -> float | None:
        """Return the moving mean of the time to a response head, or None if none has been measured."""
        return self._record_of(name).latency_s

    # -- recording how a request has ended --

    def record_response(self, name: str, latency_s: float | None) -> None:
        """Record a response head with any status. `latency_s` is None if the peer may have delayed it on purpose."""
        record = self._ensure_record(name)
        if record.latency_s is None:
            record.latency_s = latency_s
        elif latency_s is not None:
            record.latency_s += _NEWEST_LATENCY_WEIGHT * (latency_s - record.latency_s)

        # The peer is reachable. Its back-off goes on, since a head does not show that bodies get through.
        failures = record.failures
        failures.has_request_without_response = False
        failures.first_connect_failed_at = None
        failures.is_unreachable = False

    def record_failure(self, name: str, awaited_s: float = 0.0) -> None:
        """Start a back-off for a failure of any kind, before which we have waited `awaited_s` in vain."""
        now = self._clock()
        failures = self._ensure_current_failures(name, now)
        failures.add_wait(awaited_s, now)
        failures.restart_back_off(now)

    def record_no_response(self, name: str, asked_at: float, cause: NoResponseCause) -> None:
        """Record a failure after which the peer is also not worth contacting."""
        now = self._clock()
        self.record_failure(name, awaited_s=now - asked_at)
        record = self._ensure_record(name)
        record.failures.has_request_without_response = True

        if cause.is_connect_error:
            record.failures.add_connect_error(asked_at, now)

        # A saturated link can explain a timeout, but not a refusal. So recent deliveries no longer excuse the peer.
        if cause.is_refusal:
            record.delivering_until = 0.0

    def record_death(self, name: str) -> None:
        """Record that the peer's machine has accepted none of several connections in a row; see `liveness.py`."""
        self.record_no_response(name, asked_at=self._clock(), cause=NoResponseCause.CONNECT_FAILED)
        self._ensure_record(name).failures.is_unreachable = True

    def record_given_up(self, name: str) -> None:
        """Record that a download has given up on the peer after `UNRESPONSIVE_TIMEOUT_S`."""
        now = self._clock()
        failures = self._ensure_current_failures(name, now)

        # The download may have spent a part of that time on other peers. We charge this one with all of it, so that
        # the next layer does not wait for it just as long.
        failures.waited_in_vain_s = max(failures.waited_in_vain_s, UNRESPONSIVE_TIMEOUT_S)
        failures.restart_back_off(now)

    def _ensure_current_failures(self, name: str, now: float) -> _Failures:
        """Return the series to which a new failure belongs. Begin a new series if the last one is long over."""
        record = self._ensure_record(name)
        if now > record.failures.back_off_until + _FAILURES_TTL_S:
            record.failures = _Failures()
        return record.failures

    def record_load(self, name: str, load: int) -> None:
        record = self._ensure_record(name)
        record.load = load
        record.load_valid_until = self._clock() + _LOAD_TTL_S

    # -- recording how a body goes --

    def begin_transfer(self, name: str) -> None:
        """Count a body as in flight, until `end_transfer` is called."""
        self._bodies_in_flight[name] += 1

    def end_transfer(self, name: str) -> None:
        self._bodies_in_flight[name] -= 1
        if self._bodies_in_flight[name] <= 0:
            del self._bodies_in_flight[name]

    def record_delivery(self, name: str) -> None:
        """Record that a body has grown by another `DELIVERY_BYTES`, and forget the peer's failures."""
        record = self._ensure_record(name)
        record.delivering_until = self._clock() + _DELIVERING_TTL_S
        if not record.failures.is_empty:  # this saves a new object for nearly every read
            record.failures = _Failures()

    def record_wrong_bytes(self, name: str, digest: Digest) -> None:
        """Record that the peer's bytes did not match this digest."""
        self.distrust(name)
        self._excluded_until[name, digest] = self._clock() + _WRONG_BYTES_TTL_S

    def distrust(self, name: str) -> None:
        """Have the peer's bodies verified, but don't exclude it: another sender or our own disk may be at fault."""
        self._ensure_record(name).distrusted_until = self._clock() + _WRONG_BYTES_TTL_S

    # -- the table --

    def forget(self, name: str) -> None:
        """Delete the record of a member that has left or failed. Its exclusions and its bodies in flight remain."""
        self._records.pop(name, None)

    def _record_of(self, name: str) -> _PeerRecord:
        """Return the peer's record for reading only."""
        return self._records.get(name, _BLANK_RECORD)

    def _ensure_record(self, name: str) -> _PeerRecord:
        """Return the peer's record for writing, and create it if there is none."""
        record = self._records.get(name)
        if record is None:
            record = self._records[name] = _PeerRecord()
        return record
