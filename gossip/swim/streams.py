"""Exchanges on streams (TCP connections): one request, and at most one reply. Then the stream is closed.

Push/pulls, pings on streams and user messages all work like this (memberlist `net.go` `handleConn`,
`sendAndReceiveState`, `sendPingAndWaitForAck`). This module does no I/O. It asks the driver, which owns the sockets, to
open, write and close streams, and the driver calls `opened`, `accepted`, `received` and `closed`.

* This node asks: `exchange` has the driver connect, `opened` sends the request, and `received` collects the reply.
* Another node asks: after `accepted`, `received` collects the request and sends the reply.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count

from gossip.errors import WireError
from gossip.swim.context import Component, Context
from gossip.swim.effects import Address, CloseStream, OpenStream, WriteStream
from gossip.swim.timers import Timer
from gossip.wire import codec
from gossip.wire.messages import ErrorReply, Message
from gossip.wire.stream import IsKnown, StreamDecoder, StreamLimits


@dataclass(frozen=True, slots=True)
class NoReply:
    """The outcome of an exchange that failed."""

    reason: str


#: Called once at the end of an exchange that this node began, with its outcome and the time.
OnOutcome = Callable[[Message | NoReply, float], None]
#: Returns the encoded reply to another node's request, or None if it gets none. Raises `WireError` to refuse it.
Respond = Callable[[Message, float], bytes | None]


@dataclass(slots=True, kw_only=True)
class _Exchange:
    """An open stream, on which this node waits for one message."""

    peer: Address
    timeout: Timer
    decoder: StreamDecoder
    received_bytes: int = 0

    @property
    def reserved_bytes(self) -> int:
        """The memory that its message may take. A few compressed kilobytes can grow to the limit of a message."""
        return StreamLimits().message_bytes if self.decoder.is_decompressing else self.received_bytes


@dataclass(slots=True, kw_only=True)
class _OwnExchange(_Exchange):
    """An exchange that this node began. The message for which it waits is the reply."""

    encode_request: Callable[[], bytes] | None  # None once the request is sent
    on_outcome: OnOutcome


class Streams(Component):
    """All open streams. Streams that this node opened have positive numbers, accepted streams negative ones."""

    def __init__(self, context: Context, respond: Respond, is_known: IsKnown) -> None:
        """Rows of push/pulls for which `is_known` returns True are skipped."""
        super().__init__(context)
        self._respond = respond
        self._is_known = is_known
        self._numbers = count(1)
        self._open: dict[int, _Exchange] = {}

    def exchange(
        self, to: Address, encode_request: Callable[[], bytes], timeout_s: float, on_outcome: OnOutcome, now: float
    ) -> int:
        """Connect to `to`, send a request, and wait for the reply. Return the stream's number.

        The request is encoded only when the connection is open, so an unreachable peer costs no copy of a member table.
        """
        stream = next(self._numbers)

        def expired(now: float) -> None:
            self._end_exchange(stream, NoReply(f"no answer within {timeout_s:g} s"), now)

        self._open[stream] = _OwnExchange(
            peer=to,
            timeout=self._timers.at(now + timeout_s, expired),
            decoder=self._new_decoder(),
            encode_request=encode_request,
            on_outcome=on_outcome,
        )
        self._outbox.put(OpenStream(stream, to))
        return stream

    def cancel(self, stream: int) -> None:
        """Close a stream without calling its `on_outcome`. Ignores unknown numbers."""
        exchange = self._open.pop(stream, None)
        if exchange is not None:
            exchange.timeout.cancel()
            exchange.decoder.close()
            self._outbox.put(CloseStream(stream))

    def accepted(self, stream: int, peer: Address, now: float) -> None:
        """Handle a connection from another node. `stream` is a new negative number.

        The caller limits the number of connections.
        """

        def expired(now: float) -> None:
            self._outbox.warn("stream without a complete message closed", now, peer=peer[0])
            self.cancel(stream)

        timeout = self._timers.at(now + self._settings.stream_timeout_s, expired)
        self._open[stream] = _Exchange(peer=peer, timeout=timeout, decoder=self._new_decoder())

    def opened(self, stream: int) -> None:
        """Handle the success of an `OpenStream`: send the request."""
        exchange = self._open.get(stream)
        if isinstance(exchange, _OwnExchange) and exchange.encode_request is not None:
            self._write_message(stream, exchange.encode_request())
            exchange.encode_request = None

    def received(self, stream: int, data: bytes, now: float) -> None:
        """Handle data from the peer. It may be split anywhere."""
        exchange = self._open.get(stream)
        if isinstance(exchange, _OwnExchange):
            self._receive_reply(stream, exchange, data, now)
        elif exchange is not None:
            self._receive_request(stream, exchange, data, now)

    def closed(self, stream: int, reason: str, now: float) -> None:
        """Handle the end of a stream. `reason` is empty if the peer has sent all its data, else it is the error."""
        exchange = self._open.get(stream)
        if exchange is None:
            return

        # If the peer has sent all its data, a message that is still being decompressed may well be complete.
        if not reason and exchange.decoder.is_decompressing:
            return
        self._end_exchange(stream, NoReply(reason or "closed without a reply"), now)

    def _receive_reply(self, stream: int, exchange: _OwnExchange, data: bytes, now: float) -> None:
        try:
            reply = self._feed_decoder(stream, exchange, data, now)
        except WireError as error:
            self._outbox.refuse("stream refused", error, exchange.peer[0], now)
            self._end_exchange(stream, NoReply(f"not understood: {error}"), now)
            return

        if isinstance(reply, ErrorReply):
            self._end_exchange(stream, NoReply(f"refused: {reply.error}"), now)
        elif reply is not None:
            self._end_exchange(stream, reply, now)

    def _receive_request(self, stream: int, exchange: _Exchange, data: bytes, now: float) -> None:
        try:
            request = self._feed_decoder(stream, exchange, data, now)
            if request is None:
                return
            encoded_reply = self._respond(request, now)
        except WireError as error:
            self._outbox.refuse("stream refused", error, exchange.peer[0], now)
            encoded_reply = codec.encode(ErrorReply(str(error)))

        if encoded_reply is not None:
            self._write_message(stream, encoded_reply)
        self.cancel(stream)

    def _feed_decoder(self, stream: int, exchange: _Exchange, data: bytes, now: float) -> Message | None:
        """Return the stream's message, or None while it is incomplete. Raises `WireError`."""
        exchange.received_bytes += len(data)
        self._make_room(stream, now)
        message = exchange.decoder.feed(data)

        # The decoder decompresses in short steps. A timer runs the next one, after other input has had a turn.
        if message is None and exchange.decoder.is_decompressing:
            self._timers.at(now, lambda now: self.received(stream, b"", now))
        return message

    def _make_room(self, stream: int, now: float) -> None:
        """Close streams of the host with the most bytes until all fit. Raises `WireError` if `stream` is one of them.

        Only a complete message shows whether its sender has the cluster's key. If the newest stream were refused
        instead, a sender without the key could take all the room.
        """
        while sum(each.reserved_bytes for each in self._open.values()) > self._settings.stream_buffer_bytes:
            problem = f"incomplete messages take more than {self._settings.stream_buffer_bytes} bytes"
            host = self._host_with_most_bytes()
            if host == self._open[stream].peer[0]:
                raise WireError(problem)
            oldest_stream = next(number for number, each in self._open.items() if each.peer[0] == host)
            self._end_exchange(oldest_stream, NoReply(problem), now)

    def _host_with_most_bytes(self) -> str:
        bytes_by_host: Counter[str] = Counter()
        for exchange in self._open.values():
            bytes_by_host[exchange.peer[0]] += exchange.reserved_bytes
        return max(bytes_by_host, key=lambda host: bytes_by_host[host])

    def _new_decoder(self) -> StreamDecoder:
        return StreamDecoder(security=self._security, is_known=self._is_known)

    def _write_message(self, stream: int, message: bytes) -> None:
        self._outbox.put(WriteStream(stream, self._security.wrap_stream(message)))

    def _end_exchange(self, stream: int, outcome: Message | NoReply, now: float) -> None:
        """Close a stream. If this node began the exchange, pass on the outcome."""
        exchange = self._open.get(stream)
        self.cancel(stream)
        if isinstance(exchange, _OwnExchange):
            exchange.on_outcome(outcome, now)
