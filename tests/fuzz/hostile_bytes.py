"""The bytes from which the tests build hostile gossip by hand, since no encoder would write it.

A gossip message is a byte for its type, followed by msgpack. For example, this one claims that a member's name is an
array of four billion entries, and then ends:

    ALIVE + start_of_field("Node") + ARRAY_32 + LARGEST_LENGTH
"""

import msgpack

from gossip.wire.codec import MessageType

# The types of gossip messages.
ALIVE = bytes([MessageType.ALIVE])  # announces a member
PUSH_PULL = bytes([MessageType.PUSH_PULL])  # a whole table of members
USER = bytes([MessageType.USER])  # contains a message of Serf, the layer above
COMPRESSED = bytes([MessageType.COMPRESSED])
ENCRYPTED = bytes([MessageType.ENCRYPTED])

# Serf's messages begin with a type byte of their own.
SERF_STATE = b"\x02"  # the recent broadcasts, at the end of a push/pull
SERF_USER_EVENT = b"\x03"  # one broadcast
SERF_TAGS = b"\xff"  # the labels of a member

# The heads of msgpack's values. Where a name has a number, a length of so many bits follows.
ARRAY_16 = b"\xdc"
ARRAY_32 = b"\xdd"
MAP_32 = b"\xdf"
STRING_32 = b"\xdb"
EMPTY_ARRAY = b"\x90"
ARRAY_OF_ONE = b"\x91"
EMPTY_MAP = b"\x80"
MAP_OF_ONE = b"\x81"

#: The largest length of 32 bits.
LARGEST_LENGTH = b"\xff\xff\xff\xff"


def start_of_field(name: str) -> bytes:
    """Return a map with one field, up to the place where the field's value begins."""
    return MAP_OF_ONE + msgpack.packb(name)
