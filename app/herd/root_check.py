"""Lets a coordinator find out whether nodes should go on waiting for an image's root.

A root that has not begun to download a blob sends no reports about it. It may be busy with other layers, but it may
also be dead, or have no need for this blob. So the coordinator asks it, once for all waiting nodes.

A root that does not respond is not lost at once. Its containerd goes on downloading while its mirror restarts or
pauses, and a new root would cost a second copy. Case: `test_a_restart_of_the_roots_mirror_costs_no_second_copy`.

| The root's mirror | The nodes |
| --- | --- |
| says yes | wait |
| first closes the connection, or is silent | wait for `PROGRESS_TTL_S` from that first failure |
| first refuses the connection | wait for that time, and for up to `MAX_RESTART_S` more |
| has stopped in order, as in an upgrade | wait as if it had refused the connection at that moment |
| is no live member for another reason | wait only for the rest of such a time, if it has begun |
| says no, or fails in another way | get `RootLost`, and one of them becomes the new root |
"""

from collections.abc import Callable
from math import inf

from app.herd import settings
from app.herd.coordinator import Coordinator
from app.herd.members import SharingMembers
from app.herd.messages import ParentRequest, Report, RootQuery, RootQueryReply
from app.herd.post import post_message
from app.limited_dict import LimitedDict
from app.oci.key import Digest
from app.peers.client import Peers
from app.peers.errors import PeerError
from app.peers.tags import node_name_of
from gossip.membership import Member, MemberState

#: The values of `PeerError.reason` that a mirror causes while it restarts or pauses.
_TRANSIENT_FAILURES = ("refused", "closed", "timeout")


class RootChecker:
    """Asks roots for this node's coordinator. `answer_locally` replies if this node is the root itself."""

    def __init__(
        self,
        coordinator: Coordinator,
        members: SharingMembers,
        peers: Peers,
        answer_locally: Callable[[RootQuery], RootQueryReply],
        clock: Callable[[], float],
    ) -> None:
        self._coordinator = coordinator
        self._members = members
        self._peers = peers
        self._answer_locally = answer_locally
        self._clock = clock
        #: The keys of the herds whose root is being asked right now.
        self.herds_in_check: set[Digest] = set()
        #: The roots whose mirror does not respond, and until when nodes wait for it to come back.
        self._grace_ends_at: LimitedDict[str, float] = LimitedDict(settings.MAX_LONG_POLLS)
        self._stopped_at: LimitedDict[str, float] = LimitedDict(settings.MAX_LONG_POLLS)

    def record_departure(self, member: Member) -> None:
        """Call this when a member has left or failed, or runs no mirror any more."""
        if member.state is not MemberState.FAILED:
            self._stopped_at[member.name] = self._clock()

    def check_root(self, root: str, request: ParentRequest) -> bool:
        """Ask the root about the request's blob, and return whether nodes should go on waiting for it. Blocks."""
        member = self._current_member(root)
        if member is None:  # it has left the gossip, but may be restarting
            # Its goodbye comes before any request can fail. Case: `test_an_upgrade_of_the_root_costs_no_second_copy`.
            stopped_at = self._stopped_at.get(root, -inf)
            grace_ends_at = self._grace_ends_at.get(root, _end_of_grace(stopped_at, request, is_machine_up=True))
            return self._clock() < grace_ends_at
        if member.name == request.node:  # a restarted node must not wait for itself
            return False

        self.herds_in_check.add(request.herd_key)
        try:
            reply = self._ask_member(member, RootQuery(request.digest, repository=request.repository))
        except PeerError as error:
            first_end = _end_of_grace(self._clock(), request, is_machine_up=error.reason == "refused")
            grace_ends_at = self._grace_ends_at.setdefault(root, first_end)
            return self._clock() < grace_ends_at and error.reason in _TRANSIENT_FAILURES
        finally:
            self.herds_in_check.discard(request.herd_key)
        self._grace_ends_at.pop(root, None)

        # A root that already has the blob, for example a base layer, will never report a download of it. So we report
        # in its name, or the waiting nodes would get no parent.
        # Case: `test_the_root_is_offered_for_layers_it_already_had`.
        if reply.size is not None:
            self._coordinator.report(_report_of_complete_blob(request, member.name, reply.size))
        return reply.is_pulled

    def _current_member(self, root: str) -> Member | None:
        """Return the member that now runs on the root's node.

        A restarted mirror has a new member name, and the old member would never respond.
        """
        named_member = self._members.member(root)
        if named_member is None:
            root_node_name = root.rpartition("-")[0]  # a member's name is that of its node, with a suffix
        else:
            root_node_name = node_name_of(named_member)
        newest_name = self._members.member_name(root_node_name)
        return self._members.member(newest_name) or named_member

    def _ask_member(self, member: Member, query: RootQuery) -> RootQueryReply:
        if member.name == self._members.own_name:
            return self._answer_locally(query)
        reply: RootQueryReply = post_message(self._peers, member, query, RootQueryReply, settings.ROOT_QUERY_TIMEOUT_S)
        return reply


def _end_of_grace(failed_at: float, request: ParentRequest, *, is_machine_up: bool) -> float:
    """Return until when nodes wait for a root whose mirror has not responded since this time."""
    ends_at = failed_at + settings.PROGRESS_TTL_S

    # On a machine that is still up, the mirror also gets the time that the pull can spare.
    if is_machine_up:
        ends_at += min(request.spare_ms / 1000, settings.MAX_RESTART_S)
    return ends_at


def _report_of_complete_blob(request: ParentRequest, holder: str, size: int) -> Report:
    return Report(
        digest=request.digest,
        node=holder,
        offset=size,
        total=size,
        upstream=False,
        received=0,
        complete=True,
        ended=False,
        repository=request.repository,
    )
