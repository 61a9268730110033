"""Finds the other members of the cluster, and joins their gossip.

Gossip spreads news only among members that know each other, so a new node needs the address of at least one. It gets
addresses from a *bootstrapper*, such as a DNS name or a Kubernetes Lease. One *round* of the search asks for them, and
tries those that belong to no known member until one responds. Rounds go on for as long as the node runs, so that a
cluster that was split finds together again. `schedule.py` has the pauses between them.

A new node should not count as ready before it has found its cluster, or its first pods would all pull from the
registry. But some node has to be the first, and a broken DNS must not stop a rollout for ever. So the search stops
delaying readiness when the node knows another member, when a round shows that there is none, or after a timeout.
"""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import gevent
import structlog
from gevent.event import Event

from app.background import BackgroundTask
from app.bootstrap.contract import BootstrapError, Bootstrapper
from app.bootstrap.schedule import MAX_LONE_INTERVAL_S, SearchSchedule
from app.net.address import Address, host_port
from gossip.errors import GossipError
from gossip.membership import Member, Membership

log = structlog.get_logger()

#: A node that finds nobody is ready after this time anyway. It is longer than the timeout of `rykte untaint`, so that
#: a new node with this problem is reported by a Kubernetes Event.
READINESS_TIMEOUT_S = 120.0
#: Seconds after which an unchanged state is logged again.
STATE_LOG_INTERVAL_S = 60.0
_JOINED_EVENT = "cluster joined"


@dataclass
class Bootstrap:
    """Runs the rounds in the background, from `start` to `stop`."""

    membership: Membership
    bootstrapper: Bootstrapper
    rng: random.Random
    clock: Callable[[], float]
    #: Whether it is unusual for this node to be alone. If so, it says once a minute in the log that it still is.
    expects_other_members: bool = True
    #: Whether the bootstrapper names only members that are running, as DNS and a Lease do. It is then an error if none
    #: of them responds. A fixed list also names members that have not started, so silence is normal there.
    lists_running_members: bool = False

    def __post_init__(self) -> None:
        self._schedule = SearchSchedule(self.rng)
        self._started_at = self.clock()
        self._last_error = ""  # of the latest round
        self._last_logged_state = ""
        self._last_logged_at = self._started_at
        self._is_ready = Event()
        self._task = BackgroundTask("bootstrap", self._run_in_background, retry_s=MAX_LONE_INTERVAL_S)

    def start(self) -> None:
        self._started_at = self.clock()
        self.bootstrapper.start()
        self._task.start()

    def stop(self) -> None:
        """Stop, even in the middle of a round. May be called twice."""
        self._task.stop()
        self.bootstrapper.stop()

    def wake(self) -> None:
        """Search now if the node is alone. Call this when a member has left or failed. Never blocks."""
        if self._is_alone():
            self._task.wake()

    def why_not_ready(self) -> str | None:
        """Return a text for the readiness probe while the search delays readiness, and None afterwards."""
        age_s = self.clock() - self._started_at
        if self._schedule.is_settled or age_s >= READINESS_TIMEOUT_S or not self._is_alone():
            return None

        reason = f"looking for members for {age_s:.0f} s"
        if self._last_error:
            reason += f": {self._last_error}"
        return reason

    def problem(self) -> str:
        """Return the latest error if the node is ready only because of `READINESS_TIMEOUT_S`, and otherwise ""."""
        has_never_succeeded = not self._schedule.is_settled and self._is_alone()
        if has_never_succeeded and self.why_not_ready() is None:
            return self._last_error
        return ""

    def wait_connected(self, timeout_s: float, first_sync: Event) -> bool:
        """Wait until a round leaves the node ready, or `first_sync` is set. Returns False after the timeout.

        Set `first_sync` when the node knows what its peers have. Then it need not wait for the end of the round, which
        takes long if an address is dead.
        """
        return bool(gevent.wait([self._is_ready, first_sync], timeout_s, count=1))

    def run_round(self) -> float:
        """Join members that this node does not know yet. Returns the seconds until the next round."""
        was_alone = self._is_alone()
        try:
            addresses_tried = self._join_unknown_addresses()
        except (BootstrapError, GossipError) as error:
            self._last_error = str(error)
            self._log_state("warning", "bootstrap failed", reason=self._last_error)
            return self._schedule.end_round(self.clock() - self._started_at, is_alone=self._is_alone())
        self._last_error = ""

        other_count = len(list(self._other_members()))
        is_alone = other_count == 0
        if is_alone:
            self._log_state("info", "alone in the cluster", addresses_tried=addresses_tried)
        elif was_alone:
            self._log_state("info", _JOINED_EVENT, members=other_count + 1)
        else:
            self._last_logged_state = ""  # all is well, so the next problem is news even if we have logged it before

        # A node that is still alone after a round without an error is the first of its cluster.
        return self._schedule.end_round(self.clock() - self._started_at, is_alone=is_alone, is_first=is_alone)

    def _join_unknown_addresses(self) -> int:
        """Join addresses that belong to no member, and stop when one responds. Returns how many were tried.

        Raises `BootstrapError` if the node stays alone although it may not be the first one.
        """
        addresses = self.bootstrapper.addresses()
        local = self.membership.local()
        known = {(member.host, member.port) for member in self._other_members()}

        tried: list[Address] = []
        for group in self._schedule.address_groups(addresses, known, own=(local.host, local.port)):
            tried += group
            response_count = self.membership.join(group)
            if response_count > 0:
                return len(tried)

        # A bootstrapper that lists the running members shows that we are the first only if it names this node, and no
        # other. Otherwise there may be a cluster that we can't reach, and we must not count as ready yet.
        if self.lists_running_members and self._is_alone():
            if tried:
                shown = ", ".join(host_port(*address) for address in sorted(tried)[:3])
                raise BootstrapError(f"can't join the gossip by TCP at {shown}")
            if not addresses:
                raise BootstrapError("found no address, not even that of this node")
        return len(tried)

    def _run_in_background(self) -> float:
        pause_s = self.run_round()
        if self.why_not_ready() is None:
            self._is_ready.set()
        return pause_s

    def _log_state(self, level: str, event: str, **values: object) -> None:
        """Log a new state at once. Repeat an unchanged one once a minute while the node waits for other members."""
        state = f"{event} {values}"
        now = self.clock()
        is_waiting = self.expects_other_members and event != _JOINED_EVENT
        is_reminder_due = is_waiting and now - self._last_logged_at >= STATE_LOG_INTERVAL_S
        if state != self._last_logged_state or is_reminder_due:
            self._last_logged_state = state
            self._last_logged_at = now
            getattr(log, level)(event, **values)

    def _is_alone(self) -> bool:
        return next(self._other_members(), None) is None

    def _other_members(self) -> Iterator[Member]:
        own_name = self.membership.local().name
        for member in self.membership.members():
            if member.name != own_name and member.state.takes_part:
                yield member
