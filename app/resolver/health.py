"""Records what this node has seen of its peers: running transfers, latency, failures and wrong bytes.

There are three kinds of failure:

* A peer that fails quickly (connection refused or closed, an error) is asked last for a while.
* A peer that sent wrong bytes for a digest, or hardly any bytes, is *excluded* for that digest. Otherwise a client
  would get the same bad response on each retry, and its pull would fail. A peer that was only slow is not excluded for
  a patient query, which can't use the registry.
* A peer that timed out is *unresponsive* until it delivers a body, for ten minutes at most. Until then it is asked only
  if no other peer has the content, by trial requests, for which clients don't wait long. A response to HEAD does not
  end this, because it fits into one packet, and a body may still not arrive.

A peer *is delivering* while bytes of its bodies keep arriving. If it misses a time limit meanwhile, it is only slow: on
a full link, TCP pauses some connections for seconds.

Failures of one peer never count against another. But if the bodies of several peers stall, and none arrives, the cause
is probably this node's network, such as a wrong MTU. See `no_bodies_arrive`.

This module does no I/O, and its memory is bounded. Callers pass a monotonic clock.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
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
#: After a failure, a peer *rests*: other peers are asked first for this many seconds. Each further failure in a row
#: doubles the time. A peer that restarts is back within seconds, and a dead one is soon removed by the gossip.
_REST_S = 1.0
_REST_CAP_S = 60.0
#: A peer is responsive if this much of a body arrives: more than one packet, but little data for a trial request.
PROOF_BYTES = 16 * 1024
#: A peer is delivering for this long after each `PROOF_BYTES`. So 66 kbit/s are enough.
_DELIVERING_S = 2.0
#: How long a peer's reported load is used.
_LOAD_S = 5.0
#: How long a peer is excluded for a digest after it sent wrong bytes, because a retry would not help. During this time,
#: its other large bodies are verified too. So are those of a peer that ended a body early, because a peer does that
#: when it finds wrong bytes.
_WRONG_BYTES_S = 600.0
#: After this time, an unresponsive peer is asked as usual again. One lost packet may have made it unresponsive, and it
#: can't show that it works: it is not asked while other peers have the content.
_UNRESPONSIVE_S = 600.0
#: After a search has waited in vain for its trial requests, no other request waits for trials during this time. A pull
#: has dozens of requests, and each would wait again.
_TRIALS_PAUSE_S = 2.0
#: How long a peer is excluded for a digest that it did not deliver. This is longer than the retries of a download.
_NOT_DELIVERED_S = 60.0
#: If the bodies of this many peers stall, `no_bodies_arrive` is true. Each of these peers delays a request by 2 s.
_MOST_STALLED = 3
#: Maximum sizes of `_records` and `_excluded`. An attacker could announce any number of members to fill the memory.
_MAX_PEERS = 16_384
_MAX_EXCLUDED = 4_096


@dataclass(slots=True)
class _Record:
    latency_s: float | None = None
    failures: int = 0
    rests_until: float = 0.0
    suspect_until: float = 0.0
    load: int = 0
    load_until: float = 0.0
    timeouts: int = 0  # since the peer last delivered a body
    trial_at: float = 0.0
    unresponsive_until: float = 0.0
    delivering_until: float = 0.0


@dataclass(frozen=True, slots=True)
class _Exclusion:
    until: float = 0.0
    was_slow: bool = False


#: Stands for members without a record. They are healthy.
_UNKNOWN = _Record()


class PeerHealth:
    """What this node has seen of its peers, by member name."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._records: LimitedDict[str, _Record] = LimitedDict(_MAX_PEERS)
        self._in_flight: Counter[str] = Counter()
        self._excluded: LimitedDict[tuple[str, Digest], _Exclusion] = LimitedDict(_MAX_EXCLUDED)
        self._next_trials_at = 0.0
        #: Up to `_MOST_STALLED` peers whose bodies stalled. Cleared as soon as any peer delivers a body.
        self._stalled: set[str] = set()

    def rank(self, candidates: Iterable[Member], own_zone: str, rng: Random) -> list[Member]:
        """Return the candidates in the order in which to ask them.

        Suspect peers, and those that failed lately, come last. Then the order is by zone, transfers to this node, load,
        and latency. Equal candidates are shuffled, so that nodes with the same view don't all ask the same peers.
        """

        def order(member: Member) -> tuple[bool, bool, int, int, int, float]:
            latency_s = self.latency_s(member.name)
            return (
                member.state is not MemberState.ALIVE or self.doubtful(member.name),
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
        """Return how many large bodies the peer is sending to mirrors, or 0 if it has not reported this lately."""
        record = self._records.get(name, _UNKNOWN)
        return record.load if self._clock() < record.load_until else 0

    def resting(self, name: str) -> bool:
        """Return whether the peer failed lately, and has not responded since."""
        return self._clock() < self._records.get(name, _UNKNOWN).rests_until

    def doubtful(self, name: str) -> bool:
        """Return whether other peers should be asked first."""
        return self.resting(name) or self.unresponsive(name)

    def excluded(self, name: str, digest: Digest, *, is_patient: bool = False) -> bool:
        """Return whether the peer must not be asked for this digest: it lately sent wrong bytes, or hardly any."""
        exclusion = self._excluded.get((name, digest), _Exclusion())
        return self._clock() < exclusion.until and not (is_patient and exclusion.was_slow)

    def all_excluded(self, digest: Digest) -> tuple[str, ...]:
        """Return the names of all peers that are excluded for this digest."""
        return tuple(name for name, each in self._excluded if each == digest and self.excluded(name, digest))

    def unresponsive(self, name: str) -> bool:
        """Return whether the peer timed out lately, and has delivered no body since."""
        return self._clock() < self._records.get(name, _UNKNOWN).unresponsive_until

    def is_delivering(self, name: str) -> bool:
        """Return whether any body of the peer has just grown by `PROOF_BYTES`."""
        return self._clock() < self._records.get(name, _UNKNOWN).delivering_until

    @property
    def no_bodies_arrive(self) -> bool:
        """Return whether bodies of several peers stalled lately, and no peer has delivered one since.

        If so, choose a peer by a trial request: a peer that responds to HEAD may still not deliver a body.
        """
        return sum(map(self.unresponsive, self._stalled)) >= _MOST_STALLED

    def trial_due(self, name: str) -> bool:
        """Return whether to ask this peer now. After a timeout, only when its next trial request is due."""
        return not self.unresponsive(name) or self._clock() >= max(self._records[name].trial_at, self._next_trials_at)

    def on_probation(self, name: str) -> bool:
        """Return whether the peer lately sent wrong bytes for any digest, or ended a body early."""
        return self._clock() < self._records.get(name, _UNKNOWN).suspect_until

    def began(self, name: str) -> None:
        """Record the start of a transfer. Call `ended` at its end."""
        self._in_flight[name] += 1

    def ended(self, name: str) -> None:
        """Record the end of a transfer, successful or not."""
        self._in_flight[name] -= 1
        if self._in_flight[name] <= 0:
            del self._in_flight[name]

    def answered(self, name: str, latency_s: float) -> None:
        """Record a response head that took this long, with any status. It does not prove that bodies arrive."""
        record = self._record(name)
        before = record.latency_s
        record.latency_s = latency_s if before is None else before + _WEIGHT * (latency_s - before)
        record.failures = 0
        record.rests_until = 0.0

    def reported_load(self, name: str, load: int) -> None:
        """Record how many bodies the peer is sending, according to itself."""
        record = self._record(name)
        record.load, record.load_until = load, self._clock() + _LOAD_S

    def failed(self, name: str) -> None:
        """Record a failure: no connection, an early end, a stall or an invalid response."""
        record = self._record(name)
        record.rests_until = self._clock() + _rest_s(record.failures)
        record.failures += 1

    def timed_out(self, name: str) -> None:
        record, now = self._record(name), self._clock()
        record.unresponsive_until = now + _UNRESPONSIVE_S
        if now >= record.trial_at:  # timeouts of parallel requests count as one
            record.trial_at = now + _rest_s(record.timeouts)
            record.timeouts += 1

    def stalled(self, name: str) -> None:
        """Record that a body did not arrive in time after its head. Also calls `timed_out`."""
        self.timed_out(name)
        if not self.no_bodies_arrive:
            self._stalled = {each for each in (*self._stalled, name) if self.unresponsive(each)}

    def trials_took_too_long(self) -> None:
        """Record that a search waited in vain for trial requests. For some seconds, no other search waits for them."""
        self._next_trials_at = self._clock() + _TRIALS_PAUSE_S

    def delivered(self, name: str) -> None:
        """Record that the peer sent `PROOF_BYTES` of a body, or as many again."""
        record = self._record(name)
        record.timeouts, record.unresponsive_until = 0, 0.0
        record.delivering_until = self._clock() + _DELIVERING_S
        self._stalled.clear()

    def broke_off(self, name: str) -> None:
        """Record that a body of the peer ended early."""
        self._record(name).suspect_until = self._clock() + _WRONG_BYTES_S

    def gave_wrong_bytes(self, name: str, digest: Digest) -> None:
        self._record(name).suspect_until = self._clock() + _WRONG_BYTES_S
        self._excluded[name, digest] = _Exclusion(self._clock() + _WRONG_BYTES_S)

    def did_not_deliver(self, name: str, digest: Digest, *, was_slow: bool = False) -> None:
        """Record that the peer did not deliver this content: its body ended or stalled near the start."""
        if not self.excluded(name, digest, is_patient=True):  # an exclusion for wrong bytes lasts longer
            self._excluded[name, digest] = _Exclusion(self._clock() + _NOT_DELIVERED_S, was_slow)

    def forget(self, name: str) -> None:
        """Delete the record of a member that left or failed. `in_flight` still counts its transfers until they end."""
        self._records.pop(name, None)

    def _record(self, name: str) -> _Record:
        return self._records.setdefault(name, _Record())


def _rest_s(failures_before: int) -> float:
    return min(_REST_CAP_S, _REST_S * 2.0 ** min(failures_before, 16))
