"""`rykte pulls`: what is being pulled now, and why was a pull slow?"""

import re
from contextlib import suppress
from functools import partial
from typing import NoReturn

import click

from app.admin.analysis.rollouts import end_of, start_of
from app.admin.documents import PullInfo, PullList, RolloutInfo
from app.admin.units import size
from app.plugin.api import ApiClient
from app.plugin.options import asks_node, cluster_option
from app.plugin.outcome import EXIT_CODES, Exit, finish, json_text
from app.plugin.pulls.cells import _optional, _result
from app.plugin.pulls.detail_view import _cause
from app.plugin.pulls.list_view import _WHICH, _text
from app.plugin.pulls.search import (
    _images_of,
    _latest_pull_id,
    _search,
)
from app.plugin.pulls.watch import _append, _poll, _printer, _redraw
from app.plugin.pulls.waterfall import Axis, legend, pull_steps
from app.plugin.terminal import (
    BLANK,
    Block,
    Cell,
    Column,
    Paragraph,
    Table,
    Terminal,
)
from app.plugin.wording import counted, short_name

#: Number of finished pulls on a terminal. A pipe gets all that the node sends.
_LATEST = 10
_ID = re.compile("[0-9a-f]{8}")


@click.command(epilog=EXIT_CODES)
@click.argument("what", metavar="[ID|IMAGE|pod/NAME]", required=False)
@click.option("--watch", "-w", is_flag=True, help="Keep the view up to date, until Ctrl-C or the end of the pull ID.")
@click.option(
    "--rollout", is_flag=True, help="Show the rollout that the pull ID belongs to, or the latest one of IMAGE."
)
@cluster_option
@asks_node
def pulls(api: ApiClient, as_json: bool, cluster: bool, watch: bool, rollout: bool, what: str | None) -> None:
    """Show the running pulls of the node, and below them the latest finished ones.

    With ID, show why that pull was slow or failed, and each layer on a time axis. The pull may be of any node.

    With IMAGE, such as `shop/web` or `redis:7`, show the pulls of that image on all nodes, or on --node.

    With pod/NAME, show why that pod's containers wait, and the pulls of its images on its node. -n is then the pod's
    namespace. If you need -n for the mirrors, write pod/NAMESPACE/NAME.
    """
    if rollout:
        _show_rollout(api, what, watch=watch, as_json=as_json)
    images = _images_of(what, api) if what and not _ID.fullmatch(what) else []
    cluster = cluster or api.is_any_node or bool(images and not api.tunnel)

    def ask() -> PullInfo | PullList:
        if images:
            return _search(api, images, cluster=cluster, may_be_empty=watch)
        if what:
            return api.collect(f"/api/v1/pulls/{what}", PullInfo, cluster=False)
        return api.collect("/api/v1/pulls", PullList, cluster=cluster)

    terminal = Terminal()
    text = partial(_text, cluster=cluster, latest=_LATEST if terminal.is_interactive else None)
    if not watch:
        answer = ask()
        finish(answer, text(answer), _exit_code(answer), as_json=as_json)
    with suppress(KeyboardInterrupt):
        if terminal.is_interactive and not as_json:
            last = _redraw(_poll(ask), text, terminal)
        else:
            last = _append(_poll(ask), (lambda each: click.echo(json_text(each))) if as_json else _printer(cluster))
        raise click.exceptions.Exit(_exit_code(last).value)


def _exit_code(answer: PullInfo | PullList) -> Exit:
    if isinstance(answer, PullInfo):
        return Exit.of(has_fault=answer.state == "failed")
    return Exit.of(is_incomplete=answer.unknown_nodes)


def _show_rollout(api: ApiClient, what: str | None, *, watch: bool, as_json: bool) -> NoReturn:
    if watch or not what:
        raise click.UsageError("--rollout needs an image or the ID of a pull, and can't be used with --watch")

    pull_id = what if _ID.fullmatch(what) else _latest_pull_id(api, _images_of(what, api))
    rollout = api.collect(f"/api/v1/rollouts/{pull_id}", RolloutInfo, cluster=False)
    found = rollout.pulls
    axis = Axis(min(map(start_of, found)), max(map(end_of, found)))
    columns = (
        *_WHICH[:2],
        axis.column,
        Column("TOOK", "number"),
        Column("REGISTRY", "number"),
        Column("STATE", optional=1),
    )
    rows: list[list[Cell]] = [
        [it.id, it.node, axis.draw(pull_steps(it)), _optional(it.took_s), size(it.from_registry), _result(it)]
        for it in found
    ]
    title = Paragraph(f"{counted(len(found), 'pull')} of {short_name(max(each.image for each in found))}.")
    text: list[Block] = [title, Paragraph(rollout.summary)]
    if rollout.cause:
        text += _cause(rollout.cause)
    text += [BLANK, Table(columns, rows), legend(found)]
    finish(rollout, text, Exit.of(is_incomplete=len(rollout.incomplete)), as_json=as_json)
