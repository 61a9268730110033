"""`rykte untaint`: removes the start-up taint of nodes (the chart's value `startupTaint`).

Several replicas run at once, and each does all the work. `app/kubernetes/taints.py` decides.
"""

import asyncio
import os
import random
import signal
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

import click
import structlog
from lightkube.models.core_v1 import EventSource, ObjectReference
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.core_v1 import Event, Node, Pod
from lightkube.types import PatchType

from app.config import values
from app.kubernetes.api import (
    ASYNC_CLIENT_ERRORS,
    KubernetesApi,
    KubernetesError,
    http_status_of,
    server_of,
    summary_of,
)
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

#: A watch is renewed after this time, since a dead connection looks like a quiet cluster. For pods it is longer: a late
#: report blocks no node, and a renewal often needs a new list, because the mirrors' pods seldom change.
_NODE_WATCH_S = 60.0
_POD_WATCH_S = 300.0
#: Without a watch for this long, the command ends. It would otherwise look healthy while new nodes keep their taint.
#: The restart of an API server takes less.
_WATCH_TIMEOUT_S = 180.0
#: How often the deadlines are checked. A change in the cluster is acted on at once.
_TICK_S = 0.5
_MAX_PARALLEL_PATCHES = 16
#: The responses to a patch if another replica was faster, or the node is gone.
_OUTDATED = (404, 409, 422)


@click.command()
@click.option("--key", required=True, type=values.taint_key, metavar="KEY", help="The key of the taint.")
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
def untaint(key: str, namespace: str, labels: tuple[str, ...], timeout: int, ready_port: int | None) -> None:
    """Remove a taint from each node when its mirror is ready, or after a timeout. Runs until it is terminated."""
    configure("info")
    selector = {name: value for name, _, value in (each.partition("=") for each in labels)}
    try:
        remover = TaintRemover(KubernetesApi(server_of(os.environ)), StartupTaints(key, timeout))
        with suppress(asyncio.CancelledError):
            asyncio.run(remover.run(namespace, selector, ready_port))
    except* KubernetesError as errors:
        raise click.ClickException(str(errors.exceptions[0])) from errors


@dataclass
class TaintRemover:
    """Watches the cluster, and removes the taints that are due."""

    api: KubernetesApi
    taints: StartupTaints
    watch_timeout_s: float = _WATCH_TIMEOUT_S

    async def run(self, namespace: str, labels: dict[str, str], ready_port: int | None) -> None:
        """Run until SIGTERM. An unexpected error ends the process, so that Kubernetes starts it again."""
        task = asyncio.current_task()
        assert task is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        taints, wake = self.taints, asyncio.Event()
        scope = {"namespace": namespace, "labels": labels}
        pods = ObjectWatch(self.api, Pod, scope, _POD_WATCH_S, taints.update_pod, taints.forget_pod, wake)
        nodes = ObjectWatch(self.api, Node, {}, _NODE_WATCH_S, taints.update_node, taints.forget_node, wake)
        failures = {"namespace": namespace, "fields": {"reason": "Failed"}}
        events = ObjectWatch(self.api, Event, failures, _POD_WATCH_S, taints.update_event, taints.forget_event, wake)
        async with asyncio.TaskGroup() as tasks:
            for watch in (pods, nodes, events):
                tasks.create_task(watch.run(self.watch_timeout_s))
            if ready_port is not None:
                tasks.create_task(_report_ready(ready_port, nodes, pods))
            await pods.tried.wait()  # otherwise a node with a ready mirror could get an Event
            while True:
                wake.clear()
                if due := list(taints.due(time.time())):
                    # In random order, the replicas share the work when a whole pool is tainted at once.
                    chosen = random.SystemRandom().sample(due, min(len(due), _MAX_PARALLEL_PATCHES))
                    await asyncio.gather(*(self._remove(node, reason) for node, reason in chosen))
                    continue
                with suppress(TimeoutError):
                    async with asyncio.timeout(_TICK_S):
                        await wake.wait()

    async def _remove(self, node: TaintedNode, reason: RemovalReason) -> None:
        patch = self.taints.attempt(node, time.time())
        try:
            async with self.api.async_client() as client:
                await client.patch(Node, node.name, patch, patch_type=PatchType.JSON)
        except ASYNC_CLIENT_ERRORS as error:
            # An admission policy also responds with 422, but it does so again.
            if http_status_of(error) not in _OUTDATED or node.attempts > 1:
                log.warning("can't remove the start-up taint", node=node.name, reason=summary_of(error))
            return
        if reason is RemovalReason.MIRROR_READY:
            log.info("start-up taint removed", node=node.name)
            return
        log.warning("start-up taint removed without a ready mirror", node=node.name)
        try:
            async with self.api.async_client() as client:
                await client.create(self._event(node, reason))
        except ASYNC_CLIENT_ERRORS as error:
            log.warning("can't write the Event", node=node.name, reason=summary_of(error))

    def _event(self, node: TaintedNode, reason: RemovalReason) -> Event:
        if reason is RemovalReason.PULL_FAILED:
            why = f"{MAX_FAILED_PULLS} pulls of the mirror's image have failed"
        elif node.is_ready:
            why = f"the node has been Ready for at least {self.taints.timeout_s:g} s"
        else:
            why = f"the node did not get Ready within {NOT_READY_TIMEOUT_S:g} s"
        now = datetime.now(UTC).replace(microsecond=0)
        return Event(
            # Kubernetes keeps the Events of Nodes in this namespace.
            metadata=ObjectMeta(generateName="rykte-untaint-", namespace="default"),
            involvedObject=ObjectReference(apiVersion="v1", kind="Node", name=node.name, uid=node.uid),
            type="Warning",
            reason="MirrorNotReady",
            message=(
                f"Removed the taint {self.taints.key} without a ready mirror, because {why}. Pods may pull their"
                " images from the registry. Check Rykte's pod on this node."
            ),
            source=EventSource(component="rykte-untaint"),
            firstTimestamp=now,
            lastTimestamp=now,
            count=1,
        )


async def _report_ready(port: int, *watches: ObjectWatch) -> None:
    """Accept connections once all objects are listed. Otherwise a blind replica would replace one that works."""
    for watch in watches:
        await watch.listed.wait()
    async with await asyncio.start_server(lambda _reader, writer: writer.close(), port=port) as server:
        await server.serve_forever()
