"""Counts the deltas that thousands of nodes broadcast when all of them pull one image.

A node tells the others about new content in a broadcast, the *delta*, which has a *key* for each layer or tag. If each
node announced everything at once, a rollout would flood the gossip. The product's `Announcer` decides what to announce
when, given how many nodes hold a key already.

Method: each node is an `Announcer` on a virtual clock, with seed 1. It begins at a random time, and gets 15 layers
within 6 s, and then the tag and a *grant*, which says who may have the image while its registry is down. If the tag has
*moved*, the node also announces a *tombstone*: a key which says that the tag no longer has its old digest there.

The real gossip protocol is too slow to simulate for so many nodes. So a broadcast reaches a tenth of the nodes every
20 ms, which is about as fast as `bench.gossip.cluster` measures, and none is lost. So the nodes need not compare their
knowledge by HTTP, as real ones do. The bytes are those of the deltas' payloads, each counted once; the gossip delivers
each of them to a node about 16 times.

With `--moving-tags`, it counts the broadcasts that say that a tag has moved instead (`moving_tags.py`).

Usage: python -m bench.gossip.rollout [--nodes N] [--moving-tags N] [SECONDS ...]
"""

import argparse
import heapq
import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count
from math import inf

from app.directory.announcer import Announcer
from app.directory.own_filter import OwnFilter
from app.directory.tombstones import tombstone_of
from app.directory.versions import Delta, encode_delta, origin_of
from bench.gossip import moving_tags

_LAYERS = 15
_ONE_PULL_S = 6.0
#: The nodes of a group receive a broadcast at the same time.
_GROUPS = 10
_GROUP_DELAY_S = 0.02
#: The simulation runs this long after the rollout, for the deltas that nodes have delayed.
_EXTRA_TIME_S = 10.0


def main() -> None:
    """Run the rollouts and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("durations", metavar="SECONDS", type=float, nargs="*", default=[30.0, 300.0])
    parser.add_argument("--nodes", type=int, default=5000)
    parser.add_argument("--moving-tags", metavar="N", type=int, help="so many tags move twice an hour")
    options = parser.parse_args()

    if options.moving_tags:
        print(*moving_tags.table_lines(options.nodes, options.moving_tags), sep="\n")
        return

    print("rollout s  tag    deltas  payload kB")
    for duration_s in options.durations:
        for tag in ("new", "moved"):
            deltas = _Rollout(options.nodes).run(duration_s, has_tag_moved=tag == "moved")
            payload_bytes = sum(len(encode_delta(delta)) for delta in deltas)
            print(f"{duration_s:9.0f}  {tag:5} {len(deltas):7} {payload_bytes / 1e3:11.1f}", flush=True)


class _Node:
    """A node's announcer, and what the node has heard from the others."""

    def __init__(self, number: int, holder_counts: Counter[int], rng: random.Random) -> None:
        own_filter = OwnFilter(origin_of(f"n{number}"), first_epoch=1)
        self.announcer = Announcer(own_filter, rng, now=0.0)
        #: For each key, how many nodes have announced it. A group hears the same, so its nodes share one counter.
        self.holder_counts = holder_counts
        #: When the announcer is next asked for the deltas that are due.
        self.wake_at = inf


class _Rollout:
    """A cluster in which all nodes pull one image, with a queue of events in virtual time."""

    def __init__(self, size: int) -> None:
        self._rng = random.Random(1)
        self._counts_of_groups: list[Counter[int]] = [Counter() for _ in range(_GROUPS)]
        self._nodes = [_Node(number, self._counts_of_groups[number % _GROUPS], self._rng) for number in range(size)]
        self._deltas: list[Delta] = []

        self._now = 0.0
        # A heap of the time, a number that keeps events of the same time in their order, and the action.
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._event_numbers = count()

    def run(self, duration_s: float, *, has_tag_moved: bool) -> list[Delta]:
        """Let all nodes pull within this time. Return their deltas, without the periodic signs of life."""
        layers = [self._rng.getrandbits(64) for _ in range(_LAYERS)]
        # A tag has one key for its name alone, and one for its name with the digest that it points to.
        tag, tag_with_new_digest, tag_with_old_digest = (self._rng.getrandbits(64) for _ in range(3))
        grant = self._rng.getrandbits(64)

        for node in self._nodes:
            begins_at = self._rng.uniform(0.0, duration_s - _ONE_PULL_S)
            for number, layer in enumerate(layers):
                self._schedule(begins_at + _ONE_PULL_S * number / _LAYERS, partial(self._add_key, node, layer))

            ends_at = begins_at + _ONE_PULL_S
            self._schedule(ends_at, partial(self._add_key, node, tag_with_new_digest))
            self._schedule(ends_at, partial(self._add_key, node, grant))
            if has_tag_moved:
                self._schedule(ends_at, partial(self._add_tombstone, node, tag_with_old_digest))
            else:
                self._schedule(ends_at, partial(self._add_key, node, tag))

        # Run the events in the order of their times. An action may schedule further events.
        while self._events and self._events[0][0] <= duration_s + _EXTRA_TIME_S:
            self._now, _, action = heapq.heappop(self._events)
            action()
        return self._deltas

    def _schedule(self, at: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (at, next(self._event_numbers), action))

    def _add_key(self, node: _Node, key: int) -> None:
        node.announcer.add_key(key, node.holder_counts[key], len(self._nodes), self._now)
        self._schedule_wake_up(node)

    def _add_tombstone(self, node: _Node, key: int) -> None:
        node.announcer.add_tombstone(tombstone_of(key), len(self._nodes), self._now)
        self._schedule_wake_up(node)

    def _schedule_wake_up(self, node: _Node) -> None:
        deadline = node.announcer.next_deadline()
        if deadline < node.wake_at:
            node.wake_at = deadline
            self._schedule(deadline, partial(self._broadcast_due_deltas, node))

    def _broadcast_due_deltas(self, node: _Node) -> None:
        node.wake_at = inf
        count_holders = node.holder_counts.__getitem__
        for delta in node.announcer.take_due(len(self._nodes), count_holders, self._now):
            if not delta.is_refresh:
                self._broadcast(delta)
        self._schedule_wake_up(node)

    def _broadcast(self, delta: Delta) -> None:
        self._deltas.append(delta)
        groups_in_random_order = self._rng.sample(range(_GROUPS), _GROUPS)
        for turn, group in enumerate(groups_in_random_order, start=1):
            self._schedule(self._now + turn * _GROUP_DELAY_S, partial(self._deliver, delta, group))

    def _deliver(self, delta: Delta, group: int) -> None:
        self._counts_of_groups[group].update(delta.keys)
        for node in self._nodes[group::_GROUPS]:
            node.announcer.record_received_delta(delta, self._now)


if __name__ == "__main__":
    main()
