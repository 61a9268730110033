"""Measures how long the directory keeps a mirror from serving requests, when two nodes exchange what they know.

A node's *directory* has a Bloom *filter* of each member's content. A new node requests all filters from another node
(`join`). Later it compares their versions now and then (`round`), and requests the filters that have changed.

The directory shares its thread with the HTTP server, so it divides long work into *turns*, between which other
greenlets run. Here, such work is an iterator that yields after each turn, and the figure is the longest turn.
"""

import gc
import random
import time
from collections.abc import Iterator
from itertools import islice

from app.directory.protocol import DirectoryProtocol, DirectoryRequest
from app.directory.service import FILTERS_PER_TURN
from app.directory.versions import FilterSnapshot, Version, origin_of
from app.telemetry.metrics import Metrics
from bench.gossip.directory.filters import DIFFERENT_FILTERS, random_filters
from gossip.membership import Member, MemberState

_MEMBER_TAGS = {"v": "1", "http": "5000"}
#: A filter's version has an epoch, which stays the same here, and a number that grows with each change.
_EPOCH = 1000
_OLD_VERSION = Version(_EPOCH, 1000)
_NEW_VERSION = Version(_EPOCH, 1001)


def print_blocking_table() -> None:
    print("longest blocking step, 5,000 members, ms")
    for step, longest_ms in _measure_blocking_ms(size=5000):
        print(f"  {step:24} {longest_ms:6.1f}", flush=True)


def _measure_blocking_ms(size: int) -> Iterator[tuple[str, float]]:
    """Yield each step of a comparison of two directories, and the longest time for which it blocks other work."""
    members = [Member(f"n{number}", "127.0.0.1", 7946, MemberState.ALIVE, _MEMBER_TAGS) for number in range(size)]
    old_member, new_member, *other_members = members
    old_node = DirectoryProtocol(old_member, _EPOCH, random.Random(1), Metrics(), now=0.0)
    new_node = DirectoryProtocol(new_member, _EPOCH, random.Random(1), Metrics(), now=0.0)

    # Both nodes know all members, but only the old node has their filters.
    filters = random_filters(size, random.Random(1))
    for number, member in enumerate([new_member, *other_members]):
        old_node.add_member(member, now=0.0)
        bloom = filters[number % DIFFERENT_FILTERS]
        snapshot = FilterSnapshot(origin_of(member.name), _OLD_VERSION, sequence=1, filter=bloom)
        old_node.directory.load_filter(snapshot, now=0.0)
    for member in [old_member, *other_members]:
        new_node.add_member(member, now=0.0)

    yield from _measure_exchange_ms("join", asking=new_node, responding=old_node, now=1.0)
    gc.freeze()  # as a node does after its start

    # The old node gets a newer version of every second filter.
    for member in other_members[::2]:
        newer_filter = FilterSnapshot(origin_of(member.name), _NEW_VERSION, sequence=2, filter=filters[0])
        old_node.directory.load_filter(newer_filter, now=2.0)

    # The new node first compares the versions, and then requests the filters that differ.
    much_later = 590.0  # the new node then also broadcasts that it is alive
    yield from _measure_exchange_ms("round", asking=new_node, responding=old_node, now=much_later)
    yield from _measure_exchange_ms("round's filters", asking=new_node, responding=old_node, now=much_later)


def _measure_exchange_ms(
    name: str, *, asking: DirectoryProtocol, responding: DirectoryProtocol, now: float
) -> Iterator[tuple[str, float]]:
    """Pass one request and its response between two nodes. Yield each of the three steps with its longest blocking."""

    def make_request() -> Iterator[None]:
        asking.tick(now)
        yield

    yield f"{name}: request", _measure_longest_turn_ms(make_request())
    request = next(effect for effect in asking.take_effects() if isinstance(effect, DirectoryRequest))
    response_pieces: list[bytes] = []

    def make_response() -> Iterator[None]:
        pieces = responding.answer(request.kind, request.body, now)
        while pieces_of_turn := list(islice(pieces, FILTERS_PER_TURN)):
            response_pieces.extend(pieces_of_turn)
            yield

    yield f"{name}: response", _measure_longest_turn_ms(make_response())

    use_response = asking.handle_response(request, b"".join(response_pieces), now)
    yield f"{name}: use the response", _measure_longest_turn_ms(use_response)


def _measure_longest_turn_ms(work: Iterator[None]) -> float:
    """Do the work, and return the most CPU time that it has taken without yielding."""
    longest_s = 0.0
    turn_began_at = time.process_time()
    for _ in work:
        longest_s = max(longest_s, time.process_time() - turn_began_at)
        turn_began_at = time.process_time()
    last_turn_s = time.process_time() - turn_began_at
    return max(longest_s, last_turn_s) * 1e3
