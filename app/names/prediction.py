"""Tells an operator who would resolve a name, and who could pull it in an outage. It makes no check of the registry.

It follows an imagined request through the rules that a pull follows, and only puts their result into words.
"""

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from app.grants.grantees import EVERYBODY, NODE
from app.names.decision import CheckFacts, TagAction, TagRequest, TagSetting, decide_after_check, decide_on_arrival
from app.names.rule import TagRule
from app.oci.entry import Entry
from app.oci.key import Digest, Key
from app.oci.platform import own_platform
from app.outages.result import CheckReport, CheckResult
from app.source import TagRefusal

_EARN_GRANT = (
    "A pod can earn a grant by pulling the image from the working registry, onto a node that lacks it. To let every pod"
    " have it in an outage, list its repository in --shared-registry (chart: sharedRegistries)."
)


class ResolverPrediction(NamedTuple):
    cluster_resolves: bool
    reason: str


class OutagePrediction(NamedTuple):
    """Which pods on this node could pull an image while its registry is down."""

    pods: Literal["everybody", "pool", "secret", "nobody"]
    #: A clause that says who, and why.
    text: str
    #: Sentences on how to get the missing grant, or None if no grant is missing.
    advice: str | None = None


@dataclass(frozen=True, slots=True)
class PullPredictor:
    """Predicts a pull of one name on this node."""

    rule: TagRule
    name: Key
    #: The image that the cluster would give for the name, or None if no node serves the name.
    digest: Digest | None
    #: Whether that is a peer's image without a manifest for this node's platform.
    lacks_platform: bool
    #: Why the cluster would refuse that image.
    refusal: TagRefusal | None = None

    # -- now --

    def predict_resolver(self, *, is_down: bool) -> ResolverPrediction:
        """Return whether the cluster would resolve the name now, and why."""
        registry = self.name.registry
        request = self._describe_request()
        if self.rule.air_gaps.has(registry):
            return ResolverPrediction(True, self._describe_air_gap(request))
        if request.setting is TagSetting.LOCAL:
            return ResolverPrediction(
                False, f"each node may have a different registry at {registry}, so that one is asked"
            )

        action = self._predict_action(request, is_down=is_down)
        if action is TagAction.RESOLVE_IMMUTABLE and self.lacks_platform:
            return ResolverPrediction(
                False, "the tag matches --immutable-tags, but the peers' image is for other platforms"
            )

        if request.has_holder and action.is_resolution_by_cluster and self.refusal is None:
            reasons = {
                TagAction.RESOLVE_IMMUTABLE: f"the {self._noun} matches --immutable-tags",
                TagAction.RESOLVE_OUTAGE: f"{registry} is down",
                TagAction.RESOLVE_STALE: f"the last attempt got no digest from {registry} (--stale-tags)",
            }
            only_with_grant = ", and the pod needs a grant" if self.rule.needs_grant(self.name) else ""
            return ResolverPrediction(True, reasons[action] + only_with_grant)

        if is_down:
            reason = f"{registry} is down, and {self._describe_obstacle(request)}, so the pull would fail"
        elif request.has_holder and request.setting is TagSetting.STALE and self.rule.is_immutable(self.name):
            reason = "the tag matches --immutable-tags, but it recently led to content that no node has"
        elif request.is_digest:
            reason = f"{registry} checks the credential, and says whether it still has the image"
        else:
            reason = f"{registry} checks the credential, and says which image the tag means now"
        return ResolverPrediction(False, reason)

    def needs_registry_for_manifests(self) -> bool:
        """Return whether a registry that has resolved the name would send the manifests too."""
        return self.digest is None or self.rule.needs_registry(replace(self.name, reference=self.digest))

    def _describe_air_gap(self, request: TagRequest) -> str:
        """Say what the cluster does as the only resolver, whether or not the pull succeeds."""
        if request.setting is not TagSetting.IMMUTABLE:
            return "the tag does not match --immutable-tags, so the pull would fail in this air gap"
        if not request.has_holder:
            return f"this is an air gap, and no node has the {self._noun}"
        if request.is_digest:
            return "this is an air gap, so every pod may have the image"
        if self.lacks_platform:
            return f"this is an air gap, and no node has the tag for {own_platform()}"
        return f"this is an air gap, so the imports for {own_platform()} decide"

    # -- in an outage --

    def predict_outage(self) -> OutagePrediction:
        """Return for which pods the cluster would resolve the name if the registry were down. May wait for peers."""
        request = self._describe_request()
        if self.digest is None or not self._predict_action(request, is_down=True).is_resolution_by_cluster:
            return OutagePrediction("nobody", f"no pod could pull it, since {self._describe_obstacle(request)}")

        if self.refusal is not None:
            return OutagePrediction("nobody", f"no pod could pull it, since {self.refusal}")
        if not self.rule.needs_grant(self.name):
            option = "--shared-registry" if self.rule.is_shared(self.name) else "--immutable-tags"
            return OutagePrediction("everybody", f"every pod could pull it, since {option} covers it")
        return self._predict_by_grants(replace(self.name, reference=self.digest))

    def _predict_by_grants(self, image: Key) -> OutagePrediction:
        grants = self.rule.grants
        if grants.find(image, [EVERYBODY]):
            return OutagePrediction("everybody", "every pod could pull it, since it has a grant for everybody")

        pool = f"the node pool {grants.pool}" if grants.pool else "this node's pool"
        if grants.find(image, [NODE]):
            text = f"every pod of {pool} could pull it, and other pods need a grant for their own pool or pull secret"
            return OutagePrediction("pool", text, _EARN_GRANT)

        missing_grant = f"no node has confirmed a grant for everybody or for {pool}"
        if grants.pool is None:
            missing_grant = "no node has confirmed a grant for everybody, and this node's pool is not known yet"
        if not self.rule.checks_with_secret:
            text = f"no pod could pull it, since --check-with-secret is off, and {missing_grant}"
            return OutagePrediction("nobody", text, _EARN_GRANT)

        # A peer confirms the grant of a secret only to a node that knows this secret.
        text = f"only a pod whose pull secret has a grant could pull it, since {missing_grant}"
        if grants.own_grantees(image):
            known = "Some pull secret has a grant."
        else:
            known = "Without the secret, Rykte can't tell whether a peer has a grant for it."
        return OutagePrediction("secret", text, f"{known} {_EARN_GRANT}")

    def _describe_obstacle(self, request: TagRequest) -> str:
        """Say why the cluster does not resolve the name in an outage."""
        if self.refusal is not None and not request.has_other_protocol:
            return "the tag has moved to an image that no running mirror has"
        with_one_protocol = replace(request, has_other_protocol=False)
        if request.has_holder and self._predict_action(with_one_protocol, is_down=True).is_resolution_by_cluster:
            return "the cluster does not resolve this tag while its mirrors have different protocol versions"
        return f"no node can resolve the {self._noun}"

    # -- the imagined request --

    @property
    def _noun(self) -> str:
        return "digest" if isinstance(self.name.reference, Digest) else "tag"

    def _describe_request(self) -> TagRequest:
        return self.rule.describe_request(self.name, Entry.PLAIN, begins_pull=True, has_holder=self.digest is not None)

    def _predict_action(self, at_plain_entry: TagRequest, *, is_down: bool) -> TagAction:
        """Follow a request through both entries, as if the registry gave it no digest."""
        at_last_entry = replace(at_plain_entry, entry=Entry.LAST)
        action = decide_on_arrival(at_plain_entry)
        if action is TagAction.DECLINE:
            action = decide_on_arrival(at_last_entry)
        if action is not TagAction.CHECK:
            return action

        now = self.rule.clock()
        assumed_report = CheckReport(CheckResult.FAILS if is_down else CheckResult.UNKNOWN)
        attempt_at = self.rule.registries.health_of(self.name).stale_attempts.oldest_at(
            self.name, secret_id=None, now=now
        )
        facts = CheckFacts(assumed_report, has_outage=is_down, earlier_attempt_age_s=now - attempt_at)
        return decide_after_check(at_last_entry, facts)
