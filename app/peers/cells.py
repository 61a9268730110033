"""Divides a large cluster into *cells*, so that no mirror has to hear from all nodes. Pure.

A mirror is one thread, and needs about a millisecond for a message. If thousands of nodes asked one coordinator or
aggregator, they would take its full queue for death, and all move on to the same next one. So in a large cluster, a
node asks within its cell, and only a few nodes of each cell ask beyond it. Case: `test_thousands_of_nodes`.

A cell is within one zone, and a hash of the node's name chooses it. Nodes need not agree about the cells: one that
counts other members only asks another mirror, which then lets a few more nodes ask beyond their cell.
"""

from collections.abc import Sequence
from math import ceil
from zlib import crc32

from app.peers.tags import node_name, zone
from gossip.membership import Member

#: The cells of a zone have at most this many nodes on average. A cluster with up to twice as many is not divided: one
#: mirror can serve that many, and the way through a cell adds some hops.
MAX_CELL_NODES = 256


def cell_of(own: Member, members: Sequence[Member]) -> list[Member]:
    """Return the members that are in the cell of `own`, in their order. Empty if the cluster is not divided."""
    if len(members) <= 2 * MAX_CELL_NODES:
        return []
    near = [each for each in members if zone(each) == zone(own)]
    # The number of cells is a power of two. So a growing zone splits each cell in halves, and does that only when its
    # size has doubled. Otherwise nearly all nodes would change their coordinators whenever a cell is added.
    count = 2 ** (ceil(len(near) / MAX_CELL_NODES) - 1).bit_length()
    number = _hash(own) % count
    return [each for each in near if _hash(each) % count == number]


def _hash(member: Member) -> int:
    """Hash the node's name, so that a mirror returns to its cell after a restart."""
    return crc32(node_name(member).encode())
