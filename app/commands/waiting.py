"""What the commands share that wait for a DaemonSet in a hook of the chart. Helm itself waits only for Jobs."""

from collections.abc import Callable
from typing import NamedTuple

import click

from app.config.values import seconds
from app.kubernetes.api import KubernetesError

_POLL_INTERVAL_S = 1.0


class Progress(NamedTuple):
    text: str  # for the Job's log
    is_complete: bool


def parse_timeout(text: str) -> float:
    """Return the value of `--timeout` in seconds. Raises `click.UsageError`."""
    try:
        return seconds(text)
    except ValueError as error:
        raise click.UsageError(f"--timeout {text!r} {error}") from error


def poll_until_complete(
    read_progress: Callable[[], Progress], timeout_s: float, clock: Callable[[], float], sleep: Callable[[float], None]
) -> Progress:
    """Print each change of the progress, and return the last one, which is incomplete if the time has run out."""
    deadline = clock() + timeout_s
    printed_text = ""
    while True:
        try:
            progress = read_progress()
        except KubernetesError as error:  # the API server may recover before the deadline
            progress = Progress(str(error), is_complete=False)

        if progress.text != printed_text:
            click.echo(progress.text)
            printed_text = progress.text

        if progress.is_complete or clock() >= deadline:
            return progress
        sleep(_POLL_INTERVAL_S)
