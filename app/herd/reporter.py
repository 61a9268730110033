"""Tracks the downloads of this node's containerd, and reports them to their coordinators."""

import os
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from math import inf
from pathlib import Path

import gevent
import structlog
from gevent.pool import Group
from msgspec.structs import replace

from app.content.growth import GrowingFile, GrowthWatcher
from app.content.store import ContentStore
from app.content.values import Ingest, StoreError
from app.herd import settings
from app.herd.client import CoordinatorClient
from app.herd.members import GATE, Level, SharingMembers
from app.herd.messages import Report, ReportReply, RootQuery, RootQueryReply
from app.herd.roots import Roots
from app.oci.key import Digest
from app.pulls.record import Pull
from app.pulls.table import Pulls
from app.source import SMALL_BYTES

log = structlog.get_logger()

#: Maximum number of downloads that are reported. Other nodes can't copy further ones while they grow.
#: One registry may use only as many entries as remain free, so at most half. Otherwise a registry whose downloads never
#: end could take all entries, and no other download would be shared.
_MAX_REPORTED = 512


@dataclass(slots=True)
class ReportedDownload:
    """A download that this node reports to its coordinator."""

    #: The registry of the download. After a restart of the mirror it is empty, until a `RootQuery` names it.
    registry: str
    #: The coordinators that get its reports.
    levels: Level = Level.CLUSTER
    #: The node that sends the content. Empty for the registry.
    parent: str = ""
    #: Whether containerd has gone to the registry, and has not come back to the mirror since.
    is_upstream: bool = False
    #: The size of the file when containerd was sent to the registry. None once it has grown: until then, the download
    #: needs one of containerd's slots.
    pending_at: int | None = None
    #: Some of the nodes that wait for its first byte.
    awaited_by: Sequence[str] = ()
    #: The parent that the coordinator has told this node to leave.
    leave: str = ""
    #: How many replies in a row have said that this node is far behind its parent.
    times_behind: int = 0

    @property
    def interval_s(self) -> float:
        """The time between two regular reports."""
        return settings.CHILD_REPORT_INTERVAL_S if self.parent else settings.ROOT_REPORT_INTERVAL_S

    def record_size(self, size: int) -> None:
        """Record the size of its file."""
        if self.pending_at is not None and size > self.pending_at:
            self.pending_at = None


@dataclass(eq=False)
class Reporter:
    """Reports each tracked download from a greenlet of its own. Use it from one hub only."""

    _store: ContentStore
    _pulls: Pulls
    _roots: Roots
    _growth: GrowthWatcher
    _sharers: SharingMembers
    _client: CoordinatorClient
    _clock: Callable[[], float]

    def __post_init__(self) -> None:
        self.downloads: dict[Digest, ReportedDownload] = {}
        #: The node name and the digest of each growing file that this node sends, kept up to date by `GrowingSource`.
        self.children: list[tuple[str, Digest]] = []
        #: Until this time, a download that began before this process may be running, although it has not grown yet.
        self._resuming_until = 0.0
        self._grew_at = 0.0  # when a reported download last began, grew or was complete
        self._greenlets = Group()
        #: Runs a function in the background until `stop`.
        self.spawn = self._greenlets.spawn

    def wants(self, request: RootQuery) -> RootQueryReply:
        """Return whether containerd will download this digest, or has done so."""
        digest = request.digest
        registry = request.registry
        if (download := self.downloads.get(digest)) is not None:
            download.registry = download.registry or registry
        if self._store.problem is not None or self._store.is_unshared(digest):
            return RootQueryReply(False)
        pull = self._roots.pull_of(digest, registry)
        if (size := self._size(digest)) is not None:
            return RootQueryReply(True, size)
        # If the pull is unknown, still say yes while a download of an unknown image may be running. The mirror may have
        # restarted since containerd requested the manifest, and the digest may belong to that image. After a no,
        # another node would download a second copy.
        if pull is None:
            has_unknown = any(self._roots.pull_of(each, it.registry) is None for each, it in self.downloads.items())
            return RootQueryReply(has_unknown or self._clock() < self._resuming_until)
        # Say no if the download has bytes, but is not reported to the coordinator. This node can't become a parent for
        # it, so other nodes would wait in vain.
        is_unreported = digest not in self.downloads and pull.parts[digest].offset > 0
        return RootQueryReply(self._roots.is_pulled(pull, digest) and not is_unreported)

    def track(self, digest: Digest, registry: str, levels: Level, parent: str = "") -> None:
        """Report this download to the coordinator until it ends. Without a parent, it comes from the registry."""
        if digest not in self.downloads:
            free = _MAX_REPORTED - len(self.downloads)
            if sum(each.registry == registry for each in self.downloads.values()) >= free:
                return
            self._greenlets.spawn(self._track, digest)
        download = self.downloads.setdefault(digest, ReportedDownload(registry))
        # Restart the stall timer when this node switches from a peer to the registry. Otherwise the old peer's silence
        # would make the new download look stalled at once. This node would stop offering it to the others, and the
        # coordinator would send another node to the registry for a second copy.
        if download.parent and not parent:
            self._grew_at = self._clock()
        download.registry = registry
        download.levels = levels
        download.parent = parent
        download.is_upstream = not parent
        download.leave = ""
        if not parent:
            ingest = self._store.ingest(digest)
            download.pending_at = 0 if ingest is None else ingest.offset

    def record_return(self, digest: Digest) -> None:
        """Record that containerd asks the mirror for this content, and so does not download it from the registry."""
        if download := self.downloads.get(digest):
            download.is_upstream = False

    def set_levels(self, digest: Digest, levels: Level) -> None:
        """Send the further reports of this download to these coordinators, if it is tracked."""
        if download := self.downloads.get(digest):
            download.levels = levels

    def withdraw(self, digest: Digest, registry: str, levels: Level | None = None) -> None:
        """Tell the coordinators that this node neither awaits nor has the content, unless its download is running.

        Without `levels`, it tells all that this node has.
        """
        if digest not in self.downloads:
            levels = levels or (GATE if self._sharers.cell else Level.CLUSTER)
            self._report(digest, ReportedDownload(registry, levels), 0, 0, ended=True)

    def stay_gate(self, digest: Digest, registry: str, offset: int) -> None:
        """Tell the cell that this node still awaits the content for it. Otherwise it would choose another gate."""
        if digest not in self.downloads:
            self._report(digest, ReportedDownload(registry, Level.CELL, is_upstream=True), offset, 0)

    def resume(self) -> None:
        """Report the downloads that began before this process.

        containerd goes on downloading while the mirror restarts. Without reports, another node would download the same
        content again. Case: `test_the_mirror_of_the_root_restarts`.
        """
        for digest in filter(self._pulls.may_serve, self._store.ingests()):
            if (ingest := self._store.ingest(digest)) is not None:
                self._resuming_until = self._clock() + settings.PROGRESS_TTL_S
                self._greenlets.spawn(self._track_if_growing, ingest)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._greenlets.kill()

    def _track_if_growing(self, ingest: Ingest) -> None:
        """Track a download if its file grows. containerd keeps the file of a cancelled download for some time."""
        with closing(self._growth.watch(ingest.path)) as file:
            file.wait(settings.DOWNLOAD_STALL_TIMEOUT_S)
        current = self._store.ingest(ingest.digest)
        if current is not None and current.offset > ingest.offset and ingest.digest not in self.downloads:
            self.track(ingest.digest, "", Level.CLUSTER)

    def _size(self, digest: Digest) -> int | None:
        """Return the size of the content if it is complete on this node, else None."""
        try:
            return self._store.stat(digest).size
        except StoreError:
            return None

    def _track(self, digest: Digest) -> None:
        """Report one download to the coordinator until it ends."""
        download = self.downloads[digest]
        try:
            try:
                size = self._wait(digest, download)
                download.pending_at = None
                self._wait_for_repository(digest)
            finally:
                # Remove the download before the last report, which blocks. If containerd requested the digest again
                # meanwhile, `track` would find the old entry, and nobody would report the new download.
                del self.downloads[digest]
            if size is None:
                self._roots.record_give_up(self._roots.pull_of(digest, download.registry))
            self._report(digest, download, size or 0, size or 0, complete=size is not None, ended=size is None)
        except Exception:
            log.exception("download not reported", digest=str(digest), greenlet="herd")

    def _wait(self, digest: Digest, download: ReportedDownload) -> int | None:
        """Report the download while it grows. Returns the size of the complete content; None if it was given up.

        containerd creates the ingest file before it sends a request. So if there is no file, the download has either
        been given up, or is complete and not listed in the store yet. This waits `PROGRESS_TTL_S` to tell which.
        """
        if (size := self._size(digest)) is not None:
            return size  # `_grew_at` stays: the content may be old, which does not show that this node receives bytes
        seen_at = self._clock()
        while self._store.problem is None and self._clock() - seen_at < settings.PROGRESS_TTL_S:
            if (size := self._size(digest)) is not None:
                self._grew_at = self._clock()
                return size
            if (ingest := self._store.ingest(digest)) is not None:
                if self._watch(ingest, download):
                    return None
                seen_at = self._clock()
            gevent.sleep(settings.SETTLE_INTERVAL_S)
        return None

    def _wait_for_repository(self, digest: Digest) -> None:
        """Wait until other nodes can get a new manifest from here; see `Admission.gives_manifest`.

        containerd records the repository some milliseconds after it has stored the manifest. A child that came earlier
        would be refused. The wait is limited, because containerd records no repository for an imported image.
        """
        give_up = self._clock() + settings.SETTLE_TIMEOUT_S
        repositories = self._store.inventory.repositories
        while self._store.has_manifest(digest) and not repositories(digest) and self._clock() < give_up:
            gevent.sleep(settings.SETTLE_INTERVAL_S)

    def _watch(self, ingest: Ingest, download: ReportedDownload) -> bool:
        """Tell the coordinator how the file grows. Returns whether other nodes must stop waiting for the download."""
        if self._roots.is_handed_over(self._roots.pull_of(ingest.digest, download.registry)):
            return True
        try:
            data = Path(ingest.path).open("rb")  # noqa: SIM115 - closed below
        except OSError:
            return False
        with data, closing(self._growth.watch(ingest.path)) as file:
            try:
                self._report_growth(ingest, download, file)
            except OSError:  # the download is complete and was renamed, or it was cancelled and deleted
                return not os.fstat(data.fileno()).st_nlink and self._size(ingest.digest) is None
        return True

    def _report_growth(self, ingest: Ingest, download: ReportedDownload, file: GrowingFile) -> None:
        """Report until the download is stuck or abandoned. Raises `OSError` when its file is gone."""
        total = ingest.total or 0
        is_small = total <= SMALL_BYTES  # others copy small content only when it is complete, so its reports can wait
        pull = self._pulls.find(ingest.digest, download.registry)
        timeout_s = _stall_timeout_s(ingest, pull)
        reported = 0
        reported_at = self._clock() if is_small else -inf
        size = -1
        grew_at = 0.0
        while self._store.problem is None and not file.abandoned:
            offset = os.stat(ingest.path).st_size  # noqa: PTH116 - the path is a text
            now = self._clock()
            # The next node of a chain can start only when the coordinator knows that this one has bytes. So the first
            # bytes, and the first ones after a pause, are reported at once. Otherwise each hop would lose up to one
            # reporting interval. Case: `test_a_short_chain`.
            is_awaited = not is_small and (not reported or now - grew_at >= download.interval_s)
            is_urgent = is_awaited and offset > reported
            if offset > size:
                size = offset
                grew_at = self._grew_at = now
            download.record_size(offset)
            if self._has_ended(pull, ingest.digest) or self._is_stuck(download, grew_at, timeout_s):
                return
            self._hand_over_if_slow(ingest.digest, download)
            self._resign_if_slow(ingest.digest, download)
            if is_urgent or now - reported_at >= download.interval_s:
                self._report(ingest.digest, download, offset, total)
                reported = offset
                reported_at = self._clock()
            needs_next_byte = download.pending_at is not None or (is_awaited and not is_urgent)
            file.ignores_growth = not needs_next_byte  # waking up for each write would cost CPU time
            file.wait(settings.ROOT_REPORT_INTERVAL_S)

    def _has_ended(self, pull: Pull | None, digest: Digest) -> bool:
        """Return whether the pull has ended, and no other pull needs the blob.

        containerd may keep the file of a failed pull. If the reports went on, other nodes would wait for it in vain.
        """
        return pull is not None and pull.state.is_over and not any(self._pulls.with_part(digest))

    def _is_stuck(self, download: ReportedDownload, grew_at: float, timeout_s: float) -> bool:
        """Return whether the node has received nothing for `timeout_s`, or this download has begun and stalled."""
        now = self._clock()
        # The node is silent only if none of its pulls receives bytes, including unreported downloads from peers. Those
        # can occupy all download slots, and this download would be given up although it only waits for its turn.
        is_silent = now - max(self._grew_at, self._pulls.counter.received_at) > timeout_s
        has_stalled = download.pending_at is None and now - grew_at > settings.DOWNLOAD_STALL_TIMEOUT_S
        return is_silent or has_stalled

    def _report(
        self,
        digest: Digest,
        download: ReportedDownload,
        offset: int,
        total: int,
        *,
        complete: bool = False,
        ended: bool = False,
    ) -> None:
        report = Report(
            digest=digest,
            node=self._sharers.own,
            offset=offset,
            total=max(offset, total) if total else 0,
            upstream=download.is_upstream,
            received=self._pulls.counter.received,
            complete=complete,
            ended=ended,
            parent=download.parent,
            waits_for_containerd=any(each.waits_for_containerd for each in self._pulls.with_part(digest)),
            registry=download.registry,
        )
        reply = None
        if Level.CELL in download.levels:
            is_source = download.is_upstream or download.levels == GATE
            reply = self._client.report(replace(report, in_cell=True, upstream=is_source))
        if Level.CLUSTER in download.levels:
            reply = self._client.report(report)
        reply = reply or ReportReply()
        download.awaited_by = reply.waiting
        download.leave = reply.leave
        download.times_behind = download.times_behind + 1 if reply.is_far_behind else 0

    def _resign_if_slow(self, digest: Digest, download: ReportedDownload) -> None:
        """Let another node replace this one as the gate of its cell, if two reports in a row have shown it to be slow.

        Otherwise hundreds of nodes would get only its speed, and then miss their deadlines.
        Case: `test_a_slow_gate_of_a_cell`.
        """
        if download.levels == GATE and download.times_behind > 1:
            log.info("this node receives slowly, another one brings the layer into its cell", digest=str(digest))
            download.times_behind = 0
            self._stop_sharing(digest)

    def _hand_over_if_slow(self, digest: Digest, download: ReportedDownload) -> None:
        """Let a child replace this node as the root of the image; see `Roots.must_hand_over`."""
        child = next((node for node, copied in self.children if copied == digest), None)
        if child is None:
            return
        pull = self._roots.pull_of(digest, download.registry)
        if pull is not None and self._roots.must_hand_over(pull):
            log.info("this node downloads slowly, another one replaces it as the root", image=pull.name)
            self._roots.hand_over(pull, self._sharers.member_name(child))
            for blob, _ in pull.open_parts():
                self._stop_sharing(blob)

    def _stop_sharing(self, digest: Digest) -> None:
        """Make the children and `_track` treat the download as given up. containerd continues it for this node.

        The file is marked as private, and that mark lasts only while somebody watches the file. So keep watching it for
        a while: children that the coordinator has already sent here may still arrive.
        """
        if (ingest := self._store.ingest(digest)) is not None:
            file = self._growth.watch(ingest.path)
            self._growth.keep_private(ingest.path)
            self._greenlets.spawn(gevent.sleep, settings.PROGRESS_TTL_S).rawlink(lambda _greenlet: file.close())


def _stall_timeout_s(ingest: Ingest, pull: Pull | None) -> float:
    """Return how long a download may get no byte before it counts as stuck."""
    is_layer = (ingest.total or 0) > SMALL_BYTES or (pull is not None and pull.parts[ingest.digest].is_layer)
    return settings.NODE_STALL_TIMEOUT_S if is_layer else settings.METADATA_STALL_TIMEOUT_S
