"""The table of containerd's leases. No other part of the mirror reads them.

The table lists the leases before the mirror responds to the first request of a pull. That pull's lease is then alive
for certain, so not even a pull of a few milliseconds is missed. After that, polls show what each lease lists, and when
it ends.

A *start* (`PullStart`) is the first request of a pull, which asks for the image's name. A lease *lists* the digests
that its pull has begun to download.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache

from gevent.pool import Pool

from app.content.store import ContentStore
from app.content.values import Image, NotFound, StoreError
from app.oci.key import Digest, Key
from app.pulls.settings import ABANDONED_TIMEOUT_S, LEASE_LISTING_TIMEOUT_S, RESOLVE_TIMEOUT_S
from app.pulls.start import Lease, PullStart

#: Maximum number of starts that one lease remembers. A kubelet starts up to 185 pulls within `RESOLVE_TIMEOUT_S`.
_MAX_STARTS = 256
#: Maximum number of starts that wait for containerd's list of leases. Further ones keep the state `UNCLEAR`.
_MAX_LISTINGS = 256


class Leases:
    """Call `poll` regularly while `needs_poll` is true. Use it from one hub only.

    `on_image` gets each image that the table finds before the store has reported it.
    """

    def __init__(
        self,
        store: ContentStore,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        on_image: Callable[[Key, Image], None],
    ) -> None:
        self._store = store
        self._clock = clock
        self._wall_clock = wall_clock
        self._on_image = on_image
        self._alive: dict[str, Lease] = {}
        self._ended: list[Lease] = []  # kept for a while, since the store can report their images late
        self._listings = Pool(_MAX_LISTINGS)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._listings.kill()

    @property
    def needs_poll(self) -> bool:
        """Whether a pull may still be running under one of the leases.

        A killed client leaves its lease behind for a day, so the polls stop `ABANDONED_TIMEOUT_S` after the last start.
        """
        since = self._clock() - ABANDONED_TIMEOUT_S
        return bool(self._listings) or any(it.starts and it.starts[-1].at > since for it in self._alive.values())

    def holds(self, digests: Collection[Digest]) -> bool:
        """Return whether a living lease lists one of these digests."""
        return any(not each.digests.isdisjoint(digests) for each in self._alive.values())

    def to_clock(self, unix_time: float) -> float:
        """Convert a Unix time from containerd to the monotonic clock."""
        return unix_time - self._wall_clock() + self._clock()

    def age_s(self, tag: Key, image: Image) -> float:
        """Return how long ago the earliest pull began that can have stored this image. 0 if none is known.

        The registry has resolved the tag at that time. In an outage, the most recently resolved digest of a tag wins.
        A tenant could delay a pull until the tag has moved, and let it finish just after a new attempt has begun. If
        the image got the time of that attempt, the old image would look like the latest one.
        """
        stored_at = self.to_clock(image.updated_at)
        digest = image.target.digest
        now = self._clock()
        leases = (each for each in (*self._alive.values(), *self._ended) if digest in (each.digests or each.awaited))
        starts = (start for each in leases if stored_at <= each.ended_at for start in each.starts)
        return now - min((start.at for start in starts if start.key == tag and start.at <= stored_at), default=now)

    def stored(self, key: Key, image: Image) -> None:
        """Record that containerd has named an image."""
        stored_at = self.to_clock(image.updated_at)
        for lease in (*self._alive.values(), *self._ended):
            if lease.created_at <= stored_at <= lease.ended_at:
                lease.has_image |= image.target.digest in lease.digests
                for start in lease.starts:
                    start.has_digest |= start.key == key and start.at <= stored_at

    # -- calls of containerd --

    def find_leases(self, start: PullStart) -> None:
        """Set `PullStart.leases`. Call this before the response. Blocks for up to `LEASE_LISTING_TIMEOUT_S`."""
        if not self._listings.full():
            self._listings.spawn(self._find_leases, start).join(LEASE_LISTING_TIMEOUT_S)

    def poll(self, wanted: Collection[Digest] = ()) -> None:
        """Update the table. Raises `StoreError`, and then no lease counts as ended.

        A lease is read only until it lists something, unless the caller looks for those with the `wanted` digests.
        """
        self._list()
        for lease in list(self._alive.values()):
            if wanted or not lease.digests:
                self._read(lease, wanted)
        self._find_awaited()

    def _find_leases(self, start: PullStart) -> None:
        """Find the leases that may belong to this start: the recent ones that did not list anything before it."""
        # Leave out the leases that list a digest already. Their pulls have resolved their names, so they can't be the
        # pull that starts now.
        resolved = {lease for lease in self._alive.values() if lease.digests}
        try:
            self._list()
        except StoreError:
            return  # the start stays unclear, and the store reports that containerd does not respond
        recent = [lease for lease in self._alive.values() if abs(start.at - lease.created_at) < RESOLVE_TIMEOUT_S]
        possible = [lease for lease in recent if lease not in resolved and len(lease.starts) < _MAX_STARTS]
        unclaimed = [lease for lease in possible if not lease.is_claimed]
        # If a start has only one possible lease, it claims that lease, and later starts ignore the lease. A pull has
        # failed only when all its possible leases have ended, so without claims, a failed pull on a busy node would
        # look alive for as long as the pulls around it run. A start claims nothing if the list of leases comes too
        # late: the client has its response by then, so its own lease may be gone, and the remaining lease may be
        # another pull's.
        if len(unclaimed) == 1 and self._clock() - start.at < LEASE_LISTING_TIMEOUT_S:
            unclaimed[0].is_claimed = True
        # A lease has no image name, so the mirror matches leases to pulls only by their time, and can be wrong. It may
        # have given this pull's lease to an earlier request of a client that has no lease. So if all recent leases are
        # given to other pulls, still consider all of them for this pull. Otherwise the mirror could not see from the
        # lease whether this pull is still waiting or has failed.
        start.leases = unclaimed or possible
        for lease in start.leases:
            lease.starts.append(start)

    def _list(self) -> None:
        # Only leases that were known before the call can count as ended. Another greenlet may add a newer lease during
        # the call. This listing lacks that lease, so its running pull would count as ended.
        known = list(self._alive.values())
        listed = self._store.leases()
        for name, created_at in listed.items():
            self._alive.setdefault(name, Lease(name, self.to_clock(created_at)))
        for lease in known:
            if lease.id not in listed:
                self._end(lease)
        self._ended = [each for each in self._ended if self._clock() - each.ended_at < RESOLVE_TIMEOUT_S]

    def _read(self, lease: Lease, wanted: Collection[Digest]) -> None:
        try:
            digests = self._store.leased(lease.id)
        except NotFound:
            self._end(lease)
        except StoreError:
            # If a lease can't be read, assume that its pull may have a digest, and go on. A tenant's lease can be too
            # large to read, and must not keep the other leases from being polled.
            lease.may_have_digest = True
        else:
            lease.digests |= digests.intersection(wanted) if lease.digests else digests
            lease.may_have_digest |= bool(digests)

    def _find_awaited(self) -> None:
        """For each empty lease, record the manifests of other pulls that it may be waiting for (`Lease.awaited`)."""
        locked = cache(self._store.locked_manifests)
        for lease in list(self._alive.values()):
            # Record the awaited manifests only for a young lease. The lease of a pull that hangs would otherwise
            # collect the manifests of all later pulls. `age_s` would then date a new image by the start of the hanging
            # pull, and make the image look old.
            if lease.starts and not lease.digests and self._clock() - lease.created_at < RESOLVE_TIMEOUT_S:
                with suppress(StoreError):
                    lease.awaited |= locked()
                    holders = (each for each in self._alive.values() if not each.digests.isdisjoint(locked()))
                    lease.may_have_digest |= any(_repositories(each) & _repositories(lease) for each in holders)

    def _end(self, lease: Lease) -> None:
        """Record that a lease is gone. Raises `StoreError`.

        containerd stores the image before it ends the lease, but on a busy node the event can be seconds late. Without
        this lookup, a pull that has succeeded would count as failed.
        """
        for key in dict.fromkeys(start.key for start in lease.starts):
            with suppress(NotFound):
                self._on_image(key, self._store.look_up(key))
        if self._alive.get(lease.id) is lease:
            del self._alive[lease.id]
            lease.ended_at = self._clock()
            if lease.starts:
                self._ended.append(lease)


def _repositories(lease: Lease) -> set[tuple[str, str]]:
    return {(start.key.registry, start.key.repository) for start in lease.starts}
