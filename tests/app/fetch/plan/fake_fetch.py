"""Runs the `Plan` of one request in virtual time, among other nodes that do what the test says.

containerd asks the mirror for a layer, and the mirror must find the layer on a peer. The `Plan` makes all decisions for
this request, but does no I/O: it names one action at a time, such as "request the body from a", and is told the result.
`FakeFetch` makes up these results. Here the first peer is busy:

    fetch = FakeFetch(holders={"a": SourceFailure.BUSY, "b": Sending.WELL})
    assert fetch.run() == "b"

Without a usable holder, the request asks a coordinator. Its reply is an *advice*: to use a parent, to use the registry,
or to ask again. In a large cluster, each cell has coordinators of its own.

If no peer sends the body, the request ends in one of two ways. It falls back with a 404. Or it gets an *empty
response*, which has headers but no body. containerd then frees the request's download slot, and repeats the request
later.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import repeat
from math import inf
from random import Random

import pytest

from app.fetch.plan.empty_responses import EmptyResponses
from app.fetch.plan.layer_order import LayerTiming
from app.fetch.plan.plan import Plan
from app.fetch.plan.steps import (
    Action,
    Advised,
    AskCoordinator,
    ContentRequest,
    CopyBody,
    Done,
    Failed,
    FallBack,
    OpenBody,
    Opened,
    Pause,
    PlanEvent,
    RemoteSource,
    Searched,
    SearchHolders,
    SendEmpty,
    SendHeaders,
    Slow,
    SourceFailure,
    WaitEnd,
)
from app.herd.messages import Advice, AskAgain
from app.peers.health import NoResponseCause, PeerHealth
from app.pulls.record import FallbackReason
from gossip.membership import Member, MemberState

# What containerd may request.
SIZE = 10_000_000
LAYER = ContentRequest(SIZE, is_layer=True, may_use_parent=True)
#: A layer on a node that shares no running downloads, and so asks no coordinator.
LAYER_WITHOUT_HERD = replace(LAYER, may_use_parent=False)
MANIFEST = ContentRequest(is_manifest=True, may_use_parent=True)
#: A blob that no known manifest lists, as after a restart of the mirror.
UNKNOWN_BLOB = ContentRequest(may_use_parent=True)
#: A HEAD request for a manifest.
LOOKUP = ContentRequest(is_manifest=True, is_lookup=True)

#: In place of an advice: no coordinator responds.
NO_COORDINATOR = None

#: Two results of `run`: the request falls back because its holders have failed, or after a wait for a parent in vain.
HOLDERS_FAILED = FallBack(FallbackReason.PEERS_FAILED)
WAIT_GIVEN_UP = FallBack(FallbackReason.PEERS_FAILED, WaitEnd.GIVEN_UP)

#: containerd goes to the registry if the headers of a response take this long. So a waiting layer gets them early.
CONTAINERD_HEADER_TIMEOUT_S = 30

#: The virtual time that each action takes.
ACTION_S = 0.001
#: The further time that a coordinator's reply takes.
ADVICE_S = 0.05
#: The time until a connection to an unreachable peer fails.
CONNECT_FAILURE_S = 0.3
#: Only ends a plan that would run for ever.
_MAX_REQUEST_S = 1000
#: What a faulty peer sends before it breaks off, and in each second that it crawls. The plan counts both as too little.
_BYTES_BEFORE_BREAK = 1000
_BYTES_PER_CRAWL = 50_000


class Sending(Enum):
    """How a peer sends the body, once it has accepted the request."""

    WELL = auto()
    CRAWLS = auto()  # keeps sending, but too slowly
    STALLS = auto()  # stops sending, and leaves the connection open
    BREAKS_OFF = auto()  # closes the connection


#: A peer either sends a body in some way, or fails before it.
PeerBehaviour = Sending | SourceFailure
ALL_FAULTS: list[PeerBehaviour] = [*SourceFailure, Sending.STALLS, Sending.BREAKS_OFF]


def in_cell(content: ContentRequest) -> ContentRequest:
    """Return the same request in a large cluster, where it tries the nodes of its own cell first."""
    return replace(content, begins_in_cell=True)


def _member(name: str) -> Member:
    return Member(name, "10.0.0.1", 7946, MemberState.ALIVE, {"zone": "there" if name == "far" else ""})


@dataclass
class FakeFetch:
    """The surroundings of a plan. A test sets the first two groups of fields, calls `run`, and reads the third group.

    Several calls of `run` are repeated requests for the same content. In the product, `Fetch` carries out the actions,
    and `FetchContext` supplies the facts.
    """

    # -- the cluster --
    #: By name. The holder "far" is in another zone.
    holders: Mapping[str, PeerBehaviour] = field(default_factory=dict)
    #: What any parent does.
    parent: PeerBehaviour = SourceFailure.ABSENT
    #: From this time on, all peers send well.
    heals_at: float = inf
    #: The coordinator's replies, one for each time that it is asked.
    advice: Iterator[Advice | None] = field(default_factory=lambda: repeat(AskAgain()))
    #: A check has shown that the registry works, or that it is down. While the check runs, neither is true.
    registry_works: bool = True
    registry_has_failed: bool = False

    # -- containerd --
    #: The first byte that containerd requests.
    offset: int = 0
    content_size: int = SIZE
    #: Whether containerd requests this layer too early, ahead of layers that come before it in the manifest.
    timing: LayerTiming = LayerTiming.ON_TIME
    #: Says whether containerd needs this request's slot for another download at a given time.
    needs_slot_at: Callable[[float], bool] = lambda _now: False
    #: Another slot has a download from the registry.
    has_own_download: bool = False
    #: containerd has closed the request's connection.
    has_client_left: bool = False
    #: The pull's other layers get bytes until this time.
    other_layers_arrive_until: float = 0.0

    # -- what has happened --
    now: float = 0.0
    actions: list[Action] = field(default_factory=list)
    #: The name of the rule that has ended each wait for a parent.
    ended_waits: list[str] = field(default_factory=list)
    #: When the latest request has sent its headers ahead of the body, if it has.
    headers_sent_at: float | None = None

    def __post_init__(self) -> None:
        self.health = PeerHealth(lambda: self.now)
        self._empty_responses = EmptyResponses()

    @property
    def depends_on_peers(self) -> bool:
        return self.registry_has_failed

    def run(self, content: ContentRequest = LAYER, *, excluded: tuple[str, ...] = ()) -> FallBack | SendEmpty | str:
        """Run one request. Return its last action, or the name of the peer that sends the body well.

        The `excluded` peers have sent wrong bytes before.
        """
        self.headers_sent_at = None
        plan = Plan(content, self, self.health, Random(1), excluded)
        while self.now < _MAX_REQUEST_S:
            action = plan.action
            self.actions.append(action)
            if isinstance(action, SendEmpty | FallBack):
                return action
            if isinstance(action, CopyBody) and self._behaviour_of(plan.rounds.current_source) is Sending.WELL:
                return plan.rounds.current_source.name

            decision = plan.step(self._carry_out(action, plan))
            self.ended_waits += decision.ended_waits
        pytest.fail(f"the request has not ended in {_MAX_REQUEST_S} s; its last actions: {self.actions[-5:]}")

    def count_responses_without_a_byte(self, content: ContentRequest) -> int:
        """Repeat a request after each empty response, as containerd does, and return how many it has got.

        If the last request falls back after its headers were sent, containerd sees one more response without a byte.
        """
        count = 0
        while isinstance(self.run(content), SendEmpty):
            count += 1
        return count + 1 if self.has_sent_headers else count

    def actions_of(self, kind: type) -> list[Action]:
        return [action for action in self.actions if isinstance(action, kind)]

    @property
    def action_types(self) -> list[type]:
        return [type(action) for action in self.actions]

    @property
    def requested_peers(self) -> list[str]:
        """The peer of each GET request."""
        return [action.source.name for action in self.actions_of(OpenBody)]

    # -- the facts that the plan asks for --

    @property
    def has_sent_headers(self) -> bool:
        return self.headers_sent_at is not None

    @property
    def is_slot_needed(self) -> bool:
        return self.needs_slot_at(self.now)

    @property
    def may_slot_be_needed(self) -> bool:
        return self.is_slot_needed or self.has_own_download

    @property
    def pull_idle_s(self) -> float:
        return max(0.0, self.now - self.other_layers_arrive_until)

    def check_registry_works(self) -> bool:
        return self.registry_works

    def is_client_connected(self) -> bool:
        return not self.has_client_left

    def empty_responses(self) -> EmptyResponses:
        return self._empty_responses

    def layer_timing(self) -> LayerTiming:
        return self.timing

    # -- the actions --

    def _carry_out(self, action: Action, plan: Plan) -> PlanEvent:
        self.now += ACTION_S
        match action:
            case SearchHolders(known):
                return Searched([_member(name) for name in self.holders if name not in known])
            case OpenBody(source, timeout_s):
                return self._open_body(source, timeout_s)
            case CopyBody():
                return self._copy_faulty_body(plan.rounds.current_source)
            case AskCoordinator():
                self.now += ADVICE_S
                return Advised(next(self.advice))
            case Pause(seconds):
                self.now += seconds
            case SendHeaders():
                self.headers_sent_at = self.now
        return Done()

    def _behaviour_of(self, source: RemoteSource) -> PeerBehaviour:
        if self.now >= self.heals_at:
            return Sending.WELL
        return self.parent if source.is_parent else self.holders[source.name]

    def _open_body(self, source: RemoteSource, timeout_s: float) -> PlanEvent:
        behaviour = self._behaviour_of(source)
        if isinstance(behaviour, Sending):
            return Opened()

        asked_at = self.now
        if behaviour is SourceFailure.SLOW:
            self.now += timeout_s
            self.health.record_no_response(source.name, asked_at, NoResponseCause.NO_HEAD)
        elif behaviour is SourceFailure.UNREACHABLE:
            self.now += CONNECT_FAILURE_S
            self.health.record_no_response(source.name, asked_at, NoResponseCause.CONNECT_FAILED)
        return Failed(behaviour)

    def _copy_faulty_body(self, source: RemoteSource) -> PlanEvent:
        behaviour = self._behaviour_of(source)
        if behaviour is Sending.BREAKS_OFF:
            return Failed(SourceFailure.CLOSED, had_body=True, new_bytes=_BYTES_BEFORE_BREAK)

        self.now += source.max_pause_s
        if behaviour is Sending.CRAWLS:
            self.health.record_delivery(source.name)
            return Slow(new_bytes=_BYTES_PER_CRAWL)
        self.health.record_failure(source.name, source.max_pause_s)
        return Slow()
