"""What a node does with its object in Kubernetes: follow its zone, and remove its start-up taint.

A cloud may set the zone's label after the mirror has started. Meanwhile, the node already serves content.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import structlog

from app.background import BackgroundTask
from app.config.config import Config
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource, server_of
from app.peers.tags import TAG_NAMES
from gossip.errors import UsageError
from gossip.membership import Membership

log = structlog.get_logger()

#: Seconds between two attempts of `NodeSetup`. The wait doubles after an error, and once the taint is removed.
_MIN_SETUP_INTERVAL_S = 1.0
_MAX_SETUP_INTERVAL_S = 60.0
#: Source: Kubernetes, "Well-Known Labels, Annotations and Taints".
_ZONE_LABEL = "topology.kubernetes.io/zone"


@dataclass
class NodeSetup:
    """Passes each new zone of the node to `use_tags`, and removes the taint once the mirror `is_ready`."""

    api: KubernetesApi
    resource: Resource
    use_tags: Callable[[Mapping[str, str]], None] | None
    taint: str | None
    is_ready: Callable[[], bool]
    wait_s: float = _MIN_SETUP_INTERVAL_S

    def __post_init__(self) -> None:
        self._backoff_s = self.wait_s
        self._tags: Mapping[str, str] = {}
        self._problem = ""  # the last one that was logged
        self._task = BackgroundTask("node setup", self.run, retry_s=_MAX_SETUP_INTERVAL_S)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._task.stop()
        self.api.close()

    def step(self) -> bool:
        """Do what can be done now, and return whether the taint is gone. Blocks. Raises `KubernetesError`."""
        taint = self.taint if self.is_ready() else None
        # While the mirror gets ready, the attempts are frequent. A known zone needs no request then.
        if taint is None and (self.use_tags is None or (self.taint and self._tags)):
            return self.taint is None
        found = self.api.get(self.resource)
        if found is None:
            raise KubernetesError(f"{self.resource} does not exist: is --node-name the node's name in Kubernetes?")
        if self.use_tags is not None and (tags := zone_tag(found)) and tags != self._tags:
            self.use_tags(tags)
            self._tags = tags
        if taint is not None:
            if operations := without_taint(found, taint):
                self.api.patch(self.resource, operations)
                log.info("start-up taint removed", taint=taint, node=self.resource.name)
            self.taint = None
        return self.taint is None

    def run(self) -> float | None:
        """Make one attempt. Returns the seconds until the next one, or None if all is done."""
        try:
            if not self.step():
                self._backoff_s = self.wait_s
                return self.wait_s  # check often: other pods can't start until the taint is removed
            if self.use_tags is None:
                return None
        except KubernetesError as error:
            if str(error) != self._problem:
                self._problem = str(error)
                log.warning("can't use the node's object in Kubernetes", reason=self._problem)
        self._backoff_s = min(2.0 * self._backoff_s, _MAX_SETUP_INTERVAL_S)
        return self._backoff_s


def node_setup(config: Config, membership: Membership, is_ready: Callable[[], bool]) -> NodeSetup:
    """Return the setup that the options ask for. Raises `KubernetesError` outside of a pod."""
    return NodeSetup(
        KubernetesApi(server_of(os.environ)),
        Resource("nodes", config.node_name),
        use_tags=partial(add_tags, membership) if config.node_labels_from_api else None,
        taint=config.startup_taint,
        is_ready=is_ready,
    )


def add_tags(membership: Membership, found: Mapping[str, str]) -> None:
    """Add or replace the gossip tags `found`. A Serf agent's other tags don't change."""
    given = {tag: value for tag, value in membership.local().tags.items() if tag in TAG_NAMES}
    try:
        membership.set_tags({**given, **found})
    except UsageError as error:  # a Serf agent may have large tags of its own
        log.warning("the node's zone can't be announced", reason=str(error))


def zone_tag(document: Mapping[str, Any]) -> dict[str, str]:
    """Return the gossip tag `zone` that a node's label stands for; empty if there is none."""
    zone = (document["metadata"].get("labels") or {}).get(_ZONE_LABEL)
    return {"zone": zone} if zone else {}


def without_taint(document: Mapping[str, Any], key: str) -> list[dict[str, Any]]:
    """Return the JSON patch that removes a node's taints with this key; empty if there are none.

    The API server refuses the patch if a taint has changed or moved since. So no other taint is ever removed.
    """
    operations: list[dict[str, Any]] = []
    for index, taint in reversed(list(enumerate(document["spec"].get("taints") or ()))):
        if taint["key"] == key:
            path = f"/spec/taints/{index}"
            operations += [{"op": "test", "path": path, "value": taint}, {"op": "remove", "path": path}]
    return operations
