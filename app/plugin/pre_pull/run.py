"""One run of a pre-pull."""

import secrets
import signal
import time
from collections.abc import Callable, Collection
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import lru_cache

import click

from app.plugin.kubectl import KubectlError
from app.plugin.pre_pull.daemon_set import LABEL, RUN_LABEL, Spec, for_run
from app.plugin.pre_pull.display import _blocks
from app.plugin.pre_pull.namespace import _Namespace, _Refused
from app.plugin.pre_pull.progress import EVENT_REASONS, PrePullState, Sleepers
from app.plugin.terminal import Terminal

_SIGNALS = [each for each in signal.Signals if each.name in ("SIGINT", "SIGTERM", "SIGHUP")]  # Windows lacks the last
#: The pulls go on without the API server, so failed polls end the run only after this time. A token may have expired.
_POLL_FAILURE_TIMEOUT_S = 300.0
_MIN_POLL_INTERVAL_S = 1.0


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
            namespace.run("create", "--filename=-", manifest=for_run(manifest, run))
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
