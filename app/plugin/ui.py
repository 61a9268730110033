"""`rykte ui`: opens the web UI, which each mirror serves on its metrics port."""

import time
import webbrowser
from contextlib import suppress
from typing import NoReturn

import click

from app.admin.documents import Status
from app.plugin.api import ApiClient, ApiError
from app.plugin.options import api_options

_TUNNEL_CHECK_INTERVAL_S = 1.0


@click.command()
@click.option("--port", type=click.IntRange(1, 65535), help="The local port for a cluster's web UI; else a free one.")
@click.option("--browser/--no-browser", default=True, help="Whether to open a browser, or only to print the address.")
@api_options()
def ui(api: ApiClient, port: int | None, browser: bool) -> None:
    """Open the web UI that shows the pulls, nodes and images of the whole cluster.

    For a Kubernetes cluster, the command runs until Ctrl-C. If its mirror goes away, it continues with another one.
    """
    if api.tunnel is not None:
        api.tunnel.local_port = port or 0

    # If no mirror responds, the user should get our error, and not an empty browser window.
    _check_mirror(api)

    how_long = " until you press Ctrl-C" if api.tunnel else ""
    click.echo(f"The web UI is at {api.base_url()}/{how_long}")
    if browser:
        webbrowser.open(f"{api.base_url()}/")

    if api.tunnel is not None:
        with suppress(KeyboardInterrupt):
            _keep_tunnel_open(api)


def _keep_tunnel_open(api: ApiClient) -> NoReturn:
    """Send requests for ever.

    kubectl notices that its pod is gone only when a request fails. It then exits, and our next request reopens the
    tunnel.
    """
    printed_error = None
    while True:
        time.sleep(_TUNNEL_CHECK_INTERVAL_S)
        try:
            _check_mirror(api)
        except ApiError as error:
            if error.message != printed_error:
                click.echo(f"Trying again: {error.message}", err=True)
            printed_error = error.message
        else:
            printed_error = None


def _check_mirror(api: ApiClient) -> None:
    """Raise `ApiError` unless the mirror responds."""
    api.get("/api/v1/status", Status)
