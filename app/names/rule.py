"""`TagRule`, through which the rest of the mirror uses the rules of `decision.py`.

For a request, `choose` gathers the facts, and makes the checks that the rules ask for. If the cluster is to resolve the
name, the caller chooses the image, and asks `find_missing_grant` whether the pod may have it. It then reports whether
the cluster has resolved the name (`record_resolution`) or the request was declined (`record_decline`), and later that
containerd has stored the image (`record_image`). These calls date the confirmations, and show which registries work.

`find_cause` checks the registry to name its error in the pod's events.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from math import inf
from typing import Literal, NamedTuple, Protocol

import gevent
import structlog

from app.content.store import ContentStore
from app.content.values import Image, NotFound, PullSecret, TagEvent
from app.directory.service import DirectoryService
from app.grants.grantees import EVERYBODY, NODE, grantee_of
from app.grants.grants import Grants
from app.grants.logins import Logins
from app.hosts.air_gaps import AirGaps
from app.names.approvals import Approvals
from app.names.decision import (
    MAX_WAIT_S,
    CheckFacts,
    SecretState,
    TagAction,
    TagRequest,
    TagSetting,
    decide_after_check,
    decide_on_arrival,
)
from app.names.resolutions import ClusterResolutions
from app.oci.entry import Entry
from app.oci.key import DOCTOR_REGISTRY, PODMAN_REGISTRY, Digest, Key, Tag, canonical_registry, is_local_registry
from app.outages.health import RegistryHealth
from app.outages.registries import Registries, secret_id_of
from app.outages.result import UNKNOWN, CheckReport, CheckResult
from app.outages.used import UsedRegistries
from app.outages.watch import PullWatcher
from app.pulls.record import TagResolution
from app.pulls.table import Pulls
from app.signals import Signal
from app.source import Content, Kind, LatestTag, Query, TagTerms
from app.tags.confirmations import Confirmations
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: The actions by which the cluster resolves a tag, with their values of `TagResolution.resolver`.
RESOLVER_BY_ACTION: dict[TagAction, Literal["immutable", "outage", "stale"]] = {
    TagAction.RESOLVE_IMMUTABLE: "immutable",
    TagAction.RESOLVE_OUTAGE: "outage",
    TagAction.RESOLVE_STALE: "stale",
}


class SecretSource(Protocol):
    """The client of a waiting request, which can be asked for the pod's pull secret."""

    #: The `host:port` to which it would send a secret. Empty if it can't be asked, or there is a proxy in between.
    mirror_address: str

    def ask_for_secret(self) -> PullSecret:
        """Respond 401 to the request, so that containerd logs in at the mirror. Return the secret of that login.

        A second call returns the same secret at once.
        """


class TagChoice(NamedTuple):
    action: TagAction  # one that declines or resolves
    cause: str  # the error that the pod's own request has presumably got from the registry, or ""


class _OutOfTime(BaseException):
    """Ends a request's wait for checks, like `gevent.Timeout`."""


@dataclass(eq=False, slots=True)
class _RequestAwaitingChecks:
    """A request that waits for checks, and what they have found so far."""

    name: Key
    arrived_at: float
    report: CheckReport = UNKNOWN  # of the latest check
    secret_state: SecretState = SecretState.NOT_ASKED
    secret: PullSecret | None = None

    @property
    def cause(self) -> str:
        """The error that the pod's own request has presumably got, or ""."""
        # A check without the pod's secret may get a 401 where the pod has got a 404, which our text would then hide.
        if self.report.result.may_need_secret and self.secret is None:
            return ""
        return self.report.error

    def facts(self, health: RegistryHealth, now: float) -> CheckFacts:
        """Return the facts for the next decision, including what other requests have shown with the same secret."""
        secret_id = secret_id_of(self.secret)
        return CheckFacts(
            self.report,
            self.secret_state,
            has_outage=health.has_outage(self.name, secret_id, now),
            earlier_attempt_age_s=self.arrived_at - health.stale_attempts.oldest_at(self.name, secret_id, now),
        )

    @contextmanager
    def time_limit(self, now: float) -> Iterator[None]:
        """End the block `MAX_WAIT_S` after the request's arrival. Its check then counts as one without a result."""
        left_s = max(0.0, self.arrived_at + MAX_WAIT_S - now)
        try:
            with gevent.Timeout(left_s, _OutOfTime):
                yield
        except _OutOfTime:
            self.report = UNKNOWN


@dataclass(eq=False)
class TagRule:
    """Decides who resolves the names that this node's clients request. Pass no queries of other mirrors."""

    immutable: re.Pattern[str]  # `--immutable-tags`, see `covers`
    stale: re.Pattern[str]  # `--stale-tags`, likewise
    shared_prefixes: tuple[str, ...]
    air_gaps: AirGaps
    registries: Registries
    watcher: PullWatcher
    used: UsedRegistries
    pulls: Pulls
    confirmations: Confirmations
    grants: Grants
    store: ContentStore
    directory: DirectoryService  # knows which names the peers may have
    metrics: Metrics
    clock: Callable[[], float]  # monotonic
    #: Whether anybody can send requests (`--open`). Then only names that a node has may cause a check. Otherwise an
    #: unauthenticated client could make containerd send requests to any host.
    is_open: bool
    checks_with_secret: bool  # `--check-with-secret`

    def __post_init__(self) -> None:
        #: The cluster has resolved this tag to this digest. Sent before the confirmation is recorded.
        self.tag_resolved: Signal[[Key, Digest]] = Signal()
        #: A pull has stored the image that the registry has given for this tag.
        self.tag_confirmed: Signal[[Key]] = Signal()

        self._resolutions = ClusterResolutions(self.clock)
        self._approvals = Approvals(self.store, self.pulls.leases, self.registries.checker, self.clock)
        self._logins = Logins(self.store, self.pulls.leases, self.grants, self.clock)

    # -- deciding a request --

    def choose(self, query: Query, client: SecretSource | None) -> TagChoice:
        """Decide who resolves the requested name. The checks on which that depends get `MAX_WAIT_S` in all."""
        name = query.key
        waiting = _RequestAwaitingChecks(name, arrived_at=self.clock())
        request = self.describe_request(name, query.entry, query.begins_pull, has_holder=self._has_holder(name))
        if query.entry is Entry.SINGLE and self.registries.checker.has_one_host(name):
            request = replace(request, is_single_entry_with_one_host=True)

        now = self.clock()
        action = decide_on_arrival(request)
        if action is not TagAction.CHECK:
            return TagChoice(action, self.find_cause(query, client))

        with waiting.time_limit(now):
            waiting.report = self.registries.check_for_request(name, was_at_registry=request.was_at_registry)
        action = self._check_until_decided(request, waiting, client)
        return TagChoice(action, waiting.cause)

    def describe_request(self, name: Key, entry: Entry, begins_pull: bool, *, has_holder: bool) -> TagRequest:
        """Return the facts on which `decide_on_arrival` bases its action."""
        health = self.registries.health_of(name)
        is_suspect = health.is_suspect(name, self.clock())
        real_names_are_failing = is_suspect and health.is_failing_for_real_name(name, self.clock())
        return TagRequest(
            entry,
            self._setting_of(name),
            begins_pull=begins_pull,
            has_holder=has_holder,
            real_names_are_failing=real_names_are_failing,
            registry_hangs=self.registries.hangs(name),
            has_other_protocol=self.directory.has_other_protocol,
            is_digest=isinstance(name.reference, Digest),
        )

    def _setting_of(self, name: Key) -> TagSetting:
        is_tag = isinstance(name.reference, Tag)
        is_air_gap = self.air_gaps.has(name.registry)
        if is_tag and name.registry == PODMAN_REGISTRY and not is_air_gap:
            return TagSetting.LOCAL

        # In an air gap, no registry could give a better digest, and a tag that waited for one would only be refused.
        # Case: `test_an_incomplete_image_in_an_air_gap`.
        if self.is_immutable(name):
            needs_registry = is_tag and self._resolutions.is_incomplete(name) and not is_air_gap
            return TagSetting.STALE if needs_registry else TagSetting.IMMUTABLE
        return TagSetting.STALE if covers(self.stale, name) else TagSetting.DEFAULT

    def is_immutable(self, name: Key) -> bool:
        """Return whether the cluster resolves this name for every pod, without asking the registry."""
        # In an air gap, nobody else could approve a pull by digest.
        is_digest_in_air_gap = isinstance(name.reference, Digest) and self.air_gaps.has(name.registry)
        return is_digest_in_air_gap or covers(self.immutable, name)

    def _has_holder(self, name: Key) -> bool:
        """Return whether this node or a peer may have this tag or digest, in this very repository."""
        with suppress(NotFound):
            return bool(self.store.resolve(name))
        return self.store.inventory.has_in_repository(name) or self.directory.has_candidate(name.fingerprint)

    def _check_until_decided(
        self, request: TagRequest, waiting: _RequestAwaitingChecks, client: SecretSource | None
    ) -> TagAction:
        """Carry out the actions that follow a request's first check, and return the one that declines or resolves."""
        tag = waiting.name
        while True:
            now = self.clock()
            health = self.registries.health_of(tag)
            action = decide_after_check(request, waiting.facts(health, now))
            match action:
                case TagAction.ASK_FOR_SECRET:
                    with waiting.time_limit(now):
                        self._check_with_secret(waiting, client)
                case TagAction.REPEAT_CHECK:
                    with waiting.time_limit(now):
                        waiting.report = self.registries.repeat_check(tag, waiting.secret)
                case TagAction.DECLINE_UNTIL_RETRY:
                    self.registries.record_stale_attempt(tag, secret_id_of(waiting.secret), now)
                    return action
                case TagAction.RESOLVE_STALE:
                    health.stale_attempts.use_oldest(tag, secret_id_of(waiting.secret), now)
                    return action
                case _:
                    return action

    def _check_with_secret(
        self, waiting: _RequestAwaitingChecks, client: SecretSource | None, *, is_short: bool = False
    ) -> None:
        """Get the pod's secret, and check with it. If we may not ask, only note that, and keep the last report."""
        if client is None or not self._may_ask_for_secret(waiting.name, client):
            waiting.secret_state = SecretState.OFF_LIMITS
            return

        waiting.secret = client.ask_for_secret()
        waiting.secret_state = SecretState.ABSENT if waiting.secret.is_empty else SecretState.PRESENT
        waiting.report = self.registries.check_once(waiting.name, waiting.secret, is_short=is_short)

    def _may_ask_for_secret(self, name: Key, client: SecretSource) -> bool:
        if not self.checks_with_secret or not client.mirror_address:
            return False
        return self.registries.checker.may_receive_secret(name, client.mirror_address)

    # -- who may have the image --

    def needs_grant(self, name: Key) -> bool:
        """Return whether the cluster resolves this name only for a pod with a grant, since no option opens it."""
        return not self.is_immutable(name) and not self.is_shared(name)

    def find_missing_grant(self, name: Key, digest: Digest, client: SecretSource | None) -> str | None:
        """Return which grant the client's pod lacks for this image of the name, or None if the pod may have it.

        May wait for peers, and for the client's login.
        """
        if not self.needs_grant(name):
            return None
        image = replace(name, reference=digest)

        # Try the grants that need no secret first, so that we see a secret only if we must.
        grantee = self.grants.find(image, (EVERYBODY, NODE))
        secret = None if grantee else self._ask_for_login(client)
        if secret is not None and not secret.is_empty:
            grantee = self.grants.find(image, (grantee_of(secret, image),))
        if grantee is None:
            return _describe_missing_grant(secret, is_pool_known=self.grants.pool is not None)
        self.grants.record_admission(image, grantee)
        return None

    def is_shared(self, name: Key) -> bool:
        """Return whether the operator lets every pod have this repository's images, so that they need no grant."""
        return f"{canonical_registry(name.registry)}/{name.repository}/".startswith(self.shared_prefixes)

    def _ask_for_login(self, client: SecretSource | None) -> PullSecret | None:
        """Return the pod's secret, or None if we may not ask. It is only hashed, so this needs no last entry."""
        if client is None or not self.checks_with_secret or not is_local_registry(client.mirror_address):
            return None
        return client.ask_for_secret()

    # -- a manifest's download, by a client that has the registry as its next host --

    def needs_registry(self, manifest: Key) -> bool:
        """Return whether the registry must send this manifest itself; see `approvals.py`."""
        return not self.is_immutable(manifest) and self._approvals.needs_registry(manifest)

    def record_login(self, manifest: Key, client: SecretSource) -> None:
        """Learn with which secret this manifest is downloaded, if that can earn a grant. Blocks for the login."""
        self._logins.record_download(manifest, partial(self._ask_for_login, client))

    def record_manifest(self, manifest: Key, content: Content) -> None:
        """Record that the mirror serves this manifest."""
        self._approvals.record_delivery(manifest, content)

    # -- for comparing this node's image with those of peers (`app/registry/content.py`) --

    def terms_of(self, tag: Key) -> TagTerms:
        """Return what the options mean for the choice of this tag's image. In an air gap, the imports alone decide."""
        if self.air_gaps.has(tag.registry):
            return TagTerms()
        return TagTerms(self._import_age_s(tag), accepts_outdated=self.is_immutable(tag) or covers(self.stale, tag))

    def _import_age_s(self, tag: Key) -> float:
        """Return how long ago an immutable tag was imported here, or stored without a confirmation. Otherwise `inf`.

        A peer's image replaces such an import only if its confirmation is more recent than this. Suppose that an
        operator has imported a tag an hour ago, and a peer still has the image that it pulled last week.
        An import has no confirmation, so the peer's image would otherwise win, and the next pull would undo the import.

        Peers never learn this age, since the import of an old archive would then replace their newer images.
        """
        if not self.immutable.search(tag.image_name):
            return inf

        with suppress(NotFound):
            image = self.store.resolve(tag)
            # The first pull removes containerd's mark of an import, so every image without a confirmation counts. That
            # includes a tag that was set by hand, and a copy of a peer's import.
            if image.is_imported or self.confirmations.age_s(tag, image) is None:
                return self.confirmations.clock() - image.updated_at  # both are wall-clock times
        return inf

    # -- recording what became of it --

    def record_request(self, query: Query) -> None:
        """Call this before serving or declining a request, while the pull has not changed the store yet."""
        if not _begins_ordinary_pull(query):
            return

        if query.entry is not Entry.LAST:
            self._logins.record_pull_start(query.key)
        if isinstance(query.key.reference, Digest):
            self.confirmations.settle_guess(query.key.reference)

    def record_resolution(self, name: Key, action: TagAction, latest: LatestTag) -> None:
        """Record that the cluster resolves the name to this content."""
        digest = latest.content.descriptor.digest
        age_s = latest.age_s

        # The approvals come first. Otherwise this pull would count as an earlier one that still needs its manifests,
        # and all images that the name has ever had would stay open.
        self._approvals.record_resolution(name, latest.content)
        self.pulls.record_resolution(name, TagResolution(RESOLVER_BY_ACTION[action], age_s))
        self.registries.record_existence(name)
        if isinstance(name.reference, Digest):
            if action is not TagAction.RESOLVE_IMMUTABLE:
                log.warning("digest resolved by the cluster, since its registry fails", key=str(name))
            return

        self.tag_resolved.send(name, digest)
        self.confirmations.record_confirmation(name, digest, age_s)
        if latest.outdated_s is not None:  # the copy of an outdated image must not seem to be a current one
            marked_at = self.confirmations.clock() - latest.outdated_s
            self.confirmations.record_time(TagEvent.OUTDATED, name, digest, marked_at)
        self._resolutions.record_resolution(name, digest)

        confirmed_s_ago = None if age_s is None else round(age_s)
        details = {"digest": str(digest), "confirmed_s_ago": confirmed_s_ago, **asdict(latest.counts)}
        if action is TagAction.RESOLVE_IMMUTABLE:
            log.info("tag resolved by the cluster, since it matches --immutable-tags", key=str(name), **details)
        else:
            self.metrics.outage_tags.inc()
            log.warning("tag resolved by the cluster, since its registry gives no digest", key=str(name), **details)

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
        is_held = self._has_holder(name)
        if is_held:
            self.registries.record_existence(name)
            self.used.record_use(name.registry)

        if is_held or not self.is_open:
            self.watcher.record_decline(self.pulls.names.latest_request(name), has_holder=is_held)

    def record_image(self, name: Key, image: Image) -> None:
        """Call this when containerd has created or changed the record of this name. May block briefly."""
        self.used.record_use(name.registry)
        self.grants.record_image(name, image)
        self._logins.record_image(name, image)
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
        self.registries.record_pull(name, pull_began_at)

    # -- explaining it --

    def find_cause(self, query: Query, client: SecretSource | None) -> str:
        """Check why the registry gave no digest for a name that the cluster won't resolve. Return the error, or "".

        The checks are short, since they can't save the pull.
        """
        if not self._is_worth_finding_cause(query):
            return ""

        waiting = _RequestAwaitingChecks(query.key, arrived_at=self.clock())
        waiting.report = self.registries.check_once(query.key, is_short=True)
        if waiting.report.result is CheckResult.DENIES:
            self._check_with_secret(waiting, client, is_short=True)
        return waiting.cause

    def _is_worth_finding_cause(self, query: Query) -> bool:
        name = query.key

        # containerd reports one error for all its hosts. In version 2, the text with which we declined at the plain
        # entry can hide the registry's error, so the last entry has to name it (`app/registry/hints.py`).
        is_error_hidden = query.entry is Entry.LAST and query.begins_pull and (query.containerd_major or 0) >= 2
        if not is_error_hidden or name.registry == DOCTOR_REGISTRY:
            return False

        return not self.is_open or self._has_holder(name)  # see `is_open`


def covers(pattern: re.Pattern[str], name: Key) -> bool:
    """Return whether the pattern of `--immutable-tags` or `--stale-tags` applies to this name."""
    # A pattern that is meant for tags, such as `[0-9a-f]{40}$` for commit hashes, would open every digest.
    if isinstance(name.reference, Digest) and not pattern.search(f"{name.repository_name}@"):
        return False
    return pattern.search(name.image_name) is not None


def _begins_ordinary_pull(query: Query) -> bool:
    """Return whether this is the first request of a pull, other than the test pulls of `rykte doctor`."""
    return query.begins_pull and query.kind is Kind.MANIFEST and query.key.registry != DOCTOR_REGISTRY


def _describe_missing_grant(secret: PullSecret | None, *, is_pool_known: bool) -> str:
    """Say which grants were sought in vain. The text is for the pod's events and for `rykte pulls`."""
    pool = "this node's pool" if is_pool_known else "this node (its pool is not known yet)"
    if secret is None:
        rest = "and the mirror may not ask for the pod's pull secret"
    elif secret.is_unreadable:
        rest = "and the mirror can't read the pod's pull secret"
    elif secret.is_empty:
        rest = "and the pod has no pull secret"
    else:
        rest = "nor for the pod's pull secret"
    return f"no node has confirmed a grant of this image for everybody or for {pool}, {rest}"
