"""`kubectl rykte pre-pull`. It asks no mirror: the kubelets pull, for the pods of `daemon_set.py` (decision 15)."""

import re
from collections.abc import Sequence
from math import inf

import click

from app.config.values import seconds
from app.plugin.pre_pull.daemon_set import Spec, daemon_set, parse_overrides
from app.plugin.pre_pull.label_selectors import selector_text, spec_for_selector
from app.plugin.pre_pull.namespace import _Namespace
from app.plugin.pre_pull.progress import PrePullState
from app.plugin.pre_pull.run import _pull

_WORKLOAD = re.compile(r"(deploy(ments?)?|daemonsets?|ds|statefulsets?|sts)(\.apps)?/[a-z0-9.-]+", re.IGNORECASE)


class _NoNodes(Exception):
    """The workload is missing or has no pods, as before its first deployment."""


@click.command(
    epilog="Exit codes: 0 the update can begin, 1 a kubelet can't pull an image, 2 invalid arguments, 3 kubectl has"
    " failed."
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
    type=click.Choice(["client", "server"]),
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
    **flags: str | None,
) -> None:
    """Pull images to the nodes of a Deployment, DaemonSet or StatefulSet, so that its update need not wait for them.

    It creates a DaemonSet with the workload's pull secrets, waits until the images are there, and deletes it. The pods
    run no code of the images. You need the role `edit` in the namespace.

    A pre-pull only saves time, so it fails only if a kubelet can't pull an image. A full or lost node, a quota, a
    policy or the timeout gives a warning.
    """
    namespace = _Namespace(flags)
    workload = names[0] if _WORKLOAD.fullmatch(names[0]) else ""
    images = list(dict.fromkeys(names[1:] if workload else names))
    if bool(workload) == bool(selector) or not (images and all(images)):
        raise click.UsageError("give either a workload, such as daemonset/agent, or --selector, and then the images")
    if (keep or dry_run) and not sleeper_image:
        click.echo("warning: without --sleeper-image, the pods stay in CrashLoopBackOff after their pull", err=True)
    try:
        subject, source, nodes = _choose_by_labels(selector) if selector else _choose(namespace, workload, all_nodes)
    except _NoNodes as error:
        _conclude(PrePullState(ending=str(error)), is_strict=require_all or bool(dry_run))
        return
    manifest = daemon_set(subject, source, images, nodes, sleeper_image, overrides)
    if dry_run:
        words = "create", "--filename=-", f"--dry-run={dry_run}", f"--output={output}"
        click.echo(namespace.run(*words, manifest=manifest), nl=False)
    else:
        _conclude(_pull(namespace, manifest, nodes, timeout or inf, keep=keep), is_strict=require_all)


def _conclude(state: PrePullState, *, is_strict: bool) -> None:
    """Fail only for a reason that would break the update too."""
    if state.has_pull_error:
        raise click.ClickException("a kubelet can't pull an image: see its error above")
    if state.is_complete:
        return
    unchecked = "" if state.done else ". No node has got the images, so a wrong name would not have been noticed"
    if is_strict:
        raise click.ClickException(state.ending + unchecked)
    click.echo(f"warning: {state.ending}{unchecked}", err=True)


def _choose_by_labels(selector: str) -> tuple[str, Spec, set[str]]:
    try:
        return selector, spec_for_selector(selector), set()
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def _choose(namespace: _Namespace, name: str, all_nodes: bool) -> tuple[str, Spec, set[str]]:
    """Return a workload's full name, the spec of its pods, and their nodes unless `all_nodes`. Raises `_NoNodes`."""
    workload = namespace.get(name, "--ignore-not-found")
    if not workload:
        raise _NoNodes(f"{name} does not exist in this namespace")
    nodes = set()
    if not all_nodes:
        selector = f"--selector={selector_text(workload['spec']['selector'])}"
        running = "--field-selector=status.phase!=Failed,status.phase!=Succeeded"
        nodes = set(
            namespace.run("get", "pods", selector, running, "--output=jsonpath={.items[*].spec.nodeName}").split()
        )
        if not nodes:
            raise _NoNodes(f"no node runs {name}: give --all-nodes for all that could")
        if workload["kind"] == "Deployment":
            click.echo("note: a Deployment's new pods may land on other nodes; --all-nodes covers these too", err=True)
    return f"{workload['kind']}/{workload['metadata']['name']}", workload["spec"]["template"]["spec"], nodes
