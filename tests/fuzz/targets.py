"""Invariant: no input makes a target raise an error. A target catches the errors that its decoder may raise; others are
bugs.

There is one target for each decoder, with seeds. `guided` runs them under a coverage-guided fuzzer (`make fuzz`).
`test_targets` runs them with their seeds and with the inputs that `make fuzz` has found.
"""

from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from random import Random
from typing import Any

import msgpack
import msgspec

from app.access.access import Access, bearer_header, client_token, http_key
from app.access.headers import CONTENT_DIGEST
from app.access.key_file import parse_keys
from app.access.layer import AccessLayer
from app.admin.analysis import image_list, node_list, pull_list
from app.admin.documents import Document, Sample, to_json
from app.admin.reporting import own_images, reports
from app.admin.reporting.bounds import read_document
from app.admin.reporting.collector import ReportEntry, ReportRequest
from app.content.layout import parse_index
from app.content.values import Descriptor
from app.content.walk import MalformedManifest, to_manifest, walk
from app.deadline.aggregator import RateAggregator
from app.deadline.messages import RateReport, RegistryRate
from app.directory import DirectoryError, antientropy
from app.directory.antientropy import KINDS
from app.directory.bloom import Bloom
from app.directory.protocol import DirectoryProtocol, DirectoryRequest
from app.directory.sync_schedule import SyncReason
from app.directory.versions import Delta, FilterSnapshot, Version, decode_delta, encode_delta, origin_of
from app.herd.coordinator import Coordinator
from app.herd.messages import (
    Advice,
    AskAgain,
    CurrentRoot,
    ParentRequest,
    ReplaceRoot,
    Report,
    ReportReply,
    RootLost,
    RootQuery,
    RootQueryReply,
    ToCoordinator,
    UseParent,
    UseRegistry,
)
from app.oci.key import Digest
from app.peers.http_message import MessageError, read_head
from app.peers.messages import BadMessage, parse_message
from app.registry.oci import OciError, parse_path, requested_span
from app.server.plain_head import base_environ, parse_plain_head
from app.telemetry.metrics import Metrics
from gossip.errors import WireError
from gossip.serf_agent import rpc
from gossip.swim.effects import OpenStream
from gossip.swim.protocol import LocalNode, Swim
from gossip.swim.settings import LAN
from gossip.wire import codec, lzw, serf
from gossip.wire.messages import Alive, Dead, Message, NodeEntry, PushPull, Suspect, UserMessage
from gossip.wire.security import PLAIN, Security
from gossip.wire.stream import StreamDecoder, StreamLimits
from lab.fakes.admin import fake_mirror, fake_pull, held_image
from lab.fakes.streams import encode_stream
from lab.images import build_image
from lab.simulation.gossip.directory_cluster import member
from tests.golden.files import golden, golden_names
from tests.gossip.wire.compression import compress
from tests.gossip.wire.encryption import SECRETS, encryption
from tests.gossip.wire.samples import DATAGRAMS, PUSH_PULL, SERF, STREAMS

_METRICS = Metrics()  # creating one for each input would take most of the time
_CLOSED = Security(encryption())
_LIMITS = StreamLimits(nodes=100, message_bytes=1 << 18, compressed_bytes=1 << 16)
_INFLATED_BYTES = 1 << 18
_HTTP_KEY = http_key(b"MTExMTExMTExMTExMTExMQ==")
_ACCESS = Access([_HTTP_KEY], lambda: 1000.0)
_PEER = ("GET", "10.0.0.1:7950", "/v2/a/manifests/1", "ns=docker.io", "sha-256=:AA==:")
_SIGNED = (*_PEER, _ACCESS.sign(*_PEER[:2], f"{_PEER[2]}?{_PEER[3]}", {CONTENT_DIGEST: _PEER[4]}))
_TOKENS = (bearer_header(_HTTP_KEY), "Basic " + b64encode(f"me:{client_token(_HTTP_KEY)}".encode()).decode())


@dataclass(frozen=True, slots=True)
class Target:
    """A function that accepts any bytes. Longer inputs are truncated to `most` bytes."""

    run: Callable[[bytes], object]
    seeds: tuple[bytes, ...]
    most: int = 4096


def _leaves(data: bytes) -> None:
    with suppress(WireError):
        for part in codec.unpack(data):
            with suppress(WireError):
                _told_on(codec.decode(part))


def _told_on(message: Message) -> None:
    """Check that a forwarded message is unchanged."""
    if isinstance(message, Alive | Suspect | Dead | UserMessage):
        assert codec.decode(codec.encode(message)) == message
    if isinstance(message, Alive):
        with suppress(WireError):
            serf.decode_tags(message.meta)


def datagram(data: bytes) -> None:
    """Decode a datagram, on a node with keys and on one without."""
    _leaves(data)
    for security in (PLAIN, _CLOSED):
        with suppress(WireError):
            security.unwrap(data)
    assert _CLOSED.unwrap(_CLOSED.wrap(data)) == data


def inflate(data: bytes) -> None:
    """Decompress LZW within the limits, and read the output of our own compressor."""
    with suppress(WireError):
        assert len(lzw.decompress(data, _INFLATED_BYTES)) <= _INFLATED_BYTES
    assert lzw.decompress(compress(data), len(data)) == data


def _read(data: bytes, security: Security, step: int) -> Message | str | None:
    decoder = StreamDecoder(_LIMITS, security=security)
    message = None
    try:
        for at in range(0, len(data), step):
            message = decoder.feed(data[at : at + step]) or message
    except WireError:
        return "refused"
    return message


def stream(data: bytes) -> None:
    """Decode a stream. It arrives in pieces, whose size the first byte decides. The size must make no difference."""
    step, data = 1 + data[0] if data else 1, data[1:]
    whole = _read(data, PLAIN, len(data) + 1)
    assert _read(data, PLAIN, step) == whole
    if isinstance(whole, Message):
        sealed = _CLOSED.wrap_stream(data)
        assert _read(sealed, _CLOSED, step) == whole
    _read(data, _CLOSED, step)
    if isinstance(whole, PushPull):
        assert StreamDecoder(_LIMITS, security=PLAIN).feed(encode_stream(whole)) == whole


def serf_messages(data: bytes) -> None:
    """Decode Serf's messages. Encoding and decoding them again gives the same messages."""
    for decode in (serf.decode_tags, serf.filter_names):
        with suppress(WireError):
            decode(data)  # type: ignore[operator] - the functions have different types
    with suppress(WireError):
        message = serf.decode_serf(data)
        assert serf.decode_serf(serf.encode_serf(message)) == message


def core(data: bytes) -> None:
    """Pass events to `Swim`. Each is a byte for the kind, one for the sender, two for the data's length, and data."""
    swim = Swim(LAN, LocalNode("me", "10.0.0.1", 7946), Random(1), security=PLAIN)
    now, calls, accepted = 0.0, [1], 0
    swim.start(now)
    while len(data) >= 4:
        what, who, length = data[0], data[1], int.from_bytes(data[2:4], "big")
        piece, data = data[4 : 4 + length], data[4 + length :]
        match what % 6:
            case 0 | 1:
                swim.receive_datagram(piece, (f"10.0.0.{who}", 7946), now)
            case 2:
                accepted -= 1
                swim.streams.accepted(accepted, (f"10.0.0.{who}", 7946), now)
                swim.streams.received(accepted, piece, now)
            case 3:
                number = calls[who % len(calls)]
                swim.streams.opened(number)
                swim.streams.received(number, piece, now)
            case 4:
                swim.join(who, [(f"10.0.0.{who}", 7946)], now)
            case 5:
                now += who / 16
                swim.tick(now)
        calls += [effect.stream for effect in swim.take_effects() if isinstance(effect, OpenStream)]
    assert swim.local().state.takes_part
    assert swim.local() in swim.members()


def agent(data: bytes) -> None:
    """Decode a Serf agent's replies and events. They arrive in pieces, whose size the first byte decides."""
    step, data = 1 + data[0] if data else 1, data[1:]
    talk = rpc.AgentRpc()
    for command in ("stream", "members", "join", "tags", "stats"):
        talk.request(command, {})
    with suppress(WireError):
        for at in range(0, len(data), step):
            for item in talk.feed(data[at : at + step]):
                body = item.body
                for read in (rpc.read_user_event, rpc.read_members, rpc.read_agent_name):
                    if body is not None:
                        with suppress(WireError):
                            read(body)


def deltas(data: bytes) -> None:
    """Decode a delta and a filter. Encoding them again gives the same bytes."""
    for decode, encode in ((decode_delta, encode_delta), (Bloom.decode, Bloom.encode)):
        with suppress(DirectoryError):
            assert encode(decode(data)) == data  # type: ignore[operator] - the pairs have different types


def exchanges(data: bytes) -> None:
    """Decode requests and responses of the anti-entropy."""
    with suppress(DirectoryError):
        antientropy.answer_compare(data, _VECTOR)
    with suppress(DirectoryError):
        antientropy.decode_comparison(data)
    with suppress(DirectoryError):
        list(antientropy.answer_filters(data, _VECTOR, _held))
    with suppress(DirectoryError):
        list(antientropy.decode_filters(data))


def feed(data: bytes) -> None:
    """Pass events to a `DirectoryProtocol`. Each is a byte for the kind, two for the data's length, and the data."""
    here, peer, now = member("here"), member("peer"), 0.0
    heard = DirectoryProtocol(here, 1, Random(1), _METRICS, now)
    heard.add_member(peer, now)
    while len(data) >= 3:
        what, length = data[0], int.from_bytes(data[1:3], "big")
        piece, data = data[3 : 3 + length], data[3 + length :]
        now += 1.0
        heard.tick(now)
        match what % 3:
            case 0:
                heard.receive_delta(piece, now)
            case 1:
                for kind in KINDS:
                    reason = heard.schedule.running.get(origin_of(peer.name), SyncReason.COMPARISON)
                    list(heard.handle_response(DirectoryRequest(peer, reason, kind, b""), piece, now))
            case 2:
                for kind in KINDS:
                    with suppress(DirectoryError):
                        list(heard.answer(kind, piece, now))
        heard.take_effects()
    heard.add_key(77, now)
    assert 77 in heard.own.filter


def http(data: bytes) -> None:
    """Decode HTTP from peers and clients: heads, paths and ranges."""
    with suppress(MessageError):
        read_head(data)
    parse_plain_head(data, base_environ(("127.0.0.2", 40000), ("127.0.0.1", 5000)))
    text = data.decode("latin-1")
    with suppress(OciError):
        parse_path(text, [], default_registry="docker.io")
    with suppress(OciError):
        requested_span(text, None, Digest.of(b""), 1000)


def gate(data: bytes) -> None:
    """Send a request to a closed mirror. Each line of `data` is one part of it. Only valid credentials are accepted."""
    parts = tuple((data.decode("latin-1").split("\n") + [""] * len(_SIGNED))[: len(_SIGNED)])
    method, host, path, query, digest, authorization = parts
    environ = {"REQUEST_METHOD": method, "PATH_INFO": path, "QUERY_STRING": query, "HTTP_HOST": host}
    environ |= {"HTTP_CONTENT_DIGEST": digest, "HTTP_AUTHORIZATION": authorization}
    environ |= {"SERVER_NAME": "10.0.0.1", "SERVER_PORT": "7950", "REMOTE_ADDR": "10.0.0.2"}
    heads: list[tuple[str, list[tuple[str, str]]]] = []
    body = _GATE(environ, lambda status, headers, _exc_info=None: heads.append((status, headers)))
    is_valid = parts == _SIGNED or authorization == bearer_header(_HTTP_KEY) or _has_password(authorization)
    assert list(body) == ([b"secret"] if is_valid else [])
    is_like_containerd = any(each.startswith("ns=") for each in query.split("&"))
    challenge = [] if is_like_containerd else [("WWW-Authenticate", 'Basic realm="rykte"')]
    assert is_valid or heads == [("401 Unauthorized", [("Content-Length", "0"), *challenge])]


def _has_password(authorization: str) -> bool:
    with suppress(ValueError):
        login = b64decode(authorization[6:], validate=True)
        return authorization[:6].lower() == "basic " and login.split(b":", 1)[1:] == [client_token(_HTTP_KEY).encode()]
    return False


def _secret(_environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
    start_response("200 OK", [])
    return [b"secret"]


_GATE = AccessLayer(_ACCESS, _secret, Metrics(), float, str, "node", is_open=False)


def documents(data: bytes) -> None:
    """Decode manifests, indexes and key files."""
    walk(Descriptor(Digest.of(b"target"), 1, ""), {Digest.of(b"target"): to_manifest(data)}.get)
    with suppress(MalformedManifest):
        parse_index(data)
    with suppress(ValueError):
        parse_keys(data.decode("utf-8", "replace"))


_LAYER = Digest.of(b"layer")
PEER_MESSAGES = (
    ParentRequest(_LAYER, "n1", 1, "n2", ("n3",), "n4", 10, 2000, registry="docker.io"),
    Report(_LAYER, "n1", 5, 10, upstream=True, received=2, complete=False, ended=False),
    ReplaceRoot(_LAYER, "n1", "n2"),
    RootQuery(_LAYER),
    UseRegistry(),
    UseParent("n1"),
    AskAgain("n1", 10),
    RootLost("n1"),
    CurrentRoot("n1"),
    ReportReply(waiting=("n1",)),
    RootQueryReply(is_pulled=True, size=10),
    RateReport("n1", "docker.io", 1, 10_000_000, 1000, known=RegistryRate(5, 9)),
    RegistryRate(5, 9, 2, 500),
    ReportRequest("a" * 64, 5),
)
_PEER_MESSAGE = (
    ToCoordinator
    | RootQuery
    | Advice
    | CurrentRoot
    | ReportReply
    | RootQueryReply
    | RateReport
    | RegistryRate
    | ReportRequest
)


def peer_message(data: bytes) -> None:
    """Decode a message of another mirror, and pass it to the rules that use it."""
    try:
        message = parse_message(data, _PEER_MESSAGE)
    except BadMessage:
        return
    assert parse_message(message.to_json(), type(message)) == message
    match message:
        case ParentRequest():
            Coordinator(float, lambda _node: "").decide(message)
        case Report():
            Coordinator(float, lambda _node: "").report(message)
        case RateReport():
            parse_message(RateAggregator(float).reply_to(message).to_json(), RegistryRate)
        case RegistryRate():
            assert message.expected_rate > 0


_PULL = msgspec.structs.replace(fake_pull("n1", "a.test/app:1", 0.5, layers=1), began_at=990.0)
REPORTS = (
    reports.StateReport("1", 5.0, samples=[Sample(995, 1, 2)], outages=["a.test"], running=[_PULL], finished=[_PULL]),
    own_images.ImagesReport("linux/amd64", [held_image("a.test/app:1")]),
)


def report(data: bytes) -> None:
    """Decode the report of two peers, and merge it. The commands must be able to decode the responses."""
    members = [fake_mirror(number).member for number in range(2)]
    try:
        told: Document = read_document(data, own_images.ImagesReport if b'"platform"' in data else reports.StateReport)
    except (ValueError, RecursionError):
        return
    collected: list[ReportEntry[Any]] = [ReportEntry(each, told) for each in members]
    responses: list[Document]
    if isinstance(told, own_images.ImagesReport):
        responses = [image_list.list_images(collected, lambda _blob: True, search="", only_last_copies=False, limit=10)]
    else:
        responses = [
            node_list.list_nodes(collected, 1000.0, is_cluster=True),
            pull_list.list_pulls(collected, 1000.0, 10),
        ]
        for find in pull_list.find_pull, pull_list.find_rollout:
            responses += filter(None, (find(collected, each.id) for each in (*told.running, *told.finished)))
    for response in responses:
        assert msgspec.json.decode(to_json(response), type=type(response)) == response


def _held(origin: bytes) -> FilterSnapshot:
    return FilterSnapshot(origin, Version(3, 4), 2, Bloom.of([1, 2, 3], 14))


def _pieces(head: Callable[[bytes], bytes], contents: Iterable[bytes]) -> bytes:
    return b"".join(head(content) + len(content).to_bytes(2, "big") + content for content in contents)


def _seeds_of_agent() -> Iterable[bytes]:
    row = {"Name": "n", "Addr": bytes(4), "Port": 7946, "Tags": {"a": "b"}, "Status": "alive"}
    events = [{"Event": "member-join", "Members": [row]}, {"Event": "user", "Name": "x", "Payload": b"y", "LTime": 3}]
    for seq, body in ((1, None), *((1, event) for event in events), (2, {"Members": [row]}), (3, {"Num": 1})):
        objects = [{"Seq": seq, "Error": ""}] + ([] if body is None else [body])
        yield b"\x20" + b"".join(map(msgpack.packb, objects))


_WIRE = tuple(map(golden, golden_names("serf-0.9.4/datagram"))) + tuple(map(codec.encode, DATAGRAMS))
_STREAMS = tuple(map(golden, golden_names("serf-0.9.4/stream"))) + tuple(map(encode_stream, STREAMS))
_SERF = tuple(map(serf.encode_serf, SERF))
_DELTA = encode_delta(Delta(origin_of("peer"), 3, 2, 10, 8, (1, 2)))
_VECTOR = {origin_of("peer"): Version(3, 4)}
_QUESTIONS = (
    antientropy.encode_compare(_VECTOR, origin_of("peer")),
    antientropy.encode_wanted(_VECTOR, everything=True),
)
_ANSWERS = (
    antientropy.answer_compare(antientropy.encode_compare({}, origin_of("peer")), _VECTOR)[0],
    b"".join(antientropy.answer_filters(antientropy.encode_wanted({}, everything=True), _VECTOR, _held)),
)
_ENTRY = NodeEntry("m1", bytes((10, 0, 1, 2)), 7946, b"\xff\x80", 1, PUSH_PULL.nodes[0].state)

TARGETS = {
    "datagram": Target(datagram, (*_WIRE, *map(_CLOSED.wrap, _WIRE))),
    "inflate": Target(inflate, tuple(map(golden, golden_names("lzw/"))), 12 << 10),
    "stream": Target(stream, tuple(bytes((step,)) + data for step in (0, 99) for data in _STREAMS), 12 << 10),
    "serf": Target(serf_messages, (*_SERF, serf.encode_tags({"zone": "a"}))),
    "core": Target(
        core,
        (
            *(_pieces(lambda _: b"\0\2", [one, other]) + b"\5\x10\0\0" for one, other in pairwise(_WIRE)),
            *(_pieces(lambda _: b"\2\2", [data]) for data in _STREAMS if len(data) < 2000),
            *(_pieces(lambda _: b"\0\2", [b"\x08" + message]) + b"\5\xff\0\0" for message in _SERF),
            _pieces(lambda data: b"\3\0" if data else b"\4\2", [b"", encode_stream(PushPull(True, (_ENTRY,)))])
            + b"\5\xff\0\0" * 9,
        ),
        2048,
    ),
    "agent": Target(agent, tuple(_seeds_of_agent()), 16 << 10),
    "deltas": Target(deltas, (_DELTA, Bloom.of(range(0, 2**60, 2**55), 14).encode())),
    "exchanges": Target(exchanges, (*_QUESTIONS, *_ANSWERS)),
    "feed": Target(
        feed,
        tuple(_pieces(lambda _, what=what: bytes((what,)), (_DELTA, *_QUESTIONS, *_ANSWERS)) for what in range(3)),
        16 << 10,
    ),
    "http": Target(
        http,
        (
            b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Range: bytes 0-2/9\r\n\r\nabc",
            b"HTTP/1.1 200 OK\r\nRykte-Node: a\r\nDate: Thu, 01 Jan 1970 00:00:00 GMT\r\n\r\n",
            b"library/nginx/manifests/1.27",
            b"HEAD /v2/library/nginx/manifests/1.27?ns=docker.io HTTP/1.1\r\nHost: a\r\nAccept: */*\r\n\r\n",
            f"a/blobs/{Digest.of(b'')}".encode(),
            b"bytes=5-9",
        ),
    ),
    "gate": Target(
        gate, tuple("\n".join(parts).encode() for parts in (_SIGNED, _PEER, *((*_PEER, each) for each in _TOKENS)))
    ),
    "peer_message": Target(peer_message, tuple(message.to_json() for message in PEER_MESSAGES)),
    "report": Target(report, tuple(map(to_json, REPORTS))),
    "documents": Target(documents, (build_image([b"a"]).manifest.content, SECRETS[0].hex().encode(), b"{}")),
}
