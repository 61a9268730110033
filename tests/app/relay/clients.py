"""Helpers for tests of the relay: fake peers on one side, and a client's socket on the other."""

import time
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from types import SimpleNamespace, TracebackType
from typing import Any, Self

import gevent
from gevent import socket

from app.access.access import Access
from app.content.values import Descriptor
from app.oci.key import Digest
from app.peers.client import Peers
from app.relay.download import Downloader
from app.relay.history import History
from app.relay.rechecks import Rechecks
from app.relay.source import PeerSource
from app.resolver.health import PeerHealth
from app.resolver.resolver import Failover, Holders, Pending
from app.source import Body, Interrupted, Kind, Query, Span
from app.telemetry.metrics import Metrics
from gossip.membership import Member
from tests.fake_clock import FakeClock
from tests.fake_peers import query_for
from tests.fake_store import FakeStore

LONG = 20.0
MIB = 1024 * 1024
PATIENT: dict[str, object] = {
    "first_byte_s": LONG,
    "search_s": 10.0,
    "progress_s": LONG,
    "progress_bytes": 256 * 1024,
    "registry_bytes_per_s": 10_000_000,
}


class Impatient(Random):
    """Makes each random pause as short as possible, and records the longest possible one."""

    def __init__(self) -> None:
        super().__init__()
        self.limits_s: list[float] = []

    def uniform(self, a: float, b: float) -> float:
        self.limits_s.append(b)
        return a


class FixedFinder:
    """Returns the given holders one after the other, then None."""

    def __init__(self, *answers: Holders | Pending | None) -> None:
        self.answers = list(answers)
        self.queries: list[Query] = []
        self.failovers: list[Failover | None] = []

    def find(self, query: Query, failover: Failover | None = None, /) -> Holders | Pending | None:
        self.queries.append(query)
        self.failovers.append(failover)
        return self.answers.pop(0) if self.answers else None


def holders(content: bytes, members: Sequence[Member], *, size: int | None = None) -> Holders:
    """Return the result of a search, with the first member as the winner."""
    descriptor = Descriptor(Digest.of(content), len(content) if size is None else size, "")
    return Holders(members[0], tuple(members[1:]), descriptor, None)


class RelayBench:
    """A `PeerSource` with fixed search results. Use it in a `with` statement."""

    def __init__(self, *found: Holders | Pending | None, health_clock: Any = None, **options: object) -> None:
        """`options` are the arguments of `PeerSource`, and the limits of `Downloader` that differ from `PATIENT`."""
        self.finder = FixedFinder(*found)
        #: The members that the directory names.
        self.candidates = [it for each in found if isinstance(each, Holders) for it in (each.winner, *each.others)]
        self.metrics = Metrics()
        self.health = PeerHealth(health_clock or time.monotonic)
        self.peers = Peers("node-x", Access((), float), connect_timeout_s=LONG, idle_s=LONG)
        self.clock = FakeClock()
        self.history = History(self.clock)
        self.rng = Impatient()
        deadlines = {name: options.pop(name) for name in PATIENT if name in options}
        self.store = FakeStore()
        #: The members that `rechecks` knows.
        self.members: list[Member] = []
        membership: Any = SimpleNamespace(members=lambda: self.members)
        self.rechecks = Rechecks(self.store, self.history, membership, self.peers)
        network = Downloader(
            finder=self.finder,
            candidates=lambda _query: self.candidates,
            peers=self.peers,
            health=self.health,
            rechecks=self.rechecks,
            metrics=self.metrics,
            rng=self.rng,
            **(PATIENT | deadlines),  # type: ignore[arg-type]  # the test's own options
        )
        self.source = PeerSource(network, self.history, self.store, **options)  # type: ignore[arg-type]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.rechecks.stop()
        self.peers.close()

    def open(
        self, content: bytes, kind: Kind = Kind.BLOB, span: Span | None = None, *, is_patient: bool = False
    ) -> Body:
        """Find the content and open it, as a whole or a part."""
        found = self.source.find(replace(query_for(content, kind), is_patient=is_patient))
        assert found is not None
        return found.open(span or Span(0, found.descriptor.size))

    def count(self, name: str, **labels: str) -> float:
        """Return the value of a metric."""
        return self.metrics.registry.get_sample_value(name, labels) or 0.0


def receive(body: Body) -> tuple[bytes, BaseException | None]:
    """Send the body to a socket. Return the received bytes, and the exception of `send_to`."""
    ours, client = socket.socketpair()
    received = bytearray()

    def read() -> None:
        while piece := client.recv(65536):
            received.extend(piece)

    reader = gevent.spawn(read)
    failure: BaseException | None = None
    try:
        body.send_to(ours)
    except (Interrupted, OSError) as error:
        failure = error
    finally:
        body.close()
        ours.close()
    reader.get(timeout=LONG)
    client.close()
    return bytes(received), failure
