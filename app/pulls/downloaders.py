"""Finds the lease of the pull that is requesting a manifest, for `app/grants` and `app/tags`.

The request does not say whose it is. But containerd adds a download to its pull's lease before the request, while other
pulls of that manifest wait with theirs empty. So the *downloader* is the only lease that holds the manifest.

containerd can't search its leases by digest, so each *suspect*, a lease that may hold the manifest, takes a call. If 40
pulls begin at once, all their leases are suspects. To read them for each manifest would take 820 calls, during which
the manifests keep containerd's download slots. Two rules prevent that:

- What a lease was seen to hold rules it out for most other manifests (`_may_download`).
- If many suspects remain, the request goes on without an answer. Its search joins a *round* in the background, which
  reads each suspect once for all waiting searches.

At a late reading, the pulls that have waited for the downloader may hold the manifest too. A pull only adds to its
lease, so there are then several holders, provided that the downloader is read as well. The search finds nothing in that
case, or if a lease has ended unread. That costs a grant or early news, for which there are other sources.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

import gevent
from gevent.pool import Group

from app.content.store import ContentStore
from app.oci.key import Digest, Key, Tag
from app.pulls.leases import Leases
from app.pulls.resolve import Lease
from app.pulls.settings import MAX_RUNNING_PULLS

#: A request waits for at most this many readings, each of which takes about a millisecond on an idle node.
MAX_AWAITED_READINGS = 4
#: A round is followed by a pause of this length for each lease that it has read. So the rounds make at most 500 calls a
#: second, however many manifests are requested.
_PAUSE_PER_READING_S = 0.002
#: Maximum number of searches that wait for a round: two for each pull. Further ones find nothing.
_MAX_WAITING_SEARCHES = 2 * MAX_RUNNING_PULLS

#: What each lease holds, or None if it has ended or can't be read.
type _Readings = Mapping[Lease, set[Digest] | None]


@dataclass(eq=False, slots=True)
class DownloaderSearch:
    """The search for the downloader of one request. It may find it after the request, or never."""

    manifest: Key
    #: The leases that may still turn out to be the downloader. Empty if the search has failed.
    suspects: list[Lease]
    #: The other leases that a round must read: one of them is the downloader if we have missed its first request.
    strangers: list[Lease] = field(default_factory=list)
    downloader: Lease | None = None
    #: What the downloader held when it was found, which includes the index that has led to the manifest, if any.
    held: Collection[Digest] = ()
    _listeners: list[Callable[[Lease], None]] = field(default_factory=list)

    def when_found(self, listener: Callable[[Lease], None]) -> None:
        """Pass the downloader to `listener`, now or as soon as it is known. The listener must not block."""
        if self.downloader is None:
            self._listeners.append(listener)
        else:
            listener(self.downloader)

    def conclude(self, readings: _Readings) -> None:
        """End the search. It succeeds if exactly one of these leases holds the manifest, and that is a suspect."""
        holders = {lease: held for lease, held in readings.items() if held and self.manifest.reference in held}
        self.strangers = []
        if len(holders) != 1 or holders.keys().isdisjoint(self.suspects):
            self.suspects = []
            return

        self.suspects = list(holders)
        self.downloader, self.held = holders.popitem()
        self.downloader.repository_name = self.manifest.repository_name
        for listener in self._listeners:
            listener(self.downloader)

    def resolved_tag(self) -> Key | None:
        """Return the tag that was resolved to the manifest for the downloader. None unless exactly one name fits."""
        lease = self.downloader
        target = self.manifest.reference

        # A lease that has never been seen with the manifest alone may have an index, and the tag then points to that.
        if lease is None or {target} not in (self.held, lease.digests):
            return None

        # A pull by another digest would have begun with that one. Two tags that begin at once share their leases.
        names = [request.key for request in lease.requests_in(self.manifest.repository_name)]
        fitting = [name for name in names if isinstance(name.reference, Tag) or name.reference == target]
        if len(fitting) != 1 or not isinstance(fitting[0].reference, Tag):
            return None
        return fitting[0]


class Downloaders:
    """Runs the searches. It finds only pulls whose first request the mirror has seen."""

    def __init__(self, store: ContentStore, leases: Leases) -> None:
        self._store = store
        self._leases = leases
        #: The searches of the running round, followed by those for the next one.
        self._waiting: list[DownloaderSearch] = []
        self._rounds = Group()
        self._has_rounds_running = False

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._rounds.kill()

    def search(self, manifest: Key) -> DownloaderSearch:
        """Begin the search for a manifest that containerd is requesting now. Blocks for a few calls of containerd."""
        knows_all_leases = self._leases.await_listings(manifest.repository_name)
        possible = self._narrow_down(self._leases.alive, manifest)
        search = DownloaderSearch(manifest, [lease for lease in possible if _is_matched(lease, manifest)])

        # The downloader waits for our response, so a lease that has ended is another pull's.
        if len(search.suspects) <= MAX_AWAITED_READINGS:
            search.conclude({lease: self._leases.read(lease) for lease in search.suspects})
            return search

        # Only a pull that has opened the download can hold the manifest before it is sent. Without its repository, that
        # lease would be a suspect in all later searches, and keep them waiting for rounds too.
        for lease in search.suspects:
            if manifest.reference in lease.digests:
                lease.repository_name = manifest.repository_name

        # A round can't read a downloader that was never listed, and would take a pull that has waited for it.
        # Case: `test_a_late_search_finds_nothing_if_a_listing_is_overdue`.
        if not knows_all_leases or len(self._waiting) >= _MAX_WAITING_SEARCHES:
            search.conclude({})
            return search

        # Otherwise a pull that has only waited for a stranger would be the only holder, and get that one's login.
        # Case: `test_a_late_search_finds_nothing_if_the_downloader_has_begun_unseen`.
        search.strangers = [lease for lease in possible if not _is_matched(lease, manifest)]
        self._waiting.append(search)
        if not self._has_rounds_running:
            self._has_rounds_running = True
            self._rounds.spawn(self._run_rounds)
        return search

    def _narrow_down(self, leases: Collection[Lease], manifest: Key) -> list[Lease]:
        requested = {search.manifest.reference for search in self._waiting} | {manifest.reference}
        return [lease for lease in leases if self._may_download(lease, manifest.repository_name, requested)]

    def _may_download(self, lease: Lease, repository_name: str, requested: Collection[Digest | Tag]) -> bool:
        """Return whether the lease may be the downloader of a manifest of this repository, as far as we know."""
        if lease.repository_name:
            return lease.repository_name == repository_name

        # A pull whose first download waits for a slot can't be requesting anything else.
        is_queued = all(digest not in requested and self._store.is_being_pulled(digest) for digest in lease.digests)
        return not (lease.digests and is_queued)

    def _run_rounds(self) -> None:
        """Run rounds for as long as searches are waiting. Each search gets readings that began after its request."""
        try:
            while batch := self._waiting[:]:
                reading_count = self._run_round(batch)
                del self._waiting[: len(batch)]
                gevent.sleep(reading_count * _PAUSE_PER_READING_S)
        finally:
            self._has_rounds_running = False

    def _run_round(self, batch: Collection[DownloaderSearch]) -> int:
        """Conclude these searches, and return the number of leases that were read for them."""
        for search in batch:
            search.suspects = self._narrow_down(search.suspects, search.manifest)
            search.strangers = self._narrow_down(search.strangers, search.manifest)
        leases = dict.fromkeys(lease for search in batch for lease in search.suspects + search.strangers)
        readings = {lease: self._leases.read(lease) for lease in leases}

        # A lease that is gone may have been the downloader, and the remaining holder a pull that has waited for it.
        # Case: `test_a_late_search_finds_nothing_if_another_pull_has_got_the_manifest`.
        for search in batch:
            own_readings = {lease: readings[lease] for lease in search.suspects + search.strangers}
            search.conclude({} if None in own_readings.values() else own_readings)
        return len(readings)


def _is_matched(lease: Lease, manifest: Key) -> bool:
    """Return whether we have seen a request with which the lease's pull may have begun in this repository."""
    return bool(lease.requests_in(manifest.repository_name))
