"""The pulls of this node's containerd: those that are running, and the latest finished ones.

containerd does not say which pull a request belongs to. But it stores a manifest before it requests the manifest's
children, so the table finds a request's pull by reading the manifests. It sees the bytes from the registry in
containerd's growing files.

`Pull.outcome` tells only about the download. `Pull.state` follows containerd's lease: a pull has failed if its lease
ends without an image.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, count, islice
from math import inf
from operator import attrgetter
from random import Random

import structlog

from app.content.store import ContentStore
from app.content.values import NotFound, StoreError
from app.content.walk import MAX_MANIFEST_BYTES, MalformedManifest, parse_manifest
from app.limited_dict import LimitedDict
from app.oci.admission import Admission
from app.oci.key import Digest, Key, Tag
from app.pulls.deadline import DeadlineEvent, DeadlineState
from app.pulls.record import FallbackReason, Origin, Part, Pull, PullOutcome, PullState, TagResolution
from app.pulls.settings import LEASE_INTERVAL_S
from app.rates.aggregator import RateSample
from app.source import DOWNLOAD_SLOTS, PIECE_BYTES, Kind, Query
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: The longest pause that containerd makes within a pull: between config and layers, or between two layers.
PULL_IDLE_TIMEOUT_S = 2.0
#: A pull whose downloads exist, but get no bytes, counts as running for this long. Then containerd cancels it.
_PULL_PROGRESS_TIMEOUT_S = 300.0
#: containerd 2 waits this long for the registry's response. It keeps the empty download of a refused manifest.
_MANIFEST_TIMEOUT_S = 30.0
#: A busy containerd may need this long to choose a manifest of an index. After that, the pull counts as failed.
_INDEX_TIMEOUT_S = 10.0
#: A pull whose layers are left to a remote snapshotter shows no progress. It counts as running for this long.
_SNAPSHOTTER_TIMEOUT_S = 1800.0
#: containerd begins several layers at once. After its first request, it needs up to this long to create their files.
_INGEST_TIMEOUT_S = 1.0
#: With many layers, a busy node needs up to this long for each file. Those of the first layers may come last.
_LAYER_INGEST_TIMEOUT_S = 0.1
#: A pull gets the name of a tag that containerd has requested at most this long before.
_TAG_TTL_S = 60.0
#: The kubelet repeats a failed pull after five minutes at most.
_FAILED_PULL_TTL_S = 600.0
#: A name that an image gets later than this after its download is another tag, and not the end of its unpacking.
_UNPACKING_TIMEOUT_S = 1800.0
#: A pull has failed if this many checks in a row find no lease. The store learns of an image a moment after its lease.
_MAX_LEASE_MISSES = 3
_MAX_RUNNING = 256  # if more pulls are running, one of them counts as failed; see `_surplus`
_MAX_FINISHED = 64  # finished pulls that are kept
#: Maximum number of parts of a pull. Real images have at most 127 layers.
_MAX_PARTS = 1_000
#: Maximum number of parts of all running pulls, and of all finished ones. Each takes 700 bytes, and time in each look.
MAX_TOTAL_PARTS = 6_000
#: A manifest up to this size, which is about 150 layers, is always parsed at once.
_MAX_USUAL_MANIFEST_BYTES = 32 * 1024
#: Larger manifests wait if more than this was parsed in a second. Meanwhile, their blobs form a pull without manifest.
MAX_PARSED_BYTES_PER_S = 1024 * 1024


class Pulls:
    """The records of the pulls. While one is running, call `look` several times a second. Use it from one hub only."""

    def __init__(
        self, store: ContentStore, clock: Callable[[], float], metrics: Metrics, admission: Admission, rng: Random
    ) -> None:
        self._store = store
        self._admission = admission
        self._rng = rng
        self._clock = clock
        self._metrics = metrics
        #: The pull with the latest request is the last one.
        self.running: list[Pull] = []
        self.finished: list[Pull] = []
        #: The latest sample of each registry.
        self.samples: LimitedDict[str, RateSample] = LimitedDict(_MAX_RUNNING, lambda sample: not sample.is_over)
        #: The bytes of all pulls so far, and when the last ones arrived.
        self.received, self.received_at = 0, 0.0
        #: The tags that no pull has yet, and when they were requested.
        self._tags: LimitedDict[Key, tuple[float, TagResolution]] = LimitedDict(_MAX_RUNNING)
        self._unseen: LimitedDict[Digest, Part] = LimitedDict(_MAX_PARTS)  # pulled blobs that no pull has yet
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

    def is_pulling(self, tag: Key) -> bool:
        """Return whether a pull of this tag is running, or has all its content and no image yet: it unpacks."""
        store, since = self._store, self._clock() - _PULL_PROGRESS_TIMEOUT_S
        done = (pull for pull in self.finished if pull.outcome is PullOutcome.DONE and pull.active_at > since)
        tops = (pull.manifest for pull in done if pull.name == tag.image_name)
        is_unpacking = any(top and top in store.contents and not store.inventory.targets(top) for top in tops)
        return is_unpacking or any(pull.name == tag.image_name for pull in self.running)

    def resolved_by_cluster(self, tag: Key, resolution: TagResolution) -> None:
        """Record that the mirror has responded to the request for this tag with a digest."""
        if tag in self._tags:
            self._tags[tag] = self._tags[tag][0], resolution
        elif self.running and self.running[-1].name == tag.image_name:  # a GET of the tag has begun the pull
            self.running[-1].resolution = resolution

    def unresolved(self, tag: Key, began_at: float, problem: str) -> Callable[[bool], None]:
        """List an attempt that has got no digest. It replaces the one before, since the kubelet never gives up.

        Call the result when it is known whether the attempt has failed. Only then is it counted, or else withdrawn.
        """
        self._tags.pop(tag, None)
        pull = Pull(tag, tag.image_name, None, began_at, id=self._new_id(), problem=problem)
        pull.outcome, pull.state, pull.ended_at = PullOutcome.FAILED, PullState.FAILED, began_at
        self._keep(pull)
        log.info("pull has got no digest", image=pull.name, problem=problem)
        return lambda has_failed: self._count(pull) if has_failed else self._withdraw(pull)

    def _withdraw(self, attempt: Pull) -> None:
        """Remove an attempt whose registry was only slow. Its pull gets the name, and the time of the wait."""
        self.finished[:] = [pull for pull in self.finished if pull is not attempt]
        later = (pull for pull in chain(self.finished, self.running) if pull.began_at > attempt.began_at)
        pull = next((each for each in later if each.manifest and _place(each.key) == _place(attempt.key)), None)
        if pull is not None and not pull.resolve_s and isinstance(attempt.key.reference, Tag):
            pull.name, pull.resolve_s = attempt.name, pull.began_at - attempt.began_at

    def requested(self, query: Query) -> None:
        """Record any request. A download counts as one from the registry until its `Part.origin` is changed."""
        key, now = query.key, self._clock()
        if query.kind is Kind.MANIFEST and query.forwarded_by is None and not query.client.is_measuring:
            self._resolved(key)
            if query.begins_pull and isinstance(key.reference, Digest):
                # A tag whose image was here already has led to no pull. Its time must not count for this one.
                for tag, (at, _) in list(self._tags.items()):
                    if _place(tag) == _place(key) and now - at > PULL_IDLE_TIMEOUT_S:
                        del self._tags[tag]
        if not query.is_download or not isinstance(digest := key.reference, Digest):
            return
        if not self.running:
            self._looked_at = now
        pull = self._of_manifest(key, digest) if query.kind is Kind.MANIFEST else self._of_blob(key, digest)
        self.running.sort(key=lambda each: each is pull)
        pull.is_containerd, pull.shares_slots = query.client.is_containerd, query.client.shares_slots
        pull.is_builder = query.client.is_builder
        self._revive(pull)
        self._part_requested(pull, digest, query)

    def _part_requested(self, pull: Pull, digest: Digest, query: Query) -> None:
        key, now = query.key, self._clock()
        part, start = pull.parts.get(digest) or Part(), query.start or query.skips
        start = min(start, part.size or start)  # a client can ask for any range
        if part.origin is not None:
            self.advance(pull, part, start)
        if part.fallback_reason is FallbackReason.DEADLINE:
            pull.deadline.apply(DeadlineEvent.RETURNED if part.has_grown else DeadlineEvent.UNSENT)
        pull.active_at, part.requested_at = now, part.requested_at or now
        pull.layers_at = min(pull.layers_at, now) if part.is_layer else pull.layers_at
        part.offset, part.left_at, part.is_skipped, part.is_complete = start, now, False, False
        part.origin = Origin.LOCAL if digest in self._store.contents else Origin.REGISTRY
        is_excluded = self._admission.exclusion(key, query.kind is Kind.MANIFEST) is not None
        part.fallback_reason = FallbackReason.NOT_SHARED if is_excluded else None

    def advance(self, pull: Pull, part: Part, offset: int) -> None:
        """Record that containerd has this many bytes of a part. New ones count for the part's origin."""
        more, now = offset - part.offset, self._clock()
        if more <= 0:
            return
        part.offset, part.first_byte_at = offset, part.first_byte_at or now
        part.add_bytes(more, now)
        pull.active_at, pull.silent_s = now, 0.0
        self.received, self.received_at = self.received + more, now
        if part.origin is Origin.PEERS:
            part.from_peers += more
            self._metrics.peer_bytes.inc(more)
        elif part.origin is Origin.REGISTRY:
            part.from_registry += more
            self._metrics.registry_bytes.inc(more)
            # Without its request, nobody knows how long a part took.
            if part.is_layer and part.fallback_reason is not FallbackReason.UNSEEN:
                sample = self._sample(pull.registry, part)
                sample.received, sample.seen_at = sample.received + more, now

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

    def named(self, key: Key, top: Digest) -> None:
        """Call this for each name that an image gets. If it was pulled without the mirror, this records the pull."""
        now = self._clock()
        found = self.find(top, key.registry)
        if found is not None and found.ready_at is None and found.outcome is not PullOutcome.FAILED:
            found.ready_at = now if now - found.active_at < _UNPACKING_TIMEOUT_S else None
            if found.ready_at is not None:
                self._revive(found)
                self._update_state(found)
        for digest in [digest for digest, part in self._unseen.items() if now - part.left_at > _FAILED_PULL_TTL_S]:
            del self._unseen[digest]
        if not self._unseen:
            return
        pull = Pull(replace(key, reference=top), key.image_name, top, now, parts={top: Part(is_complete=True)})
        self._load_children(pull)
        children = pull.children or ()
        if pull.config is None and (manifest := next(filter(self._store.contents.__contains__, children), None)):
            pull.index, pull.manifest, pull.children, pull.parts[manifest] = top, manifest, None, Part(is_complete=True)
            self._load_children(pull)
        if unseen := {digest: self._unseen.pop(digest) for digest in pull.parts if digest in self._unseen}:
            for digest, part in pull.parts.items():
                part.is_skipped = not part.is_complete
                pull.parts[digest] = replace(unseen[digest], is_layer=part.is_layer) if digest in unseen else part
            times = [part.left_at for part in unseen.values()]
            pull.id, pull.outcome = self._new_id(), PullOutcome.DONE
            pull.began_at, pull.ended_at = min(times), max(times)
            self._keep(pull)
            self._update_state(pull)

    def delivered(self, pull: Pull, part: Part, manifest: bytes) -> None:
        """Record that a client other than containerd has got a whole part. The store may never show it."""
        self._complete(pull, part, part.size)
        if manifest and pull.manifest is not None and part is pull.parts[pull.manifest]:
            self._load_children(pull, manifest)

    def look(self) -> None:
        """Update the running pulls from containerd's files, and end those that are over."""
        now, ingests = self._clock(), set(self._store.ingests())
        passed_s, self._looked_at = now - self._looked_at, now
        unseen: dict[str, list[int]] = {}
        self._limit_running(_MAX_RUNNING)
        for pull in self.running[:]:
            pull.silent_s += passed_s if pull.held else 0.0
            self._find_skipped(pull, ingests)
            for part in self._from_registry(pull, ingests):
                self._sample(pull.registry, part).seen_at = now
                unseen.setdefault(pull.registry, []).append(min(part.missing, PIECE_BYTES))
            stalled_s = _MANIFEST_TIMEOUT_S if pull.awaits_manifest else _PULL_PROGRESS_TIMEOUT_S
            longest_s = PULL_IDLE_TIMEOUT_S if ingests.isdisjoint(pull.parts) else stalled_s
            if self._follow_snapshotter(pull):
                longest_s = _SNAPSHOTTER_TIMEOUT_S
            if not pull.held and now - pull.active_at >= longest_s:
                self._load_children(pull)
                if now - pull.active_at >= _INDEX_TIMEOUT_S or not pull.is_at_index:
                    self._end(pull)
        for registry, sample in self.samples.items():
            sample.is_over = registry not in unseen
            sample.unseen = sum(sorted(unseen.get(registry, ()))[-DOWNLOAD_SLOTS:])

    # -- the state --

    def check_leases(self, epoch: float) -> bool:
        """Find the idle pulls that containerd has given up. Return whether any pull is not over. Calls containerd.

        The clock showed 0 at the Unix time `epoch`.
        """
        now, pulls = self._clock(), [pull for pull in (*self.running, *self.finished) if not pull.state.is_over]
        if idle := [pull for pull in pulls if now - pull.active_at >= LEASE_INTERVAL_S and self._awaits_image(pull)]:
            with suppress(StoreError):  # a containerd that does not respond may only be busy
                since = self._leased_since({pull.manifest for pull in idle})
                for pull in idle:
                    pull.lease_misses += 1
                    if since.get(pull.manifest, inf) - epoch <= pull.active_at:  # a later one is of another attempt
                        pull.leased_at, pull.lease_misses = now, 0
        pulls = [*self.running, *self.finished]
        for pull in pulls:
            self._update_state(pull)
        return bool(self.running) or not all(pull.state.is_over for pull in pulls)

    def _leased_since(self, manifests: set[Digest | None]) -> dict[Digest | None, float]:
        """Return the Unix time of the oldest lease of each manifest that has one. Raises `StoreError`."""
        since: dict[Digest | None, float] = {}
        for lease, at in self._store.leases().items():
            with suppress(NotFound):
                since |= {each: min(at, since.get(each, inf)) for each in manifests & self._store.leased(lease)}
        return since

    def _awaits_image(self, pull: Pull) -> bool:
        """Return whether the store would show the image of this pull, and does not yet."""
        is_visible = pull.is_containerd and not pull.is_builder and pull.is_in_namespace and pull.ready_at is None
        return bool(is_visible and pull.config and pull.manifest and not self._store.inventory.targets(pull.manifest))

    def _revive(self, pull: Pull) -> None:
        """Record that containerd works on a pull. If that has failed, another attempt has begun."""
        pull.lease_misses = 0
        pull.is_in_namespace |= pull.manifest in self._store.contents
        if pull.state is PullState.FAILED:
            pull.state, pull.retry_wait_s = PullState.RUNNING, pull.retry_wait_s + self._clock() - pull.seen_at

    def _update_state(self, pull: Pull) -> None:
        """Set the state of a pull that is not over, and count the pull if it is over now."""
        if not pull.state.is_over:
            pull.state = self._find_state(pull)
            if pull.state.is_over:
                self._count(pull)

    def _find_state(self, pull: Pull) -> PullState:
        # A client that is killed leaves its lease and its downloads behind.
        is_given_up = pull.lease_misses >= _MAX_LEASE_MISSES or self._clock() - pull.active_at > _UNPACKING_TIMEOUT_S
        if self._awaits_image(pull):
            return PullState.FAILED if is_given_up else PullState.UNPACKING if pull.is_whole else PullState.RUNNING
        if pull.outcome is not PullOutcome.FAILED or pull.problem or not pull.is_containerd:
            return PullState(pull.outcome or pull.state)
        # The mirror sees no progress of unshared downloads, so the pull may have gone on.
        rest = [digest for digest, part in pull.open_parts() if part.origin is not None]
        if is_given_up or any(self.find(digest, pull.registry) is not pull for digest in rest):
            return PullState.FAILED
        if any(map(self._store.is_unshared, rest)):
            return PullState.RUNNING
        is_stored = pull.leased_at or (rest and all(map(self._store.reader.state, rest)))
        return PullState.DONE if is_stored else PullState.FAILED

    # -- the pull of a request --

    def _resolved(self, key: Key) -> None:
        """Record the request with which each attempt begins.

        If containerd still has the manifest, nothing else shows that the attempt before has failed.
        """
        if isinstance(key.reference, Tag):
            self._tags[key] = self._clock(), TagResolution()
        for pull in self.running:
            is_same = key.image_name == pull.name or key.reference in (pull.index, pull.manifest)
            if is_same and pull.registry == key.registry and pull.is_refused:
                pull.deadline.apply(DeadlineEvent.UNSENT)
            pull.is_kept = pull.is_kept and pull.key.repository != key.repository

    def _of_manifest(self, key: Key, digest: Digest) -> Pull:
        """Return the pull of a requested manifest. It continues the pull of an index that lists the manifest."""
        for pull in self.running[:]:
            if pull.registry != key.registry:
                continue
            if digest in (pull.manifest, pull.index):
                is_idle = not pull.held and self._clock() - pull.active_at > PULL_IDLE_TIMEOUT_S
                if not (pull.parts[digest].is_complete or (pull.awaits_manifest and is_idle)):
                    return pull
                self._end(pull)  # containerd has deleted the manifest, or never got it, so this is another attempt
            elif not self._has(pull, digest) and digest in (pull.children or ()):
                pull.index, pull.manifest, pull.key, pull.children = pull.manifest, digest, key, None
                pull.parts[digest] = Part()
                return pull
        return self._begin(key, digest, self.find(digest, key.registry))

    def _of_blob(self, key: Key, digest: Digest) -> Pull:
        """Return the pull of a requested blob. containerd does not request a manifest that it still has."""
        found = self.find(digest, key.registry)
        if found is not None and found.outcome is None:
            return found
        if found is not None and found.manifest is not None and found.manifest in self._store.contents:
            pull = self._begin(found.key, found.manifest, found)
            self._load_children(pull)
            return pull
        unknown = (each for each in self.running if each.manifest is None and _place(each.key) == _place(key))
        pull = next(unknown, None) or self._begin(key, None, found)
        if len(pull.parts) < _MAX_PARTS:
            ingest = self._store.ingest(digest)
            pull.parts[digest] = Part(size=(ingest and ingest.total) or 0, is_layer=True)
        return pull

    def _begin(self, key: Key, manifest: Digest | None, earlier: Pull | None) -> Pull:
        now = self._clock()
        tags = [tag for tag, (at, _) in self._tags.items() if _place(tag) == _place(key) and now - at < _TAG_TTL_S]
        name = tags[0].image_name if len(tags) == 1 else key.image_name if manifest else "/".join(_place(key))
        asked_at, resolution = max(map(self._tags.pop, tags), key=lambda each: each[0], default=(now, TagResolution()))
        pull = Pull(key, name, manifest, now, now - asked_at, self._new_id(), resolution, active_at=now)
        if manifest is not None:
            pull.parts[manifest] = Part(is_complete=manifest in self._store.contents)
        is_retry = earlier and earlier.outcome is PullOutcome.FAILED and now - earlier.active_at < _FAILED_PULL_TTL_S
        if earlier and is_retry and (earlier.is_refused or earlier.deadline.state is DeadlineState.WAIVED):
            pull.deadline.apply(DeadlineEvent.UNSENT)
        self._limit_running(_MAX_RUNNING - 1)
        self.running.append(pull)
        return pull

    def _limit_running(self, maximum: int) -> None:
        while pull := _surplus(self.running, maximum):
            self._end(pull)

    def _new_id(self) -> str:
        return self._rng.randbytes(4).hex()

    def _has(self, pull: Pull, digest: Digest) -> bool:
        if digest not in pull.parts and pull.outcome is None:
            self._load_children(pull)
        return digest in pull.parts

    def _load_children(self, pull: Pull, relayed: bytes = b"") -> None:
        """Set `Pull.children` as soon as the manifest is here, and add its config and layers to the parts."""
        if pull.children is not None or pull.manifest is None:
            return
        try:
            if (content := relayed or self._read(pull.manifest)) is None:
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
        """Return a manifest for parsing, or None if it is missing or has to wait. Raises `StoreError`."""
        now = self._clock()
        is_due = now >= self._parse_at
        # Read the file, since on a busy machine containerd requests the config before the store lists the manifest.
        content = self._store.reader.read(manifest, 1 + (MAX_MANIFEST_BYTES if is_due else _MAX_USUAL_MANIFEST_BYTES))
        if content is not None and len(content) > _MAX_USUAL_MANIFEST_BYTES:
            if not is_due:
                return None
            self._parse_at = max(self._parse_at, now - 1) + len(content) / MAX_PARSED_BYTES_PER_S
        return content

    # -- progress --

    def _is_requested(self, digest: Digest) -> bool:
        """Return whether the mirror has seen a request for this blob. A finished pull may have missed its arrival."""
        parts = [pull.parts.get(digest) for pull in self.running]
        parts += [part for pull in self.finished if (part := pull.parts.get(digest)) and not part.is_complete]
        return any(part is not None and part.origin is not None for part in parts)

    def _arrived_unseen(self, digest: Digest, size: int) -> None:
        """Record a blob that containerd has pulled without a request to the mirror."""
        if part := next((pull.parts[digest] for pull in self.running if digest in pull.parts), None):
            part.origin, part.fallback_reason, part.left_at = Origin.REGISTRY, FallbackReason.UNSEEN, self._clock()
            part.is_complete = part.is_skipped = False
            return
        part = self._unseen[digest] = Part(size, size, Origin.REGISTRY, is_complete=True, from_registry=size)
        part.fallback_reason, part.left_at, part.complete_at = FallbackReason.UNSEEN, self._clock(), self._clock()
        self._metrics.registry_bytes.inc(size)

    def _complete(self, pull: Pull, part: Part, size: int) -> None:
        if not part.is_complete:
            self.advance(pull, part, size)
            part.size, part.is_complete, part.complete_at = size, True, self._clock()

    def _from_registry(self, pull: Pull, ingests: Collection[Digest]) -> Iterator[Part]:
        """Update the requested parts, and yield the layers that are on their way from the registry."""
        for digest, part in list(pull.open_parts()):
            if part.origin is None:
                continue
            if digest not in ingests:
                # The store does not report a blob that it had before, or one of another namespace.
                if (state := self._store.reader.state(digest)) is not None:
                    is_false = state and not self._store.reader.holds(digest, part.size)  # manifests can claim any size
                    self._complete(pull, part, part.offset if is_false else part.size or part.offset)
            elif part.origin is Origin.REGISTRY and (ingest := self._store.ingest(digest)) is not None:
                part.size = part.size or ingest.total or 0
                self.advance(pull, part, ingest.offset)
                if part.is_layer:
                    yield part

    def _find_skipped(self, pull: Pull, ingests: Collection[Digest]) -> None:
        """Mark the layers before the first one that containerd downloads: it has them unpacked, but not their blobs."""
        files = sum(digest in ingests for digest in pull.parts)
        if self._clock() >= pull.layers_at + max(_INGEST_TIMEOUT_S, files * _LAYER_INGEST_TIMEOUT_S):
            has_begun = False
            for digest, part in pull.parts.items():
                has_begun = has_begun or (part.is_layer and (part.origin is not None or digest in ingests))
                part.is_skipped = part.is_layer and not has_begun

    def _follow_snapshotter(self, pull: Pull) -> bool:
        """Return whether a remote snapshotter may still be getting the layers. Count them when the image is there.

        Nobody sees its downloads. So each layer that containerd has not requested counts in full as one from the
        registry, unless this node had it before. The saving is then too low rather than too high.
        """
        if not (self._store.remote_snapshotter and pull.is_containerd and pull.manifest and pull.config):
            return False
        targets = self._store.inventory.targets
        if not (images := targets(pull.manifest)):
            return pull.layers_at == inf and pull.parts[pull.config].is_complete and pull.config in self._store.contents
        for digest, part in pull.parts.items():
            was_here = (part.is_complete and part.complete_at is None) or targets(digest) - images
            if part.is_layer and part.origin is None and not was_here:
                part.origin, part.fallback_reason, part.offset = Origin.REGISTRY, FallbackReason.SNAPSHOTTER, 0
                part.is_complete = part.is_skipped = False
                self._assume_done(part)
                pull.active_at = self._clock()
        return False

    def _sample(self, registry: str, part: Part) -> RateSample:
        """Return the sample that this part belongs to. A new one begins with the first request that it has."""
        sample = self.samples.get(registry)
        if sample is None or sample.is_over:
            waiting = (each for pull in self.running if pull.registry == registry for _, each in pull.open_parts())
            layers = (each for each in (part, *waiting) if each.is_layer and each.origin is Origin.REGISTRY)
            began_at = min(each.left_at for each in layers)
            sample = self.samples[registry] = RateSample(next(self._sample_numbers), began_at, self._clock())
        return sample

    def _end(self, pull: Pull) -> None:
        self.running.remove(pull)
        pull.ended_at, pull.outcome = pull.active_at, PullOutcome.DONE if self._is_done(pull) else PullOutcome.FAILED
        if pull.outcome is PullOutcome.DONE and not pull.is_containerd:
            for _, part in list(pull.open_parts()):
                self._assume_done(part)
        if pull.awaits_manifest:
            pull.problem = (
                "left to the registry, but no manifest has arrived: check whether it hangs or limits the rate"
            )
        elif pull.is_at_index and not self._has_any(pull.children or ()):
            pull.outcome = PullOutcome.FAILED
            pull.problem = "resolved to an index, of which containerd took no image: it may lack this platform"
        if pull.received or pull.deadline.hand_backs or pull.problem:
            self._keep(pull)
            self._update_state(pull)

    def _has_any(self, manifests: Collection[Digest]) -> bool:
        """Return whether containerd has one of these manifests, in any namespace or download."""
        store, ingests = self._store, set(self._store.ingests())
        return any(each in store.contents or each in ingests or store.reader.state(each) for each in manifests)

    def _is_done(self, pull: Pull) -> bool:
        if not pull.is_containerd:
            return all(part.origin is not Origin.PEERS for _, part in pull.open_parts())
        # containerd requests no layer at all if it has them unpacked.
        is_done = all(part.origin is None and pull.layers_at == inf for _, part in pull.open_parts())
        if self._store.remote_snapshotter and pull.manifest and pull.layers_at == inf:
            return is_done and bool(self._store.inventory.targets(pull.manifest))
        return is_done

    def _assume_done(self, part: Part) -> None:
        """Assume that a client or a snapshotter had a part already, or has got it from the registry."""
        if part.origin is Origin.REGISTRY:
            part.from_registry += part.missing
            self._metrics.registry_bytes.inc(part.missing)
            part.offset = part.size
        part.is_skipped, part.is_complete = part.origin is None, part.origin is not None

    def _keep(self, pull: Pull) -> None:
        if pull.problem:
            self.finished[:] = [each for each in self.finished if not (each.problem and each.key == pull.key)]
        self.finished.append(pull)
        while surplus := _surplus(self.finished, _MAX_FINISHED):
            self.finished.remove(surplus)
            surplus.is_in_namespace = False  # nobody follows it any more, so it counts by its download
            self._update_state(surplus)

    def _count(self, pull: Pull) -> None:
        self._metrics.pulls.labels(pull.state, "yes" if pull.deadline.hand_backs else "no").inc()
        seconds, parts = pull.seconds(self._clock()), pull.parts.values()
        # Of a pull without requests, only the ends of its downloads are known.
        if (
            pull.state is PullState.DONE
            and pull.outcome is PullOutcome.DONE
            and any(part.requested_at for part in parts)
        ):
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


def _surplus(pulls: Sequence[Pull], maximum: int) -> Pull | None:
    """Return the pull that a list must give up, or None if it has room. The list has its oldest pull first.

    If there are too many parts, that is the largest pull. If there are too many pulls, it is the oldest one of those
    that fill over a quarter of the list: pulls without a byte of a layer, of one registry, or of one repository.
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


def _place(key: Key) -> tuple[str, str]:
    return key.registry, key.repository
