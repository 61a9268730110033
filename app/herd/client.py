"""Sends this node's messages to the coordinator of their digest, or to the next one if that does not respond."""

from collections.abc import Callable
from math import inf
from typing import Any

import structlog
from msgspec.structs import replace

from app.herd.members import Level, SharingMembers
from app.herd.messages import Advice, CurrentRoot, ParentRequest, ReplaceRoot, Report, ReportReply, ToCoordinator
from app.herd.post import post_message
from app.herd.server import CoordinatorServer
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
    """Each method blocks, and returns the reply.

    It returns None if a coordinator declines the message, or if none responds. After the latter, this node counts as
    *isolated* for `ISOLATION_TTL_S`, and gets None at once.
    """

    def __init__(
        self, members: SharingMembers, peers: Peers, own_server: CoordinatorServer, clock: Callable[[], float]
    ) -> None:
        self._members = members
        self._peers = peers
        self._own_server = own_server
        self._clock = clock
        #: Each level has its own time: if a cell's coordinators are lost, those of the cluster may still work.
        self._isolated_until = {Level.CELL: -inf, Level.CLUSTER: -inf}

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

    def _send(self, message: ToCoordinator, reply_type: Any) -> Any:
        level = Level.CELL if message.in_cell else Level.CLUSTER
        if self._clock() < self._isolated_until[level]:
            return None

        coordinators = self._members.coordinators(message.digest, in_cell=message.in_cell)
        last_try_at = self._clock()
        responsive = [member for member in coordinators if self._peers.health.is_worth_contacting(member)]
        for member in responsive[:MAX_COORDINATORS_TRIED]:
            # All tries share one long poll, so each gets what the last one has left over. With a new long poll for
            # each, containerd could time out before the last reply.
            long_poll_s = 0.0
            if isinstance(message, ParentRequest):
                message = _shorten_long_poll(message, by_s=self._clock() - last_try_at)
                long_poll_s = message.long_poll_ms / 1000
                last_try_at = self._clock()

            if member.name == self._members.own_name:
                return self._own_server.handle(message)

            if long_poll_s:
                self._peers.close_idle_connections(member, MAX_IDLE_BEFORE_LONG_POLL_S)
            try:
                return post_message(self._peers, member, message, reply_type, long_poll_s + COORDINATOR_TIMEOUT_S)
            except Declined as error:
                log.debug("coordinator refused", peer=member.name, reason=str(error))
                return None
            except PeerError as error:
                log.info("coordinator does not respond, asking the next", peer=member.name, reason=str(error))

        self._isolated_until[level] = self._clock() + ISOLATION_TTL_S
        return None


def _shorten_long_poll(request: ParentRequest, by_s: float) -> ParentRequest:
    return replace(request, long_poll_ms=max(0, request.long_poll_ms - int(1000 * by_s)))
