"""Inspects the other mirrors: whether their ports can be reached, their clocks and their versions."""

import random
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from gevent.pool import Pool

from app.access.access import CLOCK_TOLERANCE_S
from app.doctor.diagnosis import Finding, blamed, join_names
from app.doctor.network import Identity, Network, attempt
from app.doctor.node import InspectedNode, PeerMirror
from app.net.address import host_port

#: Maximum number of peers to inspect. They are asked in parallel, which takes three seconds at most.
MAX_INSPECTED_PEERS = 16
#: Larger differences between clocks are a fault. A Date header has whole seconds only. Clocks set by NTP differ less.
_MAX_CLOCK_SKEW_S = 10.0
_PORT_FAULTS = "peer-registry-unreachable", "peer-gossip-unreachable"


@dataclass(frozen=True, slots=True)
class PeerInspection:
    """The result for one peer. `mirror` is what responds at its registry port, `problems` the reason for each fault."""

    peer: PeerMirror
    mirror: Identity | None
    problems: Mapping[str, str]

    @property
    def is_down(self) -> bool:
        """Whether none of its ports can be reached. The gossip needs some seconds more to notice that."""
        return all(fault in self.problems for fault in _PORT_FAULTS)


def inspect(node: InspectedNode, network: Network, rng: random.Random) -> list[PeerInspection]:
    """Inspect some peers, chosen at random. Those that share their name with another member come first."""
    names = Counter([node.name, *(each.node for each in node.peers)])
    order = rng.sample(node.peers, len(node.peers))
    order.sort(key=lambda peer: names[peer.node] == 1)
    return list(Pool(MAX_INSPECTED_PEERS).map(lambda peer: _inspect(peer, network), order[:MAX_INSPECTED_PEERS]))


def _inspect(peer: PeerMirror, network: Network) -> PeerInspection:
    problems = {}
    found = attempt(network.identity, peer.registry)
    if isinstance(found, Identity) and found.node is None and not found.refused:
        found = "another program responds"
    if isinstance(found, str):
        problems["peer-registry-unreachable"] = f"port {peer.registry[1]}: {found}"
    elif not found.refused and (reason := attempt(network.download, peer.registry)):
        problems["peer-downloads-lost"] = reason
    if reason := attempt(network.connect, peer.gossip):
        problems["peer-gossip-unreachable"] = f"port {peer.gossip[1]}: {reason}"
    return PeerInspection(peer, None if isinstance(found, str) else found, problems)


def judge(results: Sequence[PeerInspection], node: InspectedNode) -> Iterator[Finding]:
    """Yield the faults. A peer that is down is no fault of this node, unless all of several peers seem to be down."""
    down = [each.peer.node for each in results if each.is_down]
    if len(down) == len(results) > 1:
        down = []
    if failed := sorted({*down, *node.failed}):
        about = tuple(failed[:MAX_INSPECTED_PEERS])
        yield Finding("peer-failed", f"the mirror of {join_names(failed)} has failed", about)
    results = [each for each in results if each.peer.node not in down]
    yield from _connections(results)
    if deaf := [each.node for each in node.peers if not each.answers_datagrams]:
        what = f"{join_names(deaf)}, of {len(node.peers)}, by the gossip's own probes"
        yield Finding("peer-datagrams-lost", what, blamed(deaf, len(node.peers)))
    seen, own = {each.peer.node: each.mirror for each in results if each.mirror}, node.status["version"]
    if others := {name: each.version for name, each in seen.items() if each.version != own and not each.refused}:
        what = join_names([f"{name} ({version or 'without a version'})" for name, version in others.items()])
        yield Finding("versions-differ", f"{node.name} is {own}; {what}", blamed(list(others), len(seen)))
    if not node.is_new:  # in a surge upgrade, the node's old mirror runs until the new one is ready
        yield from _shared_names(results, node)
    yield from _clocks(node.name, {name: -each.ahead_s for name, each in seen.items() if each.ahead_s is not None})


def _connections(results: Sequence[PeerInspection]) -> Iterator[Finding]:
    """Yield the faults that keep this node from its peers."""
    for fault in ("peer-registry-unreachable", "peer-downloads-lost", "peer-gossip-unreachable"):
        if reasons := {each.peer.node: each.problems[fault] for each in results if fault in each.problems}:
            what = join_names([f"{name} ({reason})" for name, reason in reasons.items()])
            yield Finding(fault, f"{what}, of {len(results)} inspected", blamed(list(reasons), len(results)))
    refusing = [
        each.peer.node
        for each in results
        # If the clocks differ by more than the tolerance, a mirror refuses requests even if its keys are right.
        if each.mirror and each.mirror.refused and abs(each.mirror.ahead_s or 0.0) < CLOCK_TOLERANCE_S - 1
    ]
    if refusing:
        what = f"{join_names(refusing)}, of {len(results)} inspected"
        yield Finding("peer-keys-differ", what, blamed(refusing, len(results)))


def _shared_names(results: Sequence[PeerInspection], node: InspectedNode) -> Iterator[Finding]:
    """Yield names that several responding mirrors have. A failed member with the same name does not count."""
    places = {node.name: {node.address}}
    for each in results:
        if each.mirror and each.mirror.node is not None:
            places.setdefault(each.mirror.node, set()).add(each.peer.registry)
    for name, addresses in places.items():
        if len(addresses) > 1:
            shown = join_names([host_port(*address) for address in addresses])
            about = () if name == node.name else (name,)
            yield Finding("name-shared", f"{join_names([name])} is the name of the nodes at {shown}", about)


def _clocks(own: str, peers: Mapping[str, float]) -> Iterator[Finding]:
    """Yield the nodes whose clock differs from most others. `peers`: how many seconds each is ahead of this node's."""
    clocks = {own: 0.0, **peers}

    def agreeing(at: float) -> list[str]:
        return [name for name, clock in clocks.items() if abs(clock - at) <= _MAX_CLOCK_SKEW_S]

    most = max(clocks.values(), key=lambda clock: len(agreeing(clock)))
    right = agreeing(most)
    wrong = [
        f"{name} is {abs(clock - most):.0f} s {'ahead' if clock > most else 'behind'}"
        for name, clock in clocks.items()
        if name not in right
    ]
    if wrong:
        doubt = "" if 2 * len(right) > len(clocks) else ", which may be the wrong ones, as they are not the majority"
        about = tuple(name for name in clocks if name not in right) if own in right else ()
        yield Finding("clock-differs", f"{join_names(wrong)}, by the clocks of {join_names(right)}{doubt}", about)
