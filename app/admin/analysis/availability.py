"""Finds out which nodes have an image, and where each of its parts would come from. It stores nothing.

The directory has a Bloom filter of each peer's content. A filter can match by chance, and its node may be dead, so a
match makes a peer only a *candidate*. We ask the candidates as a pull would, to see which of them confirm it.

An image is *excluded* if the mirrors' options keep it out of the cluster. We then ask no peer for it.
"""

import time
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Literal, NamedTuple

from gevent.pool import Pool

from app.admin.documents import MAX_NUMBER, ExplainedPart, PartSource, cut_digests
from app.admin.reporting.status import NodeStatus
from app.content.values import Descriptor, StoreError
from app.content.walk import MAX_MANIFEST_BYTES, Manifest, manifests_for, to_manifest
from app.fetch.search.finder import HolderFinder
from app.oci.key import Digest, Key, Tag
from app.peers.client import Peers
from app.peers.errors import PeerError
from app.peers.probe import Hit, read_answer, request_path
from app.peers.tags import node_name_of
from app.source import Kind
from gossip.membership import Member

#: Number of requests that run at once. One by one, each dead member would add a timeout.
_MAX_PARALLEL_PROBES = 16
#: Maximum number of peers to ask for the image.
_MAX_IMAGE_PROBES = 64
#: Maximum number of peers to ask for each of its parts, and to name for it.
_MAX_PART_PROBES = 8
#: Each part costs requests, so a forged manifest must not list thousands. Real images have at most 127 layers.
_MAX_EXPLAINED_PARTS = 256
_PROBE_TIMEOUT_S = 1.0


class HolderAnswer(NamedTuple):
    """What a node has said when we asked it for a tag or digest."""

    member: Member
    digest: Digest | None  # None if it does not deliver the content


class LocatedPart(NamedTuple):
    """The config or a layer of an image, and where it would come from."""

    digest: Digest  # `info.digest` has only its first digits
    info: ExplainedPart


class _BlobSource(NamedTuple):
    source: PartSource
    holders: Sequence[Member]  # they say that they have the blob, but most were not asked


class Availability:
    """Asks this node's store and the peers for content, for a pull on this node."""

    def __init__(self, node: NodeStatus, peers: Peers, finder: HolderFinder) -> None:
        self._node = node
        self._store = node.store
        self._admission = node.config.admission()
        self._peers = peers
        self._finder = finder

    def ask_holders(self, key: Key, *, is_manifest: bool) -> list[HolderAnswer]:
        """Return the answers of the candidates, and this node's if it has the key."""
        candidates = self._candidates(key, is_manifest=is_manifest)[:_MAX_IMAGE_PROBES]
        digests = Pool(_MAX_PARALLEL_PROBES).map(lambda member: self._finder.confirm_holder(member, key), candidates)
        answers = [HolderAnswer(member, digest) for member, digest in zip(candidates, digests, strict=True)]

        own_digest = self._own_digest(key)
        if own_digest is not None:
            answers.insert(0, HolderAnswer(self._node.membership.local(), own_digest))
        return answers

    def exclusion_reason(self, key: Key) -> str | None:
        """Return why mirrors with our options don't serve the key to each other, or None if they do."""
        # We can't tell what a digest is that this node lacks. We take it for a manifest, which has the stricter rules.
        digest = key.reference
        if not isinstance(digest, Digest) or digest not in self._store.contents:
            return self._admission.exclusion_reason(key, is_manifest=True)

        # For content of our own, it matters where it came from, and not which name the operator has typed.
        is_manifest = self._store.has_manifest(digest)
        for registry, repository in self._store.inventory.repositories(digest):
            reason = self._admission.exclusion_reason(Key(registry, repository, digest), is_manifest)
            if reason:
                return reason
        return None

    def read_manifest(self, image: Key, digest: Digest) -> Manifest | None:
        """Return an index or manifest of the image, from this node or from a peer. None if nobody delivers it."""
        with suppress(StoreError):
            manifest = self._store.read_manifest(digest)
            if manifest is not None:
                return manifest

        key = Key(image.registry, image.repository, digest)
        path = request_path(Kind.MANIFEST, key)
        for member in self._candidates(key, is_manifest=True)[:_MAX_PART_PROBES]:
            with suppress(PeerError), closing(self._peers.get(member, path, {}, _PROBE_TIMEOUT_S)) as stream:
                content = stream.read(MAX_MANIFEST_BYTES, time.monotonic() + _PROBE_TIMEOUT_S)
                if Digest.of(content, digest.algorithm) == digest:
                    return to_manifest(content)
        return None

    def locate_parts(self, image: Key, digest: Digest, platform: str) -> list[LocatedPart] | None:
        """Return the config and the layers for this platform, or None if no node delivers their manifest."""
        found = next(manifests_for(digest, platform, partial(self.read_manifest, image)), None)
        if found is None:
            return None
        _, manifest = found
        parts = list(dict.fromkeys(manifest.children))[:_MAX_EXPLAINED_PARTS]

        def locate(part: Descriptor) -> LocatedPart:
            return self._locate_part(image, part, kind="config" if part is parts[0] else "layer")

        return Pool(_MAX_PARALLEL_PROBES).map(locate, parts)

    def _locate_part(self, image: Key, part: Descriptor, kind: Literal["config", "layer"]) -> LocatedPart:
        key = Key(image.registry, image.repository, part.digest)
        source, holders = self._find_source(key)
        info = ExplainedPart(
            digest=cut_digests(str(part.digest)),
            kind=kind,
            size=min(part.size, MAX_NUMBER),
            source=source,
            copies=len(holders),
            holders=[node_name_of(member) for member in holders[:_MAX_PART_PROBES]],
        )
        return LocatedPart(part.digest, info)

    def _find_source(self, blob: Key) -> _BlobSource:
        candidates = self._candidates(blob, is_manifest=False)
        if blob.reference in self._store.contents:
            return _BlobSource("local", candidates)
        holders = self._skip_to_first_holder(candidates, blob)
        if holders:
            return _BlobSource("peers", holders)

        air_gaps = self._node.air_gaps
        if not air_gaps.has(blob.registry):
            return _BlobSource("registry", ())
        return _BlobSource("cache" if air_gaps.caches_of(blob.registry) else "missing", ())

    def _skip_to_first_holder(self, candidates: Sequence[Member], key: Key) -> Sequence[Member]:
        """Return the candidates from the first one on that confirms the blob. Empty if none that we ask does."""
        path = request_path(Kind.BLOB, key)
        for index, member in enumerate(candidates[:_MAX_PART_PROBES]):
            with suppress(PeerError):
                head = self._peers.head(member, path, {}, _PROBE_TIMEOUT_S)
                if isinstance(read_answer(key, head), Hit):
                    return candidates[index:]
        return ()

    def _candidates(self, key: Key, *, is_manifest: bool) -> Sequence[Member]:
        """Return the peers whose filters match the key, if we may ask them for it."""
        # A request would reveal an excluded name to the peers, or the digest of an excluded image's blob.
        if self._admission.exclusion_reason(key, is_manifest):
            return ()
        return self._node.directory.candidates(key.fingerprint)

    def _own_digest(self, key: Key) -> Digest | None:
        """Return the digest that this node's store has for the key, or None."""
        try:
            if isinstance(key.reference, Tag):
                return self._store.resolve(key).target.digest
            return self._store.stat(key.reference).digest
        except StoreError:
            return None


class EmptyNodeAvailability(Availability):
    """The same for a pull on an imagined node without images, to which this node is one more peer.

    Nodes are sorted by name, so that the result does not depend on which mirror the operator has reached.
    """

    def ask_holders(self, key: Key, *, is_manifest: bool) -> list[HolderAnswer]:
        answers = super().ask_holders(key, is_manifest=is_manifest)
        return sorted(answers, key=lambda answer: node_name_of(answer.member))

    def _find_source(self, blob: Key) -> _BlobSource:
        found = super()._find_source(blob)
        if found.source != "local":
            return found
        # We don't check here whether this node shares the blob.
        return _BlobSource("peers", sorted([self._node.membership.local(), *found.holders], key=node_name_of))

    def _candidates(self, key: Key, *, is_manifest: bool) -> Sequence[Member]:
        return sorted(super()._candidates(key, is_manifest=is_manifest), key=node_name_of)

    def _own_digest(self, key: Key) -> Digest | None:
        """Return None also for an excluded key, since the other node would not get it from us."""
        return None if self.exclusion_reason(key) else super()._own_digest(key)
