"""Applies the deadline: measures the waits of each pull, and cancels a late one."""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

import gevent
import structlog

from app.deadline.aggregator import MIN_CANARY_SHARE
from app.deadline.delivery import DeliveryChecks
from app.deadline.exchange import RateExchange
from app.deadline.lag import Lag
from app.deadline.returns import Returns
from app.deadline.samples import SpeedSamples
from app.deadline.states import Deadline, DeadlineEvent, DeadlineState
from app.oci.key import Digest
from app.pulls.monitor import PullMonitor
from app.pulls.record import Origin, Part, Pull
from app.pulls.settings import TICK_INTERVAL_S
from app.source import Query
from gossip.membership import Member

log = structlog.get_logger()

#: A pull's wait for its first download slot counts for up to five minutes.
_MAX_BLOCKED_TICKS = round(300 / TICK_INTERVAL_S)


class DeadlineExceeded(BaseException):
    """Cancels the greenlet of a request, like `gevent.Timeout`."""


@dataclass(eq=False, slots=True)
class _Wait:
    """One call of `Deadlines.track_wait`. A cancellation that comes too late must not hit the greenlet's next one."""

    greenlet: Any


class _BlockedTick(NamedTuple):
    """A tick in which waiting requests had all download slots."""

    at: float
    seconds: float
    received: int  # the bytes of all pulls


@dataclass(slots=True)
class Attempt:
    """What the deadline tracks of one attempt to pull an image. `Pulls` decides when a new attempt has begun."""

    pull: Pull
    deadline: Deadline
    lag: Lag
    waits: list[_Wait] = field(default_factory=list)
    #: Since the last tick: when the first request began to wait, and when the last wait ended.
    wait_began_at: float = inf
    wait_ended_at: float = 0.0
    received: int = 0  # `Pull.received` at the last tick
    #: The holder that has last completed a body for this pull, and when. `app/fetch` sets and reads both.
    holder: Member | None = None
    holder_at: float = -inf
    nodes: int = 1  # the highest number of nodes that have pulled at the same time


@dataclass(eq=False)
class Deadlines:
    """The deadlines of the running pulls. Use it from one hub only."""

    monitor: PullMonitor
    exchange: RateExchange
    delivery: DeliveryChecks
    clock: Callable[[], float]
    max_slowdown: float  # infinite: there is no deadline

    def __post_init__(self) -> None:
        self._attempts: dict[Pull, Attempt] = {}
        self._blocked: deque[_BlockedTick] = deque(maxlen=_MAX_BLOCKED_TICKS)
        self._pulls = self.monitor.pulls
        self._returns = Returns(self._pulls)
        self._samples = SpeedSamples(self._pulls, self.clock)
        self.monitor.ticked.connect(self._update)

    def join(self, query: Query) -> Attempt | None:
        """Add a request to the attempt of its pull, and return that. Only downloads by digest have one."""
        digest = query.key.reference
        pull = (
            self._pulls.find(digest, query.key.registry) if query.is_download and isinstance(digest, Digest) else None
        )
        if pull is None or pull.state.is_over:
            return None
        attempt = self._attempts[pull] = self._attempts.get(pull) or self._begin(pull)
        if not query.client.is_containerd:
            attempt.deadline.apply(DeadlineEvent.OTHER_CLIENT)
        return attempt

    def _begin(self, pull: Pull) -> Attempt:
        """Return a new attempt, with the time for which it has already waited for a download slot.

        A pull has no record until it gets a slot. If that time did not count, a pull that is queued behind slow peers
        would wait until the deadline of the pull before it, and then until its own. Case: `test_a_queued_pull`.
        """
        by_digest = (each.at for each in self._pulls.leases.requests_of(pull.key))
        started_at = max(by_digest, default=pull.began_at - pull.resolve_s)
        ticks = [each for each in self._blocked if pull.shares_slots and each.at - each.seconds >= started_at]
        lag = Lag(pull, sum(each.seconds for each in ticks), sum(each.received for each in ticks))
        return Attempt(pull, self._returns.deadline_of(pull), lag)

    @property
    def _are_slots_blocked(self) -> bool:
        """Whether all shared download slots have requests that wait for peers rather than for containerd."""
        return self._pulls.holds_all_slots and not any(map(self.monitor.waits_for_containerd, self._attempts))

    def recheck_expiry(self, attempt: Attempt) -> bool:
        """Return whether a new request must fall back to the registry because the pull is late.

        An expired deadline is judged again first. containerd may just have received a manifest which shows that the
        image is larger than was known, and a larger image is allowed more time.
        """
        if attempt.deadline.state is DeadlineState.EXPIRED:
            self._judge(attempt.pull, attempt)
        return attempt.deadline.state is DeadlineState.EXPIRED

    @contextmanager
    def track_wait(
        self, attempt: Attempt, part: Part, position: Callable[[], int], unread: Callable[[], int]
    ) -> Iterator[None]:
        """Count the time in the `with` block as waiting for peers.

        If the pull becomes late meanwhile, `DeadlineExceeded` is raised inside the block.
        """
        wait = _Wait(gevent.getcurrent())
        attempt.wait_began_at = min(attempt.wait_began_at, self.clock())
        attempt.waits.append(wait)
        try:
            with self.monitor.track_wait(attempt.pull, part, position, unread):
                yield
        finally:
            attempt.waits.remove(wait)
            attempt.wait_ended_at = self.clock()

    # -- each tick --

    def _update(self, now: float, passed_s: float) -> None:
        previous = self._attempts
        self._attempts = {pull: previous.get(pull) or self._begin(pull) for pull in self._pulls.running}
        for pull in self._attempts:
            # Half the time that the missing bytes would take from the registry, and less if --max-slowdown is below 2.
            pull.spare_s = min(1, self.max_slowdown - 1) * pull.missing / self._expected_rate(pull) / 2
        if self.max_slowdown < inf:
            self._judge_all(now, passed_s)
            self._report_speeds(previous | self._attempts)

    def _judge_all(self, now: float, passed_s: float) -> None:
        received = {pull: pull.received - attempt.received for pull, attempt in self._attempts.items()}
        if self._are_slots_blocked:
            self._blocked.append(_BlockedTick(now, passed_s, sum(received.values())))
        for pull, attempt in self._attempts.items():
            attempt.received += received[pull]
            # Keep the highest number of pulling nodes, on which the allowed lag depends. The current number would be
            # too low: nodes that have finished thanks to the peers would still be pulling without the mirror.
            # Case: `test_the_last_node_of_a_fleet`.
            attempt.nodes = max(attempt.nodes, self.exchange.rate(pull.registry).nodes)
            self._measure_wait(pull, attempt, now, passed_s, received)
            self._measure_download(pull, attempt, passed_s, received)
            self._judge(pull, attempt)

    def _report_speeds(self, attempts: dict[Pull, Attempt]) -> None:
        """Tell the aggregator about the registries of these pulls, which run or have ended since the last tick."""
        busy = [pull for pull in self._attempts if pull.waiting_requests or pull.is_at_registry]
        # Report only the registries for which a pull has asked the peers. Other nodes must learn nothing about one that
        # is excluded from sharing (--mirrored-registry, --registry-filter).
        for registry in {pull.registry for pull, each in attempts.items() if each.waits or each.wait_ended_at}:
            is_pulling = any(pull.registry == registry and (pull.waiting_requests or pull.received) for pull in busy)
            self.exchange.send_report(
                registry, self._samples.latest.get(registry), self._pulls.counter.received, is_pulling=is_pulling
            )

    def _measure_wait(
        self, pull: Pull, attempt: Attempt, now: float, passed_s: float, received: dict[Pull, int]
    ) -> None:
        """Record the pull's wait for peers since the last tick. `received`: each pull's bytes in that time."""
        if pull.shares_slots and not attempt.waits and self._are_slots_blocked:
            # From containerd 2.1 on, all pulls share the download slots. If other pulls use all slots to wait for
            # peers, count the time as a wait of this pull too, although it has no open request. Otherwise the mirror
            # could delay this pull without ever making it late.
            attempt.lag.record_wait(passed_s, received)
        elif attempt.wait_began_at < inf and not self.monitor.waits_for_containerd(pull):
            # A wait for containerd does not count, since containerd would read no faster from the registry.
            waited_until = now if attempt.waits else attempt.wait_ended_at
            attempt.lag.record_wait(waited_until - attempt.wait_began_at, received)
        attempt.wait_began_at = now if attempt.waits else inf

    def _measure_download(self, pull: Pull, attempt: Attempt, passed_s: float, received: dict[Pull, int]) -> None:
        """Record whether the pull's download from the registry is slow."""
        # Judge the speed of the download from the registry only while a part still lacks bytes. A layer that has all
        # its bytes can wait long for fsync on a slow disk. If that wait counted as a slow download, this node would be
        # replaced as the root (the node that downloads the image for all others), and the next root would download a
        # second copy for nothing. Case: `test_a_root_waits_for_its_disk`.
        awaits_registry = any(part.origin is Origin.REGISTRY and part.missing for _, part in pull.open_parts())
        rate = self.exchange.rate(pull.registry)
        is_rate_known = rate.alone > 0
        if is_rate_known and not attempt.waits and awaits_registry:
            pull.is_slow = attempt.lag.judge_download(passed_s, received, rate.expected_rate)

    def _judge(self, pull: Pull, attempt: Attempt) -> None:
        """Decide whether the pull is late. If so, end its requests."""
        deadline = attempt.deadline
        if deadline.state not in (DeadlineState.RUNNING, DeadlineState.EXPIRED):
            return
        deadline.apply(DeadlineEvent.LATE if self._must_leave(pull, attempt) else DeadlineEvent.ON_TIME)
        if deadline.state is DeadlineState.RUNNING:
            return
        if not pull.has_fallen_back:
            pull.has_fallen_back = True
            mb_per_s = round(self._expected_rate(pull) / 1e6, 1)
            figures = {"received": pull.received, "missing": pull.missing, "expected_mb_per_s": mb_per_s}
            log.info("pull fell back to the registry: it has waited too long for peers", image=pull.name, **figures)
        for wait in attempt.waits:
            gevent.get_hub().loop.run_callback(_end, attempt, wait)

    def _must_leave(self, pull: Pull, attempt: Attempt) -> bool:
        """Return whether the pull must fall back to the registry.

        It must be late, the registry must work, and the aggregator must admit this node as a canary. A pull that has
        fallen back already stays at the registry for as long as it is late.
        """
        if not (pull.missing or attempt.waits):
            return False
        late_above = attempt.lag.late_above(self._expected_rate, self.max_slowdown, attempt.nodes, len(self._attempts))
        if self._expected_rate(pull) <= late_above:
            return False
        if attempt.deadline.state is DeadlineState.EXPIRED:
            return True
        # A canary is a late node that has gone to the registry before the others. This node follows the canaries only
        # if their speed meets two conditions, since each follower costs up to a copy of the image. They must be clearly
        # faster than this node's peers. And they must reach a share of `late_above`, the rate that makes this pull
        # late; otherwise nodes would keep following when the uplink is full already. The expected rate can't serve as
        # that measure, since it may be too high for any canary to reach. `late_above` falls while the pull waits, so in
        # the end even a slow registry is good enough.
        wanted_speed = max(self.max_slowdown * attempt.lag.speed, MIN_CANARY_SHARE * late_above)
        can_deliver = self.delivery.check_delivery(pull.key, pull.registry_resolved_at)
        return can_deliver and self.exchange.ask_to_leave(pull.registry, wanted_speed)

    def _expected_rate(self, pull: Pull) -> float:
        return self.exchange.expected_rate(pull.registry)


def _end(attempt: Attempt, wait: _Wait) -> None:
    """Cancel a request that is still waiting. This runs in the hub, so the request's greenlet is suspended."""
    if wait in attempt.waits:
        wait.greenlet.throw(DeadlineExceeded())
