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

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from app.background import BackgroundTask, in_turns
from app.content.store import ContentStore
from app.content.values import Image
from app.grants.claims import Claims
from app.grants.grantees import EVERYBODY, NODE, Grantee, grantee_of_hash, parse_grantee, short_hash
from app.hosts.exchange import GRANTS_FILE, POOL_FILE, load_kubelet_grants, load_pool
from app.hosts.kubelet import KubeletGrant
from app.hosts.watch import read_change_time
from app.limited_dict import LimitedDict
from app.oci.admission import Admission
from app.oci.key import Digest, Key, is_local_registry

#: This label is no grant. It says that the cluster has given this node the image for its pool, so that no secret in the
#: kubelet's record counts.
_UNPROVED_SECRETS_LABEL = "unproved"

#: How often to look whether the kubelet's records, the pool or the cluster's keys have changed.
_POLL_INTERVAL_S = 2.0
#: Maximum number of images whose grants wait for the end of their pull.
_MAX_AWAITED_IMAGES = 1024


def _label_prefix(image: Key) -> str:
    """Return what a grant's label has before its grantee. One manifest can be in several repositories."""
    return f"{short_hash(image.repository_name)}."


def _claim_of_public_repository(repository_name: str) -> str:
    """Return the claim that some image of the repository is public. It is no grant, and opens no image."""
    return f"repository {repository_name} {EVERYBODY}"


@dataclass(eq=False)
class Grants:
    """This node's grants, and the search for those of its peers."""

    store: ContentStore
    claims: Claims
    admission: Admission
    exchange_dir: Path | None

    def __post_init__(self) -> None:
        #: The name of this node's pool, or None while it is unknown. Without `rykte mirror add --exchange-dir`, nobody
        #: is going to tell us, so all such nodes count as one pool.
        self.pool: str | None = None if self.exchange_dir else ""
        #: The kubelet's grants, by the digest of their image's config.
        self._recorded: dict[str, list[KubeletGrant]] = {}
        #: The labels that wait for their image, without their prefix.
        self._unsaved: LimitedDict[Key, set[str]] = LimitedDict(_MAX_AWAITED_IMAGES)
        self._polled_state: object = None
        self._task = BackgroundTask("reading grants", self._poll, retry_s=_POLL_INTERVAL_S)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._task.stop()

    # -- questions --

    def is_advertised(self, image: Key) -> bool:
        """Return whether peers may learn the image's grants. Each node may have another registry on localhost."""
        return not is_local_registry(image.registry) and self.admission.exclusion_reason(image, True) is None

    def find(self, image: Key, grantees: Sequence[Grantee]) -> Grantee | None:
        """Return one of these grantees for which this node or a peer has a grant, or None. May wait for peers."""
        own_grantees = self.own_grantees(image)
        if grantee := next((grantee for grantee in grantees if grantee in own_grantees), None):
            return grantee

        if not self.is_advertised(image):
            return None
        grantees_by_claim = dict(self._claims_of(image, grantees))
        claim = self.claims.find(list(grantees_by_claim))
        return None if claim is None else grantees_by_claim[claim]

    def own_grantees(self, image: Key) -> set[Grantee]:
        """Return the grantees of this node's own grants for the image."""
        assert isinstance(image.reference, Digest)
        if image.reference not in self.store.contents:
            return set()

        labels = self._labels_of(image)
        labelled = {grantee for label in labels if (grantee := parse_grantee(label))}
        recorded = set(self._recorded_grantees(image, image.reference))
        if _UNPROVED_SECRETS_LABEL in labels:
            recorded &= {NODE}
        return labelled | recorded

    def _labels_of(self, image: Key) -> set[str]:
        """Return the image's labels in its repository, without their prefix."""
        assert isinstance(image.reference, Digest)
        content = self.store.contents.get(image.reference)
        prefix = _label_prefix(image)
        return {label.removeprefix(prefix) for label in (content.grants if content else ()) if label.startswith(prefix)}

    def _recorded_grantees(self, image: Key, target: Digest) -> Iterator[Grantee]:
        tree = self.store.inventory.trees.by_target.get(target)
        if tree is None or not self._recorded:
            return

        for digest in tree.parts:
            for grant in self._recorded.get(str(digest), ()):
                if grant.repository_name == image.repository_name:
                    yield NODE if grant.secret_hash is None else grantee_of_hash(grant.secret_hash, image)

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
        """Return the images that this node shares, and for which it has no grant. A peer may have one."""
        return [image for image in self._own_images() if self.is_advertised(image) and not self.own_grantees(image)]

    def _own_images(self) -> Iterator[Key]:
        inventory = self.store.inventory
        targets = {image.target.digest for image in inventory.images()}
        return (image for target in in_turns(targets) for image in inventory.images_of(target))

    # -- keeping grants. If the node lacks the image, they are saved when containerd has stored it --

    def record(self, image: Key, grantee: Grantee) -> None:
        """Keep a grant that the registry has given to this node."""
        self._add_label(image, grantee)

    def record_copy(self, image: Key, grantee: Grantee) -> None:
        """Keep a grant that `find` has returned, since the peer that has it may go."""
        self._add_label(image, grantee)

    def record_admission(self, image: Key, grantee: Grantee) -> None:
        """Record that a pod of this node gets the image by a grant from `find`, and not from its registry."""
        self.record_copy(image, grantee)

        # The pod may have a useless secret, which the kubelet is going to record as a valid one. That secret would then
        # open the image in other pools too.
        if grantee == NODE:
            self._add_label(image, _UNPROVED_SECRETS_LABEL)

    def _add_label(self, image: Key, label: str) -> None:
        self._unsaved[image] = self._unsaved.get(image, set()) | {label}
        self._save(image)

    def record_image(self, name: Key, image: Image) -> None:
        """Call this when containerd has created or changed the record of this name."""
        self._save(replace(name, reference=image.target.digest))

    def _save(self, image: Key) -> None:
        assert isinstance(image.reference, Digest)
        if image in self._unsaved and image in self.store.inventory.images_of(image.reference):
            for label in self._unsaved.pop(image):
                self.store.save_grant(image.reference, _label_prefix(image) + label)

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

    def _claims_of(self, image: Key, grantees: Sequence[Grantee]) -> Iterator[tuple[str, Grantee]]:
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
