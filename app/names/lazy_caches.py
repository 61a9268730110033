"""Lets the registry see a manifest's request again, after an attempt in which some layer got no byte.

A *lazy cache*, such as zot or Quay's proxy, fetches an image only when a client asks for its manifest. Until then, it
responds 404 for the image's layers. Suppose that a peer has the manifest, but no node has a layer, as is usual where
containerd discards layers. The mirror then serves the manifest, the cache never hears of the image, and every attempt
fails, although the pull would work without Rykte.

So the next attempt goes like this:

    PLAIN declines the manifest ► the registry sends it, and fetches the layers
                                ► or the registry fails, and LAST serves the manifest

The mirror can't see why a layer has failed, so this also happens after a 429 or a server error. But it happens only
while the pull needs the registry anyway, for a layer that no peer has. If the registry sends layers and refuses
manifests, the last entry saves the attempt. Without a last entry, the attempt after it gets the cluster's manifest.

The attempts keep failing in these cases, until somebody pulls the image through the cache by its tag:

- No host of the hosts.toml but the mirror resolves tags, as in an air gap whose cache lacks the capability `resolve`.
- The mirror can't read the registry's hosts.toml, or the client is Docker.
- The node keeps the manifest, for example because another snapshotter has the image, and so never requests it.
"""

from dataclasses import dataclass, replace

from app.oci.entry import Entry
from app.outages.registries import Registries
from app.pulls.record import Origin, Pull
from app.pulls.table import Pulls
from app.source import Kind, Query, Source


@dataclass(frozen=True, slots=True)
class LazyCacheRule:
    """Says at which entry the cluster serves a manifest.

    Case: `test_a_pull_from_a_lazy_cache_works_at_the_second_attempt`.
    """

    pulls: Pulls
    registries: Registries
    peers: Source

    def needs_registry_first(self, query: Query) -> bool:
        """Return whether the registry must get this request before the cluster serves it. May wait for peers."""
        attempt = self._attempt_with_missing_layer(query)
        if attempt is None or query.entry is Entry.LAST:
            return False

        # A registry that is down would only delay the pull. If it hangs, containerd before 2.3 may wait for ever.
        if self.registries.is_down(query.key):
            return False

        # The same goes for an outage that nobody has proved yet, so leave the registry out if the peers have all parts
        # by now. Ask them, because a peer's Bloom filter can match by mistake, and the pull would then fail for ever.
        # Case: `test_a_retry_does_not_leave_its_manifest_to_a_silent_registry`.
        missing_blobs = (Query(Kind.BLOB, replace(query.key, reference=digest)) for digest, _ in attempt.open_parts())
        return any(self.peers.find(blob) is None for blob in missing_blobs)

    def needs_search_at_last_entry(self, query: Query) -> bool:
        """Return whether the last entry must search for this manifest, since the plain entry may have declined it."""
        return query.entry is Entry.LAST and self._attempt_with_missing_layer(query) is not None

    def _attempt_with_missing_layer(self, query: Query) -> Pull | None:
        """Return the last attempt of the manifest that containerd downloads, if it may have failed at a lazy cache."""
        if not (query.kind is Kind.MANIFEST and query.is_download and query.client.acts_like_containerd):
            return None

        attempt = self.pulls.failed_attempt(query.key)
        if attempt is None or not _may_have_met_lazy_cache(attempt):
            return None

        # In an air gap, no registry follows the mirror, so declining the manifest would only fail another attempt.
        return attempt if self.registries.checker.has_registry(query.key) else None


def _may_have_met_lazy_cache(attempt: Pull) -> bool:
    """Return whether the registry was not asked for the manifest, and some part that was left to it got no byte."""
    assert attempt.manifest is not None  # it was found by its manifest
    if attempt.parts[attempt.manifest].origin is Origin.REGISTRY:
        return False

    # A part is one manifest, config or layer of the image. It is open while containerd still has to complete it.
    return any(part.origin is Origin.REGISTRY and not part.has_grown for _, part in attempt.open_parts())
