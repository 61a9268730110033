"""A model of the gossip, with the delays of the real one. The other simulations in this folder test the protocol."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from random import Random

from gossip.membership import Member, MembershipListener, MemberState
from gossip.swim.protocol import LocalNode
from lab.simulation.pulls.kernel import LOOP

#: The least and the most time that news need to reach a node.
_SPREAD_S = 0.01, 0.15
_PROBE_S = 0.5
#: A silent member is suspected, and later counts as failed, after these times.
_SUSPECT_S, _FAILED_S = 1.5, 6.0


class ModelEngine:
    """An `Engine`. `engines` has all engines that were ever started, by name."""

    refused: Mapping[str, int] = {}
    by_stream_only: frozenset[str] = frozenset()

    def __init__(self, engines: dict[str, "ModelEngine"], node: LocalNode, rng: Random) -> None:
        self.alive = False
        self._engines, self._name, self._rng, self._process = engines, node.name, rng, LOOP.process
        self._members = {node.name: Member(node.name, node.host, node.port, MemberState.ALIVE, node.tags)}
        self._heard_at: dict[str, float] = {}

    def start(self, listener: MembershipListener) -> None:
        self.alive, self._listener, self._engines[self._name] = True, listener, self
        self._probe()

    def join(self, addresses: Sequence[tuple[str, int]]) -> int:
        found = [each for each in self._reachable() if (each.local().host, each.local().port) in addresses]
        for each in found:
            for member in each.members():
                # In SWIM, only a member itself can refute its failure; here, `_probe` does that.
                known = self._members.get(member.name)
                if known is None or not known.state.absent or member == each.local():
                    self._learn(member)
            each._process.call_later(0.0, each._learn, self.local())
        self._announce()
        return len(found)

    def broadcast(self, topic: str, payload: bytes) -> None:
        self._spread(lambda other: other._listener.received(topic, payload))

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

    def _reachable(self) -> list["ModelEngine"]:
        return [
            each
            for each in self._engines.values()
            if each is not self and each.alive and each._process.runs
            if self._process.machine.reaches(each._process.machine)
        ]

    def _spread(self, tell: Callable[["ModelEngine"], None]) -> None:
        for each in self._reachable():
            each._process.call_later(self._rng.uniform(*_SPREAD_S), tell, each)

    def _announce(self) -> None:
        self._spread(lambda other: other._learn(self.local()))

    def _probe(self) -> None:
        if not self.alive:
            return
        for each in self._reachable():
            if each._name in self._members:
                self._learn(each.local())
        for name, at in list(self._heard_at.items()):
            if LOOP.time - at > _SUSPECT_S and self._members[name].state.takes_part:
                state = MemberState.FAILED if LOOP.time - at > _FAILED_S else MemberState.SUSPECT
                self._change(replace(self._members[name], state=state))
        self._process.call_later(_PROBE_S, self._probe)

    def _learn(self, member: Member) -> None:
        known = self._members.get(member.name)
        # In SWIM, incarnation numbers keep old news from bringing back a member that has left. Without this rule, it
        # could join and leave again with each exchange, and a lone node searches anew after each leave.
        if known is not None and known.state is MemberState.LEFT:
            return
        if member.name != self._name and self.alive:
            self._heard_at[member.name] = LOOP.time
            self._change(member)

    def _change(self, member: Member) -> None:
        before, self._members[member.name] = self._members.get(member.name), member
        was_present = before is not None and not before.state.absent
        if member.state.absent and was_present:
            (self._listener.left if member.state is MemberState.LEFT else self._listener.failed)(member)
        elif not member.state.absent and member != before:
            (self._listener.updated if was_present else self._listener.joined)(member)
