"""Decides from a request's failures how long it waits for a source, and when it gives that source up.

A holder that is slow or busy may still be the best there is, so one failure rarely rules it out. Instead, the request
has one clock for all its holders, which shows the *lost time*: the seconds since they began to fail it. The clock sets
the timeout of each turn, and at `UNRESPONSIVE_TIMEOUT_S` each holder that has failed is *hopeless*.

The examples assume a `HOLDER_TIMEOUT_S` of 1 s and an `UNRESPONSIVE_TIMEOUT_S` of 20 s.

- **Both holders are frozen from the start.** We wait 1 s for the first, since the second is still untried. From then
  on, each turn may take as long as we have lost so far: about 1, 2, 4 and 8 s. After 20 s, both are hopeless.
- **The only holder sends slowly.** Each turn that brings `DELIVERY_BYTES` sets the clock back, so we stay with it.
- **The only holder is busy.** It is hopeless after 20 s too, unless it is busy sending other content to this node.

This module knows nothing of the holders' order, and drops none itself. `holder_rounds.py` does both.
"""

from collections import Counter
from collections.abc import Sequence

from app.fetch import settings
from app.fetch.plan.steps import ContentRequest, Failed, FetchContext, RemoteSource, SourceFailure
from app.peers.health import DELIVERY_BYTES, UNRESPONSIVE_TIMEOUT_S, PeerHealth, PeerState


class Patience:
    """What has gone wrong with the sources of one request, and how much more it puts up with."""

    def __init__(self, request: ContentRequest, context: FetchContext, health: PeerHealth) -> None:
        self._request = request
        self._context = context
        self._health = health

        #: How each holder has failed last. A holder that has not failed has no entry.
        self._last_failures: dict[RemoteSource, SourceFailure] = {}
        #: For each source's name, how many bodies in a row have broken off after only a few bytes.
        self._broken_bodies: Counter[str] = Counter()
        #: When the lost time began, or None while no time is being lost.
        self._lost_since: float | None = None

    # -- what has gone wrong --

    def has_failed(self, holder: RemoteSource) -> bool:
        return holder in self._last_failures

    def is_busy(self, holder: RemoteSource) -> bool:
        return self._last_failures.get(holder) is SourceFailure.BUSY

    def is_slow(self, holder: RemoteSource) -> bool:
        return self._last_failures.get(holder) is SourceFailure.SLOW

    @property
    def has_run_out(self) -> bool:
        return self._lost_s >= UNRESPONSIVE_TIMEOUT_S

    @property
    def _lost_s(self) -> float:
        return 0.0 if self._lost_since is None else self._context.now - self._lost_since

    def record_failure(self, source: RemoteSource, failed: Failed, began_at: float) -> None:
        """Record that a source has failed, or was slow, in an action that `began_at` this time."""
        # If the source has delivered before it failed, the time up to now was not lost.
        stalled_at = began_at
        if failed.new_bytes >= DELIVERY_BYTES:
            self.clear_lost_time()
            stalled_at = self._context.now

        # A parent's failure does not start the holders' clock. We count it as a broken body whatever its cause.
        if source.is_parent:
            self._count_broken_body(source, failed)
            return

        # To lack the content is no fault.
        if failed.cause is SourceFailure.ABSENT:
            self._last_failures.pop(source, None)
            return

        self._last_failures[source] = failed.cause
        if self._lost_since is None or stalled_at < self._lost_since:
            self._lost_since = stalled_at
        if failed.cause is SourceFailure.CLOSED:
            self._count_broken_body(source, failed)

    def forgive_time_if_busy_with_us(self, holder: RemoteSource) -> None:
        # If the holder is busy sending another layer to this very node, no time is lost, for any holder. Otherwise a
        # layer would go to the registry only because the layer before it takes long.
        # Case: `test_a_client_waits_behind_its_own_download`.
        if self.is_busy(holder) and self._health.is_delivering(holder.name):
            self._lost_since = self._context.now

    def clear_lost_time(self) -> None:
        self._lost_since = None

    def _count_broken_body(self, source: RemoteSource, failed: Failed) -> None:
        if failed.new_bytes >= settings.MIN_USEFUL_BYTES:
            self._broken_bodies[source.name] = 0
        else:
            self._broken_bodies[source.name] += 1

    # -- how long to wait --

    def has_better_choice(self, other_holders: Sequence[RemoteSource]) -> bool:
        """Return whether one of these holders is untried or only busy."""
        return any(not self.has_failed(holder) or self.is_busy(holder) for holder in other_holders)

    def last_resort_timeout_s(self, *, is_only_holder: bool) -> float:
        """Return the time limit of a holder's turn when there is no better choice."""
        # Wait as long again as we have lost already, or a holder on a congested link could never respond in time. But
        # don't wait beyond the moment at which it is hopeless. If that is after 20 s, a turn gets 8 s after 8 lost
        # seconds, and only 4 s after 16. Case: `test_without_a_registry_patience_grows_for_a_congested_holder`.
        lost_s = self._lost_s
        growing_timeout_s = min(lost_s, UNRESPONSIVE_TIMEOUT_S - lost_s)

        if is_only_holder and not self._request.is_lookup:
            return max(growing_timeout_s, settings.ONLY_HOLDER_TIMEOUT_S)
        return max(growing_timeout_s, settings.HOLDER_TIMEOUT_S)

    # -- when to give up --

    def is_ruled_out_by(self, source: RemoteSource, cause: SourceFailure) -> bool:
        """Return whether the failure that we have just recorded is this source's last."""
        if cause is SourceFailure.WRONG:
            return True
        breaks_too_often = self._broken_bodies[source.name] >= settings.MAX_BROKEN_BODIES

        # A parent may only have sent all the bytes that it has so far, so the coordinator may assign it again after a
        # single failure. But if it is unreachable, its machine has vanished, and waiting for it is useless.
        if source.is_parent:
            return breaks_too_often or cause is SourceFailure.UNREACHABLE

        # While the registry is down, keep a holder whose bodies break off. Dropping it could fail the pull.
        # Case: `test_a_holder_is_dropped_for_repeated_breaks_except_in_an_outage`.
        return cause is SourceFailure.CLOSED and breaks_too_often and not self._context.registry_has_failed

    def check_is_hopeless(self, holder: RemoteSource, *, is_body_open: bool) -> bool:
        """Return whether a holder deserves no further turn. This may start a check of the registry."""
        context = self._context
        health = self._health

        if self.has_failed(holder) and self.has_run_out:
            return True

        # Give up a holder that is known to be unreachable, or it would delay each layer anew. Keep it only if the pull
        # has no other source, or for a short time while the registry's state is unknown.
        # Case: `test_unreachable_holders_are_not_awaited_for_each_layer`.
        if health.state(holder.name) is PeerState.UNRESPONSIVE and not is_body_open:
            if context.depends_on_peers:
                return False
            was_lost_long_ago = health.outage_s(holder.name) >= settings.LOST_HOLDER_TIMEOUT_S
            return was_lost_long_ago or context.check_registry_works()

        # A lookup has no deadline that would end the wait for a slow holder. So give that holder up at once if the
        # registry works. Case: `test_a_head_request_soon_gives_up_a_frozen_holder`.
        return self._request.is_lookup and self.is_slow(holder) and context.check_registry_works()
