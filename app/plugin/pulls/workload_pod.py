"""`rykte pulls TYPE/NAME`: asks Kubernetes which images a pod or a workload uses, and why its pods wait.

No mirror lists a pull that fails before its first download, so the kubelet's messages may be the only explanation. They
go to stderr, because stdout may be JSON.
"""

import json
from collections.abc import Sequence

import click

from app.plugin.kubectl import Kubectl, KubectlError
from app.plugin.pulls.workload_status import describe_waiting_pods, is_current_pod_of, list_pod_images
from app.plugin.terminal import printable
from app.plugin.tunnel import Tunnel
from app.plugin.workloads import ObjectName, selector_text

#: The first line has the pod's node, a comma, and all its images. The further lines have the kubelet's messages about
#: the containers that wait.
_POD_TEMPLATE = (
    "{.spec.nodeName},"
    "{.spec.initContainers[*].image} "
    "{.spec.containers[*].image} "
    "{.spec.ephemeralContainers[*].image} "
    "{.spec.volumes[*].image.reference}"
    r'{"\n"}{.status.initContainerStatuses[*].state.waiting.message}'
    r'{"\n"}{.status.containerStatuses[*].state.waiting.message}'
    r'{"\n"}{.status.ephemeralContainerStatuses[*].state.waiting.message}'
)


def inspect_pods(tunnel: Tunnel, subject: ObjectName) -> list[str]:
    """Print why the pod or the workload's pods wait, and return their images. Raises `KubectlError`.

    Call it before the tunnel is opened, since it changes where that leads: for a pod, to the mirror on its node.
    """
    # kubectl's users expect `-n` to name the pod's namespace. It then says nothing about that of the mirrors.
    if not subject.namespace:
        subject = subject._replace(namespace=tunnel.namespace or "")
        tunnel.namespace = None

    if subject.is_pod:
        return _point_tunnel_at_pod(tunnel, subject)
    return _inspect_workload(tunnel.kubectl, subject)


def _point_tunnel_at_pod(tunnel: Tunnel, pod: ObjectName) -> list[str]:
    output = _get_object(tunnel.kubectl, pod, output_format=f"jsonpath={_POD_TEMPLATE}")
    first_line, *waiting_messages = output.split("\n")
    node, _, image_names = first_line.partition(",")
    if not node:
        raise KubectlError(f"the pod {pod.name!r} has no node yet, so it pulls nothing: see `kubectl describe pod`")

    for message in waiting_messages:
        if message:
            click.echo(f"The pod's status says: {printable(message)}", err=True)

    tunnel.node = node
    return image_names.split()


def _inspect_workload(kubectl: Kubectl, workload: ObjectName) -> list[str]:
    spec = json.loads(_get_object(kubectl, workload, output_format="json"))["spec"]
    selector_flag = f"--selector={selector_text(spec['selector'])}"
    selected = json.loads(kubectl.run("get", "pod", *_namespace_flags(workload), selector_flag, "--output=json"))
    pods = [pod for pod in selected["items"] if is_current_pod_of(workload, pod)]

    for line in describe_waiting_pods(workload, pods):
        click.echo(printable(line), err=True)
    click.echo(err=True)

    # The template alone is not enough: pods of an earlier revision have other images, and a webhook may rewrite names.
    pod_specs = [spec["template"]["spec"], *(pod["spec"] for pod in pods)]
    return [image for pod_spec in pod_specs for image in list_pod_images(pod_spec)]


def _get_object(kubectl: Kubectl, subject: ObjectName, *, output_format: str) -> str:
    flags = [*_namespace_flags(subject), "--ignore-not-found", f"--output={output_format}"]
    output = kubectl.run("get", str(subject), *flags)
    if not output.strip():
        place = f"the namespace {subject.namespace}" if subject.namespace else "the context's namespace"
        raise KubectlError(f"{place} has no {subject.kind} {subject.name!r}: give the {subject.kind}'s namespace by -n")
    return output


def _namespace_flags(subject: ObjectName) -> Sequence[str]:
    return [f"--namespace={subject.namespace}"] if subject.namespace else []
