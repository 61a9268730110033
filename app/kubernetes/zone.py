"""Follows the zone in the labels of the mirror's Node in Kubernetes, and announces it to the other mirrors.

Mirrors prefer peers in their own zone, which they learn from each peer's gossip tag `zone`. Reading the label once at
the start is not enough, because a cloud may set it after the mirror has started. So we poll the Node, often at first
and then seldom. Meanwhile, the mirror already serves content.
"""

import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import structlog

from app.background import BackgroundTask
from app.config.config import Config
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource, api_server_url
from app.peers.tags import TAG_NAMES
from gossip.errors import UsageError
from gossip.membership import Membership

log = structlog.get_logger()

#: The time between two polls. Each poll first doubles it, whatever the result, so the pauses are 2 s, 4 s, and so on.
_INITIAL_POLL_INTERVAL_S = 1.0
_MAX_POLL_INTERVAL_S = 60.0
_ZONE_LABEL = "topology.kubernetes.io/zone"


class ZonePoller:
    """Polls a Node in the background, and passes each new zone to `announce_tags`, as `{"zone": …}`."""

    def __init__(self, api: KubernetesApi, node: Resource, announce_tags: Callable[[Mapping[str, str]], None]) -> None:
        self._api = api
        self._node = node
        self._announce_tags = announce_tags
        self._announced_tags: Mapping[str, str] = {}
        self._logged_problem = ""
        self._interval_s = _INITIAL_POLL_INTERVAL_S
        self._task = BackgroundTask("zone", self.poll, retry_s=_MAX_POLL_INTERVAL_S)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._task.stop()

    def poll(self) -> float:
        """Update the zone, and return the seconds until the next poll.

        A problem is logged only if it differs from the last logged one, even if polls have succeeded in between.
        """
        try:
            self.update_zone()
        except KubernetesError as error:
            problem = str(error)
            if problem != self._logged_problem:
                self._logged_problem = problem
                log.warning("can't use the node's object in Kubernetes", reason=problem)

        self._interval_s = min(2.0 * self._interval_s, _MAX_POLL_INTERVAL_S)
        return self._interval_s

    def update_zone(self) -> None:
        """Read the Node's zone, and announce it if it is new. Blocks. Raises `KubernetesError`."""
        document = self._api.get(self._node)
        if document is None:
            raise KubernetesError(f"{self._node} does not exist: is --node-name the node's name in Kubernetes?")

        # Without the label, the mirror keeps the zone that it has, which may come from an option.
        tags = zone_tag(document)
        if tags and tags != self._announced_tags:
            self._announce_tags(tags)
            self._announced_tags = tags


def zone_poller(config: Config, membership: Membership) -> ZonePoller:
    """Return the poller for this mirror's node. Raises `KubernetesError` outside of a pod."""
    api = KubernetesApi(api_server_url(os.environ))
    return ZonePoller(api, Resource("nodes", config.node_name), partial(add_gossip_tags, membership))


def add_gossip_tags(membership: Membership, new_tags: Mapping[str, str]) -> None:
    """Add or replace some of this mirror's gossip tags. A failure is only logged, so the caller won't try again."""
    # `set_tags` replaces all of Rykte's tags, so we repeat the present ones. But if a separate program, the Serf agent,
    # does the gossip, `local().tags` also has the agent's own tags. It keeps those by itself, so we filter them out.
    own_tags = {name: value for name, value in membership.local().tags.items() if name in TAG_NAMES}
    try:
        membership.set_tags({**own_tags, **new_tags})
    except UsageError as error:  # the size of all tags is limited, and the agent's own may leave no room
        log.warning("the node's zone can't be announced", reason=str(error))


def zone_tag(node: Mapping[str, Any]) -> dict[str, str]:
    """Return the gossip tag `zone` for a Node's label, or no tag if the label is missing or empty."""
    labels = node["metadata"].get("labels") or {}
    zone = labels.get(_ZONE_LABEL)
    return {"zone": zone} if zone else {}
