"""The table of how other nodes behave, by which requests choose their peers. `Peers` records how each request ends, and
`app/fetch` each body.

| `PeerState` | The peer | It is asked |
| --- | --- | --- |
| `HEALTHY` | has no recent failure | first |
| `FAILING` | has missed a time limit, broken off or sent an invalid response | last |
| `UNRESPONSIVE` | can't be connected to, or has reached `UNRESPONSIVE_TIMEOUT_S` | only if the registry can't deliver |

One back-off ends both bad states. It doubles with each failure, and a body or a long time without failures resets it. A
response head does not, because it fits into one packet, and bodies may still not arrive. Failures of one peer never
count against another.

A peer *is delivering* while bytes of its bodies keep arriving. Timeouts do not make it unresponsive meanwhile: on a
full link, TCP pauses some connections for seconds. Wrong bytes are a separate record, by digest.

This module does no I/O, and its memory is bounded. Callers pass a monotonic clock.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from random import Random

from app.limited_dict import LimitedDict
from app.oci.key import Digest
from app.peers.tags import zone
from gossip.membership import Member, MemberState

#: The weight of the newest latency. The mean follows a change within about five responses.
_WEIGHT = 0.3
#: Assumed latency of peers that have not responded yet. It is that of a near peer, so that new members are asked too.
_UNKNOWN_LATENCY_S = 0.001
#: Smaller differences in latency are ignored. Repeated requests to one peer differ by as much.
_LATENCY_STEP_S = 0.001
_MIN_BACK_OFF_S = 2.0  # a peer that restarts is back within seconds
#: The gossip soon removes a dead peer. Failures are forgotten if it has had none for this long after its back-off.
_MAX_BACK_OFF_S = 60.0
#: A peer is unresponsive after it was awaited for this long without a body. It gets the longest back-off at once, so
#: that it does not delay each layer anew. A request drops even its last holder after this time, although the pull's
#: deadline usually ends the request much earlier. Case: `test_the_only_holder_stays_silent`.
UNRESPONSIVE_TIMEOUT_S = 20.0
#: A body counts when this much of it has arrived: more than one packet.
PROOF_BYTES = 16 * 1024
#: A peer is delivering for this long after each `PROOF_BYTES`. So 66 kbit/s are enough.
_DELIVERING_TTL_S = 2.0
#: How long a peer's reported load is used.
_LOAD_TTL_S = 5.0
#: How long a peer is excluded for a digest after it sent wrong bytes, because a retry would not help. During this time,
#: its other large bodies are verified too. So are those of a peer that ended a body early, because a peer does that
#: when it finds wrong bytes.
_WRONG_BYTES_TTL_S = 600.0
#: Maximum sizes of `_records` and `_excluded`. An attacker could announce any number of members to fill the memory.
_MAX_PEERS = 16_384
_MAX_EXCLUDED = 4_096


class PeerState(Enum):
    HEALTHY = auto()
    FAILING = auto()
    UNRESPONSIVE = auto()


@dataclass(slots=True)
class _Failures:
    """The failures of a peer since its last body."""

    back_off_s: float = 0.0
    until: float = -inf  # the end of the back-off
    #: For how long the peer was awaited in vain, up to `counted_at`. Requests that wait at the same time count once.
    awaited_s: float = 0.0
    counted_at: float = -inf
    #: Since its last response: whether a request got none, when the first connection failed, and whether a later
    #: one failed too. A single one may have lost a packet.
    is_unanswered: bool = False
    refused_at: float = inf
    is_unreachable: bool = False


@dataclass(slots=True)
class _Record:
    latency_s: float | None = None
    load: int = 0
    load_until: float = 0.0
    suspect_until: float = 0.0
    delivering_until: float = 0.0
    failures: _Failures = field(default_factory=_Failures)


#: Stands for members without a record. They are healthy.
_UNKNOWN = _Record()


class PeerHealth:
    """What this node has seen of its peers, by member name."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._records: LimitedDict[str, _Record] = LimitedDict(_MAX_PEERS)
        self._in_flight: Counter[str] = Counter()
        self._excluded: LimitedDict[tuple[str, Digest], float] = LimitedDict(_MAX_EXCLUDED)  # until when

    def state(self, name: str) -> PeerState:
        failures = self._records.get(name, _UNKNOWN).failures
        if self._clock() >= failures.until:
            return PeerState.HEALTHY
        is_lost = failures.is_unreachable or failures.awaited_s >= UNRESPONSIVE_TIMEOUT_S
        return PeerState.UNRESPONSIVE if is_lost and not self.is_delivering(name) else PeerState.FAILING

    def unresponsive_s(self, name: str) -> float:
        """Return for how long the peer was awaited in vain since its last body, or could not be connected to."""
        failures = self._records.get(name, _UNKNOWN).failures
        return max(failures.awaited_s, self._clock() - failures.refused_at)

    def responds(self, member: Member) -> bool:
        """Return False if the latest request got no response, for the back-off or while the gossip suspects it."""
        failures = self._records.get(member.name, _UNKNOWN).failures
        return not (failures.is_unanswered and (self._clock() < failures.until or member.state is MemberState.SUSPECT))

    def rank(self, candidates: Iterable[Member], own_zone: str, rng: Random) -> list[Member]:
        """Return the candidates in the order in which to ask them.

        Suspect and recently failed peers come last. Then the order is by zone, transfers to this node, load,
        and latency. Equal candidates are shuffled, so that nodes with the same view don't all ask the same peers.
        """

        def order(member: Member) -> tuple[bool, bool, int, int, int, float]:
            latency_s = self.latency_s(member.name)
            return (
                member.state is not MemberState.ALIVE or self.state(member.name) is not PeerState.HEALTHY,
                zone(member) != own_zone,
                self.in_flight(member.name),
                self.load(member.name).bit_length(),  # only the power of two, because the value is some seconds old
                int((_UNKNOWN_LATENCY_S if latency_s is None else latency_s) / _LATENCY_STEP_S),
                rng.random(),
            )

        return sorted(candidates, key=order)

    def in_flight(self, name: str) -> int:
        """Return the number of bodies that this node is downloading from the peer."""
        return self._in_flight[name]

    def latency_s(self, name: str) -> float | None:
        """Return the moving mean of the time to a response head, or None if the peer has not responded yet."""
        return self._records.get(name, _UNKNOWN).latency_s

    def load(self, name: str) -> int:
        """Return how many large bodies the peer is sending to mirrors, or 0 if it has sent no recent report."""
        record = self._records.get(name, _UNKNOWN)
        return record.load if self._clock() < record.load_until else 0

    def excluded(self, digest: Digest) -> tuple[str, ...]:
        """Return the peers that must not be asked for this digest, since they recently sent wrong bytes of it."""
        now = self._clock()
        return tuple(name for (name, each), until in self._excluded.items() if each == digest and now < until)

    def is_delivering(self, name: str) -> bool:
        """Return whether any body of the peer has just grown by `PROOF_BYTES`."""
        return self._clock() < self._records.get(name, _UNKNOWN).delivering_until

    def on_probation(self, name: str) -> bool:
        """Return whether the peer recently sent wrong bytes for any digest, or ended a body early."""
        return self._clock() < self._records.get(name, _UNKNOWN).suspect_until

    # -- requests --

    def record_response(self, name: str, latency_s: float | None) -> None:
        """Record a response head with any status. `latency_s` is None if the request was a long poll."""
        record = self._record(name)
        if latency_s is not None:
            before = record.latency_s
            record.latency_s = latency_s if before is None else before + _WEIGHT * (latency_s - before)
        failures = record.failures
        failures.is_unanswered = False
        failures.refused_at = inf
        failures.is_unreachable = False

    def record_no_response(
        self, name: str, asked_at: float, *, is_connected: bool = True, is_refused: bool = False
    ) -> None:
        """Record a request that got no response. `is_refused`: its port is closed, so the link is not just full."""
        self.record_failure(name, self._clock() - asked_at)
        record = self._record(name)
        failures = record.failures
        if is_refused:
            record.delivering_until = 0.0
        failures.is_unanswered = True
        if not is_connected:
            failures.is_unreachable |= asked_at >= failures.refused_at
            failures.refused_at = min(failures.refused_at, self._clock())

    def record_death(self, name: str) -> None:
        """Record that the peer's machine accepts no connection; see `liveness.py`. That makes it unresponsive."""
        self.record_no_response(name, self._clock(), is_connected=False)
        self._record(name).failures.is_unreachable = True

    def record_load(self, name: str, load: int) -> None:
        """Record how many bodies the peer is sending, according to itself."""
        record = self._record(name)
        record.load = load
        record.load_until = self._clock() + _LOAD_TTL_S

    def record_failure(self, name: str, awaited_s: float = 0.0) -> None:
        """Record any failure, and for how long the peer was awaited in vain before it."""
        record = self._record(name)
        now = self._clock()
        if now > record.failures.until + _MAX_BACK_OFF_S:
            record.failures = _Failures()
        failures = record.failures
        failures.awaited_s += min(awaited_s, now - failures.counted_at)
        failures.counted_at = now if awaited_s else failures.counted_at
        if failures.awaited_s >= UNRESPONSIVE_TIMEOUT_S:
            failures.back_off_s = _MAX_BACK_OFF_S
        elif now >= failures.until:  # failures within a back-off count as one
            failures.back_off_s = min(max(2 * failures.back_off_s, _MIN_BACK_OFF_S), _MAX_BACK_OFF_S)
        failures.until = now + failures.back_off_s

    def record_timeout(self, name: str) -> None:
        """Record that a request has given the peer up after `UNRESPONSIVE_TIMEOUT_S`, partly spent on other peers."""
        self.record_failure(name)
        failures = self._record(name).failures
        failures.awaited_s = max(failures.awaited_s, UNRESPONSIVE_TIMEOUT_S)
        self.record_failure(name)

    # -- bodies --

    def begin_transfer(self, name: str) -> None:
        """Record the start of a transfer. Call `end_transfer` at its end."""
        self._in_flight[name] += 1

    def end_transfer(self, name: str) -> None:
        """Record the end of a transfer, successful or not."""
        self._in_flight[name] -= 1
        if self._in_flight[name] <= 0:
            del self._in_flight[name]

    def record_delivery(self, name: str) -> None:
        """Record that the peer sent `PROOF_BYTES` of a body, or as many again."""
        record = self._record(name)
        record.delivering_until = self._clock() + _DELIVERING_TTL_S
        if record.failures.back_off_s:
            record.failures = _Failures()

    def record_truncation(self, name: str) -> None:
        """Record that a body of the peer ended early."""
        self.record_failure(name)
        self.put_on_probation(name)

    def put_on_probation(self, name: str) -> None:
        """Put the peer on probation. It is not excluded, since another sender or this node's disk may be the cause."""
        self._record(name).suspect_until = self._clock() + _WRONG_BYTES_TTL_S

    def record_wrong_bytes(self, name: str, digest: Digest) -> None:
        self._record(name).suspect_until = self._excluded[name, digest] = self._clock() + _WRONG_BYTES_TTL_S

    def forget(self, name: str) -> None:
        """Delete the record of a member that left or failed. `in_flight` still counts its transfers until they end."""
        self._records.pop(name, None)

    def _record(self, name: str) -> _Record:
        if (record := self._records.get(name)) is None:
            record = self._records[name] = _Record()
        return record
