"""Simulates the other members of a large cluster for one real node, with real sockets but without real nodes.

The node gets the same traffic as in an idle cluster of that size: one probe per second, each change as often as
memberlist sends it to a member, push/pulls with the complete member table, and comparisons of directories. Its own
requests get responses: probes, push/pulls and anti-entropy. The changes are new images on random members. Signs of
life, and later copies of changes, are piggybacked on other packets.

The numbers come from the simulator. With 500 nodes and a new image somewhere every 1.2 s, a node gets 5.8 packets per
second with 17 to 19 messages. Two of the packets are a probe and its response.
"""

import math
import random
import time
from collections import deque
from collections.abc import Callable, Iterator
from itertools import count

import gevent
import requests
from gevent import Greenlet, socket
from gevent.pool import Group
from gevent.server import StreamServer

from app.access.access import CONTENT_DIGEST, FORWARDED_BY, content_digest
from app.directory import antientropy
from app.directory.announcer import REFRESH_INTERVAL_S, OwnFilter
from app.directory.antientropy import COMPARE, FILTERS
from app.directory.versions import (
    REFRESH_TOPIC,
    Delta,
    FilterSnapshot,
    Origin,
    Version,
    encode_delta,
    origin_of,
)
from app.peers.tags import PROTOCOL_VERSION
from gossip.swim.settings import LAN
from gossip.wire import codec
from gossip.wire.messages import Ack, NodeEntry, Ping, PushPull, SerfState, UserEvent, UserMessage, WireState
from gossip.wire.security import PLAIN
from gossip.wire.serf import encode_serf, encode_tags
from gossip.wire.stream import StreamDecoder
from lab.fakes.streams import encode_stream

GOSSIP_PORT, REGISTRY_PORT = 7946, 7950
#: The copies of one change arrive within this time, in seconds. This is an estimate of about two gossip intervals.
_SPREAD_S = 0.4
#: Share of the copies that arrive in a packet with other changes, as in the simulator.
_SHARED = 0.08
#: Maximum number of messages that are piggybacked on a packet. The average is two.
_RIDERS = 5
_IMAGE_KEYS = 17
_IMAGES_AT_START = 12
_COMPARE_S = 10.0


class _Puppet:
    """A simulated member: an address, a filter, and a row in the member table."""

    def __init__(self, number: int, size: int, rng: random.Random) -> None:
        self.name = f"puppet-{number}"
        self.host = f"127.77.{number >> 8}.{number & 255}"
        self.udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.udp.bind((self.host, GOSSIP_PORT))
        self.filter = OwnFilter(origin_of(self.name), int(time.time()))
        for _ in range(_IMAGES_AT_START * _IMAGE_KEYS):
            self.filter.add(rng.getrandbits(64))
        self.filter.rebuild(size, time.monotonic())
        tags = {"node": self.name, "v": PROTOCOL_VERSION, "http": str(REGISTRY_PORT), "start": str(int(time.time()))}
        addr = socket.inet_aton(self.host)
        self.row = NodeEntry(self.name, addr, GOSSIP_PORT, encode_tags(tags), 1, WireState.ALIVE)


class Crowd:
    """`size` simulated members for the node at `node`, which finds them by joining `seed`. `stop` ends them all."""

    def __init__(self, size: int, node: tuple[str, int], registry: str, image_every_s: float) -> None:
        self._rng = random.Random(1)
        self._node, self._registry, self._image_every_s = node, registry, image_every_s
        self._puppets = [_Puppet(number, size + 1, self._rng) for number in range(1, size + 1)]
        self._by_origin = {puppet.filter.origin: puppet for puppet in self._puppets}
        self._node_row: NodeEntry | None = None
        self._node_version: dict[Origin, Version] = {}
        self._copies, self._urgent = LAN.retransmit_limit(size + 1), LAN.urgent_limit(size + 1)
        self._push_pull_s = LAN.push_pull_interval_s * LAN.push_pull_scale(size + 1)
        self._seqs, self._ltime = count(1), 1
        # The mean time until any member of the cluster refreshes its filter. A member does so only after
        # `REFRESH_INTERVAL_S` without a new image, and new images follow a Poisson process.
        self._sign_every_s = image_every_s * math.expm1(REFRESH_INTERVAL_S / (image_every_s * size))
        self._riders: deque[bytes] = deque()
        self.packets = self.messages = 0
        self._greenlets = Group()
        self._servers: list[StreamServer] = []

    @property
    def seed(self) -> str:
        return f"{self._puppets[0].host}:{GOSSIP_PORT}"

    def start(self) -> None:
        for puppet in self._puppets:
            for port, serve in ((GOSSIP_PORT, self._answer_stream), (REGISTRY_PORT, self._answer_http)):
                server = StreamServer((puppet.host, port), serve)
                server.start()
                self._servers.append(server)
            self._greenlets.spawn(self._hear, puppet)

    def talk(self) -> None:
        """Start to probe the node, and to send it changes."""
        for act, mean_s in (
            (self._probe, LAN.probe_interval_s),
            (self._land_image, self._image_every_s),
            (self._refresh, self._sign_every_s),
            (self._push_pull, self._push_pull_s),
            (self._compare, _COMPARE_S),
        ):
            self._greenlets.spawn(self._now_and_then, act, mean_s)

    def stop(self) -> None:
        self._greenlets.kill()
        for server in self._servers:
            server.stop()
        for puppet in self._puppets:
            puppet.udp.close()

    def _now_and_then(self, act: Callable[[], None], mean_s: float) -> None:
        while True:
            gevent.sleep(self._rng.uniform(0.5, 1.5) * mean_s)
            act()

    # -- gossip --

    def _hear(self, puppet: _Puppet) -> None:
        """Respond to probes, and ignore all other messages."""
        while True:
            data = puppet.udp.recv(65536)
            for message in map(codec.decode, codec.unpack(data)):
                if isinstance(message, Ping):
                    self._send(puppet, codec.encode(Ack(message.seq_no)))

    def _probe(self) -> None:
        if self._node_row is not None:
            puppet = self._rng.choice(self._puppets)
            addr = socket.inet_aton(puppet.host)
            ping = Ping(next(self._seqs) & 0xFFFFFFFF, self._node_row.name, addr, GOSSIP_PORT, puppet.name)
            self._send(puppet, codec.encode(ping))

    def _send(self, puppet: _Puppet, message: bytes) -> None:
        """Send a message to the node, with some of the messages that can be piggybacked."""
        riders = [self._riders.popleft() for _ in range(min(len(self._riders), _RIDERS))]
        puppet.udp.sendto(codec.pack([message, *riders]), self._node)
        self.packets += 1
        self.messages += 1 + len(riders)

    def _land_image(self) -> None:
        own = self._rng.choice(self._puppets).filter
        before, keys = own.revision, tuple(self._rng.getrandbits(64) for _ in range(_IMAGE_KEYS))
        for key in keys:
            own.add(key)
        self._tell(own.broadcast(keys, before, own.revision))

    def _refresh(self) -> None:
        self._tell(self._rng.choice(self._puppets).filter.refresh())

    def _tell(self, news: Delta) -> None:
        """Send the node as many copies of a message as a member of a real cluster gets, each from another member."""
        event = UserEvent(self._ltime, news.topic, encode_delta(news))
        self._ltime += 1
        data = codec.encode(UserMessage(encode_serf(event)))
        if news.topic == REFRESH_TOPIC:
            self._riders.extend([data] * self._copies)
            return
        self._riders.extend([data] * (self._copies - self._urgent))
        for puppet in self._rng.choices(self._puppets, k=self._urgent):
            if self._rng.random() < _SHARED:
                self._riders.appendleft(data)
                continue
            copy = Greenlet(self._send, puppet, data)
            self._greenlets.add(copy)
            copy.start_later(self._rng.uniform(0.0, _SPREAD_S))

    def _state(self, *, join: bool) -> bytes:
        rows = [puppet.row for puppet in self._puppets]
        if self._node_row is not None:
            rows.append(self._node_row)
        serf = SerfState(1, {row.name: 1 for row in rows}, event_ltime=self._ltime, query_ltime=1)
        return encode_stream(PushPull(join, tuple(rows), encode_serf(serf)))

    def _push_pull(self) -> None:
        with socket.create_connection(self._node, 10) as stream:
            stream.sendall(self._state(join=False))
            self._read_state(stream)

    def _answer_stream(self, stream: socket.socket, _peer: tuple[str, int]) -> None:
        self._read_state(stream)
        stream.sendall(self._state(join=False))

    def _read_state(self, stream: socket.socket) -> None:
        decoder, message = StreamDecoder(security=PLAIN), None
        while message is None and (data := stream.recv(65536)):
            message = decoder.feed(data)
        if isinstance(message, PushPull):
            self._node_row = next(row for row in message.nodes if not row.name.startswith("puppet-"))

    # -- directories --

    def _vector(self) -> dict[Origin, Version]:
        own = {origin: each.filter.version for origin, each in self._by_origin.items()}
        return own | self._node_version

    def _snapshot(self, origin: Origin) -> FilterSnapshot | None:
        puppet = self._by_origin.get(origin)
        return None if puppet is None else puppet.filter.snapshot()

    def _compare(self) -> None:
        question = antientropy.encode_compare(self._vector(), self._puppets[0].filter.origin)
        headers = {FORWARDED_BY: self._puppets[0].name, CONTENT_DIGEST: content_digest(question)}
        url = f"{self._registry}/_rykte/v1/directory/{COMPARE}"
        answer = requests.post(url, data=question, headers=headers, timeout=5)
        theirs = antientropy.decode_comparison(answer.content) or {}
        self._node_version |= {origin: known for origin, known in theirs.items() if origin not in self._by_origin}

    def _answer_http(self, stream: socket.socket, _peer: tuple[str, int]) -> None:
        with stream.makefile("rb") as lines:
            while request := lines.readline():
                headers = dict(_headers(iter(lines.readline, b"\r\n")))
                body = lines.read(int(headers.get(b"content-length", b"0")))
                path = request.split()[1].decode()
                what = path.rpartition("/")[2]
                if what == COMPARE:
                    answer, _ = antientropy.answer_compare(body, self._vector())
                elif what == FILTERS:
                    answer = b"".join(antientropy.answer_filters(body, self._vector(), self._snapshot))
                else:
                    answer = b""
                digest = f"{CONTENT_DIGEST}: {content_digest(answer)}".encode()
                stream.sendall(b"HTTP/1.1 200 OK\r\n%s\r\nContent-Length: %d\r\n\r\n%s" % (digest, len(answer), answer))


def _headers(lines: Iterator[bytes]) -> Iterator[tuple[bytes, bytes]]:
    for line in lines:
        name, _, value = line.partition(b":")
        yield name.lower(), value.strip()
