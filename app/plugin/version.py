"""`rykte version`."""

from collections import Counter

import click

from app import __version__
from app.admin.documents import NodeList
from app.plugin.api import ApiClient, ApiError
from app.plugin.options import asks_node
from app.plugin.outcome import Exit, finish
from app.plugin.terminal import Fields
from app.plugin.wording import counted


@click.command()
@click.option("--client", is_flag=True, help="Show only the version of this command, and ask no mirror.")
@asks_node
def version(api: ApiClient, as_json: bool, client: bool) -> None:
    """Show the version of this command, and those of the mirrors if one responds."""
    mirrors: Counter[str] = Counter()
    if not client:
        try:
            nodes = api.collect("/api/v1/nodes", NodeList, cluster=True).nodes
            mirrors.update(each.version or "unknown" for each in nodes)
        except ApiError as error:
            click.echo(f"warning: the versions of the mirrors are unknown: {error.message}", err=True)
    shown = ", ".join(f"{name} on {counted(count, 'node')}" for name, count in mirrors.most_common())
    text = Fields([("client", __version__), ("mirrors", shown)])
    finish({"client": __version__, "mirrors": dict(mirrors)}, [text], Exit.OK, as_json=as_json)
