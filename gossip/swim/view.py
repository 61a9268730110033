"""Handles messages that say that a member is alive, suspect or dead.

`members.stronger` decides whether a message is new. This module does the rest: forward it, start or end a suspicion,
report the change to the listener, and refute accusations of this node. Source: SWIM paper §4.2, memberlist `state.go`
(`aliveNode`, `suspectNode`, `deadNode`, `refute`).
"""

from ipaddress import ip_address

from gossip.errors import WireError
from gossip.membership import Member, MemberState
from gossip.swim.context import Component, Context
from gossip.swim.dissemination import Dissemination
from gossip.swim.effects import member_report
from gossip.swim.members import Liveness, MemberRecord, stronger
from gossip.swim.settings import MAX_INCARNATION
from gossip.swim.suspicion import Suspicion
from gossip.swim.timers import RateLimiter
from gossip.wire.messages import SERF_VERSIONS, Alive, Dead, Suspect, Versions, WireState
from gossip.wire.serf import decode_tags

#: The subject of refutations in the queue. It is separate, so that a refutation does not replace other queued messages
#: about this node (as in memberlist's `refute`).
_REFUTATION = "\0refutation"
#: Maximum number of refutations per second that are sent directly to an accuser. Otherwise forged accusations could
#: make this node flood a member.
_DIRECT_REFUTATIONS_PER_S = 10


def compatible(versions: Versions) -> bool:
    """Return whether nodes with these protocol versions are compatible with this node.

    memberlist checks this in push/pulls only. But one incompatible node that arrives by datagram makes all push/pulls
    of the cluster fail, so we check each `Alive`.
    """
    if versions == SERF_VERSIONS:
        return True
    if len(versions) != len(SERF_VERSIONS):
        return False
    ours = SERF_VERSIONS
    return all(
        0 < versions[lowest] <= ours[current] <= versions[highest]
        and ours[lowest] <= versions[current] <= ours[highest]
        for lowest, highest, current in ((0, 1, 2), (3, 4, 5))
    )


class View(Component):
    """Applies messages about members to the member table.

    A node gossips about itself only after its first successful push/pull (`announcing`), since a cluster that refuses
    the node must not list it. While it is leaving, it refutes nothing.
    """

    def __init__(self, context: Context, dissemination: Dissemination) -> None:
        super().__init__(context)
        self._dissemination = dissemination
        self._suspicions: dict[str, Suspicion] = {}
        self._direct_refutations = RateLimiter(_DIRECT_REFUTATIONS_PER_S)
        self.announcing = False
        #: The local health score of Lifeguard, from 0 (healthy) to `health_max - 1`.
        self.health = 0

    def start(self, now: float) -> None:
        """Add this node to the table."""
        self._table.add(self._own)
        self._become(self._own, Liveness(1, WireState.ALIVE), now)

    def announce(self, now: float) -> None:
        """Start to gossip about this node. Only the first call has an effect."""
        if not self.announcing:
            self.announcing = True
            self._tell_own(self._own.name, now)

    def set_meta(self, meta: bytes, now: float) -> None:
        """Change the meta (the encoded tags) of this node."""
        self._own.meta = meta
        self._become(self._own, Liveness(self._own.incarnation + 1, WireState.ALIVE), now)
        self._tell_own(self._own.name, now)

    def alive(self, claim: Alive, now: float, *, old_news: bool = False) -> None:
        """Handle a message saying that a member is alive. `old_news` means that other nodes already gossip about it."""
        record = self._table.get(claim.node)
        if record is None or record.forgotten:
            if not self._may_enter(claim, now):
                return
            record = record or MemberRecord(claim.node, claim.addr, claim.port)
            self._table.add(record)
        elif record.addr != claim.addr or record.port != claim.port:
            if not self._may_move(record, claim, now):
                return
        elif record is self._own:  # this node's own message, or one from before its restart
            if claim.incarnation >= record.incarnation and claim != self._own_claim():
                self._refute(claim.incarnation, claim.node, now)
            return
        elif claim.incarnation <= record.incarnation:
            return
        if not compatible(claim.versions):
            self._outbox.warn("member with incompatible protocol versions ignored", now, member=claim.node)
            return
        self._end_suspicion(claim.node)
        record.move(claim.addr, claim.port)
        record.meta, record.versions = claim.meta, claim.versions
        record.leaving = record.leaving and not record.gone  # a member that returns is not leaving any more
        self._become(record, Liveness(claim.incarnation, WireState.ALIVE), now)
        self._dissemination.tell_membership(claim, claim.node, now, old_news=old_news)

    def suspect(self, claim: Suspect, now: float) -> None:
        """Handle a message saying that a member did not respond to `claim.sender`."""
        record = self._table.get(claim.node)
        if record is None:
            return
        if record is self._own:
            if claim.incarnation >= record.incarnation:
                self._refute(claim.incarnation, claim.sender, now)
            elif not self._own.leaving:  # the sender has not received the refutation yet
                self._tell_accuser(claim.sender, now)
                self._tell_own(_REFUTATION, now)
            return
        if claim.incarnation < record.incarnation:
            return
        suspicion = self._suspicions.get(claim.node)
        before = record.state
        self._become(record, stronger(record.liveness, Liveness(claim.incarnation, WireState.SUSPECT)), now)
        if suspicion is not None:
            if suspicion.confirm(claim.sender):
                self._set_timer(record, suspicion)
                self._dissemination.tell_membership(claim, claim.node, now)
        elif before is WireState.ALIVE:
            self._begin_suspicion(record, claim, now)

    def dead(self, claim: Dead, now: float) -> None:
        """Handle a message saying that a member has failed. If the member itself is the sender, it has left."""
        record = self._table.get(claim.node)
        if record is None or claim.incarnation < record.incarnation:
            return
        if record is self._own:
            self._refute(claim.incarnation, claim.sender, now)
            return
        before = record.state
        state = WireState.LEFT if claim.sender == claim.node else WireState.DEAD
        record.leaving = record.leaving or state is WireState.LEFT
        self._become(record, stronger(record.liveness, Liveness(claim.incarnation, state)), now)
        if record.state > before:
            self._end_suspicion(claim.node)
            self._dissemination.tell_membership(claim, claim.node, now)

    def leave(self, now: float) -> Dead:
        """Mark this node as left, and return the message for the other members."""
        self._become(self._own, Liveness(self._own.incarnation, WireState.LEFT), now)
        return Dead(self._own.incarnation, self._own.name, self._own.name)

    def change_health(self, delta: int) -> None:
        """Add `delta` to the local health score. A negative `delta` is an improvement."""
        self.health = min(self._settings.health_max - 1, max(0, self.health + delta))

    def report(self, record: MemberRecord, now: float) -> None:
        """Report a member to the listener if it has changed, unless it is this node."""
        try:
            tags = decode_tags(record.meta)
        except WireError as error:
            self._outbox.warn("invalid tags ignored", now, member=record.name, error=str(error))
            tags = {}
        before, record.reported = record.reported, Member(record.name, *record.address, record.shown_state, tags)
        if before is None or before.state is not record.reported.state:
            record.changed_at = now
        if before != record.reported:
            self._table.reported = None
        change = member_report(before, record.reported)
        if change is not None and record is not self._own:
            self._outbox.put(change)

    def reap(self, now: float) -> None:
        """Delete members that have been gone for long: first from the protocol, then from `Swim.members`."""
        gone = [record for record in self._table if record.gone and record is not self._own]
        self._table.forget(record for record in gone if now - record.changed_at > self._settings.gossip_to_the_dead_s)
        for record in gone:
            failed = record.shown_state is MemberState.FAILED
            kept_s = self._settings.failed_kept_s if failed else self._settings.left_kept_s
            if record.forgotten and now - record.changed_at >= kept_s:
                self._table.delete(record)

    def _may_enter(self, claim: Alive, now: float) -> bool:
        """Return whether this node accepts an unknown member."""
        if claim.incarnation == 0 or claim.port == 0 or not compatible(claim.versions):
            self._outbox.warn("new member ignored: protocol versions, port or incarnation", now, member=claim.node)
            return False
        if len(self._table) >= self._settings.member_limit:
            self._outbox.warn("new member ignored: the member table is full", now, members=len(self._table))
            return False
        return self._same_family(claim, now)

    def _may_move(self, record: MemberRecord, claim: Alive, now: float) -> bool:
        """Return whether a member may change its address. Only a member that has left may, whatever its incarnation."""
        if record.state is WireState.LEFT and record is not self._own and claim.port != 0:
            return self._same_family(claim, now)
        if claim.incarnation >= record.incarnation:
            host, port = record.address
            self._outbox.warn("two nodes have the same name", now, member=claim.node, host=host, port=port)
        return False

    def _same_family(self, claim: Alive, now: float) -> bool:
        """Return whether the member has the same address family as this node. Otherwise the sockets can't reach it."""
        if len(claim.addr) == len(self._own.addr):
            return True
        self._outbox.warn(
            "member ignored: IPv4 and IPv6 in one cluster, give all nodes addresses of one family",
            now,
            member=claim.node,
            host=str(ip_address(claim.addr)),
        )
        return False

    def _refute(self, incarnation: int, accuser: str, now: float) -> None:
        """Refute an accusation against this node: raise its incarnation, and record a sign of bad local health."""
        if self._own.leaving:
            return
        if incarnation >= MAX_INCARNATION:
            self._outbox.warn("accusation with the highest incarnation cannot be refuted", now, accuser=accuser)
            return
        self._own.liveness = Liveness(max(self._own.incarnation, incarnation) + 1, WireState.ALIVE)
        self.change_health(1)
        self._outbox.warn("refuted an accusation", now, accuser=accuser, incarnation=self._own.incarnation)
        self._tell_accuser(accuser, now)
        self._tell_own(_REFUTATION, now)

    def _tell_own(self, subject: str, now: float) -> None:
        if self.announcing:
            self._dissemination.tell_membership(self._own_claim(), subject, now)

    def _tell_accuser(self, accuser: str, now: float) -> None:
        """Also send the refutation directly to the accuser, unlike memberlist: gossip misses one member in 1,000."""
        record = self._table.get(accuser)
        if not self.announcing or record is None or record is self._own:
            return
        if self._direct_refutations.allow(1, now):
            self._dissemination.send(record.address, self._own_claim())

    def _own_claim(self) -> Alive:
        own = self._own
        return Alive(own.incarnation, own.name, own.addr, own.port, own.meta, own.versions)

    def _become(self, record: MemberRecord, liveness: Liveness, now: float) -> None:
        record.liveness = liveness
        self.report(record, now)

    def _begin_suspicion(self, record: MemberRecord, claim: Suspect, now: float) -> None:
        suspicion = Suspicion(self._settings, len(self._table.ring), claim.sender, now)
        self._suspicions[record.name] = suspicion
        self._set_timer(record, suspicion)
        # Unlike memberlist: if the suspicion still runs after `minimum_s`, send it directly to the accused member. This
        # node may have missed the member's refutation.
        suspicion.timers.append(self._timers.at(now + suspicion.minimum_s, lambda _: self._tell_accused(record)))
        self._dissemination.tell_membership(claim, claim.node, now)
        self._outbox.warn("member suspected", now, member=claim.node, accuser=claim.sender)

    def _tell_accused(self, record: MemberRecord) -> None:
        self._dissemination.send(record.address, Suspect(record.incarnation, record.name, self._own.name))

    def _set_timer(self, record: MemberRecord, suspicion: Suspicion) -> None:
        def expire(now: float) -> None:
            self.dead(Dead(record.incarnation, record.name, self._own.name), now)

        suspicion.timers.append(self._timers.at(suspicion.ends_at, expire))

    def _end_suspicion(self, name: str) -> None:
        if suspicion := self._suspicions.pop(name, None):
            for timer in suspicion.timers:
                timer.cancel()
