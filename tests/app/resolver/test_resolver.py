"""Tests for the resolver with real connections to peers on loopback."""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from random import Random

import gevent
import pytest
from gevent import socket
from gevent.pool import Pool

from app.access.access import Access
from app.local.body import HELD_BYTES
from app.oci.key import Digest
from app.peers.client import Peers
from app.resolver.health import PeerHealth
from app.resolver.race import RaceRules
from app.resolver.resolver import CONFIRM_BYTES, MAX_RANKED, Resolver
from app.source import Kind
from app.telemetry.metrics import Metrics
from gossip.membership import Member
from tests import fake_peers
from tests.fake_clock import FakeClock
from tests.fake_peers import FakePeer, members, query_for, tag_query

CONTENT = b"a layer of an image"
LAYER = Random(3).randbytes(200_000)
LONG = 20.0


class FixedDirectory:
    """A directory that returns the same candidates for each key, and records the requests."""

    def __init__(self, candidates: Sequence[Member]) -> None:
        self.members = list(candidates)
        self.asked: list[int] = []
        self.misses: list[tuple[str, int]] = []

    def sample(self, fingerprint: int, most: int) -> Sequence[Member]:
        self.asked.append(fingerprint)
        return self.members[:most]

    def missed(self, member: Member, fingerprint: int) -> None:
        self.misses.append((member.name, fingerprint))


#: Only `_slow` advances this clock, so a stall of the machine can't use up the 0.3 s of a trial request.
slow_clock = FakeClock()


class Bench:
    """A resolver with its parts."""

    def __init__(self) -> None:
        self.directory = FixedDirectory([])
        self.metrics = Metrics()
        #: How far the clock of `health` is ahead.
        self.clock_skew_s = 0.0
        self.health = PeerHealth(lambda: time.monotonic() + self.clock_skew_s)
        self.peers = Peers("node-x", Access((), float), connect_timeout_s=LONG, idle_s=LONG)
        self.resolver = self.make()

    def make(
        self,
        resolve_timeout_s: float = 0.02,
        retries: int = 3,
        probe_deadline_s: float = LONG,
        clock: Callable[[], float] = time.monotonic,
        **options: object,
    ) -> Resolver:
        """Return a resolver. Its default deadline is so long that no search reaches it."""
        return Resolver(
            directory=self.directory,
            peers=self.peers,
            health=self.health,
            rules=RaceRules(resolve_timeout_s, retries, probe_deadline_s),
            metrics=self.metrics,
            rng=Random(1),
            clock=clock,
            **options,  # type: ignore[arg-type]  # the test's own options
        )

    def count(self, name: str, **labels: str) -> float:
        """Return the value of a metric."""
        return self.metrics.registry.get_sample_value(name, labels) or 0.0


@pytest.fixture
def bench() -> Iterator[Bench]:
    bench = Bench()
    yield bench
    bench.resolver.stop()
    bench.peers.close()


def test_without_candidates_no_request_is_sent(bench: Bench) -> None:
    """Without candidates, the resolver returns at once."""
    query = query_for(CONTENT)
    assert bench.resolver.find(query) is None
    assert bench.directory.asked == [query.key.fingerprint]
    assert bench.count("rykte_resolve_duration_seconds_count", outcome="miss") == 1


def test_finds_a_holder(bench: Bench) -> None:
    """The result has the size and type from the peer's response."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        bench.directory.members = [peer.member]
        found = bench.resolver.find(query_for(CONTENT))
    assert found is not None
    assert found.winner == peer.member
    assert found.descriptor.digest == Digest.of(CONTENT)
    assert found.descriptor.size == len(CONTENT)
    assert found.age_s is None
    (request,) = peer.requests
    assert request.target == f"/v2/library/app/blobs/{Digest.of(CONTENT)}?ns=registry.test"
    assert bench.count("rykte_probes_total", result="hit") == 1
    assert bench.count("rykte_resolve_duration_seconds_count", outcome="hit") == 1
    assert bench.health.latency_s(peer.member.name) is not None


def test_peers_without_the_content_are_no_holders(bench: Bench) -> None:
    """Peers that return 404 or refuse the connection are no holders."""
    with FakePeer(fake_peers.status(404)) as peer:
        dead = fake_peers.dead_member()
        bench.directory.members = [peer.member, dead]
        assert bench.resolver.find(query_for(CONTENT)) is None
        assert bench.directory.misses == [(peer.member.name, query_for(CONTENT).key.fingerprint)]
    assert bench.count("rykte_probes_total", result="miss") == 1
    assert bench.count("rykte_probes_total", result="error") == 1
    assert bench.health.resting(dead.name)
    assert not bench.health.resting(peer.member.name)


@pytest.mark.parametrize(
    "behave",
    [
        fake_peers.good(CONTENT, digest=Digest.of(b"other")),
        fake_peers.raw(b"HTTP/1.1 200 OK\r\n\r\n"),
        fake_peers.closing,
        fake_peers.endless_head,
        fake_peers.status(500),
    ],
)
def test_failed_peer_comes_last(bench: Bench, behave: fake_peers.Behaviour) -> None:
    """A peer that failed is asked last in the next search."""
    with fake_peers.fake_peers(behave, fake_peers.good(CONTENT)) as (bad, good):
        bench.directory.members = [bad.member]
        assert bench.resolver.find(query_for(CONTENT)) is None
        assert bench.health.resting(bad.member.name)
        bench.directory.members = [bad.member, good.member]
        found = bench.resolver.find(query_for(CONTENT))
    assert found is not None
    assert found.winner == good.member


def test_first_peers_do_not_respond(bench: Bench) -> None:
    """If the first three peers don't respond within 20 ms, the next ones are asked."""
    behaviours = [fake_peers.silent] * 4 + [fake_peers.good(CONTENT)]
    with fake_peers.fake_peers(*behaviours) as peers:
        bench.directory.members = members(peers)
        # The good peer is among the first three or not, by chance. It is found in both cases.
        found = bench.resolver.find(query_for(CONTENT))
        assert found is not None
        assert found.winner == peers[-1].member
        bench.resolver.stop()


def test_the_search_ends_at_the_deadline(bench: Bench) -> None:
    """If no peer responds, the search ends at the deadline."""
    resolver = bench.make(probe_deadline_s=0.05)
    with FakePeer(fake_peers.silent) as peer:
        bench.directory.members = [peer.member]
        assert resolver.find(query_for(CONTENT)) is None
        resolver.stop()


def test_a_losing_probe_continues_to_its_end(bench: Bench) -> None:
    """Requests that still run when a search ends are completed and counted. Their connections are reused."""
    gate = gevent.event.Event()
    serve = fake_peers.good(CONTENT)

    def late(peer: FakePeer, connection: gevent.socket.socket, request: fake_peers.Request) -> bool:
        gate.wait()
        return serve(peer, connection, request)

    with fake_peers.fake_peers(late, serve) as (slow, quick):
        bench.directory.members = members([slow, quick])
        found = bench.resolver.find(query_for(CONTENT))
        assert found is not None
        assert found.winner == quick.member
        assert found.others == (slow.member,)
        gate.set()
        with gevent.Timeout(LONG):
            while len(bench.peers.idle) < 2:
                gevent.sleep(0.001)
        assert bench.count("rykte_probes_total", result="hit") == 2


def test_a_single_candidate_gets_the_get_at_once(bench: Bench) -> None:
    """A single candidate gets a GET at once, without a HEAD before it."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        bench.directory.members = [peer.member]
        found = bench.resolver.find(replace(query_for(CONTENT), start=0))
        assert found is not None
        assert found.opened is not None
        assert found.opened.read(len(CONTENT), time.monotonic() + LONG) == CONTENT
        found.opened.close()
        assert [request.method for request in peer.requests] == ["GET"]
    assert found.winner == peer.member
    assert found.descriptor.digest == Digest.of(CONTENT)
    assert len(bench.peers.idle) == 1
    assert bench.count("rykte_probes_total", result="hit") == 1


def test_several_candidates_get_a_head(bench: Bench) -> None:
    """Several candidates get HEAD requests, so no body is started in vain."""
    with fake_peers.fake_peers(fake_peers.good(CONTENT), fake_peers.good(CONTENT)) as peers:
        bench.directory.members = members(peers)
        found = bench.resolver.find(replace(query_for(CONTENT), start=0))
        assert found is not None
        assert found.opened is None
        assert not [request for peer in peers for request in peer.asked_for("GET")]
        bench.resolver.stop()


@pytest.mark.parametrize(
    ("behave", "asked", "result"),
    [
        (fake_peers.status(404), 1, "miss"),
        (fake_peers.status(503), 2, "full"),
        (fake_peers.status(500), 1, "error"),
        (fake_peers.good(CONTENT, digest=Digest.of(b"other")), 1, "error"),
    ],
)
def test_a_single_candidate_without_the_body(
    bench: Bench, behave: fake_peers.Behaviour, asked: int, result: str
) -> None:
    """If a single candidate does not send the content, nothing is found. A busy one also gets a HEAD request."""
    with FakePeer(behave) as peer:
        bench.directory.members = [peer.member]
        assert bench.resolver.find(replace(query_for(CONTENT), start=0)) is None
        assert len(peer.requests) == asked
    assert bench.count("rykte_probes_total", result=result) == asked


def _breaks_off_once(peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
    behave = fake_peers.closing if len(peer.requests) == 1 else fake_peers.good(CONTENT)
    return behave(peer, connection, request)


def test_a_single_candidate_that_closes_the_connection_is_asked_again(bench: Bench) -> None:
    """If a single candidate breaks off the GET, it gets a HEAD request."""
    with FakePeer(_breaks_off_once) as peer:
        bench.directory.members = [peer.member]
        found = bench.resolver.find(replace(query_for(CONTENT), start=0))
        assert found is not None
        assert found.opened is None
        assert [request.method for request in peer.requests] == ["GET", "HEAD"]


def _only_heads(peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
    behave = fake_peers.silent if request.method == "GET" else fake_peers.good(CONTENT)
    return behave(peer, connection, request)


def test_a_peer_that_responds_only_to_head(bench: Bench) -> None:
    """A peer that responds to HEAD but not to GET delays only one request."""
    resolver = bench.make(probe_deadline_s=0.05)
    with FakePeer(_only_heads) as peer:
        bench.directory.members = [peer.member]
        for _ in range(3):
            assert resolver.find(replace(query_for(CONTENT), start=0)) is None
        assert [request.method for request in peer.requests] == ["GET"]
        assert bench.health.in_flight(peer.member.name) == 0


def _only_beginnings(content: bytes, after: int) -> fake_peers.Behaviour:
    return fake_peers.Breaking(content, after=after, end=fake_peers.silent)


@pytest.mark.parametrize(
    ("behave", "is_found", "is_well"),
    [
        (fake_peers.good(LAYER), True, True),
        (fake_peers.good(LAYER[:5000]), True, False),
        (_only_beginnings(LAYER, 0), False, False),
        (_only_beginnings(LAYER, 1300), False, False),
        (_only_heads, False, False),
        (fake_peers.status(404), False, False),
    ],
)
def test_an_unresponsive_peer_gets_a_trial_request(
    bench: Bench, behave: fake_peers.Behaviour, is_found: bool, is_well: bool
) -> None:
    """An unresponsive peer gets a trial request, and counts as healthy when it has sent the beginning of a body."""
    resolver = bench.make(clock=slow_clock) if is_found else bench.make(probe_deadline_s=0.2)
    content = LAYER[:5000] if is_found and not is_well else LAYER
    with FakePeer(behave) as peer:
        bench.directory.members = [peer.member]
        bench.health.timed_out(peer.member.name)
        assert resolver.find(query_for(content)) is None
        assert not peer.requests
        bench.clock_skew_s = 1.0
        found = resolver.find(query_for(content))
        assert (found is not None) is is_found
        assert bench.health.unresponsive(peer.member.name) is not is_well
        resolver.stop()


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("fault", ["slow", "broke off", "slow, then broke off", "wrong bytes, then slow"])
def test_a_patient_query(bench: Bench, fault: str, whole: bool) -> None:
    """A patient query uses a holder that was too slow at once, but none that failed in another way."""
    query, digest = replace(query_for(LAYER), start=0 if whole else None), Digest.of(LAYER)
    with FakePeer(fake_peers.good(LAYER)) as peer:
        bench.directory.members, name = [peer.member], peer.member.name
        bench.health.stalled(name)
        for each in fault.split(", then "):
            if each == "wrong bytes":
                bench.health.gave_wrong_bytes(name, digest)
            else:
                bench.health.did_not_deliver(name, digest, was_slow=each == "slow")
        assert bench.resolver.find(query) is None
        assert query.trace.was_unreachable
        found = bench.resolver.find(replace(query, is_patient=True))
        assert (found is not None) == (fault == "slow")
        if found is not None and found.opened is not None:
            found.opened.close()


def test_a_patient_query_prefers_a_healthy_peer(bench: Bench) -> None:
    """A holder that was too slow is not even asked while a healthy one has the content."""
    with fake_peers.fake_peers(*[fake_peers.good(LAYER)] * 2) as (slow, healthy):
        bench.directory.members = members([slow, healthy])
        bench.health.did_not_deliver(slow.member.name, Digest.of(LAYER), was_slow=True)
        assert bench.resolver.find(replace(query_for(LAYER), is_patient=True)) is not None
        assert not slow.requests


def _delivers(bench: Bench, peer: FakePeer) -> None:
    """Let the peer count as delivering for longer than any stall of the machine."""
    bench.clock_skew_s = LONG
    bench.health.delivered(peer.member.name)
    bench.clock_skew_s = 0.0


@pytest.mark.parametrize(
    ("is_delivering", "kind", "is_found"),
    [(True, Kind.BLOB, True), (False, Kind.BLOB, False), (True, Kind.MANIFEST, False)],
)
def test_a_peer_that_is_delivering_is_asked_again(
    bench: Bench, is_delivering: bool, kind: Kind, is_found: bool
) -> None:
    """A peer whose link is full of other bodies may miss the first request. The HEAD of a manifest does not wait."""

    def misses_one(peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
        behave = fake_peers.good(LAYER) if len(peer.requests) > 1 else fake_peers.status(500)
        return behave(peer, connection, request)

    with FakePeer(misses_one) as peer:
        bench.directory.members = [peer.member]
        if is_delivering:
            _delivers(bench, peer)
        assert (bench.resolver.find(query_for(LAYER, kind)) is not None) is is_found


def test_a_peer_that_stops_delivering(bench: Bench) -> None:
    """The longer time limit ends when the peer's other bodies stop too."""

    def freezes(peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
        if len(peer.requests) == 1:
            return fake_peers.status(500)(peer, connection, request)
        bench.clock_skew_s = 2 * LONG
        return fake_peers.silent(peer, connection, request)

    with FakePeer(freezes) as peer, gevent.Timeout(LONG):  # the time limit is ten times `LONG`
        bench.directory.members = [peer.member]
        _delivers(bench, peer)
        assert bench.resolver.find(query_for(LAYER)) is None
        assert len(peer.requests) == 2


def _slow(peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
    """Respond after 0.11 s by the slow clock, like a holder that has to check a large layer first."""
    slow_clock.now += 0.11
    peer.stopping.wait(0.15)  # a search with a shorter time limit ends meanwhile
    return fake_peers.good(LAYER)(peer, connection, request)


def _without_slot(peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
    behave = fake_peers.status(503) if request.method == "GET" else fake_peers.good(LAYER)
    return behave(peer, connection, request)


@pytest.mark.parametrize("behave", [fake_peers.good(LAYER), _slow, _without_slot])
@pytest.mark.parametrize("holders", [1, 2])
@pytest.mark.parametrize("fail", [PeerHealth.timed_out, PeerHealth.stalled])
def test_healthy_peer_among_failed_ones(
    bench: Bench, behave: fake_peers.Behaviour, holders: int, fail: Callable[[PeerHealth, str], None]
) -> None:
    """If some peers have timed out or stalled, a healthy one is still found."""
    resolver = bench.make(clock=slow_clock)
    for name in ("x", "y", "z"):
        fail(bench.health, name)
    with fake_peers.fake_peers(*[behave] * holders) as peers:
        bench.directory.members = members(peers)
        assert resolver.find(query_for(LAYER)) is not None
        resolver.stop()


@pytest.mark.parametrize("behave", [fake_peers.good(LAYER), _slow, _without_slot])
def test_a_trial_request_has_time_for_a_slow_response(bench: Bench, behave: fake_peers.Behaviour) -> None:
    """After a peer timed out, the next request gives it time to verify the layer or to wait for an upload slot."""
    resolver = bench.make(clock=slow_clock)
    with FakePeer(behave) as peer:
        bench.directory.members = [peer.member]
        bench.health.timed_out(peer.member.name)
        bench.clock_skew_s = 1.0
        assert resolver.find(query_for(LAYER)) is not None
        resolver.stop()


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("holders", [1, 3])
def test_head_is_not_enough_if_no_bodies_arrive(bench: Bench, whole: bool, holders: int) -> None:
    """If no bodies arrive, for example because of a wrong MTU, peers that only respond to HEAD are not used."""
    resolver = bench.make(probe_deadline_s=0.05)
    for name in ("x", "y", "z"):
        bench.health.stalled(name)
    with fake_peers.fake_peers(*[_only_beginnings(LAYER, 0)] * holders) as peers:
        bench.directory.members = members(peers)
        assert resolver.find(replace(query_for(LAYER), start=0 if whole else None)) is None
        resolver.stop()


@pytest.mark.parametrize("others", [0, 1, 3])
def test_a_slow_trial_request_continues_in_the_background(bench: Bench, others: int) -> None:
    """A search waits briefly for a trial request to an unresponsive peer. The request continues in the background."""
    with fake_peers.fake_peers(_only_heads, *[fake_peers.status(404)] * others) as peers:
        bench.directory.members = members(peers)
        bench.health.timed_out(peers[0].member.name)
        bench.clock_skew_s = 1.0
        with gevent.Timeout(LONG / 2):  # the trial's own time-out is `LONG`
            assert bench.resolver.find(query_for(CONTENT)) is None
        assert len(peers[0].requests) == 1
        # the trial still runs, so the pull's next requests do not wait again
        assert bench.resolver.find(query_for(CONTENT)) is None
        assert len(peers[0].requests) == 1


def test_one_unresponsive_peer(bench: Bench) -> None:
    """Other peers are asked as usual while one is unresponsive."""
    with fake_peers.fake_peers(_only_heads, fake_peers.good(CONTENT)) as (bad, good):
        bench.directory.members = members([bad, good])
        bench.health.timed_out(bad.member.name)
        found = bench.resolver.find(query_for(CONTENT))
        assert found is not None
        assert (found.winner, found.others) == (good.member, ())
        assert not bad.requests


def test_a_get_counts_as_a_transfer(bench: Bench) -> None:
    """A GET counts as a transfer from its start, so that the next search considers it."""
    with FakePeer(fake_peers.silent) as peer:
        bench.directory.members = [peer.member]
        finding = gevent.spawn(bench.resolver.find, replace(query_for(CONTENT), start=0))
        assert peer.asked.wait(LONG)
        assert bench.health.in_flight(peer.member.name) == 1
        finding.kill()
        assert bench.health.in_flight(peer.member.name) == 0


def test_a_single_candidate_that_does_not_respond(bench: Bench) -> None:
    """If a single candidate does not respond, the search ends at the deadline."""
    resolver = bench.make(probe_deadline_s=0.05)
    with FakePeer(fake_peers.silent) as peer:
        bench.directory.members = [peer.member]
        assert resolver.find(replace(query_for(CONTENT), start=0)) is None
        assert bench.health.resting(peer.member.name)


def test_peers_with_different_digests_for_a_tag(bench: Bench) -> None:
    """If peers have different digests for a tag, the one that the registry confirmed last is used. This is counted."""
    resolver = bench.make(resolve_timeout_s=LONG)
    old = fake_peers.good(b"old", extra={"Rykte-Tag-Age": "2000.5"})
    new = fake_peers.good(b"new", extra={"Rykte-Tag-Age": "1000.5"})
    with fake_peers.fake_peers(old, new) as peers:
        bench.directory.members = members(peers)
        found = resolver.find(tag_query())
        assert found is not None
        assert found.descriptor.digest == Digest.of(b"new")
        assert found.age_s == pytest.approx(1000.5, abs=100)
    assert bench.count("rykte_tag_conflicts_total") == 1


def test_the_number_of_probes_is_limited(bench: Bench) -> None:
    """If too many requests to peers are running, further searches find nothing, without waiting."""
    resolver = bench.make(probes=Pool(1), resolve_timeout_s=0.001)
    with FakePeer(fake_peers.silent) as peer:
        bench.directory.members = [peer.member]
        first = gevent.spawn(resolver.find, query_for(CONTENT))
        peer.asked.wait()
        assert resolver.find(query_for(b"something else")) is None
        assert len(peer.requests) == 1
        first.kill()
        resolver.stop()


def test_a_peer_that_sent_wrong_bytes_is_not_asked_for_them_again(bench: Bench) -> None:
    """A peer that sent wrong bytes for a digest is asked for other digests only."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        bench.directory.members = [peer.member]
        bench.health.gave_wrong_bytes(peer.member.name, Digest.of(b"other"))
        assert bench.resolver.find(query_for(CONTENT)) is not None
        bench.health.gave_wrong_bytes(peer.member.name, Digest.of(CONTENT))
        assert bench.resolver.find(query_for(CONTENT)) is None
        assert len(peer.requests) == 1


def test_only_some_of_very_many_candidates_are_ranked(bench: Bench) -> None:
    """Only a limited number of candidates is considered, so popular layers take no more time."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        bench.directory.members = [replace(peer.member, name=f"node-{number}") for number in range(1000)]
        found = bench.resolver.find(query_for(CONTENT))
        assert found is not None
        assert len({found.winner.name, *(member.name for member in found.others)}) == MAX_RANKED
        bench.resolver.stop()


def test_stop_ends_running_probes(bench: Bench) -> None:
    """`stop` ends all running searches."""
    with FakePeer(fake_peers.silent) as peer:
        bench.directory.members = [peer.member]
        search = gevent.spawn(bench.resolver.find, query_for(CONTENT))
        peer.asked.wait()
        bench.resolver.stop()
        assert search.get() is None


@pytest.mark.parametrize(
    ("content", "span"), [(LAYER, (0, CONFIRM_BYTES)), (CONTENT, None), (b"", None)], ids=["large", "small", "empty"]
)
def test_confirm_requests_only_the_start(bench: Bench, content: bytes, span: tuple[int, int] | None) -> None:
    """A holder does not upload a whole layer to confirm it, but more than it holds back while it verifies one."""
    with FakePeer(fake_peers.good(content)) as peer:
        assert bench.resolver.confirm(peer.member, query_for(content).key) == Digest.of(content)
        assert [(each.method, each.span) for each in peer.requests] == [("HEAD", None), ("GET", span)]
    assert CONFIRM_BYTES > HELD_BYTES


@pytest.mark.parametrize(
    ("on_get", "is_confirmed"),
    [(fake_peers.status(503), True), (fake_peers.status(404), False), (fake_peers.closing, False)],
    ids=["full", "refuses", "closes"],
)
def test_confirm_needs_more_than_a_head(bench: Bench, on_get: fake_peers.Behaviour, is_confirmed: bool) -> None:
    """A peer that responds to HEAD but sends no bytes is not confirmed, unless it only lacks an upload slot."""

    def behave(peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
        return (on_get if request.method == "GET" else fake_peers.good(LAYER))(peer, connection, request)

    with FakePeer(behave) as peer:
        assert (bench.resolver.confirm(peer.member, query_for(LAYER).key) is not None) is is_confirmed
