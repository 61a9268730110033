"""Watches the zone in the labels of the mirror's Node in Kubernetes.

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

#: Seconds between two requests of `ZoneWatcher`. The wait doubles each time.
_MIN_ZONE_INTERVAL_S = 1.0
_MAX_ZONE_INTERVAL_S = 60.0
#: Source: Kubernetes, "Well-Known Labels, Annotations and Taints".
_ZONE_LABEL = "topology.kubernetes.io/zone"


@dataclass
class ZoneWatcher:
    """Passes each new zone of the node to `use_tags`."""

    api: KubernetesApi
    resource: Resource
    use_tags: Callable[[Mapping[str, str]], None]

    def __post_init__(self) -> None:
        self._wait_s = _MIN_ZONE_INTERVAL_S
        self._tags: Mapping[str, str] = {}
        self._problem = ""  # the last one that was logged
        self._task = BackgroundTask("zone", self.run, retry_s=_MAX_ZONE_INTERVAL_S)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._task.stop()

    def step(self) -> None:
        """Read the zone once. Blocks. Raises `KubernetesError`."""
        found = self.api.get(self.resource)
        if found is None:
            raise KubernetesError(f"{self.resource} does not exist: is --node-name the node's name in Kubernetes?")
        if (tags := zone_tag(found)) and tags != self._tags:
            self.use_tags(tags)
            self._tags = tags

    def run(self) -> float:
        """Make one attempt. Returns the seconds until the next one."""
        try:
            self.step()
        except KubernetesError as error:
            if str(error) != self._problem:
                self._problem = str(error)
                log.warning("can't use the node's object in Kubernetes", reason=self._problem)
        self._wait_s = min(2.0 * self._wait_s, _MAX_ZONE_INTERVAL_S)
        return self._wait_s


def zone_watcher(config: Config, membership: Membership) -> ZoneWatcher:
    """Return the watcher for this mirror's node. Raises `KubernetesError` outside of a pod."""
    api = KubernetesApi(server_of(os.environ))
    return ZoneWatcher(api, Resource("nodes", config.node_name), partial(add_tags, membership))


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
