"""Asks holders to verify a blob again, if the bytes that they sent turned out to be wrong.

A holder verifies a file once, and trusts it until the file's timestamps change. Corruption on the disk does not change
them. If nobody told the holder, it would send the corrupt blob to every node, and one pull would fail on each.
"""

from collections.abc import Collection
from dataclasses import dataclass

import gevent
import structlog
from gevent.pool import Pool

from app.content.store import ContentStore
from app.fetch.recent import RecentDownloads
from app.oci.key import Digest
from app.peers.client import Peers
from app.peers.errors import PeerError
from gossip.membership import Membership

log = structlog.get_logger()

#: The message is `POST <REJECTIONS_PREFIX>/rehash`. Its body is the digest, and the response has none.
REJECTIONS_PREFIX = "/_rykte/v1/content"
#: Seconds between two polls of a download that has all bytes. containerd commits it, or deletes it within a second.
_COMMIT_POLL_INTERVAL_S = 0.1
#: Maximum number of polls: a minute, since containerd first writes a large layer to a disk that may be slow.
_MAX_POLLS = 600
#: Maximum number of watched downloads and running messages. Further ones are dropped: the next node will notice.
_MAX_WATCHED = 256


@dataclass(eq=False)
class Rejections:
    """Finds the relayed layers that containerd rejects, and tells their holders. No method blocks."""

    store: ContentStore
    recent: RecentDownloads
    membership: Membership
    peers: Peers

    def __post_init__(self) -> None:
        self._greenlets = Pool(_MAX_WATCHED)

    def request(self, digest: Digest, holders: Collection[str]) -> None:
        """Ask the members with these names to verify the blob again."""
        if not self._greenlets.full():
            self._greenlets.spawn(self._send, digest, frozenset(holders))

    def is_downloading(self, digest: Digest) -> bool:
        """Return whether the store shows a download of this blob."""
        return self.store.ingest(digest) is not None

    def watch(self, digest: Digest, holders: Collection[str], *, was_downloading: bool = False) -> None:
        """Record that these members have sent a client the whole blob. If containerd rejects it, ask them to verify it.

        `was_downloading` is `is_downloading` from before the last byte was sent: containerd may have deleted it since.
        """
        self.recent.record_unverified(digest, holders)
        # Watch for a rejection only if the store shows a download of the blob. Without a download, the client is not
        # containerd, or its verdict can't be seen, and the missing blob would look like a rejection.
        if (was_downloading or self.is_downloading(digest)) and not self._greenlets.full():
            self._greenlets.spawn(self._watch, digest, frozenset(holders))

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._greenlets.kill()

    def _watch(self, digest: Digest, holders: frozenset[str]) -> None:
        for _ in range(_MAX_POLLS):
            gevent.sleep(_COMMIT_POLL_INTERVAL_S)
            # Check whether the download has ended before checking whether the blob exists. In the other order, a commit
            # between the two would look like a rejection.
            has_ended = not self.is_downloading(digest)
            if not self.recent.awaits(digest) or self.store.reader.state(digest) is not None:
                return
            if has_ended:
                break
        log.warning("containerd did not accept a layer from peers", digest=str(digest), peers=sorted(holders))
        self.recent.record_rejection(digest)
        for name in holders:  # their other layers may be wrong too
            self.peers.health.put_on_probation(name)
        self._send(digest, holders)

    def _send(self, digest: Digest, holders: frozenset[str]) -> None:
        for member in [each for each in self.membership.members() if each.name in holders]:
            try:
                self.peers.post(member, f"{REJECTIONS_PREFIX}/rehash", str(digest).encode(), 0)
            except PeerError as error:
                log.info("holder not asked to verify a blob", digest=str(digest), reason=str(error))
