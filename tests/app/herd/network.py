"""Nodes that ask coordinators, on a simulated network in one process."""

import time
from collections.abc import Callable

from app.herd.client import CoordinatorClient
from app.herd.members import SharingMembers
from app.herd.messages import (
    PREFIX,
    ParentRequest,
    Report,
    RootQueryReply,
    ToCoordinator,
)
from app.herd.server import CoordinatorServer
from app.oci.key import Digest
from app.peers.errors import Declined, PeerError, Reason
from app.peers.health import NoResponseCause, PeerHealth
from app.peers.messages import BadMessage, PeerMessage
from gossip.membership import Member, Membership
from lab.fakes.membership import FakeCluster

DIGEST = Digest.of(b"layer")
MIB = 1024 * 1024
NAMES = ("a", "b", "c", "d")


class Listener:
    """A listener that ignores everything."""

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_: None


class Node:
    """A node with its coordinator. `wanted` is its response as a root."""

    def __init__(self, membership: Membership, peers: "Client", clock: Callable[[], float]) -> None:
        self.wanted = RootQueryReply(False)
        self.members = SharingMembers(membership, clock)
        self.server = CoordinatorServer(self.members, peers, lambda _wants: self.wanted, clock)
        self._client = CoordinatorClient(self.members, peers, self.server, clock)

    def send(self, message: ToCoordinator) -> PeerMessage | None:
        if isinstance(message, ParentRequest):
            return self._client.ask(message)
        return self._client.report(message) if isinstance(message, Report) else self._client.replace_root(message)


class Network:
    """Delivers messages between the nodes. The nodes in `down` do not respond."""

    def __init__(self, *names: str, clock: Callable[[], float] = time.monotonic) -> None:
        self.down: set[str] = set()
        self.failure: Reason = "timeout"
        self.sent: list[tuple[str, str]] = []
        self.timeout_s: list[float] = []
        self.cluster = cluster = FakeCluster()
        self.members = {name: cluster.started(name, {"http": "7950", "herd": "0"}, Listener()) for name in names}
        self.nodes = {name: Node(self.members[name], Client(self, name, clock), clock) for name in names}


class Client:
    """Sends requests through the network, like `Peers.post`."""

    def __init__(self, network: Network, sender: str, clock: Callable[[], float]) -> None:
        self.health, self._clock = PeerHealth(clock), clock
        self._network = network
        self._sender = sender

    def close_idle_connections(self, member: Member, idle_s: float) -> None:
        """There are no connections."""

    def post(self, member: Member, path: str, body: bytes, limit: int, timeout_s: float) -> bytes:
        what = path.removeprefix(f"{PREFIX}/")
        self._network.sent.append((member.name, what))
        self._network.timeout_s.append(timeout_s)
        if member.name in self._network.down:
            self.health.record_no_response(member.name, self._clock(), NoResponseCause.NO_HEAD)
            raise PeerError(self._network.failure, member.name, "did not answer in time")
        try:
            return self._network.nodes[member.name].server.answer(
                what, body, self._network.members[self._sender].local().host
            )
        except BadMessage as error:
            raise Declined(member.name, 400, str(error)) from error


def ask(node: str, **changes: object) -> ParentRequest:
    fields: dict[str, object] = {"offset": 0, "root": "", "avoid": (), "holder": "", "total": 0, "long_poll_ms": 0}
    return ParentRequest(DIGEST, node, **(fields | changes))  # type: ignore[arg-type]


def report(node: str, offset: int, *, ended: bool = False) -> Report:
    return Report(DIGEST, node, offset, 10 * MIB, upstream=True, received=0, complete=False, ended=ended)
