"""Verifies a trusted blob again when a peer reports that it got wrong bytes from us.

A fault of the disk does not change a file's state, so without such a report we would go on serving the blob. The peer
sends it from `app/fetch/rejections.py`. We don't take its word, and let our own hash decide. Since that hash reads the
whole blob at full speed, we limit how often peers can cause one.
"""

import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import NamedTuple

import structlog

from app.content.store import ContentStore
from app.content.values import StoreError
from app.local.verifier import Verifier
from app.oci.key import Digest
from app.peers.messages import BadMessage

log = structlog.get_logger()

#: Minimum time between two rehashes of one blob. Many nodes may get its wrong bytes at once, and each reports them.
_MIN_REHASH_INTERVAL_S = 60.0
#: How many rehashes one peer may cause within `_PEER_WINDOW_S`. It needs several, because a failed pull may end with a
#: report for each of its running downloads.
_MAX_REHASHES_PER_PEER = 8
_PEER_WINDOW_S = 600.0
#: When the history is full, the oldest rehash is forgotten, and no longer counts for the limits.
_MAX_HISTORY_LENGTH = 1024


class _Rehash(NamedTuple):
    began_at: float
    digest: Digest
    peer_address: str


@dataclass(eq=False)
class RehashHandler:
    store: ContentStore
    verifier: Verifier
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._history: deque[_Rehash] = deque(maxlen=_MAX_HISTORY_LENGTH)

    def answer(self, message_name: str, payload: bytes, peer_address: str) -> bytes:
        """Handle a peer's message, whose payload is the digest. The response is empty. Raises `BadMessage`."""
        digest = Digest.parse_or_none(payload.decode("latin-1"))
        if message_name != "rehash" or digest is None:
            raise BadMessage(f"expected `rehash` with a digest, but got {message_name!r:.50} with {payload!r:.100}")

        self.rehash(digest, peer_address)
        return b""

    def rehash(self, digest: Digest, peer_address: str) -> None:
        """Stop trusting the blob and start a verification, unless a limit is reached. Does not wait for the verdict."""
        now = self.clock()
        if self._was_rehashed_recently(digest, now) or self._has_peer_reached_limit(peer_address, now):
            return

        # An untrusted blob needs no rehash, since it is verified anyway when it is next served.
        was_trusted = self.verifier.revoke_trust(digest)
        if not was_trusted:
            return

        self._history.append(_Rehash(now, digest, peer_address))
        log.warning("a peer got wrong bytes for a blob, verifying it again", digest=str(digest), peer=peer_address)
        # If the store fails now, the blob just stays untrusted.
        with suppress(StoreError), closing(self.store.open(digest)) as blob:
            self.verifier.start_or_hurry(digest, blob)

    def _was_rehashed_recently(self, digest: Digest, now: float) -> bool:
        ages_s = (now - rehash.began_at for rehash in self._history if rehash.digest == digest)
        return any(age_s < _MIN_REHASH_INTERVAL_S for age_s in ages_s)

    def _has_peer_reached_limit(self, peer_address: str, now: float) -> bool:
        caused_by_peer = (rehash for rehash in self._history if rehash.peer_address == peer_address)
        within_window = [rehash for rehash in caused_by_peer if now - rehash.began_at < _PEER_WINDOW_S]
        return len(within_window) >= _MAX_REHASHES_PER_PEER
