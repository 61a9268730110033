"""Knows who may have an image while its registry can't say so: those to whom the registry has given it before.

Suppose that the registry is down, and a node has the private image `shop/web:2.0`. The shop's pods should start on
other nodes too, but another tenant's must not, and the registry can't tell us which pod is which. So the holders of an
image keep its *grants*. Each says that the registry has given this very `repository@digest` to a *grantee*:

| Grantee     | Stands for                 | Comes from                                                              |
| ----------- | -------------------------- | ----------------------------------------------------------------------- |
| `EVERYBODY` | all pods                   | a check without any credential (`public_images.py`)                     |
| `NODE`      | all pods of a *pool*       | a check with the node's header or certificate, an empty login, a record |
| `login-…`   | all pods of equal nodes    | the same check or empty login, on a node without a pool (see below)     |
| a hash      | the pods with one secret   | a login with that secret (`logins.py`), a record                        |

A *record* is what the kubelet has noted about a pull (`app/hosts/kubelet.py`). A *pool* is the nodes that have the same
identity at a registry. A pod without a secret pulls with that identity, so another pool may have fewer rights.

Nodes without a known pool may have different cloud identities, and a record does not say whether the kubelet has used
one. So there, a record's `NODE` counts only on its own node. A check and an empty login do show what the pull needed:
at most the *node login*, which containerd adds by itself (`app/hosts/routes.py`). Their grant therefore counts on all
nodes without a pool that have the same login, or on all of them if there was none. The label names that login, so a
later change of it opens nothing. Callers just ask for `NODE`, which covers the logins.

Grants are labels of the image's target in containerd, so they survive a restart of the mirror, and are deleted with the
image. Those from records need no label, since the kubelet keeps them, and replaces the hash when a secret changes.
Peers find a grant as a claim (`claims.py`). A secret's grant ends early if the registry refuses that secret.

Each `image` here is a `Key` with a digest.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import gevent

from app.background import BackgroundTask, in_turns
from app.content.store import ContentStore
from app.content.values import Image
from app.grants.claims import Claims
from app.grants.grantees import (
    EVERYBODY,
    NO_LOGIN,
    NODE,
    UNKNOWN_LOGIN,
    Grantee,
    LoginGrantee,
    SecretGrantee,
    grantee_of_hash,
    grantee_of_login,
    is_login,
    is_secret,
    parse_grantee,
    short_hash,
)
from app.hosts.exchange import GRANTS_FILE, POOL_FILE, ROUTES_FILE, load_kubelet_grants, load_pool
from app.hosts.kubelet import KubeletGrant
from app.hosts.routes import Routes
from app.hosts.watch import read_change_time
from app.limited_dict import LimitedDict
from app.oci.admission import Admission
from app.oci.key import Digest, Key, is_local_registry
from app.signals import Signal

#: This label is no grant. It says that the cluster has given this node the image for its pool, so that no secret in the
#: kubelet's record counts.
_UNPROVED_SECRETS_LABEL = "unproved"
#: A secret's grantee follows. This label overrules that grant, also if it comes from a record, which we can't delete.
_WITHDRAWN_LABEL = "withdrawn-"

#: How often to look whether the kubelet's records, the pool, the routes or the cluster's keys have changed.
_POLL_INTERVAL_S = 2.0
#: How long the doctor waits for peers to confirm one grant.
_DOCTOR_WAIT_S = 0.5
#: Maximum number of images whose grants wait for the end of their pull.
_MAX_AWAITED_IMAGES = 1024


def _label_prefix(image: Key) -> str:
    """Return what a grant's label has before its grantee. One manifest can be in several repositories."""
    return f"{short_hash(image.repository_name)}."


def _withdrawn_grantees(labels: Collection[str]) -> set[SecretGrantee]:
    withdrawals = (label for label in labels if label.startswith(_WITHDRAWN_LABEL))
    return {SecretGrantee(label.removeprefix(_WITHDRAWN_LABEL)) for label in withdrawals}


def _claim_of_public_repository(repository_name: str) -> str:
    """Return the claim that some image of the repository is public. It is no grant, and opens no image."""
    return f"repository {repository_name} {EVERYBODY}"


def _claim_of_secret_in_repository(repository_name: str, grantee: SecretGrantee) -> str:
    """Return the claim that the secret has a grant for some image of the repository. It opens no image."""
    return f"repository {repository_name} {grantee}"


@dataclass(eq=False)
class Grants:
    """This node's grants, and the search for those of its peers."""

    store: ContentStore
    claims: Claims
    admission: Admission
    exchange_dir: Path | None
    #: Without routes, the node's login is unknown.
    read_routes: Callable[[], Routes] = Routes

    def __post_init__(self) -> None:
        #: The grants of one of this node's images may have changed.
        self.changed: Signal[[]] = Signal()
        #: The name of this node's pool, "" if it has no known pool, or None until `rykte mirror add` has told us.
        #: Without an exchange directory, nobody is going to.
        self.pool: str | None = None if self.exchange_dir else ""
        #: The kubelet's grants, by the digest of their image's config.
        self._recorded: dict[str, list[KubeletGrant]] = {}
        #: The labels that wait for their image, without their prefix.
        self._unsaved: LimitedDict[Key, set[str]] = LimitedDict(_MAX_AWAITED_IMAGES)
        self._polled_state: object = None
        self._file_change_times: list[int | None] = []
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
        """Return one of these grantees for which this node or a peer has a grant, or None. May wait for peers.

        For `NODE`, the result may be a login that covers this node.
        """
        own_grantees = self.own_grantees(image)
        if grantee := next((grantee for grantee in grantees if grantee in own_grantees), None):
            return grantee
        return self.find_at_peers(image, grantees)

    def find_for_new_node(self, image: Key, grantees: Sequence[Grantee]) -> Grantee | None:
        """Like `find` on a node of this pool and login that has no images, and to which this node is a peer."""
        if not self.is_advertised(image):
            return None

        offered = self.own_grantees(image)
        has_shared_login = self.pool == "" and not self._known_logins(image).isdisjoint(self._covering_logins(image))
        if not self.pool and not has_shared_login:
            offered -= {NODE}
        return next((grantee for grantee in grantees if grantee in offered), None) or self.find_at_peers(
            image, grantees
        )

    def find_at_peers(self, image: Key, grantees: Sequence[Grantee]) -> Grantee | None:
        """Like `find`, but without this node's own grants."""
        if not self.is_advertised(image):
            return None
        if NODE in grantees and self.pool == "":
            grantees = [*grantees, *self._covering_logins(image)]

        grantees_by_claim = dict(self._claims_of(image, grantees))
        claim = self.claims.find(list(grantees_by_claim))
        return None if claim is None else grantees_by_claim[claim]

    def node_login(self, image: Key) -> LoginGrantee:
        """Return the login that this node has now for the image's registry. Reads files."""
        return grantee_of_login(self.read_routes().node_login(image.registry), image)

    def _covering_logins(self, image: Key) -> list[LoginGrantee]:
        """Return the logins whose grants count on this node, if it has no pool."""
        return [NO_LOGIN, self.node_login(image)]

    def own_grantees(self, image: Key) -> set[Grantee]:
        """Return the grantees of this node's own grants for the image, with `NODE` in place of a login."""
        assert isinstance(image.reference, Digest)
        if image.reference not in self.store.contents:
            return set()

        labels = self._labels_of(image)
        labelled = {NODE if is_login(grantee) else grantee for label in labels if (grantee := parse_grantee(label))}
        recorded = set(self._recorded_grantees(image, image.reference))
        if _UNPROVED_SECRETS_LABEL in labels:
            recorded &= {NODE}
        return (labelled | recorded) - _withdrawn_grantees(labels)

    def secret_grantees(self, image: Key) -> list[SecretGrantee]:
        """Return the secrets among the `own_grantees`."""
        return list(filter(is_secret, self.own_grantees(image)))

    def may_have_grant_in(self, name: Key, grantee: SecretGrantee) -> bool:
        """Return whether some node seems to have a grant of this secret in the name's repository. Asks nobody."""
        claim = _claim_of_secret_in_repository(name.repository_name, grantee)
        return self.claims.is_own(claim) or self.claims.is_in_some_filter([claim])

    def shared_grantees(self, image: Key) -> set[Grantee]:
        """Like `own_grantees`, but without a grant that counts only on this node."""
        if self.pool or self._known_logins(image):
            return self.own_grantees(image)
        return self.own_grantees(image) - {NODE}

    def _known_logins(self, image: Key) -> set[LoginGrantee]:
        """Return the logins for which this node has a grant that it can share."""
        return {label for label in self._labels_of(image) if is_login(label)} - {UNKNOWN_LOGIN}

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

    def images_only_for_secrets(self) -> list[Key]:
        """Return the images that this node shares, and for which all its grants are those of pull secrets."""
        images = filter(self.is_advertised, self._own_images())
        return [image for image in images if (grantees := self.own_grantees(image)) and all(map(is_secret, grantees))]

    def images_closed_to_other_nodes(self) -> list[Key]:
        """Return the images that all pods of this node may have, but those of an equal node not, for lack of a pool."""
        if self.pool != "":
            return []

        closed = []
        for image in filter(self.is_advertised, self._own_images()):
            if NODE not in self.own_grantees(image) or self.shared_grantees(image) & {EVERYBODY, NODE}:
                continue
            claims = dict(self._claims_of(image, [EVERYBODY, *self._covering_logins(image)]))
            if not self.claims.is_in_some_filter(list(claims)):
                closed.append(image)
        return closed

    def images_with_withdrawn_grant(self) -> list[Key]:
        """Return the images whose secret has lost its grant here, and no node has earned it again. May block."""
        images = []
        for image in filter(self.is_advertised, self._own_images()):
            withdrawn = _withdrawn_grantees(self._labels_of(image))
            if not withdrawn or self.shared_grantees(image) & {EVERYBODY, NODE}:
                continue
            if not all(self._is_soon_confirmed(image, grantee) for grantee in withdrawn):
                images.append(image)
        return images

    def _is_soon_confirmed(self, image: Key, grantee: Grantee) -> bool:
        # Among thousands of filters, some match by mistake. And a dead peer must not hold up the doctor's report.
        with gevent.Timeout(_DOCTOR_WAIT_S, exception=False):
            return self.find_at_peers(image, [grantee]) is not None
        return False

    def _own_images(self) -> Iterator[Key]:
        inventory = self.store.inventory
        targets = {image.target.digest for image in inventory.images()}
        return (image for target in in_turns(targets) for image in inventory.images_of(target))

    # -- keeping grants. If the node lacks the image, they are saved when containerd has stored it --

    def record(self, image: Key, grantee: Grantee) -> None:
        """Keep a grant that the registry has given to this node. `NODE` means that the node login was enough."""
        if grantee == NODE and not self.pool:
            grantee = self.node_login(image)
        self._add_label(image, grantee)

    def record_copy(self, image: Key, grantee: Grantee) -> None:
        """Keep a grant that `find` has returned, since the peer that has it may go."""
        # Without a pool, `NODE` is one of our own grants, and may come from a record. As a label, it would pass for one
        # that `_add_login_to_old_label` may share.
        if grantee == NODE and not self.pool:
            grantee = UNKNOWN_LOGIN
        self._add_label(image, grantee)

    def record_admission(self, image: Key, grantee: Grantee) -> None:
        """Record that a pod of this node gets the image by a grant from `find`, and not from its registry."""
        self.record_copy(image, grantee)

        # The pod may have a useless secret, which the kubelet is going to record as a valid one. That secret would then
        # open the image in other pools too.
        if grantee == NODE or is_login(grantee):
            self._add_label(image, _UNPROVED_SECRETS_LABEL)

    def withdraw(self, image: Key, grantee: SecretGrantee) -> None:
        """End this secret's grant for as long as this node has the image (`app/names/withdrawals.py`)."""
        self._add_label(image, _WITHDRAWN_LABEL + grantee)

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

    def _add_login_to_old_label(self, image: Key) -> None:
        """Give a login to the label `NODE`, which 0.1.0-rc.5 has saved on nodes without a pool too."""
        labels = self._labels_of(image)
        if NODE not in labels or any(map(is_login, labels)):
            return

        # The label stays as it is until we know the login.
        routes = self.read_routes()
        login = grantee_of_login(routes.node_login(image.registry), image)
        if login == UNKNOWN_LOGIN:
            return

        # A copy may stem from the record of a peer with another cloud identity. That release has made one for each pod
        # that it has admitted, and in place of a check with the node's credential, which is now made after all.
        may_be_copy = _UNPROVED_SECRETS_LABEL in labels or any(
            host.gets_credential for host in routes.of(image.registry).hosts
        )
        self._add_label(image, UNKNOWN_LOGIN if may_be_copy else login)

    # -- advertising them --

    def advertise(self, digest: Digest) -> None:
        """Bring the claims for a blob up to date. Call this when its names or grants change, or it is removed."""
        claims: dict[str, int | None] = {}
        for image in filter(self.is_advertised, self.store.inventory.images_of(digest)):
            grantees = self.own_grantees(image) | self._known_logins(image)
            if EVERYBODY in grantees:  # the others add nothing, and would fill the filter
                grantees = {EVERYBODY}
                claims[_claim_of_public_repository(image.repository_name)] = None

            # If each node has a token of its own, each grant is news to all, and a rollout would cause a broadcast for
            # each node. So the grant of a secret or login is only as urgent as the news of one more holder.
            for claim, grantee in self._claims_of(image, grantees):
                claims[claim] = None if grantee in (EVERYBODY, NODE, NO_LOGIN) else image.fingerprint
            for secret in filter(is_secret, grantees):
                claims[_claim_of_secret_in_repository(image.repository_name, secret)] = image.fingerprint

        self.claims.replace(digest, claims)
        if claims:
            self.changed.send()

    def _claims_of(self, image: Key, grantees: Collection[Grantee]) -> Iterator[tuple[str, Grantee]]:
        """Yield the claim for each grant that can count on both this node and a peer, with its grantee."""
        for grantee in grantees:
            if grantee == NODE:
                if self.pool:
                    yield f"grant {image} pool {self.pool}", grantee
            elif is_login(grantee):
                # After a rollback, 0.1.0-rc.5 claims each label by its plain name, also `UNKNOWN_LOGIN`.
                if self.pool == "" and grantee != UNKNOWN_LOGIN:
                    yield f"grant {image} no pool {grantee}", grantee
            else:
                yield f"grant {image} {grantee}", grantee

    def _poll(self) -> float:
        """Advertise all grants anew if something has changed on which their claims depend."""
        if self.exchange_dir is not None:
            self._load_changed_files(self.exchange_dir)

        state = self._file_change_times, self.claims.access.disguise(""), self.store.listed.is_set()
        if state == self._polled_state:
            return _POLL_INTERVAL_S

        if self.pool == "":
            for image in self._own_images():
                self._add_login_to_old_label(image)

        for target in in_turns({image.target.digest for image in self.store.inventory.images()}):
            self.advertise(target)
        self._polled_state = state
        return _POLL_INTERVAL_S

    def _load_changed_files(self, directory: Path) -> None:
        change_times = [read_change_time(f"{directory}/{name}") for name in (GRANTS_FILE, POOL_FILE, ROUTES_FILE)]
        if change_times == self._file_change_times:
            return

        self.pool = load_pool(directory)
        recorded = defaultdict(list)
        for grant in load_kubelet_grants(directory):
            recorded[grant.image_id].append(grant)
        self._recorded = dict(recorded)
        self._file_change_times = change_times
