"""The arguments of `kubectl rykte pre-pull`, the nodes that they choose, and the command's exit code."""

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import zip_longest
from math import inf
from typing import NamedTuple

import click

from app.config.values import seconds
from app.plugin.kubectl import Kubectl
from app.plugin.kubernetes_objects import Pod
from app.plugin.pre_pull.daemon_set import Spec, build_daemon_set, parse_overrides, pulling_always
from app.plugin.pre_pull.label_selectors import spec_for_selector
from app.plugin.pre_pull.namespace import NamespaceClient
from app.plugin.pre_pull.progress import PrePullState
from app.plugin.pre_pull.run import PrePullRun
from app.plugin.workloads import parse_object_name, selector_text

_DRY_RUN_MODES = ("client", "server")
_WORKLOAD_KINDS = ("deployment", "daemonset", "statefulset")
#: A kubectl that hangs must not hold up a pipeline for ever.
_KUBECTL_TIMEOUT_S = 120.0


class _NoNodes(Exception):
    """The workload is missing or has no pods, as before its first deployment."""


class _PrePullTarget(NamedTuple):
    """Where the images should go."""

    #: The workload's full name, or the label selector.
    subject: str
    #: The spec of the pods that will use the images.
    pod_spec: Spec
    #: Empty for all nodes that `pod_spec` allows.
    nodes: set[str]


class _PrePullCommand(click.Command):
    """Accepts `--dry-run ds/agent`, in which click would take the workload for the option's value."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        explicit_args = []
        for word, next_word in zip_longest(args, args[1:]):
            lacks_mode = word == "--dry-run" and next_word not in _DRY_RUN_MODES
            explicit_args.append("--dry-run=client" if lacks_mode else word)
        return super().parse_args(ctx, explicit_args)


@click.command(
    cls=_PrePullCommand,
    epilog="Exit codes: 0 the update can begin, 1 a kubelet can't pull an image, 2 invalid arguments, 3 kubectl has"
    " failed.",
)
@click.argument("names", nargs=-1, required=True, metavar="[TYPE/NAME] IMAGE...")
@click.option("--all-nodes", is_flag=True, help="Choose all nodes that could run the workload, not only those that do.")
@click.option("--selector", "-l", metavar="LABELS", help="Choose the nodes by their labels, in place of a workload.")
@click.option(
    "--timeout", type=seconds, default="30m", metavar="DURATION", help="Give up after this time; 0s is never."
)
@click.option("--require-all", is_flag=True, help="Fail instead of a warning if some node has not got the images.")
@click.option(
    "--overrides",
    type=parse_overrides,
    default="{}",
    metavar="JSON",
    help="Merge this into the pods' template, for the labels or resources that a policy demands. An object in place of"
    " `containers` applies to each container.",
)
@click.option("--keep", is_flag=True, help="Keep the pods afterwards, so that the kubelets keep the images.")
@click.option(
    "--sleeper-image",
    metavar="IMAGE",
    help="Rykte's image, which has a program that sleeps. Give it for pods that stay. Without it, they can't start"
    " after the pull, and so never get ready.",
)
@click.option(
    "--dry-run",
    type=click.Choice(_DRY_RUN_MODES),
    is_flag=False,
    flag_value="client",
    help="Only print the DaemonSet.",
)
@click.option("--output", "-o", type=click.Choice(["yaml", "json"]), default="yaml", help="The format of --dry-run.")
@click.option("--namespace", "-n", metavar="NAME", help="The workload's namespace; by default that of the context.")
@click.option("--context", metavar="NAME", help="The kubeconfig's context, if it is not the current one.")
@click.option("--kubeconfig", metavar="FILE", help="The kubeconfig, if it is not the one that kubectl uses.")
def pre_pull(
    names: Sequence[str],
    all_nodes: bool,
    selector: str | None,
    timeout: float,
    require_all: bool,
    overrides: Spec,
    keep: bool,
    sleeper_image: str | None,
    dry_run: str | None,
    output: str,
    **kubectl_flags: str | None,
) -> None:
    """Pull images to the nodes of a Deployment, DaemonSet or StatefulSet, so that its update need not wait for them.

    It creates a DaemonSet with the workload's pull secrets, waits until the images are there, and deletes it. The pods
    run no code of the images. You need the role `edit` in the namespace.

    The pods pull with the policy Always, so that the registry approves the present secrets, even on a node that has
    the images. If the registry is down, and with --keep or --dry-run, they have the workload's policy instead. For a
    workload with the policy Never, they have Kubernetes' default.

    A pre-pull only saves time, so it fails only if a kubelet can't pull an image. A full or lost node, a quota, a
    policy or the timeout gives a warning.
    """
    workload, images = _split_names(names)
    has_one_target = bool(workload) != bool(selector)
    if not has_one_target or not images or "" in images:
        raise click.UsageError("give either a workload, such as daemonset/agent, or --selector, and then the images")

    pods_will_stay = keep or dry_run  # the output of a dry run is meant for GitOps
    if pods_will_stay and not sleeper_image:
        click.echo("warning: without --sleeper-image, the pods stay in CrashLoopBackOff after their pull", err=True)

    client = NamespaceClient(Kubectl(**kubectl_flags, timeout_s=_KUBECTL_TIMEOUT_S))
    try:
        if selector:
            target = _target_from_selector(selector)
        else:
            target = _target_from_workload(client.kubectl, workload, all_nodes=all_nodes)
    except _NoNodes as error:
        # A dry run fails here, because it has no DaemonSet to print.
        _fail_or_warn(PrePullState(end_reason=str(error)), require_all=require_all or bool(dry_run))
        return

    build = partial(build_daemon_set, target.subject, target.pod_spec, images, target.nodes, sleeper_image)
    manifest = build(overrides)
    if dry_run:
        click.echo(client.dry_run(manifest, mode=dry_run, output_format=output), nl=False)
        return

    run = PrePullRun(client, manifest, target.nodes, timeout_s=timeout or inf, keep_daemon_set=keep)

    # Pods that stay must be able to restart without the registry. A workload that never pulls needs no grant, and its
    # imported image must not give way to whatever a registry has under that name.
    never_pulls = any(each.get("imagePullPolicy") == "Never" for each in target.pod_spec.get("containers", ()))
    state = run.execute() if keep or never_pulls else _run_with_approval(run, build(pulling_always(overrides)))
    _fail_or_warn(state, require_all=require_all)


def _run_with_approval(run: PrePullRun, always_manifest: Spec) -> PrePullState:
    """Run with the policy `Always`. Only if the registry is down, run once more with the run's own manifest.

    With `IfNotPresent`, a kubelet that has the image records a rotated secret without asking the registry, so even a
    wrong password would get a grant. But in an outage, nothing else renews a grant, and `Always` fails without one.
    """
    began_at = time.monotonic()
    state = replace(run, manifest=always_manifest).execute()
    remaining_s = run.timeout_s - (time.monotonic() - began_at)
    if not state.has_failed_by_outage or always_manifest == run.manifest or remaining_s <= 0:
        return state

    click.echo("warning: the registry fails, so it has not approved the pull secrets. Trying without Always", err=True)
    return replace(run, timeout_s=remaining_s).execute()


def _split_names(names: Sequence[str]) -> tuple[str, list[str]]:
    """Return the workload, or "" if the first name is none, and the images without duplicates."""
    target = parse_object_name(names[0])
    if target and target.kind in _WORKLOAD_KINDS and not target.namespace:
        workload, *images = names
    else:
        workload = ""
        images = list(names)
    return workload, list(dict.fromkeys(images))


def _target_from_selector(selector: str) -> _PrePullTarget:
    try:
        return _PrePullTarget(selector, spec_for_selector(selector), nodes=set())
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def _target_from_workload(kubectl: Kubectl, name: str, *, all_nodes: bool) -> _PrePullTarget:
    """Return the nodes that run the workload, or with `all_nodes` those that could. Raises `_NoNodes`."""
    workload = kubectl.get_object(Spec, name)
    if not workload:
        raise _NoNodes(f"{name} does not exist in this namespace")

    full_name = f"{workload['kind']}/{workload['metadata']['name']}"
    pod_spec = workload["spec"]["template"]["spec"]
    if all_nodes:
        return _PrePullTarget(full_name, pod_spec, nodes=set())

    nodes = _list_nodes_running(workload, kubectl)
    if not nodes:
        raise _NoNodes(f"no node runs {name}: give --all-nodes for all that could")
    if workload["kind"] == "Deployment":
        click.echo("note: a Deployment's new pods may land on other nodes; --all-nodes covers these too", err=True)
    return _PrePullTarget(full_name, pod_spec, nodes)


def _list_nodes_running(workload: Spec, kubectl: Kubectl) -> set[str]:
    pods = kubectl.list_objects(
        Pod,
        "pods",
        f"--selector={selector_text(workload['spec']['selector'])}",
        "--field-selector=status.phase!=Failed,status.phase!=Succeeded",
    )
    return {pod.spec.node_name for pod in pods if pod.spec.node_name}


def _fail_or_warn(state: PrePullState, *, require_all: bool) -> None:
    """Report the last state of a run, unless all nodes have the images."""
    # The update's own pods would fail in the same way, so the pipeline should stop.
    if state.has_pull_error:
        raise click.ClickException("a kubelet can't pull an image: see its error above")
    if state.is_complete:
        return

    # Anything else only makes the update slower, so by default it must not stop the pipeline.
    problem = state.end_reason
    if not state.done_count:
        problem += ". No node has got the images, so a wrong name would not have been noticed"
    if require_all:
        raise click.ClickException(problem)
    click.echo(f"warning: {problem}", err=True)
