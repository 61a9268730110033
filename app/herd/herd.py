"""What other packages see of shared downloads."""

import time
from collections.abc import Callable

from app.background import BackgroundTask
from app.content.growth import GrowthWatcher
from app.content.store import ContentStore
from app.herd.client import CoordinatorClient
from app.herd.members import SharingMembers
from app.herd.messages import PREFIX
from app.herd.paces import Paces
from app.herd.parent import GrowingSource
from app.herd.reporter import Reporter
from app.herd.roots import Roots
from app.herd.server import CoordinatorServer
from app.herd.settings import ANNOUNCE_INTERVAL_S
from app.herd.share import Share, ShareServices
from app.oci.key import Digest
from app.peers.client import Peers
from app.peers.messages import MAX_BYTES
from app.peers.tags import node_name
from app.pulls.table import Pulls
from app.source import Kind, Query
from app.telemetry.metrics import Metrics
from gossip.membership import Membership


class Herd:
    """The parts with which a node shares downloads. Without `is_on` (`--no-herd`), they do nothing."""

    def __init__(
        self,
        peers: Peers,
        membership: Membership,
        store: ContentStore,
        pulls: Pulls,
        paces: Paces,
        clock: Callable[[], float],
        metrics: Metrics,
        *,
        is_on: bool,
    ) -> None:
        self._is_on = is_on
        self._roots = roots = Roots(pulls, paces, clock)
        self._membership = membership
        self._store = store
        self._growth = GrowthWatcher()
        self._sharers = sharers = SharingMembers(membership, clock)
        server = CoordinatorServer(sharers, peers, lambda wants: self._reporter.wants(wants), clock)
        client = CoordinatorClient(sharers, peers, server, clock)
        self._reporter: Reporter = Reporter(store, pulls, roots, self._growth, sharers, client, clock)
        self._sharing = ShareServices(sharers, client, roots, paces, self._reporter, clock, metrics)
        #: Where other mirrors get content from, besides the store.
        self.sources = (GrowingSource(store, self._growth, self._reporter, pulls),) if is_on else ()
        #: Responds to other mirrors; see `MessageLayer`.
        self.services = {PREFIX: (server.answer, MAX_BYTES)} if is_on else {}
        self._announcing = BackgroundTask("sharing downloads", self._announce, retry_s=ANNOUNCE_INTERVAL_S)

    def start(self) -> None:
        """Call this when the store has listed its content."""
        if self._is_on:
            self._announcing.start(self._announce())
            self._reporter.resume()

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._announcing.stop()
        self._reporter.stop()
        self._growth.stop()

    def share(self, query: Query) -> Share | None:
        """Return the request's `Share`, or None if this node can't pass the content on: nobody may then wait for it."""
        digest = query.key.reference
        store = self._store
        # A pull by digest begins with a HEAD request for the manifest, which a cell shares too. Otherwise thousands of
        # nodes would send it to the first holder, and keep that root from its work. Case: `test_thousands_of_nodes`.
        is_resolve = query.begins_pull and query.kind is Kind.MANIFEST
        is_shared = query.start is not None or (is_resolve and bool(self._sharers.cell))
        if not (self._is_on and is_shared and isinstance(digest, Digest)):
            return None
        if store.files_problem or store.problem or store.is_unshared(digest):
            return None
        pull = self._roots.pull_of(digest, query.key.registry)
        # If this node uses a remote snapshotter, it shares only requests for layers. Sharing a request for the manifest
        # or config could make it the image's root: the node that downloads the image from the registry for all others.
        # But the snapshotter may fetch the layers itself, and the other nodes would then wait for them in vain.
        # Case: `test_nobody_waits_for_a_remote_snapshotter`.
        if store.remote_snapshotter and (pull is None or not pull.parts[digest].is_layer):
            return None
        return Share(self._sharing, query, digest, pull)

    def can_share(self, node: str, /) -> bool:
        """Return whether the node with this name shares downloads.

        Such a node can ask a coordinator for another source, so this node may refuse its requests when it is busy.
        """
        return self._is_on and bool(self._sharers.member_name(node))

    def caught_up(self) -> int:
        """Return how many children have received all bytes that this node has of their content."""
        return self._growth.waiting

    def status(self) -> dict[str, list[str]]:
        """Return node names: `parents` send new content to this node, and `children` get new content from it.

        `waits_for`: the roots that this node waits for. `awaited_by`: some nodes that wait for this one.
        """
        if not self._is_on:
            return {}
        names = {member.name: node_name(member) for member in self._membership.members()}
        downloads = self._reporter.downloads.values()
        members = {
            "parents": {each.parent for each in downloads} - {""},
            "waits_for": {self._roots.root(each.pull) for each in self._sharing.waiting} - {"", self._sharers.own},
            "awaited_by": {name for each in downloads for name in each.awaited_by},
        }
        nodes = {key: sorted({names.get(name, name) for name in each}) for key, each in members.items()}
        return nodes | {"children": sorted({node for node, _ in self._reporter.children})}

    def _announce(self) -> float:
        """Keep the gossip tag `herd` up to date, and return when to check again.

        A node that can't read containerd's files asks no coordinator, and so must clear the tag. Otherwise busy peers
        would refuse its requests, expecting it to get another source from a coordinator.
        """
        tags = self._membership.local().tags
        can_share = self._store.files_problem is None
        if can_share is not bool(tags.get("herd")):
            self._membership.set_tags({**tags, "herd": str(int(time.time())) if can_share else ""})
        return ANNOUNCE_INTERVAL_S
