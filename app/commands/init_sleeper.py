"""`rykte init-sleeper`: the init container of the pods that keep images on a node (decision 15).

The pod has one more container for each image. The kubelet pulls these images when this command has ended.
"""

import shutil
import socket
import time
from collections.abc import Callable
from pathlib import Path

import click

#: A static program that can sleep. It loads no file of the image that it runs in, not even a library.
_SLEEPER = "catatonit"
#: After this many seconds, the images are pulled without the mirror. A working mirror starts much faster.
_WAIT_TIMEOUT_S = 120.0
_POLL_INTERVAL_S = 1.0


@click.command()
@click.option("--program", required=True, type=Path, metavar="FILE", help="Where to copy the program that sleeps.")
@click.option("--host", metavar="NAME", help="A Service that leads only to this node's ready mirror.")
@click.option("--port", default=7951, type=click.IntRange(1, 65535), metavar="PORT", help="The port of this Service.")
def init_sleeper(program: Path, host: str | None, port: int) -> None:
    """Copy a program that sleeps for the pod's other containers. With --host, wait until the mirror is ready."""
    try:
        shutil.copy(shutil.which(_SLEEPER) or _SLEEPER, program)
    except OSError as error:
        raise click.ClickException(f"{_SLEEPER} can't be copied to {program}: {error}") from error
    if host:
        click.echo(wait_for_mirror(lambda: socket.create_connection((host, port), _POLL_INTERVAL_S).close()))


def wait_for_mirror(
    connect: Callable[[], None],
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> str:
    """Call `connect` until it raises no `OSError`, or give up. Return the outcome as a line for the log."""
    deadline = clock() + _WAIT_TIMEOUT_S
    while True:
        try:
            connect()
        except OSError as error:
            if clock() >= deadline:
                return (
                    f"this node's mirror can't be reached after {_WAIT_TIMEOUT_S:g} s ({error}), so the images may come"
                    " from their registries: check the mirror's pod, and network policies"
                )
            sleep(_POLL_INTERVAL_S)
        else:
            return "this node's mirror is ready"
