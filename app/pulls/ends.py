"""Decides when a pull is over, and whether it has succeeded.

A pull has failed if its lease ends without an image. For other clients than containerd, for builds and for other
namespaces, the mirror sees no such lease and no image. These pulls end when they are idle, and their files show whether
they have succeeded.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from app.content.store import ContentStore
from app.oci.key import Digest
from app.pulls.counter import ByteCounter
from app.pulls.leases import Leases
from app.pulls.manifests import Manifests
from app.pulls.record import Origin, Pull
from app.pulls.settings import ABANDONED_TIMEOUT_S, PULL_IDLE_TIMEOUT_S, RESOLVE_TIMEOUT_S


@dataclass(eq=False)
class PullEnds:
    """Says whether a pull is over, and with which result. `Pulls` then ends it."""

    store: ContentStore
    leases: Leases
    manifests: Manifests
    counter: ByteCounter
    clock: Callable[[], float]

    def has_lost_lease(self, pull: Pull) -> bool:
        """Return whether a lease has listed this pull, none does now, and no request of it is open."""
        had_lease = pull.has_lease and pull.is_in_namespace and pull.leased_at is not None
        return had_lease and not (pull.waiting_requests or self.leases.lists_any(pull.marks))

    def has_unleased_download(self, pull: Pull, ingests: Collection[Digest]) -> bool:
        """Return whether a build, or a pull into another namespace, is downloading one of its parts.

        The mirror can't track these pulls by a lease. Without this sign of life, they would end as idle in the middle
        of a long download from the registry.
        """
        if pull.is_in_namespace and not pull.is_builder:
            return False
        digests = (pull.children or ()) if pull.is_at_index else [digest for digest, _ in pull.open_parts()]
        return any(self.store.is_unshared(digest) or (pull.is_builder and digest in ingests) for digest in digests)

    def is_over(self, pull: Pull) -> bool:
        """Return whether a pull is over, whatever the leases say."""
        now = self.clock()
        is_idle = not pull.has_lease and now - pull.seen_at >= PULL_IDLE_TIMEOUT_S
        if pull.ready_at is not None or is_idle:
            return True
        # End a pull after a very long silence, even if its lease is alive: a client that is killed leaves its lease
        # behind for a day. But keep the pull while other pulls receive bytes, since it may only be waiting for their
        # download slots.
        is_silent = now - pull.active_at > ABANDONED_TIMEOUT_S
        return is_silent and now - self.counter.received_at > RESOLVE_TIMEOUT_S

    def is_done(self, pull: Pull) -> bool:
        """Return whether a pull that is over has succeeded."""
        if pull.ready_at is not None:
            return True
        if not pull.is_containerd:
            # The mirror can't watch another client at the registry, and assumes that it succeeds there. So the pull has
            # failed only if a part from the peers is incomplete.
            return all(part.origin is not Origin.PEERS for _, part in pull.open_parts())
        # The mirror has seen no image for this pull. The pull counts as failed if its manifest is in the containerd
        # namespace that the mirror watches, since a successful pull would have left an image there. The exception is
        # that an older image already has that manifest, and no lease of the pull was seen. The pull may then have gone
        # into another namespace, whose images the mirror can't see, and a success would be reported as a failure. The
        # rules below count such a pull as done if containerd has all the blobs that it needed.
        if pull.has_lease and pull.is_in_namespace and (pull.leased_at is not None or not self.manifests.targets(pull)):
            return False
        if pull.is_at_index:
            # A pull that has requested only the index has succeeded if containerd has one of the index's manifests.
            # containerd does not request a manifest whose file it has, even if that file is in another namespace.
            return self.manifests.has_any(pull.children or ())
        # The pull has succeeded if no part is missing. Parts that were never requested may be missing if containerd has
        # requested no layer at all, since it then has all layers unpacked already.
        return all(part.origin is None and pull.layers_at is None for _, part in pull.open_parts())

    def problem(self, pull: Pull) -> str | None:
        """Return why a pull has failed before its layers, or None."""
        if pull.awaits_manifest:
            return "fell back to the registry, but no manifest has arrived: the registry may hang or limit the rate"
        if self.manifests.lacks_platform(pull):
            return "resolved to an index, of which containerd took no image: it may lack this platform"
        return None
