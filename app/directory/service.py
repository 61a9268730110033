"""The directory of a running node: connects `protocol` with gevent, the membership and HTTP. Logs membership changes.

All methods but `stop`, `answer` and `wait_synchronised` return without switching greenlets, so that the protocol sees
one input at a time.
"""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass

import gevent
import structlog
from gevent.event import Event
from gevent.lock import BoundedSemaphore
from gevent.pool import Group

from app.background import BackgroundTask, in_turns
from app.directory import DirectoryError
from app.directory.antientropy import MAX_ANSWER_BYTES
from app.directory.directory import Directory, FilterRow
from app.directory.protocol import DirectoryProtocol, DirectoryRequest
from app.directory.tombstones import tombstone_of
from app.directory.versions import TOPICS, Delta, encode_delta
from app.net.address import host_port
from app.peers.client import Peers
from app.peers.errors import PeerError
from app.peers.tags import node_name, registry_port, zone
from app.signals import Signal
from app.telemetry.metrics import Metrics
from gossip.membership import Member, Membership

log = structlog.get_logger()

_SYNC_STOP_TIMEOUT_S = 2.0  # how long `stop` waits for the end of this node's own requests
_ANSWERS_AT_ONCE = 2  # a response may have several megabytes; other requests wait
#: After this many failed requests, a new node stops waiting for filters: probably all nodes have just started.
_MAX_FAILED_REQUESTS = 2
#: In larger clusters, a rolling update would write millions of lines about members. So only log them for debugging.
_MAX_LOGGED_MEMBERS = 200
#: A key with more tombstones counts as revoked, which only costs a probe. A full filter would match any number of them.
_MAX_TOMBSTONES = 8
#: Number of filters to compress at a time, which takes about 2 ms. Then other greenlets may run.
PIECES_A_TURN = 16

DIRECTORY_PREFIX = "/_rykte/v1/directory"


@dataclass(eq=False)
class DirectoryService:
    """Keeps the directory of a running node up to date in the background. It is the engine's `MembershipListener`.

    Call `start` after the membership has started, and before keys are announced. Broadcasts on other topics than
    `TOPICS` are ignored. The first epoch of this node's filter is the wall clock's time at `start`.
    """

    membership: Membership
    peers: Peers
    metrics: Metrics
    rng: random.Random
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._protocol: DirectoryProtocol | None = None
        self._directory = Directory()  # empty until `start`, and then the protocol's directory
        self._task = BackgroundTask("directory", self._tick, retry_s=1.0)
        self._next_tick_at = float("-inf")
        self._requests = Group()
        self._answers = BoundedSemaphore(_ANSWERS_AT_ONCE)
        #: Set when another node has sent all filters that it has, or after two failed requests.
        self.first_sync = Event()
        #: A member has left or failed, or is no longer a mirror.
        self.member_gone: Signal[[Member]] = Signal()

    # -- life --

    def start(self) -> None:
        """Start the background work. Returns at once."""
        now = self.clock()
        local = self.membership.local()
        protocol = self._protocol = DirectoryProtocol(local, int(time.time()), self.rng, self.metrics, now)
        self._directory = protocol.directory
        for member in self.membership.members():
            if member.name != local.name:
                protocol.add_member(member, now)
        self.metrics.directory_filters.set_function(protocol.directory.index.live)
        self.metrics.filters(lambda: self._directory.fill_and_age(self.clock()))
        self._task.start()

    def stop(self) -> None:
        """Stop the background work. May be called twice. Requests from peers are still answered."""
        self._task.stop()
        self._requests.kill(timeout=_SYNC_STOP_TIMEOUT_S)

    # -- own keys --

    def announce(self, fingerprint: int, counted: int | None = None) -> None:
        """Announce a key that this node can serve. Never blocks.

        A key that many peers have is left to anti-entropy. With `counted`, the holders of that other key decide.
        """
        self._handle(lambda protocol, now: protocol.add_key(fingerprint, now, counted))

    def revoke(self, fingerprint: int) -> None:
        """Take this node out of the peers' `unrevoked` for a key until it is announced again. Never blocks."""
        self._handle(lambda protocol, now: protocol.revoke_key(fingerprint, now))

    def withdraw(self, fingerprint: int) -> None:
        """Withdraw a key that this node can no longer serve. Never blocks."""
        self._handle(lambda protocol, now: protocol.own.remove(fingerprint, now))

    # -- lookups --

    @property
    def cluster_size(self) -> int:
        """The number of mirrors, including this one."""
        return self._directory.members

    def candidates(self, fingerprint: int) -> list[Member]:
        """Return the alive and suspect members whose filters may contain the key, in no particular order."""
        return self._directory.candidates(fingerprint)

    def unrevoked(self, fingerprint: int) -> dict[str, bool]:
        """Return the names of the `candidates` for which the key counts, and whether each has revoked it in between."""
        found: dict[str, bool] = {}
        names = {each.name for each in self.candidates(fingerprint)}
        for tombstones in range(_MAX_TOMBSTONES + 1):
            fingerprint = tombstone_of(fingerprint)
            with_more = names & {each.name for each in self.candidates(fingerprint)}
            if tombstones % 2 == 0:
                found |= dict.fromkeys(names - with_more, tombstones > 0)
            if not with_more:
                break
            names = with_more
        return found

    def sample(self, fingerprint: int, maximum: int) -> list[Member]:
        """Return up to `maximum` random candidates. Those in this node's zone come first. Takes microseconds."""
        # Read the zone at each call, because a node may learn it after the start, from its labels in Kubernetes.
        return self._directory.sample(fingerprint, maximum, self.rng, zone(self.membership.local()))

    def has_candidate(self, fingerprint: int) -> bool:
        """Return whether some peer's filter may contain the key. Filters give some false positives."""
        return bool(self.sample(fingerprint, 1))

    def record_miss(self, member: Member, fingerprint: int) -> None:
        """Record a candidate's 404 response for a key. A metric later shows if its filter was stale. Never blocks."""
        self._directory.record_miss(member, fingerprint, self.clock())

    def has_filter(self, member: Member) -> bool:
        """Return whether `sample` can name this member."""
        return (row := self.filter_row(member)) is not None and row.keys is not None

    def filter_row(self, member: Member) -> FilterRow | None:
        return self._directory.row(member, self.clock())

    def wait_synchronised(self, timeout_s: float) -> bool:
        """Block until another node has sent all filters that it has, or two requests have failed.

        Returns True at once if there is no other node, and False if it takes longer than `timeout_s`.
        """
        return not self._directory.present or self.first_sync.wait(timeout_s)

    def answer(self, what: str, body: bytes, _sender: str = "") -> bytes:
        """Answer another mirror's request. May switch greenlets. Raises `DirectoryError`."""
        if self._protocol is None:
            raise DirectoryError("the directory has not started yet")
        with self._answers:
            pieces = self._protocol.answer(what, body, self.clock())
            self._process_effects(self._protocol)
            return b"".join(in_turns(pieces, PIECES_A_TURN))

    # -- MembershipListener --

    def joined(self, member: Member) -> None:
        self._handle(lambda protocol, now: protocol.add_member(member, now))
        self._note("joined", member)

    def updated(self, member: Member) -> None:
        self._handle(lambda protocol, now: protocol.add_member(member, now))
        log.debug("member updated", node=node_name(member), state=member.state.value)
        if registry_port(member) is None:
            self.member_gone.send(member)  # its mirror has stopped, but its Serf agent still runs

    def left(self, member: Member) -> None:
        self._handle(lambda protocol, _: protocol.remove_member(member))
        self._note("left", member)
        self.member_gone.send(member)

    def failed(self, member: Member) -> None:
        self._handle(lambda protocol, _: protocol.mark_failed(member))
        self._note("failed", member)
        self.member_gone.send(member)

    def received(self, topic: str, payload: bytes) -> None:
        if topic in TOPICS:
            self._handle(lambda protocol, now: protocol.receive(payload, now))

    def lost(self) -> None:
        self._handle(lambda protocol, now: protocol.schedule.compare_soon(now))
        log.warning("broadcasts of other nodes may be lost; anti-entropy repairs it")

    def _note(self, event: str, member: Member) -> None:
        self.metrics.gossip_events.labels(event).inc()
        address = host_port(member.host, member.port)
        write = log.info if self._directory.members <= _MAX_LOGGED_MEMBERS else log.debug
        write(f"member {event}", node=node_name(member), member=member.name, address=address)

    def _tick(self) -> float | None:
        if (protocol := self._protocol) is None:
            return None
        protocol.tick(self.clock())
        self._process_effects(protocol)
        self._next_tick_at = protocol.next_deadline()
        return max(0.0, self._next_tick_at - self.clock())

    def _handle(self, give: Callable[[DirectoryProtocol, float], None]) -> None:
        """Give the protocol an input and carry out the effects. Does nothing before `start`, which adds all members."""
        if self._protocol is not None:
            give(self._protocol, self.clock())
            self._process_effects(self._protocol)

    def _process_effects(self, protocol: DirectoryProtocol) -> None:
        """Carry out new effects. If something is due before the next planned tick, run that tick now."""
        for effect in protocol.take_effects():
            if isinstance(effect, Delta):
                self.membership.broadcast(effect.topic, encode_delta(effect))
            else:
                self._requests.start(gevent.Greenlet(self._request, protocol, effect))
        if protocol.next_deadline() < self._next_tick_at:
            self._next_tick_at = float("-inf")
            self._task.wake()

    def _request(self, protocol: DirectoryProtocol, fetch: DirectoryRequest) -> None:
        member = fetch.member
        what = fetch.what
        try:
            answer = self.peers.post(member, f"{DIRECTORY_PREFIX}/{what}", fetch.body, MAX_ANSWER_BYTES)
            for _ in in_turns(protocol.finish_fetch(member, what, answer, self.clock()), 1):
                pass
        except Exception as error:  # the protocol must learn about every failure
            if isinstance(error, PeerError):
                log.debug("can't reach a peer to compare directories", peer=member.name, what=what, error=str(error))
            else:
                log.exception("directory request failed", greenlet="directory request", peer=member.name)
            protocol.fail_fetch(member, self.clock())
        if protocol.schedule.synchronised or protocol.schedule.failures >= _MAX_FAILED_REQUESTS:
            self.first_sync.set()
        self._process_effects(protocol)
