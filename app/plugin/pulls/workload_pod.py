"""`rykte pulls pod/NAME`: reads from a workload's pod which images to search for, and on which node."""

import click

from app.plugin.kubectl import KubectlError
from app.plugin.terminal import printable
from app.plugin.tunnel import Tunnel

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


def point_tunnel_at_pod(tunnel: Tunnel, pod: str) -> list[str]:
    """Make the tunnel lead to the mirror on the node of `[NAMESPACE/]NAME`, and return that pod's images.

    Call it before the tunnel is opened. Raises `KubectlError`.
    """
    # kubectl's users expect `-n` to name the pod's namespace. It then says nothing about that of the mirrors.
    namespace, _, name = pod.rpartition("/")
    if not namespace:
        namespace = tunnel.namespace or ""
        tunnel.namespace = None

    namespace_flags = [f"--namespace={namespace}"] if namespace else []
    output = tunnel.kubectl.run(
        "get", f"pod/{name}", *namespace_flags, "--ignore-not-found", f"--output=jsonpath={_POD_TEMPLATE}"
    )
    first_line, *waiting_messages = output.split("\n")
    node, _, image_names = first_line.partition(",")
    images = image_names.split()

    if not images:
        place = f"the namespace {namespace}" if namespace else "the context's namespace"
        raise KubectlError(f"{place} has no pod {name!r}: give the pod's namespace by -n")
    if not node:
        raise KubectlError(f"the pod {name!r} has no node yet, so it pulls nothing: see `kubectl describe pod`")

    # No mirror lists a pull that fails before its first download, so these messages may be the only explanation.
    for message in waiting_messages:
        if message:
            click.echo(f"The pod's status says: {printable(message)}", err=True)

    tunnel.node = node
    return images
