"""Follows the downloads of this node's containerd, and reports them to their coordinators."""

import os
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from math import inf
from pathlib import Path

import gevent
import structlog
from gevent.pool import Group

from app.content.growth import GrowingFile, GrowthWatcher
from app.content.store import ContentStore
from app.content.values import Ingest, StoreError
from app.herd import settings
from app.herd.client import CoordinatorClient
from app.herd.members import SharingMembers
from app.herd.messages import Report, ReportReply, RootCheck, RootCheckReply
from app.herd.roots import Roots
from app.oci.key import Digest
from app.peers.messages import MAX_PAUSE_S
from app.pulls.table import Pulls
from app.source import SMALL_BYTES

log = structlog.get_logger()

#: Maximum number of downloads that are reported. Other nodes can't copy further ones while they grow.
#: One registry gets no more of these places than stay free, so its endless downloads leave room for the others.
_MAX_REPORTED = 512


@dataclass(slots=True)
class ReportedDownload:
    """A download that its coordinator hears of."""

    #: After a restart it is empty, until a coordinator's request names it.
    registry: str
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
    #: The pause that a coordinator of very many nodes has asked for.
    pause_s: float = 0.0

    @property
    def interval_s(self) -> float:
        """The time between two regular reports."""
        return max(settings.CHILD_REPORT_INTERVAL_S, self.pause_s) if self.parent else settings.ROOT_REPORT_INTERVAL_S

    def grown_to(self, size: int) -> None:
        """Record the size of its file."""
        if self.pending_at is not None and size > self.pending_at:
            self.pending_at = None


@dataclass(eq=False)
class Reporter:
    """Use it from one hub only."""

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
        self._resuming_until = 0.0  # until then, downloads from before this process may not have grown yet
        self._grew_at = 0.0  # when a reported download last began, grew or was complete
        self._greenlets = Group()
        #: Runs a function in the background until `stop`.
        self.spawn = self._greenlets.spawn

    def wants(self, request: RootCheck) -> RootCheckReply:
        """Return whether containerd will download this digest, or has done so."""
        digest, registry = request.digest, request.registry
        if (download := self.downloads.get(digest)) is not None:
            download.registry = download.registry or registry
        if self._store.problem is not None or self._store.is_unshared(digest):
            return RootCheckReply(False)
        pull = self._roots.pull_of(digest, registry)
        if (size := self._size(digest)) is not None:
            return RootCheckReply(True, size)
        if pull is None:  # the mirror has restarted since containerd requested the manifest
            has_unknown = any(self._roots.pull_of(each, it.registry) is None for each, it in self.downloads.items())
            return RootCheckReply(has_unknown or self._clock() < self._resuming_until)
        is_unreported = digest not in self.downloads and pull.parts[digest].offset > 0
        return RootCheckReply(self._roots.is_pulled(pull, digest) and not is_unreported)

    def follow(self, digest: Digest, registry: str, parent: str = "") -> None:
        """Report this download to the coordinator until it ends. Without a parent, it comes from the registry."""
        if digest not in self.downloads:
            free = _MAX_REPORTED - len(self.downloads)
            if sum(each.registry == registry for each in self.downloads.values()) >= free:
                return
            self._greenlets.spawn(self._follow, digest)
        download = self.downloads.setdefault(digest, ReportedDownload(registry))
        if download.parent and not parent:  # a parent's silence says nothing about this node's way to the registry
            self._grew_at = self._clock()
        download.registry, download.parent, download.is_upstream, download.leave = registry, parent, not parent, ""
        if not parent:
            ingest = self._store.ingest(digest)
            download.pending_at = 0 if ingest is None else ingest.offset

    def withdraw(self, digest: Digest, registry: str) -> None:
        """Tell the coordinator that this node neither awaits nor has the content, unless its download is running."""
        if digest not in self.downloads:
            self._report(digest, ReportedDownload(registry), 0, 0, ended=True)

    def resume(self, may_serve: Callable[[Digest], bool]) -> None:
        """Follow the downloads that started before this process. Case: `test_the_mirror_of_the_root_restarts`."""
        for digest in filter(may_serve, self._store.ingests()):
            if (ingest := self._store.ingest(digest)) is not None:
                self._resuming_until = self._clock() + settings.PROGRESS_TTL_S
                self._greenlets.spawn(self._follow_if_growing, ingest)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._greenlets.kill()

    def _follow_if_growing(self, ingest: Ingest) -> None:
        """Follow a download if its file grows. containerd keeps the file of a cancelled download for some time."""
        with closing(self._growth.watch(ingest.path)) as file:
            file.wait(settings.DOWNLOAD_STALL_TIMEOUT_S)
        now = self._store.ingest(ingest.digest)
        if now is not None and now.offset > ingest.offset and ingest.digest not in self.downloads:
            self.follow(ingest.digest, "")

    def _size(self, digest: Digest) -> int | None:
        """Return the size of the content if it is complete on this node, else None."""
        try:
            return self._store.stat(digest).size
        except StoreError:
            return None

    def _follow(self, digest: Digest) -> None:
        """Report one download to the coordinator until it ends."""
        download = self.downloads[digest]
        try:
            try:
                size = self._wait(digest, download)
                download.pending_at = None
                self._wait_for_repository(digest)
            finally:
                del self.downloads[digest]  # before the report blocks, since containerd may request the digest again
            if size is None:
                self._roots.given_up(self._roots.pull_of(digest, download.registry))
            self._report(digest, download, size or 0, size or 0, complete=size is not None, ended=size is None)
        except Exception:
            log.exception("download not reported", digest=str(digest), greenlet="herd")

    def _wait(self, digest: Digest, download: ReportedDownload) -> int | None:
        """Report the download while it grows. Returns the size of the complete content; None if it was given up.

        containerd creates the file before it sends a request. Complete content may not be listed yet.
        """
        if (size := self._size(digest)) is not None:
            return size  # it may have been complete for long, so it does not show that this node still gets bytes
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

        containerd records the repository some milliseconds after it has stored the manifest, but never for an import.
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
        is_layer = not is_small or (pull is not None and pull.parts[ingest.digest].is_layer)
        timeout_s = settings.NODE_STALL_TIMEOUT_S if is_layer else settings.METADATA_STALL_TIMEOUT_S
        reported, reported_at = 0, self._clock() if is_small else -inf
        size, grew_at = -1, 0.0
        while self._store.problem is None and not file.abandoned:
            offset, now = os.stat(ingest.path).st_size, self._clock()  # noqa: PTH116 - the path is a text
            # The next node of a chain awaits the first bytes, also those after a pause. Case: `test_a_short_chain`.
            is_awaited = not is_small and (not reported or now - grew_at >= download.interval_s)
            is_urgent = is_awaited and offset > reported
            if offset > size:
                size, grew_at, self._grew_at = offset, now, now
            download.grown_to(offset)
            # containerd may keep the file of a failed pull, so only the pull's state shows that no byte will come.
            has_ended = pull is not None and pull.state.is_over and not any(self._pulls.with_part(ingest.digest))
            if has_ended or self._is_stuck(download, grew_at, timeout_s):
                return
            self._hand_over_if_slow(ingest.digest, download)
            if is_urgent or now - reported_at >= download.interval_s:
                self._report(ingest.digest, download, offset, total)
                reported, reported_at = offset, self._clock()
            needs_next_byte = download.pending_at is not None or (is_awaited and not is_urgent)
            file.ignores_growth = not needs_next_byte  # waking up for each write would cost CPU time
            file.wait(settings.ROOT_REPORT_INTERVAL_S)

    def _is_stuck(self, download: ReportedDownload, grew_at: float, timeout_s: float) -> bool:
        """Return whether the whole node has long got no byte, or this download has begun and then stalled."""
        now = self._clock()
        # Unreported copies from peers count too, since they can occupy all download slots.
        is_silent = now - max(self._grew_at, self._pulls.received_at) > timeout_s
        return is_silent or (now - grew_at > settings.DOWNLOAD_STALL_TIMEOUT_S and download.pending_at is None)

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
        figures = offset, max(offset, total) if total else 0, download.is_upstream, self._pulls.received
        report = Report(
            digest, self._sharers.own, *figures, complete, ended, download.parent, registry=download.registry
        )
        reply = self._client.report(report) or ReportReply()
        download.awaited_by, download.leave = reply.waiting, reply.leave
        download.pause_s = min(reply.pause_ms / 1000, MAX_PAUSE_S)

    def _hand_over_if_slow(self, digest: Digest, download: ReportedDownload) -> None:
        """Let a child replace this node as the root of the image; see `Roots.must_hand_over`."""
        child = next((node for node, copied in self.children if copied == digest), None)
        pull = None if child is None else self._roots.pull_of(digest, download.registry)
        if child is not None and pull is not None and self._roots.must_hand_over(pull):
            log.info("this node downloads slowly, another one replaces it as the root", image=pull.name)
            self._roots.hand_over(pull, self._sharers.member_name(child))
            for blob, _ in pull.open_parts():
                self._stop_sharing(blob)

    def _stop_sharing(self, digest: Digest) -> None:
        """Let the children and `_follow` treat the download as given up. containerd continues it.

        A file stays private only while it is watched. So watch it until all children that the coordinator has already
        sent here have arrived.
        """
        if (ingest := self._store.ingest(digest)) is not None:
            file = self._growth.watch(ingest.path)
            self._growth.keep_private(ingest.path)
            self._greenlets.spawn(gevent.sleep, settings.PROGRESS_TTL_S).rawlink(lambda _greenlet: file.close())
