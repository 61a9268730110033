"""Keys and encryption for tests."""

from random import Random

from gossip.wire.keyring import ClusterKey, Keyring

#: The key of the recorded agents in `tests/golden`.
GOLDEN_KEY = ClusterKey(bytes(range(32)))
#: Four different keys, as bytes and as objects.
SECRETS = tuple(bytes([number]) * 32 for number in range(1, 5))
KEYS = tuple(ClusterKey(secret) for secret in SECRETS)


def encryption(*keys: ClusterKey) -> Keyring:
    """Return a keyring with these keys (the first of `KEYS` by default). Its nonces are the same in every run."""
    return Keyring(keys or KEYS[:1], Random(1).randbytes)
