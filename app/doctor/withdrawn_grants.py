"""Notices images whose pull secret has lost its grant, since the registry has refused that secret.

If the refusal was a mistake, the pod's retry works, and nothing else shows that it won't start in the next outage.
"""

from contextlib import suppress
from dataclasses import dataclass

from app.content.values import StoreError
from app.doctor.diagnosis import join_names
from app.doctor.grants import is_opened_by_option
from app.grants.grants import Grants
from app.names.policy import Policies
from app.oci.key import Digest, Key


@dataclass(frozen=True, slots=True)
class WithdrawnGrants:
    """Names the repositories of such images, and this node's pods that use them."""

    grants: Grants
    policies: Policies

    @property
    def problem(self) -> str:
        """Peers see this text, so it names no tag."""
        inventory = self.grants.store.inventory
        withdrawn = self.grants.images_with_withdrawn_grant()
        images = [image for image in withdrawn if not is_opened_by_option(image, inventory, self.policies)]
        if not images:
            return ""

        repositories = join_names(list({image.repository_name for image in images}))
        problem = f"the registry has refused a pull secret for {len(images)} of this node's images, from {repositories}"
        if pods := self._pods_that_use(images):
            problem += f"; they are used by {join_names(pods)}"
        return problem

    def _pods_that_use(self, images: list[Key]) -> list[str]:
        store = self.grants.store
        targets = {image.reference for image in images}

        def is_of_images(digest: Digest) -> bool:
            return digest in targets or not targets.isdisjoint(store.inventory.targets_containing(digest))

        with suppress(StoreError):  # the doctor reports containerd's failure by itself
            return list({f"pod/{pod.name}" for pod in store.sandboxes() if any(map(is_of_images, pod.images))})
        return []
