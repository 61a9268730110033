"""The member table, and the rule that decides which of two claims about a member is right.

The higher incarnation wins. Of equal incarnations, the state that comes later in this list wins: alive, suspect, dead,
left. So for a member in the table, the order in which claims arrive does not matter, once all suspicions have ended.
`view.py` applies this rule, with two exceptions: it ignores accusations of unknown members, and it takes even an old
claim that a forgotten member is alive.

A member that is dead or has left is *gone*. Some time later the protocol *forgets* it, and later still it is deleted.

In the SWIM paper (§4.2), a dead member never returns. Here it can, with a higher incarnation. In memberlist
(`state.go`), the order of claims matters in three more cases. A second suspicion or a second death with a higher
incarnation does not raise the stored incarnation. And a dead member that says goodbye stays dead, while it becomes
`left` in our table.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_address
from random import Random
from typing import NamedTuple

from gossip.membership import Member, MemberState
from gossip.swim.effects import Address
from gossip.wire.codec import ENTRY
from gossip.wire.fields import address
from gossip.wire.messages import SERF_VERSIONS, NodeEntry, Versions, WireState


class Liveness(NamedTuple):
    """The incarnation and state of a member. Values can be compared: the greater one wins."""

    incarnation: int
    state: WireState


#: The liveness of a new record, until the first claim about the member replaces it.
_UNKNOWN = Liveness(0, WireState.DEAD)


def stronger(known: Liveness, claim: Liveness) -> Liveness:
    """Return the greater of the two. But a suspicion does not revive a dead member, it only raises its incarnation."""
    if claim <= known:
        return known
    if claim.state is WireState.SUSPECT and known.state >= WireState.DEAD:
        return Liveness(claim.incarnation, WireState.DEAD)
    return claim


#: The `MemberState` for each `WireState`: the first until the member announces its leave, the second afterwards. So a
#: member that dies after the announcement has left, not failed.
_STATES = {
    WireState.ALIVE: (MemberState.ALIVE, MemberState.LEAVING),
    WireState.SUSPECT: (MemberState.SUSPECT, MemberState.LEAVING),
    WireState.DEAD: (MemberState.FAILED, MemberState.LEFT),
    WireState.LEFT: (MemberState.LEFT, MemberState.LEFT),
}


@dataclass(slots=True, eq=False)
class MemberRecord:
    """One member. Change the address only by `move`."""

    name: str
    addr: bytes
    port: int
    meta: bytes = b""
    versions: Versions = SERF_VERSIONS
    liveness: Liveness = _UNKNOWN
    #: When `shown_state` last changed.
    changed_at: float = 0.0
    #: Whether the member has announced its leave. `ltime` is the Lamport time of the latest intent about the member.
    leaving: bool = False
    ltime: int = 0
    #: Whether the protocol has forgotten the member (see `MemberTable`).
    forgotten: bool = False
    #: The member as `Swim.members` returns it.
    reported: Member | None = None
    #: `addr` as text, and `port`.
    address: Address = field(init=False)
    _row: tuple[object, bytes] = (None, b"")

    def __post_init__(self) -> None:
        self.move(self.addr, self.port)

    def move(self, addr: bytes, port: int) -> None:
        self.addr = addr
        self.port = port
        self.address = (str(ip_address(addr)), port)

    @property
    def state(self) -> WireState:
        return self.liveness.state

    @property
    def incarnation(self) -> int:
        return self.liveness.incarnation

    @property
    def gone(self) -> bool:
        """Whether the member is dead or has left."""
        return self.liveness.state >= WireState.DEAD

    @property
    def shown_state(self) -> MemberState:
        """The state that `Swim.members` returns, and that the listener is told."""
        before_leave, after_leave = _STATES[self.liveness.state]
        return after_leave if self.leaving else before_leave

    def row(self) -> bytes:
        """Return this member encoded for a push/pull. The result is cached until the member changes."""
        content = self.liveness, self.addr, self.port, self.meta, self.versions
        if self._row[0] != content:
            entry = NodeEntry(self.name, self.addr, self.port, self.meta, *self.liveness, self.versions)
            self._row = content, ENTRY.encode(entry)
        return self._row[1]


class MemberTable:
    """All members by name, in order of arrival.

    The protocol forgets a dead member soon: then it is no longer in `ring`. `Swim.members` has it for longer, since it
    may return.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._by_name: dict[str, MemberRecord] = {}
        self._next_probe_index = 0
        self.get = self._by_name.get
        #: The members that are not forgotten, in the order in which they are probed. Don't change it.
        self.ring: list[MemberRecord] = []
        #: The result of `Swim.members`. None after a change.
        self.reported: tuple[Member, ...] | None = None

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[MemberRecord]:
        return iter(self._by_name.values())

    def add(self, record: MemberRecord) -> None:
        """Add a new or forgotten member, at a random place in the probe order (SWIM paper §4.3)."""
        record.forgotten = False
        self._by_name[record.name] = record
        self.ring.insert(int(self._rng.random() * (len(self.ring) + 1)), record)

    def forget(self, records: Iterable[MemberRecord]) -> None:
        """Remove members from the protocol, but not from `Swim.members`. Takes as long for many members as for one."""
        for record in records:
            record.forgotten = True
        self._next_probe_index -= sum(record.forgotten for record in self.ring[: self._next_probe_index])
        self.ring = [record for record in self.ring if not record.forgotten]

    def delete(self, record: MemberRecord) -> None:
        """Remove a member from `Swim.members`. Before that, `forget` must have removed it from the protocol."""
        del self._by_name[record.name]
        self.reported = None

    def pick_probe_target(self, eligible: Callable[[MemberRecord], bool]) -> MemberRecord | None:
        """Return the next eligible member to probe, or None. After each round, shuffle the members."""
        for _ in range(len(self.ring) + 1):
            if self._next_probe_index >= len(self.ring):
                self._rng.shuffle(self.ring)
                self._next_probe_index = 0
                continue
            record = self.ring[self._next_probe_index]
            self._next_probe_index += 1
            if eligible(record):
                return record
        return None

    def choose(self, count: int, eligible: Callable[[MemberRecord], bool]) -> list[MemberRecord]:
        """Return up to `count` random eligible members.

        In a healthy cluster, a few random draws find them. If they find too few, all members are searched.
        """
        chosen: list[MemberRecord] = []
        random, ring = self._rng.random, self.ring
        for _ in range(4 * count if ring else 0):
            record = ring[int(random() * len(ring))]
            if record not in chosen and eligible(record):
                chosen.append(record)
                if len(chosen) == count:
                    return chosen
        others = [record for record in ring if record not in chosen and eligible(record)]
        chosen.extend(self._rng.sample(others, min(count - len(chosen), len(others))))
        return chosen


def host_bytes(host: str) -> bytes:
    """Return the packed address, always 4 bytes for IPv4. Raises `ValueError` if `host` is not an address."""
    return address(ip_address(host).packed)
