"""Decides which nodes download new content from the registry, and which node sends it to each of the others.

This module does no I/O. The *coordinator* of a digest is one of the live nodes, chosen by rendezvous hashing. It knows
how many bytes each node has. If a node asks where to get the content, the first of these rules that matches applies:

1. Another node has more bytes, and capacity for a child: that node becomes the parent.
2. Two downloads from the registry have just failed without a byte: the node tries the registry itself.
3. Another node is downloading from the registry, or has more bytes: wait. A second download would cost another copy,
   and share the uplink with the first. Case: `test_one_holder_on_slow_links`.
4. The image's root will download the content later: wait. Case: `test_one_root_for_all_layers`.
5. Otherwise the node downloads from the registry. If it asks for a manifest or index, it becomes the image's root.

Each node is in one state for each digest, and only `_HerdTable.move` changes it:

         asks               gets a parent              first bytes
   any ───────► WAITING ──────────────────► ASSIGNED ──────────────► COPYING ────┐
  state            │                                                             ├──► COMPLETE
                   └────────────────────► DOWNLOADING ───────────────────────────┘
                    is sent to the registry                             last byte

A report can skip steps, since a node may find a source itself, and the coordinator may be new.

A cell's coordinator has the same rules. To it, the rest of the cluster looks like a registry, so the node that it sends
there becomes the cell's gate; see `share.py`.

The nodes try to agree on one root for each image, because containerd 2.1 and later request layers in random order, and
all pulls of a node share three download slots. If several nodes downloaded parts of an image, all their slots could
wait for each other.

`_ParentSearch` chooses the parent, and `_HerdTable.judge` finds the nodes that delay others. The size of the tables is
limited, whatever other nodes send. `__init__.py` has the roles, the shapes and the other invariants.

A node is *overdue* if it has waited too long for a parent; see `_HerdTable.is_overdue`.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice
from math import inf

from app.herd import settings
from app.herd.messages import MAX_NAMES, AskAgain, ParentRequest, Report, UseParent, UseRegistry
from app.limited_dict import LimitedDict, least_needed
from app.oci.key import Digest
from app.source import PIECE_BYTES, SMALL_BYTES

#: Maximum number of herds of one coordinator.
MAX_DIGESTS = 1024
#: Maximum number of nodes in all herds together.
MAX_HERD_ROWS = 20_000
#: Maximum number of remembered roots. They are kept longer than herds: nodes send no messages about a manifest while
#: they download its layers, so the root would be forgotten in the middle of the pull.
_MAX_ROOTS = 4096
#: Maximum number of possible parents to compare: the oldest ones, which usually have the most bytes.
_MAX_COMPARED = 16


class _NodeState(Enum):
    WAITING = auto()  # has asked, and has no source
    ASSIGNED = auto()  # has a parent that has sent nothing yet, and may refuse
    COPYING = auto()  # gets bytes from another node
    DOWNLOADING = auto()  # containerd has gone to the registry
    COMPLETE = auto()


class _SpeedVerdict(Enum):
    """Whether a node delays its children. The verdict is reset when the node is assigned a new source."""

    KEEPS_UP = auto()
    SEEMS_SLOW = auto()  # it was slow at its last report, but one measurement is not enough
    SLOW = auto()  # its children must find another parent, and it gets no new ones


@dataclass(slots=True)
class _NodeProgress:
    """One node's download of one digest, as the coordinator knows it."""

    heard_at: float
    zone: str
    state: _NodeState = _NodeState.COPYING
    #: The time and the offset at which the state began. `WAITING` and `ASSIGNED` count as one wait.
    since: float = 0.0
    start_offset: int = 0
    offset: int = 0
    #: Set while `ASSIGNED`, and while `COPYING` if it is known. Else empty. The parent has this node in `children`.
    parent: str = ""
    children: list[str] = field(default_factory=list)
    depth: int = 0
    #: When the node's present attempt was first heard of.
    joined_at: float = 0.0
    #: When the node last refused a child.
    refused_at: float = -inf
    #: When the node last received bytes, or was assigned a source.
    grew_at: float = 0.0
    #: The root that the node waits for. Only used while `WAITING`.
    root: str = ""
    #: The latest speeds in bytes per second: of this download, and of all downloads of the node.
    speed: float | None = None
    speed_in_all: float = 0.0
    waits_for_containerd: bool = False  # see `Report`
    #: The start of the running measurement: the time, the offset, and `Report.received`.
    measured: tuple[float, int, int] | None = None
    #: `Report.received` in the node's first report. If it grows, the node has received bytes of some content.
    received: float = inf
    #: The speed of the last child that was found too slow.
    slow_child_speed: float = inf
    verdict: _SpeedVerdict = _SpeedVerdict.KEEPS_UP

    @property
    def awaits_bytes(self) -> bool:
        return self.state in (_NodeState.WAITING, _NodeState.ASSIGNED)

    def measure(self, now: float, received: int) -> None:
        """Update the speeds after a report.

        containerd writes whole pieces, so a file may show up to one piece less than has arrived. The speeds include
        that piece, in the node's favour.
        """
        since, offset, received_before = self.measured or (now, self.offset, received)
        # Measure a download that completes within its first interval at once. Otherwise it would have no speed at all.
        is_only_sample = self.state is _NodeState.COMPLETE and self.speed is None and now > since
        is_over = is_only_sample or now - since >= settings.SPEED_INTERVAL_S
        if is_over:
            self.speed = (max(0, self.offset - offset) + PIECE_BYTES) / (now - since)
            self.speed_in_all = (max(0, received - received_before) + PIECE_BYTES) / (now - since)
        if is_over or self.measured is None:
            self.measured = (now, self.offset, received) if self.offset else None

    def lags(self, parent: "_NodeProgress", other: "_NodeProgress", share: float = 1.0) -> bool:
        """Whether the node is far behind its parent, and much slower than `share` times the speed of `other`.

        The sum of all its downloads must be that much slower too. TCP may divide a full link very unevenly, so one slow
        download does not show that a node is slow. Only real TCP does that: see `slow-links` of `make bench NAME=herd`.
        That is no excuse if the bytes have arrived, and wait for the node's containerd. Case: `test_a_busy_disk`.
        """
        if not (self.speed and other.speed) or parent.offset - self.offset < settings.MIN_BEHIND_BYTES:
            return False
        minimum = settings.MIN_SPEED_RATIO * share
        is_own_fault = self.waits_for_containerd or self.speed_in_all < minimum * other.speed_in_all
        return self.speed < minimum * other.speed and is_own_fault

    def must_yield_to(self, parent: "_NodeProgress", sibling: "_NodeProgress") -> bool:
        """Whether the node must leave its parent, so that this sibling continues the chain alone.

        Two children share their parent's link, which halves the speed of all nodes below them. So one has to move:

        - A slow node gives its place to its sibling. Case: `test_a_chain`.
        - A gate of another zone moves if the parent can't send to both at full speed. It then waits for the end of the
          chain in its parent's zone. Case: `test_a_gate_gives_way`.
        - But a gate that is far ahead of the sibling stays. Otherwise its whole zone would stand still until the
          sibling has caught up. Case: `test_a_gate_is_far_ahead`.
        - A parent that has the whole content has no download speed to compare with, so its link is assumed to be full.
          Otherwise a holder with a thin link would send each layer twice. Case: `test_a_gate_below_a_holder`.
        """
        lead_bytes = self.offset - sibling.offset
        is_sibling_near = lead_bytes < settings.PROGRESS_TTL_S * (parent.speed or self.speed or 0.0)
        is_parent_overloaded = parent.state is _NodeState.COMPLETE or self.lags(parent, parent)
        is_gate = self.zone != parent.zone
        return self.verdict is _SpeedVerdict.SLOW or (is_gate and is_sibling_near and is_parent_overloaded)

    def is_fresh(self, now: float) -> bool:
        """Whether the node has reported recently. A complete node stops reporting, so its last report counts longer."""
        ttl_s = settings.COMPLETE_TTL_S if self.state is _NodeState.COMPLETE else settings.PROGRESS_TTL_S
        return now - self.heard_at < ttl_s


@dataclass(slots=True)
class _Zone:
    """The nodes of a herd that are in one zone, or that have none."""

    #: The nodes that have bytes, and fewer than `MAX_CHILDREN` children.
    parents: dict[str, None] = field(default_factory=dict)
    #: The nodes that have bytes, and fewer than `MAX_OVERDUE_CHILDREN` children. The parents of overdue nodes, and the
    #: end of a chain, are chosen from these.
    reserve: dict[str, None] = field(default_factory=dict)
    #: The node that brings the content into the zone, or has all of it.
    gate: str = ""
    #: When a node of this zone last received its first bytes, or was assigned a parent that may not refuse.
    grew_at: float = -inf


@dataclass(slots=True)
class _HerdTable:
    """The herd of one digest: one row for each node that needs the content, or has it."""

    rows: dict[str, _NodeProgress] = field(default_factory=dict)
    zones: defaultdict[str, _Zone] = field(default_factory=lambda: defaultdict(_Zone))
    #: The nodes that are `DOWNLOADING`.
    downloaders: set[str] = field(default_factory=set)
    #: The node with the most bytes.
    front: str = ""
    total: int = 0
    #: The root that has agreed to download the content, and when it must be asked again.
    confirmed: str = ""
    confirmed_until: float = 0.0
    #: The longest pause so far in any download from the registry. Children are told of it, so that they don't take such
    #: a pause for a failure of their parent. Case: `test_a_registry_with_long_gaps`.
    max_gap_s: float = 0.0
    #: When a node last received its first bytes from a source.
    started_at: float = 0.0
    #: The shortest time that any node has waited for its very first bytes.
    start_s: float = inf
    #: When the last two downloads from the registry failed before their node had received a byte of any content. The
    #: cause may be a credential or a rate limit. After two such failures, all waiting nodes go to the registry at once.
    #: Otherwise they would meet the same refusal one after another, each after a wait. Case: `test_all_are_refused`.
    refused_at: list[float] = field(default_factory=list)
    used_at: float = 0.0

    @property
    def is_small(self) -> bool:
        """Whether the content is small. Also true while its size is unknown."""
        return self.total <= SMALL_BYTES

    @property
    def is_chain(self) -> bool:
        """Whether the content is so large that a chain of all nodes is faster than a tree. Case: `test_a_chain`."""
        return len(self.rows) * settings.MIN_HOP_BYTES <= self.total

    def move(self, node: str, state: _NodeState, now: float, parent: str = "") -> None:
        """Change a node's state and its parent, and all that depends on them."""
        row = self.rows[node]
        was_waiting = row.awaits_bytes
        row.state = state
        # Keep the start time of a node's wait when a parent is assigned or refuses. Otherwise the node would never
        # become overdue. But restart the wait as long as no node has bytes, since there is no parent to wait for yet.
        is_same_wait = was_waiting and row.awaits_bytes and self.started_at
        if not is_same_wait:
            row.since = now
            row.start_offset = row.offset
        if state in (_NodeState.ASSIGNED, _NodeState.DOWNLOADING, _NodeState.COMPLETE):
            row.verdict = _SpeedVerdict.KEEPS_UP
            row.grew_at = now
        self.downloaders.discard(node)
        if state is _NodeState.DOWNLOADING:
            self.downloaders.add(node)
            row.depth = 0
        if row.parent and row.parent != parent:
            self.rows[row.parent].children.remove(node)
            self.offer(row.parent)
        if parent and row.parent != parent:
            self.rows[parent].children.append(node)
            self.offer(parent)
            row.depth = self.rows[parent].depth + 1
            row.speed = None
            row.measured = None
        row.parent = parent

    def offer(self, node: str) -> None:
        """Record whether a node can have another child, under the normal and under the higher limit."""
        row = self.rows[node]
        zone = self.zones[row.zone]
        has_bytes = row.state is _NodeState.COMPLETE if self.is_small else row.offset > 0
        for table, maximum in (zone.parents, settings.MAX_CHILDREN), (zone.reserve, settings.MAX_OVERDUE_CHILDREN):
            if has_bytes and len(row.children) < (settings.MAX_SMALL_CHILDREN if self.is_small else maximum):
                table.setdefault(node)
            else:
                table.pop(node, None)

    def is_end(self, row: _NodeProgress, zone: str, now: float) -> bool:
        """Whether a node of `zone` can continue the chain below `row` without a lasting fork.

        That is so if each present child is dead, or will yield to the new one; see `_NodeProgress.must_yield_to`.
        """
        for name in row.children:
            child = self.rows[name]
            is_yielding_gate = zone == row.zone and child.zone != row.zone
            will_yield = child.verdict is _SpeedVerdict.SLOW or is_yielding_gate
            if child.is_fresh(now) and not will_yield:
                return False
        return True

    def feeds(self, row: _NodeProgress, zone: str) -> bool:
        """Whether the node already has a child of the same kind as a new one from `zone`. Slow children don't count.

        There are two kinds: children in the node's own zone, and children in any other zone.
        """
        children = (self.rows[name] for name in row.children if self.rows[name].verdict is not _SpeedVerdict.SLOW)
        return any((each.zone == row.zone) == (zone == row.zone) for each in children)

    def children_lag(self, row: _NodeProgress, other: _NodeProgress, share: float = 1.0) -> bool:
        """Whether the node has several children, and all of them lag; see `_NodeProgress.lags`."""
        return len(row.children) > 1 and all(self.rows[name].lags(row, other, share) for name in row.children)

    def judge(self, row: _NodeProgress, parent: _NodeProgress, siblings: list[_NodeProgress]) -> None:
        """Update a node's verdict after its report. Without it, all nodes below a slow one would get only its speed.

        A node seems slow in these cases:

        - It is an only child, falls behind its parent, and receives much less than that parent does.
          Case: `test_a_slow_gate`.
        - It has a sibling, and it or all its children receive much less than that sibling. The parent is no measure
          here, since the siblings share its link. Case: `test_a_slow_sibling`.
        - It receives fast, but sends slowly: all its children get much less than their share of its speed.
          Case: `test_a_slow_sender`.

        It must seem slow at two reports in a row. Nodes are not measured at the same moment, so a link that only wavers
        would otherwise reorder the chain. Case: `test_wavering_links`.

        In a chain, a node that sends slowly makes its only child look slow. So if the child that replaces a slow one is
        about as slow, the parent gets the verdict instead. Case: `test_a_slow_sender_in_a_chain`.
        """
        if siblings:
            is_behind = any(row.lags(parent, each) or self.children_lag(row, each) for each in siblings)
        else:
            is_behind = row.lags(parent, parent, 1 if self.is_chain else 1 / settings.MAX_CHILDREN)
        sends_slowly = self.children_lag(row, row, 1 / settings.MAX_CHILDREN)
        speed = row.speed or 0.0
        if not (is_behind or sends_slowly):
            row.verdict = _SpeedVerdict.KEEPS_UP
        elif row.verdict is _SpeedVerdict.KEEPS_UP:
            row.verdict = _SpeedVerdict.SEEMS_SLOW
        elif sends_slowly or speed < settings.MIN_SPEED_RATIO * parent.slow_child_speed:
            row.verdict = _SpeedVerdict.SLOW
            parent.slow_child_speed = speed
        elif parent.parent and not siblings:
            parent.verdict = _SpeedVerdict.SLOW

    def downloader(self, now: float) -> str:
        """Return a live node that downloads from the registry, or ""."""
        return next((name for name in self.downloaders if self.rows[name].is_fresh(now)), "")

    def has_seen_refusals(self, node: str, now: float) -> bool:
        """Whether two downloads were refused, the second one while this node was waiting; see `refused_at`.

        A later attempt shares a download again. Otherwise all nodes would rush at a registry that has just recovered,
        each for its own copy. Case: `test_the_retry_of_a_failed_rollout`.
        """
        if len(self.refused_at) < 2:
            return False
        first_at, second_at = self.refused_at
        return now - first_at < settings.HERD_TTL_S and self.rows[node].joined_at <= second_at

    def has_gate(self, zone: str, now: float) -> bool:
        gate = self.rows.get(self.zones[zone].gate)
        return gate is not None and gate.is_fresh(now)

    def has_more(self, row: _NodeProgress, now: float) -> bool:
        """Whether a live node has more bytes than this one, or its zone's gate gets them from another zone."""
        front = self.rows.get(self.front)
        if front is not None and front.offset > row.offset and now - front.heard_at < settings.PROGRESS_TTL_S:
            return True
        if not self.has_gate(row.zone, now):
            return False
        gate = self.rows[self.zones[row.zone].gate]
        source = self.rows.get(gate.parent)
        return source is not None and source.zone != row.zone and source.offset > row.offset

    def is_overdue(self, row: _NodeProgress, now: float) -> bool:
        """Whether the node has waited too long for a parent, while no other node of its zone has made a start either.

        An overdue node may get a busy parent, or one in another zone. Otherwise a stuck gate would hold up its whole
        zone. Case: `test_a_stuck_zone`.

        The node's own wait is not enough, because a tree on slow links needs seconds to grow. Its parents would get
        more children than their links can serve. Case: `test_one_holder_on_slow_links`.
        """
        since = max(self.zones[row.zone].grew_at, row.since)
        slow_s = min(settings.OVERDUE_FACTOR * self.start_s, settings.MAX_OVERDUE_S) if self.start_s < inf else 0.0
        return now - since >= max(settings.MIN_OVERDUE_S, slow_s)


class _ParentSearch:
    """One search for a parent, for a node that is `WAITING`."""

    def __init__(self, herd: _HerdTable, ask: ParentRequest, now: float) -> None:
        self._herd = herd
        self._ask = ask
        self._now = now
        self._zone = herd.rows[ask.node].zone
        self._is_overdue = herd.is_overdue(herd.rows[ask.node], now)
        #: For how long the node has waited while no other node began to get bytes.
        self._stalled_s = now - max(herd.rows[ask.node].since, herd.started_at)
        self._keeps_chain = herd.is_chain and self._stalled_s < settings.CHAIN_TIMEOUT_S

    def find(self) -> str:
        """Return the best parent, or "". The node's own zone comes first."""
        own = self._herd.zones[self._zone]
        parent = self._best([own])
        if parent or self._waits_for_gate():
            return parent
        return self._best([zone for zone in self._herd.zones.values() if zone is not own])

    def _waits_for_gate(self) -> bool:
        """Whether the node must wait for a parent in its own zone, because the zone's gate is bringing the content.

        Otherwise the content would cross the border once more, and clouds charge for that. Case: `test_zones`.
        """
        has_waited_enough = self._is_overdue and not self._keeps_chain
        if not self._zone or self._herd.is_small or has_waited_enough:
            return False
        return self._herd.has_gate(self._zone, self._now) and self._herd.zones[self._zone].gate != self._ask.node

    def _best(self, zones: list[_Zone]) -> str:
        """Return the possible parent with the most bytes, or ""."""
        names = [name for zone in zones for name in islice(self._possible(zone), _MAX_COMPARED)]
        return max(names, key=lambda name: self._herd.rows[name].offset, default="")

    def _possible(self, zone: _Zone) -> Iterator[str]:
        """Yield the nodes of a zone that are alive, have more bytes, and should get a child."""
        ask = self._ask
        names = zone.reserve if self._is_overdue or self._keeps_chain else zone.parents
        for name in list(names):
            row = self._herd.rows[name]
            if not row.is_fresh(self._now):
                del names[name]  # so that the next search is quick; a report adds it again
            elif row.offset > ask.offset and name != ask.node and name not in ask.avoid and self._is_free(row):
                yield name

    def _is_free(self, row: _NodeProgress) -> bool:
        """Whether this node should get the new child. If not, the child is better off waiting for another parent."""
        herd = self._herd
        if herd.is_small:
            return True
        # Assign no child to a node that has just refused one, unless the child is overdue. Otherwise all waiting nodes
        # would ask the busy node again and again. Case: `test_a_busy_parent_is_left_alone`.
        if self._now - row.refused_at < settings.FORK_DELAY_S and not self._is_overdue:
            return False
        # Assign no child to a slow node. Otherwise a child that has just left it would be sent straight back.
        # Case: `test_a_slow_gate`.
        if row.verdict is _SpeedVerdict.SLOW:
            return False
        if self._keeps_chain:
            return herd.is_end(row, self._zone, self._now)
        if self._stalled_s >= settings.FORK_DELAY_S or not herd.feeds(row, self._zone):
            return True
        # Allow a second child only in a large herd, and not for a node that downloads from the registry. A small herd
        # is faster as a chain. And if the downloading node has a thin link, a second child would halve the speed of all
        # nodes. Case: `test_a_root_with_a_thin_link`.
        return len(herd.rows) > settings.MAX_SHORT_CHAIN and row.state is not _NodeState.DOWNLOADING


@dataclass(frozen=True, slots=True)
class KeepWaiting:
    """The node must ask again later: no node with more of the content has capacity.

    If `confirm` names a root, the caller of `decide` first asks this root whether it will download the content.
    """

    confirm: str = ""


Decision = UseRegistry | UseParent | KeepWaiting


class Coordinator:
    """The herds that this node coordinates. If a method takes a `digest`, pass the property `herd` of the message."""

    def __init__(self, clock: Callable[[], float], zone: Callable[[str], str]) -> None:
        """`clock` is monotonic, in seconds. `zone` returns the zone of a node."""
        self._clock = clock
        self._zone = zone
        self._herds: OrderedDict[Digest, _HerdTable] = OrderedDict()  # the most recently used one is last
        self._roots: LimitedDict[Digest, str] = LimitedDict(_MAX_ROOTS)
        self._rows = 0

    def decide(self, ask: ParentRequest) -> Decision:
        """Return what the node must do, by the rules in this module's description.

        If it must wait, call this again when `report` returns True, or after `ROOT_QUERY_INTERVAL_S` at the latest.
        """
        now = self._clock()
        herd = self._use(ask.herd, now)
        herd.total = max(herd.total, ask.total)
        self._forget_dead(herd, ask, now)
        if ask.holder and ask.holder != ask.node:
            self._update(herd, ask.holder, now, herd.total, complete=True)
            herd.offer(ask.holder)
        own = self._update(herd, ask.node, now, ask.offset)
        own.root = ask.root
        if own.state is _NodeState.ASSIGNED:  # it asks again before it has received a byte, so its parent has refused
            herd.rows[own.parent].refused_at = now
        elif own.parent == herd.zones[own.zone].gate:
            # The asking node has left its parent, which is slow or has stopped sending. If that parent is the zone's
            # gate, it loses the role. Otherwise the asking node would wait for the same gate again, and could not look
            # for a parent in another zone. Case: `test_a_slow_gate`.
            herd.zones[own.zone].gate = ""
        herd.move(ask.node, _NodeState.WAITING, now)
        if parent := _ParentSearch(herd, ask, now).find():
            return self._adopt(herd, ask, parent, now)
        return self._without_parent(herd, ask, now)

    def _forget_dead(self, herd: _HerdTable, ask: ParentRequest, now: float) -> None:
        """Forget the nodes that the asking node can't connect to.

        Otherwise all nodes would wait for a vanished machine until its reports expire. Case: `test_a_machine_vanishes`.

        A node that has just reported stays: it is alive, and only the asking node can't reach it. A holder sends no
        reports, so it is always forgotten. It is added again as soon as another node names it.
        """
        for name in filter(herd.rows.__contains__, ask.dead):
            row = herd.rows[name]
            if row.state is _NodeState.COMPLETE or now - row.heard_at > 2 * settings.ROOT_REPORT_INTERVAL_S:
                self._forget(herd, name)

    def _without_parent(self, herd: _HerdTable, ask: ParentRequest, now: float) -> UseRegistry | KeepWaiting:
        """Decide by the rules 2 to 5 in this module's description."""
        if herd.has_seen_refusals(ask.node, now):
            return self._grant(herd, ask, now)
        if herd.downloader(now) or herd.has_more(herd.rows[ask.node], now):
            return KeepWaiting()
        # A mirror that has restarted no longer knows the registry of its running downloads, so it reports them in the
        # herd of the plain digest. Look for a downloading node in that herd too. Otherwise the asking node would
        # download a second copy. Case: `test_a_forgotten_root`.
        expected = "" if ask.in_cell else self._herds.get(ask.digest, herd).downloader(now) or ask.root
        if expected in ("", ask.node) or self._is_useless(herd, expected, ask, now):
            return self._grant(herd, ask, now)
        is_confirmed = herd.confirmed == expected and herd.confirmed_until > now
        return KeepWaiting("" if is_confirmed else expected)

    def _adopt(self, herd: _HerdTable, ask: ParentRequest, parent: str, now: float) -> UseParent:
        """Record that the asking node becomes a child of `parent`, and return the advice for it.

        Only the parent knows whether its link is full, so it may usually refuse. Case: `test_one_holder_on_slow_links`.

        But even a busy parent must accept its first child in two cases. If it is still downloading the content, it then
        sends no more than it receives. And if it is the only possible parent, the child has nothing else to wait for.
        The first child from another zone counts separately, since a whole zone waits for it.
        Case: `test_many_held_layers`.
        """
        child = herd.rows[ask.node]
        row = herd.rows[parent]
        zone = herd.zones[child.zone]
        is_overdue = herd.is_overdue(child, now)
        is_only = len(herd.zones[row.zone].parents) == 1
        is_needed = not herd.feeds(row, child.zone) and (row.state is not _NodeState.COMPLETE or is_only)
        if is_needed or is_overdue:
            zone.grew_at = now
        if row.zone != child.zone:
            zone.gate = ask.node
        elif not herd.has_gate(child.zone, now):
            zone.gate = parent
        herd.move(ask.node, _NodeState.ASSIGNED, now, parent)
        may_refuse = not (is_needed or is_overdue or herd.is_small)
        return UseParent(parent, self._roots.get(ask.herd, ""), child.depth, may_refuse, int(1000 * herd.max_gap_s))

    def _is_useless(self, herd: _HerdTable, root: str, ask: ParentRequest, now: float) -> bool:
        """Return whether it is useless to wait for this root: the asking node has caught up, or the root waits for it.

        If the asking node has any bytes, it has caught up, because `decide` has found no live node with more.

        If several images share a layer, each one's root may wait for another root to download it. This follows those
        waits, since they can form a cycle that would never end. Case: `test_images_with_the_same_base`.
        """
        for _ in range(_MAX_COMPARED):
            row = herd.rows.get(root)
            if row is None or not row.is_fresh(now):
                return False
            if ask.offset > 0 or root == ask.node:
                return True
            if row.state is not _NodeState.WAITING:
                return False
            root = row.root
        return True

    def confirm_root(self, digest: Digest, root: str) -> None:
        """Record that `root` has agreed to download the digest."""
        now = self._clock()
        herd = self._use(digest, now)
        herd.confirmed = root
        herd.confirmed_until = now + settings.ROOT_QUERY_INTERVAL_S

    def replace_root(self, digest: Digest, lost: str, node: str) -> str:
        """Make `node` the root of the image, unless another node has already replaced `lost`. Return the root."""
        if self._roots.get(digest, lost) == lost:
            self._roots[digest] = node
        return self._roots[digest]

    def report(self, report: Report) -> bool:
        """Record a node's progress. Return whether this may help a node that waits."""
        # Ignore the end of a download whose herd is unknown. Creating that herd could evict a herd that is in use.
        if report.ended and report.herd not in self._herds:
            return False
        now = self._clock()
        herd = self._use(report.herd, now)
        if report.ended:
            row = herd.rows.get(report.node)
            was_at_registry = row is not None and row.state is _NodeState.DOWNLOADING
            has_received = row is not None and (row.offset > 0 or report.received > row.received)
            if was_at_registry and not has_received:
                herd.refused_at = [*herd.refused_at[-1:], now]
            if herd.confirmed == report.node:
                herd.confirmed = ""
            self._forget(herd, report.node)
            return True
        herd.total = max(herd.total, report.total)
        row = self._update(herd, report.node, now, report.offset, complete=report.complete)
        parents = herd.zones[row.zone].parents
        had_capacity = report.node in parents
        row.received = min(row.received, report.received)
        row.waits_for_containerd = report.waits_for_containerd
        row.measure(now, report.received)
        if report.upstream and row.state not in (_NodeState.DOWNLOADING, _NodeState.COMPLETE):
            herd.move(report.node, _NodeState.DOWNLOADING, now)
        self._place_below_holder(herd, report, now)
        herd.offer(report.node)
        has_capacity = report.node in parents
        is_new_choice = not had_capacity or not row.children
        return report.complete or (has_capacity and is_new_choice)

    def _place_below_holder(self, herd: _HerdTable, report: Report, now: float) -> None:
        """Record a node as the child of a holder that it has found by itself.

        Otherwise the coordinator would not know that the holder has this child. A gate that copies from the same holder
        would not yield to it, and the holder would send the layer twice. Case: `test_a_gate_below_a_holder`.
        """
        row = herd.rows[report.node]
        holder = herd.rows.get(report.parent)
        has_unknown_source = row.state is _NodeState.COPYING and not row.parent
        if has_unknown_source and holder and holder.state is _NodeState.COMPLETE:
            herd.move(report.node, _NodeState.COPYING, now, report.parent)

    def parent_to_leave(self, report: Report) -> str:
        """Return the node's parent if the node must ask for another one, else "". Call `report` first.

        The children of a slow node leave it. In a chain, they move up to its parent. The slow node then yields to them,
        and waits for the chain's end. So even if the verdict was wrong, no fork remains that would halve the speed.
        """
        herd = self._herds.get(report.herd, _HerdTable())
        row = herd.rows.get(report.node)
        parent = None if row is None else herd.rows.get(row.parent)
        if row is None or parent is None:
            return ""
        if parent.verdict is _SpeedVerdict.SLOW:
            return row.parent
        others = (herd.rows[name] for name in parent.children if name != report.node)
        siblings = [each for each in others if each.is_fresh(self._clock())]
        if herd.is_chain and any(row.must_yield_to(parent, each) for each in siblings):
            return row.parent
        if row.children and row.verdict is not _SpeedVerdict.SLOW:
            herd.judge(row, parent, siblings)
        return ""

    def is_far_behind(self, report: Report) -> bool:
        """Return whether the node is too slow for the gate of a cell. Call `report` first.

        It is compared with its parent. A holder has no speed, so its children are compared with the node that leads.
        """
        herd = self._herds.get(report.herd, _HerdTable())
        row = herd.rows.get(report.node)
        if row is None or row.state is not _NodeState.COPYING:
            return False
        others = filter(None, map(herd.rows.get, (row.parent, herd.front)))
        other = next((each for each in others if each.speed), None)
        return other is not None and row.lags(other, other, settings.MIN_GATE_SHARE / settings.MIN_SPEED_RATIO)

    def waiting(self, report: Report) -> tuple[str, ...]:
        """Return some nodes that wait for the first byte of this download from the registry. Call `report` first."""
        if report.offset or report.ended or not report.upstream:
            return ()
        now = self._clock()
        rows = islice(self._herds[report.herd].rows.items(), _MAX_COMPARED)
        return tuple(name for name, row in rows if row.state is _NodeState.WAITING and row.is_fresh(now))[:MAX_NAMES]

    def known(self, digest: Digest) -> AskAgain:
        """Return what is known of this content."""
        return AskAgain(self._roots.get(digest, ""), self._herds.get(digest, _HerdTable()).total)

    def _grant(self, herd: _HerdTable, ask: ParentRequest, now: float) -> UseRegistry:
        herd.move(ask.node, _NodeState.DOWNLOADING, now)
        herd.zones[herd.rows[ask.node].zone].gate = ask.node
        self._roots[ask.herd] = ask.node
        return UseRegistry()

    # -- rows --

    def _use(self, digest: Digest, now: float) -> _HerdTable:
        """Return the herd of a digest. Deletes herds that were not used for a long time."""
        while self._herds and next(iter(self._herds.values())).used_at < now - settings.HERD_TTL_S:
            self._rows -= len(self._herds.popitem(last=False)[1].rows)
        herd = self._herds.setdefault(digest, _HerdTable())
        herd.used_at = now
        self._herds.move_to_end(digest)
        if len(self._herds) > MAX_DIGESTS:
            self._drop_least_needed()
        return herd

    def _drop_least_needed(self) -> None:
        """Evict a herd. Herds that have received bytes of large content are evicted last.

        A hostile manifest can list thousands of invented digests, whose herds would otherwise evict the real ones.
        """
        old = self._herds.pop(least_needed(self._herds, lambda each: each.started_at > 0 and not each.is_small))
        self._rows -= len(old.rows)

    def _make_room(self, herd: _HerdTable) -> None:
        """Make room for another row of this herd."""
        while self._rows >= MAX_HERD_ROWS and len(self._herds) > 1:
            self._drop_least_needed()
        if self._rows >= MAX_HERD_ROWS:
            self._forget(herd, next(iter(herd.rows)))

    def _update(self, herd: _HerdTable, node: str, now: float, offset: int, *, complete: bool = False) -> _NodeProgress:
        row = herd.rows.get(node)
        if row is None:
            self._make_room(herd)
            row = herd.rows[node] = _NodeProgress(now, self._zone(node), joined_at=now, grew_at=now)
            self._rows += 1
        if offset > row.offset:
            pause_s = now - row.grew_at
            row.grew_at = now
            if not row.offset:
                herd.started_at = now
                herd.start_s = min(herd.start_s, pause_s or inf)  # 0 is a new row, whose wait is unknown
                herd.zones[row.zone].grew_at = now
            elif row.state is _NodeState.DOWNLOADING and row.offset > row.start_offset:
                herd.max_gap_s = max(herd.max_gap_s, pause_s)
        row.heard_at = now
        row.offset = offset
        if row.awaits_bytes and offset > row.start_offset:
            herd.started_at = now
            herd.move(node, _NodeState.COPYING, now, row.parent)
        if complete:
            herd.zones[row.zone].gate = node
            herd.move(node, _NodeState.COMPLETE, now)
        elif row.state is _NodeState.COMPLETE:  # the content was removed, and is pulled again
            herd.move(node, _NodeState.COPYING, now)
        front = herd.rows.get(herd.front)
        if front is None or not front.is_fresh(now) or offset >= front.offset:
            herd.front = node
        return row

    def _forget(self, herd: _HerdTable, node: str) -> None:
        row = herd.rows.get(node)
        if row is None:
            return
        for name in (node, *row.children):  # a child may still get bytes that are on their way
            herd.move(name, _NodeState.WAITING if herd.rows[name].awaits_bytes else _NodeState.COPYING, self._clock())
        del herd.rows[node]
        self._rows -= 1
        herd.zones[row.zone].parents.pop(node, None)
        herd.zones[row.zone].reserve.pop(node, None)
        if herd.front == node and row.offset:
            herd.front = max(herd.rows, key=lambda name: herd.rows[name].offset, default="")
