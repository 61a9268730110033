"""Notices what keeps a node from knowing who may have its private images in an outage.

Nothing fails while the registries work, so without these findings the operator would learn of it in the outage.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from app.background import in_turns
from app.content.inventory import Inventory
from app.doctor.diagnosis import join_names
from app.grants.grants import Grants
from app.hosts.exchange import load_kubelet_grants, load_pool, load_records_problem
from app.names.policy import Policies
from app.oci.key import Digest, Key

#: A new node may take this long to reach the API server and to get its labels.
POOL_TIMEOUT_S = 120.0
#: An image without a grant is reported only after this time, since the check that shows it to be public may be due.
GRANT_TIMEOUT_S = 600.0


@dataclass(frozen=True, slots=True)
class UnusableRecords:
    """Passes on what `rykte mirror add` has found wrong with the kubelet's records."""

    exchange_dir: Path | None

    @property
    def problem(self) -> str:
        return load_records_problem(self.exchange_dir) if self.exchange_dir else ""


class UnknownPool:
    """Notices that `rykte mirror add` has not told the mirror its node's pool."""

    def __init__(self, exchange_dir: Path | None, clock: Callable[[], float]) -> None:
        self._exchange_dir = exchange_dir
        self._clock = clock
        self._due_at = clock() + POOL_TIMEOUT_S

    @property
    def problem(self) -> str:
        if self._exchange_dir is None or self._clock() < self._due_at:
            return ""
        if load_pool(self._exchange_dir) is not None:
            return ""
        return f"the mirror finds no pool in {self._exchange_dir}"


class ImagesWithoutGrant:
    """Names the repositories of the images that this node may open to no pod in an outage."""

    def __init__(self, grants: Grants, policies: Policies, wall_clock: Callable[[], float]) -> None:
        self._grants = grants
        self._policies = policies
        self._inventory = grants.store.inventory
        self._wall_clock = wall_clock
        self._started_at = wall_clock()

    @property
    def problem(self) -> str:
        """Peers see this text. `images_without_grant` leaves out the excluded repositories, and we name no tag."""
        settled_before = self._wall_clock() - GRANT_TIMEOUT_S
        if self._started_at > settled_before:
            return ""

        new_targets = {image.target.digest for image in self._inventory.images() if image.created_at > settled_before}

        problems = []
        if images := self._describe(self._grants.images_without_grant(), new_targets):
            problems.append(f"this node has no grant for {images}")
            exchange_dir = self._grants.exchange_dir
            if exchange_dir is None or not load_kubelet_grants(exchange_dir):
                problems.append("it has no grants from the kubelet's records at all")

        # A grant outlives the rotation of its secret, and no node learns which secrets the pods have now.
        if images := self._describe(self._grants.images_only_for_secrets(), new_targets):
            problems.append(f"only pull secrets, which may have changed since, have grants for {images}")
        return "; ".join(problems)

    def _describe(self, images: list[Key], new_targets: set[Digest]) -> str:
        """Count those images that need a grant and are not new, and name their repositories. Empty if there is none."""
        repositories = [
            image.repository_name
            for image in in_turns(images)
            if image.reference not in new_targets and not is_opened_by_option(image, self._inventory, self._policies)
        ]
        return f"{len(repositories)} of its images, from {join_names(list(set(repositories)))}" if repositories else ""


def is_opened_by_option(image: Key, inventory: Inventory, policies: Policies) -> bool:
    """Return whether an option opens the image's digest or one of its tags. Its pods most likely use that name."""
    assert isinstance(image.reference, Digest)
    names = (
        name for name in (image, *inventory.tags(image.reference)) if name.repository_name == image.repository_name
    )
    return any(not policy.needs_grant and not policy.is_excluded for policy in map(policies.of, names))
