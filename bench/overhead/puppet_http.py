"""The HTTP traffic between one real node and the simulated members of its cluster, the *puppets*.

A node's *directory* has a Bloom *filter* of each member's content. Each filter has a version, and an *origin*, which
identifies its member. Now and then a node sends its versions to another member (`COMPARE`), and then requests the
filters that it lacks (`FILTERS`). The puppets respond to both requests, and send comparisons of their own.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from io import BufferedReader, RawIOBase

from gevent import socket

from app.access.access import Access
from app.access.key_file import read_http_keys
from app.access.tls import context_for
from app.directory import antientropy
from app.directory.antientropy import COMPARE, FILTERS, MAX_RESPONSE_BYTES
from app.directory.versions import FilterSnapshot, Origin, Version
from app.net.tls_socket import AnySocket, TlsSocket
from app.peers.client import Peers
from app.peers.errors import PeerError
from bench.overhead.puppets import Puppet
from gossip.membership import Member, MemberState
from lab.loopback.mirrors import LoopbackNode


class PuppetHttp:
    """The HTTP server and the HTTP client of all puppets. If the node has a key file, they use it for TLS."""

    def __init__(self, puppets: list[Puppet], node: LoopbackNode) -> None:
        self._by_host = {puppet.host: puppet for puppet in puppets}
        self._by_origin = {puppet.filter.origin: puppet for puppet in puppets}
        #: All comparisons come from this puppet.
        self._sender = puppets[0]

        self._node_as_member = Member(
            node.name, node.host, node.gossip_port, MemberState.ALIVE, {"http": str(node.registry_port)}
        )
        #: Empty until the node has responded to a comparison.
        self._node_filter_version: dict[Origin, Version] = {}

        self._http_keys = read_http_keys(node.key_file) if node.key_file else ()
        #: The product's client for requests to other mirrors.
        self.peers = Peers(self._sender.node_name, Access(self._http_keys, time.time))
        #: A benchmark can add HTTP paths here. A handler gets the puppet and the request's body, and returns a body.
        self.handlers: dict[str, Callable[[Puppet, bytes], bytes]] = {}

    def compare_directories(self) -> None:
        """Send the node the versions of all filters, and learn the version of its own filter from the response."""
        request = antientropy.encode_compare(self._filter_versions(), self._sender.filter.origin)
        with suppress(PeerError):  # the node may be overloaded
            path = f"/_rykte/v1/directory/{COMPARE}"
            response = self.peers.post(self._node_as_member, path, request, MAX_RESPONSE_BYTES)
            versions_at_node = antientropy.decode_comparison(response) or {}
            for origin, version in versions_at_node.items():
                if origin not in self._by_origin:  # so it is no puppet
                    self._node_filter_version[origin] = version

    def serve_connection(self, stream: socket.socket, _peer: tuple[str, int]) -> None:
        """Respond to the requests of one connection, as the puppet whose address the node has connected to."""
        puppet = self._by_host[stream.getsockname()[0]]
        connection = TlsSocket(stream) if self._http_keys else stream
        with suppress(ConnectionError), closing(connection):
            if isinstance(connection, TlsSocket):
                connection.shake_hands(context_for(self._http_keys[0], is_server=True))

            reader = BufferedReader(_Receiver(connection))
            while request_line := reader.readline():
                path = request_line.split()[1].decode()
                headers = dict(_parse_headers(iter(reader.readline, b"\r\n")))
                request_body = reader.read(int(headers.get(b"content-length", b"0")))

                body = self._response_body(puppet, path, request_body)
                connection.sendall(f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)

    def _response_body(self, puppet: Puppet, path: str, body: bytes) -> bytes:
        kind = path.rpartition("/")[2]
        if kind == COMPARE:
            return antientropy.answer_compare(body, self._filter_versions())[0]
        if kind == FILTERS:
            return b"".join(antientropy.answer_filters(body, self._filter_versions(), self._filter_snapshot))
        return self.handlers[path](puppet, body) if path in self.handlers else b""

    def _filter_versions(self) -> dict[Origin, Version]:
        of_puppets = {origin: puppet.filter.version for origin, puppet in self._by_origin.items()}
        return of_puppets | self._node_filter_version

    def _filter_snapshot(self, origin: Origin) -> FilterSnapshot | None:
        puppet = self._by_origin.get(origin)
        return None if puppet is None else puppet.filter.snapshot()


class _Receiver(RawIOBase):
    """Replaces `makefile`, which a `TlsSocket` does not have."""

    def __init__(self, connection: AnySocket) -> None:
        self._connection = connection

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:
        received = self._connection.recv(len(buffer))
        buffer[: len(received)] = received
        return len(received)


def _parse_headers(lines: Iterator[bytes]) -> Iterator[tuple[bytes, bytes]]:
    for line in lines:
        name, _, value = line.partition(b":")
        yield name.lower(), value.strip()
