"""Encodes push/pulls, and decodes the messages on a stream (a TCP connection), which has one in each direction.

The largest message is a push/pull, with which two nodes exchange their member tables. After its type byte comes a
msgpack map as its header, then one map (a *row*) for each member, then Serf's state. A stream can also carry a ping, an
ack, an error or a user message. The whole message may be compressed, as memberlist does by default, and then encrypted.

A plain message does not begin with its total length, so only parsing finds its end. We can't block until it is
complete, because the same thread must respond to pings. So the decoder is made of generators: they read as if all data
were there, and yield when it runs out. `StreamDecoder.feed` resumes them.

Source: memberlist `net.go` (`readStream`, `readRemoteState`, `sendLocalState`, `readUserMsg`).
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import TypeVar

import msgpack

from gossip.errors import Foreign, WireError
from gossip.wire import fields, lzw
from gossip.wire.codec import ENTRY, MESSAGES, MessageType, compressed_content
from gossip.wire.fields import Fields
from gossip.wire.keyring import OVERHEAD_BYTES
from gossip.wire.messages import Message, PushPull, UserMessage
from gossip.wire.security import PLAIN, Security

T = TypeVar("T")
#: A generator that returns a `T` in the end. It yields when it needs more data, and between slices of decompression.
Resumable = Generator[None, None, T]
#: Returns whether a row of a push/pull can be skipped, because it contains nothing new.
IsKnown = Callable[[Fields], bool]

#: Limit for the header of a message, and for one row of a push/pull. An incomplete one is parsed again when more data
#: arrives.
_MAX_OBJECT_BYTES = 16 << 10
#: A compressed message is one map with two fields. This limit leaves room for unknown ones.
_MAX_COMPRESSED_FIELDS = 16
#: An encrypted message has its length after the type byte.
_ENCRYPTED_LENGTH_BYTES = 4


def encode_push_pull(join: bool, rows: Sequence[bytes], user_state: bytes) -> bytes:
    """Encode a `PushPull` with rows that are already encoded."""
    header = fields.pack({"Join": join, "Nodes": len(rows), "UserStateLen": len(user_state)})
    return b"".join((bytes((MessageType.PUSH_PULL,)), header, *rows, user_state))


@dataclass(frozen=True, slots=True)
class StreamLimits:
    """Limits for the messages on a stream.

    This node can't respond to pings while it decodes a message. So the defaults are lower than those of memberlist,
    which accepts 2^20 rows and 40 MiB.
    """

    nodes: int = 1 << 14
    """Limit for the rows of a push/pull. Each takes about 10 microseconds."""
    message_bytes: int = 8 << 20
    """Limit for the whole message after decompression. 1,000 members take 0.15 MB."""
    news_bytes: int = 1 << 20
    """Limit for the rows of a push/pull that bring news, since a new member can take 40 times its row in memory.
    Further rows are skipped, and come with the next push/pull.
    """
    state_bytes: int = 1_500_000
    """Limit for Serf's state in a push/pull, which can take 25 times as much in memory. It has each member's name."""
    compressed_bytes: int = 1 << 20
    """Limit for a compressed message before decompression, which takes 0.6 microseconds for each byte. A member table
    shrinks to a tenth. But Serf agents also send their latest 512 events, which take up to 0.6 MB and don't shrink.
    """


class _StreamReader:
    """Reads msgpack maps and raw bytes from data that arrives in pieces."""

    def __init__(
        self, max_bytes: int, max_items: int = fields.MAX_FLAT_ITEMS, containers: fields.ContainerLimit | None = None
    ) -> None:
        """`max_bytes` limits all data together, and `max_items` the elements of one array or map."""
        self._max_bytes = max_bytes
        options = fields.options(max_array=max_items, max_map=max_items, hook=containers)
        self._unpacker = msgpack.Unpacker(max_buffer_size=max_bytes, **options)
        self._received_bytes = 0
        self._pending = memoryview(b"")  # received, but not yet passed to the unpacker

    @property
    def position(self) -> int:
        """The number of bytes that have been read."""
        position: int = self._unpacker.tell()
        return position

    def receive(self, data: memoryview) -> None:
        """Take the next piece. It replaces the previous one, which a read uses up before it yields."""
        self._received_bytes += len(data)
        if self._received_bytes > self._max_bytes:
            raise WireError(f"the message is larger than {self._max_bytes} bytes")
        self._pending = data

    def read_map(self, max_bytes: int = _MAX_OBJECT_BYTES) -> Resumable[Fields]:
        """Read one map. Raises `WireError` if it is still incomplete after more than `max_bytes`."""
        start = self._unpacker.tell()
        while True:
            try:
                return fields.mapping(self._unpacker.unpack())
            except msgpack.OutOfData:
                bytes_so_far = self._received_bytes - len(self._pending) - start
                if bytes_so_far > max_bytes:
                    raise WireError(f"one object of the message is larger than {max_bytes} bytes") from None
                yield from self._refill_unpacker()

    def read_bytes(self, count: int) -> Resumable[bytes]:
        collected = bytearray()
        while True:
            collected += self._unpacker.read_bytes(count - len(collected))
            if len(collected) == count:
                return bytes(collected)
            yield from self._refill_unpacker()

    def _refill_unpacker(self) -> Resumable[None]:
        if not self._pending:
            yield

        # The unpacker gets only a slice. With all data, it would parse a huge map before `read_map` could refuse it.
        self._unpacker.feed(self._pending[:_MAX_OBJECT_BYTES])
        self._pending = self._pending[_MAX_OBJECT_BYTES:]


class StreamDecoder:
    """Decodes the one message of a stream. The data may be split anywhere.

    It buffers no more than `limits` allow, plus the data of one call of `feed`. Like memberlist, it ignores data after
    the message.
    """

    def __init__(
        self,
        limits: StreamLimits | None = None,
        *,
        security: Security,
        is_known: IsKnown = lambda _row: False,
    ) -> None:
        """Push/pull rows that `is_known` accepts are skipped, which saves much CPU time."""
        self._limits = limits or StreamLimits()
        self._security = security
        self._is_known = is_known

        # These two are created when the first byte arrives, since they depend on the type of the message.
        self._reader: _StreamReader
        self._decoding: Resumable[Message] | None = None

        #: Whether decompression has begun. If so, call `feed` again, even without data, until it returns the message.
        #: Each call takes about 10 ms.
        self.is_decompressing = False

    def feed(self, data: bytes) -> Message | None:
        """Return the message when it is complete. Raises `WireError` for invalid data; the decoder is then unusable."""
        body = memoryview(data)
        if self._decoding is None:
            if not data:
                return None
            self._decoding = self._start_decoding(message_type=data[0])
            body = body[1:]
        self._reader.receive(body)

        try:
            next(self._decoding)
        except StopIteration as finished:
            message: Message = finished.value
            return message
        except fields.MSGPACK_ERRORS as error:
            raise WireError(f"invalid msgpack data on the stream: {error}") from error
        return None

    def close(self) -> None:
        """Free an incomplete message now, and not only when the garbage collector finds the generator's cycle."""
        if self._decoding is not None:
            self._decoding.close()

    def _start_decoding(self, message_type: int) -> Resumable[Message]:
        """Create a reader with the limits for this type, and return the generator that decodes the message."""
        is_encrypted = message_type == MessageType.ENCRYPTED
        has_key = self._security.keyring is not None
        if has_key and not is_encrypted:
            raise Foreign("the message is not encrypted, but this node has a key: give the sender the cluster's keys")
        if is_encrypted and not has_key:
            raise Foreign("the message is encrypted, but this node has no key: give it the cluster's keys")

        match message_type:
            case MessageType.ENCRYPTED:
                self._reader = _StreamReader(self._limits.message_bytes + OVERHEAD_BYTES + _ENCRYPTED_LENGTH_BYTES)
                return self._decode_encrypted()
            case MessageType.COMPRESSED:
                one_map = fields.ContainerLimit(1)
                self._reader = _StreamReader(self._limits.compressed_bytes, _MAX_COMPRESSED_FIELDS, one_map)
                return self._decode_compressed()
            case MessageType.PUSH_PULL:
                self._reader = _StreamReader(self._limits.message_bytes)
                return self._decode_push_pull()
            case MessageType.USER:
                self._reader = _StreamReader(self._limits.message_bytes)
                return self._decode_user_message()
            case MessageType.PING | MessageType.ACK | MessageType.ERROR:
                self._reader = _StreamReader(self._limits.message_bytes)
                return self._decode_single_map(message_type)
            case _:
                raise WireError(f"message type {message_type} is not allowed on a stream")

    def _decode_single_map(self, message_type: int) -> Resumable[Message]:
        content = yield from self._reader.read_map()
        message: Message = MESSAGES.layouts[message_type].read(content)
        return message

    def _decode_user_message(self) -> Resumable[Message]:
        """Unlike in a datagram, the payload follows a header with its length."""
        header = yield from self._reader.read_map()
        length = _get_limited_size(header, b"UserMsgLen", self._limits.message_bytes)
        payload = yield from self._reader.read_bytes(length)
        return UserMessage(payload)

    def _decode_push_pull(self) -> Resumable[Message]:
        reader = self._reader
        header = yield from reader.read_map()
        row_count = _get_limited_size(header, b"Nodes", self._limits.nodes)
        max_state_bytes = min(self._limits.state_bytes, self._limits.message_bytes)
        state_bytes = _get_limited_size(header, b"UserStateLen", max_state_bytes)

        # Rows beyond the limit for news are skipped, but must still be read, because Serf's state comes after them.
        new_entries = []
        news_bytes = 0
        for _ in range(row_count):
            row_start = reader.position
            row = yield from reader.read_map()
            if news_bytes < self._limits.news_bytes and not self._is_known(row):
                new_entries.append(ENTRY.read(row))
                news_bytes += reader.position - row_start

        user_state = yield from reader.read_bytes(state_bytes)
        is_join = fields.get(header, b"Join", fields.boolean)
        return PushPull(is_join, tuple(new_entries), user_state)

    def _decode_compressed(self) -> Resumable[Message]:
        envelope = yield from self._reader.read_map(max_bytes=self._limits.compressed_bytes)
        self.is_decompressing = True
        content = yield from lzw.decompressing(compressed_content(envelope), self._limits.message_bytes)
        return (yield from self._decode_inner_message(content, outer_type=MessageType.COMPRESSED))

    def _decode_encrypted(self) -> Resumable[Message]:
        length_field = yield from self._reader.read_bytes(_ENCRYPTED_LENGTH_BYTES)
        length = int.from_bytes(length_field, "big")
        if length > self._limits.message_bytes + OVERHEAD_BYTES:
            raise WireError(f"an encrypted message of {length} bytes, the limit is {self._limits.message_bytes}")

        # The ciphertext is not kept in a variable, so that its memory is free while the content is decoded.
        content = self._security.decrypt_stream((yield from self._reader.read_bytes(length)))
        return (yield from self._decode_inner_message(content, outer_type=MessageType.ENCRYPTED))

    def _decode_inner_message(self, content: bytes, outer_type: MessageType) -> Resumable[Message]:
        """Decode the complete content of a compressed or encrypted message, which is a message itself."""
        # Each layer may occur once. Otherwise a sender could nest them without end.
        if content[:1] == bytes((outer_type,)):
            raise WireError(f"{outer_type.name.lower()} twice")

        with closing(StreamDecoder(self._limits, security=PLAIN, is_known=self._is_known)) as inner_decoder:
            message = inner_decoder.feed(content)
            # The content of an encrypted message may be compressed. We then pause whenever the inner decoder does.
            while message is None and inner_decoder.is_decompressing:
                self.is_decompressing = True
                yield
                message = inner_decoder.feed(b"")

        if message is None:
            raise WireError(f"the {outer_type.name.lower()} message is incomplete: it has {len(content)} bytes")
        return message


def _get_limited_size(header: Fields, key: bytes, limit: int) -> int:
    """Return a count or length from a header. Raises `WireError` if it is larger than `limit`."""
    value = fields.get(header, key, fields.uint64)
    if value > limit:
        raise WireError(f"{key.decode()} is {value}, the limit is {limit}")
    return value
