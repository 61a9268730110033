"""Exchanges on streams: one message, and at most one reply. Then the stream is closed.

Push/pulls, pings on streams and user messages all work like this (memberlist `net.go` `handleConn`,
`sendAndReceiveState`, `sendPingAndWaitForAck`).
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

#: Called once at the end of an exchange, with the reply or None, the reason for a missing reply, and the time.
Done = Callable[[Message | None, str, float], None]
#: Returns the reply to a message on an accepted stream, or None. Raises `WireError` to refuse the message.
Respond = Callable[[Message, float], bytes | None]


@dataclass(slots=True)
class _Exchange:
    peer: Address
    timer: Timer
    decoder: StreamDecoder
    received_bytes: int = 0
    request: Callable[[], bytes] | None = None
    done: Done | None = None  # None for accepted streams

    @property
    def size(self) -> int:
        """The bytes that its message may take. A few compressed kilobytes can grow to the limit of a message."""
        return StreamLimits().message_bytes if self.decoder.is_decompressing else self.received_bytes


class Streams(Component):
    """All open streams. Streams that this node opened have positive numbers, accepted streams negative ones."""

    def __init__(self, context: Context, respond: Respond, is_known: IsKnown) -> None:
        """Rows of push/pulls for which `is_known` returns True are skipped."""
        super().__init__(context)
        self._respond = respond
        self._is_known = is_known
        self._numbers = count(1)
        self._open: dict[int, _Exchange] = {}

    def exchange(self, to: Address, request: Callable[[], bytes], timeout_s: float, done: Done, now: float) -> int:
        """Connect to `to`, send the result of `request`, and wait for the reply. Return the stream's number."""
        stream = next(self._numbers)

        def expired(now: float) -> None:
            self._end(stream, None, f"no answer within {timeout_s:g} s", now)

        timer = self._timers.at(now + timeout_s, expired)
        self._open[stream] = _Exchange(to, timer, self._decoder(), request=request, done=done)
        self._outbox.put(OpenStream(stream, to))
        return stream

    def cancel(self, stream: int) -> None:
        """Close a stream without calling `done`. Ignores unknown numbers."""
        exchange = self._open.pop(stream, None)
        if exchange is not None:
            exchange.timer.cancel()
            exchange.decoder.close()
            self._outbox.put(CloseStream(stream))

    def accepted(self, stream: int, peer: Address, now: float) -> None:
        """Handle a connection from another node. `stream` is a new negative number.

        The caller limits the number of connections.
        """

        def expired(now: float) -> None:
            self._outbox.warn("stream without a complete message closed", now, peer=peer[0])
            self.cancel(stream)

        timer = self._timers.at(now + self._settings.stream_timeout_s, expired)
        self._open[stream] = _Exchange(peer, timer, self._decoder())

    def opened(self, stream: int) -> None:
        """Handle the success of an `OpenStream`: send the request."""
        exchange = self._open.get(stream)
        if exchange is not None and exchange.request is not None:
            self._write(stream, exchange.request())
            exchange.request = None

    def received(self, stream: int, data: bytes, now: float) -> None:
        """Handle data from the peer. It may be split anywhere."""
        exchange = self._open.get(stream)
        if exchange is None:
            return
        exchange.received_bytes += len(data)
        reply: bytes | None = None
        reason = ""
        try:
            self._make_room(stream, now)
            message = exchange.decoder.feed(data)
            if message is None:
                if exchange.decoder.is_decompressing:  # continue after other input had a turn
                    self._timers.at(now, lambda now: self.received(stream, b"", now))
                return
            if exchange.done is None:
                reply = self._respond(message, now)
            elif isinstance(message, ErrorReply):
                reason, message = f"refused: {message.error}", None
        except WireError as error:
            self._outbox.refuse("stream refused", error, exchange.peer[0], now)
            message, reason = None, f"not understood: {error}"
            if exchange.done is None:
                reply = codec.encode(ErrorReply(str(error)))
        if reply is not None:
            self._write(stream, reply)
        self._end(stream, message, reason, now)

    def closed(self, stream: int, reason: str, now: float) -> None:
        """Handle the end of a stream. `reason` is empty if the peer has sent all its data, else it is the error."""
        exchange = self._open.get(stream)
        if reason or exchange is None or not exchange.decoder.is_decompressing:
            self._end(stream, None, reason or "closed without a reply", now)

    def _make_room(self, stream: int, now: float) -> None:
        """Close streams of the host with the most bytes until all fit. Raises `WireError` if `stream` is one of them.

        Only a complete message shows whether its sender has the key. So senders without it must not take all room.
        """
        while sum(each.size for each in self._open.values()) > self._settings.stream_buffer_bytes:
            problem = f"incomplete messages take more than {self._settings.stream_buffer_bytes} bytes"
            by_host: Counter[str] = Counter()
            for each in self._open.values():
                by_host[each.peer[0]] += each.size
            ((host, _),) = by_host.most_common(1)
            if host == self._open[stream].peer[0]:
                raise WireError(problem)
            self._end(next(number for number, each in self._open.items() if each.peer[0] == host), None, problem, now)

    def _decoder(self) -> StreamDecoder:
        return StreamDecoder(security=self._security, is_known=self._is_known)

    def _write(self, stream: int, message: bytes) -> None:
        self._outbox.put(WriteStream(stream, self._security.wrap_stream(message)))

    def _end(self, stream: int, reply: Message | None, reason: str, now: float) -> None:
        exchange = self._open.get(stream)
        self.cancel(stream)
        if exchange is not None and exchange.done is not None:
            exchange.done(reply, reason, now)
