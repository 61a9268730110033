"""Simulates the other members of a large cluster for one real node, with real sockets but without real nodes.

The node gets the same traffic as in an idle cluster of that size: one probe per second, each change as often as
memberlist sends it to a member, push/pulls with the complete member table, and comparisons of directories. Its own
requests get responses: probes, push/pulls and anti-entropy. The changes are new images on random members. Signs of
life, and later copies of changes, are piggybacked on other packets. If the node has a key file, the members use it too.

The numbers come from the simulator. With 500 nodes and a new image somewhere every 1.2 s, a node gets 5.8 packets per
second with 17 to 19 messages. Two of the packets are a probe and its response.
"""

import math
import random
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import reduce
from itertools import count
from operator import or_

import gevent
from gevent import Greenlet, socket
from gevent.pool import Group
from gevent.server import StreamServer

from app.access.access import Access, response_proof
from app.access.headers import CONTENT_DIGEST, PROOF, content_digest
from app.access.key_file import read_gossip_keys, read_http_keys
from app.directory import antientropy, bloom
from app.directory.announcer import REFRESH_INTERVAL_S
from app.directory.antientropy import COMPARE, FILTERS, MAX_RESPONSE_BYTES
from app.directory.own_filter import OwnFilter
from app.directory.versions import (
    REFRESH_TOPIC,
    Delta,
    FilterSnapshot,
    Origin,
    Version,
    encode_delta,
    origin_of,
)
from app.peers.client import Peers
from app.peers.errors import PeerError
from app.peers.tags import PROTOCOL_VERSION
from gossip.membership import Member, MemberState
from gossip.swim.settings import LAN
from gossip.wire import codec
from gossip.wire.keyring import Keyring
from gossip.wire.messages import Ack, NodeEntry, Ping, PushPull, SerfState, UserEvent, UserMessage, WireState
from gossip.wire.security import PLAIN, Security
from gossip.wire.serf import encode_serf, encode_tags
from gossip.wire.stream import StreamDecoder
from lab.fakes.streams import encode_stream
from lab.loopback.mirrors import LoopbackNode, free_port

#: The number of different images in the cluster.
CLUSTER_IMAGES = 2000
#: The copies of one change arrive within this time, in seconds. This is an estimate of about two gossip intervals.
_SPREAD_S = 0.4
#: Share of the copies that arrive in a packet with other changes, as in the simulator.
_SHARED = 0.08
#: Maximum number of messages that are piggybacked on a packet. The average is two.
_RIDERS = 5
_IMAGE_KEYS = 17
_COMPARE_S = 10.0
_IP_PKTINFO = 8  # chooses the source address of a datagram; Python names it only from 3.12 on


class Puppet:
    """A simulated member: an address, the numbers of its images, their filter, and a row in the member table."""

    def __init__(self, number: int, ports: tuple[int, int], images: list[int], bits: bloom.Bloom) -> None:
        now = int(time.time())
        gossip_port, registry_port = ports
        self.node = f"puppet-{number:05}.region-1.compute.example"  # as long as the names of a cloud's nodes
        self.name = f"{self.node}-{number:06x}"
        self.host = f"127.77.{number >> 8}.{number & 255}"
        self.images = images
        self.filter = OwnFilter(origin_of(self.name), now)
        self.filter.filter = bits
        self.filter.revision = len(images) * _IMAGE_KEYS
        tags = {"node": self.node, "v": PROTOCOL_VERSION, "http": str(registry_port), "start": f"{number:06x}"}
        tags |= {"since": f"{now}000", "herd": str(now), "zone": f"zone-{number % 3}"}
        addr = socket.inet_aton(self.host)
        self.row = NodeEntry(self.name, addr, gossip_port, encode_tags(tags), 1, WireState.ALIVE)


def _make_puppets(size: int, held: int, ports: tuple[int, int], rng: random.Random) -> Iterator[Puppet]:
    """Yield members with `held` images each, of which a quarter is on all of them."""
    # Combine the bits of whole images, since it would take minutes to add millions of keys one by one.
    log2 = bloom.log2_for(held * _IMAGE_KEYS, size + 1)
    filters = (bloom.Bloom.of([rng.getrandbits(64) for _ in range(_IMAGE_KEYS)], log2) for _ in range(CLUSTER_IMAGES))
    of_image = [int.from_bytes(each.bits) for each in filters]
    common = held // 4
    for number in range(1, size + 1):
        images = [*range(common), *rng.sample(range(common, CLUSTER_IMAGES), held - common)]
        bits = bloom.Bloom(log2)
        bits.bits[:] = reduce(or_, (of_image[each] for each in images)).to_bytes(len(bits.bits))
        yield Puppet(number, ports, images, bits)


def _bind_loopback(kind: int, port: int) -> socket.socket:
    """Return a socket for this port of all loopback addresses. Sockets for each member would use up the descriptors."""
    bound = socket.socket(socket.AF_INET, kind)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.bind(("", port))
    return bound


class Crowd:
    """`size` simulated members for `node`, which finds them by joining `seed`. `stop` ends them all.

    Each begins with `held` images, and one of them gets a new image every `image_every_s`.
    """

    def __init__(self, size: int, node: LoopbackNode, image_every_s: float, held: int = 12) -> None:
        self._rng = random.Random(1)
        self._node = (node.host, node.gossip_port)
        self._member = Member(node.name, *self._node, MemberState.ALIVE, {"http": str(node.registry_port)})
        self._image_every_s = image_every_s
        self._keys = read_http_keys(node.key_file) if node.key_file else ()
        self._security = Security(Keyring(read_gossip_keys(node.key_file))) if node.key_file else PLAIN
        self._gossip_port = free_port("", 17946)
        self._registry_port = free_port("", self._gossip_port + 1)
        self._udp = _bind_loopback(socket.SOCK_DGRAM, self._gossip_port)
        self.puppets = list(_make_puppets(size, held, (self._gossip_port, self._registry_port), self._rng))
        self.peers = Peers(self.puppets[0].node, Access(self._keys, time.time), demands_proof=False)
        #: Makes the responses to other requests than those of the directory, by their path. Gets the request's body.
        self.handlers: dict[str, Callable[[Puppet, bytes], bytes]] = {}
        self._by_name = {puppet.name: puppet for puppet in self.puppets}
        self._by_host = {puppet.host: puppet for puppet in self.puppets}
        self._by_origin = {puppet.filter.origin: puppet for puppet in self.puppets}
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
        return f"{self.puppets[0].host}:{self._gossip_port}"

    def start(self) -> None:
        for port, serve in ((self._gossip_port, self._answer_stream), (self._registry_port, self._answer_http)):
            listener = _bind_loopback(socket.SOCK_STREAM, port)
            listener.listen(1024)
            server = StreamServer(listener, serve)
            server.start()
            self._servers.append(server)
        self._greenlets.spawn(self._hear)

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
        self._udp.close()
        self.peers.close()

    def _now_and_then(self, act: Callable[[], None], mean_s: float) -> None:
        while True:
            gevent.sleep(self._rng.uniform(0.5, 1.5) * mean_s)
            act()

    # -- gossip --

    def _hear(self) -> None:
        """Respond to probes, and ignore all other messages."""
        while True:
            data = self._security.unwrap(self._udp.recv(65536))
            for message in map(codec.decode, codec.unpack(data)):
                if isinstance(message, Ping):
                    self._send(self._by_name[message.node], codec.encode(Ack(message.seq_no)))

    def _probe(self) -> None:
        if self._node_row is not None:
            puppet = self._rng.choice(self.puppets)
            addr = socket.inet_aton(puppet.host)
            ping = Ping(next(self._seqs) & 0xFFFFFFFF, self._node_row.name, addr, self._gossip_port, puppet.name)
            self._send(puppet, codec.encode(ping))

    def _send(self, puppet: Puppet, message: bytes) -> None:
        """Send a message to the node, with some of the messages that can be piggybacked."""
        riders = [self._riders.popleft() for _ in range(min(len(self._riders), _RIDERS))]
        source = (socket.IPPROTO_IP, _IP_PKTINFO, bytes(4) + socket.inet_aton(puppet.host) + bytes(4))
        self._udp.sendmsg([self._security.wrap(codec.pack([message, *riders]))], [source], 0, self._node)
        self.packets += 1
        self.messages += 1 + len(riders)

    def _land_image(self) -> None:
        own = self._rng.choice(self.puppets).filter
        before, keys = own.revision, tuple(self._rng.getrandbits(64) for _ in range(_IMAGE_KEYS))
        for key in keys:
            own.add(key)
        self._tell(own.next_delta(keys, before, own.revision))

    def _refresh(self) -> None:
        self._tell(self._rng.choice(self.puppets).filter.next_refresh())

    def _tell(self, news: Delta) -> None:
        """Send the node as many copies of a message as a member of a real cluster gets, each from another member."""
        event = UserEvent(self._ltime, news.topic, encode_delta(news))
        self._ltime += 1
        data = codec.encode(UserMessage(encode_serf(event)))
        if news.topic == REFRESH_TOPIC:
            self._riders.extend([data] * self._copies)
            return
        self._riders.extend([data] * (self._copies - self._urgent))
        for puppet in self._rng.choices(self.puppets, k=self._urgent):
            if self._rng.random() < _SHARED:
                self._riders.appendleft(data)
                continue
            copy = Greenlet(self._send, puppet, data)
            self._greenlets.add(copy)
            copy.start_later(self._rng.uniform(0.0, _SPREAD_S))

    def _state(self, *, join: bool) -> bytes:
        rows = [puppet.row for puppet in self.puppets]
        if self._node_row is not None:
            rows.append(self._node_row)
        serf = SerfState(1, {row.name: 1 for row in rows}, event_ltime=self._ltime, query_ltime=1)
        return self._security.wrap_stream(encode_stream(PushPull(join, tuple(rows), encode_serf(serf))))

    def _push_pull(self) -> None:
        with socket.create_connection(self._node, 10) as stream:
            stream.sendall(self._state(join=False))
            self._read_state(stream)

    def _answer_stream(self, stream: socket.socket, _peer: tuple[str, int]) -> None:
        with suppress(ConnectionError):  # the node's doctor only connects
            self._read_state(stream)
            stream.sendall(self._state(join=False))

    def _read_state(self, stream: socket.socket) -> None:
        decoder, message = StreamDecoder(security=self._security), None
        while message is None and (data := stream.recv(65536)):
            message = decoder.feed(data)
            while message is None and decoder.is_decompressing:
                message = decoder.feed(b"")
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
        question = antientropy.encode_compare(self._vector(), self.puppets[0].filter.origin)
        with suppress(PeerError):  # the node may be overloaded
            answer = self.peers.post(self._member, f"/_rykte/v1/directory/{COMPARE}", question, MAX_RESPONSE_BYTES)
            theirs = antientropy.decode_comparison(answer) or {}
            self._node_version |= {origin: known for origin, known in theirs.items() if origin not in self._by_origin}

    # -- HTTP --

    def _answer_http(self, stream: socket.socket, _peer: tuple[str, int]) -> None:
        puppet = self._by_host[stream.getsockname()[0]]
        with suppress(ConnectionError), stream.makefile("rb") as lines:
            while request := lines.readline():
                headers = dict(_headers(iter(lines.readline, b"\r\n")))
                body = lines.read(int(headers.get(b"content-length", b"0")))
                answer = self._answer(puppet, request.split()[1].decode(), body)
                fields = {CONTENT_DIGEST.lower(): content_digest(answer), "content-length": str(len(answer))}
                if self._keys:
                    fields[PROOF] = response_proof(
                        self._keys[0], headers.get(b"authorization", b"").decode(), "200", fields
                    )
                head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
                stream.sendall(f"HTTP/1.1 200 OK\r\n{head}\r\n".encode() + answer)

    def _answer(self, puppet: Puppet, path: str, body: bytes) -> bytes:
        what = path.rpartition("/")[2]
        if what == COMPARE:
            return antientropy.answer_compare(body, self._vector())[0]
        if what == FILTERS:
            return b"".join(antientropy.answer_filters(body, self._vector(), self._snapshot))
        return self.handlers[path](puppet, body) if path in self.handlers else b""


def _headers(lines: Iterator[bytes]) -> Iterator[tuple[bytes, bytes]]:
    for line in lines:
        name, _, value = line.partition(b":")
        yield name.lower(), value.strip()
