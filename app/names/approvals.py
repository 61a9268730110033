"""Decides whether the registry must send a manifest itself, although a node has it.

The registry's response to a pull's HEAD is not always its last word. Harbor lets an index pass, and blocks the
manifests below it if they have vulnerabilities. It also records only a GET as a pull, and its retention rules delete
the images that nobody seems to pull. So the registry gets the GET of each manifest too. There are two exceptions:

- The cluster has resolved the pull's name, as in an outage. It then *opens* that image's manifests for the pull.
- Docker Hub decides at the HEAD, and counts each GET against its limit of pulls.

A request does not say whose pull it is, so an open manifest is open to the node's other pulls of that repository too.
They still need the approval of their HEAD. containerd would skip their GET anyway once the first pull has the manifest.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from app.content.store import ContentStore
from app.content.values import StoreError
from app.content.walk import to_manifest
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.outages.check import RegistryChecker
from app.pulls.leases import Leases
from app.source import Content

#: For this long after the cluster has resolved a name, its manifests stay open even if we see no lease of its pull.
_OPEN_TTL_S = 60.0
#: Maximum number of names whose manifests are open, and of manifests for each name.
_MAX_OPENINGS = 1024
_MAX_MANIFESTS = 256


@dataclass(slots=True)
class _Opening:
    opened_at: float
    manifests: set[Digest]


@dataclass(eq=False)
class Approvals:
    """Remembers the open manifests. Each `manifest` is a `Key` with a digest, and `clock` is monotonic."""

    store: ContentStore
    leases: Leases
    checker: RegistryChecker
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self._openings: LimitedDict[Key, _Opening] = LimitedDict(_MAX_OPENINGS)

    def needs_registry(self, manifest: Key) -> bool:
        """Return whether the download of this manifest must go to the registry."""
        return self._find_opening(manifest) is None and not self.checker.leads_only_to_docker_hub(manifest)

    def record_resolution(self, name: Key, target: Content) -> None:
        """Open the target to which the cluster has resolved this name, and the manifests that it lists."""
        # An earlier pull of the name may have got another digest, and still wait for a download slot.
        earlier = self._openings.get(name)
        opening = earlier if earlier and self._is_in_use(name, earlier) else _Opening(self.clock(), set())
        opening.opened_at = self.clock()
        self._openings[name] = opening
        self._open(opening, target)

    def record_delivery(self, manifest: Key, content: Content) -> None:
        """Record that the mirror serves this manifest. If it is an open index, the manifests below it are open too."""
        if opening := self._find_opening(manifest):
            self._open(opening, content)

    def _open(self, opening: _Opening, content: Content) -> None:
        digest = content.descriptor.digest
        opening.manifests.add(digest)

        with suppress(StoreError):
            manifest = to_manifest(content.manifest) if content.manifest else self.store.load_manifest(digest)
            if manifest is not None and manifest.is_index:
                room = max(0, _MAX_MANIFESTS - len(opening.manifests))
                opening.manifests.update(child.digest for child in manifest.children[:room])

    def _find_opening(self, manifest: Key) -> _Opening | None:
        for name, opening in self._openings.items():
            is_match = manifest.reference in opening.manifests and name.repository_name == manifest.repository_name
            if is_match and self._is_in_use(name, opening):
                return opening
        return None

    def _is_in_use(self, name: Key, opening: _Opening) -> bool:
        # A pull can wait for a download slot for minutes, and the registry may still be down then.
        is_still_pulled = any(request.resolution.resolver != "registry" for request in self.leases.requests_of(name))
        return is_still_pulled or self.clock() - opening.opened_at < _OPEN_TTL_S
