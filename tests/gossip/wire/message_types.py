"""The first byte of each of memberlist's messages, which gives its type.

The numbers are from memberlist's `net.go`. They are not imported from the product, so that tests notice a wrong one.
"""

PING = b"\x00"
INDIRECT_PING = b"\x01"
ACK = b"\x02"
SUSPECT = b"\x03"
ALIVE = b"\x04"
DEAD = b"\x05"
PUSH_PULL = b"\x06"
COMPOUND = b"\x07"
USER = b"\x08"
COMPRESSED = b"\x09"
ENCRYPTED = b"\x0a"
NACK = b"\x0b"
CRC = b"\x0c"

_TYPES_BY_WORD = {"ping": PING, "indirect_ping": INDIRECT_PING, "suspect": SUSPECT, "alive": ALIVE, "dead": DEAD}
_WRAPPERS = ("crc", "compound", "compressed")


def types_in_file_name(name: str) -> list[bytes]:
    """Return the types of the messages in a recorded datagram of `tests/golden`, according to the name of its file.

    For example, `datagram-crc-compound-alive-user0` has two wrappers around an `ALIVE` and a `USER` message.
    """
    _, _, description = name.partition("datagram-")
    words = description.replace("indirect-ping", "indirect_ping").split("-")
    return [USER if word.startswith("user") else _TYPES_BY_WORD[word] for word in words if word not in _WRAPPERS]
