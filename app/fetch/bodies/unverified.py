"""The body of a large layer: as fast and cheap as possible, and left to containerd to verify.

It comes from one peer, whose link may be slower than ours. If so, we switch to *stripes*: the rest is cut into ranges
of `STRIPE_BYTES`, which several holders send at once. Each has its own `Fetch`, and waits in memory for its turn. With
three idle holders at 200 Mbit/s, 96 MB took 2.4 s instead of 5.2 s.
"""

import os
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from math import inf

from gevent.pool import Pool

from app.fetch import settings
from app.fetch.bodies.budget import ByteBudget
from app.fetch.fetch import Fetch
from app.fetch.rejections import Rejections
from app.net.tls_socket import AnySocket
from app.source import Interrupted, Span
from app.transfer.scheduler import FairScheduler
from app.transfer.sockets import send_all
from gossip.membership import Member

#: Each body has a buffer of this size. It fits into the processor's cache.
_SLICE_BYTES = 256 * 1024


@dataclass(eq=False, slots=True)
class UnverifiedBody:
    """A `Body` with unverified bytes."""

    fetch: Fetch
    rejections: Rejections
    #: Lets the node's large bodies take turns.
    scheduler: FairScheduler
    stripe_budget: ByteBudget
    max_stripe_holders: int
    sent: int = 0

    def send_to(self, client: AnySocket) -> None:
        fetch = self.fetch
        digest = fetch.descriptor.digest
        reaches_end_of_blob = fetch.position.offset + fetch.position.remaining == fetch.descriptor.size
        was_downloading = self.rejections.is_downloading(digest)  # after a rejection, it would be too late to ask

        self.scheduler.running_bodies += 1
        try:
            with ExitStack() as stripe_memory:
                stripe_holders = self._relay_until_stripes(client, stripe_memory)
                if stripe_holders is not None:
                    self._send_stripes(client, stripe_holders)
        finally:
            self.scheduler.running_bodies -= 1

        if reaches_end_of_blob:  # the client has all bytes, some perhaps from an earlier response
            self.rejections.watch_for_rejection(digest, fetch.recorder.senders, was_downloading=was_downloading)

    def close(self) -> None:
        """See `Body`. If the peer's body was not read to its end, the connection is closed."""
        self.fetch.close()

    def _relay_until_stripes(self, client: AnySocket, stripe_memory: ExitStack) -> Sequence[Member] | None:
        """Send all bytes and return None, or stop early and return the holders that should send the rest.

        The memory for their stripes is then reserved until `stripe_memory` is closed.
        """
        fetch = self.fetch
        began_at = time.monotonic()
        waited_before_s = fetch.recorder.waited_s
        has_tried_stripes = False

        buffer = memoryview(bytearray(min(_SLICE_BYTES, fetch.position.remaining)))
        while fetch.position.remaining:
            if not has_tried_stripes and _would_stripes_help(
                sent_bytes=self.sent,
                remaining_bytes=fetch.position.remaining,
                elapsed_s=time.monotonic() - began_at,
                waited_for_peer_s=fetch.recorder.waited_s - waited_before_s,
            ):
                has_tried_stripes = True
                holders = fetch.healthy_holders()[: self.max_stripe_holders]
                if len(holders) > 1 and self.stripe_budget.take(_memory_for_stripes(holders)):
                    stripe_memory.callback(self.stripe_budget.give_back, _memory_for_stripes(holders))
                    return holders

            self._relay_one_slice(client, buffer)
            if fetch.position.remaining:
                self.scheduler.wait_for_turn()  # for our next turn
        return None

    def _relay_one_slice(self, client: AnySocket, buffer: memoryview) -> None:
        count = self.fetch.read_into(buffer)
        if not count:
            return
        send_all(client, buffer[:count])

        # Yield the processor after the first bytes, which wake the client up. On a machine with few processors, the
        # client would otherwise run only after this process has sent all that has arrived, and the transfer would take
        # twice as long. See `hit at a peer: layer` of `bench.dataplane`.
        if not self.sent:
            os.sched_yield()
        self.sent += count

    def _send_stripes(self, client: AnySocket, holders: Sequence[Member]) -> None:
        """Send the rest of the body. Raises `Interrupted`."""
        fetch = self.fetch
        fetch.recorder.record_switch_to_stripes()
        downloader = _StripeDownloader(fetch, holders, all_holders=fetch.healthy_holders())
        start = fetch.position.offset
        stop = start + fetch.position.remaining
        fetch.close()  # each stripe makes its own request

        # This must be a generator: a peer can claim any size, and a list of its stripes could fill the memory.
        size = settings.STRIPE_BYTES
        spans = (Span(first, min(first + size, stop)) for first in range(start, stop, size))

        # Queue one stripe less than the budget allows, because the stripe that is being sent is in memory too.
        max_queued = len(holders) * settings.STRIPES_PER_HOLDER - 1
        pool = Pool(len(holders))
        stripes = pool.imap(downloader.download_stripe, spans, maxsize=max_queued)
        try:
            for stripe in stripes:
                if isinstance(stripe, Interrupted):
                    raise stripe
                fetch.position.record_bytes(len(stripe))
                self._send_from_memory(client, stripe)
        finally:
            stripes.kill()
            pool.kill()

    def _send_from_memory(self, client: AnySocket, content: bytes) -> None:
        view = memoryview(content)
        for start in range(0, len(content), _SLICE_BYTES):
            client.sendall(view[start : start + _SLICE_BYTES])
            self.scheduler.wait_for_turn()
        self.sent += len(content)


class _StripeDownloader:
    """Divides the stripes of a body among `holders`. If one fails, the next of `all_holders` sends its stripe."""

    def __init__(self, fetch: Fetch, holders: Sequence[Member], all_holders: Sequence[Member]) -> None:
        self._fetch = fetch
        self._holders = holders
        self._all_holders = all_holders
        # By the holder's name: how many stripes it is sending, and how long its last one took.
        self._running_stripes: Counter[str] = Counter()
        self._last_stripe_s: dict[str, float] = {}

    def download_stripe(self, span: Span) -> bytes | Interrupted:
        """Return the bytes of a stripe, or why it could not be downloaded. Runs in its own greenlet."""
        began_at = time.monotonic()
        chosen = self._choose_holder()
        chosen_first = sorted(self._all_holders, key=lambda holder: holder is not chosen)

        self._running_stripes[chosen.name] += 1
        try:
            with closing(self._fetch.new_stripe(span, chosen_first)) as stripe:
                return b"".join(stripe.read_pieces(_SLICE_BYTES))
        except Interrupted as error:
            return error
        finally:
            self._running_stripes[chosen.name] -= 1
            self._last_stripe_s[chosen.name] = time.monotonic() - began_at

    def _choose_holder(self) -> Member:
        """Return the first idle holder that is not much slower than the fastest one, or else the fastest one."""
        # A holder that has not sent a stripe yet counts as fast enough, so that each gets a first one.
        fastest_s = min(self._last_stripe_s.values(), default=inf)
        for holder in self._holders:
            is_idle = not self._running_stripes[holder.name]
            is_fast_enough = self._last_stripe_s.get(holder.name, 0.0) < settings.MAX_STRIPE_SLOWDOWN * fastest_s
            if is_idle and is_fast_enough:
                return holder
        return min(self._holders, key=lambda holder: self._last_stripe_s.get(holder.name, inf))


def _would_stripes_help(*, sent_bytes: int, remaining_bytes: int, elapsed_s: float, waited_for_peer_s: float) -> bool:
    is_speed_known = sent_bytes >= settings.SPEED_SAMPLE_BYTES or elapsed_s >= settings.SPEED_SAMPLE_TIMEOUT_S
    is_slow = sent_bytes < settings.FAST_BYTES_PER_S * elapsed_s
    is_peer_the_limit = waited_for_peer_s > settings.MIN_WAITING_FRACTION * elapsed_s
    is_much_left = remaining_bytes >= settings.SPEED_SAMPLE_BYTES
    return is_speed_known and is_slow and is_peer_the_limit and is_much_left


def _memory_for_stripes(holders: Sequence[Member]) -> int:
    return len(holders) * settings.STRIPES_PER_HOLDER * settings.STRIPE_BYTES
