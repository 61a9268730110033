"""Joins the cluster: asks a bootstrapper for addresses, joins them, waits, and starts again."""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import gevent
import structlog
from gevent.event import Event

from app.background import BackgroundTask
from app.bootstrap.contract import BootstrapError, Bootstrapper
from app.bootstrap.schedule import MAX_LONE_INTERVAL_S, PATIENCE_S, SearchSchedule
from app.net.address import Address, host_port
from gossip.errors import GossipError
from gossip.membership import Member, Membership

log = structlog.get_logger()

#: Seconds after which an unchanged state is logged again.
STATE_LOG_INTERVAL_S = 60.0


@dataclass
class Bootstrap:
    """Searches for other members while `membership` runs.

    `awaits_company`: log once a minute that this node is still alone.

    `finds_running`: the bootstrapper names the members that run now, as DNS and a Lease do. A node is then the first
    one only if it finds just itself. A fixed list also names members that have not started, so silence is normal there.
    """

    membership: Membership
    bootstrapper: Bootstrapper
    rng: random.Random
    clock: Callable[[], float]
    awaits_company: bool = True
    finds_running: bool = False

    def __post_init__(self) -> None:
        self._schedule = SearchSchedule(self.rng)
        self._began = self._logged_at = self.clock()
        self._logged = ""
        self._problem = ""
        self._connected = Event()
        self._task = BackgroundTask("bootstrap", self._search, retry_s=MAX_LONE_INTERVAL_S)

    def start(self) -> None:
        self._began = self.clock()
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

    def not_connected(self) -> str | None:
        """Return why the node is not ready yet. None once it has found other members, or knows that it is the first."""
        age_s = self.clock() - self._began
        if self._schedule.settled or age_s >= PATIENCE_S or not self._is_alone():
            return None
        since = f"looking for members for {age_s:.0f} s"
        return f"{since}: {self._problem}" if self._problem else since

    def problem(self) -> str:
        """Return why a node that counts as ready has never found its cluster. Empty for all other nodes."""
        is_lost = not self._schedule.settled and self._is_alone() and self.not_connected() is None
        return self._problem if is_lost else ""

    def wait_connected(self, timeout_s: float, told: Event) -> bool:
        """Wait until `not_connected` is None at the end of a round, or `told` is set. Returns False after the timeout.

        Set `told` when the node knows what its peers have. Then it need not wait for the end of the round, which takes
        long if an address is dead.
        """
        return bool(gevent.wait([self._connected, told], timeout_s, count=1))

    def round(self) -> float:
        """Join members that this node does not know yet. Returns the seconds until the next round."""
        was_alone = self._is_alone()
        try:
            tried = self._join_non_members()
        except (BootstrapError, GossipError) as error:
            self._problem = str(error)
            self._log("warning", "bootstrap failed", reason=self._problem)
            return self._schedule.end_round(self.clock() - self._began, alone=self._is_alone())
        self._problem = ""
        others = sum(1 for _ in self._others())
        if not others:
            self._log("info", "alone in the cluster", addresses_tried=tried)
        elif was_alone:
            self._log("info", "cluster joined", members=others + 1)
        else:
            self._logged = ""
        return self._schedule.end_round(self.clock() - self._began, alone=not others, is_first=not others)

    def _join_non_members(self) -> int:
        """Join addresses that belong to no member, and stop when one responds. Returns how many were tried.

        Raises `BootstrapError` if the node stays alone although it may not be the first one.
        """
        found = self.bootstrapper.addresses()
        local = self.membership.local()
        members = {(each.host, each.port) for each in self._others()}
        tried: list[Address] = []
        for group in self._schedule.groups(found, members, own=(local.host, local.port)):
            tried += group
            if self.membership.join(group):
                return len(tried)
        if self.finds_running and self._is_alone():
            if tried:
                shown = ", ".join(host_port(*each) for each in sorted(tried)[:3])
                raise BootstrapError(f"can't join the gossip by TCP at {shown}")
            if not found:
                raise BootstrapError("found no address, not even that of this node")
        return len(tried)

    def _search(self) -> float:
        pause_s = self.round()
        if self.not_connected() is None:
            self._connected.set()
        return pause_s

    def _log(self, level: str, event: str, **values: object) -> None:
        """Log a new state at once. Repeat an unchanged one once a minute while the node waits for other members."""
        state, now = f"{event} {values}", self.clock()
        waits = event != "cluster joined" and self.awaits_company and now - self._logged_at >= STATE_LOG_INTERVAL_S
        if state != self._logged or waits:
            self._logged, self._logged_at = state, now
            getattr(log, level)(event, **values)

    def _is_alone(self) -> bool:
        return next(self._others(), None) is None

    def _others(self) -> Iterator[Member]:
        own = self.membership.local().name
        return (each for each in self.membership.members() if each.name != own and each.state.takes_part)
