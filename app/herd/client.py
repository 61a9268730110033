"""Sends this node's requests to the coordinators that are responsible for them."""

from collections.abc import Callable
from math import inf
from typing import Any

import structlog

from app.herd.members import Sharers
from app.herd.messages import Advice, Noted, ParentRequest, ReplaceRoot, Report, RootIs, ToCoordinator
from app.herd.server import CoordinatorServer, post
from app.herd.settings import CALL_S, CONNECT_S, IDLE_S, MAX_TRIED, MEMORY_S
from app.peers.client import Peers
from app.peers.errors import Declined, PeerError

log = structlog.get_logger()


class CoordinatorClient:
    """Each method blocks, and returns None if no coordinator responds. Use it from one hub only."""

    def __init__(self, sharers: Sharers, peers: Peers, own: CoordinatorServer, clock: Callable[[], float]) -> None:
        self._sharers = sharers
        self._peers = peers
        self._own = own
        self._clock = clock
        self._alone_until = -inf

    def ask(self, request: ParentRequest) -> Advice | None:
        reply: Advice | None = self._send(request, Advice, request.hold_ms / 1000)
        return reply

    def report(self, report: Report) -> Noted | None:
        reply: Noted | None = self._send(report, Noted)
        return reply

    def replace_root(self, request: ReplaceRoot) -> RootIs | None:
        reply: RootIs | None = self._send(request, RootIs)
        return reply

    def _send(self, message: ToCoordinator, expected: Any, hold_s: float = 0.0) -> Any:
        now, sharers = self._clock(), self._sharers
        if now < self._alone_until:
            return None
        everyone = sharers.coordinators(message.digest)
        able = list(filter(self._peers.health.responds, everyone))
        is_quick = isinstance(message, ParentRequest) and len(able) == len(everyone)
        for member in able[:MAX_TRIED]:
            if member.name == sharers.own:
                return self._own.handle(message)
            if hold_s:
                self._peers.forget(member, IDLE_S)
            try:
                connect_s = CONNECT_S if is_quick else inf
                return post(self._peers, member, message, expected, hold_s + CALL_S, connect_s)
            except Declined as error:
                log.debug("coordinator refused", peer=member.name, reason=str(error))
                return None
            except PeerError as error:
                log.info("coordinator does not respond, asking the next", peer=member.name, reason=str(error))
                is_quick = False
        self._alone_until = self._clock() + MEMORY_S
        return None
