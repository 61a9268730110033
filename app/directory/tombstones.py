"""Revokes a key without a rebuild of the filter."""


def tombstone_of(fingerprint: int) -> int:
    """Return the key which says that this key is revoked."""
    return (fingerprint + 0x9E3779B97F4A7C15) % 2**64  # any odd number will do that changes many bits of both halves
