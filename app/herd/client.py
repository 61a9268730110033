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
        self._alone_until = -inf

    def ask(self, request: ParentRequest) -> Advice | None:
        dead = tuple(name for name in request.avoid if self._peers.health.state(name) is PeerState.UNRESPONSIVE)
        reply: Advice | None = self._send(replace(request, dead=dead), Advice, request.long_poll_ms / 1000)
        return reply

    def report(self, report: Report) -> ReportReply | None:
        reply: ReportReply | None = self._send(report, ReportReply)
        return reply

    def replace_root(self, request: ReplaceRoot) -> CurrentRoot | None:
        reply: CurrentRoot | None = self._send(request, CurrentRoot)
        return reply

    def _send(self, message: ToCoordinator, expected: Any, long_poll_s: float = 0.0) -> Any:
        """Send the message to the first coordinator of its digest that responds, and return the reply or None."""
        sharers = self._sharers
        if self._clock() < self._alone_until:
            return None
        coordinators = list(filter(self._peers.health.responds, sharers.coordinators(message.digest)))
        for member in coordinators[:MAX_COORDINATORS_TRIED]:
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
        self._alone_until = self._clock() + ISOLATION_TTL_S
        return None
