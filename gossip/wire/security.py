"""Encryption, which separates the gossip of different clusters. Source: memberlist `security.go`."""

import struct
from dataclasses import dataclass

from gossip.wire.codec import MessageType
from gossip.wire.keyring import OVERHEAD_BYTES, Keyring

#: The header of an encrypted message on a stream: the type byte and the length. Both are authenticated.
_STREAM_HEADER = struct.Struct(">BI")


@dataclass(frozen=True)
class Security:
    """The keys of a cluster, if it has any."""

    keyring: Keyring | None

    @property
    def overhead_bytes(self) -> int:
        """The number of bytes that `wrap` adds to a message."""
        return OVERHEAD_BYTES if self.keyring else 0

    def wrap(self, message: bytes) -> bytes:
        """Return a datagram with the message."""
        return message if self.keyring is None else self.keyring.encrypt(message)

    def unwrap(self, datagram: bytes) -> bytes:
        """Return the message in a datagram. Raises `WireError`, or `Foreign` if it is from another cluster."""
        return datagram if self.keyring is None else self.keyring.decrypt(datagram)

    def wrap_stream(self, message: bytes) -> bytes:
        """Return the bytes to write to a stream."""
        if self.keyring is None:
            return message
        header = _STREAM_HEADER.pack(MessageType.ENCRYPTED, len(message) + OVERHEAD_BYTES)
        return header + self.keyring.encrypt(message, header)

    def decrypt_stream(self, data: bytes) -> bytes:
        """Return the decrypted message of a stream. `data` begins after the header. Raises the errors of `decrypt`."""
        assert self.keyring is not None
        return self.keyring.decrypt(data, _STREAM_HEADER.pack(MessageType.ENCRYPTED, len(data)))


#: No encryption.
PLAIN = Security(keyring=None)
