"""The members that share downloads, and the coordinators among them."""

import hashlib
from collections.abc import Callable, Collection, Sequence
from enum import Flag, auto

from app.herd.settings import MAX_COORDINATORS
from app.oci.key import Digest
from app.peers.cells import cell_of
from app.peers.tags import node_name, sharing_since, zone
from gossip.membership import Member, Membership


class Level(Flag):
    """The coordinators that know of a download. A cell's gate has both levels."""

    CELL = auto()
    CLUSTER = auto()


GATE = Level.CELL | Level.CLUSTER


def coordinator_rank(digest: Digest, member_name: str) -> bytes:
    """Return a member's place among the coordinators of a digest. The member with the lowest one is asked first."""
    return hashlib.blake2b(f"{digest} {member_name}".encode()).digest()


class SharingMembers:
    """Tables of the live members. They are updated only when the list changes, since that takes long."""

    def __init__(self, membership: Membership, clock: Callable[[], float]) -> None:
        self._membership = membership
        self._clock = clock
        self._refresh_at = float("-inf")
        self._members: Sequence[Member] = ()
        self._live: dict[str, Member] = {}
        self._eligible: list[Member] = []  # the possible coordinators
        self._eligible_in_cell: list[Member] = []  # those of this node's cell
        self._cell: set[str] = set()
        self._sharing: dict[str, str] = {}  # the nodes that share downloads: node name -> member name

    @property
    def own(self) -> str:
        """The gossip name of this node."""
        return self._membership.local().name

    @property
    def cell(self) -> Collection[str]:
        """The names of the members in this node's cell. Empty if the cluster is not divided."""
        self._refresh()
        return self._cell

    def member(self, name: str) -> Member | None:
        """Return the live member with this name, or None."""
        self._refresh()
        return self._live.get(name)

    def member_name(self, node: str) -> str:
        """Return the gossip name of the node with this name, or "" if it does not share downloads."""
        self._refresh()
        return self._sharing.get(node, "")

    def zone(self, name: str) -> str:
        """Return a member's zone, as of the last call of another method."""
        member = self._live.get(name)
        return "" if member is None else zone(member)

    def coordinators(self, digest: Digest, *, in_cell: bool = False) -> list[Member]:
        """Return the coordinators for a digest by rendezvous hashing, so that all nodes have the same order."""
        self._refresh()
        eligible = (in_cell and self._eligible_in_cell) or self._eligible
        return sorted(eligible, key=lambda each: coordinator_rank(digest, each.name))

    def _refresh(self) -> None:
        now = self._clock()
        members = self._membership.members()
        if now < self._refresh_at or members == self._members:
            return
        # After a rebuild of the tables, allow no other for 20 ms per 1,000 members. A rebuild takes 9 ms with 5,000
        # members, and would otherwise run at each change of the list.
        self._refresh_at = now + len(members) // 1000 * 0.02
        self._members = members
        self._live = {member.name: member for member in members if member.state.takes_part}
        sharing_times = {name: sharing_since(member) for name, member in self._live.items()}
        sharing = [(since, name) for name, since in sharing_times.items() if since is not None]
        # A mirror joins the gossip under a new member name at each start. Keep only the member of each node that
        # started last. After a crash, the old member stays live in the gossip for a while. If it were chosen to
        # coordinate a download, the nodes would send their requests to a process that is gone.
        newest = {node_name(self._live[name]): (since, name) for since, name in sorted(sharing)}
        oldest_first = [self._live[name] for _, name in sorted(newest.values())]
        self._eligible = oldest_first[:MAX_COORDINATORS]
        cell = cell_of(self._membership.local(), oldest_first)
        self._eligible_in_cell = cell[:MAX_COORDINATORS]
        self._cell = {each.name for each in cell}
        self._sharing = {node: name for node, (_, name) in newest.items()}
