"""Which requests wait for a parent, and what they log when that wait ends."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from gevent import socket
from structlog.testing import capture_logs

from app.herd.herd import HerdService
from app.herd.paces import PullPaces
from app.oci.key import Digest
from app.peers.cells import MAX_CELL_NODES
from app.source import Kind
from gossip.membership import Member, MemberState
from lab.fakes.peers import Behaviour, FakePeer, Request, good, query_for, status
from tests.app.fetch.clients import RelayBench, receive, relay

CONTENT = b"layer" * 1000
LINE = {"event": "stopped waiting for a shared download", "log_level": "info", "digest": str(Digest.of(CONTENT))}


@contextmanager
def sharing(*behaviours: Behaviour) -> Iterator[RelayBench]:
    """Yield a bench that shares downloads. No member coordinates them, unless the test gives it the tag `herd`."""
    with relay(*behaviours) as bench:
        parts = bench.peers, bench.directory.membership, bench.store, bench.pulls
        bench.source.herd = HerdService(
            *parts, PullPaces(), bench.clock, bench.metrics, directory=bench.directory, is_on=True
        )
        try:
            yield bench
        finally:
            bench.source.herd.stop()


def test_a_fallback_is_logged_with_its_reason() -> None:
    """A request that falls back to the registry logs the rule that has ended its wait."""
    with sharing() as bench, capture_logs() as lines:
        assert bench.source.find(replace(query_for(CONTENT), download_start=0)) is None
    assert lines == [LINE | {"reason": "no_coordinator", "fell_back": True}]


def test_a_repeated_end_is_logged_once() -> None:
    """A wait that ends after each refusal of a busy holder is logged, but only the first time."""

    def behave(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        return (good(CONTENT) if len(peer.requests) > 3 else status(503))(peer, connection, request)

    with sharing(behave) as bench, capture_logs() as lines:
        assert receive(bench.open(CONTENT)) == (CONTENT, None)
    assert lines == [LINE | {"reason": "holder_available", "fell_back": False}]


def test_a_cell_shares_only_the_head_of_a_manifest() -> None:
    """The HEAD request for a blob opens no body. So nothing would end its wait, and the mirror would keep it."""
    with sharing() as bench:
        names = (f"n{number}" for number in range(3 * MAX_CELL_NODES))
        bench.directory.members = [Member(name, "127.0.0.1", 7946, MemberState.ALIVE, {"herd": "1"}) for name in names]
        shares = {
            kind: bench.source.herd.link_for(replace(query_for(CONTENT, kind), begins_pull=True)) for kind in Kind
        }
    assert [kind for kind, share in shares.items() if share] == [Kind.MANIFEST]
