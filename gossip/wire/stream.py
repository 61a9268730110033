"""The messages on a stream, one in each direction, and an incremental decoder for them.

Differences from datagrams: push/pulls exist only here, and a user message starts with its length. memberlist compresses
the whole message by default. With encryption, the whole message is encrypted. Source: memberlist `net.go`
(`readStream`, `readRemoteState`, `sendLocalState`, `readUserMsg`).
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
#: A generator that yields when it needs more data, and after each slice of data that it decompresses.
Steps = Generator[None, None, T]
#: Returns whether a row of a push/pull can be skipped, because it contains nothing new.
IsKnown = Callable[[Fields], bool]

#: Limit for the header of a message, and for one row of a push/pull. An incomplete one is parsed again when more data
#: arrives.
_MAX_OBJECT_BYTES = 16 << 10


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
        self._steps: Steps[Message] | None = None  # None until the type of the message is known
        self._fed_bytes = 0
        self._unread = memoryview(b"")  # what the unpacker has not got yet
        #: Whether the decoder is still decompressing. If so, call `feed` again, even without data. Each call takes
        #: about 10 ms.
        self.busy = False

    def feed(self, data: bytes) -> Message | None:
        """Return the message when it is complete. Raises `WireError` for invalid data; the decoder is then unusable."""
        unread = memoryview(data)
        if self._steps is None:
            if not data:
                return None
            self._steps = self._begin(data[0])
            unread = unread[1:]
        self._fed_bytes += len(unread)
        if self._fed_bytes > self._max_bytes:
            raise WireError(f"the message is larger than {self._max_bytes} bytes")
        try:
            self._unread = unread
            next(self._steps)
        except StopIteration as finished:
            message: Message | None = finished.value
            return message
        except fields.MSGPACK_ERRORS as error:
            raise WireError(f"invalid msgpack data on the stream: {error}") from error
        return None

    def close(self) -> None:
        """Free an incomplete message. Its generator refers to the decoder, so it would stay until a collection."""
        if self._steps is not None:
            self._steps.close()

    def _begin(self, kind: int) -> Steps[Message]:
        """Return the generator that decodes the part after the type byte."""
        self._max_bytes = self._limits.message_bytes
        containers, max_items = None, fields.MAX_FLAT_ITEMS
        match kind:
            case _ if self._security.keyring is not None:
                if kind != MessageType.ENCRYPTED:
                    raise Foreign(
                        "the message is not encrypted, but this node has a key: give the sender the cluster's keys"
                    )
                self._max_bytes += OVERHEAD_BYTES + 4
                steps = self._encrypted()
            case MessageType.PUSH_PULL:
                steps = self._push_pull()
            case MessageType.USER:
                steps = self._user_message()
            case MessageType.PING | MessageType.ACK | MessageType.ERROR:
                steps = self._other(kind)
            case MessageType.COMPRESSED:
                self._max_bytes = self._limits.compressed_bytes
                containers, max_items = fields.ContainerLimit(1), 16  # one map: two fields, and up to 14 unknown ones
                steps = self._compressed()
            case MessageType.ENCRYPTED:
                raise Foreign("the message is encrypted, but this node has no key: give it the cluster's keys")
            case _:
                raise WireError(f"message type {kind} is not allowed on a stream")
        options = fields.options(max_items, max_items, containers)
        self._unpacker = msgpack.Unpacker(max_buffer_size=self._max_bytes, **options)
        return steps

    def _other(self, kind: int) -> Steps[Message]:
        message: Message = MESSAGES.layouts[kind].read((yield from self._fields()))
        return message

    def _user_message(self) -> Steps[Message]:
        header = yield from self._fields()
        return UserMessage((yield from self._bytes(_announced(header, b"UserMsgLen", self._limits.message_bytes))))

    def _push_pull(self) -> Steps[Message]:
        header = yield from self._fields()
        count = _announced(header, b"Nodes", self._limits.nodes)
        user_bytes = _announced(header, b"UserStateLen", min(self._limits.state_bytes, self._limits.message_bytes))
        nodes, room = [], self._limits.news_bytes
        for _ in range(count):
            start = self._unpacker.tell()
            row = yield from self._fields()
            if room > 0 and not self._is_known(row):
                nodes.append(ENTRY.read(row))
                room -= self._unpacker.tell() - start
        user_state = yield from self._bytes(user_bytes)
        return PushPull(fields.get(header, b"Join", fields.boolean), tuple(nodes), user_state)

    def _compressed(self) -> Steps[Message]:
        wrapped = yield from self._fields(self._max_bytes)
        self.busy = True
        content = yield from lzw.decompressing(compressed_content(wrapped), self._limits.message_bytes)
        return (yield from self._unwrapped(content, MessageType.COMPRESSED))

    def _encrypted(self) -> Steps[Message]:
        length = int.from_bytes((yield from self._bytes(4)), "big")
        if length > self._limits.message_bytes + OVERHEAD_BYTES:
            raise WireError(f"an encrypted message of {length} bytes, the limit is {self._limits.message_bytes}")
        content = self._security.decrypt_stream((yield from self._bytes(length)))
        return (yield from self._unwrapped(content, MessageType.ENCRYPTED))

    def _unwrapped(self, content: bytes, wrapper: MessageType) -> Steps[Message]:
        """Decode the message inside a compressed or encrypted one. `content` must be complete."""
        if content[:1] == bytes((wrapper,)):
            raise WireError(f"{wrapper.name.lower()} twice")
        with closing(StreamDecoder(self._limits, security=PLAIN, is_known=self._is_known)) as decoder:
            message = decoder.feed(content)
            while message is None and decoder.busy:
                self.busy = True
                yield
                message = decoder.feed(b"")
        if message is None:
            raise WireError(f"the {wrapper.name.lower()} message is incomplete: it has {len(content)} bytes")
        return message

    def _fields(self, max_bytes: int = _MAX_OBJECT_BYTES) -> Steps[Fields]:
        """Read one map."""
        start = self._unpacker.tell()
        while True:
            try:
                return fields.mapping(self._unpacker.unpack())
            except msgpack.OutOfData:
                if self._fed_bytes - len(self._unread) - start > max_bytes:
                    raise WireError(f"one object of the message is larger than {max_bytes} bytes") from None
                yield from self._more()

    def _more(self) -> Steps[None]:
        """Give the unpacker a slice of the data, or wait for data. With all of it, one object could have any size."""
        if not self._unread:
            yield
        self._unpacker.feed(self._unread[:_MAX_OBJECT_BYTES])
        self._unread = self._unread[_MAX_OBJECT_BYTES:]

    def _bytes(self, count: int) -> Steps[bytes]:
        collected = bytearray()
        while True:
            collected += self._unpacker.read_bytes(count - len(collected))
            if len(collected) == count:
                return bytes(collected)
            yield from self._more()


def _announced(header: Fields, key: bytes, limit: int) -> int:
    """Read a count or length from a header. Raises `WireError` if it is larger than `limit`."""
    value = fields.get(header, key, fields.uint64)
    if value > limit:
        raise WireError(f"{key.decode()} is {value}, the limit is {limit}")
    return value
