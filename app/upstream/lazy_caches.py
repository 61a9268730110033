"""Lets the registry see a manifest's request again, after an attempt in which it has refused the layers.

A *lazy cache*, such as zot or Quay's proxy, fetches an image only when a client asks for its manifest. Until then, it
responds 404 for the image's layers. Suppose that a peer has the manifest, but no node has a layer, as is usual where
containerd discards layers. The mirror then serves the manifest, the cache never hears of the image, and every attempt
fails, although the pull would work without Rykte.

So the next attempt goes like this:

    PLAIN declines the manifest ► the registry sends it, and fetches the layers
                                ► or the registry fails, and LAST serves the manifest

The mirror can't see why a layer has failed, so this also happens after a 429 or in an outage. The last entry makes that
harmless. Without one, the attempt fails, and the one after it gets the cluster's manifest again.
"""

from dataclasses import dataclass

from app.oci.entry import Entry
from app.pulls.record import Origin, Pull
from app.pulls.table import Pulls
from app.source import Kind, Query
from app.upstream.registries import Registries


@dataclass(frozen=True, slots=True)
class LazyCacheRule:
    """Says at which entry the cluster serves a manifest. Case: `test_a_lazy_cache`."""

    pulls: Pulls
    registries: Registries

    def must_decline(self, query: Query) -> bool:
        """Return whether the registry must get this request before the cluster serves it."""
        if query.entry is Entry.LAST or not self._follows_refused_layers(query):
            return False

        # A registry that is down would only delay the pull. If it hangs, containerd before 2.3 would wait for ever.
        return not self.registries.is_down(query.key)

    def must_serve(self, query: Query) -> bool:
        """Return whether the last entry must search for this manifest, since the plain entry may have declined it."""
        return query.entry is Entry.LAST and self._follows_refused_layers(query)

    def _follows_refused_layers(self, query: Query) -> bool:
        """Return whether containerd downloads a manifest whose last attempt may have failed at a lazy cache."""
        if not (query.kind is Kind.MANIFEST and query.is_download and query.client.is_containerd):
            return False

        attempt = self.pulls.failed_attempt(query.key)
        if attempt is None or not _may_have_met_lazy_cache(attempt):
            return False

        # In an air gap, no host follows the mirror, so declining the manifest would only fail another attempt.
        return self.registries.check.has_registry(query.key)


def _may_have_met_lazy_cache(attempt: Pull) -> bool:
    """Return whether the registry was not asked for the manifest, and then sent no byte of a layer or the config."""
    assert attempt.manifest is not None  # it was found by its manifest
    if attempt.parts[attempt.manifest].origin is Origin.REGISTRY:
        return False

    return any(part.origin is Origin.REGISTRY and not part.has_grown for _, part in attempt.open_parts())
