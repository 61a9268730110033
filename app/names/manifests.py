"""Decides whether the registry must send a manifest itself, although a node has it.

The registry's response to a pull's HEAD is not always its last word. Harbor lets an index pass, and blocks the
manifests below it if they have vulnerabilities. It also records only a GET as a pull, and its retention rules delete
the images that nobody seems to pull. So the registry gets the GET of each manifest too. There are two exceptions:

- The cluster has resolved the pull's name, as in an outage. It then *opens* that image's manifests for the pull.
- Docker Hub decides at the HEAD, and counts each GET against its limit of pulls.

Behind a cache, Docker Hub is no exception at first, since the cache may be a Harbor. But if the cache lacks the image
and the limit is used up, all hosts fail the GET. The last entry then serves it if Docker Hub approves a HEAD of that
very manifest for anybody. No other host's HEAD counts, because some scanners block only the GET.

A request does not say whose pull it is, so an open manifest is open to the node's other pulls of that repository too.
They still need the approval of their HEAD. containerd would skip their GET anyway once the first pull has the manifest.

**Even then, the registry gets the GET first after an attempt in which some layer got no byte.**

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

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from app.content.store import ContentStore
from app.content.values import StoreError
from app.content.walk import to_manifest
from app.names.images import ImageChooser
from app.names.policy import Policies
from app.names.resolutions import RESOLUTION_TTL_S, ClusterResolution, ClusterResolutions
from app.oci.entry import Entry
from app.oci.key import Key
from app.outages.registries import Registries
from app.pulls.record import Origin, Pull
from app.pulls.table import Pulls
from app.source import Content, Kind, Query


@dataclass(frozen=True, slots=True)
class ManifestRule:
    """Says who sends a manifest. Each `manifest` is a `Key` with a digest, and `clock` is monotonic."""

    policies: Policies
    resolutions: ClusterResolutions
    store: ContentStore
    pulls: Pulls
    registries: Registries
    images: ImageChooser
    clock: Callable[[], float]

    def needs_registry(self, manifest: Key) -> bool:
        """Return whether the download of this manifest must go to the registry."""
        if self.policies.of(manifest).skips_registry or self._resolutions_in_use(manifest):
            return False
        return not self.registries.checker.leads_only_to_docker_hub(manifest)

    def check_approval_by_head(self, manifest: Key) -> bool:
        """Return whether the mirror may send a manifest whose download all hosts have failed. May wait for a check."""
        # The plain entry has searched for any other manifest already.
        if self.policies.of(manifest).is_excluded or not self.needs_registry(manifest):
            return False
        return self.images.has_holder(manifest) and self.registries.checker.check_docker_hub_approves(manifest)

    def open_children(self, name: Key, content: Content) -> None:
        """If this content of the name's repository is an open index, open the manifests that it lists."""
        digest = content.descriptor.digest
        resolutions = self._resolutions_in_use(replace(name, reference=digest))
        if not resolutions:
            return

        with suppress(StoreError):
            manifest = to_manifest(content.manifest) if content.manifest else self.store.load_manifest(digest)
            if manifest is not None and manifest.is_index:
                for resolution in resolutions:
                    resolution.open([child.digest for child in manifest.children])

    def _resolutions_in_use(self, manifest: Key) -> list[ClusterResolution]:
        """Return the resolutions that keep this manifest open."""
        return [resolution for resolution in self.resolutions.opening(manifest) if self._is_in_use(resolution)]

    def _is_in_use(self, resolution: ClusterResolution) -> bool:
        if self.clock() - resolution.at < RESOLUTION_TTL_S:
            return True

        # A pull can wait for a download slot for minutes, and the registry may still be down then. A pull that has
        # begun since does not count, or all images that the name has ever had would stay open.
        requests = self.pulls.leases.requests_of(resolution.name)
        return any(request.at <= resolution.at and request.resolution.resolver != "registry" for request in requests)

    # -- lazy caches. Case: `test_a_pull_from_a_lazy_cache_works_at_the_second_attempt` --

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
        return any(self.images.peers.find(blob) is None for blob in missing_blobs)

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
