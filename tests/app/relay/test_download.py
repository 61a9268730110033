"""Time limits for slow holders, pauses between requests to busy ones, and the verification of large bodies."""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest
from gevent import socket
from gevent.event import Event

from app.oci.key import Digest
from app.peers.http_message import ResponseHead
from app.relay.download import Download
from app.resolver.health import PeerHealth
from app.resolver.resolver import Failover, ParentTerms, Pending
from app.source import Interrupted, SourceGone, Span
from tests import fake_peers
from tests.app.relay.clients import LONG, MIB, RelayBench, holders, receive
from tests.fake_clock import FakeClock
from tests.fake_peers import Breaking, FakePeer, Request, members


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """Replace the monotonic clock, so that a stall of the machine does not count as waiting."""
    monkeypatch.setattr(time, "monotonic", fake := FakeClock())
    return fake


def test_pauses_for_a_busy_holder(clock: FakeClock) -> None:
    """The pauses grow up to a second while the holder refuses at once. After a slow refusal, they are short again."""

    def refuse(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        if len(peer.requests) == 8:
            clock.now += 0.11
        behave = fake_peers.good(CONTENT) if len(peer.requests) == 10 else fake_peers.status(503)
        return behave(peer, connection, request)

    with FakePeer(refuse) as peer, RelayBench(holders(CONTENT, [peer.member]), registry_bytes_per_s=1) as bench:
        assert receive(bench.open(CONTENT)) == (CONTENT, None)
        assert bench.rng.limits_s == [0.1, 0.2, 0.4, 0.8, 1.0, 1.0, 1.0, 0.1, 0.2]


def busy_unless_insisted(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
    behave = fake_peers.good(CONTENT) if "rykte-insist" in request.headers else fake_peers.status(503)
    return behave(peer, connection, request)


def test_busy_holder_without_a_coordinator() -> None:
    """If a holder is busy and the coordinator names no parent, the holder sends the content after all."""
    peer = FakePeer(busy_unless_insisted)
    with peer, RelayBench(holders(CONTENT, [peer.member]), registry_bytes_per_s=1000) as bench:
        assert receive(bench.open(CONTENT)) == (CONTENT, None)
        assert len(peer.requests) == 2
        assert bench.finder.failovers[:2] == [None, Failover(busy=(peer.member.name, len(CONTENT)))]


def test_busy_holder_after_a_long_search(clock: FakeClock) -> None:
    """A busy holder is asked again, even if the search for a parent has used up the time for searching."""

    def search() -> None:
        clock.now += 0.6

    slow = Pending(len(CONTENT), search)
    with FakePeer(busy_unless_insisted) as peer:
        found = holders(CONTENT, [peer.member])
        with RelayBench(found, slow, registry_bytes_per_s=1000, search_s=0.5) as bench:
            assert receive(bench.open(CONTENT)) == (CONTENT, None)


def test_parent_instead_of_a_busy_holder() -> None:
    """A small body from a parent is not kept in memory until it is complete, since children may wait for it."""
    with FakePeer(fake_peers.status(503)) as holder, FakePeer(fake_peers.good(CONTENT), "parent") as parent:
        shared = replace(holders(CONTENT, [parent.member]), parent=ParentTerms(20.0))
        with RelayBench(holders(CONTENT, [holder.member]), shared) as bench:
            free = bench.source.buffers.left
            body = bench.open(CONTENT)
            assert bench.source.buffers.left == free
            assert receive(body) == (CONTENT, None)


def pausing(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
    """Pause in each body: for ever the first time, and then for longer than the tests below usually allow."""
    head, body = fake_peers.Served(CONTENT).answer(request)
    connection.sendall(head + body[:1000])
    peer.stopping.wait(0.7 if len(peer.requests) > 1 else None)
    connection.sendall(body[1000:])
    return True


def test_a_slow_holder_is_the_last_resort() -> None:
    """If the registry has failed, the only holder is asked again, and gets more time."""
    with FakePeer(pausing) as slow, RelayBench(holders(CONTENT, [slow.member]), progress_s=0.5) as bench:
        assert receive(bench.open(CONTENT, is_patient=True)) == (CONTENT, None)
        assert len(slow.requests) == 2


def test_a_good_holder_comes_before_a_slow_one() -> None:
    """A patient query gives up a slow holder as early as any other, while there is another holder."""
    with fake_peers.fake_peers(pausing, fake_peers.good(CONTENT)) as (slow, good):
        found = holders(CONTENT, [slow.member]), holders(CONTENT, [good.member])
        with RelayBench(*found, progress_s=0.5) as bench:
            assert receive(bench.open(CONTENT, is_patient=True)) == (CONTENT, None)
        assert len(slow.requests) == len(good.requests) == 1


def test_a_slow_holder_comes_after_one_that_fails() -> None:
    """A holder that delivers is given up only for another holder. If that one fails, the first one goes on."""
    pauses_once = Breaking(CONTENT, after=100_000, end=fake_peers.silent, cuts=1)
    with fake_peers.fake_peers(pauses_once, fake_peers.closing) as (slow, bad):
        with relay(slow, bad, progress_s=0.5, health_clock=FakeClock()) as bench:
            assert receive(bench.open(CONTENT)) == (CONTENT, None)
        assert [request.span for request in slow.requests] == [None, (100_000, len(CONTENT))]
        assert bad.requests


def test_a_holder_that_has_frozen_gets_no_more_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """A holder may still seem to deliver when it is given up. In the last round, it has the usual time limit."""
    clock, limits_s = FakeClock(), []

    def fails(_peer: FakePeer, _connection: socket.socket, _request: Request) -> bool:
        clock.now += 2
        return False

    with fake_peers.fake_peers(Breaking(CONTENT, after=100_000, end=fake_peers.silent, cuts=1), fails) as peers:
        with relay(*peers, progress_s=0.5, health_clock=clock) as bench:
            get = bench.peers.get
            monkeypatch.setattr(bench.peers, "get", lambda *each: limits_s.append(each[3]) or get(*each))
            receive(bench.open(CONTENT))
        assert (len(peers[0].requests), set(limits_s)) == (2, {LONG})


def test_a_busy_holder_that_delivers(clock: FakeClock) -> None:
    """The wait for an upload slot lasts as long as the holder sends other content to this node."""

    def busy_at_first(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        clock.now += 1
        bench.health.delivered(peer.member.name)
        behave = fake_peers.good(CONTENT) if len(peer.requests) > 30 else fake_peers.status(503)
        return behave(peer, connection, request)

    with FakePeer(busy_at_first) as peer, relay(peer) as bench:
        assert receive(bench.open(CONTENT)) == (CONTENT, None)


@pytest.mark.parametrize("is_right", [True, False])
def test_a_small_blob_that_takes_long(is_right: bool) -> None:
    """The response begins before all bytes are here. The last ones are sent only if the digest is right."""
    has_begun = Event()

    def slowly(_peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        head, body = fake_peers.Served(CONTENT if is_right else WRONG, digest=DIGEST).answer(request)
        connection.sendall(head)
        for sent in range(1, len(body)):
            connection.sendall(body[sent - 1 : sent])
            if has_begun.wait(0.01):
                break
        connection.sendall(body[sent:])
        return True

    with FakePeer(slowly) as peer, RelayBench(holders(CONTENT, [peer.member]), buffering_s=0.1) as bench:
        free, body = bench.source.buffers.left, bench.open(CONTENT)
        has_begun.set()
        received, failure = receive(body)
        assert CONTENT.startswith(received)
        assert (received == CONTENT, isinstance(failure, Interrupted)) == (is_right, not is_right)
        assert (len(peer.requests), bench.source.buffers.left) == (1, free)


FLOOR, WINDOW_S = 100, 2.0


class ScriptedStream:
    """A `PeerStream` with its own clock. Floats are seconds without a byte, integers are bytes that arrive."""

    def __init__(self, total: int, events: Sequence[float | int]) -> None:
        self.head = ResponseHead(200, {"content-length": str(total)})
        self.left = total
        self.received = 0
        self.now = 0.0
        self.early = b"the first bytes are here"
        self.events = list(events)

    def take(self) -> int | None:
        if not self.events or isinstance(self.events[0], float):
            return None
        count = int(self.events.pop(0))
        self.left -= count
        self.received += count
        return count

    def wait_readable(self, timeout_s: float) -> None:
        self.now += self.events.pop(0) if self.events else timeout_s

    def close(self) -> None:
        pass


def is_stalled(
    monkeypatch: pytest.MonkeyPatch, total: int, events: Sequence[float | int], floor: int = FLOOR, others: int = 0
) -> bool:
    """Return whether the holder is given up before all these events are over."""
    stream = ScriptedStream(total, events)
    monkeypatch.setattr("app.relay.download.time", SimpleNamespace(monotonic=lambda: stream.now))
    everyone = [fake_peers.dead_member(f"peer-{number}") for number in range(1 + others)]
    found = replace(holders(bytes(total), everyone[:1]), opened=stream)  # type: ignore[arg-type]
    with RelayBench(progress_bytes=floor, progress_s=WINDOW_S, health_clock=lambda: stream.now) as bench:
        bench.candidates = everyone
        download = Download(bench.source.network, fake_peers.query_for(bytes(total)), found, Span(0, total), Counter())
        download.begin()
        while stream.events and download.move(ScriptedStream.take):  # type: ignore[arg-type]
            pass
        download.close()
    return bool(stream.events)


@pytest.mark.parametrize(
    ("total", "events", "stalled"),
    [
        pytest.param(10_000, [1.75, 1], False, id="not yet"),
        pytest.param(10_000, [1.0, 1.0, 0.25, 1], True, id="waits add up"),
        pytest.param(10_000, [1.75, 99, 0.25, 0.25, 1], True, id="a trickle"),
        pytest.param(10_000, [1.75, 100, 1.75, 1], False, id="just enough begins anew"),
        pytest.param(10_000, [1.75, 60, 60, 1.75, 99, 0.25, 0.25, 1], True, id="each window counts for itself"),
        pytest.param(50, [1.75, 49, 0.25, 0.25, 1], True, id="less than the floor is left and does not come"),
        pytest.param(120, [1.75, 100, 1.75, 20], False, id="the rest may be small"),
        pytest.param(10_000, [2.5, 100, 1.75, 1], False, id="late bytes still count"),
    ],
)
def test_verdicts(monkeypatch: pytest.MonkeyPatch, total: int, events: list[float | int], stalled: bool) -> None:
    """A holder must send a minimum number of bytes in each period. Waiting for the client does not count."""
    assert is_stalled(monkeypatch, total, events) is stalled


@pytest.mark.parametrize(
    ("events", "others", "stalled"),
    [
        pytest.param([1.0, 20_000] * 30, 0, False, id="slow"),
        pytest.param([1.0, 20_000] * 30, 1, True, id="slow, and a holder has appeared since the search"),
        pytest.param([1.0, 20_000] * 5 + [1.0] * 4 + [1], 0, True, id="slow, then silent"),
        pytest.param([1.0, 20_000] * 5 + [1.0, 1] * 5, 0, True, id="slow, then a trickle"),
    ],
)
def test_a_holder_that_delivers(
    monkeypatch: pytest.MonkeyPatch, events: list[float | int], others: int, stalled: bool
) -> None:
    """A holder that sends too little is kept as long as it delivers, unless there is another one."""
    assert is_stalled(monkeypatch, MIB, events, 256 * 1024, others) is stalled


@pytest.mark.parametrize(("pause_s", "stalled"), [(18, False), (22, True)])
def test_a_starved_body(monkeypatch: pytest.MonkeyPatch, pause_s: int, stalled: bool) -> None:
    """While other bodies of the holder arrive, one may pause for a long time, but not for ever."""
    monkeypatch.setattr(PeerHealth, "is_delivering", lambda _self, _name: True)
    assert is_stalled(monkeypatch, MIB, [1.0] * pause_s + [1]) is stalled
    assert is_stalled(monkeypatch, MIB, [1.0, 1] * pause_s + [1.0, 1]) is stalled


CONTENT = Random(8).randbytes(MIB + 777)
WRONG = CONTENT[:-1] + bytes([CONTENT[-1] ^ 1])
DIGEST = Digest.of(CONTENT)
LYING = fake_peers.good(WRONG, digest=DIGEST)


def relay(*peers: FakePeer, questions: int = 2, **options: object) -> RelayBench:
    """Return a relay for large bodies, in which each search finds these peers."""
    return RelayBench(*[holders(CONTENT, members(peers))] * questions, verified_bytes=0, **options)


def test_repeated_request_gets_the_right_bytes() -> None:
    """If a digest is requested again, its bytes are verified before sending. A peer with wrong ones is excluded."""
    with fake_peers.fake_peers(LYING, fake_peers.good(CONTENT)) as peers, relay(*peers) as bench:
        assert receive(bench.open(CONTENT)) == (WRONG, None)
        assert receive(bench.open(CONTENT)) == (CONTENT, None)
        assert bench.health.excluded(peers[0].member.name, DIGEST)
        assert bench.count("rykte_verification_failures_total", source="peer") == 1


def test_only_holder_sends_wrong_bytes() -> None:
    """If the only holder sends wrong bytes, the second request gets a 404."""
    with FakePeer(LYING) as peer, relay(peer) as bench:
        assert receive(bench.open(CONTENT)) == (WRONG, None)
        with pytest.raises(SourceGone, match="with the right bytes"):
            bench.open(CONTENT)
        assert bench.health.in_flight(peer.member.name) == 0


def test_parent_sends_wrong_bytes() -> None:
    """If a parent sends wrong bytes, the coordinator is asked for another one."""
    with FakePeer(LYING) as peer, RelayBench(verified_bytes=0) as bench:
        for _ in range(2):
            stream = bench.peers.get(peer.member, "/", {}, 20.0)
            bench.finder.answers.append(
                replace(holders(CONTENT, [peer.member]), opened=stream, parent=ParentTerms(20.0))
            )
        assert receive(bench.open(CONTENT)) == (WRONG, None)
        with pytest.raises(SourceGone):
            bench.open(CONTENT)
        assert bench.finder.failovers == [None, None, Failover(avoid=(peer.member.name,))]


@pytest.mark.parametrize(
    ("cuts", "avoided"), [([1000], [True]), ([100_000] * 2, [False, True]), ([MIB] * 3, [False] * 3)]
)
def test_parent_ends_early(cuts: list[int], avoided: list[bool]) -> None:
    """A parent that has delivered may only lack further bytes. It is avoided only if it sends little."""
    content = CONTENT * 4
    with FakePeer(fake_peers.closing) as peer, RelayBench(verified_bytes=0) as bench:
        for number, after in enumerate(cuts):
            peer.behave = Breaking(content, after=after, end=fake_peers.closing)
            stream = bench.peers.get(peer.member, "/", {"Range": f"bytes={number * after}-"} if number else {}, 20.0)
            bench.finder.answers.append(
                replace(holders(content, [peer.member]), opened=stream, parent=ParentTerms(20.0))
            )
        assert receive(bench.open(content))[0] == content[: sum(cuts)]
        assert [bool(each.avoid) for each in bench.finder.failovers[1:]] == avoided


def test_long_search_within_a_body() -> None:
    """If the search for the next holder takes long, the download waits for its result."""
    with fake_peers.fake_peers(
        Breaking(CONTENT, after=1000, end=fake_peers.closing), fake_peers.good(CONTENT)
    ) as peers:
        later = Pending(len(CONTENT), lambda: holders(CONTENT, members(peers[1:])))
        with RelayBench(holders(CONTENT, members(peers[:1])), later, verified_bytes=0) as bench:
            assert receive(bench.open(CONTENT)) == (CONTENT, None)
        assert len(peers[0].requests) == 1


def test_right_all_along() -> None:
    """Content that is requested again is verified before it is sent. If it is right, later requests skip this check."""
    with FakePeer(fake_peers.good(CONTENT)) as peer, relay(peer, questions=3) as bench:
        for _ in range(3):
            assert receive(bench.open(CONTENT)) == (CONTENT, None)
        assert len(peer.requests) == 4
        assert bench.health.in_flight(peer.member.name) == 0


def test_holder_fails_during_the_verification() -> None:
    """If a holder closes the connection while its bytes are being verified, the next holder is used."""
    with fake_peers.fake_peers(fake_peers.good(CONTENT), fake_peers.good(CONTENT)) as peers, relay(*peers) as bench:
        assert receive(bench.open(CONTENT)) == (CONTENT, None)
        peers[0].behave = Breaking(CONTENT, after=1000, end=fake_peers.closing)
        assert receive(bench.open(CONTENT)) == (CONTENT, None)
        assert bench.count("rykte_relay_failovers_total", reason="closed") == 1


def test_the_end_of_a_resumed_body() -> None:
    """After a download of only the end of a blob, the next download is verified before its first byte is sent."""
    with FakePeer(LYING) as peer, relay(peer) as bench:
        receive(bench.open(CONTENT, span=Span(1000, len(CONTENT))))
        with pytest.raises(SourceGone):
            bench.open(CONTENT)


def test_verification_is_off() -> None:
    """With `--verify-relayed never`, wrong bytes are passed on each time."""
    with FakePeer(LYING) as peer, relay(peer, verify="never") as bench:
        for _ in range(2):
            assert receive(bench.open(CONTENT)) == (WRONG, None)
