"""Encodes each message of a gossip stream (TCP), also those that our nodes only receive and so have no encoder for."""

from gossip.wire.codec import ENTRY, encode
from gossip.wire.fields import pack
from gossip.wire.messages import Message, PushPull, UserMessage
from gossip.wire.stream import encode_push_pull

#: The byte with which memberlist begins a user message.
_USER_MESSAGE_TYPE = b"\x08"


def encode_stream(message: Message) -> bytes:
    """Encode a message for `Security.wrap_stream`."""
    match message:
        case PushPull(join, nodes, user_state):
            return encode_push_pull(join, list(map(ENTRY.encode, nodes)), user_state)
        case UserMessage(payload):
            return _USER_MESSAGE_TYPE + pack({"UserMsgLen": len(payload)}) + payload
        case _:
            return encode(message)
