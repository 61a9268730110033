"""Versions of filters: the deltas that change a filter, the state of our copy, and a hash that compares many versions.

Each filter has one *origin*, the node that owns it. Three counters describe its state:

- `epoch` increases when the origin rebuilds its filter.
- `revision` counts all keys that were ever added, including keys that are never broadcast.
- `sequence` counts the broadcasts of an epoch, so that a lost broadcast is noticed.

A delta contains new keys and covers the revisions from `since` (exclusive) to `revision`. If a copy of the filter is
complete up to `since`, the delta makes it complete up to `revision`. A delta may also contain keys of earlier
revisions, which it does not cover.

Deltas arrive late, twice, in any order or never. A copy that misses something is in one of two states:

- It has a *gap*: a broadcast was lost, or the origin has a newer epoch. The filter is fetched at once.
- It is only *behind*: keys that are never broadcast are missing. The next comparison (`antientropy`) finds them.
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import NamedTuple

from app.directory import DirectoryError
from app.directory.bloom import Bloom
from gossip.membership import MAX_PAYLOAD_BYTES

#: Name of the broadcast, as Serf agents show it. It is short because each delta contains it.
TOPIC = "rykte"
#: Name of a refresh, a broadcast that only shows that the node is alive. Engines may delay refreshes. In a quiet
#: cluster, most broadcasts are refreshes.
REFRESH_TOPIC = "rykte-alive"
TOPICS = frozenset((TOPIC, REFRESH_TOPIC))

_VERSION = 1
_HEADER = struct.Struct(">B8sIIIB")
#: Maximum number of fingerprints in a delta.
MAX_KEYS = (MAX_PAYLOAD_BYTES - len(TOPIC) - _HEADER.size) // 8

Origin = bytes
"""The owner of a filter: 8 bytes, computed from the member's name."""


def origin_of(member_name: str) -> Origin:
    """Return the first 8 bytes of the SHA-256 of the member's name, which may contain bytes that are not UTF-8."""
    return sha256(member_name.encode(errors="surrogateescape")).digest()[:8]


@dataclass(frozen=True, slots=True)
class Delta:
    """One broadcast, with at most `MAX_KEYS` keys. It covers up to 255 revisions: `since` + 1 to `revision`."""

    origin: Origin
    epoch: int
    sequence: int
    revision: int
    since: int
    keys: tuple[int, ...] = ()

    @property
    def topic(self) -> str:
        """The broadcast's name. A delta without keys and revision is a refresh."""
        return TOPIC if self.keys or self.revision else REFRESH_TOPIC


def encode_delta(delta: Delta) -> bytes:
    """Return the delta as bytes, in big-endian order.

    The fields are: version (1 byte), origin (8), epoch (4), sequence (4), revision (4), revision - since (1), and then
    8 bytes for each fingerprint. A delta without keys announces a new epoch, or is a refresh if its revision is 0.
    """
    claim = delta.revision - delta.since
    header = _HEADER.pack(_VERSION, delta.origin, delta.epoch, delta.sequence, delta.revision, claim)
    return header + struct.pack(f">{len(delta.keys)}Q", *delta.keys)


def decode_delta(payload: bytes) -> Delta:
    """Read a delta. Raises `DirectoryError`."""
    if payload and payload[0] != _VERSION:
        raise DirectoryError(f"delta version {payload[0]} is not supported; this node uses version {_VERSION}")
    count, rest = divmod(len(payload) - _HEADER.size, 8)
    if rest or not 0 <= count <= MAX_KEYS:
        raise DirectoryError(f"a delta of {len(payload)} bytes does not consist of a header and whole fingerprints")
    _, origin, epoch, sequence, revision, claim = _HEADER.unpack_from(payload)
    if not epoch or not sequence or claim > revision:
        raise DirectoryError(
            f"a delta of epoch {epoch}, sequence {sequence} can't cover {claim} of {revision} revisions"
        )
    keys = struct.unpack_from(f">{count}Q", payload, _HEADER.size)
    return Delta(origin, epoch, sequence, revision, revision - claim, keys)


class Version(NamedTuple):
    """The state of a filter; newer versions are greater. It is a tuple for speed: a `Vector` has thousands of them."""

    epoch: int = 0
    revision: int = 0


@dataclass(frozen=True, slots=True)
class FilterSnapshot:
    """A copy of a filter that is complete up to `version` and up to broadcast `sequence`. It may contain more keys."""

    origin: Origin
    version: Version
    sequence: int
    filter: Bloom


Vector = Mapping[Origin, Version]
"""The versions of many filters."""

#: One entry of a vector as bytes: origin, epoch, revision.
ENTRY = struct.Struct(">8sII")


def hash_of(vector: Vector) -> bytes:
    """Return 8 bytes that are the same for equal vectors, in any order of the entries."""
    entries = sorted(ENTRY.pack(origin, *version) for origin, version in vector.items())
    return sha256(b"".join(entries)).digest()[:8]
