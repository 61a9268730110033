"""Runs this node's coordinator, and sends this node's requests to the coordinators that are responsible for them."""

import hashlib
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf

import gevent
import structlog
from gevent.event import Event

from app.herd.coordinator import LEASE_S, PATIENCE_S, Coordinator, Parent, Upstream, Wait
from app.herd.messages import (
    MAX_BYTES,
    PREFIX,
    BadMessage,
    HerdReply,
    ParentRequest,
    Progress,
    ReplaceRoot,
    Report,
    ToCoordinator,
    Wants,
)
from app.herd.pulls import Pulls
from app.herd.speeds import Speeds
from app.key import Digest
from app.limited_dict import LimitedDict
from app.peers.client import Peers
from app.peers.errors import Declined, PeerError
from app.tags import node_name, sharing_since, zone
from gossip.membership import Member, Membership, MemberState

log = structlog.get_logger()

#: Maximum time for which a coordinator holds a request before it responds. The sender then repeats the request.
HOLD_S = 2.0
#: Maximum number of held requests. Further requests get a response at once.
MOST_HELD = 512
#: Number of members that can be coordinators: those that started first, since all other nodes know them. New nodes,
#: which often pull the same images at the same time, may not know each other yet.
_COORDINATORS = 32
#: How long a coordinator waits until it knows the node that sends a request. That node may have just joined.
_MEET_S = 0.5
#: A coordinator that did not respond is not asked again for this many seconds, nor while the gossip suspects it.
_DEAD_S = 5.0
#: After this many dead coordinators, the registry is the better choice.
_MOST_TRIED = 3
#: If no coordinator responds, the cause is probably this node's network. For this many seconds, the node then sends
#: nothing to coordinators.
_ALONE_S = 30.0
#: Time limits for the responses of a coordinator and of a root. A coordinator may ask the root before it responds. So
#: the second limit is shorter: otherwise a frozen root would make the coordinator look dead.
_CALL_S, _CONFIRM_S = 1.0, 0.75
#: A crashed coordinator delays a pull by the time limit for a new connection. So a request for a parent has this lower
#: limit, unless a coordinator has just failed: then the cause may be a long distance.
_CONNECT_S = 0.2
#: A request that may be held uses no connection that was idle for this long. If the coordinator's machine has crashed,
#: a new connection fails after `_CONNECT_S`, but a request on an old one waits for `HOLD_S` and `_CALL_S`.
_IDLE_S = 1.0
_MESSAGES: dict[str, type[ToCoordinator]] = {
    "ask": ParentRequest,
    "report": Report,
    "progress": Progress,
    "replace": ReplaceRoot,
}


@dataclass(eq=False)
class HerdService:
    """Runs this node's coordinator, and sends requests to those of other nodes. Use it from one hub only."""

    _membership: Membership
    _peers: Peers
    _pulls: Pulls
    _clock: Callable[[], float]
    most_downloads: int  # see `Coordinator`

    def __post_init__(self) -> None:
        self._coordinator = Coordinator(self._clock, self._zone, most_downloads=self.most_downloads)
        self._speeds = Speeds(self._clock)
        self._waiting: dict[Digest, deque[Event]] = {}
        self._confirming: set[Digest] = set()
        self._held = 0
        self._dead: dict[str, float] = {}
        self._refused_at: LimitedDict[str, float] = LimitedDict(MOST_HELD)  # roots whose mirror may be restarting
        self._alone_until = self._look_at = float("-inf")
        self._members: Sequence[Member] = ()
        self._live: dict[str, Member] = {}
        self._able: list[Member] = []  # the possible coordinators
        self._sharing: dict[str, str] = {}  # the nodes that share downloads: node name -> member name

    # -- requests of other mirrors --

    def answer(self, what: str, body: bytes, address: str) -> bytes:
        """Respond to the message `what` (`wants`, or one of `_MESSAGES`) from this IP address.

        Raises `BadMessage`, also if the message names a node that has a different address.
        """
        if what == "wants":
            wanted = Wants.parse(body)
            return self._pulls.wants(wanted.digest, wanted.registry).to_json()
        if what not in _MESSAGES:
            raise BadMessage(f"there is no message {what!r:.100}")
        message = _MESSAGES[what].parse(body)
        member = self._meet(message.node)
        if member is None or member.host != address:
            raise BadMessage(f"{address} is not the address of a live member {message.node!r:.100}")
        if isinstance(message, ParentRequest) and message.holder and message.holder not in self._live:
            message = replace(message, holder="")  # the coordinator must remember only live members
        return self._handle(message).to_json()

    def _meet(self, name: str) -> Member | None:
        deadline = self._clock() + _MEET_S
        while (member := self.member(name)) is None and self._clock() < deadline:
            gevent.sleep(_MEET_S / 20)
        return member

    def _handle(self, message: ToCoordinator) -> HerdReply:
        if isinstance(message, ParentRequest):
            return self._decide(message)
        if isinstance(message, ReplaceRoot):
            return HerdReply("root", self._coordinator.replace_root(message.herd, message.lost, message.node))
        if isinstance(message, Progress):
            reply = HerdReply("slow" if self._speeds.is_too_slow(message) else "ok")
        else:
            if self._coordinator.report(message):
                self._wake_next(message.herd)
            decision = "slow" if self._coordinator.delays_others(message) else "ok"
            reply = HerdReply(decision, waiting=self._coordinator.waiting(message))
        return replace(reply, pause_ms=int(1000 * self._coordinator.pause_s()))

    def _decide(self, ask: ParentRequest) -> HerdReply:
        """Hold the request until there is a decision, for `ask.hold_ms` at most."""
        deadline = self._clock() + (min(HOLD_S, ask.hold_ms / 1000) if self._held < MOST_HELD else 0.0)
        self._held += 1
        try:
            while True:
                decision = self._coordinator.decide(ask)
                if not isinstance(decision, Wait):
                    self._wake_next(ask.herd)  # there may be capacity for another node
                    return self._reply(ask, decision)
                if decision.confirm and ask.herd not in self._confirming:
                    if not self._confirm(decision.confirm, ask):
                        return HerdReply("lost", decision.confirm)
                    continue
                left_s = deadline - self._clock()
                if left_s <= 0:
                    return replace(self._reply(ask, decision), pause_ms=int(1000 * self._coordinator.pause_s()))
                self._wait(ask.herd, min(left_s, PATIENCE_S))
        finally:
            self._held -= 1

    def _wait(self, herd: Digest, timeout_s: float) -> None:
        """Wait in the herd's queue until `_wake_next` wakes this request, or the timeout is over."""
        turn = Event()
        line = self._waiting.setdefault(herd, deque())
        line.append(turn)
        try:
            turn.wait(timeout_s)
        finally:
            if turn in line:
                line.remove(turn)
            if not line and self._waiting.get(herd) is line:
                del self._waiting[herd]

    def _wake_next(self, herd: Digest) -> None:
        if line := self._waiting.get(herd):
            line.popleft().set()

    def _reply(self, ask: ParentRequest, decision: Upstream | Parent | Wait) -> HerdReply:
        reply = self._coordinator.known(ask.herd)
        if isinstance(decision, Parent):
            node, depth, may_refuse = decision.node, decision.depth, decision.may_refuse
            return replace(reply, decision="parent", node=node, depth=depth, may_refuse=may_refuse)
        return replace(reply, decision="upstream") if isinstance(decision, Upstream) else reply

    def _confirm(self, root: str, ask: ParentRequest) -> bool:
        """Ask the root once whether it will download the digest, for all nodes that wait.

        The root's containerd goes on while its mirror restarts. So a mirror that refuses connections gets `LEASE_S` to
        come back, and then responds under a new member name.
        """
        old = self.member(root)  # a new process may not know it; its name is the node's name with a suffix
        member = self.member(self.member_name(root.rpartition("-")[0] if old is None else node_name(old))) or old
        if member is None or member.name == ask.node:  # a restarted node must not wait for itself
            return False
        self._confirming.add(ask.herd)
        try:
            reply = (
                self._pulls.wants(ask.digest, ask.registry)
                if member.name == self.own
                else self._post(member, "wants", Wants(ask.digest, ask.registry), _CONFIRM_S)
            )
        except PeerError as error:
            is_new = self._clock() - self._refused_at.setdefault(root, self._clock()) < LEASE_S
            reply = HerdReply("yes" if is_new and error.reason in ("refused", "closed") else "no")
        finally:
            self._confirming.discard(ask.herd)
        if reply.decision == "has":  # don't wait for the root's own report
            size = reply.total
            done = Report(ask.digest, member.name, size, size, upstream=False, received=0, complete=True, ended=False)
            self._coordinator.report(replace(done, registry=ask.registry))
        if reply.decision not in ("yes", "has"):
            return False
        self._coordinator.confirmed(ask.herd, root, reply.missing)
        self._wake_next(ask.herd)
        return True

    # -- requests of this node --

    def send(self, message: ToCoordinator) -> HerdReply | None:
        """Send a message to the coordinator of its digest. Return None if no coordinator responds."""
        if self._clock() < self._alone_until:
            return None
        hold_s = message.hold_ms / 1000 if isinstance(message, ParentRequest) else 0.0
        for member in self._coordinators(message.digest):
            if member.name == self.own:
                return self._handle(message)
            if hold_s:
                self._peers.forget(member, _IDLE_S)
            what = next(name for name, kind in _MESSAGES.items() if isinstance(message, kind))
            try:
                connect_s = _CONNECT_S if what == "ask" and not self._dead else inf
                return self._post(member, what, message, hold_s + _CALL_S, connect_s)
            except Declined as error:
                log.debug("coordinator refused", peer=member.name, reason=str(error))
                return None
            except PeerError as error:
                log.info("coordinator does not respond, asking the next", peer=member.name, reason=str(error))
                self._dead[member.name] = self._clock() + _DEAD_S
        self._alone_until = self._clock() + _ALONE_S
        return None

    def _post(
        self, member: Member, what: str, message: ToCoordinator | Wants, timeout_s: float, connect_s: float = inf
    ) -> HerdReply:
        """Send a message to a member, and return the reply. Raises `PeerError`."""
        body = self._peers.post(member, f"{PREFIX}/{what}", message.to_json(), MAX_BYTES, timeout_s, connect_s)
        try:
            return HerdReply.parse(body)
        except BadMessage as error:
            raise PeerError("protocol", member.name, f"sent an invalid response to {what}: {error}") from error

    def _coordinators(self, digest: Digest) -> list[Member]:
        """Return the coordinators for a digest by rendezvous hashing, so that all nodes choose the same ones."""
        now = self._clock()
        self._look()
        self._dead = {name: until for name, until in self._dead.items() if until > now or self._is_suspected(name)}
        able = [member for member in self._able if member.name not in self._dead]
        able.sort(key=lambda member: hashlib.blake2b(f"{digest} {member.name}".encode(), digest_size=8).digest())
        return able[:_MOST_TRIED]

    def _is_suspected(self, name: str) -> bool:
        return name in self._live and self._live[name].state is MemberState.SUSPECT

    def _look(self) -> None:
        """Update the tables of members if the list has changed. To do this for each request would take too long."""
        now, members = self._clock(), self._membership.members()
        if now < self._look_at or members == self._members:
            return
        self._look_at = now + len(members) // 1000 * 0.02  # the rest takes 9 ms with 5,000 members
        self._members = members
        self._live = {member.name: member for member in members if member.state.takes_part}
        sharing = [(since, name) for name, each in self._live.items() if (since := sharing_since(each)) is not None]
        # After a crash, a node's old and new member are both live for a while. Only the new one counts.
        newest = {node_name(self._live[name]): (since, name) for since, name in sorted(sharing)}
        self._able = [self._live[name] for _, name in sorted(newest.values())[:_COORDINATORS]]
        self._sharing = {node: name for node, (_, name) in newest.items()}

    def can_share(self, node: str) -> bool:
        """Return whether the node with this name shares downloads in progress, and so asks coordinators."""
        return bool(self.member_name(node))

    def member_name(self, node: str) -> str:
        """Return the gossip name of the node with this name, or "" if it does not share downloads."""
        self._look()
        return self._sharing.get(node, "")

    @property
    def own(self) -> str:
        """The gossip name of this node."""
        return self._membership.local().name

    def member(self, name: str) -> Member | None:
        """Return the live member with this name, or None."""
        self._look()
        return self._live.get(name)

    def _zone(self, name: str) -> str:
        member = self._live.get(name)  # up to date, because each request begins with `_look`
        return "" if member is None else zone(member)
