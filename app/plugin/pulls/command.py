"""The arguments of `rykte pulls`: they choose a request to the mirror, and whether it is sent once or repeated."""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, NoReturn

import click

from app.admin.documents import PullInfo, PullList, RolloutInfo
from app.plugin.api import ApiClient, ApiError
from app.plugin.options import api_options, cluster_option, json_option
from app.plugin.outcome import EXIT_CODES_HELP, ExitCode, print_and_exit
from app.plugin.pulls.detail_view import rollout_blocks
from app.plugin.pulls.list_view import PullsDocument, PullsView
from app.plugin.pulls.search import (
    explain_empty_search,
    find_latest_pull_id,
    ignore_workload_namespace,
    is_known_to_be_empty,
    prepare_search,
    search_pulls,
)
from app.plugin.pulls.watch import watch_as_json, watch_in_pipe, watch_on_terminal
from app.plugin.pulls.workload_pod import inspect_namespace, take_workload_namespace
from app.plugin.terminal import Terminal
from app.plugin.workloads import parse_object_name

_PULL_ID = re.compile("[0-9a-f]{8}")
#: A terminal shows only the latest finished pulls. A pipe gets all that the mirror sends.
_MAX_FINISHED_ON_TERMINAL = 10


class _PullsRequest(NamedTuple):
    send: Callable[[], PullsDocument]
    #: Whether it lists the pulls of all nodes.
    cluster: bool
    #: The images whose pulls it searches for, or None if it is no search.
    images: Sequence[str] | None = None


@click.command(epilog=EXIT_CODES_HELP)
@click.argument("subject", metavar="[ID|IMAGE|TYPE/NAME]", required=False)
@click.option("--watch", "-w", is_flag=True, help="Keep the view up to date, until Ctrl-C or the end of the pull ID.")
@click.option(
    "--rollout", is_flag=True, help="Show the rollout that the pull ID belongs to, or the latest one of IMAGE."
)
@cluster_option
@json_option
@api_options()
def pulls(api: ApiClient, as_json: bool, cluster: bool, watch: bool, rollout: bool, subject: str | None) -> None:
    """Show the running pulls of the node, and below them the latest finished ones.

    With ID, show why that pull was slow or failed, and each layer on a time axis. The pull may be of any node.

    With IMAGE, such as `shop/web` or `redis:7`, show the pulls of that image on all nodes, or on --node.

    With pod/NAME, show why that pod's containers wait, and the pulls of its images on its node.

    With deployment/NAME, daemonset/NAME, statefulset/NAME, replicaset/NAME, job/NAME or cronjob/NAME, show which of
    its pods wait for an image, with the kubelet's error, and the pulls of their images on all nodes, or on --node.

    With TYPE/NAME, -n is the namespace of that pod or workload. If you need -n for the mirrors, write
    TYPE/NAMESPACE/NAME. With only -n and another namespace than the mirrors', show the same for all its pods.
    """
    if rollout:
        if watch or not subject:
            raise click.UsageError("--rollout needs an image or the ID of a pull, and can't be used with --watch")
        _show_rollout(api, subject, as_json=as_json)
    else:
        request = _choose_request(api, subject, cluster=cluster)
        terminal = Terminal()
        max_finished = _MAX_FINISHED_ON_TERMINAL if terminal.is_interactive else None
        view = PullsView(request.cluster, max_finished, is_search=request.images is not None)
        if watch:
            _watch_pulls(partial(_ask, api, request), view, terminal, as_json=as_json)
        else:
            document = _ask_once(api, request, subject)
            print_and_exit(document, view.blocks(document), _exit_code(document), as_json=as_json)


def _choose_request(api: ApiClient, subject: str | None, *, cluster: bool) -> _PullsRequest:
    if not subject:
        return _choose_request_without_subject(api, cluster=cluster or api.targets_whole_cluster)

    # The mirror finds a pull by its ID on any node, without being told to ask the cluster.
    if _PULL_ID.fullmatch(subject):
        ignore_workload_namespace(api)
        return _PullsRequest(partial(api.collect, f"/api/v1/pulls/{subject}", PullInfo, cluster=False), cluster=False)

    # The order matters: for `pod/NAME`, the first line chooses the pod's node.
    images = prepare_search(api, subject)
    cluster = cluster or not api.has_chosen_node
    return _PullsRequest(partial(search_pulls, api, images, cluster=cluster), cluster, images)


def _choose_request_without_subject(api: ApiClient, *, cluster: bool) -> _PullsRequest:
    if api.tunnel is not None:
        namespace = take_workload_namespace(api.tunnel)
        if namespace:
            images = inspect_namespace(api.tunnel.kubectl, namespace)
            click.echo("note: -n selects the pulls of these pods' images. Leave it out to see all.", err=True)
            return _PullsRequest(partial(search_pulls, api, images, cluster=cluster), cluster, images)
    return _PullsRequest(partial(api.collect, "/api/v1/pulls", PullList, cluster=cluster), cluster)


def _ask(api: ApiClient, request: _PullsRequest) -> PullsDocument:
    document = request.send()
    return document if isinstance(document, PullInfo) else api.without_deleted_nodes(document)


def _ask_once(api: ApiClient, request: _PullsRequest, subject: str | None) -> PullsDocument:
    """Send the request, and explain a search without a result. A watch does not, since it may begin before a pull."""
    found = _ask(api, request)
    if isinstance(found, PullInfo):
        return found

    if not subject or request.images is None or not is_known_to_be_empty(found):
        return found

    # An image's name may be mistyped. But Kubernetes has confirmed a pod or a workload, and a pod that waits for its
    # image often has no pull. The empty list is then the answer.
    explanation = explain_empty_search(api, request.images, found, cluster=request.cluster)
    if parse_object_name(subject) is None:
        raise ApiError(explanation)
    click.echo(f"note: {explanation}", err=True)
    return found


def _watch_pulls(ask: Callable[[], PullsDocument], view: PullsView, terminal: Terminal, *, as_json: bool) -> None:
    # Ctrl-C is the usual end of a watch, so it gives the exit code 0.
    with suppress(KeyboardInterrupt):
        if as_json:
            last_document = watch_as_json(ask)
        elif terminal.is_interactive:
            last_document = watch_on_terminal(ask, view, terminal)
        else:
            last_document = watch_in_pipe(ask, view, terminal)
        raise click.exceptions.Exit(_exit_code(last_document).value)


def _show_rollout(api: ApiClient, subject: str, *, as_json: bool) -> NoReturn:
    # The API finds a rollout by any of its pulls.
    if _PULL_ID.fullmatch(subject):
        ignore_workload_namespace(api)
        pull_id = subject
    else:
        images = prepare_search(api, subject)
        pull_id = find_latest_pull_id(api, images, cluster=not api.has_chosen_node)

    rollout = api.collect(f"/api/v1/rollouts/{pull_id}", RolloutInfo, cluster=False)
    code = ExitCode.of(is_incomplete=bool(rollout.incomplete))
    print_and_exit(rollout, rollout_blocks(rollout), code, as_json=as_json)


def _exit_code(document: PullsDocument) -> ExitCode:
    if isinstance(document, PullInfo):
        return ExitCode.of(has_fault=document.state == "failed")
    return ExitCode.of(is_incomplete=bool(document.unknown_nodes))
