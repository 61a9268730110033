"""The tag rule: the registry decides what a tag means, and the cluster moves the bytes.

The mirror sends containerd to the registry for each tag, by a 404. So pulls follow a tag that moves, and the registry
checks the credential. The cluster resolves a tag only in three cases:

- The tag never moves (`--fixed-tags`).
- The tag is in `--fallback-tags`, the last attempt has received no digest from the registry, and a check gets none.
- The registry is down; see `health.py`.

Some registries apply their policies only when a manifest is downloaded. Harbor, for example, blocks vulnerable images
and records pulls at that moment. If peers served the manifests, pulls would bypass these policies. So a *policy
registry* (`--policy-registry`) resolves all its names, digests too, unless it is down. Each pull then gets its
manifests from whoever has resolved its name.

A *check* is a test pull without a credential; see `check.py`. A name is *held* if this node or a peer may have it.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from math import inf

import structlog

from app.content.store import ContentStore
from app.content.values import Image, NotFound
from app.limited_dict import LimitedDict
from app.oci.admission import is_listed
from app.oci.key import PROBE_REGISTRY, Digest, InvalidName, Key, Tag, parse_image_name
from app.pulls.record import TagResolution
from app.source import Kind, Query
from app.telemetry.metrics import Metrics
from app.upstream.confirmations import Confirmations
from app.upstream.hints import download_hint, resolve_hint
from app.upstream.registries import Registries
from app.upstream.result import CheckResult

log = structlog.get_logger()

#: For this long after the cluster has resolved a name, requests for the same repository count as part of that pull. If
#: such a request finds no content, the name becomes a dead end (see below). And if the name is a policy registry's, the
#: cluster may serve the manifests, which the pull needs in an outage.
_RESOLUTION_TTL_S = 60.0
#: A fixed tag is a *dead end* if the cluster has resolved it to an image with content that no node has. The registry
#: may have deleted that content, and then every retry would fail in the same way. So for this long, the tag is treated
#: as a fallback tag, and the registry is asked first.
_DEAD_END_TTL_S = 600.0
#: Maximum number of entries in each of the tables below. The oldest are forgotten first.
_MAX_TAGS = 4096


class TagRoute(Enum):
    """The way to resolve a tag."""

    REGISTRY = "registry"
    FIRST = "first"  # the first source that has the tag
    LATEST = "latest"  # the source whose digest the registry confirmed last


@dataclass(eq=False)
class TagRule:
    """Decides who resolves the tags that this node's clients request. Pass no queries of other mirrors."""

    fixed: re.Pattern[str]  # both are searched in `registry/repository:tag`
    fallback: re.Pattern[str]
    registries: Registries
    store: ContentStore
    peer_may_have: Callable[[Key], bool]  # looks at the peers' filters in memory, which give some false positives
    metrics: Metrics
    clock: Callable[[], float]  # wall clock in seconds: containerd's timestamps are compared with it
    policy: tuple[str, ...]  # the prefixes of the repositories of policy registries, see `is_listed`
    #: Whether anybody can send requests (`--open`). Then only names that a node has may cause a check. Otherwise a
    #: stranger could make containerd send requests to any host.
    is_open: bool
    #: Called for each tag that the cluster resolves.
    on_resolved: Callable[[Key, TagResolution], None]
    #: See `Leases.age_s`.
    pull_age_s: Callable[[Key, Image], float]

    def __post_init__(self) -> None:
        self.confirmations = Confirmations(self.store, self.clock)
        # Repository -> the name that the cluster last resolved, and when.
        self._resolved: LimitedDict[tuple[str, str], tuple[Key, float]] = LimitedDict(_MAX_TAGS)
        # Tag -> when it led to content that no node has.
        self._dead_ends: LimitedDict[Key, float] = LimitedDict(_MAX_TAGS)

    def needs_choice(self, query: Query) -> bool:
        """Return whether `choose` decides about this request: it has a tag, or begins a policy registry's pull."""
        is_by_digest = query.begins_pull and query.kind is Kind.MANIFEST
        return isinstance(query.key.reference, Tag) or (is_by_digest and self._has_policy(query.key))

    def withholds(self, query: Query) -> bool:
        """Return whether this request by digest must go to a policy registry, which has resolved its pull's name."""
        key = query.key
        # Also withhold a request for a blob if it begins a pull. After a 404 for a pull by digest, containerd tries to
        # resolve the same digest as a blob. If the mirror served that request, the pull would go on although the
        # registry has refused it.
        may_be_manifest = query.kind is Kind.MANIFEST or query.begins_pull
        return may_be_manifest and self._has_policy(key) and self._last_resolved(key) is None

    def choose(self, tag: Key) -> TagRoute:
        """Decide who resolves this name. After a failed pull, this may wait for checks of the registry."""
        if self._is_fixed(tag):
            return TagRoute.FIRST
        falls_back = self._falls_back(tag)
        if not self._is_held(tag):
            return TagRoute.REGISTRY  # the cluster could not resolve the name, so no check is worth the wait
        is_lost = self.registries.gives_no_digest(tag) if falls_back else self.registries.confirm_outage(tag)
        return TagRoute.LATEST if is_lost else TagRoute.REGISTRY

    def predict(self, tag: Key, is_held: bool, is_down: bool = False) -> tuple[TagRoute, str]:
        """Return who would resolve this tag according to the checks so far, and why. Sends and records nothing.

        `is_held`: some node could resolve the tag. `is_down`: other nodes have found the registry down.
        """
        is_down |= self.registries.is_suspect(tag) and self.registries.is_down(tag)
        if is_held and self._is_fixed(tag):
            return TagRoute.FIRST, "the tag matches --fixed-tags"
        if is_held and self._falls_back(tag) and self.registries.last_check(tag) is not CheckResult.WORKS:
            return TagRoute.LATEST, f"the last attempt got no digest from {tag.registry} (--fallback-tags)"
        if is_held and is_down:
            return TagRoute.LATEST, f"{tag.registry} is down"
        if is_down:
            why = f"{tag.registry} is down, and no node can resolve the tag, so the pull would fail"
        elif is_held and self._matches(self.fixed, tag):
            why = "the tag matches --fixed-tags, but it recently led to content that no node has"
        else:
            why = f"{tag.registry} checks the credential, and says which image the tag means now"
        return TagRoute.REGISTRY, why

    def requested(self, query: Query) -> None:
        """Call this first for each request."""
        key = query.key
        if query.kind is not Kind.MANIFEST or key.registry == PROBE_REGISTRY or isinstance(key.reference, Tag):
            return
        if query.begins_pull:
            self.registries.bypassed(key)
            self.confirmations.seen(key.reference)
        elif query.is_download:
            self.registries.came_back(key, key.reference)

    def resolved(self, tag: Key, choice: TagRoute, digest: Digest, age_s: float | None) -> None:
        """Record that the cluster resolves the name to this digest, which the registry confirmed `age_s` ago."""
        if choice is TagRoute.LATEST:
            self.on_resolved(tag, TagResolution("fallback" if self._falls_back(tag) else "outage", age_s))
        else:
            self.on_resolved(tag, TagResolution("fixed", age_s))
        self.registries.bypassed(tag)
        self.registries.proven(tag)
        if isinstance(tag.reference, Tag):
            self.confirmations.add(tag, digest, age_s)
        self._resolved[tag.registry, tag.repository] = tag, self.clock()
        if choice is TagRoute.LATEST:
            self.metrics.outage_tags.inc()
            details = {"digest": str(digest), "confirmed_s_ago": None if age_s is None else round(age_s)}
            log.warning("tag resolved by the cluster, since its registry gives no digest", key=str(tag), **details)

    def hint(self, query: Query, containerd: int) -> str | None:
        """Return where to redirect this major version of containerd instead of a 404; see `hints.py`."""
        key = query.key
        if key.registry == PROBE_REGISTRY:  # the doctor's test image is in no registry
            return None
        if query.begins_pull and containerd >= 2:
            return resolve_hint(key.registry, self.registries.last_report(key))
        if query.is_download and isinstance(key.reference, Digest):
            return download_hint(key.registry, is_manifest=query.kind is Kind.MANIFEST)
        return None

    def not_found(self, query: Query) -> None:
        """Record that the client gets a 404, and so goes to the registry."""
        key = query.key
        if query.kind is Kind.MANIFEST and key.registry != PROBE_REGISTRY:
            self._referred(query)
        if isinstance(key.reference, Digest) and query.is_download:
            tag = self._last_resolved(key)
            if tag is not None:
                self._dead_ends[tag] = self.clock()

    def recorded(self, tag: Key, image: Image) -> None:
        """Call this when containerd has created or changed the record of this name. Returns at once."""
        now = self.clock()
        digest = image.target.digest
        content = self.store.contents.get(digest)
        committed_at = (content and content.committed_at) or now
        if isinstance(tag.reference, Digest):
            # For a pull by digest, record only that it has succeeded; a digest needs no confirmation. If containerd had
            # the manifest already, it has sent no further request, and the pull would otherwise look failed.
            self.registries.stored(tag, digest, now - image.updated_at, now - committed_at)
            return
        pulled_s = self.pull_age_s(tag, image)
        age_s = self.registries.stored(tag, digest, now - image.updated_at, now - committed_at)
        if age_s is not None:
            # Date the confirmation by the earliest pull that can have stored the image, if that began before the latest
            # request for the tag. Otherwise a delayed pull could make an old image look new; see `Leases.age_s`.
            self.confirmations.add(tag, digest, max(age_s, pulled_s))
        elif pulled_s > 0 and not self.confirmations.has(tag, digest):
            # Date the confirmation by the pull's lease. Another pull has downloaded the manifest, so this pull has
            # never requested it, and only the lease shows that the image was pulled and not imported.
            self.confirmations.add(tag, digest, pulled_s)
        else:
            self.confirmations.save(tag, digest)

    def recorded_elsewhere(self, name: str) -> None:
        """Call this when an image has changed in another containerd namespace.

        A pull into that namespace does not request a manifest that the node has, so it would look like a failed pull.
        """
        with suppress(InvalidName):
            self.registries.may_have_ended(parse_image_name(name))

    def _referred(self, query: Query) -> None:
        """Record that a request for a manifest falls back to the registry. If it begins a pull, follow that attempt."""
        key = query.key
        needs_choice = self.needs_choice(query)
        if needs_choice and self._has_policy(key):
            # This pull goes to its policy registry, which may be back from an outage. So stop serving the repository's
            # manifests from the cluster. Otherwise the registry could not block this pull.
            self._resolved.pop((key.registry, key.repository), None)
        # Don't watch a pull by digest for failure if this node has its manifest, unless the pull is from a policy
        # registry. Such a pull gets a 404 only because its repository is private, and no result of a check would change
        # that.
        if query.begins_pull and (needs_choice or key.reference not in self.store.contents):
            is_held = needs_choice and self._is_held(key)
            if is_held or not self.is_open:
                # Only a tag that some node has counts as proof that the registry exists. A pod can put a known digest
                # behind any name, and an invented registry would then count as a real one.
                is_held = is_held and isinstance(key.reference, Tag)
                self.registries.referred(key, is_held=is_held, may_leave_no_trace=query.client.is_builder)

    def _last_resolved(self, key: Key) -> Key | None:
        """Return the name of this repository that the cluster has just resolved, if any."""
        name, at = self._resolved.get((key.registry, key.repository), (None, -inf))
        return name if abs(self.clock() - at) < _RESOLUTION_TTL_S else None

    def _has_policy(self, key: Key) -> bool:
        return is_listed(self.policy, key.registry, key.repository)

    def _matches(self, pattern: re.Pattern[str], tag: Key) -> bool:
        """Return whether `fixed` or `fallback` applies. Neither may take a decision away from a policy registry."""
        return bool(pattern.search(tag.image_name)) and not self._has_policy(tag)

    def _is_fixed(self, tag: Key) -> bool:
        # Use `abs`, because the wall clock can be set back. Otherwise the tag would stay a dead end until the clock has
        # caught up.
        is_dead_end = abs(self.clock() - self._dead_ends.get(tag, -inf)) < _DEAD_END_TTL_S
        return self._matches(self.fixed, tag) and not is_dead_end

    def _falls_back(self, tag: Key) -> bool:
        is_named = self._matches(self.fallback, tag) or self._matches(self.fixed, tag)
        return is_named and self.registries.has_failed_pull(tag)

    def _is_held(self, tag: Key) -> bool:
        """Return whether this node or a peer may have the tag or digest."""
        if isinstance(tag.reference, Digest):
            return tag.reference in self.store.contents or self.peer_may_have(tag)
        with suppress(NotFound):
            return bool(self.store.resolve(tag))
        return self.peer_may_have(tag)
