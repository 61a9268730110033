"""`kubectl rykte pre-pull`. It asks no mirror: the kubelets pull, for the pods of `sleepers.py` (decision 15)."""

import json
import re
import secrets
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from app.config.values import seconds
from app.doctor.diagnosis import join_names
from app.plugin import sleepers
from app.plugin.kubectl import KubectlError, kubectl_command
from app.plugin.sleepers import EVENT_REASONS, LABEL, RUN_LABEL, PrePullState, Sleepers, Spec
from app.plugin.terminal import Block, Bullet, Paragraph, Terminal
from app.plugin.wording import counted

_WORKLOAD = re.compile(r"(deploy(ments?)?|daemonsets?|ds|statefulsets?|sts)(\.apps)?/[a-z0-9.-]+", re.IGNORECASE)
#: How kubectl reports that the API server has refused a request.
_REFUSAL = re.compile(r"^(Error from server|The .* is invalid)", re.MULTILINE)
_SIGNALS = [each for each in signal.Signals if each.name in ("SIGINT", "SIGTERM", "SIGHUP")]  # Windows lacks the last
#: The pulls go on without the API server, so failed polls end the run only after this time. A token may have expired.
_POLL_FAILURE_TIMEOUT_S = 300.0
_MIN_POLL_INTERVAL_S = 1.0
_KUBECTL_TIMEOUT_S = 120.0
_BAR_WIDTH = 30
#: Errors that name a node's own address differ on each of thousands of nodes.
_MAX_REASONS_SHOWN = 5


class _Refused(KubectlError):
    """kubectl works, and the API server has refused the request."""


class _NoNodes(Exception):
    """The workload is missing or has no pods, as before its first deployment."""


@dataclass(frozen=True)
class _Namespace:
    """Runs kubectl with the user's flags. The methods raise `KubectlError`."""

    flags: dict[str, str | None]

    def run(self, *words: str, manifest: Spec | None = None, is_quiet: bool = False) -> str:
        """`is_quiet`: print kubectl's errors, but not its warnings."""
        command = kubectl_command(*words, **self.flags)
        text = json.dumps(manifest) if manifest else None
        try:
            done = subprocess.run(  # noqa: S603 - no shell
                command, input=text, capture_output=True, encoding="utf-8", timeout=_KUBECTL_TIMEOUT_S, check=False
            )
        except subprocess.TimeoutExpired as error:
            raise KubectlError(f"`kubectl {' '.join(words[:2])}` has not responded") from error
        if done.returncode or not is_quiet:
            click.echo(done.stderr, nl=False, err=True)
        if "strict decoding error" in done.stderr and done.returncode:
            raise click.UsageError("--overrides has a field that pods don't have: see above")
        if done.returncode:
            raise (_Refused if _REFUSAL.search(done.stderr) else KubectlError)(f"`kubectl {words[0]}` has failed")
        return done.stdout

    def get(self, *words: str) -> Spec:
        return dict(json.loads(self.run("get", *words, "--output=json") or "{}"))

    def events(self, *reasons: str) -> list[Spec]:
        return [each for it in reasons for each in self.get("events", f"--field-selector=reason={it}")["items"]]

    def patch(self, name: str, change: Spec) -> None:
        with TemporaryDirectory() as directory:  # thousands of nodes don't fit into an argument
            file = Path(directory, "patch.json")
            file.write_text(json.dumps(change))
            self.run("patch", f"daemonset/{name}", "--type=merge", f"--patch-file={file}", is_quiet=True)

    def delete(self, selector: str) -> None:
        """Delete a DaemonSet and its pods. By force, or a pod on a lost node would wait for its kubelet for ever."""
        words = f"--selector={selector}", "--ignore-not-found", "--force", "--wait=false"
        self.run("delete", "daemonsets,pods", *words, is_quiet=True)


def _blocks(state: PrePullState, elapsed_s: float | None) -> Iterator[Block]:
    """With `elapsed_s`, begin with a bar for a terminal."""
    line = f"the images are on {state.done:,} of {counted(state.total or 0, 'node')}"
    if elapsed_s is not None:
        filled = _BAR_WIDTH * state.done // (state.total or 1)
        line = f"{'█' * filled}{'░' * (_BAR_WIDTH - filled)} {elapsed_s // 60:.0f}:{int(elapsed_s % 60):02} {line}"
    yield Paragraph(line)
    nodes: dict[str, list[str]] = {}
    for node, (stage, reason) in state.lacks.items():
        nodes.setdefault(f"{stage} ({reason})" if reason else stage, []).append(node)
    for reason in list(nodes)[:_MAX_REASONS_SHOWN]:
        yield Bullet(f"{join_names(nodes[reason])}: {reason}")
    if state.refusal:
        yield Bullet(state.refusal)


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
    type=sleepers.parse_overrides,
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
    manifest = sleepers.daemon_set(subject, source, images, nodes, sleeper_image, overrides)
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
        return selector, sleepers.spec_for_selector(selector), set()
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def _choose(namespace: _Namespace, name: str, all_nodes: bool) -> tuple[str, Spec, set[str]]:
    """Return a workload's full name, the spec of its pods, and their nodes unless `all_nodes`. Raises `_NoNodes`."""
    workload = namespace.get(name, "--ignore-not-found")
    if not workload:
        raise _NoNodes(f"{name} does not exist in this namespace")
    nodes = set()
    if not all_nodes:
        selector = f"--selector={sleepers.selector_text(workload['spec']['selector'])}"
        running = "--field-selector=status.phase!=Failed,status.phase!=Succeeded"
        nodes = set(
            namespace.run("get", "pods", selector, running, "--output=jsonpath={.items[*].spec.nodeName}").split()
        )
        if not nodes:
            raise _NoNodes(f"no node runs {name}: give --all-nodes for all that could")
        if workload["kind"] == "Deployment":
            click.echo("note: a Deployment's new pods may land on other nodes; --all-nodes covers these too", err=True)
    return f"{workload['kind']}/{workload['metadata']['name']}", workload["spec"]["template"]["spec"], nodes


def _pull(
    namespace: _Namespace, manifest: Spec, nodes: Collection[str], timeout_s: float, *, keep: bool
) -> PrePullState:
    """Create the DaemonSet in place of an earlier one, follow it, and delete it."""
    name = manifest["metadata"]["name"]
    run = secrets.token_hex(8)
    for number in _SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _interrupt)
    needs_cleanup = True
    try:
        try:
            old_events = {each["metadata"]["resourceVersion"] for each in namespace.events("FailedCreate")}
            namespace.delete(f"{LABEL}={name}")
            namespace.run("create", "--filename=-", manifest=sleepers.for_run(manifest, run))
        except _Refused:
            needs_cleanup = False
            return PrePullState(ending="the API server has refused the pre-pull, for the reason above")
        progress = Sleepers(nodes, old_events)
        state = _follow(lambda: _poll(namespace, run, progress, keep=keep), timeout_s)
        if keep and not (state.must_go or state.has_pull_error):
            # Undo `for_run`, or pods on a node that is not ready would be evicted and created again without end.
            namespace.patch(name, {"spec": manifest["spec"]})
            needs_cleanup = False
            click.echo(f"daemonset/{name} keeps the images until you delete it")
        return state
    finally:
        if needs_cleanup:
            namespace.delete(f"{RUN_LABEL}={run}")


def _interrupt(*_: object) -> None:
    """End the run. A closed terminal sends its signal twice, and the second one must not stop the clean-up."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def _follow(poll: Callable[[], PrePullState], timeout_s: float) -> PrePullState:
    terminal = Terminal()
    show_changes = lru_cache(maxsize=1)(terminal.show)  # a log needs no line for each poll
    with terminal.live() if terminal.is_interactive else nullcontext(show_changes) as show:
        return wait_for_images(
            poll,
            lambda state, elapsed_s: show(tuple(_blocks(state, elapsed_s if terminal.is_interactive else None))),
            timeout_s,
        )


def wait_for_images(
    poll: Callable[[], PrePullState],
    show: Callable[[PrePullState, float], object],
    timeout_s: float,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> PrePullState:
    """Show each state with the seconds since the start, and return the last one: it is complete, or has an `ending`."""
    state = PrePullState()
    began_at = heard_at = clock()
    pause_s = _MIN_POLL_INTERVAL_S
    while not (state.is_complete or state.ending):
        if clock() - began_at >= timeout_s:
            return replace(state, ending=f"some nodes still lack the images after {timeout_s:g} s (--timeout)")
        sleep(pause_s)
        polled_at = clock()
        try:
            state = poll()
            heard_at = clock()
        except KubectlError:  # kubectl has printed its error
            if clock() - heard_at > _POLL_FAILURE_TIMEOUT_S:
                raise
        if state.total is not None:
            show(state, clock() - began_at)
        pause_s = max(_MIN_POLL_INTERVAL_S, clock() - polled_at)  # a list of thousands of pods is expensive
    return state


def _poll(namespace: _Namespace, run: str, progress: Sleepers, *, keep: bool) -> PrePullState:
    items = namespace.get("daemonsets,pods", f"--selector={RUN_LABEL}={run}")["items"]
    own = next((each for each in items if each["kind"] == "DaemonSet"), None)
    pods = [each for each in items if each is not own]
    state = progress.record(own, pods, namespace.events(*EVENT_REASONS), time.monotonic())
    if own and not (keep or state.ending or state.is_complete) and (change := progress.release(own)):
        with suppress(KubectlError):  # the next poll tries again
            namespace.patch(own["metadata"]["name"], change)
    return state
