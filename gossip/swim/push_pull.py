"""Push/pulls: two nodes exchange their member tables, and each merges the other's table into its own.

They repair lost gossip, add new nodes to the cluster, and reunite its halves after a partition. memberlist added them
to SWIM (`state.go` `pushPullNode`, `mergeState`; `memberlist.go` `Join`, `verifyProtocol`; Serf `serf.go` `reconnect`).
"""

from collections.abc import Callable, Sequence
from functools import partial

from gossip.errors import WireError
from gossip.membership import MemberState
from gossip.swim.context import Component, Context
from gossip.swim.effects import Address, Finished, Notice
from gossip.swim.serf import Serf
from gossip.swim.streams import Streams
from gossip.swim.timers import Timer
from gossip.swim.view import View, is_compatible
from gossip.wire.fields import Fields
from gossip.wire.messages import SERF_VERSIONS, Alive, Dead, Message, NodeEntry, PushPull, Suspect, WireState
from gossip.wire.stream import encode_push_pull


class PushPulls(Component):
    """Joins a cluster, responds to push/pulls, and starts push/pulls with random members at regular intervals."""

    def __init__(self, context: Context, view: View, serf: Serf, streams: Streams) -> None:
        super().__init__(context)
        self._view = view
        self._serf = serf
        self._streams = streams
        self._tick: Timer | None = None  # None before `start` and after `stop`
        self._pause_s = float("inf")  # time until the next push/pull, if it is shorter than the regular interval
        self._missing_before: list[Address] = []

    def start(self, now: float) -> None:
        """Start after a random part of an interval."""
        self._schedule_next(self._rng.random() * self._settings.push_pull_interval_s, now)
        self._timers.at(now + self._reconnect_delay_s(0), self._reconnect)

    def schedule_soon(self, now: float) -> None:
        """Make the next push/pull soon, because the last one may have been incomplete."""
        self._pause_s = self._settings.push_pull_after_join_s
        if self._tick is not None:
            self._tick.cancel()
            self._schedule_next(self._rng.random() * self._pause_s, now)

    def stop(self) -> None:
        """Start no more push/pulls. The node still responds to those of others."""
        if self._tick is not None:
            self._tick.cancel()
            self._tick = None

    def join(self, token: object, addresses: Sequence[Address], now: float) -> None:
        """Make a push/pull with each of these addresses at once. `Finished` has the number that responded."""
        own_host = self._own.address[0]
        waiting = set(addresses)
        foreign = {address for address in waiting if (":" in address[0]) != (":" in own_host)}
        reached = 0

        def done(address: Address, reason: str, now: float) -> None:
            nonlocal reached
            waiting.remove(address)
            if reason:  # log no warning, since the caller tries again
                host, port = address
                self._outbox.put(Notice("debug", "join failed", (("host", host), ("port", port), ("error", reason))))
            else:
                reached += 1
                if reached == 1:
                    self._serf.announce_join(now)
                    self.schedule_soon(now)
            if not waiting:
                self._outbox.put(Finished(token, reached))

        if not addresses:
            self._outbox.put(Finished(token, 0))
        elif waiting == foreign:
            self._outbox.warn(
                "cannot join: this node and the addresses differ in IPv4 and IPv6", now, own_address=own_host
            )
        for address in dict.fromkeys(addresses):
            if address == self._own.address:
                done(address, "is this node itself", now)
            elif address in foreign:
                fix = "give all nodes addresses of one family"
                done(address, f"is not of the same address family as this node's {own_host}: {fix}", now)
            else:
                self._push_pull_with(address, partial(done, address), now, join=True)

    def answer(self, request: PushPull, now: float) -> bytes:
        """Merge the other node's table, and return our previous table. Raises `WireError` to refuse the request."""
        state = self._encode_state(request.join)
        self._merge(request, now, old_news=not request.join)
        return state

    def is_known(self, row: Fields) -> bool:
        """Return whether a row of a push/pull contains nothing new. Rows about this node always count as new."""
        name = row.get(b"Name")
        record = self._table.get(name.decode("utf-8", "surrogateescape")) if isinstance(name, bytes) else None
        if record is None or record is self._own:
            return False
        known = record.incarnation, record.state, record.addr, record.port, record.versions
        return known == tuple(map(row.get, (b"Incarnation", b"State", b"Addr", b"Port", b"Vsn")))

    def _push_pull_with(self, to: Address, done: Callable[[str, float], None], now: float, *, join: bool) -> None:
        """Make a push/pull, then call `done(reason, now)`. The reason is empty if it succeeded."""

        def finished(reply: Message | None, reason: str, now: float) -> None:
            if isinstance(reply, PushPull):
                try:
                    self._merge(reply, now, old_news=True)
                except WireError as error:
                    reason = str(error)
            elif reply is not None:
                reason = f"answered with {type(reply).__name__} instead of its state"
            done(reason, now)

        self._streams.exchange(to, lambda: self._encode_state(join), self._settings.stream_timeout_s, finished, now)

    def _schedule_next(self, delay_s: float, now: float) -> None:
        self._tick = self._timers.at(now + delay_s, self._push_pull_with_random_member)

    def _push_pull_with_random_member(self, now: float) -> None:
        known = len(self._table.ring)
        self._pause_s *= 2
        regular_s = self._settings.push_pull_interval_s * self._settings.push_pull_scale(known)
        self._schedule_next(min(self._pause_s, regular_s), now)
        own = self._own
        partners = self._table.choose(1, lambda record: record.state is WireState.ALIVE and record is not own)
        if not partners:
            return
        partner = partners[0]

        def done(reason: str, now: float) -> None:
            if reason:
                self._outbox.warn("push/pull failed", now, member=partner.name, error=reason)
            elif len(self._table.ring) > known:
                self.schedule_soon(now)

        self._push_pull_with(partner.address, done, now, join=False)

    def _encode_state(self, join: bool) -> bytes:
        return encode_push_pull(join, [record.row() for record in self._table.ring], self._serf.state())

    def _merge(self, remote: PushPull, now: float, *, old_news: bool) -> None:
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
            self._merge_entry(entry, old_news, now)
        self._serf.merge(serf_state, now)
        self._view.start_announcing(now)

    def _merge_entry(self, entry: NodeEntry, old_news: bool, now: float) -> None:
        match entry.state:
            case WireState.ALIVE:
                claim = Alive(entry.incarnation, entry.name, entry.addr, entry.port, entry.meta, entry.versions)
                self._view.handle_alive(claim, now, old_news=old_news)
            case WireState.LEFT:
                self._view.handle_dead(Dead(entry.incarnation, entry.name, entry.name), now)
            case WireState.SUSPECT if entry.name != self._own.name:
                # The accuser already gossips about the suspicion. If this node repeated it, that would count as a
                # confirmation by this node.
                pass
            case _:  # treat a dead member as a suspect, so that it can refute
                self._view.handle_suspect(Suspect(entry.incarnation, entry.name, self._own.name), now)

    def _reconnect_delay_s(self, members: int) -> float:
        low, high = self._settings.reconnect_s
        delay_s = low + (high - low) * self._rng.random()
        return min(delay_s * self._settings.push_pull_scale(members), self._settings.reconnect_max_s)

    def _reconnect(self, now: float) -> None:
        """Contact a random failed member, so that the parts of a partitioned cluster find each other again.

        Also contact members that have returned. A restarted process responds to pings, but may know no other member.
        Without this contact, a Serf agent would wait half a minute or more for a push/pull.
        """
        if self._tick is None:
            return  # stopped
        alive = {record.address for record in self._table if not record.gone}
        failed = dict.fromkeys(record.address for record in self._table if record.shown_state is MemberState.FAILED)
        self._timers.at(now + self._reconnect_delay_s(len(alive) + len(failed)), self._reconnect)
        # A living member at the address of a failed one is its replacement, so the failed one is not missing.
        missing = [address for address in failed if address not in alive]
        returned = [address for address in self._missing_before if address in alive]
        self._missing_before = missing
        # Each member decides at random. On average, one member contacts a failed member, and `greeters` members contact
        # a returned one.
        chosen: list[Address] = []
        if missing and self._rng.random() * len(alive) < len(missing):
            chosen = missing
        elif returned and self._rng.random() * len(alive) < self._settings.greeters * len(returned):
            chosen = returned
        if chosen:
            address = chosen[int(self._rng.random() * len(chosen))]
            self._push_pull_with(address, lambda _reason, _now: None, now, join=False)
