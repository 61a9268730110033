"""Runs the `Plan` of a request in virtual time, with peers and a coordinator that do what the test says.

A plan names one action at a time, and `FakeFetch` carries it out. The terms:

- A *holder* has the whole content. A *parent* is still downloading it, and is assigned by a *coordinator*, whose reply
  is an *advice*. A large cluster has *cells*, and a request asks the coordinator of its cell first.
- A request *falls back* if it gets a 404, so that containerd asks the registry.
- containerd has three download *slots*. A waiting request frees its slot with an *empty response*, after which
  containerd asks again. A request that waits long gets its headers ahead, because containerd waits only 30 s for those.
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

SIZE = 10_000_000
LAYER = ContentRequest(SIZE, is_layer=True, may_use_parent=True)
LAYER_WITHOUT_HERD = replace(LAYER, may_use_parent=False)
MANIFEST = ContentRequest(is_manifest=True, may_use_parent=True)
#: A blob that no known manifest lists, as after a restart of the mirror.
UNKNOWN_BLOB = ContentRequest(may_use_parent=True)
#: A HEAD request for a manifest.
LOOKUP = ContentRequest(is_manifest=True, is_lookup=True)

#: The request falls back because its holders have failed, or because it has waited for a parent in vain.
HOLDERS_FAILED = FallBack(FallbackReason.PEERS_FAILED)
WAIT_GIVEN_UP = FallBack(FallbackReason.PEERS_FAILED, WaitEnd.GIVEN_UP)

#: The virtual time that each action takes, and that a coordinator's reply takes on top of it.
ACTION_S = 0.001
ADVICE_S = 0.05
#: The time until a connection to an unreachable peer fails.
CONNECT_FAILURE_S = 0.3
_MAX_REQUEST_S = 1000


class Sending(Enum):
    """How a peer sends the body, once it has accepted the request."""

    WELL = auto()
    CRAWLS = auto()
    STALLS = auto()
    BREAKS_OFF = auto()


#: A peer either sends a body in some way, or fails before it.
PeerBehaviour = Sending | SourceFailure
ALL_FAULTS: list[PeerBehaviour] = [*SourceFailure, Sending.STALLS, Sending.BREAKS_OFF]


def in_cell(content: ContentRequest) -> ContentRequest:
    return replace(content, begins_in_cell=True)


def _member(name: str) -> Member:
    return Member(name, "10.0.0.1", 7946, MemberState.ALIVE, {"zone": "there" if name == "far" else ""})


@dataclass
class FakeFetch:
    """Stands in for both `Fetch` and `FetchContext`. Several requests on one object are for the same content."""

    # -- the cluster --
    #: By name. The holder "far" is in another zone.
    holders: Mapping[str, PeerBehaviour] = field(default_factory=dict)
    #: What any parent does.
    parent: PeerBehaviour = SourceFailure.ABSENT
    #: From this time on, all peers send well.
    heals_at: float = inf
    #: The coordinator's replies. None: no coordinator responds.
    advice: Iterator[Advice | None] = field(default_factory=lambda: repeat(AskAgain()))
    #: A check has shown that the registry works, or that it is down. While the check runs, neither is true.
    registry_works: bool = True
    registry_has_failed: bool = False

    # -- containerd --
    offset: int = 0
    content_size: int = SIZE
    timing: LayerTiming = LayerTiming.ON_TIME
    #: Says whether containerd needs this request's slot for another download at a given time.
    needs_slot_at: Callable[[float], bool] = lambda _now: False
    #: Another slot has a download from the registry.
    has_own_download: bool = False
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

    def run(self, content: ContentRequest = LAYER, excluded: tuple[str, ...] = ()) -> FallBack | SendEmpty | str:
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
        """Repeat a request after each empty response, as containerd does. Headers without a body count as one too."""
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
            return Failed(SourceFailure.CLOSED, had_body=True, new_bytes=1000)

        self.now += source.max_pause_s
        if behaviour is Sending.CRAWLS:
            self.health.record_delivery(source.name)
            return Slow(50_000)
        self.health.record_failure(source.name, source.max_pause_s)
        return Slow()
