"""The engine `serf`: a stock Serf agent does the gossip, and this module uses its RPC for members and events.

The engine runs in the gevent hub that calls `start`. The hub may be slow, because the agent answers the probes. Other
programs may use the same agent, so it is never told to leave or stop. Three greenlets share the work:

* `_keep_connected` asks the agent for its list of members, reports the changes, and reconnects if the agent is lost.
  It also compares our tags with those in the list, since others can change them: a SIGHUP resets the agent's tags to
  those of its configuration.
* `_keep_sending` sends the tags and broadcasts that `set_tags` and `broadcast` have left for it, so these never block.
* The connection's reader passes the agent's events to `_handle_agent_event`.

docs/start/hosts.md#serf-agents lists the differences from the built-in engine `swim`.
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
from gossip.reports import PayloadsLost, report
from gossip.serf_agent.agent_members import AgentMembers, OtherAgent
from gossip.serf_agent.connection import AgentAccess, AgentConnection
from gossip.serf_agent.rpc import EVENT_TYPES, read_agent_name, read_members, read_user_event
from gossip.swim.effects import Notice, Report
from gossip.swim.serf import check_size
from gossip.wire.fields import Fields, get, uint32

#: Longest time between requests for the list of members. The agent drops events for slow clients, and the list shows
#: what they missed. The request also detects an agent that hangs.
LISTING_INTERVAL_S = 30.0
#: The list is also requested when members change. A list of thousands takes long, and many may join at once. So a pause
#: follows each request, which keeps listing to a tenth of the time unless the pause reaches its limit.
_LISTING_PAUSE_FACTOR = 9
_MAX_LISTING_PAUSE_S = 2.0
#: The pause after we have restored our tags. Each change of tags is gossiped to all members, so two programs that
#: insist on different values must not take turns at full speed.
_RESTORED_TAGS_DELAY_S = 2.0
#: Shortest and longest time between two attempts to reach a lost agent. The time doubles after each attempt, with
#: random jitter.
RECONNECT_DELAYS_S = (0.2, 5.0)
#: Limit for broadcasts that wait for the agent, also while it is unreachable. More are dropped.
_MAX_UNSENT_BROADCASTS = 1024
#: Maximum number of own broadcasts that the node still expects back from the agent. Some never come back, because the
#: agent drops events for slow clients.
_MAX_EXPECTED_ECHOES = 1024
#: If a restarted agent knows no other member, it joins up to this many that it knew before, one after another.
_MAX_REJOINED = 3
#: The agent returns this error after it has set the tags, if it could not inform all members in time (memberlist's
#: `UpdateNode`).
_TAGS_SET_BUT_NOT_SPREAD = "timeout waiting for update broadcast"


class _EchoFilter:
    """Recognizes this node's own broadcasts, which the agent sends back like any user event and without a sender.

    If another node sends the same bytes, it does not matter which of the two events counts as the echo.
    """

    def __init__(self) -> None:
        self._expected: deque[tuple[str, bytes]] = deque(maxlen=_MAX_EXPECTED_ECHOES)

    def expect(self, topic: str, payload: bytes) -> None:
        self._expected.append((topic, payload))

    def take(self, topic: str, payload: bytes) -> bool:
        """Stop expecting one such echo. Return whether one was expected."""
        if (topic, payload) not in self._expected:
            return False
        self._expected.remove((topic, payload))
        return True

    def clear(self) -> None:
        self._expected.clear()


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
        self._greenlets: list[Greenlet[..., Any]] = []
        self._has_left = False

        self._connection: AgentConnection | None = None  # while the agent is lost, this is the ended connection
        self._members_changed = Event()  # wakes `_keep_connected`

        self._has_unsent_tags = False
        self._unsent_broadcasts: deque[tuple[str, bytes]] = deque()  # topics and payloads
        self._has_warned_of_drops = False
        self._wake_sender = Event()
        self._echoes = _EchoFilter()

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
            gevent.spawn(self._run_guarded, self._keep_sending),
        ]

    def join(self, addresses: Sequence[tuple[str, int]]) -> int:
        """See `Membership.join`. Returns 0 while the agent is unreachable."""
        local, connection = self._members.local(), self._connection
        others = [each for each in addresses if each != (local.host, local.port)]
        if connection is None or connection.ended.is_set() or not others:
            return 0

        try:
            # A second connection, since unreachable addresses take long and would delay other requests.
            with closing(AgentConnection(self._access, on_event=lambda _body: None)) as join_connection:
                reply = join_connection.join(others)
            reached = 0 if reply.body is None else get(reply.body, b"Num", uint32)
            if reached:  # the caller expects the new members in `members`
                self._refresh_members(connection)
        except GossipError as error:
            self._notify(Notice("debug", "join failed", (("error", str(error)),)))
            return 0

        if reply.error:
            self._notify(Notice("debug", "join failed", (("error", reply.error[:500]),)))
        return reached

    def broadcast(self, topic: str, payload: bytes) -> None:
        check_size(topic, payload)
        if self._has_left or not self.alive:
            return

        if len(self._unsent_broadcasts) < _MAX_UNSENT_BROADCASTS:
            self._has_warned_of_drops = False
            self._unsent_broadcasts.append((topic, payload))
            self._wake_sender.set()
        elif not self._has_warned_of_drops:
            self._has_warned_of_drops = True
            self._notify(Notice("warning", "serf agent is slow or unreachable, broadcasts dropped"))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """See `Membership.set_tags`. The operator's tags are kept, and count towards the size limit."""
        self._members.set_tags(tags)
        if not self._has_left:
            self._has_unsent_tags = True
            self._wake_sender.set()

    def members(self) -> Sequence[Member]:
        """See `Membership.members`. Returns the last known members while the agent is unreachable."""
        return self._members.members()

    def local(self) -> Member:
        return self._members.local()

    def leave(self, timeout_s: float) -> bool:
        """See `Membership.leave`. Sets the tag `bye` and deletes this program's other tags. The agent keeps running."""
        if self._connection is None or not self.alive:
            return False

        self._has_left = True
        self._has_unsent_tags = False
        connection = self._connection

        # The program may have broadcast something just now, which it can't repeat. That gets up to half of the time.
        ends_at = time.monotonic() + timeout_s
        sender = gevent.spawn(self._send_unsent, connection)
        self._greenlets.append(sender)
        sender.join(timeout_s / 2)
        self._unsent_broadcasts.clear()

        try:
            remaining_s = max(timeout_s / 2, ends_at - time.monotonic())
            reply = connection.call("tags", self._members.goodbye_request(), remaining_s)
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

    # -- the connection and the members --

    def _connect(self) -> None:
        """Connect, send the tags, subscribe to events and get all members. Raises `GossipError`."""
        connection = AgentConnection(self._access, on_event=self._handle_agent_event)
        self._echoes.clear()
        try:
            agent_name = read_agent_name(connection.request("stats"))
            self._members.set_agent(agent_name, self._list_members(connection))
            if not self._has_left:
                self._send_tags(connection)

            # The list is requested again after subscribing, so that no change falls between the list and the events.
            connection.request("stream", {"Type": EVENT_TYPES})
            members = self._list_members(connection)
            if self._has_agent_forgotten_cluster(members):
                self._rejoin_cluster(connection)
                members = self._list_members(connection)
            self._report_to_listener(self._members.reconcile(members))
        except BaseException:
            connection.close()
            raise

        self._connection = connection
        self._wake_sender.set()

    def _has_agent_forgotten_cluster(self, listed: Sequence[Member]) -> bool:
        """Return whether the agent lists no other live member although we know some, as after its restart."""
        lists_others = any(each.state.takes_part for each in listed if each.name != self._members.name)
        return not lists_others and bool(self._members.others_taking_part())

    def _rejoin_cluster(self, connection: AgentConnection) -> None:
        known = self._members.others_taking_part()
        chosen = self._rng.sample(known, min(_MAX_REJOINED, len(known)))
        connection.join([(each.host, each.port) for each in chosen])

    def _list_members(self, connection: AgentConnection) -> list[Member]:
        return read_members(connection.request("members"), pause=partial(gevent.sleep, 0))

    def _refresh_members(self, connection: AgentConnection) -> list[Member]:
        """Take over the agent's list of members, report the changes, and return the list. Raises `GossipError`."""
        listed = self._list_members(connection)
        self._report_to_listener(self._members.reconcile(listed))
        return listed

    def _keep_connected(self) -> None:
        while True:
            connection = self._connection
            assert connection is not None
            self._follow_members_until_lost(connection)

            self._notify(Notice("warning", "serf agent lost, reconnecting", (("reason", connection.reason),)))
            connection.close()
            self._reconnect()

    def _follow_members_until_lost(self, connection: AgentConnection) -> None:
        """Refresh the members regularly and after each change. Return when the connection has ended."""
        while True:
            gevent.wait([connection.ended, self._members_changed], LISTING_INTERVAL_S, count=1)
            self._members_changed.clear()
            if connection.ended.is_set():
                return

            began_at = time.monotonic()
            tags_before = self._members.local().tags
            were_tags_sent = not self._has_unsent_tags
            try:
                listed = self._refresh_members(connection)
            except GossipError as error:
                connection.fail(str(error))
                return
            listing_s = time.monotonic() - began_at

            # The agent handles our requests in order, so the list must have the tags that we have sent before it.
            if were_tags_sent and tags_before == self._members.local().tags:
                self._restore_tags_if_changed(listed)
            gevent.sleep(min(_MAX_LISTING_PAUSE_S, _LISTING_PAUSE_FACTOR * listing_s))

    def _restore_tags_if_changed(self, listed: Sequence[Member]) -> None:
        """Send our tags again if the agent has others. Without them, no peer would know that this node has a mirror."""
        if self._has_left or not self._members.has_agent_other_tags(listed):
            return
        self._notify(Notice("warning", "serf agent has lost or changed our tags, setting them again"))
        self._has_unsent_tags = True
        self._wake_sender.set()
        gevent.sleep(_RESTORED_TAGS_DELAY_S)

    def _reconnect(self) -> None:
        """Try until the agent is back. Raises `OtherAgent` if it has a new name, since no further attempt can help."""
        delay_s, longest_delay_s = RECONNECT_DELAYS_S
        last_logged_error = ""
        while True:
            gevent.sleep(delay_s * self._rng.uniform(0.5, 1.0))
            delay_s = min(2 * delay_s, longest_delay_s)
            try:
                self._connect()
                break
            except OtherAgent:
                raise
            except GossipError as error:
                if str(error) != last_logged_error:
                    last_logged_error = str(error)
                    self._notify(Notice("warning", "serf agent still unreachable", (("error", last_logged_error),)))

        self._notify(Notice("info", "serf agent is back", (("members", len(self._members.members())),)))
        self._report_to_listener([PayloadsLost()])  # other nodes may have broadcast in the meantime

    # -- receiving --

    def _handle_agent_event(self, body: Fields) -> None:
        """Report a user event. Any other event is about members, and only causes a new request for the list."""
        if body.get(b"Event") != b"user":
            self._members_changed.set()
            return

        received = read_user_event(body)
        if received is None:
            return
        is_echo = self._echoes.take(received.topic, received.payload)
        if not is_echo:
            self._report_to_listener([received])

    def _report_to_listener(self, reports: Sequence[Report | PayloadsLost]) -> None:
        assert self._listener is not None
        for each in reports:
            try:
                report(self._listener, each)
            except Exception as error:  # noqa: BLE001 (if a listener raises, it misses one report)
                self._notify(Notice("error", "membership listener failed", (("error", repr(error)),)))

    # -- sending --

    def _keep_sending(self) -> None:
        while True:
            self._wake_sender.wait()
            self._wake_sender.clear()
            if self._connection is not None:
                self._send_unsent(self._connection)

    def _send_unsent(self, connection: AgentConnection) -> None:
        """Send new tags, then the broadcasts in order. After an error, the rest waits for the next wake-up."""
        try:
            while not connection.ended.is_set():
                if self._has_unsent_tags:
                    self._send_tags(connection)
                elif self._unsent_broadcasts:
                    topic, payload = self._unsent_broadcasts.popleft()
                    self._send_broadcast(connection, topic, payload)
                else:
                    return
        except GossipError as error:
            # `_keep_connected` already warns of a lost connection.
            level = "debug" if connection.ended.is_set() else "warning"
            self._notify(Notice(level, "could not send tags or a broadcast", (("error", str(error)),)))

    def _send_broadcast(self, connection: AgentConnection, topic: str, payload: bytes) -> None:
        self._echoes.expect(topic, payload)
        reply = connection.call("event", {"Name": topic, "Payload": payload, "Coalesce": False})
        if reply.error:
            self._echoes.take(topic, payload)  # a refused broadcast does not come back
            self._notify(Notice("warning", "serf agent refuses a broadcast", (("error", reply.error),)))

    def _send_tags(self, connection: AgentConnection) -> None:
        self._has_unsent_tags = False
        reply = connection.call("tags", self._members.tags_request())
        if reply.error and reply.error != _TAGS_SET_BUT_NOT_SPREAD:
            raise UsageError(f"the Serf agent at {self._access.shown} refuses our tags: {reply.error}")

    def _run_guarded(self, body: Callable[[], None]) -> None:
        """Run the body of a greenlet. An unexpected error is logged, ends this greenlet and clears `alive`."""
        try:
            body()
        except Exception as error:  # noqa: BLE001 (a greenlet has no caller that could handle it)
            self.alive = False
            self._notify(Notice("error", "gossip engine failed", (("error", repr(error)),)))
