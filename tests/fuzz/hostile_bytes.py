"""The bytes from which the tests build hostile gossip by hand, since no encoder would write it.

A gossip message is a byte for its type, followed by msgpack. Serf's messages have a type byte of their own.
"""

import msgpack

from gossip.wire.codec import MessageType

ALIVE = bytes([MessageType.ALIVE])
PUSH_PULL = bytes([MessageType.PUSH_PULL])
USER = bytes([MessageType.USER])
COMPRESSED = bytes([MessageType.COMPRESSED])
ENCRYPTED = bytes([MessageType.ENCRYPTED])

SERF_STATE = b"\x02"
SERF_USER_EVENT = b"\x03"
SERF_TAGS = b"\xff"

# The heads of msgpack's values. Where a name has a number, a length of so many bits follows.
ARRAY_16 = b"\xdc"
ARRAY_32 = b"\xdd"
MAP_32 = b"\xdf"
STRING_32 = b"\xdb"
EMPTY_ARRAY = b"\x90"
ARRAY_OF_ONE = b"\x91"
EMPTY_MAP = b"\x80"
MAP_OF_ONE = b"\x81"

LARGEST_LENGTH = b"\xff\xff\xff\xff"


def start_of_field(name: str) -> bytes:
    """Return a map with one field, up to the place where the field's value begins."""
    return MAP_OF_ONE + msgpack.packb(name)
