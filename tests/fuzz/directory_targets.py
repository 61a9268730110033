"""Fuzz targets for the messages by which nodes learn who has which content.

A *target* passes any bytes to a decoder, and raises an exception only if it finds a bug. Its *seeds* are valid inputs.

Each node puts a 64-bit *key* for each of its blobs and tags in its filter. The directory keeps each filter under its
owner's id, the *origin*. After a pull, a node broadcasts its new keys as a *delta*. A node that has missed deltas
catches up by two HTTP requests, the *anti-entropy*: `compare` asks whether a peer has the same *vector*, the versions
of all filters, and `filters` fetches the newer ones.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import IntEnum
from random import Random

from app.directory import DirectoryError, antientropy
from app.directory.antientropy import KINDS
from app.directory.bloom import Bloom
from app.directory.protocol import DirectoryProtocol, DirectoryRequest
from app.directory.sync_schedule import SyncReason
from app.directory.versions import Delta, FilterSnapshot, Version, decode_delta, encode_delta, origin_of
from app.tags import news
from app.telemetry.metrics import Metrics
from lab.simulation.gossip.directory_cluster import member

_METRICS = Metrics()  # creating one for each input would take most of the time
_PEER = member("peer")
_PEER_ORIGIN = origin_of("peer")
_FILTER_LOG2 = 14  # a filter has 2**14 bits

#: The node that responds to requests has one filter, in this version.
VECTOR = {_PEER_ORIGIN: Version(epoch=3, revision=4)}


def snapshot_of(origin: bytes) -> FilterSnapshot:
    """Return the filter that the responding node has for this origin."""
    return FilterSnapshot(origin, Version(epoch=3, revision=4), sequence=2, filter=Bloom.of([1, 2, 3], _FILTER_LOG2))


# A valid message of each kind. The responses are for a node that has no filters yet.
DELTA = encode_delta(Delta(_PEER_ORIGIN, epoch=3, sequence=2, revision=10, since=8, keys=(1, 2)))
FILTER = Bloom.of(range(0, 2**60, 2**55), _FILTER_LOG2).encode()  # 32 keys that lie far apart
COMPARE_REQUEST = antientropy.encode_compare(VECTOR, _PEER_ORIGIN)
COMPARE_RESPONSE = antientropy.answer_compare(antientropy.encode_compare({}, _PEER_ORIGIN), VECTOR).response
FILTERS_REQUEST = antientropy.encode_wanted(VECTOR, everything=True)
FILTERS_RESPONSE = b"".join(
    antientropy.answer_filters(antientropy.encode_wanted({}, everything=True), VECTOR, snapshot_of)
)


# -- Single messages ----------------------------------------------------------


def _constant_macs(_text: str) -> list[str]:
    """A fuzzer could never find a real MAC, and so would not get past it."""
    return ["00" * 32]


def fuzz_tag_news(data: bytes) -> None:
    """Decode the broadcast that a tag has moved. No time in it may lie in the future, or stop further broadcasts."""
    now = 1000.0
    decoded = news.decode(data, _constant_macs, now)
    if decoded is None:
        return

    board = news.NewsBoard()
    board.record(decoded, now)
    assert board.latest(decoded.subject).confirmed_at <= now
    assert board.next_broadcast_at(decoded.subject) <= now


TAG_NEWS_SEEDS = [news.encode(news.News(news.Subject(tag=1, platform=2), image=3, confirmed_at=0), _constant_macs, 5)]


def fuzz_delta_and_filter(data: bytes) -> None:
    """Decode the input as a delta and as a filter. Encoding either again must give the same bytes."""
    with suppress(DirectoryError):
        assert encode_delta(decode_delta(data)) == data
    with suppress(DirectoryError):
        assert Bloom.decode(data).encode() == data


DELTA_AND_FILTER_SEEDS = [DELTA, FILTER]


def fuzz_anti_entropy(data: bytes) -> None:
    """Decode the input as each request and each response."""
    with suppress(DirectoryError):
        antientropy.answer_compare(data, VECTOR)
    with suppress(DirectoryError):
        antientropy.decode_comparison(data)
    with suppress(DirectoryError):
        list(antientropy.answer_filters(data, VECTOR, snapshot_of))
    with suppress(DirectoryError):
        list(antientropy.decode_filters(data))


ANTI_ENTROPY_SEEDS = [COMPARE_REQUEST, FILTERS_REQUEST, COMPARE_RESPONSE, FILTERS_RESPONSE]


# -- A series of messages to one node -----------------------------------------


class Channel(IntEnum):
    """The ways in which a peer's bytes reach a node."""

    BROADCAST = 0
    RESPONSE = 1
    REQUEST = 2


def protocol_after(messages: Iterable[tuple[Channel, bytes]]) -> DirectoryProtocol:
    """Return a node that has got these messages from its only peer, one each second."""
    now = 0.0
    protocol = DirectoryProtocol(member("here"), first_epoch=1, rng=Random(1), metrics=_METRICS, now=now)
    protocol.add_member(_PEER, now)

    for channel, payload in messages:
        now += 1.0
        protocol.tick(now)
        match channel:
            case Channel.BROADCAST:
                protocol.receive_delta(payload, now)
            case Channel.RESPONSE:
                # The payload poses as the response to `compare` and to `filters`, whatever the node has requested.
                for kind in KINDS:
                    reason = protocol.schedule.running.get(_PEER_ORIGIN, SyncReason.COMPARISON)
                    request = DirectoryRequest(_PEER, reason, kind, body=b"")
                    list(protocol.handle_response(request, payload, now))
            case Channel.REQUEST:
                for kind in KINDS:
                    with suppress(DirectoryError):
                        b"".join(protocol.answer(kind, payload, now))
        protocol.take_effects()  # drops what the node wants to send
    return protocol


def assert_can_still_add_a_key(protocol: DirectoryProtocol, now: float) -> None:
    any_key = 77
    protocol.add_key(any_key, now)
    assert any_key in protocol.own.filter


def _encode_message(channel: Channel, payload: bytes) -> bytes:
    """A fuzzer makes only one string of bytes. So in its input, each message begins with its channel and its length."""
    return bytes([channel]) + len(payload).to_bytes(2, "big") + payload


def _decode_messages(data: bytes) -> Iterator[tuple[Channel, bytes]]:
    head_bytes = 3
    while len(data) >= head_bytes:
        end = head_bytes + int.from_bytes(data[1:head_bytes], "big")
        yield Channel(data[0] % len(Channel)), data[head_bytes:end]
        data = data[end:]


def fuzz_protocol(data: bytes) -> None:
    """Pass a series of messages to a node, which must still work afterwards."""
    messages = list(_decode_messages(data))
    protocol = protocol_after(messages)
    assert_can_still_add_a_key(protocol, now=float(len(messages)))


def protocol_seeds() -> list[bytes]:
    """Return a seed for each channel, in which all kinds of messages arrive there."""
    payloads = [DELTA, *ANTI_ENTROPY_SEEDS]
    return [b"".join(_encode_message(channel, payload) for payload in payloads) for channel in Channel]
