"""`rykte uninstall`: the chart's hooks use this to restore the hosts.toml files of all nodes.

A DaemonSet runs a pod on each node, whose init container runs `restore`. `wait` waits until these pods are ready on all
nodes. Both do nothing while the mirrors are installed, because some tools apply hooks together with all other objects.
"""

import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from app.commands.mirror import remove
from app.config.values import seconds
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource, account_file, server_of

_POLL_INTERVAL_S = 1.0
_FIX = (
    "containerd on the other nodes still asks the mirror first, gets no connection, and then asks the registry."
    " To clean such a node, run `rykte mirror remove` in a pod on it: see docs/how-to/upgrade.md#restore-one-node"
)


@click.group()
def uninstall() -> None:
    """Clean all nodes after the mirrors were removed; the hooks of the chart run this."""


_mirrors_option = click.option(
    "--mirrors", required=True, metavar="NAME", help="The DaemonSet of the mirrors. While it exists, nothing is done."
)


@uninstall.command()
@_mirrors_option
@click.option("--certs-dir", required=True, type=Path, metavar="DIR", help="containerd's config_path.")
@click.pass_context
def restore(context: click.Context, mirrors: str, certs_dir: Path) -> None:
    """Run `rykte mirror remove` on this node."""
    try:
        if not is_installed(KubernetesApi(server_of(os.environ)), account_file("namespace"), mirrors):
            context.invoke(remove, certs_dir=certs_dir)
    except KubernetesError as error:
        raise click.ClickException(str(error)) from error


@uninstall.command()
@_mirrors_option
@click.option("--daemonset", required=True, metavar="NAME", help="The DaemonSet whose pods clean the nodes.")
@click.option("--timeout", default="4m", metavar="DURATION", help="When to give up.")
@click.option("--test-pod", metavar="NAME", help="Also delete this pod, which `helm test` has left.")
def wait(mirrors: str, daemonset: str, timeout: str, test_pod: str | None) -> None:
    """Wait until the pods of a DaemonSet are ready on all nodes; fail and name the nodes that are not."""
    try:
        cluster, namespace = KubernetesApi(server_of(os.environ)), account_file("namespace")
        if test_pod:
            delete_test_pod(cluster, namespace, test_pod)
        wait_cleaned(cluster, namespace, mirrors, daemonset, seconds(timeout))
    except ValueError as wrong:
        raise click.UsageError(f"--timeout {timeout!r} {wrong}") from wrong
    except KubernetesError as error:
        raise click.ClickException(str(error)) from error


def delete_test_pod(cluster: KubernetesApi, namespace: str, name: str) -> None:
    """Delete the pod of `helm test`, which Helm leaves. An error is only printed, since the nodes matter more."""
    try:
        cluster.delete(Resource("pods", name, namespace))
    except KubernetesError as error:
        click.echo(f"the pod {name} stays: {error}")


def is_installed(cluster: KubernetesApi, namespace: str, mirrors: str) -> bool:
    """Return whether the DaemonSet `mirrors` exists and is not being deleted, and say so. Raises `KubernetesError`."""
    found = cluster.get(Resource("daemonsets", mirrors, namespace))
    if found is None or "deletionTimestamp" in found["metadata"]:
        return False
    click.echo(f"nothing to clean: the DaemonSet {mirrors} is installed")
    return True


def wait_cleaned(
    cluster: KubernetesApi,
    namespace: str,
    mirrors: str,
    name: str,
    timeout_s: float,
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Wait until the DaemonSet has cleaned all nodes. After `timeout_s`, the error names those that are not clean."""
    deadline, shown = clock() + timeout_s, ""
    while True:
        try:
            if is_installed(cluster, namespace, mirrors):
                return
            progress = _progress(cluster.get(Resource("daemonsets", name, namespace)) or {})
            ready, wanted = progress or (0, 0)
            state = f"{ready} of {wanted} nodes cleaned"
        except KubernetesError as error:
            progress, state = None, str(error)
        if state != shown:
            click.echo(state)
            shown = state
        if progress is not None and ready >= wanted:  # also 0 of 0, if no node matches the nodeSelector
            return
        if clock() >= deadline:
            remaining = _not_cleaned(cluster, namespace, name)
            raise click.ClickException(f"{state} after {timeout_s:g} s; {remaining}. {_FIX}")
        sleep(_POLL_INTERVAL_S)


def _progress(daemonset: Mapping[str, Any]) -> tuple[int, int] | None:
    """Return how many pods are ready and how many are needed, or None until the controller has seen the DaemonSet."""
    status = daemonset.get("status", {})
    if status.get("observedGeneration", 0) < daemonset.get("metadata", {}).get("generation", 1):
        return None
    return status.get("numberReady", 0), status.get("desiredNumberScheduled", 0)


def _not_cleaned(cluster: KubernetesApi, namespace: str, daemonset: str) -> str:
    """Return a text with the nodes whose pods never ran. A pod that ran has cleaned its node, even if it ended."""
    try:
        pending = cluster.select(Resource("pods", "", namespace), {"status.phase": "Pending"})
    except KubernetesError as error:
        return f"the nodes that are left are unknown: {error}"
    nodes = {
        _node(each)
        for each in pending
        for owner in each["metadata"].get("ownerReferences", ())
        if (owner["kind"], owner["name"]) == ("DaemonSet", daemonset)
    }
    return f"not cleaned: {', '.join(sorted(nodes))}" if nodes else "every pod has run"


def _node(pod: Mapping[str, Any]) -> str:
    """Return the node that the DaemonSet made this pod for. The pod need not be bound yet."""
    affinity = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    return str(affinity["nodeSelectorTerms"][0]["matchFields"][0]["values"][0])
