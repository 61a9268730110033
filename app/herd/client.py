"""Sends this node's requests to the coordinators that are responsible for them."""

from collections.abc import Callable
from math import inf
from typing import Any

import structlog
from msgspec.structs import replace

from app.herd.members import SharingMembers
from app.herd.messages import Advice, CurrentRoot, ParentRequest, ReplaceRoot, Report, ReportReply, ToCoordinator
from app.herd.server import CoordinatorServer, post
from app.herd.settings import (
    COORDINATOR_TIMEOUT_S,
    ISOLATION_TTL_S,
    MAX_COORDINATORS_TRIED,
    MAX_IDLE_BEFORE_LONG_POLL_S,
)
from app.peers.client import Peers
from app.peers.errors import Declined, PeerError
from app.peers.health import PeerState

log = structlog.get_logger()


class CoordinatorClient:
    """Each method blocks, and returns None if no coordinator responds. Use it from one hub only."""

    def __init__(
        self, sharers: SharingMembers, peers: Peers, own: CoordinatorServer, clock: Callable[[], float]
    ) -> None:
        self._sharers = sharers
        self._peers = peers
        self._own = own
        self._clock = clock
        #: Until when this node asks nobody, by `in_cell`. If a cell's coordinators are lost, the cluster's may work.
        self._alone_until = {True: -inf, False: -inf}

    def ask(self, request: ParentRequest) -> Advice | None:
        dead = tuple(name for name in request.avoid if self._peers.health.state(name) is PeerState.UNRESPONSIVE)
        reply: Advice | None = self._send(replace(request, dead=dead), Advice)
        return reply

    def report(self, report: Report) -> ReportReply | None:
        reply: ReportReply | None = self._send(report, ReportReply)
        return reply

    def replace_root(self, request: ReplaceRoot) -> CurrentRoot | None:
        reply: CurrentRoot | None = self._send(request, CurrentRoot)
        return reply

    def _send(self, message: ToCoordinator, expected: Any) -> Any:
        """Send the message to the first coordinator of its digest that responds, and return the reply or None."""
        sharers = self._sharers
        if self._clock() < self._alone_until[message.in_cell]:
            return None
        coordinators = sharers.coordinators(message.digest, in_cell=message.in_cell)
        began_at = self._clock()
        for member in list(filter(self._peers.health.responds, coordinators))[:MAX_COORDINATORS_TRIED]:
            # All tries share one long poll. With a new one for each, containerd could time out before the last reply.
            long_poll_s = 0.0
            if isinstance(message, ParentRequest):
                waited_ms = int(1000 * (self._clock() - began_at))
                message = replace(message, long_poll_ms=max(0, message.long_poll_ms - waited_ms))
                long_poll_s = message.long_poll_ms / 1000
                began_at = self._clock()
            if member.name == sharers.own:
                return self._own.handle(message)
            if long_poll_s:
                self._peers.forget(member, MAX_IDLE_BEFORE_LONG_POLL_S)
            try:
                return post(self._peers, member, message, expected, long_poll_s + COORDINATOR_TIMEOUT_S)
            except Declined as error:
                log.debug("coordinator refused", peer=member.name, reason=str(error))
                return None
            except PeerError as error:
                log.info("coordinator does not respond, asking the next", peer=member.name, reason=str(error))
        self._alone_until[message.in_cell] = self._clock() + ISOLATION_TTL_S
        return None
