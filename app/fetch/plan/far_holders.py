"""The zone rule: when a request may use a *far* holder, which is one in another zone.

Traffic between zones costs money. If 100 nodes of zone A need a layer that only zone B has, one of them should copy it
across the border, and the other 99 from that one. The coordinator arranges this. So a request normally holds its far
holders back, and only names one of them to the coordinator, which may then assign it as the parent.
Case: `test_a_far_holders_layer_enters_the_zone_only_once`.

The rule covers only `Searched.holders`. If a search finds none, a peer whose probe has failed, or was answered with
"busy", joins the queue whatever its zone is.
"""

from dataclasses import dataclass, field

from app.fetch.plan.steps import ContentRequest, FetchContext, RemoteSource
from app.limits import SMALL_BYTES
from app.peers.health import PeerHealth, PeerState
from app.peers.tags import zone
from gossip.membership import Member


@dataclass(slots=True)
class FarHolders:
    """The holders that one request holds back. Each `release_…` method gives up either all of them, or none."""

    _request: ContentRequest
    _context: FetchContext
    _health: PeerHealth
    _held_back: list[RemoteSource] = field(default_factory=list)

    @property
    def held_back(self) -> tuple[RemoteSource, ...]:
        return tuple(self._held_back)

    def must_hold_back(self, member: Member, *, has_peer_failed: bool) -> bool:
        """Return whether a holder that a search has just found must stay out of the queue."""
        own_zone = self._request.own_zone
        is_far = own_zone != "" and zone(member) not in ("", own_zone)
        if not is_far:
            return False

        # For small content, the coordinator costs more than it saves. An unknown size counts as small.
        # Case: `test_small_layers_come_straight_from_a_far_holder`.
        if self._context.content_size <= SMALL_BYTES:
            return False

        # Without a coordinator there is nothing to wait for, and after a failure, any holder is welcome.
        return self._request.may_use_parent and not has_peer_failed

    def hold_back(self, holder: RemoteSource) -> None:
        self._held_back.append(holder)

    def release_if_one_is_unresponsive(self) -> list[RemoteSource]:
        # Only a queued holder can be dropped. If a dead one stayed here, we would keep naming it to the coordinator,
        # which would keep assigning it as the parent. Case: `test_a_client_leaves_a_dead_far_holder_for_the_registry`.
        if any(self._health.state(holder.name) is PeerState.UNRESPONSIVE for holder in self._held_back):
            return self._release_all()
        return []

    def release_after_wait(self, *, has_other_holders: bool) -> list[RemoteSource]:
        # The coordinator has not helped. If no other holder is left either, a far one is better than the registry.
        return [] if has_other_holders else self._release_all()

    def release_after_failure(self) -> list[RemoteSource]:
        # A holder has failed and was not just busy, or a source was dropped. The pull could now stall, which is worse
        # than the cost of the traffic. Case: `test_a_far_holder_replaces_a_frozen_near_one`.
        return self._release_all()

    def _release_all(self) -> list[RemoteSource]:
        released = self._held_back
        self._held_back = []
        return released
