"""The operations of the JSON API: their paths, parameters and responses. `views.py` serves them over HTTP."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from gevent.lock import Semaphore
from msgspec import Meta
from msgspec.structs import replace

from app.admin.analysis import overview
from app.admin.analysis.explain import Explainer
from app.admin.documents import (
    DiagnosisInfo,
    DiagnosisList,
    Document,
    Explanation,
    ImageList,
    MemberList,
    NodeList,
    PullInfo,
    PullList,
    RolloutInfo,
    Status,
)
from app.admin.reporting.collector import Collector, NodeReport, ReportMemory
from app.admin.reporting.reports import ImagesReport, Reports, StateReport
from app.admin.reporting.status import NodeStatus
from app.doctor.node_doctor import NodeDoctor
from app.oci.key import ALGORITHMS, InvalidName, parse_typed_name
from app.peers.client import Peers
from app.peers.messages import BadMessage
from app.upstream.health import ATTEMPT_TTL_S
from gossip.membership import Engine

T = TypeVar("T", bound=Document)

#: Time limit for a peer's doctor to diagnose its node. To confirm that a test pull hangs can take 21 s.
_DIAGNOSIS_TIMEOUT_S = 23.0

_Wait = Annotated[float, Meta(ge=0, le=30, description="Seconds to wait for the reports of other nodes.")]
_Limit = Annotated[int, Meta(ge=0, le=100_000, description="Maximum number of entries in a list.")]


class Refusal(Exception):
    """The API can't answer a request. The text names the value and the fix."""

    def __init__(self, status: Literal[400, 404, 503], text: str) -> None:
        super().__init__(text)
        self.status = status


class Parameters(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The parameters of an operation, from the path and the query."""


class Scope(Parameters, frozen=True, kw_only=True):
    scope: Annotated[Literal["node", "cluster"], Meta(description="Only this node, or all nodes.")] = "node"
    wait: _Wait = 4.0


class PullSearch(Scope, frozen=True, kw_only=True):
    limit: _Limit = 200


class OnePull(Parameters, frozen=True, kw_only=True):
    id: Annotated[str, Meta(max_length=64, description="The id from the list of pulls, or from the log.")]
    wait: _Wait = 4.0


class ImageSearch(Scope, frozen=True, kw_only=True):
    q: Annotated[str, Meta(max_length=500, description="A part of a name or digest, or a name like `redis:7`.")] = ""
    last_copies: Annotated[bool, Meta(description="Only the images that exactly one node has completely.")] = False
    limit: _Limit = 10_000


class OneImage(Scope, frozen=True, kw_only=True):
    image: Annotated[str, Meta(max_length=500, description="A name like `redis:7`, or the digest of a blob.")]


@dataclass(kw_only=True, eq=False)
class Api:
    """The operations raise `Refusal`. The docstring of each is its summary in the OpenAPI document."""

    node: NodeStatus
    node_doctor: NodeDoctor
    own: Reports
    cluster: Engine
    peers: Peers
    explainer: Explainer
    clock: Callable[[], float] = time.monotonic
    wall_clock: Callable[[], float] = time.time

    def __post_init__(self) -> None:
        shared = self.cluster, self.peers.post, self.clock, ReportMemory()
        self._reports = Collector(
            "state", StateReport, self.own.report, *shared, fresh_s=0.5, is_busy=lambda report: bool(report.running)
        )
        self._holdings = Collector("images", ImagesReport, self.own.holdings, *shared, fresh_s=2.0)
        self._diagnoses = Collector(
            "doctor",
            DiagnosisInfo,
            lambda *_: self.diagnose(),
            *shared,
            fresh_s=2.0,
            timeout_s=_DIAGNOSIS_TIMEOUT_S,
        )
        self._collectors = self._reports, self._holdings, self._diagnoses
        self._merging = Semaphore()

    def status(self, _: Parameters) -> Status:
        """The state and the settings of this node."""
        return self.node.status()

    def members(self, _: Parameters) -> MemberList:
        """The members of the gossip."""
        return self.node.members()

    def doctor(self, _: Parameters) -> DiagnosisInfo:
        """Diagnose this node now."""
        return self.diagnose()

    def doctors(self, asked: Scope) -> DiagnosisList:
        """Diagnose the nodes now."""
        with self._collect(self._diagnoses, asked) as collected:
            return overview.diagnoses_of(collected)

    def nodes(self, asked: Scope) -> NodeList:
        """The health and the traffic of the nodes."""
        with self._collect(self._reports, asked) as collected:
            return overview.nodes_of(collected, self.wall_clock(), is_cluster=asked.scope == "cluster")

    def pulls(self, asked: PullSearch) -> PullList:
        """The running pulls, and the latest finished ones."""
        with self._collect(self._reports, asked) as collected:
            return overview.pulls_of(collected, self.wall_clock(), asked.limit)

    def pull(self, asked: OnePull) -> PullInfo:
        """One pull of any node."""
        return self._find(overview.find_pull, asked)

    def rollout(self, asked: OnePull) -> RolloutInfo:
        """The rollout that a pull belongs to."""
        return self._find(overview.find_rollout, asked)

    def _find(self, find: Callable[[Sequence[NodeReport[StateReport]], str], T | None], asked: OnePull) -> T:
        # The cause of a pull can be in the pulls of other nodes, so these are needed for one of this node too.
        with self._collect(self._reports, Scope(scope="cluster", wait=asked.wait)) as collected:
            if found := find(collected, asked.id):
                return found
        missing = overview.unknown_states(collected).total()
        gap = f", but the reports of {missing:,} of {len(collected):,} nodes are missing" if missing else ""
        raise Refusal(
            404,
            f"no node reports a pull {asked.id!r}{gap}. Other nodes report only their latest pulls, so ask the node"
            " that has pulled. Its log also has older pulls",
        )

    @contextmanager
    def _collect(self, collector: Collector[T], asked: Scope) -> Iterator[list[NodeReport[T]]]:
        """Yield the reports to one client at a time. Merging takes memory, which many clients would multiply."""
        _check_started(collector)
        collected = collector.collect(asked.wait) if asked.scope == "cluster" else [collector.own()]
        with self._merging:
            yield collected

    def images(self, asked: ImageSearch) -> ImageList:
        """The images, with the number of their copies."""
        with self._collect(self._holdings, asked) as collected:
            return overview.images_of(collected, asked.q, asked.last_copies, asked.limit)

    def explain(self, asked: OneImage) -> Explanation:
        """What would happen if this node pulled an image now; with the scope `cluster`, a node that lacks it."""
        _check_started(self._reports)
        try:
            image = parse_typed_name(asked.image).image_name
        except InvalidName as error:
            raise Refusal(400, str(error)) from error
        # Only the node on which a pull failed knows why, so collect the reports of all nodes. A bare digest needs none,
        # since pulls are listed by the image's name.
        reports = [] if asked.image.partition(":")[0] in ALGORITHMS else self._reports.collect(asked.wait)
        explainer = self.explainer
        if asked.scope == "cluster":
            explainer = explainer.for_new_node({each.registry for each in overview.outages_of(reports)})
        told = explainer.explain(asked.image)
        failures = overview.failures_of(reports, image, self.wall_clock() - ATTEMPT_TTL_S)
        return replace(told, summary=" ".join([*failures, told.summary]))

    def diagnose(self, max_age_s: float = 0.0) -> DiagnosisInfo:
        """Return a diagnosis of this node; see `NodeDoctor.refresh`. The registry port serves it to `helm test`."""
        if not self.cluster.alive:  # the metrics port is open before the gossip has started
            return DiagnosisInfo.of(self.node_doctor.diagnosis)
        member = self.cluster.local().name
        found = DiagnosisInfo.of(self.node_doctor.refresh(max_age_s))
        outages = self.node.registries_in("down")
        unreachable = self.node.registries_in("unreachable")
        return replace(found, node=self.node.config.node_name, member=member, outages=outages, unreachable=unreachable)

    def answer_peer(self, what: str, body: bytes, _sender: str) -> bytes:
        """Respond to another mirror that collects reports. Raises `BadMessage`."""
        for collector in self._collectors:
            if collector.name == what:
                return collector.answer(body)
        raise BadMessage(f"there is no report {what!r:.50}")

    def stop(self) -> None:
        for collector in self._collectors:
            collector.stop()


#: By the path below `/api/v1/`. The annotations of a method give the types of its parameters and of its response.
OPERATIONS: Mapping[str, Callable[[Api, Any], Document]] = {
    "nodes": Api.nodes,
    "pulls": Api.pulls,
    "pulls/{id}": Api.pull,
    "rollouts/{id}": Api.rollout,
    "images": Api.images,
    "explain": Api.explain,
    "status": Api.status,
    "members": Api.members,
    "doctor": Api.doctor,
    "doctors": Api.doctors,
}


def types_of(operation: Callable[[Api, Any], Document]) -> tuple[type[Parameters], type[Document]]:
    """Return the types of the parameters and of the response."""
    parameters, response = operation.__annotations__.values()
    return parameters, response


def _check_started(collector: Collector[T]) -> None:
    if not collector.cluster.alive:  # the metrics port is open before the gossip has started
        raise Refusal(503, "the node is starting or stopping: try again in some seconds")
