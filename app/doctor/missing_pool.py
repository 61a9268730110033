"""Notices images that would start on other nodes in an outage, if only this node had a pool."""

from collections.abc import Callable

from app.background import in_turns
from app.doctor.diagnosis import join_names
from app.doctor.grants import GRANT_TIMEOUT_S, is_opened_by_option
from app.grants.grantees import UNKNOWN_LOGIN
from app.grants.grants import Grants
from app.names.policy import Policies


class MissingPool:
    """Names the repositories of the images whose grant for all pods counts only on this node."""

    def __init__(self, grants: Grants, policies: Policies, wall_clock: Callable[[], float]) -> None:
        self._grants = grants
        self._policies = policies
        self._wall_clock = wall_clock
        self._started_at = wall_clock()

    @property
    def problem(self) -> str:
        """Peers see this text, so it names no tag."""
        # A public image has only the kubelet's record until its check is due. And a lone node has nobody to share with.
        checked_if_before = self._wall_clock() - GRANT_TIMEOUT_S
        if self._started_at > checked_if_before or self._grants.claims.directory.cluster_size < 2:
            return ""

        inventory = self._grants.store.inventory
        unchecked = {record.target.digest for record in inventory.images() if record.created_at > checked_if_before}
        closed = self._grants.images_closed_to_other_nodes()
        images = [
            image
            for image in in_turns(closed)
            if image.reference not in unchecked and not is_opened_by_option(image, inventory, self._policies)
        ]
        if not images:
            return ""

        repositories = join_names(list({image.repository_name for image in images}))
        problem = f"only this node can use its grants for {len(images)} of its images, from {repositories}"
        one_image_by_registry = {image.registry: image for image in images}
        unknown = [
            name for name, image in one_image_by_registry.items() if self._grants.node_login(image) == UNKNOWN_LOGIN
        ]
        if unknown:
            problem += f"; Rykte can't read which credentials containerd sends to {join_names(unknown)}"
        return problem
