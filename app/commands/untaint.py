"""`rykte untaint`: removes the start-up taint of new nodes (the chart's value `startupTaint`).

The taint keeps workloads off a new node until its mirror is ready, so that they get their images from other nodes.
This command runs in a Deployment, and not in the mirror: a mirror that can't start would block its node, and each
mirror would need the RBAC permission to change all Nodes.

We watch the Nodes, the mirrors' Pods, and the Events about failures in their namespace. From these, `StartupTaints`
decides which taints are *due* for removal, and we send a patch for each. A taint is due as soon as one of these holds:

1. The mirror's pod on the node is ready.
2. The kubelet has failed `MAX_FAILED_PULLS` times to pull the mirror's image.
3. The node has been Ready for `--timeout` seconds.
4. We have seen the node as not Ready for `NOT_READY_TIMEOUT_S`.

The time limit of 3 or 4 is the node's *deadline*. In all cases but the first, we warn the operator by an Event.

Several replicas run at once, without a leader, and each tries to do all the work. That is safe because the API server
refuses a patch that another replica has already applied.
"""

import asyncio
import os
import random
import signal
import time
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http import HTTPStatus

import click
import structlog
from lightkube.models.core_v1 import EventSource, ObjectReference
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.core_v1 import Event, Node, Pod
from lightkube.types import PatchType

from app.config import values
from app.kubernetes.api import KubernetesApi, KubernetesError, api_server_url
from app.kubernetes.async_api import ASYNC_CLIENT_ERRORS, async_client, http_status_of, summary_of
from app.kubernetes.taints import (
    MAX_FAILED_PULLS,
    NOT_READY_TIMEOUT_S,
    READY_TIMEOUT_S,
    RemovalReason,
    StartupTaints,
    TaintedNode,
)
from app.kubernetes.watch import ObjectWatch
from app.telemetry.log import configure

log = structlog.get_logger()

#: How often we close the watch of the Nodes and open a new one. A dead connection hides a new node for this long.
_NODE_RENEW_INTERVAL_S = 60.0
#: The same for the Pods and their Events. It can be longer, since a node loses its taint at its deadline without them.
#: Also, they seldom change, so a renewal often finds its resource version expired, and must list them all again.
_POD_RENEW_INTERVAL_S = 300.0
#: If a watch does not work for this long, the command ends. It would otherwise look healthy while new nodes keep their
#: taint. The time is long enough to outlast a restart of the API server.
_WATCH_TIMEOUT_S = 180.0
#: How often we look for deadlines that have passed. An update of an object wakes us at once.
_DEADLINE_POLL_INTERVAL_S = 0.5
_MAX_PARALLEL_PATCHES = 16
#: The responses to a patch if another replica was faster, or the node is gone.
_OUTDATED_PATCH_STATUSES = (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY)


@click.command()
@click.option("--key", "taint_key", required=True, type=values.taint_key, metavar="KEY", help="The key of the taint.")
@click.option("--namespace", required=True, metavar="NAME", help="The namespace of the mirrors' pods.")
@click.option("--label", "labels", required=True, multiple=True, metavar="NAME=VALUE", help="A label of these pods.")
@click.option(
    "--timeout",
    type=click.IntRange(min=1),
    default=READY_TIMEOUT_S,
    metavar="SECONDS",
    help="How long a Ready node waits for its mirror.",
)
@click.option(
    "--ready-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="For a readiness probe: open this TCP port once the nodes and the pods are listed.",
)
def untaint(taint_key: str, namespace: str, labels: tuple[str, ...], timeout: int, ready_port: int | None) -> None:
    """Remove a taint from each node when its mirror is ready, or after a timeout. Runs until it is terminated."""
    configure("info")

    pod_labels = {}
    for label in labels:
        name, _, value = label.partition("=")
        pod_labels[name] = value

    try:
        api = KubernetesApi(api_server_url(os.environ))
        remover = TaintRemover(api, StartupTaints(taint_key, ready_timeout_s=timeout))
        with suppress(asyncio.CancelledError):  # SIGTERM
            asyncio.run(remover.run(namespace, pod_labels, ready_port))
    except* KubernetesError as errors:
        raise click.ClickException(str(errors.exceptions[0])) from errors


@dataclass
class TaintRemover:
    """Watches the cluster, and removes the taints that are due."""

    api: KubernetesApi
    taints: StartupTaints
    watch_timeout_s: float = _WATCH_TIMEOUT_S
    #: The watches set this whenever they have updated `taints`.
    _cluster_changed: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    async def run(self, namespace: str, pod_labels: dict[str, str], ready_port: int | None) -> None:
        """Run until SIGTERM. A watch that gives up, or any unexpected error, ends the process for a restart."""
        this_task = asyncio.current_task()
        assert this_task is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, this_task.cancel)

        pod_watch = self._pod_watch(namespace, pod_labels)
        node_watch = self._node_watch()
        event_watch = self._event_watch(namespace)
        async with asyncio.TaskGroup() as tasks:
            for watch in (pod_watch, node_watch, event_watch):
                tasks.create_task(watch.run(give_up_after_s=self.watch_timeout_s))
            if ready_port is not None:
                tasks.create_task(_serve_readiness_probe(ready_port, node_watch, pod_watch))

            # We wait for the first attempt to list the pods, or a node past its deadline could get a warning Event
            # although its mirror is ready. If that attempt fails, we go by the deadlines, until the watch gives up.
            await pod_watch.list_attempted.wait()
            await self._keep_removing_taints()

    def _pod_watch(self, namespace: str, pod_labels: dict[str, str]) -> ObjectWatch:
        return ObjectWatch(
            self.api,
            Pod,
            filters={"namespace": namespace, "labels": pod_labels},
            renew_interval_s=_POD_RENEW_INTERVAL_S,
            on_update=self.taints.update_pod,
            on_delete=self.taints.forget_pod,
            updated=self._cluster_changed,
        )

    def _node_watch(self) -> ObjectWatch:
        return ObjectWatch(
            self.api,
            Node,
            filters={},
            renew_interval_s=_NODE_RENEW_INTERVAL_S,
            on_update=lambda node: self.taints.update_node(node, now=time.time()),
            on_delete=self.taints.forget_node,
            updated=self._cluster_changed,
        )

    def _event_watch(self, namespace: str) -> ObjectWatch:
        """Return the watch of the Events with the reason `Failed`, which include failed pulls."""
        return ObjectWatch(
            self.api,
            Event,
            filters={"namespace": namespace, "fields": {"reason": "Failed"}},
            renew_interval_s=_POD_RENEW_INTERVAL_S,
            on_update=self.taints.update_event,
            on_delete=self.taints.forget_event,
            updated=self._cluster_changed,
        )

    async def _keep_removing_taints(self) -> None:
        while True:
            self._cluster_changed.clear()
            removals = self.taints.due_removals(time.time())
            if removals:
                # Each replica chooses at random, so they share the work when many nodes join at once.
                batch_size = min(len(removals), _MAX_PARALLEL_PATCHES)
                batch = random.SystemRandom().sample(removals, batch_size)
                await asyncio.gather(*(self._remove_taint(node, reason) for node, reason in batch))
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_DEADLINE_POLL_INTERVAL_S):
                        await self._cluster_changed.wait()

    async def _remove_taint(self, node: TaintedNode, reason: RemovalReason) -> None:
        """Make one attempt. If it fails, the node is due again after a pause."""
        self.taints.record_attempt(node, time.time())  # counts `node.attempts` up
        try:
            async with async_client(self.api) as client:
                await client.patch(Node, node.name, self.taints.removal_patch(node), patch_type=PatchType.JSON)
        except ASYNC_CLIENT_ERRORS as error:
            # The first such refusal probably means that another replica was faster, which is normal. But then the taint
            # is gone, and we don't try again. A second refusal is real, such as the 422 of an admission policy.
            may_have_lost_race = http_status_of(error) in _OUTDATED_PATCH_STATUSES and node.attempts == 1
            if not may_have_lost_race:
                log.warning("can't remove the start-up taint", node=node.name, reason=summary_of(error))
            return

        if reason is RemovalReason.MIRROR_READY:
            log.info("start-up taint removed", node=node.name)
        else:
            log.warning("start-up taint removed without a ready mirror", node=node.name)
            await self._send_warning_event(node, reason)

    async def _send_warning_event(self, node: TaintedNode, reason: RemovalReason) -> None:
        try:
            async with async_client(self.api) as client:
                await client.create(self._warning_event(node, reason))
        except ASYNC_CLIENT_ERRORS as error:
            log.warning("can't write the Event", node=node.name, reason=summary_of(error))

    def _warning_event(self, node: TaintedNode, reason: RemovalReason) -> Event:
        """Return the Event for a node that has lost its taint without a ready mirror."""
        if reason is RemovalReason.PULL_FAILED:
            cause = f"{MAX_FAILED_PULLS} pulls of the mirror's image have failed"
        elif node.is_ready:  # the node has reached one of the two kinds of deadline
            cause = f"the node has been Ready for at least {self.taints.ready_timeout_s:g} s"
        else:
            cause = f"the node did not get Ready within {NOT_READY_TIMEOUT_S:g} s"

        now = datetime.now(UTC).replace(microsecond=0)
        return Event(
            # Kubernetes keeps the Events of Nodes in the namespace `default`.
            metadata=ObjectMeta(generateName="rykte-untaint-", namespace="default"),
            involvedObject=ObjectReference(apiVersion="v1", kind="Node", name=node.name, uid=node.uid),
            type="Warning",
            reason="MirrorNotReady",
            message=(
                f"Removed the taint {self.taints.key} without a ready mirror, because {cause}. Pods may pull their"
                " images from the registry. Check Rykte's pod on this node."
            ),
            source=EventSource(component="rykte-untaint"),
            firstTimestamp=now,
            lastTimestamp=now,
            count=1,
        )


async def _serve_readiness_probe(port: int, *watches: ObjectWatch) -> None:
    """Accept connections once these watches have listed their objects.

    If we were ready earlier, an upgrade could replace a working replica with one that can't see the cluster.
    """
    for watch in watches:
        await watch.list_succeeded.wait()

    server = await asyncio.start_server(lambda _reader, writer: writer.close(), port=port)
    async with server:
        await server.serve_forever()
