"""A gossip cluster in memory, for tests of code that uses a `gossip.membership.Membership`.

Through its `Membership`, a node knows the other *members* of the cluster and their *tags* (labels, such as the zone),
and can send a broadcast to all. It hears of changes through a *listener*. For example:

    cluster = FakeCluster()
    a = cluster.started("a", {"zone": "north"}, listener_of_a)
    b = cluster.started("b", {}, listener_of_b)     # calls `joined` on both listeners
    b.stop()                                        # without a `leave` before, calls `listener_of_a.failed`

There is no network and no delay: when a call on one node returns, the listeners of all nodes have been called, in the
order of the events. The fake passes `tests/contracts/membership.py`, like the real implementations.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import count

from gossip.errors import Unreachable, UsageError
from gossip.membership import MAX_PAYLOAD_BYTES, Member, MembershipListener, MemberState

_PORT = 7946
_MAX_TAG_BYTES = 512


class FakeCluster:
    """Creates fake nodes, and is the network between them."""

    def __init__(self) -> None:
        self._running: dict[tuple[str, int], FakeMembership] = {}
        self._host_numbers = count(1)
        self._pending_calls: list[Callable[[], None]] = []
        self._delivering = False
        #: All broadcasts so far, as (sender, topic, payload).
        self.broadcasts: list[tuple[str, str, bytes]] = []

    def node(self, name: str, tags: Mapping[str, str] | None = None, *, host: str = "") -> FakeMembership:
        """Return a node that has not been started."""
        return FakeMembership(self, name, host or f"10.0.0.{next(self._host_numbers)}", dict(tags or {}))

    def started(self, name: str, tags: Mapping[str, str], listener: MembershipListener) -> FakeMembership:
        """Return a node that runs and has joined all running nodes."""
        node = self.node(name, tags)
        node.start(listener)
        node.join([address for address in self._running if address != node.address])
        return node

    # -- for `FakeMembership` --

    def at(self, address: tuple[str, int]) -> FakeMembership | None:
        """Return the node that runs at this address."""
        return self._running.get(address)

    def attach(self, node: FakeMembership) -> None:
        if node.address in self._running:
            raise Unreachable(f"{node.address[0]}:{node.address[1]} is taken by {self._running[node.address].name}")
        self._running[node.address] = node

    def detach(self, node: FakeMembership) -> None:
        self._running.pop(node.address, None)

    def others(self, node: FakeMembership) -> list[FakeMembership]:
        """Return the other running nodes that `node` knows, unless it takes them to have left or failed."""
        present = [member.name for member in node.members() if not member.state.absent]
        return [other for other in self._running.values() if other is not node and other.name in present]

    def enqueue(self, call: Callable[[], None]) -> None:
        """Call a listener now, or after the call that is running. As in real gossip, these calls are never nested."""
        self._pending_calls.append(call)
        if self._delivering:
            return
        self._delivering = True
        try:
            while self._pending_calls:
                self._pending_calls.pop(0)()
        finally:
            self._delivering = False


class FakeMembership:
    """One node of a `FakeCluster`."""

    def __init__(self, cluster: FakeCluster, name: str, host: str, tags: dict[str, str]) -> None:
        self.name = name
        self.address = (host, _PORT)
        self._cluster = cluster
        self._listener: MembershipListener | None = None
        self._members = {name: Member(name, host, _PORT, MemberState.ALIVE, tags)}

    # -- the methods of `Membership` --

    def start(self, listener: MembershipListener) -> None:
        self._cluster.attach(self)
        self._listener = listener

    def join(self, addresses: Sequence[tuple[str, int]]) -> int:
        reached = 0
        for address in addresses:
            peer = self._cluster.at(address)
            if peer is not None and peer is not self:
                reached += 1
                self._meet(peer)
        return reached

    def broadcast(self, topic: str, payload: bytes) -> None:
        size = len(topic.encode()) + len(payload)
        if size > MAX_PAYLOAD_BYTES:
            raise UsageError(f"topic and payload are {size} bytes, a broadcast carries at most {MAX_PAYLOAD_BYTES}")
        self._cluster.broadcasts.append((self.name, topic, payload))
        for other in self._cluster.others(self):
            other.tell(lambda listener: listener.received(topic, payload))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        # In the encoding, each name and each value has at least one more byte, for its length.
        encoded_size = sum(len(name.encode()) + len(value.encode()) + 2 for name, value in tags.items())
        if encoded_size > _MAX_TAG_BYTES:
            raise UsageError(f"the tags take more than {_MAX_TAG_BYTES} bytes; shorten or drop some")
        self._members[self.name] = replace(self.local(), tags=dict(tags))
        self._show_to_others()

    def members(self) -> tuple[Member, ...]:
        return tuple(self._members.values())

    def local(self) -> Member:
        return self._members[self.name]

    def leave(self, timeout_s: float) -> bool:
        self._become(MemberState.LEFT)
        return True

    def stop(self) -> None:
        if self._listener is not None:
            self._listener = None
            if self.local().state is not MemberState.LEFT:
                self._become(MemberState.FAILED)
            self._cluster.detach(self)

    # -- for tests, to cause what a real network would --

    def suspect(self, name: str) -> None:
        """Make this node suspect that a member has failed, as after a ping without an answer."""
        self.learn(replace(self._members[name], state=MemberState.SUSPECT))

    def lose(self) -> None:
        """Report to this node's listener that it missed broadcasts."""
        self.tell(lambda listener: listener.lost())

    def learn(self, member: Member) -> None:
        """Update this node's entry for a member, and report a change to the listener."""
        before = self._members.get(member.name)
        self._members[member.name] = member
        if before == member:
            return

        was_absent = before is None or before.state.absent
        if member.state is MemberState.LEFT:
            self.tell(lambda listener: listener.left(member))
        elif member.state is MemberState.FAILED:
            self.tell(lambda listener: listener.failed(member))
        elif was_absent:
            self.tell(lambda listener: listener.joined(member))
        else:
            self.tell(lambda listener: listener.updated(member))

    def tell(self, call: Callable[[MembershipListener], None]) -> None:
        """Call the listener after the calls that are in progress, if the node still runs then."""

        def deliver() -> None:
            if self._listener is not None:
                call(self._listener)

        self._cluster.enqueue(deliver)

    # -- how nodes learn of each other --

    def _meet(self, peer: FakeMembership) -> None:
        """Let two nodes and everyone they know see each other."""
        mine = [self, *self._cluster.others(self)]
        theirs = [peer, *self._cluster.others(peer)]
        for here in mine:
            for there in theirs:
                if here is not there:
                    here.learn(there.local())
                    there.learn(here.local())

    def _become(self, state: MemberState) -> None:
        self._members[self.name] = replace(self.local(), state=state)
        self._show_to_others()

    def _show_to_others(self) -> None:
        for other in self._cluster.others(self):
            other.learn(self.local())
