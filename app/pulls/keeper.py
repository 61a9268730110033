"""Keeps the layers that containerd would delete after it has unpacked them (`discard_unpacked_layers`).

containerd's garbage collector keeps a blob while a label of a manifest links to it. A containerd that discards links
only the config. The keeper adds links to the layers, which then live exactly as long as the image.

The links must exist before the pull ends. containerd has stored a manifest before it requests its config or layers, and
the pull can't end while it waits for a response. So the keeper links the layers before the mirror responds. It also
looks at every manifest that the store gets, since the mirror does not see all pulls.

Links can vanish while the manifest's file stays. After a failed pull, the collector deletes the records first, and the
files later. An attempt that begins in between makes new records from the files, and may request only layers. So the
keeper checks the links in each attempt.

See docs/decisions/0014-keeping-layers.md.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from weakref import WeakSet

import structlog
from gevent.pool import Group

from app.background import BackgroundTask, in_turns
from app.content.containerd.api import ContainerdApi
from app.content.store import ContentStore
from app.content.values import NotFound, StoreError
from app.content.walk import MAX_MANIFEST_BYTES, MalformedManifest, parse_manifest
from app.oci.admission import Admission
from app.oci.key import Digest
from app.oci.media_types import MANIFEST_TYPES
from app.pulls.record import Pull
from app.pulls.table import Pulls
from app.source import Kind, Query

log = structlog.get_logger()

#: Maximum time that a pull waits for the links. They take some milliseconds.
HOLD_S = 1.0
#: Maximum number of links of one manifest. Setting 1,000 takes 50 ms, and real images have at most 127 layers.
MOST_LAYERS = 1_000
#: containerd links a manifest some milliseconds after it has stored it. Stop waiting for that after this time.
_UNLINKED_S = 60.0
#: A manifest that is not finished is looked at again after a pause as long as its age, within these limits.
_LEAST_PAUSE_S, _MOST_PAUSE_S = 0.01, 30.0


@dataclass(frozen=True, slots=True)
class _Discarded:
    """The layers of a manifest that containerd has not linked. `is_kept`: the keeper has linked them."""

    config: Digest
    layers: Sequence[Digest]
    is_kept: bool


class Keeper:
    """Links the layers of all images that this node may serve, and removes its links from all other images.

    Without `is_on`, it removes all its links. If containerd links the layers itself, the keeper writes nothing.
    """

    def __init__(
        self,
        api: ContainerdApi,
        store: ContentStore,
        pulls: Pulls,
        admission: Admission,
        clock: Callable[[], float],
        *,
        is_on: bool,
    ) -> None:
        self._api = api
        self._store = store
        self._pulls = pulls
        self._admission = admission
        self._clock = clock
        self._is_on = is_on
        self._handled: WeakSet[Pull] = WeakSet()  # pulls whose further requests need not wait
        # These two have at most one entry for each blob of the store.
        self._arrived: dict[Digest, float] = {}  # blobs to look at -> when the store got them
        self._discarded: dict[Digest, _Discarded] = {}
        self._has_unlinked = False  # whether links were removed since the last garbage collection
        self._problem = ""
        self._task = BackgroundTask("keeping layers", self.catch_up, retry_s=_MOST_PAUSE_S)
        self._jobs = Group()

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._task.stop()
        self._jobs.kill()

    def requested(self, query: Query) -> None:
        """Call this after `Pulls.requested`. It blocks an attempt for `HOLD_S` at most, and raises no `StoreError`."""
        digest, repository = query.key.reference, query.key.repository
        if query.kind is Kind.MANIFEST and query.forwarded_by is None:  # each attempt begins with such a request
            self._handled.difference_update(pull for pull in self._pulls.running if pull.key.repository == repository)
        if not (self._is_on and query.is_download and query.kind is Kind.BLOB and isinstance(digest, Digest)):
            return
        if pulls := [pull for pull in self._pulls.with_part(digest) if pull not in self._handled]:
            job = self._jobs.spawn(self._link_images, pulls, digest)
            job.join(HOLD_S)
            if not job.ready():
                log.warning("containerd is slow, the pull continues before its layers are kept", blob=str(digest))
                self._handled.update(pulls)

    def arrived(self, digest: Digest) -> None:
        """Call this for each blob that the store has or gets. Never blocks."""
        self._arrived[digest] = self._clock()
        self._task.wake()

    def summary(self) -> Mapping[str, int]:
        """Return how many bytes the links keep, and how many images lack layers that containerd has discarded."""
        contents, inventory = self._store.contents, self._store.inventory
        manifests = {digest: each for digest, each in self._discarded.items() if digest in contents}
        kept = {layer for each in manifests.values() if each.is_kept for layer in each.layers if layer in contents}
        # The manifest of a running pull belongs to no image yet.
        pulled = [each for digest, each in manifests.items() if inventory.media_type(digest) is not None]
        return {
            "kept_bytes": sum(contents[layer].size for layer in kept),
            "incomplete_images": sum(any(layer not in contents for layer in each.layers) for each in pulled),
        }

    def catch_up(self) -> float:
        """Look at the blobs that have arrived. Return the seconds until the next call."""
        contents = self._store.contents
        for digest in self._discarded.keys() - contents.keys():
            del self._discarded[digest]
        self._arrived = {digest: since for digest, since in self._arrived.items() if digest in contents}
        # The newest come first: after a start, their pulls may still be running.
        for digest in in_turns(sorted(self._arrived, key=lambda each: contents[each].committed_at or 0, reverse=True)):
            since = self._arrived[digest]
            if self._is_on and any(self._is_about_to_link(pull, digest) for pull in self._pulls.running):
                continue  # the next request of its pull will link it
            try:
                is_done = not self._is_manifest(digest) or self._link(digest) or self._clock() > since + _UNLINKED_S
            except StoreError as error:
                self._report(error)
                continue
            if is_done and self._arrived[digest] == since:
                del self._arrived[digest]
        self._collect()
        age_s = self._clock() - max(self._arrived.values(), default=-_MOST_PAUSE_S)
        return min(max(age_s, _LEAST_PAUSE_S), _MOST_PAUSE_S)

    def _is_manifest(self, digest: Digest) -> bool:
        named = self._store.inventory.media_type(digest)
        return self._store.has_manifest(digest) if named is None else named in MANIFEST_TYPES

    def _is_about_to_link(self, pull: Pull, manifest: Digest) -> bool:
        return pull.manifest == manifest and pull not in self._handled and self._clock() < pull.active_at + HOLD_S

    def _link_images(self, pulls: Sequence[Pull], blob: Digest) -> None:
        """Link the layers of the pulls that have this blob. Runs in its own greenlet."""
        for pull in pulls:
            manifests = self._manifests(pull, blob)
            try:
                if sum(map(self._link, manifests)) < len(manifests):
                    continue  # its next request tries again
            except StoreError as error:
                self._report(error)
                for manifest in manifests:
                    self.arrived(manifest)  # `catch_up` tries again, and no pull waits for that
            self._handled.add(pull)

    def _manifests(self, pull: Pull, blob: Digest) -> Sequence[Digest]:
        """Return a pull's manifest. If it is unknown, the pull may repeat one from before the mirror's start."""
        if pull.manifest is not None:
            return [pull.manifest]
        known = self._discarded.items() if pull.is_containerd else ()
        return [manifest for manifest, each in known if blob == each.config or blob in each.layers]

    def _parts(self, digest: Digest) -> Sequence[Digest] | None:
        """Return the config and the layers of a manifest: none for an index, and None if the manifest is missing."""
        # Read the file, since containerd may request the config before the store lists the manifest.
        if (content := self._store.reader.read(digest, MAX_MANIFEST_BYTES + 1)) is None:
            return None
        try:
            manifest = parse_manifest(content, str(digest))
        except MalformedManifest:
            return ()
        return () if manifest.is_index else [child.digest for child in manifest.children]

    def _link(self, digest: Digest) -> bool:
        """Add or remove the links of a manifest. Return False if it is too early for that. Raises `StoreError`."""
        try:
            if (parts := self._parts(digest)) is None or (parts and not self._decide(digest, parts[0], parts[1:])):
                return False
        except NotFound:  # the file is there some milliseconds before containerd's record
            return False
        return True

    def _decide(self, digest: Digest, config: Digest, layers: Sequence[Digest]) -> bool:
        links, admission = self._api.links(digest), self._admission
        repositories = links.sources | self._store.inventory.repositories(digest)
        # containerd sets all its links in one call. Before that, every containerd looks like one that discards.
        if config not in links.by_containerd or (admission.restricted and not repositories):
            return False
        is_served = not admission.restricted or any(admission.admits(*each) for each in repositories)
        unlinked = [layer for layer in dict.fromkeys(layers) if is_served and layer not in links.by_containerd]
        wanted = unlinked[:MOST_LAYERS] if self._is_on else []
        if set(wanted) != links.by_mirror:
            self._api.link(digest, wanted, replaces=len(links.by_mirror))
            self._has_unlinked = self._has_unlinked or not wanted
            self._problem = ""
            log.debug("links to layers changed", manifest=str(digest), layers=len(wanted))
        self._discarded.pop(digest, None)
        if unlinked:
            self._discarded[digest] = _Discarded(config, unlinked[:MOST_LAYERS], is_kept=bool(wanted))
        return True

    def _collect(self) -> None:
        """Free the layers whose links were removed. containerd would do so only after its next deletion."""
        if self._has_unlinked:
            try:
                self._api.collect_garbage()
            except StoreError as error:
                self._report(error)
            else:
                self._has_unlinked = False
                log.info("deleted layers that are no longer kept (--keep-layers, --mirrored-registry, filters)")

    def _report(self, error: StoreError) -> None:
        if str(error) != self._problem:
            log.warning("can't change which layers containerd keeps, trying again", problem=str(error))
        self._problem = str(error)
