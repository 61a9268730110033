"""The options that choose a mirror."""

import signal
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

import click
from click.core import ParameterSource

from app.net.address import host_port
from app.plugin.api import (
    _HERE,
    ApiClient,
    is_listening,
)
from app.plugin.tunnel import Tunnel

cluster_option = click.option(
    "--cluster", is_flag=True, help="Show all nodes. That is the default with a kubeconfig, unless --node is given."
)


def finds_node(command: Callable[..., None], timeout_s: float = 10.0) -> Callable[..., None]:
    """Add the options that choose a node, and `--timeout`, to a command. It gets the argument `api`."""

    @click.option("--kubeconfig", metavar="FILE", help="The kubeconfig, if it is not the one that kubectl uses.")
    @click.option("--context", metavar="NAME", help="The kubeconfig's context, if it is not the current one.")
    @click.option("--namespace", "-n", metavar="NAME", help="The mirrors' namespace. Without it, all are searched.")
    @click.option("--node", metavar="NAME", help="Ask the mirror on this node of the Kubernetes cluster.")
    @click.option(
        "--api",
        "address",
        envvar="RYKTE_API",
        metavar="URL",
        help=f"Ask the mirror at this metrics address. Without it, the command tries http://{host_port(*_HERE)}, and"
        " then the cluster of the kubeconfig.",
    )
    @click.option("--timeout", type=click.FloatRange(0.1, 600), default=timeout_s, help="Seconds to wait.")
    @wraps(command)
    def run_with_api(address: str | None, timeout: float, **more: Any) -> None:
        running = click.get_current_context()
        given = {name: more.pop(name) for name in ("kubeconfig", "context", "namespace", "node")}
        if any(given.values()) and running.get_parameter_source("address") is ParameterSource.COMMANDLINE:
            raise click.UsageError("--api needs no kubectl: leave out --kubeconfig, --context, -n and --node")
        tunnel, is_wanted = Tunnel(timeout_s=timeout, **given), running.obj or any(given.values())

        def find_tunnel() -> Tunnel | None:
            if not is_wanted and (is_listening(_HERE) or not tunnel.has_context()):
                return None
            running.call_on_close(tunnel.close)
            # Without this, SIGTERM would leave kubectl running.
            before = signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
            running.call_on_close(lambda: signal.signal(signal.SIGTERM, before))
            return tunnel

        # Options and the plugin take precedence over the variable.
        is_overruled = is_wanted and running.get_parameter_source("address") is ParameterSource.ENVIRONMENT
        command(api=ApiClient(None if is_overruled else address, timeout, find_tunnel), **more)

    return run_with_api


def asks_node(command: Callable[..., None], timeout_s: float = 10.0) -> Callable[..., None]:
    """Like `finds_node`, with the option `--json`. The command also gets the argument `as_json`."""
    as_json = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
    return as_json(finds_node(command, timeout_s))
