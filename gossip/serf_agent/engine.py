"""The engine `serf`: a stock Serf agent does the gossip, and this module uses its RPC for members and events.

The engine runs in the gevent hub that calls `start`. The hub may be slow, because the agent answers the probes. One
greenlet keeps the connection to the agent open, one sends tags and broadcasts, and one reads. Other programs may use
the same agent, so it is never told to leave or stop. docs/how-to/serf.md lists the differences from `swim`.
"""

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from random import Random
from typing import Any

import gevent
from gevent import Greenlet
from gevent.event import Event

from gossip.errors import GossipError, Unreachable, UsageError, WireError
from gossip.membership import Member, MembershipListener
from gossip.reports import report
from gossip.serf_agent.agent_members import AgentMembers, OtherAgent
from gossip.serf_agent.connection import AgentAccess, AgentConnection
from gossip.serf_agent.rpc import EVENT_TYPES, read_agent_name, read_members, read_user_event
from gossip.swim.effects import Notice, Report
from gossip.swim.serf import check_size
from gossip.wire.fields import Fields, get, uint32

#: Longest time between requests for the list of members. The agent drops events for slow clients, and the list shows
#: what they missed. The request also detects an agent that hangs.
LISTING_INTERVAL_S = 30.0
#: The list is also requested when members change, but only after a pause: nine times as long as the last request took,
#: and at most this long.
_MAX_LISTING_DELAY_S = 2.0
#: Shortest and longest time between two attempts to reach a lost agent. The time doubles after each attempt, with
#: random jitter.
RECONNECT_DELAYS_S = (0.2, 5.0)
#: Limit for broadcasts that wait for the agent, also while it is unreachable. More are dropped.
_MAX_WAITING = 1024
#: Maximum number of own broadcasts that the node still expects back from the agent. Some never come back, because the
#: agent drops events for slow clients.
_MAX_EXPECTED = 1024
#: If a restarted agent knows no other member, it joins up to this many that it knew before, one after another.
_MAX_REJOINED = 3
#: The agent returns this error after it has set the tags, if it could not inform all members in time (memberlist's
#: `UpdateNode`).
_TAGS_BEING_TOLD = "timeout waiting for update broadcast"


class SerfAgentEngine:
    """See `Membership`. `start`, `join` and `leave` block the calling greenlet. Reconnects to a lost agent."""

    def __init__(
        self,
        access: AgentAccess,
        tags: Mapping[str, str],
        *,
        rng: Random,
        notify: Callable[[Notice], None],
        own_tags: frozenset[str] = frozenset(),
    ) -> None:
        """`own_tags` are the names of tags that only this program sets. Values from before a restart are deleted.

        `notify` must not switch greenlets. Raises `UsageError` if the tags are too large.
        """
        self._access = access
        self._members = AgentMembers(tags, own_tags)
        self._rng = rng
        self._notify = notify
        self._listener: MembershipListener | None = None
        self._connection: AgentConnection | None = None
        self._waiting: deque[tuple[str, bytes]] = deque()
        self._is_dropping = False
        # The broadcasts that the agent has not sent back yet. The agent sends this node all user events, including the
        # node's own, and does not name the sender. So each own event comes back once, and is ignored then. If another
        # node sends the same bytes, it does not matter which of the two events is ignored.
        self._expected_echoes: deque[tuple[str, bytes]] = deque(maxlen=_MAX_EXPECTED)
        self._tags_changed = False
        self._has_unsent = Event()
        self._members_changed = Event()
        self._greenlets: list[Greenlet[..., Any]] = []
        self._left = False
        #: Whether the engine works, or will work as soon as the agent is back.
        self.alive = False
        self.refused: Mapping[str, int] = {}  # the agent does not count refused messages
        self.by_stream_only: frozenset[str] = frozenset()  # the agent does not report members that respond only on TCP

    def start(self, listener: MembershipListener) -> None:
        """See `Membership.start`. Members that the agent already knows are reported as joined."""
        if self._listener is not None:
            raise UsageError("the gossip engine has been started already")
        self._listener = listener
        try:
            self._connect()
        except WireError as error:
            raise Unreachable(
                f"no Serf agent at {self._access.shown}, but another program ({error}): give the agent's RPC address"
            ) from error
        self.alive = True
        self._greenlets += [
            gevent.spawn(self._run_guarded, self._keep_connected),
            gevent.spawn(self._run_guarded, self._send_changes),
        ]

    def join(self, addresses: Sequence[tuple[str, int]]) -> int:
        """See `Membership.join`. Returns 0 while the agent is unreachable."""
        local, connection = self._members.local(), self._connection
        wanted = [each for each in addresses if each != (local.host, local.port)]
        if connection is None or connection.ended.is_set() or not wanted:
            return 0
        try:
            # A second connection, since unreachable addresses take long and would delay other requests.
            with closing(AgentConnection(self._access, lambda _record: None)) as own:
                reply = own.join(wanted)
            reached = 0 if reply.body is None else get(reply.body, b"Num", uint32)
            if reached:  # the caller expects the new members in `members`
                self._report_to_listener(self._members.reconcile(self._list_members(connection)))
        except GossipError as error:
            self._notify(Notice("debug", "join failed", (("error", str(error)),)))
            return 0
        if reply.error:
            self._notify(Notice("debug", "join failed", (("error", reply.error[:500]),)))
        return reached

    def broadcast(self, topic: str, payload: bytes) -> None:
        check_size(topic, payload)
        if self._left or not self.alive:
            return
        if len(self._waiting) < _MAX_WAITING:
            self._is_dropping = False
            self._waiting.append((topic, payload))
            self._has_unsent.set()
        elif not self._is_dropping:
            self._is_dropping = True
            self._notify(Notice("warning", "serf agent is slow or unreachable, broadcasts dropped"))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """See `Membership.set_tags`. The operator's tags are kept, and count towards the size limit."""
        self._members.set_tags(tags)
        self._tags_changed = not self._left
        self._has_unsent.set()

    def members(self) -> Sequence[Member]:
        """See `Membership.members`. Returns the last known members while the agent is unreachable."""
        return self._members.members()

    def local(self) -> Member:
        return self._members.local()

    def leave(self, timeout_s: float) -> bool:
        """See `Membership.leave`. Sets the tag `bye` and deletes this program's other tags. The agent keeps running."""
        if self._connection is None or not self.alive:
            return False
        self._left = True
        self._tags_changed = False
        self._waiting.clear()
        try:
            reply = self._connection.call("tags", self._members.goodbye_request(), timeout_s)
        except Unreachable as error:
            self._notify(Notice("warning", "serf agent could not announce the leave", (("error", str(error)),)))
            return False
        return not reply.error

    def stop(self) -> None:
        """See `Membership.stop`. The agent continues to run, so without `leave` the other members notice nothing."""
        self.alive = False
        gevent.killall(self._greenlets)
        self._greenlets.clear()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _connect(self) -> None:
        """Connect, send the tags, subscribe to events and get all members. Raises `GossipError`."""
        connection = AgentConnection(self._access, self._on_record)
        self._expected_echoes.clear()
        try:
            self._members.set_agent(read_agent_name(connection.request("stats")), self._list_members(connection))
            if not self._left:
                self._send_tags(connection)
            connection.request("stream", {"Type": EVENT_TYPES})
            self._report_to_listener(self._members.reconcile(self._list_after_rejoin(connection)))
        except BaseException:
            connection.close()
            raise
        self._connection = connection
        self._has_unsent.set()

    def _list_members(self, connection: AgentConnection) -> list[Member]:
        return read_members(connection.request("members"), pause=partial(gevent.sleep, 0))

    def _list_after_rejoin(self, connection: AgentConnection) -> list[Member]:
        """Return the agent's members. If it has forgotten them in a restart, make it join some of them again first."""
        members = self._list_members(connection)
        known = self._members.others_taking_part()
        if known and not any(each.state.takes_part for each in members if each.name != self._members.name):
            chosen = self._rng.sample(known, min(_MAX_REJOINED, len(known)))
            connection.join([(each.host, each.port) for each in chosen])
            members = self._list_members(connection)
        return members

    def _keep_connected(self) -> None:
        """Get all members regularly and after each change, and reconnect if the agent is lost."""
        while True:
            connection = self._connection
            assert connection is not None
            gevent.wait([connection.ended, self._members_changed], LISTING_INTERVAL_S, count=1)
            self._members_changed.clear()
            if not connection.ended.is_set():
                began = time.monotonic()
                try:
                    self._report_to_listener(self._members.reconcile(self._list_members(connection)))
                    # limit the requests: a list of thousands of members takes long, and many may join at the same time
                    gevent.sleep(min(_MAX_LISTING_DELAY_S, 9 * (time.monotonic() - began)))
                    continue
                except GossipError as error:
                    connection.fail(str(error))
            self._notify(Notice("warning", "serf agent lost, reconnecting", (("reason", connection.reason),)))
            connection.close()
            self._reconnect()

    def _reconnect(self) -> None:
        wait_s, longest_s = RECONNECT_DELAYS_S
        logged = ""
        while True:
            gevent.sleep(wait_s * self._rng.uniform(0.5, 1.0))
            wait_s = min(2 * wait_s, longest_s)
            try:
                self._connect()
                break
            except OtherAgent:
                raise
            except GossipError as error:
                if str(error) != logged:
                    logged = str(error)
                    self._notify(Notice("warning", "serf agent still unreachable", (("error", logged),)))
        self._notify(Notice("info", "serf agent is back", (("members", len(self._members.members())),)))
        self._report_to_listener([None])  # report lost broadcasts: there may have been some in the meantime

    def _on_record(self, body: Fields) -> None:
        """Handle an event. Called by the connection's reader."""
        if body.get(b"Event") != b"user":
            self._members_changed.set()
            return
        received = read_user_event(body)
        if received is not None and not self._take_own_event(received.topic, received.payload):
            self._report_to_listener([received])

    def _take_own_event(self, topic: str, payload: bytes) -> bool:
        """Return whether a user event is one of this node's own. If so, no longer expect it back."""
        if (topic, payload) not in self._expected_echoes:
            return False
        self._expected_echoes.remove((topic, payload))
        return True

    def _report_to_listener(self, reports: Sequence[Report | None]) -> None:
        assert self._listener is not None
        for each in reports:
            try:
                report(self._listener, each)
            except Exception as error:  # noqa: BLE001 (if a listener raises, it misses one report)
                self._notify(Notice("error", "membership listener failed", (("error", repr(error)),)))

    def _send_changes(self) -> None:
        """Send new tags and broadcasts to the agent, in order. They wait while the agent is unreachable."""
        while True:
            self._has_unsent.wait()
            self._has_unsent.clear()
            connection = self._connection
            try:
                while connection is not None and not connection.ended.is_set():
                    if self._tags_changed:
                        self._send_tags(connection)
                    elif self._waiting:
                        self._send_broadcast(connection, *self._waiting.popleft())
                    else:
                        break
            except GossipError as error:
                level = "debug" if connection is None or connection.ended.is_set() else "warning"
                self._notify(Notice(level, "could not send tags or a broadcast", (("error", str(error)),)))

    def _send_broadcast(self, connection: AgentConnection, topic: str, payload: bytes) -> None:
        self._expected_echoes.append((topic, payload))
        reply = connection.call("event", {"Name": topic, "Payload": payload, "Coalesce": False})
        if reply.error:
            self._take_own_event(topic, payload)  # no longer expect it: a refused broadcast does not come back
            self._notify(Notice("warning", "serf agent refuses a broadcast", (("error", reply.error),)))

    def _send_tags(self, connection: AgentConnection) -> None:
        self._tags_changed = False
        reply = connection.call("tags", self._members.tags_request())
        if reply.error and reply.error != _TAGS_BEING_TOLD:
            raise UsageError(f"the Serf agent at {self._access.shown} refuses our tags: {reply.error}")

    def _run_guarded(self, body: Callable[[], None]) -> None:
        """Run the body of a greenlet. An unexpected error is logged and stops the engine."""
        try:
            body()
        except Exception as error:  # noqa: BLE001 (a greenlet has no caller that could handle it)
            self.alive = False
            self._notify(Notice("error", "gossip engine failed", (("error", repr(error)),)))
