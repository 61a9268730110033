"""Encodes any message that gossip sends over TCP, for tests that play the other side of a connection.

The product has no such function, since our nodes only receive some of these messages, from real Serf agents.
"""

from gossip.wire.codec import ENTRY, encode
from gossip.wire.fields import pack
from gossip.wire.messages import Message, PushPull, UserMessage
from gossip.wire.stream import encode_push_pull

#: The first byte of a *user message*, which carries data for the layer above the gossip.
_USER_MESSAGE_TYPE = b"\x08"


def encode_stream(message: Message) -> bytes:
    """Return the message without encryption, which `Security.wrap_stream` can add."""
    match message:
        case PushPull(join, nodes, user_state):
            return encode_push_pull(join, list(map(ENTRY.encode, nodes)), user_state)
        case UserMessage(payload):
            return _USER_MESSAGE_TYPE + pack({"UserMsgLen": len(payload)}) + payload
        case _:
            return encode(message)
