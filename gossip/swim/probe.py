"""The failure detector: pings other members, and responds to their pings.

A probe has up to three steps: a direct ping; indirect pings through other members and a ping on a stream; a suspicion.
Source: SWIM paper §3.1 and §4.3, Lifeguard's nacks, memberlist `state.go` (`probeNode`) and `net.go` (`handlePing`,
`handleIndirectPing`). At most one probe runs at a time. The interval gets longer if the local health is bad.
"""

from dataclasses import dataclass

from gossip.swim.context import Component, Context
from gossip.swim.dissemination import Dissemination
from gossip.swim.effects import Address
from gossip.swim.members import MemberRecord
from gossip.swim.streams import NoReply, Streams
from gossip.swim.timers import Timer
from gossip.swim.view import View
from gossip.wire import codec
from gossip.wire.messages import Ack, IndirectPing, Message, Nack, Ping, Suspect, WireState


@dataclass(slots=True)
class _Probe:
    """The running probe. `incarnation` is the target's at the start. If the target raises it, the target is alive."""

    seq_no: int
    target: MemberRecord
    incarnation: int
    interval_s: float
    timer: Timer
    stream: int = 0
    stream_answered: bool = False
    missing_nacks: int = 1  # number of requested nacks that have not arrived; 1 if no member could be asked


class Prober(Component):
    """Probes one member per interval. Suspects members that do not respond."""

    def __init__(self, context: Context, dissemination: Dissemination, streams: Streams, view: View) -> None:
        super().__init__(context)
        self._dissemination = dissemination
        self._streams = streams
        self._view = view
        self._last_seq_no = 0
        self._probe: _Probe | None = None
        self._tick: Timer | None = None
        # Pings that other members requested: sequence number of the ping -> its timeout, the requester's address, and
        # the sequence number of the request.
        self._relayed: dict[int, tuple[Timer, Address, int]] = {}
        #: Members that responded to their last probe on a stream only. Replaced as a whole, so any thread may read it.
        self.by_stream_only: frozenset[str] = frozenset()

    def start(self, now: float) -> None:
        """Start after a random part of an interval, so that the nodes do not all probe at the same time."""
        self._tick = self._timers.at(now + self._rng.random() * self._settings.probe_interval_s, self._start_next_probe)

    def stop(self) -> None:
        """Stop probing. The node still responds to pings."""
        if self._tick is not None:
            self._tick.cancel()
            self._tick = None
        self._end_probe()

    def tick_early(self, now: float) -> None:
        """Start the next probe now if it is nearly due. This does not move the probe after it."""
        early_s = self._settings.probe_interval_s * self._settings.early_tick_share
        if self._tick is not None and self._tick.when - now <= early_s and self._probe is None:
            self._start_next_probe(now)

    def ping(self, ping: Ping, sender: Address) -> None:
        """Respond to a ping. A ping with another name is for a node that had this address before, and is ignored."""
        if ping.node in (self._own.name, ""):
            self._dissemination.send(self._return_address(ping, sender), Ack(ping.seq_no))

    def indirect_ping(self, request: IndirectPing, sender: Address, now: float) -> None:
        """Ping a member on behalf of another one, and report the result.

        Only members of the table are pinged, so nobody can make this node send packets to other targets. Nodes with the
        first version of memberlist's protocol don't send the target's port, so 0 is accepted.
        """
        target = self._table.get(request.node)
        if target is None or request.target != target.addr or request.port not in (target.port, 0):
            return
        if len(self._relayed) >= self._settings.relay_limit:
            return
        seq_no = self._next_seq_no()
        requester = self._return_address(request, sender)

        def give_up(_now: float) -> None:
            del self._relayed[seq_no]
            if request.nack:
                self._dissemination.send(requester, Nack(request.seq_no))

        timer = self._timers.at(now + self._settings.probe_timeout_s, give_up)
        self._relayed[seq_no] = timer, requester, request.seq_no
        self._dissemination.send(target.address, self._make_ping(target.name, seq_no))

    def ack(self, seq_no: int) -> None:
        """Handle an ack. It belongs to this node's probe or to an indirect ping for another member."""
        probe = self._probe
        if probe is not None and probe.seq_no == seq_no:
            self._end_probe()
            self._view.change_health(-1)
            self._set_by_stream_only(probe.target.name, False)
        elif seq_no in self._relayed:
            timer, requester, requested_seq_no = self._relayed.pop(seq_no)
            timer.cancel()
            self._dissemination.send(requester, Ack(requested_seq_no))

    def nack(self, seq_no: int) -> None:
        """Handle a nack: another member did not reach the target of the probe either."""
        if self._probe is not None and self._probe.seq_no == seq_no:
            self._probe.missing_nacks = max(0, self._probe.missing_nacks - 1)

    def _start_next_probe(self, now: float) -> None:
        assert self._tick is not None
        self._tick.cancel()
        self._tick = self._timers.at(
            max(now, self._tick.when) + self._settings.probe_interval_s, self._start_next_probe
        )
        if self._probe is not None:
            return
        target = self._table.pick_probe_target(lambda record: not record.gone and record is not self._own)
        if target is None:
            return
        seq_no = self._next_seq_no()
        timer = self._timers.at(now + self._settings.probe_timeout_s, self._ask_others)
        # Lifeguard: a node that gets no acks may be slow itself, so it gives its probes more time.
        interval_s = self._settings.probe_interval_s * (self._view.health + 1)
        self._probe = _Probe(seq_no, target, target.incarnation, interval_s, timer)
        messages: list[Message] = [self._make_ping(target.name, seq_no)]
        if target.state is WireState.SUSPECT:  # lets the member refute at once (Lifeguard's buddy system)
            messages.append(Suspect(target.incarnation, target.name, self._own.name))
        self._dissemination.send(target.address, *messages)

    def _ask_others(self, now: float) -> None:
        """Start the second step, because the ack is late: indirect pings, and a ping on a stream."""
        probe = self._probe
        assert probe is not None
        # Count the rest of the interval from now on. Otherwise the other members would have no time to respond if this
        # process was stalled.
        left_s = probe.interval_s - self._settings.probe_timeout_s
        probe.timer = self._timers.at(now + left_s, self._end_without_ack)
        target, own = probe.target, self._own

        def helpful(record: MemberRecord) -> bool:
            return record.state is WireState.ALIVE and record is not own and record is not target

        helpers = self._table.choose(self._settings.indirect_checks, helpful)
        # Without helpers, nothing shows that the fault is the target's. That counts like one missing nack.
        probe.missing_nacks = len(helpers) or 1
        request = IndirectPing(
            probe.seq_no,
            target.addr,
            target.port,
            target.name,
            nack=True,
            source_addr=own.addr,
            source_port=own.port,
            source_node=own.name,
        )
        for helper in helpers:
            self._dissemination.send(helper.address, request)
        ping = codec.encode(self._make_ping(target.name, probe.seq_no))
        probe.stream = self._streams.exchange(target.address, lambda: ping, left_s, self._stream_done, now)

    def _stream_done(self, reply: Message | NoReply, _now: float) -> None:
        if self._probe is not None and isinstance(reply, Ack) and reply.seq_no == self._probe.seq_no:
            self._probe.stream_answered = True

    def _end_without_ack(self, now: float) -> None:
        """End the probe without an ack. Don't suspect a target that responded on a stream: only datagrams are lost."""
        probe = self._probe
        assert probe is not None
        self._end_probe()
        name = probe.target.name
        self._set_by_stream_only(name, probe.stream_answered)
        if probe.stream_answered:
            self._outbox.warn("member answers on TCP but not on UDP", now, member=name)
            return
        # Members that were asked to ping the target send a nack if it does not respond to them either. If nacks are
        # missing too, this node may be slow itself, so its local health gets worse.
        self._view.change_health(probe.missing_nacks)
        self._view.handle_suspect(Suspect(probe.incarnation, name, self._own.name), now)

    def _end_probe(self) -> None:
        if self._probe is not None:
            self._probe.timer.cancel()
            self._streams.cancel(self._probe.stream)
            self._probe = None

    def _set_by_stream_only(self, name: str, value: bool) -> None:
        """Add or remove `name`. A change also drops the members that are no longer in the table."""
        if value != (name in self.by_stream_only):
            known = {each for each in self.by_stream_only if self._table.get(each) is not None}
            self.by_stream_only = frozenset(known | {name} if value else known - {name})

    def _next_seq_no(self) -> int:
        """Return a number from 1 to 2^32 - 1."""
        self._last_seq_no = self._last_seq_no % 0xFFFF_FFFF + 1
        return self._last_seq_no

    def _make_ping(self, name: str, seq_no: int) -> Ping:
        return Ping(seq_no, name, self._own.addr, self._own.port, self._own.name)

    def _return_address(self, message: Ping | IndirectPing, sender: Address) -> Address:
        """Return the sender's announced address if the member table has it, else the packet's source address."""
        member = self._table.get(message.source_node)
        if member is not None and (member.addr, member.port) == (message.source_addr, message.source_port):
            return member.address
        return sender
