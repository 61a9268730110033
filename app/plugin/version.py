"""`rykte version`: which versions do this command and the mirrors have?"""

from collections import Counter

import click

from app import __version__
from app.admin.documents import NodeList
from app.plugin.api import ApiClient, ApiError
from app.plugin.kubectl import KubectlError
from app.plugin.options import api_options, json_option
from app.plugin.outcome import ExitCode, print_and_exit
from app.plugin.terminal import Fields
from app.plugin.wording import counted


@click.command()
@click.option("--client", is_flag=True, help="Show only the version of this command, and ask no mirror.")
@json_option
@api_options()
def version(api: ApiClient, as_json: bool, client: bool) -> None:
    """Show the version of this command, and those of the mirrors if one responds."""
    node_counts: Counter[str] = Counter()
    if not client:
        node_counts = _count_nodes_by_version(api)

    mirror_versions = [f"{name} on {counted(count, 'node')}" for name, count in node_counts.most_common()]
    fields = Fields([("client", __version__), ("mirrors", ", ".join(mirror_versions))])
    document = {"client": __version__, "mirrors": dict(node_counts)}
    print_and_exit(document, [fields], ExitCode.OK, as_json=as_json)


def _count_nodes_by_version(api: ApiClient) -> Counter[str]:
    try:
        node_list = api.collect("/api/v1/nodes", NodeList, cluster=True)
        deleted_names = {node.node for node in api.find_deleted_nodes(node_list)}
    except (ApiError, KubectlError) as error:
        # This is only a warning, because the user should see the command's own version in any case.
        click.echo(f"warning: the versions of the mirrors are unknown: {error.message}", err=True)
        return Counter()
    return Counter(node.version or "unknown" for node in node_list.nodes if node.node not in deleted_names)
