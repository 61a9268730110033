"""Tells an operator who would resolve a name, and who could pull it in an outage. It makes no check of the registry.

It gives an imagined request to `NameResolver.resolve`, as a pull gives a real one, and only puts the result into words.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from app.admin.documents import OutageAccess
from app.content.values import PullSecret
from app.grants.grantees import EVERYBODY, NODE, Grantee, grantee_of_hash
from app.grants.grants import Grants
from app.names.decision import CheckFacts, TagAction, TagRequest, decide_after_check
from app.names.policy import Policy
from app.names.request import NameRequest
from app.names.resolver import DeclinedName, NameResolver, ResolvedName, describe_pool
from app.oci.entry import Entry
from app.oci.key import Digest, Key, is_local_registry
from app.outages.result import CheckReport, CheckResult
from app.source import ChosenImage, Kind, Query

_EARN_GRANT = (
    "A pod can earn a grant by pulling the image from the working registry, onto a node that lacks it. To let every pod"
    " have it in an outage, list its repository in --shared-registry (chart: sharedRegistries)."
)
_NAME_WORKLOAD = "To test the secret of a workload, run `kubectl rykte explain TYPE/NAME`."
_NAME_POOL = "Tell Rykte which nodes have the same rights (chart: topology.poolLabels or topology.poolFromAPI)."


@dataclass(eq=False, kw_only=True)
class _ImaginedRequest(NameRequest):
    """A pod's request that gets no digest from the registry. Its image is chosen already."""

    image: ChosenImage | None
    is_down: bool
    is_on_new_node: bool
    #: The `hash_secret` of the pod's login, or None if it has none, or the mirror would not learn it.
    secret_hash: str | None

    def has_holder(self) -> bool:
        return self.image is not None

    def choose_image(self) -> ChosenImage | None:
        return self.image

    def find_grant(self, grants: Grants, image: Key, grantees: Sequence[Grantee]) -> Grantee | None:
        if self.is_on_new_node:
            return grants.find_for_new_node(image, grantees)
        return grants.find(image, grantees)

    def ask_for_login(self) -> PullSecret | None:
        # We have only the hash, which stands in for the password.
        return None if self.secret_hash is None else PullSecret(id="", password=self.secret_hash)

    def grantee_of(self, secret: PullSecret, image: Key) -> Grantee:
        return grantee_of_hash(secret.password, image)

    def check_registry(self, request: TagRequest) -> TagAction:
        name = self.query.key
        now = self.registries.clock()
        attempt_at = self.registries.health_of(name).stale_attempts.oldest_at(name, secret_id=None, now=now)
        report = CheckReport(CheckResult.FAILS if self.is_down else CheckResult.UNKNOWN)
        return decide_after_check(
            request, CheckFacts(report, has_outage=self.is_down, earlier_attempt_age_s=now - attempt_at)
        )


@dataclass(frozen=True, slots=True)
class PullPredictor:
    """Predicts a pull of one name on this node. Its methods may wait for peers."""

    names: NameResolver
    name: Key
    #: The image that the cluster would give for the name, or None if no node serves the name.
    image: ChosenImage | None
    #: Whether the pull is on another node like this one, which has no images and no grants.
    is_for_new_node: bool = False

    def resolve(self, *, is_down: bool, secret_hash: str | None = None) -> ResolvedName | DeclinedName:
        """Follow a request through both entries, as if the registry gave it no digest."""
        result = self._resolve_at(Entry.PLAIN, secret_hash, is_down=is_down)
        if isinstance(result, DeclinedName) and result.reason == "registry":
            return self._resolve_at(Entry.LAST, secret_hash, is_down=is_down)
        return result

    def resolve_for_pod(self, secret_hashes: Sequence[str]) -> ResolvedName | DeclinedName:
        """Follow a pod's attempt in an outage. The kubelet makes one pull for each login, until one works."""
        if not secret_hashes or not self.may_ask_for_secret():
            return self.resolve(is_down=True)

        for secret_hash in secret_hashes:
            result = self.resolve(is_down=True, secret_hash=secret_hash)
            if isinstance(result, ResolvedName):
                break
        return result

    def may_ask_for_secret(self) -> bool:
        """Return whether `NameRequest.ask_for_login` would get a pod's secret, as far as the hosts.toml shows that."""
        address = self.names.grants.read_routes().of(self.name.registry).last_address
        return self.names.policies.checks_with_secret and (address is None or is_local_registry(address))

    def _resolve_at(self, entry: Entry, secret_hash: str | None, *, is_down: bool) -> ResolvedName | DeclinedName:
        names = self.names
        request = _ImaginedRequest(
            Query(Kind.MANIFEST, self.name, begins_pull=True, entry=entry),
            None,
            names.policies,
            names.registries,
            names.images,
            image=self.image,
            is_down=is_down,
            is_on_new_node=self.is_for_new_node,
            secret_hash=secret_hash,
        )
        return names.resolve(request)

    # -- now --

    def describe_resolver(self, result: ResolvedName | DeclinedName, *, is_down: bool) -> str:
        """Say why the cluster or the registry would resolve the name. `result` is that of `resolve`."""
        registry = self.name.registry
        policy = self.names.policies.of(self.name)
        if resolved := as_resolved_for_some_pod(result):
            reasons = {
                TagAction.RESOLVE_IMMUTABLE: f"the {self._noun} matches --immutable-tags",
                TagAction.RESOLVE_OUTAGE: f"{registry} is down",
                TagAction.RESOLVE_STALE: f"the last attempt got no digest from {registry} (--stale-tags)",
            }
            return reasons[resolved.action] + (", and the pod needs a grant" if policy.needs_grant else "")

        assert isinstance(result, DeclinedName)
        if result.reason == "excluded" and self.image is not None:  # otherwise, the explanation has the reason already
            return result.text
        if result.reason == "other platform":
            return "the tag matches --immutable-tags, but the peers' image is for other platforms"
        if is_down:
            return f"{registry} is down, and {self._describe_obstacle(result)}, so the pull would fail"
        if policy is Policy.IMMUTABLE and self.names.resolutions.is_incomplete(self.name) and self.image is not None:
            return "the tag matches --immutable-tags, but it recently led to content that no node has"
        if isinstance(self.name.reference, Digest):
            return f"{registry} checks the credential, and says whether it still has the image"
        return f"{registry} checks the credential, and says which image the tag means now"

    # -- in an outage --

    def describe_outage(self, result: ResolvedName | DeclinedName) -> OutageAccess:
        """Say which pods could pull the image. `result` is that of `resolve` for a registry that is down."""
        if isinstance(result, DeclinedName) and result.would_be is None:
            return OutageAccess("nobody", f"no pod could pull it, since {self._describe_obstacle(result)}")

        assert self.image is not None
        if self.image.refusal is not None:
            return OutageAccess("nobody", f"no pod could pull it, since {self.image.refusal}")

        policy = self.names.policies.of(self.name)
        if not policy.needs_grant:
            option = "--immutable-tags" if policy.skips_registry else "--shared-registry"
            return OutageAccess("everybody", f"every pod could pull it, since {option} covers it")

        grantee = result.grantee if isinstance(result, ResolvedName) else None
        return self._describe_grants(replace(self.name, reference=self.image.digest), grantee)

    def _describe_grants(self, image: Key, grantee: Grantee | None) -> OutageAccess:
        """`grantee` is the one by which a pod without a secret would get the image."""
        grants = self.names.grants

        # A pull is content with the first grant that it finds, although another node may have a wider one.
        if grantee == EVERYBODY or (grantee and grants.find(image, [EVERYBODY])):
            return OutageAccess("everybody", "every pod could pull it, since it has a grant for everybody")

        # Without a pool, a grant from the kubelet's record counts only on the node that has it.
        if grantee == NODE and not grants.find_for_new_node(image, [NODE]):
            text = "every pod of this node could pull it, but its grant counts on no other, since it has no pool"
            return OutageAccess("pool", text, _NAME_POOL)

        nodes = describe_pool(grants.pool)
        if grantee:
            text = f"every pod of {nodes} could pull it, and other pods need a grant for their own pool or pull secret"
            return OutageAccess("pool", text, _EARN_GRANT)

        missing_grant = f"no node has confirmed a grant for everybody or for {nodes}"
        if not self.names.policies.checks_with_secret:
            text = f"no pod could pull it, since --check-with-secret is off, and {missing_grant}"
            return OutageAccess("nobody", text, _EARN_GRANT)

        # A peer confirms the grant of a secret only to a node that knows this secret.
        text = f"only a pod whose pull secret has a grant could pull it, since {missing_grant}"
        if grants.own_grantees(image):
            known = "Some pull secret has a grant. It may be one that no pod has any more."
        else:
            known = "Without the secret, Rykte can't tell whether a peer has a grant for it."
        return OutageAccess("secret", text, f"{known} {_NAME_WORKLOAD} {_EARN_GRANT}")

    def _describe_obstacle(self, declined: DeclinedName) -> str:
        """Say why the cluster resolves the name for no pod in an outage."""
        if declined.reason == "other protocol":
            return declined.text
        if self.image is not None and self.image.refusal is not None:
            return "the tag has moved to an image that no running mirror has"
        return f"no node can resolve the {self._noun}"

    @property
    def _noun(self) -> str:
        return "digest" if isinstance(self.name.reference, Digest) else "tag"


def as_resolved_for_some_pod(result: ResolvedName | DeclinedName) -> ResolvedName | None:
    """Return what a pod with a grant would get, or None if the cluster would decline every pod."""
    resolved = result if isinstance(result, ResolvedName) else result.would_be
    return resolved if resolved is not None and resolved.image.refusal is None else None
