"""The fuzz targets of the directory, each with its seeds. `targets.py` explains these terms.

The *directory* knows which node has which content: each node has a Bloom *filter*, and broadcasts changes as *deltas*.
A node that has missed some uses the *anti-entropy*: it compares its *vector*, the versions of all its filters, with a
peer's, and requests the newer filters.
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
from app.telemetry.metrics import Metrics
from lab.simulation.gossip.directory_cluster import member

_METRICS = Metrics()  # creating one for each input would take most of the time
_PEER = member("peer")
_PEER_ORIGIN = origin_of("peer")
_FILTER_LOG2 = 14

VECTOR = {_PEER_ORIGIN: Version(epoch=3, revision=4)}


def snapshot_of(origin: bytes) -> FilterSnapshot:
    """Return the filter that the responding node has for this origin."""
    return FilterSnapshot(origin, Version(epoch=3, revision=4), sequence=2, filter=Bloom.of([1, 2, 3], _FILTER_LOG2))


# A valid message of each kind. The responses are for a node that has no filters yet.
DELTA = encode_delta(Delta(_PEER_ORIGIN, epoch=3, sequence=2, revision=10, since=8, keys=(1, 2)))
FILTER = Bloom.of(range(0, 2**60, 2**55), _FILTER_LOG2).encode()
COMPARE_REQUEST = antientropy.encode_compare(VECTOR, _PEER_ORIGIN)
COMPARE_RESPONSE = antientropy.answer_compare(antientropy.encode_compare({}, _PEER_ORIGIN), VECTOR)[0]
FILTERS_REQUEST = antientropy.encode_wanted(VECTOR, everything=True)
FILTERS_RESPONSE = b"".join(
    antientropy.answer_filters(antientropy.encode_wanted({}, everything=True), VECTOR, snapshot_of)
)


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


class Channel(IntEnum):
    """The ways in which a peer's bytes reach a node."""

    BROADCAST = 0
    RESPONSE = 1
    REQUEST = 2


def protocol_after(messages: Iterable[tuple[Channel, bytes]]) -> DirectoryProtocol:
    """Return a node that has got these messages from its only peer, one each second. Checks that it still works."""
    now = 0.0
    protocol = DirectoryProtocol(member("here"), 1, Random(1), _METRICS, now)
    protocol.add_member(_PEER, now)

    for channel, payload in messages:
        now += 1.0
        protocol.tick(now)
        match channel:
            case Channel.BROADCAST:
                protocol.receive_delta(payload, now)
            case Channel.RESPONSE:
                for kind in KINDS:
                    reason = protocol.schedule.running.get(_PEER_ORIGIN, SyncReason.COMPARISON)
                    list(protocol.handle_response(DirectoryRequest(_PEER, reason, kind, b""), payload, now))
            case Channel.REQUEST:
                for kind in KINDS:
                    with suppress(DirectoryError):
                        b"".join(protocol.answer(kind, payload, now))
        protocol.take_effects()

    any_key = 77
    protocol.add_key(any_key, now)
    assert any_key in protocol.own.filter
    return protocol


def _encode_message(channel: Channel, payload: bytes) -> bytes:
    return bytes([channel]) + len(payload).to_bytes(2, "big") + payload


def _decode_messages(data: bytes) -> Iterator[tuple[Channel, bytes]]:
    head_bytes = 3
    while len(data) >= head_bytes:
        end = head_bytes + int.from_bytes(data[1:head_bytes], "big")
        yield Channel(data[0] % len(Channel)), data[head_bytes:end]
        data = data[end:]


def fuzz_protocol(data: bytes) -> None:
    """Pass a series of messages to a node."""
    protocol_after(_decode_messages(data))


def protocol_seeds() -> list[bytes]:
    """Return a seed for each channel, in which all kinds of messages arrive there."""
    payloads = [DELTA, *ANTI_ENTROPY_SEEDS]
    return [b"".join(_encode_message(channel, payload) for payload in payloads) for channel in Channel]
