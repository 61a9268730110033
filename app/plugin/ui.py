"""`rykte ui`: opens the web UI."""

import time
import webbrowser
from contextlib import suppress

import click

from app.admin.documents import Status
from app.plugin.api import ApiClient, ApiError
from app.plugin.options import finds_node

#: How often to look whether the port still leads to a pod.
_TUNNEL_CHECK_INTERVAL_S = 1.0


@click.command()
@click.option("--port", type=click.IntRange(1, 65535), help="The local port for a cluster's web UI; else a free one.")
@click.option("--browser/--no-browser", default=True, help="Whether to open a browser, or only to print the address.")
@finds_node
def ui(api: ApiClient, port: int | None, browser: bool) -> None:
    """Open the web UI that shows the pulls, nodes and images of the whole cluster.

    For a Kubernetes cluster, the command runs until Ctrl-C. If its mirror goes away, it continues with another one.
    """
    if api.tunnel is not None:
        api.tunnel.port = port or 0
    api.get("/api/v1/status", Status)
    click.echo(f"The web UI is at {api.base}/{' until you press Ctrl-C' if api.tunnel else ''}")
    if browser:
        webbrowser.open(f"{api.base}/")
    known = None
    with suppress(KeyboardInterrupt):
        while api.tunnel is not None:
            time.sleep(_TUNNEL_CHECK_INTERVAL_S)
            try:
                api.get("/api/v1/status", Status)  # kubectl notices the end of its pod only by a request
                known = None
            except ApiError as error:
                if error.message != known:
                    click.echo(f"Trying again: {error.message}", err=True)
                known = error.message
