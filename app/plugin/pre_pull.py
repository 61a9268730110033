"""`kubectl rykte pre-pull`. It asks no mirror: the kubelets pull, for the pods of `sleepers.py` (decision 15)."""

import json
import re
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from math import inf

import click

from app.config.values import seconds
from app.doctor.diagnosis import join_names
from app.plugin.kubectl import KubectlError, kubectl_command
from app.plugin.sleepers import LABEL, Lack, Sleepers, Spec, daemon_set, selector_text, spec_for_selector
from app.plugin.terminal import Block, Bullet, Paragraph, Terminal
from app.plugin.wording import counted

_WORKLOAD = re.compile(r"(deploy(ments?)?|daemonsets?|ds|statefulsets?|sts)(\.apps)?/[a-z0-9.-]+", re.IGNORECASE)
#: If no kubelet is pulling, and nothing has changed for this long, the remaining nodes are given up.
_STALL_TIMEOUT_S = 30.0
_MIN_POLL_INTERVAL_S = 1.0
_KUBECTL_TIMEOUT_S = 120.0
_BAR_WIDTH = 30
#: Errors that name a node's own address differ on each of thousands of nodes.
_MAX_REASONS_SHOWN = 5


class _Replaced(click.ClickException):
    """The DaemonSet is no longer that of this run, which must therefore not delete it."""


@dataclass(frozen=True)
class _Namespace:
    """Runs kubectl with the user's flags. The methods raise `KubectlError`."""

    flags: dict[str, str | None]

    def run(self, *words: str, manifest: Spec | None = None, stderr: int | None = None) -> str:
        command = kubectl_command(*words, **self.flags)
        text = json.dumps(manifest) if manifest else None
        try:
            return subprocess.run(  # noqa: S603 - no shell
                command,
                input=text,
                stdout=subprocess.PIPE,
                stderr=stderr,
                encoding="utf-8",
                timeout=_KUBECTL_TIMEOUT_S,
                check=True,
            ).stdout
        except subprocess.SubprocessError as error:
            raise KubectlError(f"`kubectl {' '.join(words[:2])}` has failed, or has not responded") from error

    def get(self, *words: str) -> Spec:
        return dict(json.loads(self.run("get", *words, "--output=json") or "{}"))

    def delete(self, name: str) -> None:
        """Delete the DaemonSet and its pods, if it exists."""
        if self.run("delete", f"daemonset/{name}", "--ignore-not-found"):
            # A pod on a node that is not ready would wait for its kubelet for ever. kubectl's warning does not apply.
            pending = f"--selector={LABEL}={name}", "--field-selector=status.phase=Pending", "--ignore-not-found"
            self.run("delete", "pods", *pending, "--force", "--wait=false", stderr=subprocess.DEVNULL)


@dataclass(frozen=True)
class PrePullState:
    """What one poll has shown. `lacks` has the reason for each node that lacks an image, if its name is known."""

    total: int | None = None  # None until the DaemonSet's controller has counted its nodes
    done: int = 0
    lacks: dict[str, Lack] = field(default_factory=dict)
    refusal: str = ""  # why the API server refuses further pods

    def blocks(self, *, with_bar: bool) -> Iterator[Block]:
        filled = _BAR_WIDTH * self.done // (self.total or 1)
        bar = f"{'█' * filled}{'░' * (_BAR_WIDTH - filled)} " if with_bar else ""
        yield Paragraph(f"{bar}the images are on {self.done:,} of {counted(self.total or 0, 'node')}")
        nodes: dict[str, list[str]] = {}
        for node, lack in self.lacks.items():
            state = "failed" if lack.is_final else "pulling" if lack.is_pulling else "waiting"
            nodes.setdefault(f"{state} ({lack.reason})" if lack.reason else state, []).append(node)
        for reason in list(nodes)[:_MAX_REASONS_SHOWN]:
            yield Bullet(f"{join_names(nodes[reason])}: {reason}")
        if self.refusal:
            yield Bullet(self.refusal)


@click.command(
    epilog="Exit codes: 0 all chosen nodes have all images, 1 some don't, 2 invalid arguments, 3 kubectl has failed."
)
@click.argument("names", nargs=-1, required=True, metavar="[TYPE/NAME] IMAGE...")
@click.option("--all-nodes", is_flag=True, help="Choose all nodes that could run the workload, not only those that do.")
@click.option("--selector", "-l", metavar="LABELS", help="Choose the nodes by their labels, in place of a workload.")
@click.option(
    "--timeout", type=seconds, default="30m", metavar="DURATION", help="Give up after this time; 0s is never."
)
@click.option("--keep", is_flag=True, help="Keep the pods after a success, so that the kubelets keep the images.")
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
    keep: bool,
    sleeper_image: str | None,
    dry_run: str | None,
    output: str,
    **flags: str | None,
) -> None:
    """Pull images to the nodes of a Deployment, DaemonSet or StatefulSet, so that its update need not wait for them.

    It creates a DaemonSet with the workload's pull secrets, waits until the images are there, and deletes it. The pods
    run no code of the images. You need the role `edit` in the namespace.
    """
    namespace = _Namespace(flags)
    workload = names[0] if _WORKLOAD.fullmatch(names[0]) else ""
    images = list(dict.fromkeys(names[1:] if workload else names))
    if bool(workload) == bool(selector) or not images:
        raise click.UsageError("give either a workload, such as daemonset/agent, or --selector, and then the images")
    subject, source, nodes = _choose_by_labels(selector) if selector else _choose(namespace, workload, all_nodes)
    manifest = daemon_set(subject, source, images, nodes, sleeper_image)
    if (keep or dry_run) and not sleeper_image:
        click.echo("warning: without --sleeper-image, the pods stay in CrashLoopBackOff after their pull", err=True)
    if dry_run:
        words = "create", "--filename=-", f"--dry-run={dry_run}", f"--output={output}"
        click.echo(namespace.run(*words, manifest=manifest), nl=False)
    else:
        _pull(namespace, manifest, nodes, timeout or inf, keep=keep)


def _choose_by_labels(selector: str) -> tuple[str, Spec, set[str]]:
    try:
        return selector, spec_for_selector(selector), set()
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def _choose(namespace: _Namespace, name: str, all_nodes: bool) -> tuple[str, Spec, set[str]]:
    """Return a workload's full name, the spec of its pods, and their nodes unless `all_nodes`."""
    workload = namespace.get(name)
    nodes = set()
    if not all_nodes:
        selector = f"--selector={selector_text(workload['spec']['selector'])}"
        running = "--field-selector=status.phase!=Failed,status.phase!=Succeeded"
        nodes = set(
            namespace.run("get", "pods", selector, running, "--output=jsonpath={.items[*].spec.nodeName}").split()
        )
        if not nodes:
            raise click.ClickException(f"no node runs {name}: give --all-nodes for all that could")
    return f"{workload['kind']}/{workload['metadata']['name']}", workload["spec"]["template"]["spec"], nodes


def _pull(namespace: _Namespace, manifest: Spec, nodes: Collection[str], timeout_s: float, *, keep: bool) -> None:
    name = manifest["metadata"]["name"]
    terminal = Terminal()
    sleepers = Sleepers()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # a cancelled pipeline must clean up too
    namespace.delete(name)
    stays = False
    try:
        uid = namespace.run("create", "--filename=-", "--output=jsonpath={.metadata.uid}", manifest=manifest)
        with terminal.live() if terminal.is_interactive else nullcontext(terminal.show) as show:
            wait_for_images(
                lambda: _poll(namespace, name, uid, nodes, sleepers),
                lambda state: show(state.blocks(with_bar=terminal.is_interactive)),
                timeout_s,
            )
        stays = keep
    except _Replaced:
        stays = True
        raise
    finally:
        if not stays:
            namespace.delete(name)
    if keep:
        click.echo(f"daemonset/{name} keeps the images until you delete it")


def wait_for_images(
    poll: Callable[[], PrePullState],
    show: Callable[[PrePullState], None],
    timeout_s: float,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Show each new state until all nodes have the images. Raises `ClickException` if they won't get them in time."""
    state = PrePullState()
    began_at = changed_at = clock()
    pause_s = _MIN_POLL_INTERVAL_S
    while clock() - began_at < timeout_s:
        sleep(pause_s)
        polled_at = clock()
        with suppress(KubectlError):  # kubectl has printed its error, and the pulls go on without the API server
            if (found := poll()) != state:
                state = found
                changed_at = clock()
                show(state)
            if state.total == 0:
                raise click.ClickException("no node matches the labels, the affinity and the tolerations")
            if state.done == state.total:
                return
            is_final = state.done + sum(each.is_final for each in state.lacks.values()) == state.total
            is_pulling = any(each.is_pulling for each in state.lacks.values())
            if is_final or (state.total and not is_pulling and clock() - changed_at > _STALL_TIMEOUT_S):
                raise click.ClickException("some nodes did not get the images, for the reasons above")
        pause_s = max(_MIN_POLL_INTERVAL_S, clock() - polled_at)  # a list of thousands of pods is expensive
    raise click.ClickException(
        f"some nodes still lack the images after {timeout_s:g} s: fix any errors above, or give a longer --timeout"
    )


def _poll(namespace: _Namespace, name: str, uid: str, nodes: Collection[str], sleepers: Sleepers) -> PrePullState:
    items = namespace.get("daemonsets,pods", f"--selector={LABEL}={name}")["items"]
    status = next((each["status"] for each in items if each["metadata"]["uid"] == uid), None)
    if status is None:
        raise _Replaced(f"daemonset/{name} was deleted, or another run has replaced it")
    if not status.get("observedGeneration") and not status.get("desiredNumberScheduled"):
        return PrePullState()
    pods = (it for it in items if any(owner["uid"] == uid for owner in it["metadata"].get("ownerReferences", ())))
    found = sleepers.record(pods)
    refusal = ""
    if len(found) < status["desiredNumberScheduled"]:
        events = namespace.get("events", f"--field-selector=involvedObject.uid={uid},reason=FailedCreate")["items"]
        refusal = events[0]["message"] if events else ""
        no_pod = Lack("it has no pod yet")
    else:
        no_pod = Lack("it gets no pod: it is gone, or its labels or taints no longer suit the workload")
    found = {**dict.fromkeys(nodes, no_pod), **found}
    lacks = {node: lack for node, lack in sorted(found.items()) if lack}
    return PrePullState(max(len(found), status["desiredNumberScheduled"]), len(found) - len(lacks), lacks, refusal)
