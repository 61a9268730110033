"""Push/pulls: two nodes exchange their member tables, and each merges the other's table into its own.

Gossip sends each piece of news only a few times, so a node that was new or cut off never hears it. A push/pull repairs
that. A node starts one:

* with each address that it is told to join;
* with a random member at a regular interval, which is shorter while the node *catches up* after a join;
* with a failed member now and then, which reunites the halves of a cluster after a partition.

memberlist added push/pulls to SWIM (`state.go` `pushPullNode`, `mergeState`; `memberlist.go` `Join`, `verifyProtocol`;
Serf `serf.go` `reconnect`).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from gossip.errors import WireError
from gossip.membership import MemberState
from gossip.swim.context import Component, Context
from gossip.swim.effects import Address, Finished, Notice
from gossip.swim.serf import Serf
from gossip.swim.streams import NoReply, Streams
from gossip.swim.timers import Timer
from gossip.swim.view import View, is_compatible
from gossip.wire.fields import Fields
from gossip.wire.messages import SERF_VERSIONS, Alive, Dead, Message, NodeEntry, PushPull, Suspect, WireState
from gossip.wire.stream import encode_push_pull

#: Called once at the end of a push/pull, with the error (None after a success) and the time.
_OnEnd = Callable[[str | None, float], None]


@dataclass(slots=True)
class _Join:
    """The progress of one call of `PushPulls.join`."""

    token: object
    pending: set[Address]
    reached_count: int = 0


class PushPulls(Component):
    """Joins a cluster, responds to push/pulls, and starts push/pulls with random members at regular intervals."""

    def __init__(self, context: Context, view: View, serf: Serf, streams: Streams) -> None:
        super().__init__(context)
        self._view = view
        self._serf = serf
        self._streams = streams
        self._next_push_pull: Timer | None = None  # None before `start` and after `stop`
        self._catch_up_interval_s: float | None = None  # None until the first `_start_catching_up`
        self._missing_at_last_reconnect: list[Address] = []

    def start(self, now: float) -> None:
        """Start after a random part of an interval."""
        self._schedule_push_pull(self._rng.random() * self._settings.push_pull_interval_s, now)
        self._schedule_reconnect(now, member_count=0)

    def stop(self) -> None:
        """Start no more push/pulls. The node still responds to those of others."""
        if self._next_push_pull is not None:
            self._next_push_pull.cancel()
            self._next_push_pull = None

    def answer(self, request: PushPull, now: float) -> bytes:
        """Merge the other node's table, and return our previous table. Raises `WireError` to refuse the request."""
        state = self._encode_state(request.join)
        self._merge_state(request, now, old_news=not request.join)
        return state

    def is_known(self, row: Fields) -> bool:
        """Return whether a received row of a member table has no news, so that it can be skipped.

        Rows about this node always count as news.
        """
        name = row.get(b"Name")
        record = self._table.get(name.decode("utf-8", "surrogateescape")) if isinstance(name, bytes) else None
        if record is None or record is self._own:
            return False

        known = record.incarnation, record.state, record.addr, record.port, record.versions
        return known == tuple(map(row.get, (b"Incarnation", b"State", b"Addr", b"Port", b"Vsn")))

    # -- joining --

    def join(self, token: object, addresses: Sequence[Address], now: float) -> None:
        """Make a push/pull with all addresses at once. A `Finished` with `token` later tells how many responded."""
        if not addresses:
            self._outbox.put(Finished(token, 0))
            return

        own_host = self._own.address[0]
        other_family = [address for address in addresses if _is_ipv6(address) != _is_ipv6(self._own.address)]
        if len(other_family) == len(addresses):
            self._outbox.warn(
                "cannot join: this node and the addresses differ in IPv4 and IPv6", now, own_address=own_host
            )

        join = _Join(token, pending=set(addresses))
        for address in dict.fromkeys(addresses):
            on_end = partial(self._record_join_result, join, address)
            if address == self._own.address:
                on_end("is this node itself", now)
            elif address in other_family:
                fix = "give all nodes addresses of one family"
                on_end(f"is not of the same address family as this node's {own_host}: {fix}", now)
            else:
                self._push_pull_with(address, on_end, now, join=True)

    def _record_join_result(self, join: _Join, address: Address, error: str | None, now: float) -> None:
        if error is None:
            join.reached_count += 1
            if join.reached_count == 1:
                self._serf.announce_join(now)
                self._start_catching_up(now)
        else:  # this is not worth a warning, since the caller of `join` tries again
            host, port = address
            self._outbox.put(Notice("debug", "join failed", (("host", host), ("port", port), ("error", error))))

        join.pending.remove(address)
        if not join.pending:
            self._outbox.put(Finished(join.token, join.reached_count))

    # -- regular push/pulls --

    def _start_catching_up(self, now: float) -> None:
        """Make the next push/pulls sooner: when many nodes join at once, the last partner may not have known them all.

        The interval then backs off. By default, the next push/pull is within 2 s, and the following ones are 4, 8 and
        16 s apart, and so on up to the regular interval.
        """
        self._catch_up_interval_s = self._settings.push_pull_after_join_s
        if self._next_push_pull is not None:
            self._next_push_pull.cancel()
            self._schedule_push_pull(self._rng.random() * self._catch_up_interval_s, now)

    def _schedule_push_pull(self, delay_s: float, now: float) -> None:
        self._next_push_pull = self._timers.at(now + delay_s, self._push_pull_with_random_member)

    def _push_pull_with_random_member(self, now: float) -> None:
        member_count = len(self._table.ring)
        interval_s = self._settings.push_pull_interval_s * self._settings.push_pull_scale(member_count)
        if self._catch_up_interval_s is not None:
            self._catch_up_interval_s *= 2
            interval_s = min(interval_s, self._catch_up_interval_s)
        self._schedule_push_pull(interval_s, now)

        partners = self._table.choose(1, lambda record: record.state is WireState.ALIVE and record is not self._own)
        if not partners:
            return
        partner = partners[0]

        def on_end(error: str | None, now: float) -> None:
            if error is not None:
                self._outbox.warn("push/pull failed", now, member=partner.name, error=error)
            elif len(self._table.ring) > member_count:  # there were new members, so there may be more
                self._start_catching_up(now)

        self._push_pull_with(partner.address, on_end, now, join=False)

    # -- reconnecting --

    def _schedule_reconnect(self, now: float, *, member_count: int) -> None:
        shortest_s, longest_s = self._settings.reconnect_s
        delay_s = shortest_s + (longest_s - shortest_s) * self._rng.random()
        delay_s *= self._settings.push_pull_scale(member_count)
        self._timers.at(now + min(delay_s, self._settings.reconnect_max_s), self._reconnect)

    def _reconnect(self, now: float) -> None:
        """Perhaps make a push/pull with a failed member, or with one that has just returned.

        A returned member may be a restarted process, which responds to pings but knows no other member. Without this
        contact, a Serf agent would wait half a minute or more for a push/pull.
        """
        is_stopped = self._next_push_pull is None
        if is_stopped:
            return

        alive = {record.address for record in self._table if not record.gone}
        failed = dict.fromkeys(record.address for record in self._table if record.shown_state is MemberState.FAILED)
        self._schedule_reconnect(now, member_count=len(alive) + len(failed))

        # A living member at the address of a failed one is its replacement, so the failed one is not missing.
        missing = [address for address in failed if address not in alive]
        returned = [address for address in self._missing_at_last_reconnect if address in alive]
        self._missing_at_last_reconnect = missing

        # All living members run this, so each acts only with a probability. On average, one of them contacts each
        # missing member, and `greeters` of them each returned one. With 100 alive and 2 missing, the probability is 2%.
        if missing and self._rng.random() < len(missing) / len(alive):
            self._push_pull_with_one_of(missing, now)
        elif returned and self._rng.random() < self._settings.greeters * len(returned) / len(alive):
            self._push_pull_with_one_of(returned, now)

    def _push_pull_with_one_of(self, addresses: Sequence[Address], now: float) -> None:
        address = addresses[int(self._rng.random() * len(addresses))]
        self._push_pull_with(address, lambda _error, _now: None, now, join=False)

    # -- one push/pull --

    def _push_pull_with(self, to: Address, on_end: _OnEnd, now: float, *, join: bool) -> None:
        def on_outcome(outcome: Message | NoReply, now: float) -> None:
            on_end(self._merge_reply(outcome, now), now)

        self._streams.exchange(to, partial(self._encode_state, join), self._settings.stream_timeout_s, on_outcome, now)

    def _merge_reply(self, reply: Message | NoReply, now: float) -> str | None:
        """Merge the state with which the partner replied. If that is impossible, return the error."""
        if isinstance(reply, NoReply):
            return reply.reason
        if not isinstance(reply, PushPull):
            return f"answered with {type(reply).__name__} instead of its state"

        try:
            self._merge_state(reply, now, old_news=True)
        except WireError as error:
            return str(error)
        return None

    def _encode_state(self, join: bool) -> bytes:
        return encode_push_pull(join, [record.row() for record in self._table.ring], self._serf.state())

    def _merge_state(self, remote: PushPull, now: float, *, old_news: bool) -> None:
        """Merge the other node's member table and Serf state. Raises `WireError`; then nothing has changed.

        `old_news` means that other nodes already gossip about the members in the table. This is true unless the other
        node is just joining.
        """
        for entry in remote.nodes:
            if entry.state is WireState.ALIVE and not is_compatible(entry.versions):
                raise WireError(
                    f"{entry.name} has the protocol versions {list(entry.versions)},"
                    f" which are incompatible with this node's {list(SERF_VERSIONS)}"
                )
        serf_state = self._serf.parse_state(remote.user_state)

        for entry in remote.nodes:
            self._merge_entry(entry, now, old_news=old_news)
        self._serf.merge(serf_state, now)
        self._view.start_announcing(now)

    def _merge_entry(self, entry: NodeEntry, now: float, *, old_news: bool) -> None:
        match entry.state:
            case WireState.ALIVE:
                claim = Alive(entry.incarnation, entry.name, entry.addr, entry.port, entry.meta, entry.versions)
                self._view.handle_alive(claim, now, old_news=old_news)
            case WireState.LEFT:
                # A member that declares itself dead has left.
                self._view.handle_dead(Dead(entry.incarnation, node=entry.name, sender=entry.name), now)
            case WireState.SUSPECT if entry.name != self._own.name:
                # The accuser already gossips about the suspicion. If this node repeated it, that would count as a
                # confirmation by this node.
                pass
            case WireState.DEAD | WireState.SUSPECT:
                # A dead member is only suspected, so that it can refute. A row about this node makes it refute.
                self._view.handle_suspect(Suspect(entry.incarnation, entry.name, self._own.name), now)


def _is_ipv6(address: Address) -> bool:
    host, _port = address
    return ":" in host
