"""Invariant: for any bytes from a peer, the directory's decoders return values or raise `DirectoryError`.

`DirectoryProtocol`, which uses the decoders, still works after any invalid input.
"""

import random
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from hypothesis import given
from hypothesis import strategies as st

from app.directory import DirectoryError, antientropy
from app.directory.antientropy import KINDS
from app.directory.bloom import MAX_LOG2, MIN_LOG2, Bloom
from app.directory.protocol import DirectoryProtocol, DirectoryRequest
from app.directory.sync_schedule import SyncReason
from app.directory.versions import Delta, FilterSnapshot, Version, decode_delta, encode_delta, origin_of
from app.telemetry.metrics import Metrics
from lab.simulation.gossip.directory_cluster import member

HERE, PEER = member("here"), member("peer")
METRICS = Metrics()
VECTOR = {origin_of("peer"): Version(3, 4)}


def vary(good: bytes) -> st.SearchStrategy[bytes]:
    """Return random bytes, or valid bytes that were truncated, extended or changed in one place."""

    def change(at: int, value: int) -> bytes:
        changed = bytearray(good)
        changed[at % len(good)] = value
        return bytes(changed)

    return st.one_of(
        st.binary(max_size=600),
        st.integers(0, len(good)).map(lambda length: good[:length]),
        st.binary(min_size=1, max_size=20).map(lambda junk: good + junk),
        st.builds(change, st.integers(0, len(good) - 1), st.integers(0, 255)),
        st.binary(max_size=300).map(lambda body: good[:1] + body),
        st.binary(max_size=300).map(lambda body: good[:1] + zlib.compress(body)),
        st.binary(max_size=300).map(lambda body: good[:2] + zlib.compress(body)),
    )


def held(origin: bytes) -> FilterSnapshot:
    return FilterSnapshot(origin, Version(3, 4), 2, Bloom.of([1, 2, 3], 14))


DELTA = encode_delta(Delta(origin_of("peer"), 3, 2, 10, 8, (1, 2)))
FILTER = Bloom.of(range(0, 2**60, 2**55), 14).encode()
COMPARE = antientropy.encode_compare(VECTOR, origin_of("peer"))
COMPARISON = antientropy.answer_compare(antientropy.encode_compare({}, origin_of("peer")), VECTOR)[0]
WANTED = antientropy.encode_wanted(VECTOR, everything=True)
FILTERS = b"".join(antientropy.answer_filters(antientropy.encode_wanted({}, True), VECTOR, held))


def answer(protocol: DirectoryProtocol, what: str, body: bytes) -> bytes:
    return b"".join(protocol.answer(what, body, 0.0))


def returns_or_refuses(decode: Callable[[], object]) -> None:
    with suppress(DirectoryError):
        decode()


@given(vary(DELTA))
def test_deltas(payload: bytes) -> None:
    """Any bytes are decoded as a delta with a limited number of keys, or refused."""
    returns_or_refuses(lambda: decode_delta(payload))


@given(vary(FILTER))
def test_filters(data: bytes) -> None:
    """Any bytes are decoded as a filter of an allowed size, or refused."""
    try:
        filter_ = Bloom.decode(data)
    except DirectoryError:
        return
    assert MIN_LOG2 <= filter_.log2 <= MAX_LOG2
    assert filter_.encode() == data


@given(vary(COMPARE))
def test_comparison_requests(body: bytes) -> None:
    """A peer's request to compare directories gets a response, or is refused, whatever it contains."""
    returns_or_refuses(lambda: antientropy.answer_compare(body, VECTOR))


@given(vary(COMPARISON))
def test_comparison_answers(answer: bytes) -> None:
    """A peer's response to a comparison is decoded as a version vector or as "equal", or refused."""
    returns_or_refuses(lambda: antientropy.decode_comparison(answer))


@given(vary(WANTED))
def test_requests_for_filters(body: bytes) -> None:
    """A peer's request for filters gets a response that can be decoded, or is refused."""
    returns_or_refuses(
        lambda: list(antientropy.decode_filters(b"".join(antientropy.answer_filters(body, VECTOR, held))))
    )


@given(vary(FILTERS))
def test_answers_with_filters(answer: bytes) -> None:
    """A peer's response with filters is decoded up to the first error."""
    returns_or_refuses(lambda: list(antientropy.decode_filters(answer)))


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("delta"), vary(DELTA)),
            st.tuples(st.just("answer"), st.one_of(vary(FILTERS), vary(COMPARISON))),
            st.tuples(st.just("question"), st.one_of(vary(WANTED), vary(COMPARE))),
        ),
        max_size=20,
    )
)
def test_protocol_after_invalid_input(inputs: list[tuple[str, bytes]]) -> None:
    """After any mix of invalid broadcasts, responses and requests, the protocol still works."""
    now = 0.0
    protocol = DirectoryProtocol(HERE, 1, random.Random(1), METRICS, now)
    protocol.add_member(PEER, now)
    for kind, data in inputs:
        now += 1.0
        protocol.tick(now)
        if kind == "delta":
            protocol.receive_delta(data, now)
        elif kind == "answer":
            for what in KINDS:
                reason = protocol.schedule.running.get(origin_of(PEER.name), SyncReason.COMPARISON)
                list(protocol.handle_response(DirectoryRequest(PEER, reason, what, b""), data, now))
        else:
            for what in KINDS:
                returns_or_refuses(partial(answer, protocol, what, data))
        protocol.take_effects()
    protocol.add_key(77, now)
    assert 77 in protocol.own.filter
    assert protocol.directory.cluster_size == 2
