"""The directory: finds the live members whose Bloom filters may contain a key.

It stores for each peer its membership state, the version of its filter, and the filter itself. It also finds out why a
peer answered 404 although its filter contains the key. This module does no I/O, and callers pass the time.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from random import Random

from app.directory import bloom
from app.directory.bloom import Bloom
from app.directory.index import FilterIndex
from app.directory.own_filter import REBUILD_DELAY_S, REBUILD_INTERVAL_S
from app.directory.replica import Replica
from app.directory.versions import Delta, FilterSnapshot, Origin, Version, origin_of
from app.peers.tags import zone
from gossip.membership import Member

#: Lookups ignore the filter of a peer that has not changed or confirmed it for this many seconds.
FILTER_TTL_S = 600.0
#: A refresh is lost if a peer is silent for this long: it is sent every 540 s, and takes at most 25 s to arrive.
_REFRESH_TIMEOUT_S = 580.0
#: Seconds to wait for a new filter after a 404: the longest time until a rebuild, and some rounds of anti-entropy.
MISS_TIMEOUT_S = REBUILD_INTERVAL_S + REBUILD_DELAY_S + 45.0
#: Maximum number of 404 responses whose cause is not known yet. Further ones are not counted.
MAX_OPEN_MISSES = 4096


class MissCause(Enum):
    """Why a peer answered 404 although its filter contains the key."""

    FALSE_POSITIVE = "false_positive"
    STALE = "stale"


@dataclass(frozen=True, slots=True)
class FilterRow:
    """The status of one member's filter."""

    keys: int | None  # an estimate; None without a filter
    age_s: float  # since the last news of the filter, or since the member's arrival
    misses: Mapping[MissCause, int]  # 404 responses for keys that the filter contains


@dataclass(slots=True)
class Peer:
    """A member with a mirror, and what is known about its filter."""

    member: Member
    heard_at: float  # when the peer last confirmed or changed its filter, or else when the peer joined
    replica: Replica = field(default_factory=Replica)
    keys: int = 0  # an estimate
    expired: bool = False  # whether there was no news of the filter for `FILTER_TTL_S`
    misses: Counter[MissCause] = field(default_factory=Counter)


class Directory:
    """All peers and their filters. The attributes are read-only for callers."""

    def __init__(self) -> None:
        #: Includes failed members, whose filters are kept until the TTL ends, in case they return.
        self.peers: dict[Origin, Peer] = {}
        #: The peers that take part in the gossip.
        self.present: dict[Origin, None] = {}
        #: The filters of all peers. Lookups skip expired filters, and those of peers that are not present.
        self.index: FilterIndex[Origin] = FilterIndex()
        self._vector: dict[Origin, Version] = {}
        # 404 responses of unknown cause: peer and key -> the epoch of the peer's filter, and the time of the request.
        self._misses: dict[tuple[Origin, int], tuple[int, float]] = {}

    # -- members --

    def set_member(self, member: Member, now: float) -> bool:
        """Add or update a peer. Returns True if it was not present before."""
        origin = origin_of(member.name)
        was_present = origin in self.present
        self.peers.setdefault(origin, Peer(member, now)).member = member
        if member.state.takes_part:
            self.present[origin] = None
        else:
            self.present.pop(origin, None)
        self._update_index(origin)
        return not was_present and origin in self.present

    def fail(self, member: Member) -> None:
        """Record a failed member. Lookups ignore it."""
        origin = origin_of(member.name)
        if origin not in self.index:
            self.drop(member)
            return
        self.peers[origin].member = member
        self.present.pop(origin, None)
        self._update_index(origin)

    def drop(self, member: Member) -> None:
        """Remove a member that left or is not a peer. Does nothing if it is unknown."""
        origin = origin_of(member.name)
        self.peers.pop(origin, None)
        self.present.pop(origin, None)
        self._vector.pop(origin, None)
        self.index.remove(origin)

    def expire(self, now: float) -> list[Origin]:
        """Make lookups ignore filters without news for `FILTER_TTL_S`, and remove those of failed members.

        Returns the peers whose filters will expire within seconds, because a refresh was lost. Request these filters
        before they expire. Afterwards, this node requests them only if another node still has them as valid. Otherwise
        it would ask a crashed mirror again and again while the Serf agent of that node still runs.
        """
        silent = []
        for origin, peer in list(self.peers.items()):
            if peer.heard_at + FILTER_TTL_S > now:
                if origin in self.present and peer.heard_at + _REFRESH_TIMEOUT_S <= now:
                    silent.append(origin)
            elif origin not in self.present:
                self.drop(peer.member)
            elif not peer.expired:
                peer.expired = True
                self._update_index(origin)
        return silent

    def confirm_filter(self, origin: Origin, now: float) -> None:
        """Record that the peer itself has confirmed its filter."""
        peer = self.peers[origin]
        peer.heard_at = now
        peer.expired = False
        self._update_index(origin)

    @property
    def members(self) -> int:
        """The size of the cluster, including this node."""
        return len(self.present) + 1

    # -- filters --

    def apply(self, delta: Delta, now: float) -> bool:
        """Add the keys of a broadcast. Returns False if it is not new, or if its origin is not a known peer."""
        peer = self.peers.get(delta.origin)
        if peer is None or not peer.replica.apply(delta):
            return False
        if delta.origin not in self.index:
            self.index.put(delta.origin, Bloom(bloom.MIN_LOG2))
        peer.keys += sum(self.index.add(delta.origin, key) for key in delta.keys)
        self.confirm_filter(delta.origin, now)
        return True

    def load(self, snapshot: FilterSnapshot, now: float) -> bool:
        """Store a filter if it is newer than our copy. Returns False if not, or if its origin is not a known peer."""
        peer = self.peers.get(snapshot.origin)
        if peer is None:
            return False
        is_same_epoch = peer.replica.version.epoch == snapshot.version.epoch
        if not peer.replica.load(snapshot.version, snapshot.sequence):
            return False
        self.index.put(snapshot.origin, snapshot.filter, merge=is_same_epoch)  # each may have keys that the other lacks
        peer.keys = max(snapshot.filter.estimated_keys(), peer.keys if is_same_epoch else 0)
        self.confirm_filter(snapshot.origin, now)
        return True

    def vector(self) -> dict[Origin, Version]:
        """Return the versions of the filters that this node can give to others."""
        return self._vector.copy()

    def gaps(self) -> Iterator[Origin]:
        """Return the present peers whose filters must be fetched at once, because our copies have a gap."""
        return (origin for origin in self.present if self.peers[origin].replica.gap)

    def snapshot(self, origin: Origin) -> FilterSnapshot | None:
        """Return a copy of one peer's filter, or None if there is none."""
        peer = self.peers.get(origin)
        if peer is None or not peer.replica.version.epoch or origin not in self.index:
            return None
        return FilterSnapshot(origin, peer.replica.version, peer.replica.sequence, self.index.get(origin))

    # -- lookups --

    def candidates(self, fingerprint: int) -> list[Member]:
        """Return the live members that may have the key, including suspect ones."""
        return [self.peers[origin].member for origin in self.index.match(fingerprint)]

    def sample(self, fingerprint: int, maximum: int, rng: Random, own_zone: str) -> list[Member]:
        """Return up to `maximum` random candidates. Those in this node's zone come first."""
        return [self.peers[origin].member for origin in self.index.sample(fingerprint, maximum, rng, own_zone)]

    def row(self, member: Member, now: float) -> FilterRow | None:
        """Return the status of a member's filter, or None if the member is not present."""
        origin = origin_of(member.name)
        if origin not in self.present:
            return None
        peer = self.peers[origin]
        has_filter = origin in self.index
        return FilterRow(peer.keys if has_filter else None, max(0.0, now - peer.heard_at), peer.misses)

    def fill_and_age(self, now: float) -> tuple[list[float], list[float]]:
        """Return the share of bits that are set in each filter, and the `age_s` of each; see `FilterRow`."""
        peers = [(self.peers[origin], self.index.size(origin)) for origin in self.present if origin in self.index]
        fill = [bloom.fill_ratio(peer.keys, size) for peer, size in peers]
        return fill, [max(0.0, now - peer.heard_at) for peer, _ in peers]

    # -- 404 responses --

    def record_miss(self, member: Member, fingerprint: int, now: float) -> None:
        """Record that a candidate answered 404 for this key. Repeated ones count once."""
        origin = origin_of(member.name)
        if len(self._misses) < MAX_OPEN_MISSES and origin in self.index and self.index.has(origin, fingerprint):
            self._misses.setdefault((origin, fingerprint), (self.peers[origin].replica.version.epoch, now))

    def take_miss_causes(self, now: float) -> list[MissCause]:
        """Return why peers responded with 404 for keys in their filters, as far as found since the last call.

        The next epoch of the peer's filter shows the cause. If the new filter lacks the key, the previous one was
        stale. If it still has the key, or there is no new epoch within `MISS_TIMEOUT_S`, it was a false positive.
        A match also counts as a false positive if the node has the key but is configured not to serve it.
        """
        causes = []
        for (origin, fingerprint), (epoch, asked_at) in list(self._misses.items()):
            is_known = origin in self.index
            if is_known and self.peers[origin].replica.version.epoch == epoch and now < asked_at + MISS_TIMEOUT_S:
                continue
            del self._misses[origin, fingerprint]
            if is_known:
                is_there = self.index.has(origin, fingerprint)
                causes.append(MissCause.FALSE_POSITIVE if is_there else MissCause.STALE)
                self.peers[origin].misses[causes[-1]] += 1
        return causes

    def _update_index(self, origin: Origin) -> None:
        if origin in self.index:
            peer = self.peers[origin]
            is_live = origin in self.present and not peer.expired
            version = peer.replica.version
            self.index.mark(origin, live=is_live, zone=zone(peer.member))
            if is_live and version.epoch:
                self._vector[origin] = version
            else:
                self._vector.pop(origin, None)
