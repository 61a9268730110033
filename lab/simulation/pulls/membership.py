"""Replaces the gossip engine, which needs a thread, with a model that has the same delays.

Each host runs a *mirror*, which is Rykte's process. By gossip (the SWIM protocol), a mirror learns which other mirrors
exist and which have failed, and broadcasts short news to them. Each mirror is a *member*, and has a few *tags*, which
are labels such as its zone. The engine reports each change to the rest of its mirror through a `MembershipListener`.

The model sends no packets. An engine calls the other engines that its machine can reach, after a random delay. Twice a
second it looks at which of them still run. So if a mirror is killed at 10 s, the others suspect it at about 11.5 s, and
count it as failed at about 16 s. `lab/simulation/gossip` tests the real protocol.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import ClassVar

from gossip.membership import Member, MembershipListener, MemberState
from gossip.swim.protocol import LocalNode
from lab.simulation.pulls.kernel import LOOP

#: The least and the most time that news need to reach a node.
_MIN_NEWS_DELAY_S = 0.01
_MAX_NEWS_DELAY_S = 0.15
_PROBE_INTERVAL_S = 0.5
#: A member that has been silent for this long is suspected. It still counts as present.
_SUSPECT_AFTER_S = 1.5
#: A member that has been silent for this long has failed.
_FAILED_AFTER_S = 6.0
#: This long after a join, the real engine has compared its members again.
_CATCH_UP_S = 2.0


class ModelEngine:
    """One mirror's gossip engine. All mirrors share `engines`, which has each engine that was ever started, by name."""

    # A real engine reports here whose packets it rejects, and whom it reaches only by TCP. Neither happens here.
    refused: Mapping[str, int] = {}
    by_stream_only: frozenset[str] = frozenset()

    #: The broadcasts of all engines, by topic.
    broadcast_counts: ClassVar[Counter[str]] = Counter()

    #: Set by `start`.
    _listener: MembershipListener

    def __init__(self, engines: dict[str, ModelEngine], node: LocalNode, rng: Random) -> None:
        self.alive = False
        self._engines = engines
        self._name = node.name
        self._rng = rng
        self._process = LOOP.process  # the mirror's simulated process
        #: What this engine believes about each member, including itself, by name.
        self._members = {node.name: Member(node.name, node.host, node.port, MemberState.ALIVE, node.tags)}
        self._last_heard_at: dict[str, float] = {}

    # -- the interface of an engine --

    def start(self, listener: MembershipListener) -> None:
        self.alive = True
        self._listener = listener
        self._engines[self._name] = self
        self._probe()

    def join(self, addresses: Sequence[tuple[str, int]]) -> int:
        """Learn the members that the engines at these addresses know. Return how many engines have responded."""
        contacts = [peer for peer in self._reachable_peers() if (peer.local().host, peer.local().port) in addresses]
        for contact in contacts:
            for member in contact.members():
                # As in SWIM, only a member itself can refute its failure. Another member's word is not enough.
                known = self._members.get(member.name)
                is_given_up = known is not None and known.state.absent
                if not is_given_up or member == contact.local():
                    self._learn(member)

            # The exchange goes both ways.
            contact._process.call_later(0.0, contact._learn, self.local())
            self._process.call_later(_CATCH_UP_S, self._catch_up, contact)

        self._announce()
        return len(contacts)

    def broadcast(self, topic: str, payload: bytes) -> None:
        self.broadcast_counts[topic] += 1
        self._spread(lambda peer: peer._listener.received(topic, payload))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        self._members[self._name] = replace(self.local(), tags=dict(tags))
        self._announce()

    def members(self) -> Sequence[Member]:
        return tuple(self._members.values())

    def local(self) -> Member:
        """Return this engine's own member."""
        return self._members[self._name]

    def leave(self, timeout_s: float) -> bool:
        self._members[self._name] = replace(self.local(), state=MemberState.LEFT)
        self._announce()
        return True

    def stop(self) -> None:
        self.alive = False

    # -- how news spread --

    def _reachable_peers(self) -> list[ModelEngine]:
        running = [
            peer for peer in self._engines.values() if peer is not self and peer.alive and peer._process.is_running
        ]
        return [peer for peer in running if self._process.machine.reaches(peer._process.machine)]

    def _spread(self, deliver_to: Callable[[ModelEngine], None]) -> None:
        """Call `deliver_to` with each reachable peer, in that peer's process and after a random delay."""
        for peer in self._reachable_peers():
            delay_s = self._rng.uniform(_MIN_NEWS_DELAY_S, _MAX_NEWS_DELAY_S)
            peer._process.call_later(delay_s, deliver_to, peer)

    def _catch_up(self, contact: ModelEngine) -> None:
        """Learn the members that were new to the contact. Two that start at once would otherwise miss each other."""
        if contact in self._reachable_peers():
            for member in contact.members():
                if member.name not in self._members:
                    self._learn(member)

    def _announce(self) -> None:
        """Tell the peers of this member's state and tags."""
        self._spread(lambda peer: peer._learn(self.local()))

    def _probe(self) -> None:
        """Hear from the members that can be reached, and suspect or give up the silent ones. Repeats itself."""
        if not self.alive:
            return

        for peer in self._reachable_peers():
            if peer._name in self._members:
                self._learn(peer.local())

        for name, heard_at in list(self._last_heard_at.items()):
            silent_s = LOOP.time - heard_at
            if silent_s > _SUSPECT_AFTER_S and self._members[name].state.takes_part:
                state = MemberState.FAILED if silent_s > _FAILED_AFTER_S else MemberState.SUSPECT
                self._store_and_notify(replace(self._members[name], state=state))

        self._process.call_later(_PROBE_INTERVAL_S, self._probe)

    def _learn(self, member: Member) -> None:
        """Take in news about another member."""
        # A member that has left stays gone, since a restarted mirror has a new name. Without this rule, old news could
        # bring it back, and it would join and leave again with each exchange. SWIM has incarnation numbers for that.
        known = self._members.get(member.name)
        if known is not None and known.state is MemberState.LEFT:
            return

        if member.name != self._name and self.alive:
            self._last_heard_at[member.name] = LOOP.time
            self._store_and_notify(member)

    def _store_and_notify(self, member: Member) -> None:
        """Store the member's new state, and tell the listener if that is a change."""
        before = self._members.get(member.name)
        self._members[member.name] = member

        was_present = before is not None and not before.state.absent
        is_present = not member.state.absent
        if is_present and not was_present:
            self._listener.joined(member)
        elif is_present and member != before:
            self._listener.updated(member)
        elif was_present and member.state is MemberState.LEFT:
            self._listener.left(member)
        elif was_present and not is_present:
            self._listener.failed(member)
