"""The encryption keys of a cluster. The first key encrypts, and all of them decrypt.

No message can read or change the keys, and they never appear in a `repr` or an error. The cryptography library is
imported with the first key, so nodes without keys don't load it.

An encrypted message is `version | nonce, 12 bytes | AES-GCM ciphertext | tag, 16 bytes`. The version is 1: Serf agents
never send version 0, of memberlist's first protocol. Nonces are random. Among 2^32 messages with one key, two nonces
are equal with a probability below 2^-33 (NIST SP 800-38D §8.3). Source: memberlist `security.go`.
"""

import base64
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Self

from gossip.errors import Foreign, UsageError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

#: AES-128, AES-192 and AES-256.
KEY_BYTES = (16, 24, 32)
#: Limits the CPU time for messages that no key can decrypt, since each is tried with all keys. A key rotation needs
#: only two. memberlist has no limit.
MAX_KEYS = 16

_VERSION = 1
_NONCE_BYTES = 12
_TAG_BYTES = 16
#: The number of bytes that encryption adds to a message.
OVERHEAD_BYTES = 1 + _NONCE_BYTES + _TAG_BYTES


@dataclass(frozen=True)
class ClusterKey:
    """One of the cluster's keys, for AES-GCM. Raises `UsageError` unless `secret` has 16, 24 or 32 bytes."""

    secret: bytes = field(repr=False)

    def __post_init__(self) -> None:
        if len(self.secret) not in KEY_BYTES:
            raise UsageError(f"a key has 16, 24 or 32 bytes, this one {len(self.secret)}; `rykte keygen` prints one")

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the key that `text` contains in base64, which is also Serf's format. Raises `UsageError`."""
        try:
            secret = base64.b64decode(text, validate=True)
        except ValueError:
            raise UsageError("a key is written in base64; `rykte keygen` prints one") from None
        return cls(secret)

    def text(self) -> str:
        """Return the secret key in base64."""
        return base64.b64encode(self.secret).decode()

    @cached_property
    def cipher(self) -> AESGCM:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        return AESGCM(self.secret)


class Keyring:
    """The keys of the cluster, 1 to `MAX_KEYS`."""

    def __init__(self, keys: Sequence[ClusterKey], random: Callable[[int], bytes] = os.urandom) -> None:
        """See `use` for `keys`. `random(n)` returns n unpredictable bytes."""
        self._random = random
        self.use(keys)

    def use(self, keys: Sequence[ClusterKey]) -> None:
        """Replace all keys. Raises `UsageError` if there are none or too many.

        Any thread may call this: it changes one reference, which the other methods read only once.
        """
        distinct = tuple(dict.fromkeys(keys))
        if not distinct:
            raise UsageError("a keyring holds at least one key; `rykte keygen` prints one")
        if len(distinct) > MAX_KEYS:
            raise UsageError(f"a keyring holds at most {MAX_KEYS} keys; remove the old ones")
        self.keys = distinct

    def encrypt(self, message: bytes, associated: bytes = b"") -> bytes:
        """Encrypt a message, and authenticate it together with `associated`."""
        nonce = self._random(_NONCE_BYTES)
        return bytes((_VERSION,)) + nonce + self.keys[0].cipher.encrypt(nonce, message, associated)

    def decrypt(self, data: bytes, associated: bytes = b"") -> bytes:
        """Return the decrypted message. Raises `Foreign` if no key can decrypt it."""
        from cryptography.exceptions import InvalidTag

        if len(data) < OVERHEAD_BYTES:
            raise Foreign(f"an encrypted message has at least {OVERHEAD_BYTES} bytes, this one {len(data)}")
        if data[0] != _VERSION:
            raise Foreign("not encrypted, and this node has a key: give the sender the cluster's keys")
        nonce, ciphertext = data[1 : 1 + _NONCE_BYTES], data[1 + _NONCE_BYTES :]
        for key in self.keys:
            with suppress(InvalidTag):
                return key.cipher.decrypt(nonce, ciphertext, associated)
        raise Foreign("can't decrypt the message: give both nodes the same keys")
