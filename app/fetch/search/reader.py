"""Reads the manifests and configs of an image, for a decision about it or for `rykte explain`.

A relay streams content to containerd, as a part of a pull. Here the mirror itself needs the bytes, before any pull.
"""

from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import cache, partial

import structlog

from app.content.builds import Build, find_build
from app.content.store import ContentStore
from app.content.values import NotFound, StoreError
from app.content.walk import MAX_MANIFEST_BYTES, Manifest, to_manifest
from app.fetch import settings
from app.fetch.search.finder import HolderFinder
from app.oci.key import Digest, Key
from app.peers.errors import PeerError
from app.peers.probe import request_path
from app.source import BuildUnknown, Kind, Query
from gossip.membership import Member

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class ImageReader:
    """Returns verified content of an image's repository, from this node or from a peer. Its methods switch greenlets.

    They return None if no node has the content, and raise `BuildUnknown` if one may have it, but has not delivered it.
    """

    store: ContentStore
    finder: HolderFinder

    def read_build(self, tag: Key, target: Digest) -> Build:
        """Return what the image with this index or manifest is for this node. Raises `BuildUnknown`."""
        read_manifest = cache(partial(self.read_manifest, tag))
        try:
            return find_build(target, read_manifest, read_config=partial(self.read_bytes, Kind.BLOB, tag))
        except NotFound as error:
            raise BuildUnknown(str(error)) from error

    def read_manifest(self, image: Key, digest: Digest) -> Manifest | None:
        content = self.read_bytes(Kind.MANIFEST, image, digest)
        return None if content is None else to_manifest(content)

    def read_bytes(self, kind: Kind, image: Key, digest: Digest) -> bytes | None:
        """Return an index, a manifest or a config. It may have up to `MAX_MANIFEST_BYTES`."""
        content = self.read_own_bytes(image, digest)
        if content is not None:
            return content

        query = Query(kind, replace(image, reference=digest))
        searched, _ = self.finder.search_holders(query)

        # A holder that was slow or busy gets a second chance, since a new import often has only one.
        candidates = [*searched.holders, *(member for member, _ in searched.failed_probes)]
        if not candidates:
            return None
        for member in candidates[: settings.MAX_BUILD_READS]:
            content = self._download(query, member)
            if _has_digest(content, digest):
                return content
        raise BuildUnknown(f"a node may have {digest}, but has not delivered it")

    def read_own_bytes(self, image: Key, digest: Digest) -> bytes | None:
        """Like `read_bytes`, but ask no peer, and never raise."""
        if self.store.inventory.has_in_repository(replace(image, reference=digest)):
            with suppress(StoreError):
                content = self.store.reader.read(digest, MAX_MANIFEST_BYTES)
                if _has_digest(content, digest):
                    return content
        return None

    def _download(self, query: Query, member: Member) -> bytes | None:
        """Return the body of the member's response, whatever its status. None if there is no response."""
        timeout_s = settings.COMPARISON_TIMEOUT_S
        path = request_path(query.kind, query.key)
        try:
            with closing(self.finder.peers.get(member, path, {}, timeout_s, connect_s=timeout_s)) as stream:
                return stream.read(MAX_MANIFEST_BYTES, self.finder.clock() + timeout_s)
        except PeerError as error:
            log.debug("peer has not delivered a part of a build", key=str(query.key), reason=str(error))
            return None


def _has_digest(content: bytes | None, digest: Digest) -> bool:
    return content is not None and Digest.of(content, digest.algorithm) == digest
