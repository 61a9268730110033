"""`rykte untaint`: removes the start-up taint of nodes (the chart's value `startupTaint`).

Several replicas run at once, and each does all the work. `app/kubernetes/taints.py` decides.
"""

import asyncio
import os
import random
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import click
import structlog
from httpx2 import HTTPError
from lightkube import ApiError
from lightkube.models.core_v1 import EventSource, ObjectReference
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.core_v1 import Event, Node, Pod
from lightkube.types import PatchType

from app.config import values
from app.kubernetes.api import KubernetesApi, KubernetesError, server_of
from app.kubernetes.taints import (
    MAX_FAILED_PULLS,
    NOT_READY_TIMEOUT_S,
    READY_TIMEOUT_S,
    Document,
    RemovalReason,
    StartupTaints,
    TaintedNode,
)
from app.telemetry.log import configure

log = structlog.get_logger()

#: Objects in one page of a list. A Node takes up to 50 kB, and only one page is in memory at a time.
_PAGE_SIZE = 100
#: A watch is renewed after this time, since a dead connection looks like a quiet cluster. For pods it is longer: a late
#: report blocks no node, and a renewal often needs a new list, because the mirrors' pods seldom change.
_NODE_WATCH_S = 60.0
_POD_WATCH_S = 300.0
#: Without a watch for this long, the command ends. It would otherwise look healthy while new nodes keep their taint.
#: The restart of an API server takes less.
_WATCH_TIMEOUT_S = 180.0
_MIN_RELIST_S = 1.0
_MAX_RELIST_S = 15.0
#: How often the deadlines are checked. A change in the cluster is acted on at once.
_TICK_S = 0.5
_MAX_PARALLEL_PATCHES = 16
#: The responses to a patch if another replica was faster, or the node is gone.
_OUTDATED = (404, 409, 422)
_REQUEST_ERRORS = (HTTPError, OSError, KubernetesError)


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
class _Watch:
    """Reports all objects of one kind, and then each change. `scope` has the namespace and the selectors, if any."""

    api: KubernetesApi
    kind: Any
    scope: dict[str, Any]
    renew_s: float
    changed: Callable[[Document, float], None]
    deleted: Callable[[str], None]
    wake: asyncio.Event
    #: Set when the first list has ended, or failed.
    tried: asyncio.Event = field(default_factory=asyncio.Event)
    #: Set when the first list has succeeded.
    listed: asyncio.Event = field(default_factory=asyncio.Event)
    _names: set[str] = field(default_factory=set)
    _watched_at: float = field(default_factory=time.monotonic)

    async def run(self, timeout_s: float) -> None:
        """Raises `KubernetesError` with the latest reason if there has been no watch for `timeout_s`."""
        pause_s = _MIN_RELIST_S
        while True:
            try:
                version = await self._list()
                while True:
                    version = await self._watch(version)
                    pause_s = _MIN_RELIST_S
            except _REQUEST_ERRORS as error:
                if (blind_s := time.monotonic() - self._watched_at) >= timeout_s:
                    problem = f"no watch of {self.kind.__name__}s at {self.api.server} for {blind_s:.0f} s"
                    raise KubernetesError(f"{problem}: {_reason(error)}") from error
                if _code(error) != 410:  # the version is too old, which is normal
                    log.warning("can't watch the cluster", kind=self.kind.__name__, reason=_reason(error))
            self.tried.set()
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _MAX_RELIST_S)

    async def _list(self) -> str:
        """Report all objects, and those that have vanished. Return the list's resource version."""
        missing = set(self._names)
        async with self.api.async_client() as client:
            listing = client.list(self.kind, chunk_size=_PAGE_SIZE, **self.scope)
            async for each in listing:
                missing.discard(each.metadata.name)
                self._report(each)
        for name in missing:
            self._forget(name)
        self.tried.set()
        self.listed.set()
        log.info("watching the cluster", kind=self.kind.__name__, objects=len(self._names))
        return listing.resourceVersion

    async def _watch(self, version: str) -> str:
        """Report the changes after this resource version for `renew_s`. Return the last version."""
        accepted = asyncio.Event()
        try:
            async with self.api.async_client(accepted.set) as client, asyncio.timeout(self.renew_s):
                async for change, each in client.watch(self.kind, resource_version=version, **self.scope):
                    version = each.metadata.resourceVersion
                    if change == "DELETED":
                        self._forget(each.metadata.name)
                    else:
                        self._report(each)
        except TimeoutError as error:
            if not accepted.is_set():
                raise KubernetesError(f"the API server did not respond in {self.renew_s:g} s") from error
        finally:
            if accepted.is_set():
                self._watched_at = time.monotonic()
        return version

    def _report(self, found: Any) -> None:
        self._names.add(found.metadata.name)
        self.changed(found.to_dict(), time.time())
        self.wake.set()

    def _forget(self, name: str) -> None:
        self._names.discard(name)
        self.deleted(name)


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
        pods = _Watch(self.api, Pod, scope, _POD_WATCH_S, taints.update_pod, taints.forget_pod, wake)
        nodes = _Watch(self.api, Node, {}, _NODE_WATCH_S, taints.update_node, taints.forget_node, wake)
        failures = {"namespace": namespace, "fields": {"reason": "Failed"}}
        events = _Watch(self.api, Event, failures, _POD_WATCH_S, taints.update_event, taints.forget_event, wake)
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
        except _REQUEST_ERRORS as error:
            # An admission policy also responds with 422, but it does so again.
            if _code(error) not in _OUTDATED or node.attempts > 1:
                log.warning("can't remove the start-up taint", node=node.name, reason=_reason(error))
            return
        if reason is RemovalReason.MIRROR_READY:
            log.info("start-up taint removed", node=node.name)
            return
        log.warning("start-up taint removed without a ready mirror", node=node.name)
        try:
            async with self.api.async_client() as client:
                await client.create(self._event(node, reason))
        except _REQUEST_ERRORS as error:
            log.warning("can't write the Event", node=node.name, reason=_reason(error))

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


async def _report_ready(port: int, *watches: _Watch) -> None:
    """Accept connections once all objects are listed. Otherwise a blind replica would replace one that works."""
    for watch in watches:
        await watch.listed.wait()
    async with await asyncio.start_server(lambda _reader, writer: writer.close(), port=port) as server:
        await server.serve_forever()


def _code(error: Exception) -> int | None:
    return error.status.code if isinstance(error, ApiError) else None


def _reason(error: Exception) -> str:
    return str(error).partition("\n")[0] or type(error).__name__
