"""Knows who may have an image while its registry can't say so: those to whom the registry has given it before.

Suppose that the registry is down, and a node has the private image `shop/web:2.0`. The shop's pods should start on
other nodes too, but another tenant's must not, and the registry can't tell us which pod is which. So the holders of an
image keep its *grants*. Each says that the registry has given this very `repository@digest` to a *grantee*:

| Grantee     | Stands for                 | Comes from                                                              |
| ----------- | -------------------------- | ----------------------------------------------------------------------- |
| `EVERYBODY` | all pods                   | a check without any credential (`public_images.py`)                     |
| `NODE`      | all pods of a *pool*       | a check with the node's header or certificate, an empty login, a record |
| a hash      | the pods with one secret   | a login with that secret (`logins.py`), a record                        |

A *record* is what the kubelet has noted about a pull (`app/hosts/kubelet.py`). A *pool* is the nodes that have the same
identity at a registry. A pod without a secret pulls with that identity, so another pool may have fewer rights.

Grants are labels of the image's target in containerd, so they survive a restart of the mirror, and are deleted with the
image. Those from records need no label, since the kubelet keeps them, and replaces the hash when a secret changes.
Peers find a grant as a claim (`claims.py`).

Each `image` here is a `Key` with a digest.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from app.background import BackgroundTask, in_turns
from app.content.store import ContentStore
from app.content.values import Image, PullSecret
from app.grants.claims import Claims
from app.hosts.exchange import GRANTS_FILE, POOL_FILE, load_kubelet_grants, load_pool
from app.hosts.kubelet import KubeletGrant, hash_secret
from app.hosts.watch import read_change_time
from app.limited_dict import LimitedDict
from app.oci.admission import Admission
from app.oci.key import Digest, Key, canonical_registry, is_local_registry

EVERYBODY = "everybody"
NODE = "node"
#: In place of a grantee: the cluster has given this node the image for its pool, so no secret in its record counts.
_UNPROVED_SECRETS = "unproved"

#: How often to look whether the kubelet's records, the pool or the cluster's keys have changed.
_POLL_INTERVAL_S = 2.0
#: Maximum number of images whose grants wait for the end of their pull.
_MAX_AWAITED_IMAGES = 1024


def grantee_of(secret: PullSecret, image: Key) -> str:
    """Return the grantee of the pods with this secret, which must not be empty."""
    return _grantee_of_hash(hash_secret(secret.username, secret.password or secret.identity_token), image)


def _grantee_of_hash(secret_hash: str, image: Key) -> str:
    # With the repository in it, the labels don't show which repositories have the same secret.
    return _short_hash(f"{image.repository_name} {secret_hash}")


def _label_prefix(image: Key) -> str:
    """Return what a grant's label has before its grantee. One manifest can be in several repositories."""
    return f"{_short_hash(image.repository_name)}."


def _claim_of_public_repository(repository_name: str) -> str:
    """Return the claim that some image of the repository is public. It is no grant, and opens no image."""
    return f"public {repository_name}"


def _short_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


@dataclass(eq=False)
class Grants:
    """This node's grants, and the search for those of its peers."""

    store: ContentStore
    claims: Claims
    admission: Admission
    #: The beginnings of the names that `--shared-registry` opens, such as `registry.example:5000/team/`.
    shared_prefixes: tuple[str, ...]
    exchange_dir: Path | None

    def __post_init__(self) -> None:
        #: The name of this node's pool, or None while it is unknown. Without `rykte mirror add --exchange-dir`, nobody
        #: is going to tell us, so all such nodes count as one pool.
        self.pool: str | None = None if self.exchange_dir else ""
        #: The kubelet's grants, by the digest of their image's config.
        self._recorded: dict[str, list[KubeletGrant]] = {}
        self._unsaved: LimitedDict[Key, set[str]] = LimitedDict(_MAX_AWAITED_IMAGES)
        self._polled_state: object = None
        self._task = BackgroundTask("reading grants", self._poll, retry_s=_POLL_INTERVAL_S)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._task.stop()

    # -- questions --

    def is_shared(self, name: Key) -> bool:
        """Return whether the operator lets every pod have this repository's images, so that they need no grant."""
        return f"{canonical_registry(name.registry)}/{name.repository}/".startswith(self.shared_prefixes)

    def is_advertised(self, image: Key) -> bool:
        """Return whether peers may learn the image's grants. Each node may have another registry on localhost."""
        return not is_local_registry(image.registry) and self.admission.exclusion_reason(image, True) is None

    def find(self, image: Key, grantees: Sequence[str]) -> str | None:
        """Return one of these grantees for which this node or a peer has a grant, or None. May wait for peers."""
        own_grantees = self.own_grantees(image)
        if grantee := next((grantee for grantee in grantees if grantee in own_grantees), None):
            return grantee

        if not self.is_advertised(image):
            return None
        grantees_by_claim = dict(self._claims_of(image, grantees))
        claim = self.claims.find(list(grantees_by_claim))
        return None if claim is None else grantees_by_claim[claim]

    def own_grantees(self, image: Key) -> set[str]:
        """Return the grantees of this node's own grants for the image."""
        assert isinstance(image.reference, Digest)
        content = self.store.contents.get(image.reference)
        if content is None:
            return set()

        prefix = _label_prefix(image)
        labelled = {grant.removeprefix(prefix) for grant in content.grants if grant.startswith(prefix)}
        recorded = set(self._recorded_grantees(image, image.reference))
        if _UNPROVED_SECRETS in labelled:
            recorded &= {NODE}
        return (labelled - {_UNPROVED_SECRETS}) | recorded

    def _recorded_grantees(self, image: Key, target: Digest) -> Iterator[str]:
        tree = self.store.inventory.trees.by_target.get(target)
        if tree is None or not self._recorded:
            return

        for digest in tree.parts:
            for grant in self._recorded.get(str(digest), ()):
                if grant.repository_name == image.repository_name:
                    yield NODE if grant.secret_hash is None else _grantee_of_hash(grant.secret_hash, image)

    def has_public_image_in(self, repository_name: str) -> bool:
        """Return whether some node has a grant for everybody to an image of the repository. May wait for peers."""
        inventory = self.store.inventory
        registry, _, repository = repository_name.partition("/")
        targets = [tree.target.digest for tree in inventory.trees.named_in((registry, repository))]
        of_targets = (image for target in in_turns(targets) for image in inventory.images_of(target))
        images = (image for image in of_targets if image.repository_name == repository_name)
        if any(EVERYBODY in self.own_grantees(image) for image in images):
            return True
        return self.claims.find([_claim_of_public_repository(repository_name)]) is not None

    def images_without_grant(self) -> list[Key]:
        """Return the images that need a grant in an outage, and for which this node has none. A peer may have one."""
        images = (image for image in self._own_images() if self.is_advertised(image) and not self.is_shared(image))
        return [image for image in images if not self.own_grantees(image)]

    def _own_images(self) -> Iterator[Key]:
        inventory = self.store.inventory
        targets = {image.target.digest for image in inventory.images()}
        return (image for target in in_turns(targets) for image in inventory.images_of(target))

    # -- in an outage --

    def admit_pod(self, image: Key, ask_for_secret: Callable[[], PullSecret | None]) -> str | None:
        """Find and keep a grant for a pod on this node. Return None if there is one, and otherwise what is missing.

        `ask_for_secret` returns None if we may not ask. May wait for peers, and for the pod's login.
        """
        # Try the grants that need no secret first, so that we see a secret only if we must.
        grantee = self.find(image, (EVERYBODY, NODE))
        secret = None if grantee else ask_for_secret()
        if secret is not None and not secret.is_empty:
            grantee = self.find(image, (grantee_of(secret, image),))
        if grantee is None:
            return _describe_missing_grant(secret, is_pool_known=self.pool is not None)

        # This node is going to be a holder, and the peer may go.
        self.record(image, grantee)

        # The pod may have a useless secret, which the kubelet is going to record as a valid one. That secret would then
        # open the image in other pools too.
        if grantee == NODE:
            self.record(image, _UNPROVED_SECRETS)
        return None

    # -- keeping grants --

    def record(self, image: Key, grantee: str) -> None:
        """Keep a grant. If the node lacks the image, that happens when containerd has stored it."""
        self._unsaved[image] = self._unsaved.get(image, set()) | {grantee}
        self._save(image)

    def record_image(self, name: Key, image: Image) -> None:
        """Call this when containerd has created or changed the record of this name."""
        self._save(replace(name, reference=image.target.digest))

    def _save(self, image: Key) -> None:
        assert isinstance(image.reference, Digest)
        if image in self._unsaved and image in self.store.inventory.images_of(image.reference):
            for grantee in self._unsaved.pop(image):
                self.store.save_grant(image.reference, _label_prefix(image) + grantee)

    # -- advertising them --

    def advertise(self, digest: Digest) -> None:
        """Bring the claims for a blob up to date. Call this when its names or grants change, or it is removed."""
        claims: dict[str, int | None] = {}
        for image in filter(self.is_advertised, self.store.inventory.images_of(digest)):
            grantees = self.own_grantees(image)
            if EVERYBODY in grantees:  # the others add nothing, and would fill the filter
                grantees = {EVERYBODY}
                claims[_claim_of_public_repository(image.repository_name)] = None

            # If each node has a token of its own, each grant is news to all, and a rollout would cause a broadcast for
            # each node. So a secret's grant is only as urgent as the news that one more node has the image.
            for claim, grantee in self._claims_of(image, list(grantees)):
                claims[claim] = None if grantee in (EVERYBODY, NODE) else image.fingerprint
        self.claims.replace(digest, claims)

    def _claims_of(self, image: Key, grantees: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yield the claim that stands for each grant, with its grantee. `NODE` has none while the pool is unknown."""
        for grantee in grantees:
            if grantee != NODE:
                yield f"grant {image} {grantee}", grantee
            elif self.pool is not None:
                yield f"grant {image} pool {self.pool}", grantee

    def _poll(self) -> float:
        """Advertise all grants anew if something has changed on which their claims depend."""
        directory = self.exchange_dir
        change_times = [read_change_time(f"{directory}/{name}") for name in (GRANTS_FILE, POOL_FILE) if directory]
        state = change_times, self.claims.access.disguise("")
        if state == self._polled_state:
            return _POLL_INTERVAL_S

        if directory is not None:
            self.pool = load_pool(directory)
            recorded = defaultdict(list)
            for grant in load_kubelet_grants(directory):
                recorded[grant.image_id].append(grant)
            self._recorded = dict(recorded)

        for target in in_turns({image.target.digest for image in self.store.inventory.images()}):
            self.advertise(target)
        self._polled_state = state
        return _POLL_INTERVAL_S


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
