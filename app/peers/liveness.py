"""Tells a dead machine from a slow peer.

A spot node that vanishes closes no connection, so its body just stops. A slow peer looks the same, and giving that one
up would cost a download from the registry. But its kernel still accepts new connections, even if the mirror is frozen
or starved. The gossip needs about 6 s for its verdict, and can't tell a frozen mirror from a dead machine.
"""

from collections.abc import Callable
from dataclasses import dataclass

import gevent
from gevent.pool import Group

from app.peers.errors import NoConnection, PeerError
from gossip.membership import Member

#: While a body is silent, a new connection is opened at this interval. A lost packet then costs only one of them.
CONNECT_INTERVAL_S = 0.5
#: A machine is dead if it accepts none of this many connections. The first one stays open for all this time, so a link
#: whose queue delays each packet by a second does not look dead. Case: `test_a_holder_behind_a_long_queue`.
MAX_MISSES = 3
_CONNECT_TIMEOUT_S = MAX_MISSES * CONNECT_INTERVAL_S


@dataclass(slots=True)
class _Watch:
    asked_at: float
    misses: int = 0
    is_accepted: bool = False


class LivenessChecker:
    """Watches the machines of silent peers, each once for all requests. Use it from one hub only.

    `connect` opens a connection within a time limit and closes it, or raises `PeerError`.
    """

    def __init__(self, connect: Callable[[Member, float], None], clock: Callable[[], float]) -> None:
        self._connect = connect
        self._clock = clock
        self._watches: dict[str, _Watch] = {}  # at most one for each open body
        self._greenlets = Group()

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._greenlets.kill()

    def poll_misses(self, member: Member) -> int:
        """Return how many connections in a row its machine has not accepted. Call this often while a body is silent."""
        if member.name not in self._watches:
            self._watches[member.name] = _Watch(self._clock())
            self._greenlets.spawn(self._watch, member, self._watches[member.name])
        watch = self._watches[member.name]
        watch.asked_at = self._clock()
        return 0 if watch.is_accepted else watch.misses

    def _watch(self, member: Member, watch: _Watch) -> None:
        """Count intervals, and not seconds: if this process stands still for a while, the peer is not to blame."""
        try:
            while not watch.is_accepted and self._clock() - watch.asked_at <= _CONNECT_TIMEOUT_S:
                self._greenlets.spawn(self._try, member, watch)
                gevent.sleep(CONNECT_INTERVAL_S)
                watch.misses += 1
        finally:
            del self._watches[member.name]

    def _try(self, member: Member, watch: _Watch) -> None:
        try:
            self._connect(member, _CONNECT_TIMEOUT_S)
        except PeerError as error:
            # A mirror that shuts down has closed its port, and still finishes its bodies. Only a machine can refuse.
            if isinstance(error, NoConnection) and not isinstance(error.__cause__, ConnectionRefusedError):
                return
        watch.is_accepted = True
