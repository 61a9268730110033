"""Resolves a name in the cluster, or says why not. `NameResolver.resolve` is the whole rule, from top to bottom.

It asks three questions, and the first "no" declines the request:

1. May the cluster resolve this name now? That depends on its policy (`policy.py`), and on checks (`decision.py`).
2. To which image (`images.py`)?
3. May this pod have that image (`app/grants`)?

All that it must find out from the registry, the holders or the client, it asks of the `NameRequest`. So
`rykte explain` runs the same rule with an imagined request. Resolving records no result: the caller tells
`NameRecorder` what it has responded.
"""

from dataclasses import dataclass, replace
from typing import Literal

from app.content.values import PullSecret
from app.grants.grantees import EVERYBODY, NODE, Grantee
from app.grants.grants import Grants
from app.names.decision import TagAction, TagRequest, decide_on_arrival
from app.names.images import ImageChooser
from app.names.policy import Policies, Policy
from app.names.request import NameRequest, SecretSource
from app.names.resolutions import ClusterResolutions
from app.oci.entry import Entry
from app.oci.key import Digest, Key
from app.oci.platform import own_platform
from app.outages.registries import Registries
from app.source import BuildUnknown, ChosenImage, Query

#: Who gets the name instead of the cluster, or what the cluster lacks.
type Reason = Literal[
    "excluded",  # by an option
    "registry",  # it resolves the name, which is the usual case
    "other protocol",  # a member may have a later image, and can't be asked
    "no holder",
    "unknown build",  # in an air gap, one of the tag's images can't be read
    "other platform",
    "no grant",
    "refused before",  # the same pull has got "no grant" at the plain entry
    "old image",  # the image may not be the latest
]


@dataclass(frozen=True, slots=True)
class ResolvedName:
    """The cluster resolves the name to this image."""

    action: TagAction
    image: ChosenImage
    #: By whose grant the pod gets the image. Under a policy that needs none, there is none.
    grantee: Grantee | None = None


@dataclass(frozen=True, slots=True)
class DeclinedName:
    """The client must ask its next host."""

    reason: Reason
    #: A clause for the log, and for the pod's events.
    text: str
    #: What the cluster would have given, if it has got that far.
    would_be: ResolvedName | None = None


@dataclass(frozen=True, slots=True)
class NameResolver:
    """Resolves the names that this node's clients request. Pass no queries of other mirrors."""

    policies: Policies
    registries: Registries
    images: ImageChooser
    grants: Grants
    resolutions: ClusterResolutions

    def request_of(self, query: Query, client: SecretSource | None) -> NameRequest:
        """Return the request of a real client, for `resolve`."""
        return NameRequest(query, client, self.policies, self.registries, self.images)

    def resolve(self, request: NameRequest) -> ResolvedName | DeclinedName:
        """Return who resolves the requested name. May wait for checks, for peers, and for the client's login."""
        name = request.query.key
        policy = self._policy_of_pull(name)
        if policy.is_excluded:
            return DeclinedName("excluded", self.policies.exclusion_reason(name))

        # The cluster steps in if the policy skips the registry, or if checks show that the registry can't decide.
        action = self._decide_who_resolves(request, policy)
        if not action.is_resolution_by_cluster:
            return _leave_to_registry(name, action)

        try:
            image = request.choose_image()
        except BuildUnknown as error:  # nodes do have the tag, so the usual advice to import the image would mislead
            return DeclinedName("unknown build", f"can't tell which of this tag's images is right: {error}")
        if image is None:
            return DeclinedName("no holder", "no node delivers it")

        # Some builds add platforms to a tag later. If we served the peers' older index, this node's pull would fail
        # for ever, although the registry may have the right image by now.
        if policy.skips_registry and image.lacks_platform:
            advice = "; import it for this platform" if policy is Policy.AIR_GAP else ""
            text = f"the peers' image has no manifest for the platform {own_platform()}{advice}"
            return DeclinedName("other platform", text)

        # The image is chosen first. An older one for which the pod has a grant would be the wrong image.
        result: ResolvedName | DeclinedName = ResolvedName(action, image)
        if policy.needs_grant:
            result = self._require_grant(request, ResolvedName(action, image))
        if isinstance(result, ResolvedName) and image.refusal is not None:
            return DeclinedName("old image", str(image.refusal), would_be=result)
        return result

    def _policy_of_pull(self, name: Key) -> Policy:
        """Return the name's policy, or a weaker one while the cluster's image is incomplete (`resolutions.py`)."""
        # In an air gap, no registry could give a better digest, and a tag that waited for one would only be refused.
        # Case: `test_an_incomplete_image_in_an_air_gap`.
        policy = self.policies.of(name)
        if policy is Policy.IMMUTABLE and self.resolutions.is_incomplete(name):
            return Policy.SHARED_AND_STALE
        return policy

    def _decide_who_resolves(self, request: NameRequest, policy: Policy) -> TagAction:
        """Return an action that declines or resolves."""
        query = request.query
        name = query.key
        facts = TagRequest(
            query.entry,
            policy,
            begins_pull=query.begins_pull,
            has_holder=request.has_holder(),
            real_names_are_failing=self.registries.fails_real_names(name),
            registry_hangs=self.registries.hangs(name),
            is_single_entry_with_one_host=query.entry is Entry.SINGLE and self.registries.checker.has_one_host(name),
            has_other_protocol=self.images.directory.has_other_protocol,
            is_digest=isinstance(name.reference, Digest),
        )
        action = decide_on_arrival(facts)
        return request.check_registry(facts) if action is TagAction.CHECK else action

    def _require_grant(self, request: NameRequest, resolved: ResolvedName) -> ResolvedName | DeclinedName:
        """Add the grantee by which the pod may have the image, or say which grants it lacks."""
        # Before its name is resolved, a pull has logged in only if the plain entry has sought its grant in vain. That
        # refusal is on record, and another search would lack the secret, and so name a wrong cause.
        if request.has_logged_in_before:
            return DeclinedName("refused before", "the pod has no grant for this image")

        # Try the grants that need no secret first, so that we see a secret only if we must.
        image = replace(request.query.key, reference=resolved.image.digest)
        grantee = request.find_grant(self.grants, image, (EVERYBODY, NODE))
        secret = None if grantee else request.ask_for_login()
        if secret is not None and not secret.is_empty:
            grantee = request.find_grant(self.grants, image, (request.grantee_of(secret, image),))

        if grantee is None:
            text = _describe_missing_grant(secret, self.grants.pool)
            return DeclinedName("no grant", text, would_be=resolved)
        return replace(resolved, grantee=grantee)


def _leave_to_registry(name: Key, action: TagAction) -> DeclinedName:
    if action is TagAction.DECLINE_FOR_OTHER_PROTOCOL:
        text = "the cluster does not resolve this tag while its mirrors have different protocol versions"
        return DeclinedName("other protocol", text)
    if isinstance(name.reference, Digest):
        return DeclinedName("registry", "the registry approves this pull")
    return DeclinedName("registry", "the registry resolves this tag")


def describe_pool(pool: str | None) -> str:
    """Name the nodes whose grants count on a node with this `Grants.pool`."""
    if pool is None:
        return "this node (its pool is not known yet)"
    return f"the node pool {pool}" if pool else "the nodes with this node's login"


def _describe_missing_grant(secret: PullSecret | None, pool: str | None) -> str:
    """Say which grants were sought in vain. The text is for the pod's events and for `rykte pulls`."""
    if secret is None:
        rest = "and the mirror may not ask for the pod's pull secret"
    elif secret.is_unreadable:
        rest = "and the mirror can't read the pod's pull secret"
    elif secret.is_empty:
        rest = "and the pod has no pull secret"
    else:
        rest = "nor for the pod's pull secret"
    return f"no node has confirmed a grant of this image for everybody or for {describe_pool(pool)}, {rest}"
