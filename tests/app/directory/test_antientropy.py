"""Anti-entropy: its messages, and the schedule of comparisons and requests."""

import random
import tracemalloc
import zlib
from collections.abc import ItemsView, Iterator, Sequence
from math import inf
from typing import NamedTuple

import pytest

from app.directory import DirectoryError, antientropy
from app.directory.antientropy import (
    answer_compare,
    answer_filters,
    decode_comparison,
    decode_filters,
    encode_compare,
    encode_wanted,
)
from app.directory.bloom import Bloom
from app.directory.sync_schedule import (
    FIRST_SYNC_DELAY_S,
    MAX_REQUESTS,
    SHORT_SYNC_INTERVAL_S,
    SYNC_INTERVAL_S,
    SYNC_RETRY_DELAYS_S,
    SyncReason,
    SyncSchedule,
    jitter_s,
)
from app.directory.versions import FilterSnapshot, Origin, Version

A, B, C = b"a" * 8, b"b" * 8, b"c" * 8
VECTOR = {A: Version(1, 5), B: Version(2, 7)}
HELD = {
    A: FilterSnapshot(A, Version(1, 5), 3, Bloom.of([1, 2], 14)),
    B: FilterSnapshot(B, Version(2, 7), 4, Bloom.of([3], 15)),
}


def ask(known: dict[Origin, Version], everything: bool = False) -> list[Origin]:
    """Return the origins of the filters in the response of a node that has `HELD`."""
    answer = b"".join(answer_filters(encode_wanted(known, everything), VECTOR, HELD.get))
    found = list(decode_filters(answer))
    assert all(HELD[item.origin] == item for item in found if isinstance(item, FilterSnapshot))
    return [item.origin for item in found if isinstance(item, FilterSnapshot)]


def test_equal_vectors_are_not_sent() -> None:
    """If two version vectors are equal, only a few bytes are exchanged."""
    answer, other = answer_compare(encode_compare(dict(reversed(VECTOR.items())), A), VECTOR)
    assert decode_comparison(answer) is None
    assert (len(answer), other) == (2, None)


def test_a_different_vector_is_sent_back() -> None:
    """If the version vectors differ, the response contains the vector of the responding node."""
    answer, other = answer_compare(encode_compare({}, A), VECTOR)
    assert (decode_comparison(answer), other) == (VECTOR, A)


def test_golden_bytes() -> None:
    """The bytes of a comparison are fixed. If they change, the format needs a new version."""
    assert encode_compare({A: Version(1, 5)}, B).hex() == f"01bc08eb54d9e7c6f2{B.hex()}"
    assert zlib.decompress(encode_wanted({A: Version(1, 5)}, everything=True)[2:]) == A + b"\0\0\0\1\0\0\0\5"
    assert encode_wanted({}, everything=True)[:2] == b"\1\1"
    answer = b"".join(answer_filters(encode_wanted({}, everything=True), {A: VECTOR[A]}, HELD.get))
    plain = zlib.decompress(answer[1:])
    assert answer[0] == 1
    assert plain[:22] == A + b"\0\0\0\1" + b"\0\0\0\5" + b"\0\0\0\3" + b"\x08\x03"
    assert plain[22:] == Bloom.of([1, 2], 14).encode()


def test_a_new_node_gets_all_filters_in_one_response() -> None:
    """A new node gets all filters in one response, except those that it already has."""
    assert ask({}, everything=True) == [A, B]
    assert ask({A: Version(1, 5)}, everything=True) == [B]


def test_only_newer_filters_are_sent() -> None:
    """The response contains only requested filters of a newer version."""
    assert ask({A: Version(1, 4)}) == [A]
    assert ask({A: Version(1, 5), B: Version(3, 0)}) == []
    assert ask({C: Version(0, 0)}) == []
    assert ask({}) == []


def test_a_request_for_some_filters_does_not_go_through_all_versions() -> None:
    """With 5,000 members, each of them requests the filter of a node that has restarted, and nothing else."""

    class Versions(dict[Origin, Version]):
        def __iter__(self) -> Iterator[Origin]:
            raise AssertionError("this takes a millisecond with 5,000 members")

        items = values = keys = __iter__  # type: ignore[assignment]

    answer = b"".join(answer_filters(encode_wanted({A: Version(1, 4)}, everything=False), Versions(VECTOR), HELD.get))
    assert [found.origin for found in decode_filters(answer)] == [A]


def test_filters_of_nodes_with_the_same_images_take_little_room() -> None:
    """Nodes often have the same images. Their filters then take a few bytes, so that thousands fit into a response."""
    rng = random.Random(1)
    filter_ = FilterSnapshot(A, Version(1, 1), 1, Bloom.of([rng.getrandbits(64) for _ in range(1000)], 15))
    many = {bytes((number,)) * 8: Version(1, 1) for number in range(100)}
    answer = b"".join(answer_filters(encode_wanted({}, everything=True), many, lambda _: filter_))
    assert len(answer) < 100 * 100


def test_the_filter_of_a_member_that_leaves_is_left_out() -> None:
    """A filter that is deleted while the response is sent is left out."""
    answer = b"".join(answer_filters(encode_wanted({}, everything=True), VECTOR, lambda origin: None))
    assert list(decode_filters(answer)) == []


def test_large_response_is_decoded_in_pieces() -> None:
    """A thousand filters can be decoded one after another, without having all of them in memory."""
    vector = {number.to_bytes(8, "big"): Version(1, 1) for number in range(1000)}
    filter_ = Bloom.of(range(500), 14)
    answer = b"".join(
        answer_filters(
            encode_wanted({}, everything=True), vector, lambda origin: FilterSnapshot(origin, Version(1, 1), 1, filter_)
        )
    )
    tracemalloc.start()
    origins = [item.origin for item in decode_filters(answer) if isinstance(item, FilterSnapshot)]
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert origins == list(vector)
    assert peak < 1_000_000


def test_limited_size_of_a_response(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the filters exceed the limit for a response, the remaining ones come with the next response."""
    monkeypatch.setattr(antientropy, "MAX_ANSWER_BYTES", 5 * 65536)
    noise = [Bloom(18) for _ in range(40)]
    for number, filter_ in enumerate(noise):
        filter_.bits[:] = b"".join(zlib.crc32(b"%d %d" % (number, i)).to_bytes(4, "big") for i in range(8192))
    vector = {number.to_bytes(8, "big"): Version(1, 1) for number in range(40)}
    pieces = answer_filters(
        encode_wanted({}, everything=True),
        vector,
        lambda origin: FilterSnapshot(origin, Version(1, 1), 1, noise[int.from_bytes(origin, "big")]),
    )
    answer = b"".join(pieces)
    assert len(answer) <= 5 * 65536
    assert 1 <= len(list(decode_filters(answer))) < 40


def test_filters_before_an_invalid_one_are_used() -> None:
    """If a filter in a response is invalid, the ones before it are used."""
    body = b"".join(
        antientropy._FILTER.pack(origin, 1, 5, 3, len(filter_)) + filter_
        for origin, filter_ in [(B, Bloom.of([3], 14).encode()), (A, b"\x02 the next version")]
    )
    filters = decode_filters(b"\x01" + zlib.compress(body))
    assert next(filters).origin == B
    with pytest.raises(DirectoryError, match="version 2"):
        next(filters)


@pytest.mark.parametrize("data", [b"\x02", b"\x02whatever"])
def test_messages_of_a_later_version_are_refused(data: bytes) -> None:
    """Requests and responses with a later version of the format are refused as unknown."""
    for read in (
        lambda: answer_compare(data, VECTOR),
        lambda: list(answer_filters(data, VECTOR, HELD.get)),
        lambda: decode_comparison(data),
        lambda: list(decode_filters(data)),
    ):
        with pytest.raises(DirectoryError, match="version 2"):
            read()


@pytest.mark.parametrize("wanted", [b"\x01\x00 no zlib", b"\x01\x00" + zlib.compress(bytes(16 * 5000 + 1))])
def test_invalid_request(wanted: bytes) -> None:
    """An invalid request raises an error before the first byte of the response."""
    pieces: list[bytes] = []
    with pytest.raises(DirectoryError):
        pieces.extend(answer_filters(wanted, VECTOR, HELD.get))
    assert not any(pieces)


def test_too_many_members() -> None:
    """A version vector with too many members is refused."""
    known = {number.to_bytes(8, "big"): Version(1, 1) for number in range(32_768)}
    answer = b"".join(answer_filters(encode_wanted(known, everything=False), {**known, A: Version(1, 5)}, HELD.get))
    assert list(decode_filters(answer)) == []
    too_many = encode_wanted({**known, A: Version(1, 4)}, everything=False)
    with pytest.raises(DirectoryError, match="longer than 524288 bytes"):
        list(answer_filters(too_many, VECTOR, HELD.get))


@pytest.mark.parametrize("cut", [1, 10, 100])
def test_truncated_response(cut: int) -> None:
    """A truncated response raises an error after its complete filters."""
    answer = b"".join(answer_filters(encode_wanted({}, everything=True), VECTOR, HELD.get))
    with pytest.raises(DirectoryError):
        list(decode_filters(answer[:-cut]))


def test_bytes_after_the_list_are_refused() -> None:
    """Additional bytes at the end of a message are refused."""
    for good in (encode_wanted(VECTOR, everything=False), encode_wanted({}, everything=True)):
        with pytest.raises(DirectoryError, match="follow"):
            list(answer_filters(good + b"x", VECTOR, HELD.get))
    with pytest.raises(DirectoryError):
        decode_comparison(b"\x01\x01x")
    with pytest.raises(DirectoryError):
        answer_compare(encode_compare(VECTOR, A) + b"x", VECTOR)


def test_decompression_bomb() -> None:
    """A small message that decompresses to 64 MiB is refused, and needs little memory."""
    packer = zlib.compressobj(9)
    bomb = b"\x01\x00" + b"".join(packer.compress(bytes(1 << 20)) for _ in range(64)) + packer.flush()
    assert len(bomb) < antientropy.MAX_REQUEST_BYTES
    tracemalloc.start()
    with pytest.raises(DirectoryError, match="longer than"):
        list(answer_filters(bomb, VECTOR, HELD.get))
    with pytest.raises(DirectoryError):
        list(decode_filters(b"\x01" + bomb[2:]))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 10 << 20


def test_epoch_zero_is_refused() -> None:
    """A filter with the epoch 0 is refused, because 0 means "unknown"."""
    filter_ = Bloom(14).encode()
    body = antientropy._FILTER.pack(A, 0, 5, 3, len(filter_)) + filter_
    with pytest.raises(DirectoryError, match="epoch 0"):
        list(decode_filters(b"\x01" + zlib.compress(body)))


PEERS = [bytes([number]) * 8 for number in range(10)]


def schedule() -> SyncSchedule:
    return SyncSchedule(random.Random(1))


def joined(peers: Sequence[bytes] = (A,), now: float = 0.0) -> SyncSchedule:
    """Return the schedule of a node that has got all filters from a member, and misses nothing."""
    it = schedule()
    for peer in peers:
        it.add_peer(peer, len(peers) + 1, now)
    ask = only(it.take_due(peers, now + FIRST_SYNC_DELAY_S))
    it.record_success(ask.peer, differs=True, now=now + FIRST_SYNC_DELAY_S)
    return it


def next_at(it: SyncSchedule) -> float:
    at = it.next_deadline()
    assert at < inf
    return at


class Ask(NamedTuple):
    peer: Origin
    reason: SyncReason


def only(due: dict[Origin, SyncReason]) -> Ask:
    ((peer, reason),) = due.items()
    return Ask(peer, reason)


def test_a_single_node_sends_no_requests() -> None:
    """Without other nodes there are no requests and no timer."""
    it = schedule()
    assert it.next_deadline() == inf
    assert it.take_due([], 100.0) == {}


def test_a_new_node_requests_all_filters_from_one_member() -> None:
    """A new node requests all filters once, from a single member."""
    it = schedule()
    for peer in PEERS:
        it.add_peer(peer, 11, 5.0)
    assert next_at(it) == 5.0 + FIRST_SYNC_DELAY_S
    ask = only(it.take_due(PEERS, 5.0 + FIRST_SYNC_DELAY_S))
    assert ask.reason is SyncReason.JOIN
    assert it.take_due(PEERS, 6.0) == {}
    assert not it.synchronised

    it.record_success(ask.peer, differs=True, now=6.0)
    assert it.synchronised


def test_a_new_node_tries_other_members_until_one_responds() -> None:
    """If a member does not respond, a new node tries others, with growing pauses of up to 5 s."""
    it = schedule()
    for peer in PEERS:
        it.add_peer(peer, 11, 0.0)
    now, waits, asked = FIRST_SYNC_DELAY_S, [], set()
    for _ in range(len(SYNC_RETRY_DELAYS_S) + 2):
        ask = only(it.take_due(PEERS, now))
        assert ask.reason is SyncReason.JOIN
        asked.add(ask.peer)
        it.record_failure(ask.peer, now)
        waits.append(round(next_at(it) - now, 6))
        now = next_at(it)
    assert waits == [*SYNC_RETRY_DELAYS_S, SYNC_RETRY_DELAYS_S[-1], SYNC_RETRY_DELAYS_S[-1]]
    assert len(asked) > 1


@pytest.mark.parametrize("seed", range(20))
def test_a_new_node_tries_all_members_before_it_repeats_one(seed: int) -> None:
    """A new node tries each member once before it tries one again."""
    it, peers, now = SyncSchedule(random.Random(seed)), PEERS[:3], 0.0
    for peer in peers:
        it.add_peer(peer, 4, now)
    asked = []
    for _ in range(4):
        now = next_at(it)
        ask = only(it.take_due(peers, now))
        asked.append(ask.peer)
        it.record_failure(ask.peer, now)
    assert set(asked[:3]) == set(peers)
    assert asked[3] in peers


def test_the_interval_of_comparisons() -> None:
    """If a comparison finds a difference, the next one follows 2 s later. Otherwise the interval grows to 10 s."""
    it = joined()
    for differs, interval in (
        (True, 2),
        (False, 4),
        (False, 8),
        (False, SYNC_INTERVAL_S),
        (False, SYNC_INTERVAL_S),
        (True, 2),
    ):
        now = next_at(it)
        assert it.take_due([A], now) == {A: SyncReason.ROUND}
        it.record_success(A, differs, now)
        assert 0.9 * interval <= next_at(it) - now <= 1.1 * interval


def test_a_comparison_follows_a_failed_one() -> None:
    """After a failed comparison, the next one follows two seconds later, with any member."""
    it = joined()
    now = next_at(it)
    it.take_due([A], now)
    it.record_failure(A, now)
    assert 0.9 * SHORT_SYNC_INTERVAL_S <= next_at(it) - now <= 1.1 * SHORT_SYNC_INTERVAL_S


def test_comparisons_stop_while_there_is_no_peer() -> None:
    """Comparisons stop when all other nodes have left, and continue when one joins."""
    it = joined()
    assert it.take_due([], next_at(it)) == {}
    assert it.next_deadline() == inf
    it.add_peer(B, 2, 100.0)
    assert it.take_due([B], 100.0 + FIRST_SYNC_DELAY_S) == {B: SyncReason.ROUND}


@pytest.mark.parametrize(("members", "seconds"), [(3, 0.5), (50, 0.5), (100, 1.0), (500, 5.0), (5000, 15.0)])
def test_requests_for_the_same_gap_are_spread(members: int, seconds: float) -> None:
    """If all nodes missed the same delta, they request the filter at different times, so that its owner can respond."""
    assert jitter_s(members) == seconds


def test_a_missing_filter_is_fetched_once_from_its_origin() -> None:
    """If a node missed a delta, it requests the filter once from the delta's sender, after a random delay."""
    it = joined([A, B])
    assert it.schedule_fetch(A, 3, 1.0) is True
    assert it.schedule_fetch(A, 3, 1.1) is False
    assert 1.0 <= next_at(it) <= 1.5
    assert it.take_due([A, B], 1.5) == {A: SyncReason.GAP}
    assert it.asked == {A: SyncReason.GAP}
    assert it.schedule_fetch(A, 3, 1.6) is False
    it.record_success(A, differs=True, now=1.6)
    assert it.asked == {}
    assert it.take_due([A, B], 2.0) == {}


def test_a_gap_that_was_closed_is_not_fetched() -> None:
    """If the missing delta arrives before the request, no request is sent."""
    it = joined()
    it.schedule_fetch(A, 3, 1.0)
    it.cancel_fetch(A)
    assert it.take_due([A], 2.0) == {}


def test_nothing_is_fetched_from_a_peer_that_left() -> None:
    """If the sender of a missing delta has left, no request is sent."""
    it = joined()
    it.schedule_fetch(A, 3, 1.0)
    it.remove_peer(A)
    assert it.take_due([], 2.0) == {}


def test_a_new_node_does_not_fetch_single_filters() -> None:
    """A new node does not request single filters, because one response brings all of them."""
    it = schedule()
    it.add_peer(A, 3, 0.0)
    assert it.schedule_fetch(A, 3, 0.0) is False


def test_the_filter_of_a_new_peer_is_fetched() -> None:
    """The existing nodes request the filter of a new node after a random delay."""
    it = joined([A])
    it.add_peer(B, 3, 1.0)
    assert it.take_due([A, B], 1.5) == {B: SyncReason.GAP}


def test_a_failed_fetch_is_repeated_five_times() -> None:
    """A failed request for a filter is repeated five times. After that, the regular comparisons get the filter."""
    it = joined([A, B])
    now = next_at(it)
    assert it.take_due([B], now) == {B: SyncReason.ROUND}  # this comparison never ends, so no other one starts
    it.schedule_fetch(A, 3, now)
    now, waits = next_at(it), []
    for _ in range(len(SYNC_RETRY_DELAYS_S)):
        assert it.take_due([A], now) == {A: SyncReason.GAP}
        it.record_failure(A, now)
        waits.append(round(next_at(it) - now, 6))
        now = next_at(it)
    assert waits == list(SYNC_RETRY_DELAYS_S)
    assert it.take_due([A], now) == {A: SyncReason.GAP}
    it.record_failure(A, now)
    assert it.next_deadline() == inf
    assert it.schedule_fetch(A, 3, now) is True


def test_news_of_a_peer_brings_a_retry_forward() -> None:
    """If a request for a peer's filter has failed, the peer's next broadcast brings the retry forward."""
    it = joined([A, B])
    assert it.take_due([B], next_at(it)) == {B: SyncReason.ROUND}
    it.schedule_fetch(A, 3, 100.0)
    for _ in range(len(SYNC_RETRY_DELAYS_S) - 1):
        assert it.take_due([A], 110.0) == {A: SyncReason.GAP}
        it.record_failure(A, 100.0)
    assert next_at(it) == 102.0
    assert not it.schedule_fetch(A, 3, 101.0)
    assert 101.0 <= next_at(it) <= 101.0 + jitter_s(3)
    assert not it.schedule_fetch(A, 3, 101.9)
    assert next_at(it) <= 101.0 + jitter_s(3)


def test_the_number_of_requests_is_limited() -> None:
    """The number of simultaneous requests is limited. Further ones wait without a timer."""
    it = joined(PEERS)
    for peer in PEERS:
        it.schedule_fetch(peer, 11, 1.0)
    asks = it.take_due(PEERS, 2.0)
    assert len(asks) == MAX_REQUESTS
    assert it.next_deadline() == inf
    assert it.take_due(PEERS, 3.0) == {}
    it.record_success(next(iter(asks)), differs=True, now=3.0)
    assert next_at(it) <= 3.0
    assert len(it.take_due(PEERS, 3.0)) == 1


def test_each_peer_gets_one_request_at_a_time() -> None:
    """There is at most one request to each node at a time."""
    it = joined([A])
    it.schedule_fetch(A, 2, 0.0)
    it.take_due([A], 1.0)
    round_at = 1000.0
    assert it.take_due([A], round_at) == {}
    assert next_at(it) == round_at + SYNC_RETRY_DELAYS_S[0]


def test_lost_broadcasts_bring_the_next_comparison_forward() -> None:
    """If broadcasts were lost, the next comparison starts within half a second. A single node does nothing."""
    it = joined([A])
    it.compare_soon(1.0)
    assert 1.0 <= next_at(it) <= 1.5
    alone = schedule()
    alone.compare_soon(1.0)
    assert alone.next_deadline() == inf


def test_a_node_compares_back_after_a_difference() -> None:
    """If another node reports a difference, this node compares with it within two seconds."""
    it = joined(PEERS)
    now = next_at(it)
    it.record_success(only(it.take_due(PEERS, now)).peer, differs=False, now=now)
    it.record_difference(B, now)
    it.record_difference(B, now)
    at = next_at(it)
    assert now <= at <= now + SHORT_SYNC_INTERVAL_S
    back = only(it.take_due([*PEERS, B], at))
    assert back == (B, SyncReason.ROUND)
    it.record_success(B, differs=True, now=at)
    before = next_at(it)
    it.record_difference(A, at)
    assert next_at(it) == before


@pytest.mark.parametrize(("took_s", "pause_s"), [(0.5, 4.5), (5.0, SYNC_INTERVAL_S)])
def test_a_long_comparison_is_followed_by_a_long_pause(took_s: float, pause_s: float) -> None:
    """After a comparison that took long, because thousands of filters had changed, the node rests up to 10 s."""
    it = joined()
    now = next_at(it)
    it.take_due([A], now)
    it.record_success(A, differs=True, now=now + took_s)
    it.record_difference(A, now + took_s)
    assert next_at(it) == pytest.approx(now + took_s + pause_s)


@pytest.mark.parametrize("known", [True, False])
def test_a_node_does_not_compare_back_with_a_member_that_left(known: bool) -> None:
    """If a node that reported a difference has left, another one is asked at the next regular time."""
    it = joined(PEERS) if known else schedule()
    it.add_peer(PEERS[0], 2, 0.0)
    ask = only(it.take_due(PEERS, next_at(it)))
    if known:
        it.record_success(ask.peer, differs=False, now=100.0)
        it.record_difference(B, 100.0)
        ask = only(it.take_due(PEERS, next_at(it)))
        assert ask.peer in PEERS
    else:
        it.record_difference(B, 0.0)
        assert it.next_deadline() == inf


@pytest.mark.parametrize("seed", range(20))
def test_deadline_with_many_gaps(seed: int) -> None:
    """The deadline is always the time of the next request. Scheduling a fetch does not search the other fetches."""
    rng, it, now, searches = random.Random(seed), joined(PEERS), 0.0, 0

    class Gaps(dict[Origin, tuple[float, int]]):
        def items(self) -> ItemsView[Origin, tuple[float, int]]:
            nonlocal searches
            searches += 1
            return super().items()

    gaps = it._gaps = Gaps(it._gaps)
    for _ in range(200):
        now += rng.random()
        peer = rng.choice(PEERS)
        action = rng.randrange(5)
        if action == 0:
            it.take_due(PEERS, now)
        elif action == 1 and it.asked:
            asked = next(iter(it.asked))
            it.record_failure(asked, now) if rng.random() < 0.5 else it.record_success(asked, True, now)
        elif action == 2:
            it.cancel_fetch(peer)
        else:
            it.next_deadline()
            before = searches
            it.schedule_fetch(peer, 1000, now)
            it.next_deadline()
            assert searches == before
        waiting = [at for each, (at, _) in dict(gaps).items() if each not in it.asked]
        assert it.next_deadline() == (min([it._round_at, *waiting]) if len(it.asked) < MAX_REQUESTS else inf)
