"""`rykte pulls TYPE/NAME` and `pulls -n NAMESPACE`: asks Kubernetes which images pods use, and why they wait.

No mirror lists a pull that fails before its first download, so the kubelet's messages may be the only explanation. They
go to stderr, because stdout may be JSON.
"""

from collections.abc import Iterable, Sequence

import click

from app.plugin.discovery import NamespaceWithoutMirror
from app.plugin.kubectl import Kubectl, KubectlError
from app.plugin.kubernetes_objects import Pod, PodSpec, Workload
from app.plugin.pulls.workload_status import describe_waiting_pods, is_current, is_owned_by
from app.plugin.terminal import printable
from app.plugin.tunnel import Tunnel
from app.plugin.workloads import ObjectName, full_image_names, selector_text


def inspect_pods(tunnel: Tunnel, subject: ObjectName) -> list[str]:
    """Print why the pod or the workload's pods wait, and return the full names of their images. Raises `KubectlError`.

    Call it before the tunnel is opened, since it changes where that leads: for a pod, to the mirror on its node.
    """
    subject = tunnel.give_namespace_to(subject)
    if subject.is_pod:
        return _point_tunnel_at_pod(tunnel, subject)
    return _inspect_workload(tunnel.kubectl, subject)


def take_workload_namespace(tunnel: Tunnel) -> str | None:
    """Return the namespace of `-n` if the mirrors are not in it. The tunnel then searches for them elsewhere."""
    namespace = tunnel.namespace
    if namespace is None:
        return None

    try:
        tunnel.open()
    except NamespaceWithoutMirror:
        tunnel.namespace = None
        return namespace
    return None


def inspect_namespace(kubectl: Kubectl, namespace: str) -> list[str]:
    """Like `inspect_pods`, for all pods of a namespace."""
    pods = kubectl.list_objects(Pod, "pod", f"--namespace={namespace}")
    _print_waiting_pods(f"The namespace {namespace}", [pod for pod in pods if is_current(pod)])
    return _list_images(pod.spec for pod in pods)


def _point_tunnel_at_pod(tunnel: Tunnel, subject: ObjectName) -> list[str]:
    pod = tunnel.kubectl.get_named(Pod, subject)
    if not pod.spec.node_name:
        raise KubectlError(f"the pod {subject.name!r} has no node yet, so it pulls nothing: see `kubectl describe pod`")

    for container in (*pod.containers, *pod.status.ephemeral_container_statuses):
        if container.state.waiting.message:
            click.echo(f"The pod's status says: {printable(container.state.waiting.message)}", err=True)

    tunnel.node = pod.spec.node_name
    return _list_images([pod.spec])


def _inspect_workload(kubectl: Kubectl, subject: ObjectName) -> list[str]:
    workload = kubectl.get_named(Workload, subject)

    # A CronJob has no selector, but Kubernetes gives the pods of each Job this label.
    selector = selector_text(workload.spec.selector) or "job-name"
    selected = kubectl.list_objects(Pod, "pod", *subject.namespace_flags, f"--selector={selector}")
    owners = _list_owners(kubectl, subject)
    pods = [pod for pod in selected if is_current(pod) and any(is_owned_by(owner, pod) for owner in owners)]
    _print_waiting_pods(str(subject), pods)

    # The template alone is not enough: pods of an earlier revision have other images, and a webhook may rewrite names.
    return _list_images([workload.pod_spec, *(pod.spec for pod in pods)])


def _list_owners(kubectl: Kubectl, subject: ObjectName) -> list[ObjectName]:
    """Return the Jobs of a CronJob, or else the workload itself."""
    if subject.kind != "cronjob":
        return [subject]

    jobs = kubectl.list_objects(Workload, "jobs.batch", *subject.namespace_flags)
    own_jobs = [job for job in jobs if (job.controller.kind, job.controller.name) == ("CronJob", subject.name)]
    return [ObjectName("job", subject.namespace, job.name) for job in own_jobs]


def _print_waiting_pods(subject: str, pods: Sequence[Pod]) -> None:
    for line in describe_waiting_pods(subject, pods):
        click.echo(printable(line), err=True)
    click.echo(err=True)


def _list_images(pod_specs: Iterable[PodSpec]) -> list[str]:
    return full_image_names(image for pod_spec in pod_specs for image in pod_spec.images)
