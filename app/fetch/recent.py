"""Remembers recent downloads, to find peers that send wrong bytes.

This module does no I/O. The mirror does not verify most large bodies; containerd does. Once containerd has received a
whole layer, it requests that layer again if it has rejected the bytes, or deleted them since. So if a layer is
requested again and is not in this node's store, one of the peers that sent it may have sent wrong bytes.
"""

from collections.abc import Callable, Collection

from app.limited_dict import LimitedDict
from app.oci.key import Digest
from app.pulls.settings import FAILED_PULL_TTL_S

_MAX_DOWNLOADS = 4096


class RecentDownloads:
    """Remembers each download for as long as a retry may follow. Bounded; the clock is the caller's monotonic one."""

    def __init__(self, clock: Callable[[], float], maximum: int = _MAX_DOWNLOADS) -> None:
        self._clock = clock
        self._sent: LimitedDict[Digest, tuple[float, frozenset[str]]] = LimitedDict(maximum)
        self._right: LimitedDict[tuple[Digest, str], float] = LimitedDict(maximum)

    def record_unverified(self, digest: Digest, peers: Collection[str]) -> None:
        """Record that a client received all of this content from these peers, and that nobody has verified it."""
        self._sent[digest] = self._clock(), frozenset(peers)

    def record_verified(self, digest: Digest, peer: str) -> None:
        """Record that this peer's bytes for the digest were verified and are right."""
        self._right[digest, peer] = self._clock()

    def may_be_corrupt(self, digest: Digest) -> bool:
        """Return whether the last download used a peer whose bytes nobody has verified. They may have been wrong."""
        now = self._clock()
        when, peers = self._sent.get(digest, (-FAILED_PULL_TTL_S, frozenset()))
        if now - when >= FAILED_PULL_TTL_S:
            return False
        verified_at = (self._right.get((digest, peer), -FAILED_PULL_TTL_S) for peer in peers)
        return any(now - at >= FAILED_PULL_TTL_S for at in verified_at)

    def awaits(self, digest: Digest) -> bool:
        """Return whether a client received this content unverified, and it has not arrived in the store since."""
        return digest in self._sent

    def record_rejection(self, digest: Digest) -> None:
        """Record that containerd rejected the last download. Earlier verifications of its peers no longer count."""
        for peer in self._sent.get(digest, (0.0, frozenset()))[1]:
            self._right.pop((digest, peer), None)

    def record_arrival(self, digest: Digest) -> None:
        """Record that the store has the content. containerd has verified it, so the peers that sent it were right."""
        _, peers = self._sent.pop(digest, (0.0, frozenset()))
        for peer in peers:
            self.record_verified(digest, peer)
