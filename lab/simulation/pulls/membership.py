"""Replaces the gossip engine, which needs a thread, with a model that has the same delays.

The model sends no packets. An engine calls the other engines that its machine can reach, after a random delay. Twice a
second it looks at which of them still run, and so finds failures. `lab/simulation/gossip` tests the real protocol.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from random import Random

from gossip.membership import Member, MembershipListener, MemberState
from gossip.swim.protocol import LocalNode
from lab.simulation.pulls.kernel import LOOP

#: The least and the most time that news need to reach a node.
_MIN_NEWS_DELAY_S = 0.01
_MAX_NEWS_DELAY_S = 0.15
_PROBE_INTERVAL_S = 0.5
#: A silent member is suspected after the first of these times, and counts as failed after the second.
_SUSPECT_AFTER_S = 1.5
_FAILED_AFTER_S = 6.0


class ModelEngine:
    """One mirror's gossip engine. All mirrors share `engines`, which has each engine that was ever started, by name."""

    # The interface of an engine has these two for faults that the model does not have.
    refused: Mapping[str, int] = {}
    by_stream_only: frozenset[str] = frozenset()

    #: Set by `start`.
    _listener: MembershipListener

    def __init__(self, engines: dict[str, "ModelEngine"], node: LocalNode, rng: Random) -> None:
        self.alive = False
        self._engines = engines
        self._name = node.name
        self._rng = rng
        self._process = LOOP.process  # the mirror's simulated process
        self._members = {node.name: Member(node.name, node.host, node.port, MemberState.ALIVE, node.tags)}
        self._last_heard_at: dict[str, float] = {}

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
            contact._process.call_later(0.0, contact._learn, self.local())

        self._announce()
        return len(contacts)

    def broadcast(self, topic: str, payload: bytes) -> None:
        self._spread(lambda peer: peer._listener.received(topic, payload))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        self._members[self._name] = replace(self.local(), tags=dict(tags))
        self._announce()

    def members(self) -> Sequence[Member]:
        return tuple(self._members.values())

    def local(self) -> Member:
        return self._members[self._name]

    def leave(self, timeout_s: float) -> bool:
        self._members[self._name] = replace(self.local(), state=MemberState.LEFT)
        self._announce()
        return True

    def stop(self) -> None:
        self.alive = False

    def _reachable_peers(self) -> list["ModelEngine"]:
        running = [peer for peer in self._engines.values() if peer is not self and peer.alive and peer._process.runs]
        return [peer for peer in running if self._process.machine.reaches(peer._process.machine)]

    def _spread(self, deliver_to: Callable[["ModelEngine"], None]) -> None:
        """Call `deliver_to` with each reachable peer, in that peer's process and after a random delay."""
        for peer in self._reachable_peers():
            delay_s = self._rng.uniform(_MIN_NEWS_DELAY_S, _MAX_NEWS_DELAY_S)
            peer._process.call_later(delay_s, deliver_to, peer)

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
        # A member that has left stays gone; in SWIM, incarnation numbers see to that. Otherwise old news would let it
        # join and leave again with each exchange, and a lone node searches for peers anew after each leave.
        known = self._members.get(member.name)
        if known is not None and known.state is MemberState.LEFT:
            return

        if member.name != self._name and self.alive:
            self._last_heard_at[member.name] = LOOP.time
            self._store_and_notify(member)

    def _store_and_notify(self, member: Member) -> None:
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
