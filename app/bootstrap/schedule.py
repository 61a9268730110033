"""Decides which addresses to join, and when to search again; without a clock, network or greenlets.

The search never ends. A lone node searches often at first, and then with back-off. A node that knows other members
still searches once a minute, and joins each address that belongs to no member. This reunites a cluster that has been
split for a long time.

A node is ready ("settled") once it knows another member, or a round has shown that it is the first one. A search that
merely fails shows nothing. Such a node gets ready only after `PATIENCE_S`. A settled node stays settled.
"""

import random
from collections.abc import Collection, Iterator

from app.net.address import Address

#: Pauses between the searches of a lone node. Each is twice as long as the one before, up to the longest.
MIN_LONE_INTERVAL_S = 0.4
MAX_LONE_INTERVAL_S = 15.0
#: A node that is not settled does not back off for this long after its start. On a new node, the mirror may start
#: before the network works, and pods wait for it. The limit protects DNS from thousands of nodes that find nothing.
YOUTH_S = 60.0
#: A node that finds nobody is ready after this time anyway. Otherwise a broken DNS would stop a rollout for ever. It is
#: longer than the timeout of `rykte untaint`, so that a new node with this problem is reported by an Event.
PATIENCE_S = 120.0
#: Pause between the searches of a node that knows other members.
SEARCH_INTERVAL_S = 60.0
#: Random share of a pause, so that nodes that start together don't stay in step.
JITTER = 0.25
#: Number of addresses in a group. All are joined at the same time. One response is enough: that node knows all others.
JOIN_WIDTH = 3
#: Maximum number of groups in one round. At least one of these 15 addresses responds, unless most are outdated.
JOIN_GROUPS = 5


class SearchSchedule:
    """Plans search rounds. Join the `groups` one after another until an address responds, then call `end_round`."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._lonely_rounds = 0
        self.settled = False

    def groups(self, found: Collection[Address], members: Collection[Address], own: Address) -> Iterator[list[Address]]:
        """Yield the addresses that belong to no member, a few at a time, in random order.

        In a dual-stack cluster, a member's DNS name also has an address of the other family, which its gossip does not
        use. Each round would join that address again. So if there are addresses of this node's family, only they count.
        """
        alike = {each for each in found if (":" in each[0]) == (":" in own[0])}
        non_members = sorted((alike or set(found)) - set(members) - {own})
        self._rng.shuffle(non_members)
        for start in range(0, min(len(non_members), JOIN_WIDTH * JOIN_GROUPS), JOIN_WIDTH):
            yield non_members[start : start + JOIN_WIDTH]

    def end_round(self, age_s: float, *, alone: bool, is_first: bool = False) -> float:
        """Record the end of a round, `age_s` after the node's start. Return the seconds until the next one.

        `is_first`: the round has shown that no other member runs.
        """
        self.settled = self.settled or is_first or not alone
        lone_s = min(MIN_LONE_INTERVAL_S * 2.0 ** min(self._lonely_rounds, 16), MAX_LONE_INTERVAL_S)
        wait_s = lone_s if alone else SEARCH_INTERVAL_S
        backs_off = alone and (self.settled or age_s >= YOUTH_S)
        self._lonely_rounds = self._lonely_rounds + 1 if backs_off else 0
        return wait_s * self._rng.uniform(1.0 - JITTER, 1.0 + JITTER)
