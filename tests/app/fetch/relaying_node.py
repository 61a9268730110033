"""A node that gets content from fake peers over real sockets, and relays it to its client.

    with relaying_node(status(503), serving(content)) as node:
        body = node.open(content)

Each argument is the behaviour of one *holder*: a peer that the directory lists for all content. They are called
`peer-0`, `peer-1` and so on, and the node tries them in this order.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any, TypeVar

from app.access.access import Access
from app.deadline.deadlines import Deadlines
from app.deadline.exchange import RateExchange
from app.fetch.bodies.bodies import Bodies
from app.fetch.rejections import RecentDownloads, Rejections
from app.fetch.relay import RelayService
from app.fetch.search.builds import BuildChooser
from app.fetch.search.finder import HolderFinder
from app.fetch.search.race import RaceRules
from app.fetch.services import FetchServices
from app.fetch.settings import MAX_STRIPE_HOLDERS
from app.herd.herd import HerdService
from app.herd.paces import PullPaces
from app.oci.key import Key
from app.peers.client import Peers
from app.pulls.monitor import PullMonitor
from app.source import Body, Span
from gossip.membership import Member, MemberState
from lab.fakes.peers import Behaviour, FakePeer, fake_peers, members, query_for
from lab.fakes.permissive import make_admission, make_air_gaps
from tests.app.pulls.pulling_node import PullingNode

#: For the time limits that a test must not run into, even on a busy machine.
LONG_TIMEOUT_S = 20.0


class FixedDirectory:
    """A directory that returns `members` as the candidates for each key. They are the node's gossip members too."""

    def __init__(self, candidates: Sequence[Member]) -> None:
        self.members = list(candidates)
        self.cluster_size = len(candidates) + 1
        #: The peers that were reported for lacking a key, each with the key's fingerprint.
        self.misses: list[tuple[str, int]] = []
        own = Member("node-x", "127.0.0.1", 7946, MemberState.ALIVE, {})
        self.membership: Any = SimpleNamespace(local=lambda: own, members=lambda: self.members)

    def candidates(self, _fingerprint: int) -> list[Member]:
        return list(self.members)

    def candidates_with_valid_key(self, _fingerprint: int) -> dict[str, bool]:
        return {}

    def sample(self, _fingerprint: int, most: int) -> Sequence[Member]:
        return self.members[:most]

    def record_miss(self, member: Member, fingerprint: int) -> None:
        self.misses.append((member.name, fingerprint))


class NoShuffle(Random):
    """Leaves equal peers in the order of the directory."""

    def random(self) -> float:
        return 0.0


class FakeRegistries:
    """Says of each registry that it `works`, or that it is down."""

    def __init__(self) -> None:
        self.works = True

    def check_delivery(self, _key: Key, _resolved_at: float) -> bool:
        return self.works

    def is_down(self, _key: Key) -> bool:
        return not self.works


class RelayingNode(PullingNode):
    """A real `RelayService` (`source`) with all its parts. The registry `strict.test` is strict.

    The peers' time limits run on the real clock. The pulls and their deadlines have the fake one.
    """

    def __init__(self, holders: Sequence[FakePeer], **body_options: Any) -> None:
        super().__init__()
        self.holders = holders
        self.directory = FixedDirectory(members(holders))
        self.registries = FakeRegistries()
        membership = self.directory.membership
        rng = NoShuffle()

        no_keys = Access((), lambda: 0.0)
        self.peers = Peers(
            "node-x", no_keys, connect_timeout_s=LONG_TIMEOUT_S, max_idle_s=LONG_TIMEOUT_S, demands_proof=False
        )
        self.health = self.peers.health
        one_by_one = RaceRules(batch_interval_s=LONG_TIMEOUT_S, timeout_s=LONG_TIMEOUT_S, batch_size=1)
        self.finder = HolderFinder(
            directory=self.directory,
            race_rules=one_by_one,
            clock=time.monotonic,
            peers=self.peers,
            metrics=self.metrics,
            rng=rng,
        )

        self.recent = RecentDownloads(self.clock)
        self.rejections = Rejections(self.store, self.recent, membership, self.peers)
        default_options = {"max_stripe_holders": MAX_STRIPE_HOLDERS, "buffering_timeout_s": LONG_TIMEOUT_S}
        self.bodies = Bodies(self.recent, self.rejections, **(default_options | body_options))

        self.exchange = RateExchange(membership, self.peers, self.clock)
        self.monitor = PullMonitor(self.pulls, self.clock)
        self.deadlines = Deadlines(
            self.monitor, self.exchange, self.registries, PullPaces(), self.clock, max_slowdown=2.0
        )

        services = FetchServices(
            finder=self.finder,
            store=self.store,
            registries=self.registries,
            delivery=self.registries,
            rejections=self.rejections,
            peers=self.peers,
            metrics=self.metrics,
            rng=rng,
        )
        self.source = RelayService(
            services,
            self.monitor,
            self.deadlines,
            self.make_herd(is_on=False),
            self.bodies,
            make_admission(strict=("strict.test/",)),
            make_air_gaps(),
            BuildChooser(self.store, self.finder, time.time),
        )

    def make_herd(self, *, is_on: bool) -> HerdService:
        return HerdService(
            self.peers,
            self.directory.membership,
            self.store,
            self.pulls,
            PullPaces(),
            self.clock,
            self.metrics,
            directory=self.directory,
            is_on=is_on,
        )

    def open(self, content: bytes, span: Span | None = None, **query_fields: Any) -> Body:
        """Find a blob, and open all of it. With a `span`, find it as for a HEAD request, and open only these bytes."""
        query = replace(query_for(content), download_start=None if span else 0)
        found = self.source.find(replace(query, **query_fields))
        assert found is not None, "the node has found no holder"
        return found.open(span or Span(0, found.descriptor.size))

    def close(self) -> None:
        for service in self.finder, self.rejections, self.monitor, self.exchange:
            service.stop()
        self.peers.close()

    def assert_nothing_is_left_running(self) -> None:
        """Check that all memory for bodies is free again, and that no transfer counts as running."""
        for budget in self.bodies.blob_budget, self.bodies.stripe_budget, self.bodies.manifest_budget:
            assert budget.free == self.bodies.bytes_per_budget
        for holder in self.holders:
            assert not self.health.in_flight(holder.member.name)
        assert not self.bodies.scheduler.running_bodies


Node = TypeVar("Node", bound=RelayingNode)


@contextmanager
def relaying_node(*behaviours: Behaviour, node_class: type[Node] = RelayingNode, **body_options: Any) -> Iterator[Node]:
    """Yield a node with one holder for each behaviour, and check at the end that it has left nothing running.

    `body_options` are arguments of `Bodies`.
    """
    with fake_peers(*behaviours) as holders:
        with closing(node_class(holders, **body_options)) as node:
            yield node
        node.assert_nothing_is_left_running()


@contextmanager
def relaying_node_with_herd(*behaviours: Behaviour) -> Iterator[RelayingNode]:
    """Yield a node that shares downloads. No member coordinates them, unless the test gives it the tag `herd`."""
    with relaying_node(*behaviours) as node:
        node.source.herd = node.make_herd(is_on=True)
        try:
            yield node
        finally:
            node.source.herd.stop()
