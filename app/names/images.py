"""Chooses the image to which the cluster resolves a name.

A digest has only one. For a tag, the nodes may have different images, since they have pulled it at different times. The
one that the registry has confirmed last wins (`app/fetch/search/tag_comparison.py`). In an air gap, the operator's
imports stand in for the registry, and the platform counts first (`builds.py`).
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf

import structlog

from app.content.store import ContentStore
from app.content.values import NotFound
from app.content.walk import to_manifest
from app.directory.service import DirectoryService
from app.fetch.relay import RelayService
from app.fetch.search.finder import HolderFinder
from app.fetch.search.reader import ImageReader
from app.names.builds import choose_leader
from app.names.policy import Policies, Policy
from app.oci.key import Digest, Key
from app.oci.platform import lacks_own_platform
from app.peers.probe import Hit
from app.source import ChosenImage, Content, FoundContent, Query, Source, TagRefusal, TagTerms, search
from app.tags.confirmations import Confirmations
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

_TAG_HAS_MOVED = TagRefusal(
    "the tag has moved, and no running mirror has its new image",
    fix="wait for the registry, pull an image by its digest, or allow the old one with --stale-tags",
)


@dataclass(frozen=True, slots=True)
class ImageChooser:
    """Finds a name's image on this node or on its peers."""

    policies: Policies
    store: ContentStore
    confirmations: Confirmations
    directory: DirectoryService
    local_sources: Sequence[Source]
    peers: RelayService
    finder: HolderFinder
    metrics: Metrics

    def has_holder(self, name: Key) -> bool:
        """Return whether this node or a peer may have this tag or digest, in this very repository. Never blocks."""
        with suppress(NotFound):
            return bool(self.store.resolve(name))
        return self.store.inventory.has_in_repository(name) or self.directory.has_candidate(name.fingerprint)

    def choose(self, query: Query) -> ChosenImage | None:
        """Return the image of the query's name, or None if no node delivers it. May wait for peers.

        In an air gap, it raises `BuildUnknown` if we can't tell which image is for this node's platform.
        """
        if isinstance(query.key.reference, Digest):
            found = next(search([*self.local_sources, self.peers], query), None)
            return None if found is None else ChosenImage(found, chosen_at=self.finder.clock())

        # This node's own image is only a candidate, since a peer may have pulled the tag more recently.
        own = next(search(self.local_sources, query), None)
        return self.compare(query, own, self.terms_of(query.key))

    def compare(self, query: Query, own: FoundContent | None, terms: TagTerms) -> ChosenImage | None:
        """Like `choose` for a tag, if this node has `own` for it. Another image wins only by a later confirmation."""
        tag = query.key

        # Begin with this node's own image, or else with that of any holder.
        found = own or self._from_peers(self.peers.find(query))
        if found is None:
            return None
        first = found.content
        first_hit = Hit(first.descriptor, first.age_s, tag_state=first.tag_state)
        comparison = self.finder.compare_tag(query, first_hit, first.holder, terms)

        build = None
        if self.policies.of(tag) is Policy.AIR_GAP:
            build, refusal = choose_leader(ImageReader(self.store, self.finder), tag, comparison)
        else:
            refusal = _TAG_HAS_MOVED if comparison.is_outdated(comparison.leader.digest) else None

        if comparison.has_conflict and refusal is None and not query.client.is_rykte_command:
            self.metrics.tag_conflicts.inc()
            log.warning(
                "nodes have different digests for a tag: using the latest one",
                key=str(tag),
                digest=str(comparison.leader.digest),
            )

        # If another image has won, get its manifest from the holders that have just reported it.
        if comparison.leader.digest != first.descriptor.digest:
            found = self._from_peers(self.peers.find_at(query, comparison.leader, comparison.holders_of_leader))
            if found is None:  # don't go back to the first digest: a failed attempt is better than a known old image
                return None

        # An image that this node has already is never refused, since the operator may have a reason for it.
        if build is None:
            lacks_platform = lacks_own_platform(to_manifest(found.content.manifest).platforms)
        else:
            lacks_platform = build.platform is None and found is not own

        now = self.finder.clock()
        return ChosenImage(
            found,
            chosen_at=now,
            age_s=comparison.age_s(now),
            outdated_s=comparison.outdated_s(now),
            counts=comparison.counts,
            lacks_platform=lacks_platform,
            refusal=refusal,
        )

    def _from_peers(self, content: Content | None) -> FoundContent | None:
        return None if content is None else FoundContent(self.peers.name, content)

    def terms_of(self, tag: Key) -> TagTerms:
        """Return what the tag's policy means for the comparison. In an air gap, the imports alone decide."""
        policy = self.policies.of(tag)
        if policy is Policy.IMMUTABLE:
            return TagTerms(self._import_age_s(tag), accepts_outdated=True)
        return TagTerms(accepts_outdated=policy.is_stale)

    def _import_age_s(self, tag: Key) -> float:
        """Return how long ago an immutable tag was imported here, or stored without a confirmation. Otherwise `inf`.

        A peer's image replaces such an import only if its confirmation is more recent than this. Suppose that an
        operator has imported a tag an hour ago, and a peer still has the image that it pulled last week.
        An import has no confirmation, so the peer's image would otherwise win, and the next pull would undo the import.

        Peers never learn this age, since the import of an old archive would then replace their newer images.
        """
        with suppress(NotFound):
            image = self.store.resolve(tag)
            # The first pull removes containerd's mark of an import, so every image without a confirmation counts. That
            # includes a tag that was set by hand, and a copy of a peer's import.
            if image.is_imported or self.confirmations.age_s(tag, image) is None:
                return self.confirmations.clock() - image.updated_at  # both are wall-clock times
        return inf
