"""A cluster in one process, in which nodes agree on who downloads a new blob from the registry.

Each node first asks the blob's coordinator, which is chosen by a hash of the digest. The coordinator gives one of these
kinds of advice:

  - `UseRegistry`: download the blob from the registry. The first node that asks gets this advice.
  - `UseParent`: copy the blob from the named node, which has some of the bytes already.
  - `AskAgain`: no node can send the blob yet.
  - `RootLost`: don't wait for the image's root.

Each node has the real client and server for these messages. The gossip is fake, and a message is a direct call instead
of an HTTP request. For example:

    network = Network("a", "b")
    network.ask("a")  # UseRegistry
    network.ask("b")  # AskAgain, until "a" reports its first bytes
"""

import time
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from app.herd.client import CoordinatorClient
from app.herd.members import SharingMembers
from app.herd.messages import (
    PREFIX,
    Advice,
    ParentRequest,
    Report,
    RootQueryReply,
)
from app.herd.server import CoordinatorServer
from app.oci.key import Digest
from app.peers.errors import Declined, PeerError, Reason
from app.peers.health import NoResponseCause, PeerHealth
from app.peers.messages import BadMessage
from gossip.membership import Member, Membership
from lab.fakes.membership import FakeCluster

#: The blob that all messages are about, unless a test names another digest.
DIGEST = Digest.of(b"layer")
MIB = 1024 * 1024
#: Enough nodes for most tests.
NAMES = ("a", "b", "c", "d")


def parent_request(node: str, digest: Digest = DIGEST, **fields: object) -> ParentRequest:
    """Return the request of a node that has no byte yet. By default it wants its reply at once."""
    request = ParentRequest(digest, node, offset=0, root="", avoid=(), holder="", total=0, long_poll_ms=0)
    return replace(request, **fields)


def registry_report(node: str, offset: int, **fields: object) -> Report:
    """Return the report of a node that has got `offset` bytes of 10 MiB from the registry."""
    report = Report(DIGEST, node, offset, total=10 * MIB, upstream=True, received=0, complete=False, ended=False)
    return replace(report, **fields)


class NullListener:
    """Ignores the events of the gossip, such as that a node has joined."""

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_: None


class Node:
    """One node, which sends its own messages with `client`, and answers those of other nodes with `server`."""

    def __init__(self, membership: Membership, peers: FakePeers, clock: Callable[[], float]) -> None:
        self.membership = membership
        #: What this node says if a coordinator asks whether it will download a blob as the root.
        self.reply_as_root = RootQueryReply(is_pulled=False)
        self.members = SharingMembers(membership, clock)
        self.server = CoordinatorServer(self.members, peers, lambda _query: self.reply_as_root, clock)
        self.client = CoordinatorClient(self.members, peers, self.server, clock)

    @property
    def host(self) -> str:
        return self.membership.local().host


class SentMessage(NamedTuple):
    receiver: str
    kind: str
    timeout_s: float


class Network:
    """Nodes with these names, which all know each other and have started at the same time."""

    def __init__(self, *names: str, clock: Callable[[], float] = time.monotonic) -> None:
        #: A message to one of these nodes fails at once, for the `failure_reason`.
        self.down: set[str] = set()
        self.failure_reason: Reason = "timeout"
        #: The messages between nodes. A node that is its own coordinator sends none.
        self.sent: list[SentMessage] = []

        self.cluster = FakeCluster()
        # The gossip tag `herd` says that a node takes part in shared downloads. Its value is the node's start time.
        memberships = {
            name: self.cluster.started(name, {"http": "7950", "herd": "0"}, NullListener()) for name in names
        }
        self.nodes = {name: Node(memberships[name], FakePeers(self, name, clock), clock) for name in names}

    def ask(self, node: str, **request_fields: object) -> Advice | None:
        """Let a node ask its coordinator for a parent. None means that no coordinator has responded."""
        return self.nodes[node].client.ask(parent_request(node, **request_fields))


class FakePeers:
    """Stands in for the HTTP client of one node, and hands each message to the receiver's server."""

    def __init__(self, network: Network, sender: str, clock: Callable[[], float]) -> None:
        self.health = PeerHealth(clock)
        self._clock = clock
        self._network = network
        self._sender = sender

    def close_idle_connections(self, member: Member, idle_s: float) -> None:
        """There are no connections."""

    def post(self, member: Member, path: str, body: bytes, limit: int, timeout_s: float) -> bytes:
        network = self._network
        kind = path.removeprefix(f"{PREFIX}/")
        network.sent.append(SentMessage(member.name, kind, timeout_s))

        if member.name in network.down:
            self.health.record_no_response(member.name, self._clock(), NoResponseCause.NO_HEAD)
            raise PeerError(network.failure_reason, member.name, "did not answer in time")
        try:
            return network.nodes[member.name].server.answer(kind, body, network.nodes[self._sender].host)
        except BadMessage as error:
            raise Declined(member.name, 400, str(error)) from error
