"""Makes this node's reports, for its own API and for the peer that collects those of the whole cluster.

A `StateReport` has the node's health, traffic and pulls, and an `ImagesReport` its images. The third kind of report,
the diagnosis, comes from the doctor. While a node is idle, its reports have no value that keeps changing, such as an
age. So it can usually tell the collector that nothing has changed.

Reports are made on demand. But some facts would be lost by the time that somebody asks, so background tasks record
them: when the bytes arrived, whether the node's first pods pulled before the mirror ran, and the *pull history*, which
other nodes keep for the time after this mirror has ended (pull_history.py).
"""

import time
from collections.abc import Callable
from typing import Annotated

import msgspec
from msgspec.structs import astuple

from app import __version__
from app.admin.documents import Amount, Document, FindingInfo, PullInfo, Sample, Traffic
from app.admin.reporting.bounds import MAX_REPORT_BYTES, fit_pulls
from app.admin.reporting.new_nodes import NEW_NODE_TTL_S, Arrival, arrival_of
from app.admin.reporting.own_copies import CopyList, IsImport, OwnCopies
from app.admin.reporting.own_images import ImagesReport, OwnImages
from app.admin.reporting.own_pulls import OwnPulls
from app.admin.reporting.own_traffic import MAX_SAMPLES, TRAFFIC_INTERVAL_S, TRAFFIC_TTL_S, OwnTraffic
from app.admin.reporting.pull_history import Details, PullHistories, Totals
from app.admin.reporting.status import NodeStatus
from app.background import BackgroundTask
from app.content.values import StoreError
from app.grants.grants import Grants
from app.hosts.routes import Routes
from app.oci.key import DOCTOR_REGISTRY
from app.oci.platform import own_platform
from app.pulls.table import Pulls
from gossip.membership import Member

#: How often a new node lists its pods. One listing is not enough: a container shows its image only after the pull.
_ARRIVAL_INTERVAL_S = 10
#: A restarted mirror joins the gossip before it opens its port. So we offer it its history this often, for this long.
_RETURN_INTERVAL_S = 0.5
_RETURN_TIMEOUT_S = 10.0
#: Room for the pulls in a report to a peer. The rest of the report has much less.
_MAX_PULLS_BYTES = MAX_REPORT_BYTES // 2
#: Room for about 120 layers. A report gets this much for each finished pull that the peer asks for, and once more. Its
#: running and finished pulls share the sum. In a large cluster, the peer asks each node for only a few pulls. Without
#: this limit, huge pulls on all nodes would still fill its memory.
_MAX_BYTES_PER_PULL = 50_000
#: Limits the lists of a report. No real mirror reaches it, but a forged report could stall the node that merges it.
_LIST_LIMIT = msgspec.Meta(max_length=1000)


class StateReport(Document, frozen=True):
    """The health, traffic and pulls of a node. A *run* is the time from a mirror's start to its end."""

    version: str
    started_at: Amount
    #: Why the node is not ready, or None if it is.
    not_ready: str | None = None
    #: The bytes of this run within the last day.
    traffic: Traffic = Traffic()
    #: The latest samples of the traffic, also those of this node's earlier runs.
    samples: Annotated[list[Sample], _LIST_LIMIT] = msgspec.field(default_factory=list, name="history")
    #: The registries that are down, and are known to have worked.
    outages: Annotated[list[str], _LIST_LIMIT] = msgspec.field(default_factory=list)
    findings: Annotated[list[FindingInfo], _LIST_LIMIT] = msgspec.field(default_factory=list)
    running: Annotated[list[PullInfo], _LIST_LIMIT] = msgspec.field(default_factory=list)
    #: The latest finished pulls, also those of this node's earlier runs.
    finished: Annotated[list[PullInfo], _LIST_LIMIT] = msgspec.field(default_factory=list)
    #: The bytes of the ended runs, of any node, whose pull histories this mirror keeps.
    ended_runs: Annotated[list[Totals], _LIST_LIMIT] = msgspec.field(default_factory=list, name="earlier")
    #: When containerd last pulled something before this run, or 0.
    previous_pull_at: Amount = msgspec.field(default=0, name="found_pull_at")
    #: The registries that are down, and are not known to have ever worked.
    unreachable: Annotated[list[str], _LIST_LIMIT] = msgspec.field(default_factory=list)
    #: None unless the node was new when this run began.
    arrival: Arrival | None = None
    #: Nodes that agree in these two get the same images in an outage. Older mirrors send neither.
    pool: str | None = None
    platform: str | None = None
    #: The report is known to leave out no pull of this run for lack of room.
    has_all_pulls: bool = False

    @property
    def pulls(self) -> list[PullInfo]:
        return [*self.running, *self.finished]


class Reports:
    """Makes the reports, and owns the background tasks.

    A report `for_peer` leaves out the images that must stay on this node, and is cut to a size that the peer accepts.
    """

    def __init__(
        self,
        node: NodeStatus,
        pulls: Pulls,
        histories: PullHistories,
        routes: Callable[[], Routes],
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
        *,
        is_import: IsImport,
        grants: Grants,
    ) -> None:
        """`clock` must be that of `pulls`. `routes` returns the current ones, since hosts.toml can change."""
        self._node = node
        self._store = node.store
        self._histories = histories
        self._wall_clock = wall_clock
        self.traffic = OwnTraffic(node, wall_clock)
        self._pulls = OwnPulls(node, pulls, histories, routes, clock=clock, wall_clock=wall_clock)
        self._images = OwnImages(node)
        self._copies = OwnCopies(node, self._images, is_import)
        self._routes = routes
        self._grants = grants

        self._is_running = False
        self._started_at = round(wall_clock(), 1)
        #: From this time on, the mirror sees containerd's pulls. `start` sets it.
        self._watching_since = self._started_at
        self._previous_pull_at: float | None = None
        self._arrival: Arrival | None = None
        #: The latest restarted mirror whose history we keep, and when it has joined.
        self._returned: tuple[Member, float] | None = None

        self._sampling = BackgroundTask("history of the traffic", self.traffic.take_sample, retry_s=TRAFFIC_INTERVAL_S)
        self._saving = BackgroundTask("pull history", self._save_pull_history, retry_s=TRAFFIC_INTERVAL_S)
        self._watching_pods = BackgroundTask("first pods", self._update_arrival, retry_s=_ARRIVAL_INTERVAL_S)

    def start(self) -> None:
        self._watching_since = self._wall_clock()
        self._sampling.start()
        self._saving.start()
        self._watching_pods.start(_ARRIVAL_INTERVAL_S)
        self._is_running = True

    def stop(self) -> None:
        """Stop the background tasks, and pass on the pull histories. May be called twice."""
        self._sampling.stop()
        self._saving.stop()
        self._watching_pods.stop()

        was_running = self._is_running
        self._is_running = False
        if was_running and self._histories.cluster.alive:
            self._update_pull_history()
            self._histories.hand_over()

    def record_join(self, member: Member) -> None:
        """Give a restarted mirror its history as soon as possible. Until then, nobody reports its earlier pulls."""
        if self._histories.owes_history(member):
            self._returned = (member, self._wall_clock())
            self._saving.wake()

    def state_report(self, max_finished: int, for_peer: bool) -> StateReport:
        """Return the node's state, with its running pulls and up to `max_finished` finished ones."""
        running = self._pulls.running(for_peer=for_peer)
        finished = self._pulls.finished(max_finished + 1, for_peer=for_peer)  # one more shows whether we leave any out
        pulls = [*running, *finished[:max_finished]]
        if for_peer:
            max_bytes = min(_MAX_PULLS_BYTES, (max_finished + 1) * _MAX_BYTES_PER_PULL)
            pulls = fit_pulls(pulls, max_bytes)

        diagnosis = self._node.diagnosis()
        return StateReport(
            version=__version__,
            started_at=self._started_at,
            not_ready=self._node.health.why_not_ready(),
            traffic=Traffic.sum(hour.traffic for hour in self.traffic.update_hours()),
            samples=self._samples_of_all_runs(),
            outages=self._node.registries_in("down"),
            unreachable=self._node.registries_in("unreachable"),
            findings=[FindingInfo.of(finding) for finding in diagnosis.findings] if diagnosis else [],
            running=[pull for pull in pulls if not pull.is_over],
            finished=[pull for pull in pulls if pull.is_over],
            ended_runs=self._histories.ended_totals(),
            previous_pull_at=self._find_previous_pull(),
            arrival=self._arrival,
            pool=self._grants.pool,
            platform=own_platform(),
            has_all_pulls=len(pulls) == len(running) + len(finished) and self._pulls.remembers_all(),
        )

    def images_report(self, _max_finished: int, for_peer: bool) -> ImagesReport:
        """Return the node's images. A `Collector` passes the same arguments for each kind of report."""
        return self._images.report(for_peer=for_peer)

    def copy_list(self) -> CopyList | None:
        """Return the node's copies of the tags in air gaps, for the doctor's report."""
        return self._copies.report()

    def has_air_gap(self) -> bool:
        """Return whether some registry is in an air gap. That of the doctor's test pulls always seems to be."""
        routes = self._routes().by_directory
        return any(route.is_air_gap for directory, route in routes.items() if directory != DOCTOR_REGISTRY)

    def _save_pull_history(self) -> float:
        """Update the pull history, and send it if it has changed. Return the seconds until the next call."""
        self._update_pull_history()
        self._histories.send()

        if self._returned is not None:
            member, joined_at = self._returned
            if self._histories.owes_history(member) and 0 <= self._wall_clock() - joined_at < _RETURN_TIMEOUT_S:
                return _RETURN_INTERVAL_S
            self._returned = None

        # Run at the same moment as the next sample of the traffic; this saves a wake-up.
        return TRAFFIC_INTERVAL_S - self._wall_clock() % TRAFFIC_INTERVAL_S

    def _update_pull_history(self) -> None:
        details = Details(samples=self._samples_of_all_runs(), finished=self._pulls.worth_saving())
        self._histories.update_own(
            started_at=self._started_at,
            hours=self.traffic.update_hours(),
            details=details,
            is_pulling=self._pulls.is_downloading(),
            previous_pull_at=self._find_previous_pull(),
        )

    def _samples_of_all_runs(self) -> list[Sample]:
        """Return the recent samples of this node's traffic, the oldest first."""
        # Each run saves the samples of the runs before it too, so the same one can come from several.
        samples = set(self.traffic.samples)
        for run in self._histories.own_earlier_details():
            samples.update(run.samples)

        since = self._wall_clock() - TRAFFIC_TTL_S
        recent = [sample for sample in samples if sample.at > since]
        return sorted(recent, key=astuple)[-MAX_SAMPLES:]

    def _find_previous_pull(self) -> float:
        """Return when containerd stored the last blob that it pulled before this run, or 0 if we know of none.

        If that was after the previous run had last saved its pull history, no mirror has counted this pull.
        """
        if self._previous_pull_at is None and self._store.listed.is_set():
            pulled_blobs = [content for content in self._store.contents.values() if content.sources]
            commit_times = [blob.committed_at or 0 for blob in pulled_blobs]
            self._previous_pull_at = max((at for at in commit_times if at < self._watching_since), default=0)
        return self._previous_pull_at or 0

    def _update_arrival(self) -> float | None:
        """Look at the node's first pods. Return the seconds until the next call, or None if the result is final."""
        try:
            self._arrival = arrival_of(self._store.sandboxes(), self._store.contents, self._watching_since)
        except StoreError:
            is_final = False
        else:
            # "Has not pulled early" can still change, since a pull that began before the mirror may be running.
            is_final = self._arrival is None or self._arrival.has_pulled_early

        is_node_still_new = self._wall_clock() < self._watching_since + NEW_NODE_TTL_S
        return _ARRIVAL_INTERVAL_S if is_node_still_new and not is_final else None
