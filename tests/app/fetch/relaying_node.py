"""One node's mirror, which gets content from fake peers over real sockets and relays it to its client.

In this example, the first holder is busy, and the second one sends a blob that the mirror lacks:

    with relaying_node(status(503), serving(content)) as node:
        body = node.open(content)

Each argument is the behaviour of one fake peer. The peers are called `peer-0`, `peer-1` and so on. The directory lists
them for all content, and the node asks them one at a time, in this order. Unless a test changes it, the node's own
store is empty, all registries work, and the node does not share its running downloads with other nodes.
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
from app.fetch.search.finder import HolderFinder
from app.fetch.search.race import RaceRules
from app.fetch.services import FetchServices
from app.fetch.settings import MAX_STRIPE_HOLDERS
from app.herd.herd import HerdService
from app.herd.paces import PullPaces
from app.oci.key import Key
from app.peers.client import Peers
from app.pulls.monitor import PullMonitor
from app.signals import Signal
from app.source import Body, Span
from gossip.membership import Member, MemberState
from lab.fakes.peers import KEY, Behaviour, FakePeer, fake_peers, members, query_for
from lab.fakes.permissive import make_admission, make_air_gaps
from tests.app.pulls.pulling_node import PullingNode

#: For the time limits that a test must not run into, even on a busy machine.
LONG_TIMEOUT_S = 20.0


class FixedDirectory:
    """A directory that lists all `members` for any content. They are also all the other nodes of the cluster."""

    def __init__(self, candidates: Sequence[Member]) -> None:
        self.members = list(candidates)
        self.cluster_size = len(candidates) + 1
        #: The listed peers that turned out to lack some content, each with the hash under which it was looked up.
        self.misses: list[tuple[str, int]] = []
        self.member_gone: Signal[[Member]] = Signal()
        own = Member("node-x", "127.0.0.1", 7946, MemberState.ALIVE, {})
        self.membership: Any = SimpleNamespace(local=lambda: own, members=lambda: self.members)

    def candidates(self, _fingerprint: int) -> list[Member]:
        return list(self.members)

    @property
    def overfull_names(self) -> set[str]:
        return set()

    def peers_showing(self, _tag: Key, _digest: object) -> dict[str, bool]:
        return {}

    def sample(self, _fingerprint: int, most: int) -> Sequence[Member]:
        return self.members[:most]

    def record_miss(self, member: Member, fingerprint: int) -> None:
        self.misses.append((member.name, fingerprint))


class NoShuffle(Random):
    """The mirror orders equally good peers at random. With this generator, they stay in the directory's order."""

    def random(self) -> float:
        return 0.0


class FakeRegistries:
    """Stands in for the checks of the upstream registries. All of them are up while `works` is true, and else down."""

    def __init__(self) -> None:
        self.works = True

    def check_delivery(self, _key: Key, _resolved_at: float) -> bool:
        return self.works

    def is_down(self, _key: Key) -> bool:
        return not self.works


class RelayingNode(PullingNode):
    """A real `RelayService` with all its parts. Tests mostly use these attributes:

    - `source` is the service itself. `source.find(query)` returns content that a peer has, or None.
    - `holders` are the fake peers, which keep the requests that they get.
    - `health` is what the node remembers of each peer's speed and faults.
    - `store` is a fake of containerd's content store. It comes from `PullingNode`, as do `clock` and `metric`.

    The registry `strict.test` is *strict*: it must see each request for a manifest itself. Time limits for peers run on
    the real clock, while pulls and their deadlines run on the fake `clock`.
    """

    def __init__(self, holders: Sequence[FakePeer], **body_options: Any) -> None:
        super().__init__()
        self.holders = holders
        self.directory = FixedDirectory(members(holders))
        self.registries = FakeRegistries()
        membership = self.directory.membership
        rng = NoShuffle()

        access = Access([KEY], lambda: 0.0)
        self.peers = Peers("node-x", access, connect_timeout_s=LONG_TIMEOUT_S, max_idle_s=LONG_TIMEOUT_S)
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
            air_gaps=make_air_gaps(),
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
        )

    def make_herd(self, *, is_on: bool) -> HerdService:
        """Return the service by which nodes that need the same new content, a *herd*, share one download of it."""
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
        """Find a holder of the blob `content`, and return the body for the client, still unsent.

        Without a `span`, this is containerd's usual GET of the whole blob. With one, the node first finds the blob as
        for a HEAD request, and then opens only these bytes. `query_fields` replace fields of the `Query`.
        """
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
def relaying_node[Node: RelayingNode](
    *behaviours: Behaviour, node_class: type[Node] = RelayingNode, **body_options: Any
) -> Iterator[Node]:
    """Yield a node with one holder for each behaviour, and check at the end that it has left nothing running.

    `body_options` are arguments of `Bodies`.
    """
    with fake_peers(*behaviours) as holders:
        with closing(node_class(holders, **body_options)) as node:
            yield node
        node.assert_nothing_is_left_running()


@contextmanager
def relaying_node_with_herd(*behaviours: Behaviour) -> Iterator[RelayingNode]:
    """Yield a node that may get a blob from a peer that is still downloading it.

    A *coordinator* assigns such peers. There is none, unless the test gives some member the gossip tag `herd`.
    """
    with relaying_node(*behaviours) as node:
        node.source.herd = node.make_herd(is_on=True)
        try:
            yield node
        finally:
            node.source.herd.stop()
