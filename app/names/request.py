"""A client's request for a name, and all that the mirror finds out for it from the registry and from the client."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

import gevent

from app.content.values import PullSecret
from app.grants.grantees import Grantee, grantee_of
from app.grants.grants import Grants
from app.names.decision import MAX_WAIT_S, CheckFacts, SecretState, TagAction, TagRequest, decide_after_check
from app.names.images import ImageChooser
from app.names.policy import Policies
from app.oci.entry import Entry
from app.oci.key import DOCTOR_REGISTRY, Key, is_local_registry
from app.outages.registries import Registries, secret_id_of
from app.outages.result import UNKNOWN, CheckReport, CheckResult
from app.source import ChosenImage, Query


class SecretSource(Protocol):
    """The client of a waiting request, which can be asked for the pod's pull secret."""

    #: The `host:port` to which it would send a secret. Empty if it can't be asked, or there is a proxy in between.
    mirror_address: str

    @property
    def has_logged_in_before(self) -> bool:
        """Whether the pull has logged in for an earlier request, and so can't be asked for its secret again."""

    def ask_for_secret(self) -> PullSecret:
        """Respond 401 to the request, so that containerd logs in at the mirror. Return the secret of that login.

        A second call returns the same secret at once.
        """


@dataclass(eq=False)
class NameRequest:
    """Answers the questions of `NameResolver.resolve`. Most of its methods block."""

    query: Query
    client: SecretSource | None
    policies: Policies
    registries: Registries
    images: ImageChooser

    #: That of the latest check, or None before the first.
    report: CheckReport | None = field(default=None, init=False)
    #: The pod's, once a check has used it.
    secret: PullSecret | None = field(default=None, init=False)
    _secret_state: SecretState = field(default=SecretState.NOT_ASKED, init=False)

    # -- the cluster --

    def has_holder(self) -> bool:
        return self.images.has_holder(self.query.key)

    def choose_image(self) -> ChosenImage | None:
        """See `ImageChooser.choose`."""
        return self.images.choose(self.query)

    def find_grant(self, grants: Grants, image: Key, grantees: Sequence[Grantee]) -> Grantee | None:
        """See `Grants.find`."""
        return grants.find(image, grantees)

    # -- the client --

    @property
    def has_logged_in_before(self) -> bool:
        return self.client is not None and self.client.has_logged_in_before

    def ask_for_login(self) -> PullSecret | None:
        """Return the pod's secret for a grant, or None if we may not ask. It is only hashed, so any entry will do."""
        client = self.client
        if client is None or not self.policies.checks_with_secret or not is_local_registry(client.mirror_address):
            return None
        return client.ask_for_secret()

    def grantee_of(self, secret: PullSecret, image: Key) -> Grantee:
        """Return the grantee of a secret from `ask_for_login`."""
        return grantee_of(secret, image)

    # -- the registry --

    def check_registry(self, request: TagRequest) -> TagAction:
        """Check until an action declines or resolves, and return that. The checks get `MAX_WAIT_S` in all."""
        name = self.query.key
        registries = self.registries
        arrived_at = registries.clock()

        action = TagAction.CHECK
        while action in (TagAction.CHECK, TagAction.ASK_FOR_SECRET, TagAction.REPEAT_CHECK):
            report = UNKNOWN  # if the time is over, the check counts as one without a result
            with gevent.Timeout(max(0.0, arrived_at + MAX_WAIT_S - registries.clock()), exception=False):
                report = self._make_check(action, request)
            self.report = report
            action = decide_after_check(request, self._facts_after(report, arrived_at))

        if action is TagAction.DECLINE_UNTIL_RETRY:
            registries.record_stale_attempt(name, secret_id_of(self.secret), registries.clock())
        elif action is TagAction.RESOLVE_STALE:
            registries.health_of(name).stale_attempts.use_oldest(name, secret_id_of(self.secret), registries.clock())
        return action

    def _make_check(self, action: TagAction, request: TagRequest) -> CheckReport:
        name = self.query.key
        if action is TagAction.CHECK:
            return self.registries.check_for_request(name, was_at_registry=request.was_at_registry)
        if action is TagAction.REPEAT_CHECK:
            return self.registries.repeat_check(name, self.secret)
        return self._check_with_secret(is_short=False)

    def _check_with_secret(self, *, is_short: bool) -> CheckReport:
        """Get the pod's secret, and check with it. If we may not ask, only note that, and return the last report."""
        name = self.query.key
        client = self.client
        may_ask = self.policies.checks_with_secret and client is not None and client.mirror_address
        if client is None or not may_ask or not self.registries.checker.may_receive_secret(name, client.mirror_address):
            self._secret_state = SecretState.OFF_LIMITS
            return self.report or UNKNOWN

        self.secret = client.ask_for_secret()
        self._secret_state = SecretState.ABSENT if self.secret.is_empty else SecretState.PRESENT
        return self.registries.check_once(name, self.secret, is_short=is_short)

    def _facts_after(self, report: CheckReport, arrived_at: float) -> CheckFacts:
        """Return the facts for the next decision, including what other requests have shown with the same secret."""
        name = self.query.key
        health = self.registries.health_of(name)
        secret_id = secret_id_of(self.secret)
        now = self.registries.clock()
        return CheckFacts(
            report,
            self._secret_state,
            has_outage=health.has_outage(name, secret_id, now),
            earlier_attempt_age_s=arrived_at - health.stale_attempts.oldest_at(name, secret_id, now),
        )

    # -- the registry's error, for the pod's events --

    def find_cause(self) -> str:
        """Return the error that a declined request has presumably got from the registry, or "".

        If no check was made so far, it may make short ones, since they can't save the pull.
        """
        name = self.query.key
        if self.report is None and self._is_worth_finding_cause():
            self.report = self.registries.check_once(name, is_short=True)

            # We must never see the pull secret of an excluded name.
            if self.report.result is CheckResult.DENIES and not self.policies.of(name).is_excluded:
                self.report = self._check_with_secret(is_short=True)

        # A check without the pod's secret may get a 401 where the pod has got a 404, which our text would then hide.
        if self.report is None or (self.report.result.may_need_secret and self.secret is None):
            return ""
        return self.report.error

    def _is_worth_finding_cause(self) -> bool:
        query = self.query

        # containerd reports one error for all its hosts. In version 2, the text with which we declined at the plain
        # entry can hide the registry's error, so the last entry has to name it (`app/registry/hints.py`).
        is_error_hidden = query.entry is Entry.LAST and query.begins_pull and (query.containerd_major or 0) >= 2
        if not is_error_hidden or query.key.registry == DOCTOR_REGISTRY:
            return False

        return not self.policies.is_open or self.has_holder()
