"""The tag rule: the registry decides what a tag means, and the cluster moves the bytes.

The mirror's first entry redirects each tag to the registry. So pulls follow a tag that moves, and the registry checks
the credential. If that request fails, containerd comes to the next entry; see `app/oci/entry.py`. The cluster resolves
a tag only in three cases:

- The tag never moves (`--fixed-tags`).
- The tag is in `--fallback-tags`, this attempt and an earlier one have failed, and a check gets no digest either; see
  `fallback.py`.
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
from dataclasses import dataclass, replace
from enum import Enum
from math import inf

import gevent
import structlog

from app.content.store import ContentStore
from app.content.values import Image, NotFound
from app.directory.service import DirectoryService
from app.limited_dict import LimitedDict
from app.oci.admission import Admission
from app.oci.entry import Entry
from app.oci.key import PROBE_REGISTRY, Digest, Key, Tag, is_local
from app.pulls.record import TagResolution
from app.pulls.table import Pulls
from app.source import Kind, Query
from app.telemetry.metrics import Metrics
from app.upstream.confirmations import Confirmations
from app.upstream.fallback import FailedTags
from app.upstream.health import ANSWER_TIMEOUT_S
from app.upstream.registries import Registries
from app.upstream.result import CheckResult
from app.upstream.watch import PullWatcher

log = structlog.get_logger()

#: For this long after the cluster has resolved a name, requests for the same repository count as part of that pull. If
#: such a request finds no content, the name becomes a dead end (see below). And if the name is a policy registry's, the
#: cluster may serve that image's manifests, which the pull needs in an outage.
_RESOLUTION_TTL_S = 60.0
#: A fixed tag is a *dead end* if the cluster has resolved it to an image with content that no node has. The registry
#: may have deleted that content, and then every retry would fail in the same way. So for this long, the tag is treated
#: as a fallback tag, and the registry is asked first.
_DEAD_END_TTL_S = 600.0
#: Time between two looks at the concurrent requests of a fallback tag; see `FailedTags.may_become_due`.
_FALLBACK_POLL_INTERVAL_S = 0.1
#: Maximum number of entries in each of the tables below. The oldest are forgotten first.
_MAX_TAGS = 4096


class TagRoute(Enum):
    """Who resolves a name, and why. The values are those of `TagResolution.resolver`."""

    REGISTRY = "registry"
    FIXED = "fixed"  # the first source that has the tag
    FALLBACK = "fallback"  # the source whose digest the registry confirmed last
    OUTAGE = "outage"  # the same


@dataclass(eq=False)
class TagRule:
    """Decides who resolves the tags that this node's clients request. Pass no queries of other mirrors."""

    fixed: re.Pattern[str]  # both are searched in `registry/repository:tag`
    fallback: re.Pattern[str]
    admission: Admission
    registries: Registries
    watcher: PullWatcher
    pulls: Pulls
    confirmations: Confirmations
    store: ContentStore
    directory: DirectoryService
    metrics: Metrics
    clock: Callable[[], float]  # monotonic
    #: Whether anybody can send requests (`--open`). Then only names that a node has may cause a check. Otherwise a
    #: stranger could make containerd send requests to any host.
    is_open: bool

    def __post_init__(self) -> None:
        self._failed = FailedTags()
        # Repository -> the name that the cluster last resolved, and when.
        self._resolved: LimitedDict[tuple[str, str], tuple[Key, float]] = LimitedDict(_MAX_TAGS)
        # The index or manifest that the cluster has resolved a name to -> when it last did so.
        self._images: LimitedDict[Key, float] = LimitedDict(_MAX_TAGS)
        # Tag -> when it led to content that no node has.
        self._dead_ends: LimitedDict[Key, float] = LimitedDict(_MAX_TAGS)

    def needs_choice(self, query: Query) -> bool:
        """Return whether `choose` decides about this request: it has a tag, or begins a policy registry's pull."""
        is_by_digest = query.begins_pull and query.kind is Kind.MANIFEST
        return isinstance(query.key.reference, Tag) or (is_by_digest and self.admission.has_policy(query.key))

    def asks_registry(self, query: Query) -> bool:
        """Return whether the registry gets this name before the cluster.

        The first entry shows the result to anybody, so it must not depend on whether a node has the name.
        """
        key = query.key
        # containerd has its own rules for TLS on localhost, which a redirect would lose.
        can_redirect = key.registry != PROBE_REGISTRY and not is_local(key.registry)
        return self.needs_choice(query) and can_redirect and not self._is_fixed(key)

    def withholds(self, query: Query) -> bool:
        """Return whether this request by digest must go to a policy registry, which has resolved its pull's name."""
        if not self.admission.has_policy(query.key):
            return False
        # After a failure for a pull by digest, containerd tries to resolve the same digest as a blob. If the mirror
        # served that request, the pull would go on although the registry has refused it.
        return query.begins_pull or (query.kind is Kind.MANIFEST and not self._is_of_resolved_image(query.key))

    def choose(self, query: Query) -> TagRoute:
        """Decide who resolves this name. If the registry has failed, this may wait for checks."""
        name = query.key
        if self._is_fixed(name):
            return TagRoute.FIXED
        has_failed = self._has_failed(query)
        failed_at = self.clock()
        if has_failed and self._falls_back(name):
            self._failed.failed(name, failed_at)
        if not self._is_held(name):
            return TagRoute.REGISTRY  # the cluster could not resolve the name, so no check is worth the wait
        if has_failed and self._may_fall_back(name, failed_at):
            # Look again after the check. Another attempt may have received a digest meanwhile.
            is_lost = self.registries.gives_no_digest(name) and self._may_fall_back(name, failed_at)
            return TagRoute.FALLBACK if is_lost else TagRoute.REGISTRY
        return TagRoute.OUTAGE if self.registries.confirm_outage(name, has_failed=has_failed) else TagRoute.REGISTRY

    def predict(self, tag: Key, is_held: bool, is_down: bool = False) -> tuple[TagRoute, str]:
        """Return who would resolve this tag according to the checks so far, and why. Sends and records nothing.

        `is_held`: some node could resolve the tag. `is_down`: other nodes have found the registry down.
        """
        is_down |= self.registries.is_suspect(tag) and self.registries.is_down(tag)
        last_check = self.registries.last_report(tag)
        check_works = last_check is not None and last_check.result is CheckResult.WORKS
        if is_held and self._is_fixed(tag):
            return TagRoute.FIXED, "the tag matches --fixed-tags"
        if is_held and self._failed.is_due(tag, self.clock()) and not check_works:
            return TagRoute.FALLBACK, f"the last attempt got no digest from {tag.registry} (--fallback-tags)"
        if is_held and is_down:
            return TagRoute.OUTAGE, f"{tag.registry} is down"
        if is_down:
            why = f"{tag.registry} is down, and no node can resolve the tag, so the pull would fail"
        elif is_held and self._matches(self.fixed, tag):
            why = "the tag matches --fixed-tags, but it recently led to content that no node has"
        else:
            why = f"{tag.registry} checks the credential, and says which image the tag means now"
        return TagRoute.REGISTRY, why

    def redirected(self, name: Key, connection: str) -> bool:
        """Record that the first entry sends a pull to the registry. Return whether it is known to be a new one."""
        self._failed.redirected(name, connection, self.clock())
        return self.watcher.redirected(self.pulls.names.start_of(name), is_held=self._is_held(name))

    def requested(self, query: Query) -> None:
        """Call this first for each request that has the token."""
        key = query.key
        names_manifest = query.begins_pull and query.kind is Kind.MANIFEST
        if names_manifest and isinstance(key.reference, Digest) and key.registry != PROBE_REGISTRY:
            self.confirmations.seen(key.reference)

    def resolved(self, name: Key, choice: TagRoute, digest: Digest, age_s: float | None) -> None:
        """Record that the cluster resolves the name to this digest, which the registry confirmed `age_s` ago."""
        self.pulls.resolved_by_cluster(name, TagResolution(choice.value, age_s))
        self.registries.proven(name)
        self._failed.used(name)
        if isinstance(name.reference, Tag):
            self.confirmations.add(name, digest, age_s)
        self._resolved[name.registry, name.repository] = name, self.clock()
        self._images[replace(name, reference=digest)] = self.clock()
        if choice is not TagRoute.FIXED:
            self.metrics.outage_tags.inc()
            details = {"digest": str(digest), "confirmed_s_ago": None if age_s is None else round(age_s)}
            log.warning("tag resolved by the cluster, since its registry gives no digest", key=str(name), **details)

    def not_found(self, query: Query) -> None:
        """Record that an entry with the token declines this request, so that the client asks its next host."""
        key = query.key
        if query.begins_pull and query.kind is Kind.MANIFEST and key.registry != PROBE_REGISTRY:
            self._watch(query)
            if query.entry is Entry.PLAIN:
                self._failed.declined(key, self.clock())
        if isinstance(key.reference, Digest) and query.is_download:
            name, at = self._resolved.get((key.registry, key.repository), (None, -inf))
            if name is not None and self.clock() - at < _RESOLUTION_TTL_S:
                self._dead_ends[name] = self.clock()

    def recorded(self, tag: Key, image: Image) -> None:
        """Call this when containerd has created or changed the record of this name. Returns at once."""
        if isinstance(tag.reference, Digest):
            return  # a digest needs no confirmation
        digest = image.target.digest
        began_at = self.pulls.leases.began_at(tag, image)
        # If the cluster has led a pull to this image since, the digest may not be the registry's.
        if began_at is None or began_at <= self._images.get(replace(tag, reference=digest), -inf):
            self.confirmations.save(tag, digest)
        else:
            self.confirmations.add(tag, digest, self.clock() - began_at)
            self._failed.worked(tag)

    def _has_failed(self, query: Query) -> bool:
        """Return whether containerd comes with this request because the registry has failed it.

        The first entry skips the redirect while the registry hangs, so a request then shows nothing new.
        """
        is_behind = query.entry is Entry.LAST or (query.entry is Entry.SECOND and not self.registries.hangs(query.key))
        return is_behind and query.begins_pull and self.asks_registry(query)

    def _may_fall_back(self, tag: Key, failed_at: float) -> bool:
        """Return whether an earlier attempt has failed, and none has worked since. Waits for concurrent ones."""
        while self._failed.may_become_due(tag, failed_at, self.clock()):
            gevent.sleep(_FALLBACK_POLL_INTERVAL_S)
        # After a failed request, containerd asks the registry again. While that pull runs, it has not failed.
        is_undecided = self.pulls.leases.is_resolving(tag, failed_at - ANSWER_TIMEOUT_S, self.pulls.names.start_of(tag))
        return self._failed.is_due(tag, failed_at) and not (is_undecided or self.pulls.has_registry_digest(tag))

    def _watch(self, query: Query) -> None:
        """Watch a pull that goes to the registry for its name."""
        key = query.key
        needs_choice = self.needs_choice(query)
        # Don't watch a pull by digest if this node has its manifest, unless the pull is from a policy registry. Such a
        # pull is declined only because its repository is private, and no result of a check would change that.
        if not needs_choice and key.reference in self.store.contents:
            return
        is_held = needs_choice and self._is_held(key)
        # Only a tag that some node has counts as proof that the registry exists. A pod can put a known digest behind
        # any name, and an invented registry would then count as a real one.
        if is_held and isinstance(key.reference, Tag):
            self.registries.proven(key)
        if is_held or not self.is_open:
            self.watcher.declined(self.pulls.names.start_of(key), is_held=is_held)

    def _is_of_resolved_image(self, manifest: Key) -> bool:
        """Return whether this is the index or a manifest of an image that the cluster has just resolved a name to.

        The cluster serves no other manifest of the repository. The registry may be back, and block that one.
        """
        digest = manifest.reference
        assert isinstance(digest, Digest)
        now = self.clock()
        recent = (key for key, at in self._images.items() if now - at < _RESOLUTION_TTL_S)
        tops = [key.reference for key in recent if replace(key, reference=digest) == manifest]
        return any(
            top == digest or (isinstance(top, Digest) and digest in self.pulls.manifests.children(top)) for top in tops
        )

    def _matches(self, pattern: re.Pattern[str], tag: Key) -> bool:
        """Return whether `fixed` or `fallback` applies. Neither may take a decision away from a policy registry."""
        return bool(pattern.search(tag.image_name)) and not self.admission.has_policy(tag)

    def _is_fixed(self, tag: Key) -> bool:
        return self._matches(self.fixed, tag) and self.clock() - self._dead_ends.get(tag, -inf) >= _DEAD_END_TTL_S

    def _falls_back(self, tag: Key) -> bool:
        return self._matches(self.fallback, tag) or self._matches(self.fixed, tag)

    def _is_held(self, tag: Key) -> bool:
        """Return whether this node or a peer may have the tag or digest."""
        if isinstance(tag.reference, Digest):
            return tag.reference in self.store.contents or self.directory.has_candidate(tag.fingerprint)
        with suppress(NotFound):
            return bool(self.store.resolve(tag))
        return self.directory.has_candidate(tag.fingerprint)
