"""Records what became of the requests for names, from the first request of a pull to its stored image.

These records date the confirmations (`app/tags`), show which registries work (`app/outages`), earn and withdraw
grants (`app/grants`), and open the manifests of an image that the cluster has chosen (`manifests.py`).
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Literal

import structlog

from app.content.values import Image, TagEvent
from app.grants.logins import Logins
from app.names.decision import TagAction, ends_grant
from app.names.manifests import ManifestRule
from app.names.policy import Policy
from app.names.refused import RefusalCause, RefusedNames
from app.names.request import NameRequest, SecretSource
from app.names.resolver import DeclinedName, NameResolver, Reason, ResolvedName
from app.names.withdrawals import Withdrawals
from app.oci.entry import Entry
from app.oci.key import DOCTOR_REGISTRY, Digest, Key
from app.outages.used import UsedRegistries
from app.outages.watch import PullWatcher
from app.pulls.record import TagResolution
from app.pulls.resolve import Lease
from app.pulls.table import Pulls
from app.signals import Signal
from app.source import Kind, Query, older
from app.tags.confirmations import Confirmations
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: The actions by which the cluster resolves a name, with their values of `TagResolution.resolver`.
RESOLVER_BY_ACTION: dict[TagAction, Literal["immutable", "outage", "stale"]] = {
    TagAction.RESOLVE_IMMUTABLE: "immutable",
    TagAction.RESOLVE_OUTAGE: "outage",
    TagAction.RESOLVE_STALE: "stale",
}
_WARNING_BY_REASON: dict[Reason, str] = {
    "unknown build": "can't tell which image of a tag is the right one",
    "no grant": "image refused, since its registry can't approve the pull",
    "old image": "image refused, since it may be an old one",
}
_CAUSE_BY_REASON: dict[Reason, RefusalCause] = {"no grant": RefusalCause.NO_GRANT, "old image": RefusalCause.TAG_MOVED}


@dataclass(eq=False)
class NameRecorder:
    """Takes the queries of this node's clients, and none of other mirrors. `clock` is monotonic."""

    resolver: NameResolver
    manifests: ManifestRule
    logins: Logins
    withdrawals: Withdrawals
    watcher: PullWatcher
    used: UsedRegistries
    pulls: Pulls
    confirmations: Confirmations
    metrics: Metrics
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        #: The cluster has resolved this tag to this digest. Sent before the confirmation is recorded.
        self.tag_resolved: Signal[[Key, Digest]] = Signal()
        #: The cluster has resolved this tag or digest in an outage. Sent after the confirmation is recorded.
        self.resolved_in_outage: Signal[[Key, Digest]] = Signal()
        #: A pull has stored the image that the registry has given for this tag.
        self.tag_confirmed: Signal[[Key]] = Signal()
        #: The registry has given this digest for this tag, to a pull that began at this time and may still fail.
        self.digest_given: Signal[[Key, Digest, float]] = Signal()

        self.refused = RefusedNames(self.resolver.policies, self.clock)
        self._registries = self.resolver.registries
        self._resolutions = self.resolver.resolutions

    def record_request(self, query: Query) -> None:
        """Call this before serving or declining a request, while the pull has not changed the store yet."""
        if query.kind is Kind.MANIFEST and query.is_download and query.client.acts_like_containerd:
            self._record_manifest_download(query.key)
        if not _begins_ordinary_pull(query):
            return

        if query.entry is not Entry.LAST:
            self.logins.record_pull_start(query.key)
        if isinstance(query.key.reference, Digest):
            self.confirmations.settle_guess(query.key.reference)

    def _record_manifest_download(self, manifest: Key) -> None:
        """Report the digest that the registry has given for a tag, if this download shows it. May block briefly."""
        digest = manifest.reference
        if not isinstance(digest, Digest) or self.confirmations.air_gaps.has(manifest.registry):
            return

        # A tag that no node has can't have an old image, so its pull need not wait while we read the leases.
        if not any(map(self.resolver.images.has_holder, self.pulls.names.requested_tags(manifest.repository_name))):
            return

        search = self.pulls.downloaders.search(manifest)

        def report_digest(downloader: Lease) -> None:
            tag = search.resolved_tag()
            if tag and not self._resolutions.has_resolved_since(tag, digest, downloader.created_at):
                self.digest_given.send(tag, digest, downloader.created_at)

        search.when_found(report_digest)

    def record_login(self, download: Query, client: SecretSource) -> None:
        """Learn with which secret a manifest is downloaded, if that can earn a grant. Blocks for the login."""
        self.logins.record_download(download.key, self.resolver.request_of(download, client).ask_for_login)

    def record_resolution(self, name: Key, resolved: ResolvedName) -> None:
        """Record that the client gets this image for the name."""
        image = resolved.image
        digest = image.digest
        is_immutable = resolved.action is TagAction.RESOLVE_IMMUTABLE

        # The search for a grant may have taken seconds. Without them, each copy would look more recent than the last.
        waited_s = self.clock() - image.chosen_at
        age_s = older(image.age_s, waited_s)

        if resolved.grantee is not None:
            self.resolver.grants.record_admission(replace(name, reference=digest), resolved.grantee)

        self.refused.record_success(name)
        self._resolutions.record_resolution(name, digest)
        self.manifests.open_children(name, image.found.content)
        self.pulls.record_resolution(name, TagResolution(RESOLVER_BY_ACTION[resolved.action], age_s))
        self._registries.record_existence(name)
        if isinstance(name.reference, Digest):
            if not is_immutable:
                log.warning("digest resolved by the cluster, since its registry fails", key=str(name))
        else:
            self._record_tag_resolution(name, resolved, waited_s)

        if resolved.action is TagAction.RESOLVE_OUTAGE:
            self.resolved_in_outage.send(name, digest)

    def _record_tag_resolution(self, name: Key, resolved: ResolvedName, waited_s: float) -> None:
        """Copy the image's times from its holders, who have reported them `waited_s` ago."""
        image = resolved.image
        digest = image.digest
        age_s = older(image.age_s, waited_s)

        self.tag_resolved.send(name, digest)
        self.confirmations.record_confirmation(name, digest, age_s)
        if image.outdated_s is not None:  # the copy of an outdated image must not seem to be a current one
            marked_at = self.confirmations.clock() - (image.outdated_s + waited_s)
            self.confirmations.record_time(TagEvent.OUTDATED, name, digest, marked_at)

        confirmed_s_ago = None if age_s is None else round(age_s)
        details = {"digest": str(digest), "confirmed_s_ago": confirmed_s_ago, **asdict(image.counts)}
        if resolved.action is TagAction.RESOLVE_IMMUTABLE:
            log.info("tag resolved by the cluster, since it matches --immutable-tags", key=str(name), **details)
        else:
            self.metrics.outage_tags.inc()
            log.warning("tag resolved by the cluster, since its registry gives no digest", key=str(name), **details)

    def record_refusal(self, request: NameRequest, declined: DeclinedName) -> None:
        """Record who has refused a declined request, the registry or the cluster. Call this after its last check."""
        name = request.query.key
        policy = self.resolver.policies.of(name)
        if request.secret and not request.secret.is_empty and request.report and ends_grant(policy, request.report):
            self.withdrawals.record_refusal(name, request.secret, request.report)

        message = _WARNING_BY_REASON.get(declined.reason)
        if message is not None:
            log.warning(message, key=str(name), reason=declined.text)

        if request.query.begins_pull and (cause := _CAUSE_BY_REASON.get(declined.reason)):
            self.refused.record_refusal(name, cause)

        # A registry's 5xx hides our hint from the pod, so the list of pulls has to say it.
        if declined.would_be is not None:
            when = "" if policy is Policy.AIR_GAP else " while the registry failed"
            image = replace(name, reference=declined.would_be.image.digest)
            self.pulls.record_refusal(name, image, f"was refused{when}: {declined.text}")

    def record_decline(self, query: Query) -> None:
        """Record that the mirror declines this request, so that the client asks its next host."""
        if _begins_ordinary_pull(query):
            self._watch_pull(query.key)

        digest = query.key.reference
        if isinstance(digest, Digest) and query.is_download and (pull := self.pulls.find(digest, query.key.registry)):
            self._resolutions.record_missing_part(pull)

            # A client such as `ctr` requests the manifests of several platforms at once. Each has a record of its own,
            # but only the first knows the tag. Case: `test_a_second_platform_of_the_index_is_missing`.
            for pull_of_index in self.pulls.running_with_index_of(pull):
                self._resolutions.record_missing_part(pull_of_index)

    def _watch_pull(self, name: Key) -> None:
        """Watch a pull that goes to the registry for its name."""
        # Only a name that some node has shows that the registry exists, since a pod can invent any other.
        is_held = self.resolver.images.has_holder(name)
        if is_held:
            self._registries.record_existence(name)
            self.used.record_use(name.registry)

        if is_held or not self.resolver.policies.is_open:
            self.watcher.record_decline(self.pulls.names.latest_request(name), has_holder=is_held)

    def record_image(self, name: Key, image: Image) -> None:
        """Call this when containerd has created or changed the record of this name. May block briefly."""
        self.used.record_use(name.registry)
        self.refused.record_success(name)
        self.resolver.grants.record_image(name, image)
        self.logins.record_image(name, image)
        if isinstance(name.reference, Digest):
            return  # a digest needs no confirmation

        # The registry has confirmed nothing if no pull has stored the image, as after an import, or if the digest may
        # have come from the cluster. We then save only what we knew before.
        digest = image.target.digest
        pull_began_at = self.pulls.leases.pull_began_at(name, image)
        if pull_began_at is None or self._resolutions.has_resolved_since(name, digest, pull_began_at):
            self.confirmations.save(name, digest)
            return

        self.confirmations.record_confirmation(name, digest, age_s=self.clock() - pull_began_at)
        self.tag_confirmed.send(name)

        # The watcher sees a success sooner, but not that of each pull: on a busy node, the pull's lease may be listed
        # too late for it. An outage would then outlast this pull. Case: `test_an_unwatched_pull_counts`.
        self._registries.record_pull(name, pull_began_at)


def _begins_ordinary_pull(query: Query) -> bool:
    """Return whether this is the first request of a pull, other than the test pulls of `rykte doctor`."""
    return query.begins_pull and query.kind is Kind.MANIFEST and query.key.registry != DOCTOR_REGISTRY
