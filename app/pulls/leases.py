"""The table of containerd's leases. No other part of the mirror reads them.

The table lists the leases before the mirror responds to the first request of a pull. That pull's lease is then alive
for certain, so not even a pull of a few milliseconds is missed. After that, polls show what each lease lists, and when
it ends.

A lease *lists* the digests that its pull has begun to download.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache
from math import inf

import gevent
from gevent.event import Event
from gevent.pool import Group

from app.content.store import ContentStore
from app.content.values import Image, NotFound, StoreError
from app.oci.key import Digest, Key
from app.pulls.resolve import Lease, ResolveRequest
from app.pulls.settings import ABANDONED_TIMEOUT_S, LEASE_LISTING_TIMEOUT_S, RESOLVE_TIMEOUT_S

#: Maximum number of names that one lease remembers. A kubelet begins up to 185 pulls within `RESOLVE_TIMEOUT_S`. The
#: first ones stay, and a pull's own request comes milliseconds after its lease. So a flood of requests can't displace
#: it.
_MAX_REQUESTS = 256
#: Minimum time between two listings for resolve requests. All requests that arrive meanwhile share the next one. With
#: `--open`, any client could otherwise keep containerd busy.
_LISTING_INTERVAL_S = 0.01
#: Maximum number of images that are looked up when a lease ends. For further names, the event of the image must do.
_MAX_LOOKUPS = 32
#: A pull that is quicker than this may end before a poll has read its lease.
_QUICK_PULL_TIMEOUT_S = 5.0
#: An image's time may be this far in the future. Beyond it, the clock was set back, and the image is an old one.
_MAX_CLOCK_ERROR_S = 1.0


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
        #: The requests that wait for the next listing, each with the event that ends its wait.
        self._waiting: dict[ResolveRequest, Event] = {}
        self._listings = Group()
        self._is_listing = False

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._listings.kill()

    @property
    def needs_poll(self) -> bool:
        """Whether a pull may still be running under one of the leases.

        A killed client leaves its lease behind for a day, so the polls stop `ABANDONED_TIMEOUT_S` after it began.
        """
        since = self._clock() - ABANDONED_TIMEOUT_S
        return bool(self._waiting) or any(it.requests and it.created_at > since for it in self._alive.values())

    def lists_any(self, digests: Collection[Digest]) -> bool:
        """Return whether a living lease lists one of these digests."""
        return any(not each.digests.isdisjoint(digests) for each in self._alive.values())

    def stored_at(self, image: Image) -> float:
        """Return when containerd has stored this image, by the monotonic clock."""
        at = self._to_clock(image.updated_at)
        return at if at <= self._clock() + _MAX_CLOCK_ERROR_S else -inf

    def began_at(self, name: Key, image: Image) -> float | None:
        """Return when the earliest pull began that can have stored this image. None if none has, as for an import.

        The registry has resolved the name at that time. In an outage, the most recently resolved digest of a tag wins.
        A tenant could delay a pull until the tag has moved, and let it finish just after a new attempt has begun. If
        the image got the time of that attempt, the old image would look like the latest one.
        """
        if image.is_imported:
            return None  # by the leases alone, it could look like the result of a pull that waits for the same name
        stored_at = self.stored_at(image)
        digest = image.target.digest
        times = []
        for lease in self._leases_at(stored_at):
            is_own = digest in (lease.digests or lease.awaited)
            request = lease.requests.get(name)
            if request is None and is_own and len(lease.requests) >= _MAX_REQUESTS:
                times.append(lease.created_at)  # a flood may have kept the request out after all
            elif request and request.at <= stored_at and (is_own or _may_be_quick(lease, stored_at - request.at)):
                times.append(request.at)
        return min(times, default=None)

    def record_image(self, key: Key, image: Image) -> None:
        """Record that containerd has named an image."""
        stored_at = self.stored_at(image)
        for lease in self._leases_at(stored_at):
            if (request := lease.requests.get(key)) and request.at <= stored_at:
                request.has_digest = request.has_image = True
        # The kubelet may have tried other secrets first. Those attempts have ended, and their pod has its image.
        for request in (each.requests[key] for each in self._ended if key in each.requests):
            request.has_digest |= request.at <= stored_at < request.at + _QUICK_PULL_TIMEOUT_S

    def requests_of(self, name: Key) -> list[ResolveRequest]:
        """Return the requests with this name whose pulls may still be running."""
        return [each.requests[name] for each in self._alive.values() if name in each.requests]

    def requests_listing(self, digest: Digest | None) -> list[ResolveRequest]:
        """Return the requests that may own a living lease which lists this digest."""
        return [
            request for each in self._alive.values() if digest in each.digests for request in each.requests.values()
        ]

    def resolving(self, name: Key) -> list[ResolveRequest]:
        """Return the requests with this name whose pulls may still wait for a digest.

        `Lease.awaited` is no proof of a digest. A pull that hangs collects it too, and if its image then came from the
        cluster unnoticed, it would end the outage. Case: `test_a_pull_that_hangs_on_a_busy_node`.
        """
        return [each.requests[name] for each in self._alive.values() if name in each.requests and not each.digests]

    def _leases_at(self, at: float) -> list[Lease]:
        return [each for each in (*self._alive.values(), *self._ended) if each.created_at <= at <= each.ended_at]

    def _to_clock(self, unix_time: float) -> float:
        return unix_time - self._wall_clock() + self._clock()

    # -- calls of containerd --

    def attach_leases(self, request: ResolveRequest) -> ResolveRequest:
        """Set `ResolveRequest.leases`. Call this before the response. Blocks for up to `LEASE_LISTING_TIMEOUT_S`.

        Return the request, or an earlier one if this one only repeats it: containerd does so after each 401 or 429,
        and at the mirror's next entry. Each of its leases then knows the name already.
        """
        listed = self._waiting[request] = Event()
        if not self._is_listing:
            self._is_listing = True
            self._listings.spawn(self._serve_requests)
        listed.wait(LEASE_LISTING_TIMEOUT_S)
        earlier = [each.requests[request.key] for each in request.leases]
        return max(earlier, key=lambda each: each.at) if earlier and request not in earlier else request

    def poll(self, wanted: Collection[Digest] = ()) -> None:
        """Update the table. Raises `StoreError`, and then no lease counts as ended.

        A lease is read only until it lists something, unless the caller looks for those with the `wanted` digests.
        """
        self._list()
        for lease in list(self._alive.values()):
            if wanted or not lease.digests:
                self._read(lease, wanted)
        self._record_awaited()

    def _serve_requests(self) -> None:
        """List the leases for as long as requests are waiting. Each request gets a listing that began after it."""
        try:
            while batch := list(self._waiting):
                # Leave out the leases that list a digest already. Their pulls have resolved their names, so they can't
                # be a pull that begins now.
                resolved = {lease for lease in self._alive.values() if lease.digests}
                with suppress(StoreError):  # the store reports that containerd does not respond
                    self._list()
                    for request in batch:
                        self._attach(request, [each for each in self._alive.values() if each not in resolved])
                for request in batch:
                    self._waiting.pop(request).set()
                gevent.sleep(_LISTING_INTERVAL_S)
        finally:
            self._is_listing = False

    def _attach(self, request: ResolveRequest, leases: list[Lease]) -> None:
        for lease in leases:
            has_room = len(lease.requests) < _MAX_REQUESTS or request.key in lease.requests
            if has_room and abs(request.at - lease.created_at) < RESOLVE_TIMEOUT_S:
                lease.requests.setdefault(request.key, request)
                request.leases.append(lease)

    def _list(self) -> None:
        # Only leases that were known before the call can count as ended. Another greenlet may add a newer lease during
        # the call. This listing lacks that lease, so its running pull would count as ended.
        known = list(self._alive.values())
        listed = self._store.leases()
        for name, created_at in listed.items():
            self._alive.setdefault(name, Lease(name, self._to_clock(created_at)))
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
            pass  # a tenant's lease can be too large to read, and must not keep the other leases from being polled
        else:
            lease.digests |= digests.intersection(wanted) if lease.digests else digests

    def _record_awaited(self) -> None:
        """For each empty lease, record the manifests of other pulls that it may be waiting for (`Lease.awaited`)."""
        locked = cache(self._store.locked_manifests)
        for lease in list(self._alive.values()):
            # Record the awaited manifests only for a young lease. The lease of a pull that hangs would otherwise
            # collect the manifests of all later pulls. `began_at` would then date a new image by the beginning of the
            # hanging pull, and make the image look old.
            if lease.requests and not lease.digests and self._clock() - lease.created_at < RESOLVE_TIMEOUT_S:
                with suppress(StoreError):
                    lease.awaited |= locked()

    def _end(self, lease: Lease) -> None:
        """Record that a lease is gone. Raises `StoreError`.

        containerd stores the image before it ends the lease, but on a busy node the event can be seconds late. Without
        this lookup, a pull that has succeeded would count as failed.
        """
        # Look up only the first names. One of them is the lease's own, and with `--open` any client can add many more.
        for key in list(lease.requests)[:_MAX_LOOKUPS]:
            with suppress(NotFound):
                self._on_image(key, self._store.look_up(key))
        if self._alive.get(lease.id) is lease:
            del self._alive[lease.id]
            lease.ended_at = self._clock()
            if lease.requests:
                self._ended.append(lease)


def _may_be_quick(lease: Lease, duration_s: float) -> bool:
    """Return whether this lease may be that of a pull that has ended before a poll could see its digest."""
    return not lease.digests and duration_s < _QUICK_PULL_TIMEOUT_S
