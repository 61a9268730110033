"""Encodes all messages that a stream can have, also those that our nodes only receive."""

from gossip.wire.codec import ENTRY, encode
from gossip.wire.fields import pack
from gossip.wire.messages import Message, PushPull, UserMessage
from gossip.wire.stream import encode_push_pull


def encode_stream(message: Message) -> bytes:
    """Encode a message for `Security.wrap_stream`."""
    match message:
        case PushPull(join, nodes, user_state):
            return encode_push_pull(join, list(map(ENTRY.encode, nodes)), user_state)
        case UserMessage(payload):
            return b"\x08" + pack({"UserMsgLen": len(payload)}) + payload
        case _:
            return encode(message)
