"""Lets this node give up its role in a herd if it is too slow for the nodes that depend on it, or gets wrong bytes.

A coordinator can move a slow node within its herd (`slow_nodes.py`), but not the node at the top, which has no parent
there. Nor does it learn whose bytes containerd rejects. So such a node steps down by itself: it stops sharing its
download, and the coordinator chooses another one.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import gevent
import structlog
from gevent.pool import Group

from app.content.growth import GrowthWatcher
from app.content.store import ContentStore
from app.directory.service import DirectoryService
from app.herd import settings
from app.herd.download import ReportedDownload
from app.herd.members import CELL_GATE_LEVELS, SharingMembers
from app.herd.roots import Roots
from app.oci.key import Digest

log = structlog.get_logger()


@dataclass(eq=False)
class StepDown:
    """`DownloadFollower` calls the methods for slow nodes at each look at a growing file, and the third at its end."""

    _store: ContentStore
    _roots: Roots
    _growth: GrowthWatcher
    _members: SharingMembers
    _directory: DirectoryService
    #: The list `Reporter.children`, which keeps changing.
    _children: Sequence[tuple[str, Digest]]
    _greenlets: Group

    def hand_over_root_if_slow(self, digest: Digest, download: ReportedDownload) -> None:
        """Stop being the image's root, if `Roots.must_hand_over` demands that and a child copies this blob."""
        child_node_name = next((node_name for node_name, copied in self._children if copied == digest), None)
        if child_node_name is None:
            return
        pull = self._roots.pull_of(digest, download.repository)
        if pull is None or not self._roots.must_hand_over(pull):
            return

        log.info("this node downloads slowly, another one replaces it as the root", image=pull.name)
        self._roots.hand_over(pull, successor=self._members.member_name(child_node_name))
        for part_digest, _ in pull.open_parts():
            self._make_private(part_digest)

    def resign_as_cell_gate_if_slow(self, digest: Digest, download: ReportedDownload) -> None:
        """Let another node become the cell's gate, if two replies in a row have said that this one is far behind.

        Otherwise hundreds of nodes would get only its speed, and then miss their deadlines.
        Case: `test_the_slow_gate_of_a_cell_resigns`.
        """
        if download.levels == CELL_GATE_LEVELS and download.far_behind_replies > 1:
            log.info("this node receives slowly, another one brings the layer into its cell", digest=str(digest))
            download.far_behind_replies = 0
            self._make_private(digest)

    def stop_sharing_if_to_blame(self, digest: Digest, download: ReportedDownload) -> None:
        """Handle a whole download that containerd has not stored: share no more of its image, unless a parent failed.

        The bytes may be wrong only on this node, because of its memory or its way to the registry. It fails before its
        children, so it retries first, and would fail them again in each attempt.
        Cases: `test_a_root_that_passed_on_wrong_bytes_hands_over`,
        `test_only_the_parent_that_damages_bytes_hands_over`.
        """
        pull = self._roots.pull_of(digest, download.repository)
        if pull is None:
            return

        # A parent that has not stored the blob either has passed on wrong bytes. If all nodes behind a bad one stopped
        # sharing, each would download its own copy in the next attempt. Case: `test_the_healthy_hosts_still_share`.
        blob = replace(pull.key, reference=digest)
        holders = {member.name for member in self._directory.candidates(blob.fingerprint)}
        if download.parent and download.parent not in holders:
            return

        log.warning(
            "containerd did not store its download, so this node stops sharing the image's downloads;"
            " the pod's events have the reason",
            image=pull.name,
            digest=str(digest),
            source=download.parent or "registry",
        )
        self._roots.stop_sharing(pull)

    def _make_private(self, digest: Digest) -> None:
        """Make the children and the follower treat the download as given up. containerd continues it for this node."""
        ingest = self._store.ingest(digest)
        if ingest is None:
            return

        # A *private* file looks abandoned to all who watch it, but the mark goes with the last of them. So we watch it
        # for a while ourselves, since children that the coordinator has already sent here may still arrive.
        watch = self._growth.watch(ingest.path)
        self._growth.keep_private(ingest.path)
        timer = self._greenlets.spawn(gevent.sleep, settings.PROGRESS_TTL_S)
        timer.rawlink(lambda _timer: watch.close())  # also if `Reporter.stop` kills the timer
