"""The pulls of this node's containerd: those that are running, and the latest finished ones.

A pull's lease says whether it is running, the event of its image gives its name, and its requests show where its bytes
come from.

containerd does not say which pull a request belongs to. But it stores a manifest before it requests the manifest's
children, so the table finds a request's pull by reading the manifests. It sees the bytes from the registry in
containerd's growing files.

A pull has failed if its lease ends without an image. For other clients than containerd, for builds and for other
namespaces, the mirror sees no such lease and no image. These pulls end when they are idle, and their files show whether
they have succeeded.

A *part* is a manifest, config or layer of a pull. A *start* (`PullStart`) is a pull's first request, which asks for the
image's name. A *tick* is one call of `look`. A *namespace* is always one of containerd, not of Kubernetes.
"""

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, count, islice
from math import inf
from operator import attrgetter
from random import Random

import structlog

from app.content.store import ContentStore
from app.content.values import Image, StoreError
from app.content.walk import MAX_MANIFEST_BYTES, MalformedManifest, parse_manifest
from app.limited_dict import LimitedDict
from app.oci.admission import Admission
from app.oci.key import Digest, Key, Tag
from app.pulls.deadline import DeadlineEvent, DeadlineState
from app.pulls.leases import Leases
from app.pulls.record import FallbackReason, Origin, Part, Pull, PullState, TagResolution
from app.pulls.settings import ABANDONED_TIMEOUT_S, LEASE_INTERVAL_S, PULL_IDLE_TIMEOUT_S, RESOLVE_TIMEOUT_S
from app.pulls.start import PullStart
from app.rates.aggregator import RateSample
from app.source import DOWNLOAD_SLOTS, PIECE_BYTES, Kind, Query
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: How long containerd may need to create the files of all layers, after its first request for a layer. Until then, a
#: layer without a file does not count as skipped; see `_find_skipped`.
_INGEST_TIMEOUT_S = 1.0
#: With many layers, `_INGEST_TIMEOUT_S` is extended to this time for each file. A busy node needs that long, and may
#: create the files of the first layers last.
_LAYER_INGEST_TIMEOUT_S = 0.1
#: A pull that begins within this time after a failed one is its retry. The kubelet retries after five minutes at most.
_FAILED_PULL_TTL_S = 600.0
_MAX_RUNNING = 256  # if more pulls are running, one of them is ended early; see `_pull_to_evict`
_MAX_STARTS = 1024
_MAX_FINISHED = 64  # finished pulls that are kept
#: Maximum number of parts of a pull. Real images have at most 127 layers.
_MAX_PARTS = 1_000
#: Maximum number of parts of all running pulls, and of all finished ones. Each takes 700 bytes, and time in each tick.
MAX_TOTAL_PARTS = 6_000
#: A manifest up to this size, which is about 150 layers, is always parsed at once.
_MAX_USUAL_MANIFEST_BYTES = 32 * 1024
#: Larger manifests are parsed at this rate at most, so that a tenant's huge manifests can't stall the mirror. While a
#: manifest waits for its turn, the requests for its blobs are recorded as a pull without a manifest.
MAX_PARSED_BYTES_PER_S = 1024 * 1024


class Pulls:
    """The records of the pulls. Use it from one hub only.

    Call `look` several times a second while a pull is running, and `poll_leases` regularly while `needs_poll` is true.
    """

    def __init__(
        self,
        store: ContentStore,
        clock: Callable[[], float],
        metrics: Metrics,
        admission: Admission,
        rng: Random,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self.leases = Leases(store, clock, wall_clock, self.named)
        self._store = store
        self._admission = admission
        self._rng = rng
        self._clock = clock
        self._metrics = metrics
        #: The pull with the latest request is the last one.
        self.running: list[Pull] = []
        self.finished: list[Pull] = []
        #: For each registry: the latest measurement of how fast this node downloads from it.
        self.samples: LimitedDict[str, RateSample] = LimitedDict(_MAX_RUNNING, lambda sample: not sample.is_over)
        #: The bytes of all pulls so far, and when the last ones arrived.
        self.received = 0
        self.received_at = 0.0
        #: For each image name: the first request of its latest pull, until containerd stores the image. A start needs
        #: no token, so those without a living lease are evicted first.
        self._starts: LimitedDict[Key, PullStart] = LimitedDict(_MAX_STARTS, _has_living_lease)
        #: Blobs that containerd has pulled without a request to the mirror. They wait for the event of their image.
        self._unseen: LimitedDict[Digest, Part] = LimitedDict(_MAX_PARTS)
        self._sample_numbers = count()
        self._looked_at = 0.0
        self._parse_at = -inf  # when the next large manifest may be parsed

    def find(self, digest: Digest, registry: str) -> Pull | None:
        """Return the latest pull from this registry that has this part. It may have ended."""
        pulls = chain(reversed(self.running), reversed(self.finished))
        return next((pull for pull in pulls if pull.registry == registry and self._has(pull, digest)), None)

    def with_part(self, digest: Digest) -> Iterator[Pull]:
        """Yield the running pulls that have this part, from any registry."""
        return (pull for pull in self.running[:] if self._has(pull, digest))

    def is_excluded(self, pull: Pull) -> bool:
        """Return whether other nodes must learn nothing about this pull."""
        return not self._admission.admits(pull.key.registry, pull.key.repository)

    def start_of(self, name: Key) -> PullStart:
        """Return the latest start of a pull with this name, or a new one if none is known."""
        return self._starts.get(name) or PullStart(name, self._clock())

    def children(self, index: Digest) -> Collection[Digest]:
        """Return the manifests that an index lists. Empty unless containerd has it."""
        with suppress(StoreError, MalformedManifest):
            if (content := self._read(index)) is not None:
                return {child.digest for child in parse_manifest(content, str(index)).children}
        return ()

    def is_downloading(self, content: Key) -> bool:
        """Return whether a running pull has requested this content, and no pull of its repository has begun since.

        A failed pull stays in `running` for some seconds, and its retry may be quicker.
        """
        parts = (pull.parts.get(content.reference) for pull in self.running if isinstance(content.reference, Digest))
        times = [part.left_at for part in parts if part is not None and part.origin is not None]
        starts = (each for each in self._starts.values() if _repository(each.key) == _repository(content))
        leases = (lease for each in starts for lease in each.leases)
        return bool(times) and not any(lease.is_alive and lease.created_at > max(times) for lease in leases)

    def has_registry_digest(self, name: Key) -> bool:
        """Return whether a running pull may have got its digest for this name from the registry."""
        pulls = (each for each in self.running if _repository(each.key) == _repository(name) and each.manifest)
        named = (each for each in pulls if each.name in (name.image_name, each.key.image_name))
        # A pull that waits for a download slot has no record yet.
        resolutions = [each.resolution for each in named] + [each.resolution for each in self.leases.downloading(name)]
        return any(each.resolver == "registry" for each in resolutions)

    def resolved_by_cluster(self, tag: Key, resolution: TagResolution) -> None:
        """Record that the mirror has responded to the request for this tag with a digest."""
        # Several pods may wait for the tag, and the request does not say whose it is.
        for start in self.start_of(tag), *self.leases.resolving(tag):
            start.resolution = resolution
        if self.running and self.running[-1].name == tag.image_name and not self.running[-1].is_containerd:
            # Update the pull's record too. Clients other than containerd download the manifest by its tag, so their
            # record exists already, and would go on saying that the registry has resolved the tag.
            self.running[-1].resolution = resolution

    def unresolved(self, name: Key, began_at: float, problem: str) -> None:
        """List an attempt that has failed before its first download, usually because the registry gave no digest.

        It replaces the previous such attempt of this name. The kubelet retries for ever, and would fill the list.
        """
        if name in self._starts and not self._starts[name].leases:
            # Forget the start now, since it has no lease whose end would show that it is over. Otherwise a later pull
            # of the repository could be given this start's name.
            del self._starts[name]
        pull = Pull(name, name.image_name, None, began_at, id=self._new_id(), active_at=began_at, problem=problem)
        log.info("pull failed before its first download", image=pull.name, problem=problem)
        self._end(pull, PullState.FAILED)

    def requested(self, query: Query) -> None:
        """Record any request. A download counts as one from the registry until its `Part.origin` is changed.

        The first request of a pull waits for containerd's leases; see `Leases.find_leases`.
        """
        key = query.key
        if query.kind is Kind.MANIFEST and query.forwarded_by is None and not query.client.is_measuring:
            self._manifest_requested(query)
        digest = key.reference
        if not query.is_download or not isinstance(digest, Digest):
            return
        if not self.running:
            self._looked_at = self._clock()
        pull = self._of_manifest(key, digest) if query.kind is Kind.MANIFEST else self._of_blob(key, digest)
        self.running.sort(key=lambda each: each is pull)  # moves the pull to the end
        pull.is_containerd = query.client.is_containerd
        pull.is_builder = query.client.is_builder
        pull.shares_slots = query.client.shares_slots
        pull.is_in_namespace |= pull.manifest in self._store.contents
        self._part_requested(pull, digest, query)

    def _part_requested(self, pull: Pull, digest: Digest, query: Query) -> None:
        key = query.key
        now = self._clock()
        part = pull.parts.get(digest) or Part()
        start = query.start or query.skips
        # Limit the offset to the blob's size. A client can request a range beyond the end, and the excess would count
        # as received bytes.
        start = min(start, part.size or start)
        if part.origin is not None:
            self.advance(pull, part, start)
        if part.fallback_reason is FallbackReason.DEADLINE:
            # The pull was too slow, so the mirror made containerd fall back to the registry for this blob. Now
            # containerd requests it from the mirror again. If its download has grown meanwhile, the registry works and
            # only a connection broke, so the pull's deadline still applies. If it has not grown, waive the deadline.
            # Without the waiver, the mirror would send containerd to the failing registry again, although peers have
            # the blob.
            pull.deadline.apply(DeadlineEvent.RETURNED if part.has_grown else DeadlineEvent.UNSENT)
        pull.active_at = now
        if part.is_layer:
            pull.layers_at = min(pull.layers_at, now)
        part.requested_at = part.requested_at or now
        part.offset = start
        part.left_at = now
        part.is_skipped = False
        part.is_complete = False
        part.origin = Origin.LOCAL if digest in self._store.contents else Origin.REGISTRY
        is_excluded = self._admission.exclusion(key, query.kind is Kind.MANIFEST) is not None
        part.fallback_reason = FallbackReason.NOT_SHARED if is_excluded else None

    def advance(self, pull: Pull, part: Part, offset: int) -> None:
        """Record that containerd has this many bytes of a part. New ones count for the part's origin."""
        more = offset - part.offset
        now = self._clock()
        if more <= 0:
            return
        part.offset = offset
        part.first_byte_at = part.first_byte_at or now
        part.add_bytes(more, now)
        pull.active_at = now
        pull.silent_s = 0.0
        self.received += more
        self.received_at = now
        if part.origin is Origin.PEERS:
            part.from_peers += more
            self._metrics.peer_bytes.inc(more)
        elif part.origin is Origin.REGISTRY:
            part.from_registry += more
            self._metrics.registry_bytes.inc(more)
            # Measure the registry's speed only with layers whose request the mirror has seen. For other layers, it does
            # not know when the download began. They would seem to have arrived in a millisecond, and pulls from peers
            # would look late next to such a fast registry.
            if part.is_layer and part.fallback_reason is not FallbackReason.UNSEEN:
                sample = self._sample(pull.registry, part)
                sample.received += more
                sample.seen_at = now

    def arrived(self, digest: Digest) -> None:
        """Call this for each blob that the store gets. Never blocks."""
        if (content := self._store.contents.get(digest)) is None:
            return
        if self._store.is_pulled(digest) and not self._is_requested(digest):
            self._arrived_unseen(digest, content.size)
        for pull in self.running:
            if (part := pull.parts.get(digest)) is not None:
                pull.is_in_namespace |= digest in (pull.manifest, pull.config)
                self._complete(pull, part, content.size)

    def named(self, key: Key, image: Image) -> None:
        """Mark the pulls of this image as ready, and give them its name. Call this for each name that an image gets.

        Each listing of the store repeats all old names. These must not end a pull that downloads the layers of such an
        image again. So a name counts only for the pulls that began before containerd stored it.
        """
        self.leases.stored(key, image)
        stored_at = self.leases.stored_at(image)
        top = image.target.digest
        start = self._starts.pop(key) if key in self._starts and self._starts[key].at <= stored_at else None
        # Search the finished pulls only for a name that was just pulled. A listing of the store can repeat 10,000 old
        # names, and each would cost such a search.
        known = (*self.finished, *self.running) if start else self.running
        pulls = [pull for pull in known if self._has_top(pull, key.registry, top) and not self._lacks_platform(pull)]
        unnamed = [pull for pull in pulls if not (pull.state.is_over or pull.ready_at) and pull.began_at <= stored_at]
        for pull in unnamed:
            # The CRI plugin also names each image by its digest. If the tag has moved again at once, only that is seen.
            if start or isinstance(key.reference, Tag) or pull.name == pull.key.image_name:
                self._take_name(pull, start or PullStart(key, pull.began_at))
            pull.ready_at = self._clock()
        if start and not unnamed:
            # An earlier pull of this name may have waited for the download, and `_starts` has only the latest.
            start = min((start, *self.leases.starts_of(key)), key=attrgetter("at"))
            other = _downloaded_for(start, pulls)
            if other is not None:
                self._list_without_requests(start, other)
        self._list_unseen(key, top)

    def _has_top(self, pull: Pull, registry: str, top: Digest) -> bool:
        """Return whether this is a pull of the image with this index or manifest."""
        return pull.registry == registry and (top in (pull.index, pull.manifest) or top in self._targets(pull))

    def _lacks_platform(self, pull: Pull) -> bool:
        """Return whether containerd has an index, and has taken none of its images.

        From version 2.1 on, it names such an index, and fails the pull only after that.
        """
        self._load_children(pull)
        return pull.is_at_index and not self._has_any(pull.children or ())

    def _list_without_requests(self, start: PullStart, other: Pull) -> None:
        """Record a pull that has succeeded without a download, because the `other` pull has brought all its parts.

        No request has created a record for it. Users would not find this pull, or would see only its failed attempt.
        """
        now = self._clock()
        pull = Pull(replace(start.key, reference=other.key.reference), start.key.image_name, other.manifest, start.at)
        pull.id = self._new_id()
        pull.resolution = start.resolution
        pull.config = other.config
        pull.parts = {key: Part(it.size, is_layer=it.is_layer, is_complete=True) for key, it in other.parts.items()}
        pull.active_at = pull.ready_at = now
        self._end(pull, PullState.DONE)

    def _list_unseen(self, key: Key, top: Digest) -> None:
        """Record the pull of this image if containerd has downloaded parts of it without the mirror."""
        now = self._clock()
        for digest in [digest for digest, part in self._unseen.items() if now - part.left_at > _FAILED_PULL_TTL_S]:
            del self._unseen[digest]
        if not self._unseen:
            return
        pull = Pull(replace(key, reference=top), key.image_name, top, now, parts={top: Part(is_complete=True)})
        self._load_children(pull)
        children = pull.children or ()
        if pull.config is None:  # `top` may be an index. Then the pull's manifest is the one that the store has.
            manifest = next((child for child in children if child in self._store.contents), None)
            if manifest is not None:
                pull.index = top
                pull.manifest = manifest
                pull.children = None
                pull.parts[manifest] = Part(is_complete=True)
                self._load_children(pull)
        unseen = {digest: self._unseen.pop(digest) for digest in pull.parts if digest in self._unseen}
        if not unseen:
            return
        for digest, part in pull.parts.items():
            part.is_skipped = not part.is_complete
            pull.parts[digest] = replace(unseen[digest], is_layer=part.is_layer) if digest in unseen else part
        times = [part.left_at for part in unseen.values()]
        pull.id = self._new_id()
        pull.began_at = min(times)
        pull.active_at = max(times)
        self._end(pull, PullState.DONE)

    def delivered(self, pull: Pull, part: Part, manifest: bytes) -> None:
        """Record that a client other than containerd has received a whole part. It may never appear in the store."""
        self._complete(pull, part, part.size)
        if manifest and pull.manifest is not None and part is pull.parts[pull.manifest]:
            self._load_children(pull, manifest)

    def delivered_by_tag(self, digest: Digest, size: int, senders: Mapping[str, int], manifest: bytes) -> None:
        """Record that peers have sent the manifest of the latest request to a client that has named only its tag."""
        pull = self.running[-1]
        part = pull.parts[digest]
        part.origin = Origin.PEERS
        part.size = size
        part.senders = dict(senders)
        self.delivered(pull, part, manifest)

    def look(self) -> None:
        """Update the running pulls from containerd's files, and end those that are over."""
        now = self._clock()
        ingests = set(self._store.ingests())
        passed_s = now - self._looked_at
        self._looked_at = now
        # By registry: for each layer in download, the bytes that may have arrived but are not in its file yet.
        unseen: dict[str, list[int]] = {}
        self._limit_running(_MAX_RUNNING)
        for pull in self.running[:]:
            if pull.held:
                pull.silent_s += passed_s
            self._find_skipped(pull, ingests)
            for part in self._from_registry(pull, ingests):
                self._sample(pull.registry, part).seen_at = now
                unseen.setdefault(pull.registry, []).append(min(part.missing, PIECE_BYTES))
            if self._has_unleased_download(pull, ingests):
                pull.leased_at = now
            if not pull.held and self._ends_without_lease(pull):
                self._finish(pull)
        for registry, sample in self.samples.items():
            sample.is_over = registry not in unseen
            sample.unseen = sum(sorted(unseen.get(registry, ()))[-DOWNLOAD_SLOTS:])

    # -- the end of a pull --

    @property
    def needs_poll(self) -> bool:
        return bool(self.running) or self.leases.needs_poll

    def poll_leases(self) -> None:
        """End the pulls whose leases are gone. Calls containerd; raises `StoreError`."""
        began_at = self._clock()
        idle = [pull for pull in self.running if _has_lease(pull) and began_at - pull.active_at >= LEASE_INTERVAL_S]
        # If no lease lists the digests of an idle pull, read all leases again before the pull is ended. A lease is
        # normally read only until it lists something, so the pull's lease may have gained these digests unnoticed, and
        # a running pull would be ended.
        missing = {digest for pull in idle if not self.leases.holds(pull.marks) for digest in pull.marks}
        self.leases.poll(missing)
        for pull in filter(_has_lease, self.running[:]):
            if self.leases.holds(pull.marks):
                pull.leased_at = began_at
                pull.is_in_namespace |= pull.manifest is not None
                if pull.name == pull.key.image_name:  # it is still named by its digest
                    self._guess_name(pull)
            elif pull in idle and not pull.held and began_at - pull.seen_at >= PULL_IDLE_TIMEOUT_S:
                self._finish(pull)

    def _has_unleased_download(self, pull: Pull, ingests: Collection[Digest]) -> bool:
        """Return whether a build, or a pull into another namespace, is downloading one of its parts.

        The mirror can't follow these pulls by a lease. Without this sign of life, they would end as idle in the middle
        of a long download from the registry.
        """
        if pull.is_in_namespace and not pull.is_builder:
            return False
        digests = (pull.children or ()) if pull.is_at_index else [digest for digest, _ in pull.open_parts()]
        return any(self._store.is_unshared(digest) or (pull.is_builder and digest in ingests) for digest in digests)

    def _ends_without_lease(self, pull: Pull) -> bool:
        """Return whether a pull is over, whatever the leases say."""
        now = self._clock()
        is_idle = not _has_lease(pull) and now - pull.seen_at >= PULL_IDLE_TIMEOUT_S
        if pull.ready_at or is_idle:
            return True
        # End a pull after a very long silence, even if its lease is alive: a client that is killed leaves its lease
        # behind for a day. But keep the pull while other pulls receive bytes, since it may only be waiting for their
        # download slots.
        is_silent = now - pull.active_at > ABANDONED_TIMEOUT_S
        return is_silent and now - self.received_at > RESOLVE_TIMEOUT_S

    def _finish(self, pull: Pull) -> None:
        """End a running pull with the result that its image or its files show."""
        self._load_children(pull)
        if pull not in self.running:  # reading the manifest may have let another greenlet end it
            return
        self.running.remove(pull)
        is_done = self._is_done(pull)
        if is_done:
            if self._store.remote_snapshotter and pull.ready_at and pull.is_containerd:
                self._count_snapshotter(pull)
            for _, part in list(pull.open_parts()):
                self._assume_done(part)
        else:
            pull.problem = self._problem(pull)
        self._end(pull, PullState.DONE if is_done else PullState.FAILED)

    def _end(self, pull: Pull, state: PullState) -> None:
        """Give a pull its final state, list it, and count it."""
        pull.state = state
        has_result = pull.ready_at or pull.problem or (pull.is_in_namespace and state is PullState.FAILED)
        if not (has_result or pull.received or pull.deadline.fallbacks):
            # Don't list or count a pull that has no result, no bytes and no fallback. Any client can request content
            # that does not exist, and each such request would show up as a pull.
            return
        if pull.problem:  # the kubelet retries for ever, so keep only the latest of these attempts
            self.finished[:] = [each for each in self.finished if not (each.problem and each.key == pull.key)]
        self.finished.append(pull)
        while evicted := _pull_to_evict(self.finished, _MAX_FINISHED):
            self.finished.remove(evicted)
        self._count(pull)

    def _is_done(self, pull: Pull) -> bool:
        """Return whether a pull that is over has succeeded."""
        if pull.ready_at:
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
        if _has_lease(pull) and pull.is_in_namespace and (pull.leased_at or not self._targets(pull)):
            return False
        if pull.is_at_index:
            # A pull that has requested only the index has succeeded if containerd has one of the index's manifests.
            # containerd does not request a manifest whose file it has, even if that file is in another namespace.
            return self._has_any(pull.children or ())
        # The pull has succeeded if no part is missing. Parts that were never requested may be missing if containerd has
        # requested no layer at all, since it then has all layers unpacked already.
        return all(part.origin is None and pull.layers_at == inf for _, part in pull.open_parts())

    def _problem(self, pull: Pull) -> str | None:
        """Return why a pull has failed before its layers, or None."""
        if pull.awaits_manifest:
            return "fell back to the registry, but no manifest has arrived: the registry may hang or limit the rate"
        if self._lacks_platform(pull):
            return "resolved to an index, of which containerd took no image: it may lack this platform"
        return None

    def _has_any(self, manifests: Collection[Digest]) -> bool:
        """Return whether containerd has one of these manifests, in any namespace or download."""
        store = self._store
        ingests = set(store.ingests())
        return any(each in store.contents or each in ingests or store.reader.state(each) for each in manifests)

    # -- the name of a pull --

    def _manifest_requested(self, query: Query) -> None:
        """Record the start of an attempt, and update the running pulls of the same image that it may be a retry of.

        containerd does not download a manifest that it still has from a failed attempt. The request that resolves the
        name is then the only sign of the retry. If the table missed it, the retry would inherit the old attempt's
        expired deadline, and go straight to the registry that has just failed it.
        """
        key = query.key
        if query.begins_pull or isinstance(key.reference, Tag):
            start = PullStart(key, self._clock())
            self._starts[key] = self.leases.find_leases(start) if query.begins_pull else start
        for pull in self.running[:]:
            is_same = key.image_name == pull.name or key.reference in (pull.index, pull.manifest)
            if not is_same or pull.registry != key.registry:
                continue
            if pull.is_refused:
                pull.deadline.apply(DeadlineEvent.UNSENT)
            # If the old attempt's lease is gone, end it now. Otherwise the retry's requests would go into its record.
            had_lease = _has_lease(pull) and pull.is_in_namespace and pull.leased_at
            if query.begins_pull and had_lease and not (pull.held or self.leases.holds(pull.marks)):
                self._finish(pull)

    def _guess_name(self, pull: Pull) -> None:
        """Give a running pull the name that containerd has resolved for it, if only one start fits.

        Downloads name only a repository and a digest, so the tag must come from an earlier request. A start fits if it
        names the pull's index or manifest, or its lease lists that. Failing that, any tag of the repository fits that
        has not led to a download yet. The image's event corrects a wrong guess.
        """
        now = self._clock()
        top = pull.index or pull.manifest
        repository = _repository(pull.key)
        # A later pull of the same tag replaces a start in `_starts`, but not on its lease.
        known = {each.key: each for each in (*self._starts.values(), *self.leases.starts_listing(top))}
        starts = [it for it in known.values() if _repository(it.key) == repository and it.at <= pull.began_at]
        own = [each for each in starts if top and (each.key.reference == top or each.lists(top))]
        if not own:
            own = [each for each in starts if isinstance(each.key.reference, Tag) and _awaits_record(each, now)]
        if len(own) == 1:
            self._take_name(pull, own[0])

    def _take_name(self, pull: Pull, start: PullStart) -> None:
        start.has_digest = True
        # Leave a pull unchanged if it has this name already. `start` may be a second pod's request for the same name,
        # and would overwrite the times of the first pod.
        if pull.name != start.key.image_name:
            pull.name = start.key.image_name
            pull.resolve_s = max(0.0, pull.began_at - start.at)
            pull.resolution = start.resolution

    # -- the pull of a request --

    def _of_manifest(self, key: Key, digest: Digest) -> Pull:
        """Return the pull of a requested manifest. It continues the pull of an index that lists the manifest."""
        for pull in self.running[:]:
            if pull.registry != key.registry:
                continue
            if digest in (pull.manifest, pull.index):
                if not pull.parts[digest].is_complete:
                    return pull
                # End the old pull: containerd requests a manifest again that it had downloaded, so it has deleted the
                # manifest, and this request belongs to a new attempt.
                self._finish(pull)
            elif not self._has(pull, digest) and digest in (pull.children or ()):
                # What the record took for the manifest is an index, and containerd has now chosen a platform.
                pull.index = pull.manifest
                pull.manifest = digest
                pull.key = key
                pull.children = None
                pull.parts[digest] = Part()
                return pull
        return self._begin(key, digest, self.find(digest, key.registry))

    def _of_blob(self, key: Key, digest: Digest) -> Pull:
        """Return the pull of a requested blob, and begin one if no running pull has this blob."""
        found = self.find(digest, key.registry)
        if found is not None and not found.state.is_over:
            return found
        if found is not None and found.manifest is not None and found.manifest in self._store.contents:
            # This is a retry. It begins with a blob, because containerd still has the manifest.
            pull = self._begin(replace(key, reference=found.manifest), found.manifest, found)
            self._load_children(pull)
            return pull
        # No known manifest lists the blob, as after a restart of the mirror. Such blobs form one pull per repository.
        repository = _repository(key)
        unknown = (each for each in self.running if each.manifest is None and _repository(each.key) == repository)
        pull = next(unknown, None) or self._begin(key, None, found)
        if len(pull.parts) < _MAX_PARTS:
            ingest = self._store.ingest(digest)
            pull.parts[digest] = Part(size=(ingest and ingest.total) or 0, is_layer=True)
        return pull

    def _begin(self, key: Key, manifest: Digest | None, earlier: Pull | None) -> Pull:
        now = self._clock()
        name = key.image_name if manifest else "/".join(_repository(key))
        pull = Pull(key, name, manifest, now, id=self._new_id(), active_at=now)
        self._guess_name(pull)
        if manifest is not None:
            pull.parts[manifest] = Part(is_complete=manifest in self._store.contents)
        # If the registry did not deliver in the last attempt, the retry has no deadline. Otherwise it would fall back
        # to the registry again, and fail again, although slow peers have the image.
        is_retry = earlier and earlier.state is PullState.FAILED and now - earlier.active_at < _FAILED_PULL_TTL_S
        if earlier and is_retry and (earlier.is_refused or earlier.deadline.state is DeadlineState.WAIVED):
            pull.deadline.apply(DeadlineEvent.UNSENT)
        self._limit_running(_MAX_RUNNING - 1)
        self.running.append(pull)
        return pull

    def _limit_running(self, maximum: int) -> None:
        while pull := _pull_to_evict(self.running, maximum):
            self._finish(pull)

    def _new_id(self) -> str:
        return self._rng.randbytes(4).hex()

    def _has(self, pull: Pull, digest: Digest) -> bool:
        if digest not in pull.parts and not pull.state.is_over:
            self._load_children(pull)
        return digest in pull.parts

    def _load_children(self, pull: Pull, relayed: bytes = b"") -> None:
        """Set `Pull.children` as soon as the manifest is here, and add its config and layers to the parts."""
        if pull.children is not None or pull.manifest is None:
            return
        try:
            content = relayed or self._read(pull.manifest)
            if content is None:
                return
            manifest = parse_manifest(content, str(pull.manifest))
        except MalformedManifest:
            pull.children = ()
            return
        except StoreError:
            return  # the next call tries again
        sizes = {child.digest: child.size for child in islice(manifest.children, _MAX_PARTS)}
        pull.children = sizes.keys()
        if not manifest.is_index:
            pull.config = manifest.children[0].digest
            for digest, size in sizes.items():
                part = Part(size, is_layer=digest != pull.config, is_complete=digest in self._store.contents)
                pull.parts.setdefault(digest, part)

    def _read(self, manifest: Digest) -> bytes | None:
        """Return a manifest's bytes. None if it is missing, or must wait because of `MAX_PARSED_BYTES_PER_S`.

        Raises `StoreError`.
        """
        now = self._clock()
        is_due = now >= self._parse_at
        # Read the manifest's file, without waiting for the store to list it. On a busy machine, containerd requests the
        # config before that, and the request would not be matched to its pull.
        content = self._store.reader.read(manifest, 1 + (MAX_MANIFEST_BYTES if is_due else _MAX_USUAL_MANIFEST_BYTES))
        if content is not None and len(content) > _MAX_USUAL_MANIFEST_BYTES:
            if not is_due:
                return None
            # A token bucket with a burst of one second.
            self._parse_at = max(self._parse_at, now - 1) + len(content) / MAX_PARSED_BYTES_PER_S
        return content

    # -- progress --

    def _is_requested(self, digest: Digest) -> bool:
        """Return whether the mirror has seen a request for this blob.

        A pull can end before the store reports its last blob, so the incomplete parts of finished pulls count too.
        """
        parts = [pull.parts.get(digest) for pull in self.running]
        finished = (pull.parts.get(digest) for pull in self.finished)
        parts += [part for part in finished if part is not None and not part.is_complete]
        return any(part is not None and part.origin is not None for part in parts)

    def _arrived_unseen(self, digest: Digest, size: int) -> None:
        """Record a blob that containerd has pulled without a request to the mirror."""
        part = next((pull.parts[digest] for pull in self.running if digest in pull.parts), None)
        if part is not None:
            part.fell_back(FallbackReason.UNSEEN, self._clock())
            part.is_complete = part.is_skipped = False
            return
        part = self._unseen[digest] = Part(size, size, Origin.REGISTRY, is_complete=True, from_registry=size)
        part.fallback_reason = FallbackReason.UNSEEN
        part.left_at = self._clock()
        part.complete_at = self._clock()
        self._metrics.registry_bytes.inc(size)

    def _complete(self, pull: Pull, part: Part, size: int) -> None:
        if not part.is_complete:
            self.advance(pull, part, size)
            part.size = size
            part.is_complete = True
            part.complete_at = self._clock()

    def _from_registry(self, pull: Pull, ingests: Collection[Digest]) -> Iterator[Part]:
        """Update the requested parts, and yield the layers that are on their way from the registry."""
        for digest, part in list(pull.open_parts()):
            if part.origin is None:
                continue
            if digest not in ingests:
                # The part is not being downloaded, so mark it complete if its file exists. The store does not report a
                # blob that it had before, or a blob of another namespace, and such a part would stay open.
                state = self._store.reader.state(digest)
                if state is not None:
                    # If the file does not have the size that the manifest claims, count only the bytes that were seen.
                    # If a huge false size counted as received, this node's total would exceed what other nodes accept,
                    # and they would refuse its reports.
                    has_false_size = state and not self._store.reader.holds(digest, part.size)
                    size = part.offset if has_false_size else (part.size or part.offset)
                    self._complete(pull, part, size)
            elif part.origin is Origin.REGISTRY and (ingest := self._store.ingest(digest)) is not None:
                part.size = part.size or ingest.total or 0
                self.advance(pull, part, ingest.offset)
                if part.is_layer:
                    yield part

    def _find_skipped(self, pull: Pull, ingests: Collection[Digest]) -> None:
        """Mark the layers before the first one that containerd downloads as skipped.

        containerd does not request the base layers that it has unpacked, even if it has discarded their blobs. They
        would count as missing for ever. The mark waits until containerd has had time to begin all its downloads: if it
        came too early on a root, another node would download the same layers from the registry as a second root.
        """
        files = sum(digest in ingests for digest in pull.parts)
        if self._clock() >= pull.layers_at + max(_INGEST_TIMEOUT_S, files * _LAYER_INGEST_TIMEOUT_S):
            has_begun = False
            for digest, part in pull.parts.items():
                if part.is_layer and (part.origin is not None or digest in ingests):
                    has_begun = True
                part.is_skipped = part.is_layer and not has_begun

    def _count_snapshotter(self, pull: Pull) -> None:
        """Count the layers that a remote snapshotter has downloaded.

        The mirror can't see its downloads. So each layer that containerd has not requested counts in full as one from
        the registry, unless this node had it before. The reported saving is then too low rather than too high.
        """
        targets = self._store.inventory.targets
        images = self._targets(pull)
        for digest, part in pull.parts.items():
            was_complete_before = part.is_complete and part.complete_at is None
            was_here = was_complete_before or targets(digest) - images  # or another image has the layer
            if part.is_layer and part.origin is None and not was_here:
                part.origin = Origin.REGISTRY
                part.fallback_reason = FallbackReason.SNAPSHOTTER
                part.offset = 0
                part.is_complete = part.is_skipped = False
                self._assume_done(part)
                pull.active_at = self._clock()

    def _targets(self, pull: Pull) -> set[Digest]:
        """Return the top digests (index or manifest) of the stored images that contain the pull's manifest."""
        return self._store.inventory.targets(pull.manifest) if pull.manifest else set()

    def _sample(self, registry: str, part: Part) -> RateSample:
        """Return the running measurement of this registry's speed, or begin one.

        A new one counts from the earliest request among the layers that are now on their way from the registry.
        """
        sample = self.samples.get(registry)
        if sample is None or sample.is_over:
            waiting = (each for pull in self.running if pull.registry == registry for _, each in pull.open_parts())
            layers = (each for each in (part, *waiting) if each.is_layer and each.origin is Origin.REGISTRY)
            began_at = min(each.left_at for each in layers)
            sample = self.samples[registry] = RateSample(next(self._sample_numbers), began_at, self._clock())
        return sample

    def _assume_done(self, part: Part) -> None:
        """Complete a part of a pull that is done. The client had it already, or the mirror has missed its end."""
        if part.origin is Origin.REGISTRY:
            part.from_registry += part.missing
            self._metrics.registry_bytes.inc(part.missing)
            part.offset = part.size
        part.is_skipped = part.origin is None
        part.is_complete = part.origin is not None

    def _count(self, pull: Pull) -> None:
        self._metrics.pulls.labels(pull.state, "yes" if pull.deadline.fallbacks else "no").inc()
        seconds = pull.seconds(self._clock())
        parts = pull.parts.values()
        # Record the duration only if the mirror has seen a request of the pull. Otherwise it does not know when the
        # pull began, and the duration would be wrong.
        if pull.state is PullState.DONE and any(part.requested_at for part in parts):
            source = Origin.PEERS if pull.from_peers >= pull.from_registry else Origin.REGISTRY
            self._metrics.pull_duration.labels(source).observe(seconds)
        reasons = {part.fallback_reason for part in parts if part.fallback_reason and part.from_registry}
        details = {
            "problem": pull.problem,
            "slowest_peer": pull.slowest_peer,
            "failovers": sum(part.failovers for part in parts),
            "lost_peers": ",".join(sorted({f"{each.node}:{each.reason}" for part in parts for each in part.losses})),
            "fallback_reasons": ",".join(sorted(reasons)),
        }
        log.info(
            "pull",
            id=pull.id,
            image=pull.name,
            outcome=str(pull.state),
            seconds=round(seconds, 2),
            from_peers=pull.from_peers,
            from_registry=pull.from_registry,
            **{name: value for name, value in details.items() if value},
        )


def _has_lease(pull: Pull) -> bool:
    """Return whether a lease shows when this pull ends. A build's lease does not: it lasts for the whole build."""
    return pull.is_containerd and not pull.is_builder


def _downloaded_for(start: PullStart, pulls: Sequence[Pull]) -> Pull | None:
    """Return the pull that has downloaded the image for a start that made no download of its own.

    `pulls` are the known pulls of the image. The result is one that ran at the same time under another name, or a
    failed earlier attempt. None if the node had the image already, or a pull with the same name is listed for it.
    """
    concurrent = [pull for pull in pulls if start.at <= (pull.ready_at or -inf)]
    if concurrent:
        return concurrent[-1] if all(pull.name != start.key.image_name for pull in concurrent) else None
    return pulls[-1] if pulls and pulls[-1].state is PullState.FAILED else None


def _awaits_record(start: PullStart, now: float) -> bool:
    """Return whether this start has not led to a download yet, so it may own its repository's next manifest."""
    if start.has_digest:
        return False
    if start.leases:
        return any(lease.is_alive and not lease.digests for lease in start.leases)
    return now - start.at < RESOLVE_TIMEOUT_S


def _has_living_lease(start: PullStart) -> bool:
    return any(lease.is_alive for lease in start.leases)


def _pull_to_evict(pulls: Sequence[Pull], maximum: int) -> Pull | None:
    """Return the pull to evict from a list that is over its limits, or None. The list has its oldest pull first.

    One tenant's flood of pulls must not evict the pulls of all others. So if there are too many parts, the largest pull
    is evicted. If there are too many pulls, the choice is narrowed to each of these groups that fills over a quarter of
    the list: pulls without a byte of a layer, pulls of one registry, pulls of one repository. The oldest one goes.
    """
    if sum(map(_count_parts, pulls)) > MAX_TOTAL_PARTS:
        return max(pulls, key=_count_parts)
    if len(pulls) <= maximum:
        return None
    unproven = [pull for pull in pulls if not any(part.is_layer and part.offset for part in pull.parts.values())]
    pulls = unproven if len(unproven) > maximum / 4 else pulls
    for group_of in attrgetter("key.registry"), attrgetter("key.repository"):
        ((group, members),) = Counter(map(group_of, pulls)).most_common(1)
        if members > maximum / 4:
            pulls = [pull for pull in pulls if group_of(pull) == group]
    return pulls[0]


def _count_parts(pull: Pull) -> int:
    return max(len(pull.parts), len(pull.children or ()))


def _repository(key: Key) -> tuple[str, str]:
    return key.registry, key.repository
