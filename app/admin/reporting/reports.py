"""What a node reports about itself, to its own API and to the peer that collects the reports of the cluster.

A report has no value that changes all the time, such as an age. So an idle node usually responds that it is unchanged.
A report to a peer names no images that `--mirrored-registry` or `--registry-filter` keep out of the cluster.
"""

import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, islice
from operator import sub
from typing import Annotated
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import astuple, replace

from app import __version__
from app.admin.documents import (
    MAX_NUMBER,
    MAX_OTHER_HOSTS,
    Amount,
    Count,
    Document,
    FindingInfo,
    PullInfo,
    Sample,
    Traffic,
)
from app.admin.reporting.bounds import fit_entries, fit_pulls
from app.admin.reporting.collector import MAX_REPORT_BYTES
from app.admin.reporting.new_nodes import NEW_NODE_TTL_S, Arrival, arrival_of
from app.admin.reporting.progress import describe
from app.admin.reporting.pull_history import HOUR_S, Details, Hour, PullHistories, Totals, counted_since
from app.admin.reporting.status import NodeStatus
from app.background import BackgroundTask, in_turns
from app.content.values import Descriptor, StoreError
from app.content.walk import manifests_for
from app.hosts.routes import Routes
from app.oci.key import Digest, Key, Tag, parse_image_name
from app.oci.platform import own_platform
from app.pulls import record
from app.pulls.table import Pulls

TRAFFIC_INTERVAL_S = 5  # time between two samples of the traffic
TRAFFIC_TTL_S = 1800  # how long the samples are kept
#: How often a new node lists its pods. A container shows its image only when the pull has ended.
_ARRIVAL_INTERVAL_S = 10
#: Number of finished pulls that outlive the mirror.
_SAVED_PULLS = 20
#: Room for the pulls in a report to a peer. The rest of the report has much less.
_MAX_PULLS_BYTES = MAX_REPORT_BYTES // 2
#: Room for each finished pull that the peer asks for: about 120 layers. In a large cluster, the peer asks each node for
#: only a few pulls. Without this limit, huge pulls on all nodes would still fill its memory.
_MAX_BYTES_PER_PULL = 50_000
#: An image keeps this many names if the list of images is too large.
_MIN_NAMES = 3
#: Limits the lists of a report. No real mirror reaches it, but a forged report could stall the node that merges it.
_FEW = msgspec.Meta(max_length=1000)


class StateReport(Document, frozen=True):
    """The state of a node. `not_ready` is the reason, if any. `DiagnosisInfo` explains the lists of registries.

    `traffic` is that of this run of the mirror, since `counted_since`. `earlier` has that of ended runs, on any node.
    `history` and `finished` include this node's earlier runs. `found_pull_at` is that of its `PullHistory`.
    """

    version: str
    started_at: Amount
    not_ready: str | None = None
    traffic: Traffic = Traffic()
    history: Annotated[list[Sample], _FEW] = msgspec.field(default_factory=list)
    outages: Annotated[list[str], _FEW] = msgspec.field(default_factory=list)
    findings: Annotated[list[FindingInfo], _FEW] = msgspec.field(default_factory=list)
    running: Annotated[list[PullInfo], _FEW] = msgspec.field(default_factory=list)
    finished: Annotated[list[PullInfo], _FEW] = msgspec.field(default_factory=list)
    earlier: Annotated[list[Totals], _FEW] = msgspec.field(default_factory=list)
    found_pull_at: Amount = 0
    unreachable: Annotated[list[str], _FEW] = msgspec.field(default_factory=list)
    arrival: Arrival | None = None


class HeldImage(Document, frozen=True):
    """An image of a node. `manifest` is the one for the node's platform, or empty if the node lacks it.

    `stored_at`: see `ImageInfo`.
    """

    names: list[str]
    digest: str
    manifest: str
    size: Count
    is_complete: bool
    stored_at: Amount | None = None


class ImagesReport(Document, frozen=True):
    """The images of a node."""

    platform: Annotated[str, msgspec.Meta(max_length=64)]  # each image in the API repeats it
    images: list[HeldImage]


@dataclass(eq=False)
class Reports:
    """Makes this node's reports on demand. In the background, it records the traffic, pull histories and first pods."""

    node: NodeStatus
    pulls: Pulls
    histories: PullHistories
    routes: Callable[[], Routes]  # they can change while the mirror runs
    clock: Callable[[], float] = time.monotonic  # that of `pulls`
    wall_clock: Callable[[], float] = time.time
    _history: deque[Sample] = field(
        default_factory=lambda: deque(maxlen=TRAFFIC_TTL_S // TRAFFIC_INTERVAL_S), init=False
    )

    def __post_init__(self) -> None:
        self._started_at = round(self.wall_clock(), 1)
        self._store = self.node.store
        self._admission = self.node.config.admission()
        self._is_running = False
        self._counting_since = self._started_at
        self._found_pull_at: float | None = None
        self._arrival: Arrival | None = None
        self._in_history = Traffic()  # the node's counters when `_history` was last updated
        self._in_hours = Traffic()  # the same for `_hours`
        self._hours: dict[int, Traffic] = {}
        self._finished: WeakKeyDictionary[record.Pull, PullInfo] = WeakKeyDictionary()
        #: For each image of the last listing: its manifest for this platform, and what that lists.
        self._parts: dict[Digest, tuple[Digest, Sequence[Descriptor]]] = {}
        self._task = BackgroundTask("history of the traffic", self.sample, retry_s=TRAFFIC_INTERVAL_S)
        self._saving = BackgroundTask("pull history", self.save, retry_s=TRAFFIC_INTERVAL_S)
        self._arriving = BackgroundTask("first pods", self.note_arrival, retry_s=_ARRIVAL_INTERVAL_S)

    def start(self) -> None:
        self._counting_since = self.wall_clock()
        self._task.start()
        self._saving.start()
        self._arriving.start(_ARRIVAL_INTERVAL_S)
        self._is_running = True

    def stop(self) -> None:
        """Stop the background work, and pass on the pull histories. May be called twice."""
        self._task.stop()
        self._saving.stop()
        self._arriving.stop()
        was_running = self._is_running
        self._is_running = False
        if was_running and self.histories.cluster.alive:
            self.save(is_stopping=True)

    def save(self, *, is_stopping: bool = False) -> float:
        """Write the pull history, and send it if it has changed. Return the seconds until the next call."""
        # Save pulls that are still unpacking as done. If the mirror ends now, no later run would learn of them.
        whole = (each for each in reversed(self._open_pulls(for_peer=True)) if each.has_all_parts)
        pulls = map(self._describe, whole)
        ended = [replace(it, state="done", unpacking_s=None) for it in pulls if it.received]
        details = Details(self._whole_history(), ended + self._finished_pulls(_SAVED_PULLS, for_peer=True))
        hours = [Hour(*each) for each in self._count().items()]
        is_pulling = any(each.missing for each in self.pulls.running)
        self.histories.write(self._started_at, hours, details, is_pulling=is_pulling, found_pull_at=self._found_pull())
        self.histories.send(is_stopping=is_stopping)
        # Run at the same moment as `sample`; this saves a wake-up.
        return TRAFFIC_INTERVAL_S - self.wall_clock() % TRAFFIC_INTERVAL_S

    def note_arrival(self) -> float | None:
        """Check the node's first pods. Return the seconds until the next call, or None if the result is final."""
        with suppress(StoreError):
            self._arrival = arrival_of(self._store.sandboxes(), self._store.contents, self._counting_since)
            if self._arrival is None or self._arrival.has_pulled_early:
                return None
        return _ARRIVAL_INTERVAL_S if self.wall_clock() < self._counting_since + NEW_NODE_TTL_S else None

    def _found_pull(self) -> float:
        """Return when containerd stored the last blob that it pulled before this run, or 0."""
        if self._found_pull_at is None and self._store.listed.is_set():
            times = (each.committed_at or 0 for each in self._store.contents.values() if each.sources)
            self._found_pull_at = max((at for at in times if at < self._counting_since), default=0)
        return self._found_pull_at or 0

    def _count(self) -> dict[int, Traffic]:
        """Add the new bytes to the current hour, and return the bytes of each hour of the last day."""
        now = self.wall_clock()
        counted = self.node.traffic()
        if counted != self._in_hours:
            hour_at = int(now) // HOUR_S * HOUR_S
            more = Traffic.of(*map(sub, counted.counts, self._in_hours.counts))
            self._hours[hour_at] = Traffic.sum([self._hours.get(hour_at, Traffic()), more])
            self._in_hours = counted
        self._hours = {at: each for at, each in self._hours.items() if at >= counted_since(now)}
        return self._hours

    def sample(self) -> float:
        """Add the bytes since the last call to the history. Return the seconds until the end of the current step."""
        now = self.wall_clock()
        before = self._in_history
        counted = self.node.traffic()
        at = round(now / TRAFFIC_INTERVAL_S) * TRAFFIC_INTERVAL_S
        more = counted.from_peers - before.from_peers, counted.from_registries - before.from_registries
        if any(more):
            self._history.append(Sample(at, *more))
        self._in_history = counted
        return at + TRAFFIC_INTERVAL_S - now

    def report(self, max_finished: int, for_peer: bool) -> StateReport:
        """Return the node's state, with all running pulls and the latest finished ones."""
        pulls = [self._describe(pull) for pull in self._open_pulls(for_peer)]
        pulls += self._finished_pulls(max_finished, for_peer)
        if for_peer:
            pulls = fit_pulls(pulls, min(_MAX_PULLS_BYTES, (max_finished + 1) * _MAX_BYTES_PER_PULL))
        diagnosis = self.node.diagnosis()
        return StateReport(
            version=__version__,
            started_at=self._started_at,
            not_ready=self.node.health.not_ready(),
            traffic=Traffic.sum(self._count().values()),
            history=self._whole_history(),
            outages=self.node.registries_in("down"),
            unreachable=self.node.registries_in("unreachable"),
            findings=[FindingInfo.of(each) for each in diagnosis.findings] if diagnosis else [],
            running=[pull for pull in pulls if not pull.is_over],
            finished=[pull for pull in pulls if pull.is_over],
            earlier=self.histories.earlier(),
            found_pull_at=self._found_pull(),
            arrival=self._arrival,
        )

    def _whole_history(self) -> list[Sample]:
        samples = {*self._history, *(each for run in self.histories.earlier_details() for each in run.history)}
        since = self.wall_clock() - TRAFFIC_TTL_S
        latest = sorted((each for each in samples if each.at > since), key=astuple)
        return latest[-TRAFFIC_TTL_S // TRAFFIC_INTERVAL_S :]

    def _open_pulls(self, for_peer: bool) -> list[record.Pull]:
        """Return the pulls whose records can still change."""
        # Leave out empty records. A request for an image that does not exist creates one, and would look like a pull.
        pulls = [pull for pull in self.pulls.running if pull.received or pull.missing or pull.waiting_requests]
        return [pull for pull in pulls if self._is_told(pull.key, for_peer)]

    def _finished_pulls(self, maximum: int, for_peer: bool) -> list[PullInfo]:
        own = (self._describe(pull) for pull in reversed(self.pulls.finished) if self._is_told(pull.key, for_peer))
        earlier: dict[str, PullInfo] = {}
        for run in self.histories.earlier_details():
            for pull in run.finished[:_SAVED_PULLS]:
                earlier.setdefault(pull.id, pull)
        return list(islice(chain(own, earlier.values()), maximum))

    def _describe(self, pull: record.Pull) -> PullInfo:
        """Return the document of a pull. That of a finished one is made only once."""
        found = self._finished.get(pull)
        if found is None:
            epoch = self.wall_clock() - self.clock()
            has_fallen_back = self.pulls.has_fallen_back(pull)
            found = describe(pull, self.node.config.node_name, self.clock(), epoch, has_fallen_back=has_fallen_back)

            # The mirror sees these bytes arrive, but not who sends them. If hosts.toml has a cache, naming only the
            # registry would send the operator to look for a slow download in the wrong place.
            if found.from_registry:
                found = replace(found, other_hosts=self.routes().other_hosts(pull.registry)[:MAX_OTHER_HOSTS])
        if pull.state.is_over:
            self._finished[pull] = found
        return found

    def holdings(self, _max_finished: int, for_peer: bool) -> ImagesReport:
        """Return the node's images. Reads the manifests of those that are new since the last call."""
        keys: defaultdict[Digest, list[Key]] = defaultdict(list)
        for image in self._store.inventory.images():
            keys[image.target.digest].append(parse_image_name(image.name))
        self._parts = {digest: parts for digest, parts in self._parts.items() if digest in keys}
        images = []
        for digest, all_keys in in_turns(keys.items(), 20):
            if told := [key for key in all_keys if self._is_told(key, for_peer)]:
                # containerd stores each tagged image under its digest too. That name would only repeat the digest.
                named = [key for key in told if isinstance(key.reference, Tag)] or told
                images.append(self._describe_image(digest, sorted({key.image_name for key in named})))
        if for_peer:
            room = MAX_REPORT_BYTES - 1024
            images = fit_entries(images, room, lambda it: replace(it, names=sorted(it.names, key=len)[:_MIN_NAMES]))
        return ImagesReport(own_platform(), images)

    def _is_told(self, key: Key, for_peer: bool) -> bool:
        """Return whether a report may name this image. Peers must not learn of excluded ones."""
        return not for_peer or self._admission.admits(key.registry, key.repository)

    def _describe_image(self, digest: Digest, names: list[str]) -> HeldImage:
        if digest not in self._parts:
            with suppress(StoreError):
                for found, manifest in islice(manifests_for(digest, own_platform(), self._store.read_manifest), 1):
                    self._parts[digest] = found, manifest.children
        if digest not in self._parts:
            return HeldImage(names, str(digest), "", 0, is_complete=False)
        manifest_digest, parts = self._parts[digest]
        sizes = {part.digest: part.size for part in parts}
        contents = self._store.contents
        is_complete = all(each in contents for each in (manifest_digest, *sizes))
        size = min(sum(sizes.values()), MAX_NUMBER)
        stored_at = contents[manifest_digest].committed_at if manifest_digest in contents else None
        return HeldImage(names, str(digest), str(manifest_digest), size, is_complete, stored_at)
