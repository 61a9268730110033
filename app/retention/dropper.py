"""Measures the disk, and drops kept layers by the rules of `room.py`."""

from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass
from math import inf

from gevent.lock import BoundedSemaphore

from app.background import in_turns
from app.content.containerd.store import ContainerdStore
from app.directory.service import DirectoryService
from app.oci.key import Digest, Key
from app.pulls.table import Pulls
from app.retention import room
from app.retention.linker import Linker

#: After it has named an image, containerd needs up to this long to end the pull's lease, and to delete the layers that
#: we have dropped during the pull.
_DELETION_DELAY_S = 2.0


@dataclass(eq=False)
class Dropper:
    """Keeps the reserve free, as far as kept layers are in its way."""

    linker: Linker
    store: ContainerdStore
    pulls: Pulls
    directory: DirectoryService
    clock: Callable[[], float]
    min_free_percent: int

    def __post_init__(self) -> None:
        self._lock = BoundedSemaphore()  # without it, two pulls would both make room for the same shortage

    def make_room(self) -> float:
        """Drop layers if the disk is too full, and free all layers that have lost their links. Raises `StoreError`.

        Returns the seconds until the disk must be measured again, or infinity if that can wait for the next kept layer.
        """
        with self._lock:
            interval_s = inf
            if any(manifest.kept for manifest in self.linker.manifests.values()):
                interval_s = self._measure_and_drop()
            self.linker.collect_garbage()
        return interval_s

    def _measure_and_drop(self) -> float:
        disk = self.store.disk()
        if disk is None:
            need = room.UNLIMITED_NEED
            interval_s = inf
        else:
            need = room.space_need(disk, self.min_free_percent, self._bytes_to_download())
            interval_s = room.measurement_interval_s(disk, self.min_free_percent)
        if need.shortage_after_downloads <= 0:
            return interval_s

        # With nothing to drop, it is useless to watch a full disk. The next layer that arrives causes a measurement.
        kept_sizes = self.linker.kept_sizes()
        if not kept_sizes:
            return inf

        if layers := self._choose_layers(need, kept_sizes):
            self.linker.drop(layers)
        return interval_s

    def _choose_layers(self, need: room.SpaceNeed, kept_sizes: Mapping[Digest, int]) -> frozenset[Digest]:
        being_pulled = self._parts_of_unfinished_pulls()
        dropped = self._dropped_bytes_on_disk(kept_sizes.keys(), being_pulled)
        kept = kept_sizes.keys()
        replaced = self._replaced_layers(kept)
        tiers = room.drop_tiers(need, kept=kept, replaced=replaced, being_pulled=being_pulled, dropped=dropped)

        chosen = set[Digest]()
        chosen_bytes = 0
        for tier in tiers:
            # Ranking a layer costs a search for its holders. So rank none if the goal is reached, and let other
            # greenlets run in between.
            is_needed = chosen_bytes < tier.goal_bytes
            ranks = {layer: (self._spareness(layer), kept_sizes[layer]) for layer in in_turns(tier.layers) if is_needed}

            # The most spare layer goes first, and of equally spare ones the largest.
            for layer in sorted(ranks, key=ranks.__getitem__, reverse=True):
                if layer not in chosen and tier.should_drop(kept_sizes[layer], chosen_bytes):
                    chosen.add(layer)
                    chosen_bytes += kept_sizes[layer]
        return frozenset(chosen)

    # -- the facts for the rules --

    def _replaced_layers(self, kept: Set[Digest]) -> Set[Digest]:
        """Return the kept layers that only replaced images have."""
        older = kept - self.linker.latest_layers()
        if not older:
            return older

        # A node may run `db:15` beside `db:16`. As a replaced image, it would lose even the cluster's last copy first.
        used = self.linker.used_layers()
        return set() if used is None else older - used

    def _spareness(self, layer: Digest) -> room.Spareness:
        """Return the layer's spareness in the repository that needs it most, since no other one can stand in."""
        own_name = self.directory.membership.local().name
        by_repository = []
        for repository in in_turns(self.store.inventory.repositories(layer)):
            if not self.linker.admission.admits_repository(*repository):  # it has no holders, and needs none
                continue
            holders = [member.name for member in self.directory.candidates(Key(*repository, layer).fingerprint)]
            by_repository.append(room.spareness(layer, own_name=own_name, holders=holders))
        return min(by_repository, default=room.spareness(layer, own_name=own_name, holders=()))

    def _bytes_to_download(self) -> int:
        """Return how much containerd will still download for its running pulls. A shared part counts once."""
        pulls = (pull for pull in self.pulls.running if pull.acts_like_containerd)
        parts = {digest: part for pull in pulls for digest, part in pull.open_parts()}

        # containerd skips the layers that it has unpacked for another image, even if their blobs are gone. So a part
        # counts only if no image lists it, in which case the inventory has no media type for it.
        inventory = self.store.inventory
        return sum(part.missing for digest, part in parts.items() if inventory.media_type(digest) is None)

    def _dropped_bytes_on_disk(self, kept: Set[Digest], being_pulled: Set[Digest]) -> room.DroppedBytes:
        just_pulled = self._parts_of_just_finished_pulls() - being_pulled
        stored = self.store.contents
        still_on_disk = {layer for layer in self.linker.dropped_layers() - kept if layer in stored}
        return room.DroppedBytes(
            in_unfinished_pulls=sum(stored[layer].size for layer in still_on_disk & being_pulled),
            in_finished_pulls=sum(stored[layer].size for layer in still_on_disk & just_pulled),
        )

    def _parts_of_unfinished_pulls(self) -> set[Digest]:
        """Return the parts of the pulls that still download or unpack. `ready_at` is when the image was named."""
        return {digest for pull in self.pulls.running if pull.ready_at is None for digest in pull.parts}

    def _parts_of_just_finished_pulls(self) -> set[Digest]:
        """Return the parts of the pulls that have succeeded, but whose leases may still exist."""
        since = self.clock() - _DELETION_DELAY_S
        pulls = (*self.pulls.running, *self.pulls.finished)
        return {digest for pull in pulls if pull.ready_at and pull.ready_at > since for digest in pull.parts}
