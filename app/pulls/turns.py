"""Lets a crowd of pulls begin in turn, so that containerd does not choke on it.

Once a pull has its digest, containerd lists all downloads of the node for it every 0.3 s, to report its progress
(`core/transfer/local/progress.go`). With a hundred pulls, one round takes longer than that, and the pulls stall, even
without a mirror. The mirror's own work makes that happen sooner.

A pull does not poll before it has its digest. So in a crowd, we delay the response to its resolve request while the
manifests of other pulls are waiting for a download slot. The pull would only wait behind them instead.

containerd creates a download's file before it waits for a slot, and we learn of a pull with its manifest's request. So
a download that belongs to no known pull is *queued*. If each pull has slots of its own, as with `use_local_image_pull`
or `discard_unpacked_layers`, no manifest is ever queued, and a delay would gain nothing.
"""

from collections.abc import Callable
from contextlib import suppress

import gevent
from gevent.lock import Semaphore

from app.content.store import ContentStore
from app.content.values import StoreError
from app.limits import DOWNLOAD_SLOTS
from app.oci.entry import Entry
from app.oci.key import Digest
from app.pulls.leases import Leases
from app.source import Query

#: This many pulls may begin at once without a turn. By default, a kubelet begins ten at once.
MAX_PULLS_WITHOUT_TURNS = 10
#: The next pull may begin when at most this many downloads are queued. They fill the slots until it has its digest.
MAX_QUEUED_DOWNLOADS = DOWNLOAD_SLOTS
#: A turn takes at least this long, since its download shows only after the registry has resolved the name.
TURN_S = 0.02
#: containerd gives up on a response after 30 s, and in an outage the rest of the request needs some of that.
MAX_WAIT_S = 15.0
#: An older download does not count. It may be left over from a cancelled pull, and would hold up every crowd.
MAX_DOWNLOAD_AGE_S = 5.0


class Turns:
    """Call `await_turn` before anything records the request, so that the pull counts as having begun only then.

    Otherwise the wait would look like a registry that hangs, and would make a tag's confirmation older than it is.
    """

    def __init__(
        self, store: ContentStore, leases: Leases, has_known_pull: Callable[[Digest], bool], clock: Callable[[], float]
    ) -> None:
        self._has_known_pull = has_known_pull
        self._store = store
        self._leases = leases
        self._clock = clock
        self._turn = Semaphore()
        self._first_seen_at: dict[Digest, float] = {}

    def await_turn(self, query: Query) -> None:
        """Blocks for up to `MAX_WAIT_S` if the query begins a pull that would join a crowd's downloads."""
        if not self._must_take_turn(query):
            return
        with gevent.Timeout(MAX_WAIT_S, exception=False), self._turn:
            gevent.sleep(TURN_S)
            while self._count_queued_downloads() > MAX_QUEUED_DOWNLOADS:
                gevent.sleep(TURN_S)

    def _must_take_turn(self, query: Query) -> bool:
        # containerd 1.x does not poll like that. At the last entry, a pull has had its turn.
        if not query.begins_pull or (query.containerd_major or 0) < 2 or query.entry is Entry.LAST:
            return False
        if self._leases.count_new_pulls() <= MAX_PULLS_WITHOUT_TURNS:
            return False

        # With `imagePullPolicy: Always`, most pulls are for an image that the node has, and need no slot.
        with suppress(StoreError):
            self._store.resolve(query.key)
            return False
        return True

    def _count_queued_downloads(self) -> int:
        now = self._clock()
        queued = (digest for digest in self._store.ingests() if not self._has_known_pull(digest))
        self._first_seen_at = {digest: self._first_seen_at.get(digest, now) for digest in queued}
        return sum(now - seen_at < MAX_DOWNLOAD_AGE_S for seen_at in self._first_seen_at.values())
