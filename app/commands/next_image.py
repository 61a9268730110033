"""`rykte next-image`: in an air gap, the chart's hook holds Helm back until the nodes have the next mirror's image.

The hook's DaemonSet makes each node pull the image while its old mirror still runs, and a Job runs this command.
`app/kubernetes/image_spread.py` says why, and for which nodes it waits.

Before an upgrade, the Job runs the image of the *old* mirrors, so that it can also report that the new one does not
exist. A later chart therefore calls this version's command. If you change the options, raise the number in the chart's
`rykte.nextImageVersion`.
"""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass

import click

from app.commands.waiting import Progress, parse_timeout, poll_until_complete
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource, api_server_url, read_account_file
from app.kubernetes.image_spread import ImageSpread, Operation, assess_spread

#: Time limit for listing two pods of each node.
_LIST_TIMEOUT_S = 60.0
#: We give up this early if pulls fail and no node has the image. The kubelet has tried at least twice by then.
_NOWHERE_TIMEOUT_S = 30.0
#: Selects the pods of the mirrors and of the hook's DaemonSet.
_POD_LABELS = {"app.kubernetes.io/component": ("mirror", "next-image")}


@dataclass(frozen=True, slots=True)
class Hook:
    """One run of the chart's hook."""

    operation: Operation
    image: str
    namespace: str
    #: The names of the two DaemonSets.
    mirrors_name: str
    pullers_name: str


@click.command()
@click.option(
    "--before", required=True, type=click.Choice([each.value for each in Operation]), help="What Helm does next."
)
@click.option("--image", required=True, metavar="IMAGE", help="The image that the nodes need for that.")
@click.option("--mirrors", required=True, metavar="NAME", help="The DaemonSet of the mirrors.")
@click.option("--daemonset", "pullers", required=True, metavar="NAME", help="The DaemonSet whose pods pull the image.")
@click.option("--timeout", default="4m", metavar="DURATION", help="When to give up.")
def next_image(before: str, image: str, mirrors: str, pullers: str, timeout: str) -> None:
    """Wait until the nodes have the next mirror's image; fail and name those that lack it. The chart runs this."""
    timeout_s = parse_timeout(timeout)
    try:
        api = KubernetesApi(api_server_url(os.environ), timeout_s=_LIST_TIMEOUT_S)
        namespace = read_account_file("namespace")
    except KubernetesError as error:
        raise click.ClickException(str(error)) from error

    hook = Hook(Operation(before), image, namespace, mirrors_name=mirrors, pullers_name=pullers)
    wait_until_spread(api, hook, timeout_s)


def wait_until_spread(
    api: KubernetesApi,
    hook: Hook,
    timeout_s: float,
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Wait until the nodes have the image, and print each change on the way. Raises `click.ClickException`."""
    started_at = clock()
    spread: ImageSpread | None = None

    def read_progress() -> Progress:
        nonlocal spread
        spread = _read_spread(api, hook)
        if spread.error_if_nowhere and clock() - started_at >= _NOWHERE_TIMEOUT_S:
            raise click.ClickException(spread.describe_failure())
        return Progress(spread.describe_progress(), is_complete=not spread.obstacles)

    progress = poll_until_complete(read_progress, timeout_s, clock, sleep)
    if progress.is_complete:
        return
    if spread is None:
        raise click.ClickException(f"the {hook.operation} has not begun, since the nodes are unknown: {progress.text}")
    raise click.ClickException(spread.describe_failure())


def _read_spread(api: KubernetesApi, hook: Hook) -> ImageSpread:
    """Raises `KubernetesError`."""
    pullers = api.get(Resource("daemonsets", hook.pullers_name, hook.namespace)) or {}
    pods = api.iterate("pods", hook.namespace, _POD_LABELS)
    return assess_spread(hook.image, hook.operation, hook.mirrors_name, pullers, pods)
