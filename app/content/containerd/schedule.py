"""Decides when the store next lists all of containerd's images and blobs.

A listing is expensive on a large node, so it is rare while events and inotify tell us the changes. Whoever knows that
we may have missed a change requests an earlier one. There is only one due time, which a request can shorten, so a
burst of requests leads to one listing.
"""

import time

from gevent.event import Event

_LISTING_INTERVAL_S = 180.0
#: The interval while we can't watch the content root. We then learn of most new and deleted blobs only from listings.
_UNWATCHED_LISTING_INTERVAL_S = 10.0
#: The time between the two listings of `request_two_listings`.
_SECOND_LISTING_DELAY_S = 1.5
#: The default delay of a requested listing.
_LISTING_DELAY_S = 1.0
#: The delay after a listing has failed.
_RETRY_DELAY_S = 0.3


class ListingSchedule:
    """The time of the next listing. One greenlet waits for it, and any greenlet may request an earlier one."""

    def __init__(self) -> None:
        #: Whether we receive containerd's events. Until then, no listing begins.
        self.is_connected = False
        #: Whether inotify tells us the changes in the content root.
        self.is_root_watched = False
        self._due_at = 0.0
        self._rescheduled = Event()
        self._is_second_listing_requested = True
        self._is_first_of_two = False  # applies to the listing that has begun last

    def request_listing(self, within_s: float = _LISTING_DELAY_S) -> None:
        """Make the next listing due after this time at the latest."""
        self._due_at = min(self._due_at, time.monotonic() + within_s)
        self._rescheduled.set()

    def request_two_listings(self) -> None:
        """Request a listing now, and another soon after it. Call this when a connection or a watch has begun.

        One listing can miss changes, since containerd's events begin a moment after the subscription. Also, the first
        blob on a new node can arrive before its directory is watched, and before containerd lists it.
        """
        self._is_second_listing_requested = True
        self.request_listing(within_s=0.0)

    def wait_and_begin(self) -> None:
        """Wait until a listing is due and containerd is connected. The caller then lists, and records the result."""
        while True:
            remaining_s = self._due_at - time.monotonic()
            if self.is_connected and remaining_s <= 0:
                break
            self._rescheduled.clear()
            self._rescheduled.wait(remaining_s if self.is_connected else None)

        # We reset the requests now, and not after the listing. A request during the listing needs another listing.
        self._is_first_of_two = self._is_second_listing_requested
        self._is_second_listing_requested = False
        self._due_at = time.monotonic() + _LISTING_INTERVAL_S

    def record_success(self) -> None:
        if self._is_first_of_two:
            self.request_listing(within_s=_SECOND_LISTING_DELAY_S)
        elif self.is_root_watched:
            self.request_listing(within_s=_LISTING_INTERVAL_S)
        else:
            self.request_listing(within_s=_UNWATCHED_LISTING_INTERVAL_S)

    def record_failure(self) -> None:
        if self._is_first_of_two:  # the retry takes its place, so the second listing is still to come
            self._is_second_listing_requested = True
        self.request_listing(within_s=_RETRY_DELAY_S)
