"""Real `RateExchange`s, connected by direct calls, on a fake clock.

Each node that pulls an image reports to one chosen node, the *aggregator*, and may include a *sample*: the bytes that
it has got from the registry in some time. The reply tells it the registry's speed, and how many nodes are pulling.
"""

from collections import Counter
from collections.abc import Iterable
from types import SimpleNamespace

import gevent

from app.deadline.exchange import RateExchange
from app.deadline.samples import SpeedSample
from app.peers.errors import PeerError
from app.peers.health import PeerHealth
from gossip.membership import Member, MemberState
from lab.fakes.clock import FakeClock

REGISTRY = "r"
SPEED = 20_000_000


def finished_sample(number: int = 0, seconds: float = 1.0) -> SpeedSample:
    """Return a sample with as many bytes as one second at `SPEED` brings."""
    return SpeedSample(number, began_at=0.0, measured_at=seconds, written_bytes=SPEED, is_over=True)


class Cluster:
    """The nodes' exchanges, and the network between them. A member that is missing from `nodes` is dead."""

    def __init__(self, names: Iterable[str]) -> None:
        self.clock = FakeClock()
        self.health = PeerHealth(self.clock)
        self.nodes: dict[str, RateExchange] = {}
        self.members: dict[str, Member] = {}
        #: How many reports were sent to each member.
        self.reports_to: Counter[str] = Counter()
        for name in names:
            self.start(name)

    def start(self, name: str, *, protocol: str = "3") -> None:
        """Start or restart a node's mirror, which is then the youngest member."""
        self.clock.now += 1
        tags = {"v": protocol, "http": "7950", "since": f"{self.clock.now:.0f}"}
        member = Member(name, "10.0.0.1", 1, MemberState.ALIVE, tags)
        self.members[name] = member
        membership = SimpleNamespace(members=lambda: list(self.members.values()), local=lambda: member)
        self.nodes[name] = RateExchange(membership, self, self.clock)

    def crash(self, name: str) -> None:
        """Let a node stop responding, while the others still regard it as a member."""
        del self.nodes[name]

    def remove_member(self, name: str) -> None:
        del self.members[name]

    def post(self, member: Member, _path: str, body: bytes, _limit: int, _timeout_s: float) -> bytes:
        """Play the HTTP client with which the exchanges reach each other."""
        self.reports_to[member.name] += 1
        if member.name not in self.nodes:
            raise PeerError("refused", member.name, "is dead")
        return self.deliver(body, to=member.name)

    def deliver(self, body: bytes, *, to: str) -> bytes:
        return self.nodes[to].answer("report", body, _sender="")

    def record_progress(self, name: str, sample: SpeedSample | None = None, *, is_pulling: bool = True) -> None:
        """Tell a node's exchange of its pull. If a report is due, it is sent at the next `gevent.idle()`."""
        self.nodes[name].record_progress(REGISTRY, sample, total_bytes=0, is_pulling=is_pulling)

    def report(self, names: Iterable[str], sample: SpeedSample | None = None, *, after_s: float = 1.0) -> None:
        """Let these nodes report once, at the same moment."""
        self.clock.now += after_s
        for name in names:
            self.record_progress(name, sample)
        gevent.idle()

    def report_twice(self, name: str, sample: SpeedSample | None = None) -> None:
        """Let a node report in two rounds, as during a short pull, so that any change of aggregator has settled."""
        for _ in range(2):
            self.report([name], sample)

    def speed_known_to(self, name: str) -> int:
        """Return the speed that a node would get alone at the registry, as far as this node has heard."""
        return self.nodes[name].latest_reply(REGISTRY).alone

    def pulling_nodes_known_to(self, name: str) -> int:
        return self.nodes[name].latest_reply(REGISTRY).nodes

    def ask_to_fall_back(self, names: Iterable[str]) -> list[str]:
        """Let these nodes be late. Return those that may fall back now; the others ask with their next report."""
        return [name for name in names if self.nodes[name].ask_to_fall_back(REGISTRY, SPEED)]
