"""Simulates the other members of a large cluster for one real node, with real sockets but without real nodes.

Each simulated member is a `Puppet`, with a loopback address of its own. One `Crowd` speaks for all of them, and sends
the node the same traffic as an idle cluster of that size would:

- one *probe* per second, which is a ping that checks whether the node is alive;
- *deltas*. A delta is a broadcast that announces a member's new image by its *keys*, one number for each piece of
  content. Gossip delivers each broadcast several times. The first copies are *urgent*, and get packets of their own.
  The later copies are *piggybacked*: they ride on packets that are sent anyway;
- *signs of life*, which a member broadcasts if it has had nothing to announce for long. All copies are piggybacked;
- *push/pulls*, in which two members exchange their complete tables of members by TCP;
- *comparisons* of directories by HTTP. A directory has each member's Bloom *filter*, which contains that member's keys.

The node's own probes, push/pulls and comparisons get responses. If the node has a key file, the members use it too.

The rates come from a simulation of the real gossip. With 500 nodes and a new image somewhere every 1.2 s, a
node gets 5.8 packets per second with 17 to 19 messages. Two of the packets are a probe and its response.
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
_COPIES_ARRIVE_WITHIN_S = 0.4
#: Share of the copies that arrive in a packet with other changes, as in the simulator.
_PIGGYBACKED_SHARE = 0.08
#: Maximum number of messages that are piggybacked on a packet. The average is two.
_MAX_PIGGYBACKED = 5
_KEYS_PER_IMAGE = 17
_COMPARE_INTERVAL_S = 10.0
_IP_PKTINFO = 8  # chooses the source address of a datagram; Python names it only from 3.12 on


class Puppet:
    """A simulated member: an address, the numbers of its images, their filter, and an entry in the member table."""

    def __init__(
        self, number: int, images: list[int], key_filter: bloom.Bloom, *, gossip_port: int, registry_port: int
    ) -> None:
        now = int(time.time())
        start_id = f"{number:06x}"  # a real mirror gets a new one at each start
        self.node_name = f"puppet-{number:05}.region-1.compute.example"  # as long as the names of a cloud's nodes
        self.name = f"{self.node_name}-{start_id}"
        self.host = f"127.77.{number // 256}.{number % 256}"

        self.images = images
        self.filter = OwnFilter(origin_of(self.name), now)
        self.filter.filter = key_filter
        self.filter.revision = len(images) * _KEYS_PER_IMAGE

        # What a real mirror tells the others about itself; see `app/peers/tags.py`.
        tags = {
            "node": self.node_name,
            "v": PROTOCOL_VERSION,
            "http": str(registry_port),
            "start": start_id,
            "since": f"{now}000",
            "herd": str(now),
            "zone": f"zone-{number % 3}",
        }
        self.table_entry = NodeEntry(
            self.name, socket.inet_aton(self.host), gossip_port, encode_tags(tags), 1, WireState.ALIVE
        )


def _make_puppets(
    size: int, images_each: int, rng: random.Random, *, gossip_port: int, registry_port: int
) -> Iterator[Puppet]:
    """Yield `size` members. A quarter of each member's images is on all of them, and the others are random."""
    # It would take minutes to add millions of keys one by one. So each image gets a filter, whose bits are kept as one
    # number, and a member's filter is the union of those.
    log2_of_bits = bloom.log2_for(images_each * _KEYS_PER_IMAGE, size + 1)
    bits_of_image = []
    for _ in range(CLUSTER_IMAGES):
        image_keys = [rng.getrandbits(64) for _ in range(_KEYS_PER_IMAGE)]
        bits_of_image.append(int.from_bytes(bloom.Bloom.of(image_keys, log2_of_bits).bits))

    common_images = images_each // 4
    for number in range(1, size + 1):
        random_images = rng.sample(range(common_images, CLUSTER_IMAGES), images_each - common_images)
        images = [*range(common_images), *random_images]

        key_filter = bloom.Bloom(log2_of_bits)
        union_of_bits = reduce(or_, (bits_of_image[image] for image in images))
        key_filter.bits[:] = union_of_bits.to_bytes(len(key_filter.bits))
        yield Puppet(number, images, key_filter, gossip_port=gossip_port, registry_port=registry_port)


def _bind_loopback(kind: int, port: int) -> socket.socket:
    """Return a socket for this port of all loopback addresses. Sockets for each member would use up the descriptors."""
    bound = socket.socket(socket.AF_INET, kind)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.bind(("", port))
    return bound


class Crowd:
    """`size` simulated members for `node`, which finds them by joining `seed`. `stop` ends them all.

    Each begins with `images_each` images, and one of them gets a new image every `new_image_interval_s`.
    """

    def __init__(self, size: int, node: LoopbackNode, *, new_image_interval_s: float, images_each: int = 12) -> None:
        self._rng = random.Random(1)

        # The real node. Its table entry and the version of its filter are known once it has sent them.
        self._node_address = (node.host, node.gossip_port)
        self._node_as_member = Member(
            node.name, node.host, node.gossip_port, MemberState.ALIVE, {"http": str(node.registry_port)}
        )
        self._node_entry: NodeEntry | None = None
        self._node_filter_version: dict[Origin, Version] = {}
        self._http_keys = read_http_keys(node.key_file) if node.key_file else ()
        self._security = Security(Keyring(read_gossip_keys(node.key_file))) if node.key_file else PLAIN

        # The simulated members, which all have the same two ports.
        self._gossip_port = free_port("", 17946)
        self._registry_port = free_port("", self._gossip_port + 1)
        self._udp = _bind_loopback(socket.SOCK_DGRAM, self._gossip_port)
        self.puppets = list(
            _make_puppets(
                size, images_each, self._rng, gossip_port=self._gossip_port, registry_port=self._registry_port
            )
        )
        self._by_name = {puppet.name: puppet for puppet in self.puppets}
        self._by_host = {puppet.host: puppet for puppet in self.puppets}
        self._by_origin = {puppet.filter.origin: puppet for puppet in self.puppets}
        self.peers = Peers(self.puppets[0].node_name, Access(self._http_keys, time.time), demands_proof=False)
        #: A benchmark can add HTTP paths here. A handler gets the puppet and the request's body, and returns a body.
        self.handlers: dict[str, Callable[[Puppet, bytes], bytes]] = {}

        # How much traffic a cluster of this size has. The urgent copies of a delta get packets of their own.
        self._copies_per_delta = LAN.retransmit_limit(size + 1)
        self._urgent_copies = LAN.urgent_limit(size + 1)
        self._push_pull_interval_s = LAN.push_pull_interval_s * LAN.push_pull_scale(size + 1)
        self._new_image_interval_s = new_image_interval_s
        # The mean time until any member of the cluster refreshes its filter. A member does so only after
        # `REFRESH_INTERVAL_S` without a new image, and new images follow a Poisson process.
        images_per_refresh_interval = REFRESH_INTERVAL_S / (new_image_interval_s * size)
        self._sign_of_life_interval_s = new_image_interval_s * math.expm1(images_per_refresh_interval)

        self.sent_packets = 0
        self.sent_messages = 0
        self._ping_numbers = count(1)
        self._lamport_time = 1  # Serf's clock for broadcasts
        self._piggyback_queue: deque[bytes] = deque()
        self._greenlets = Group()
        self._servers: list[StreamServer] = []

    @property
    def seed(self) -> str:
        """The address at which the node can join."""
        return f"{self.puppets[0].host}:{self._gossip_port}"

    def start(self) -> None:
        """Start to respond to the node."""
        for port, serve in ((self._gossip_port, self._respond_to_push_pull), (self._registry_port, self._serve_http)):
            listener = _bind_loopback(socket.SOCK_STREAM, port)
            listener.listen(1024)
            server = StreamServer(listener, serve)
            server.start()
            self._servers.append(server)
        self._greenlets.spawn(self._respond_to_probes)

    def start_traffic(self) -> None:
        """Start to send the node probes, deltas, push/pulls and comparisons."""
        self._greenlets.spawn(self._repeat_with_jitter, self._send_probe, LAN.probe_interval_s)
        self._greenlets.spawn(self._repeat_with_jitter, self._announce_new_image, self._new_image_interval_s)
        self._greenlets.spawn(self._repeat_with_jitter, self._send_sign_of_life, self._sign_of_life_interval_s)
        self._greenlets.spawn(self._repeat_with_jitter, self._send_push_pull, self._push_pull_interval_s)
        self._greenlets.spawn(self._repeat_with_jitter, self._compare_directories, _COMPARE_INTERVAL_S)

    def stop(self) -> None:
        self._greenlets.kill()
        for server in self._servers:
            server.stop()
        self._udp.close()
        self.peers.close()

    def _repeat_with_jitter(self, action: Callable[[], None], mean_interval_s: float) -> None:
        while True:
            gevent.sleep(self._rng.uniform(0.5, 1.5) * mean_interval_s)
            action()

    # -- gossip --

    def _respond_to_probes(self) -> None:
        """Respond to probes, and ignore all other messages."""
        while True:
            data = self._security.unwrap(self._udp.recv(65536))
            for message in map(codec.decode, codec.unpack(data)):
                if isinstance(message, Ping):
                    self._send_packet(self._by_name[message.node], codec.encode(Ack(message.seq_no)))

    def _send_probe(self) -> None:
        if self._node_entry is not None:
            puppet = self._rng.choice(self.puppets)
            addr = socket.inet_aton(puppet.host)
            sequence_number = next(self._ping_numbers) & 0xFFFFFFFF
            ping = Ping(sequence_number, self._node_entry.name, addr, self._gossip_port, puppet.name)
            self._send_packet(puppet, codec.encode(ping))

    def _send_packet(self, puppet: Puppet, message: bytes) -> None:
        """Send a message to the node, with some of the messages that can be piggybacked."""
        messages = [message]
        for _ in range(min(len(self._piggyback_queue), _MAX_PIGGYBACKED)):
            messages.append(self._piggyback_queue.popleft())

        # A `struct in_pktinfo` of ip(7): any interface, the puppet's address as the source, and an unused field.
        packet_info = bytes(4) + socket.inet_aton(puppet.host) + bytes(4)
        packet = self._security.wrap(codec.pack(messages))
        self._udp.sendmsg([packet], [(socket.IPPROTO_IP, _IP_PKTINFO, packet_info)], 0, self._node_address)
        self.sent_packets += 1
        self.sent_messages += len(messages)

    def _announce_new_image(self) -> None:
        own_filter = self._rng.choice(self.puppets).filter
        revision_before = own_filter.revision
        keys = tuple(self._rng.getrandbits(64) for _ in range(_KEYS_PER_IMAGE))
        for key in keys:
            own_filter.add(key)
        self._broadcast(own_filter.next_delta(keys, revision_before, own_filter.revision))

    def _send_sign_of_life(self) -> None:
        self._broadcast(self._rng.choice(self.puppets).filter.next_refresh())

    def _broadcast(self, delta: Delta) -> None:
        """Send the node as many copies of a message as a member of a real cluster gets, each from another member."""
        event = UserEvent(self._lamport_time, delta.topic, encode_delta(delta))
        self._lamport_time += 1
        data = codec.encode(UserMessage(encode_serf(event)))

        # A sign of life is not urgent, so all its copies are piggybacked.
        if delta.topic == REFRESH_TOPIC:
            self._piggyback_queue.extend([data] * self._copies_per_delta)
            return

        self._piggyback_queue.extend([data] * (self._copies_per_delta - self._urgent_copies))
        for puppet in self._rng.choices(self.puppets, k=self._urgent_copies):
            if self._rng.random() < _PIGGYBACKED_SHARE:
                self._piggyback_queue.appendleft(data)
                continue
            delayed_copy = Greenlet(self._send_packet, puppet, data)
            self._greenlets.add(delayed_copy)
            delayed_copy.start_later(self._rng.uniform(0.0, _COPIES_ARRIVE_WITHIN_S))

    def _encode_member_table(self) -> bytes:
        entries = [puppet.table_entry for puppet in self.puppets]
        if self._node_entry is not None:
            entries.append(self._node_entry)
        serf = SerfState(1, {entry.name: 1 for entry in entries}, event_ltime=self._lamport_time, query_ltime=1)
        is_join = False
        return self._security.wrap_stream(encode_stream(PushPull(is_join, tuple(entries), encode_serf(serf))))

    def _send_push_pull(self) -> None:
        with socket.create_connection(self._node_address, timeout=10) as stream:
            stream.sendall(self._encode_member_table())
            self._read_member_table(stream)

    def _respond_to_push_pull(self, stream: socket.socket, _peer: tuple[str, int]) -> None:
        with suppress(ConnectionError):  # the node's doctor only connects
            self._read_member_table(stream)
            stream.sendall(self._encode_member_table())

    def _read_member_table(self, stream: socket.socket) -> None:
        """Read the node's half of a push/pull, and remember the node's own entry."""
        decoder = StreamDecoder(security=self._security)
        message = None
        while message is None and (data := stream.recv(65536)):
            message = decoder.feed(data)
            while message is None and decoder.is_decompressing:
                message = decoder.feed(b"")
        if isinstance(message, PushPull):
            self._node_entry = next(entry for entry in message.nodes if not entry.name.startswith("puppet-"))

    # -- directories --

    def _filter_versions(self) -> dict[Origin, Version]:
        of_puppets = {origin: puppet.filter.version for origin, puppet in self._by_origin.items()}
        return of_puppets | self._node_filter_version

    def _filter_snapshot(self, origin: Origin) -> FilterSnapshot | None:
        puppet = self._by_origin.get(origin)
        return None if puppet is None else puppet.filter.snapshot()

    def _compare_directories(self) -> None:
        request = antientropy.encode_compare(self._filter_versions(), self.puppets[0].filter.origin)
        with suppress(PeerError):  # the node may be overloaded
            path = f"/_rykte/v1/directory/{COMPARE}"
            response = self.peers.post(self._node_as_member, path, request, MAX_RESPONSE_BYTES)
            versions_at_node = antientropy.decode_comparison(response) or {}
            for origin, version in versions_at_node.items():
                if origin not in self._by_origin:
                    self._node_filter_version[origin] = version

    # -- HTTP --

    def _serve_http(self, stream: socket.socket, _peer: tuple[str, int]) -> None:
        """Respond to the requests of one connection, as the puppet whose address the node has connected to."""
        puppet = self._by_host[stream.getsockname()[0]]
        with suppress(ConnectionError), stream.makefile("rb") as reader:
            while request_line := reader.readline():
                path = request_line.split()[1].decode()
                headers = dict(_parse_headers(iter(reader.readline, b"\r\n")))
                request_body = reader.read(int(headers.get(b"content-length", b"0")))

                body = self._response_body(puppet, path, request_body)
                stream.sendall(self._encode_response(body, authorization=headers.get(b"authorization", b"").decode()))

    def _encode_response(self, body: bytes, *, authorization: str) -> bytes:
        """Return a whole response. With a key, it has the proof that belongs to the request's `authorization`."""
        headers = {CONTENT_DIGEST.lower(): content_digest(body), "content-length": str(len(body))}
        if self._http_keys:
            headers[PROOF] = response_proof(self._http_keys[0], authorization, "200", headers)
        header_lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"HTTP/1.1 200 OK\r\n{header_lines}\r\n".encode() + body

    def _response_body(self, puppet: Puppet, path: str, body: bytes) -> bytes:
        kind = path.rpartition("/")[2]
        if kind == COMPARE:
            return antientropy.answer_compare(body, self._filter_versions())[0]
        if kind == FILTERS:
            return b"".join(antientropy.answer_filters(body, self._filter_versions(), self._filter_snapshot))
        return self.handlers[path](puppet, body) if path in self.handlers else b""


def _parse_headers(lines: Iterator[bytes]) -> Iterator[tuple[bytes, bytes]]:
    for line in lines:
        name, _, value = line.partition(b":")
        yield name.lower(), value.strip()
