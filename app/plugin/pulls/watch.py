"""`rykte pulls --watch`: repeats a request, and shows each response.

A terminal is redrawn in place, while a pipe can only be appended to. So each kind of output has its own function. They
return the last document when the one pull that is watched has ended. The watch of a list runs until Ctrl-C.
"""

import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import click
from msgspec.structs import replace

from app.admin.documents import PullInfo
from app.plugin.api import ApiError
from app.plugin.kubectl import KubectlError
from app.plugin.outcome import json_text
from app.plugin.pulls.list_view import PullsDocument, PullsView
from app.plugin.terminal import BLANK, Block, Paragraph, Terminal

#: A shorter interval would show nothing new about other nodes, since the mirror caches their reports for as long.
_WATCH_INTERVAL_S = 0.5

type _SendRequest = Callable[[], PullsDocument]


class _WatchUpdate(NamedTuple):
    #: The latest document that has arrived.
    document: PullsDocument
    #: If the latest request has failed: a sentence that says so.
    problem: str | None = None


def watch_on_terminal(send_request: _SendRequest, view: PullsView, terminal: Terminal) -> PullsDocument:
    """Show each document in the place of the one before. While requests fail, it stays, below the error."""
    with terminal.live() as redraw:
        for document, problem in _poll_updates(send_request):
            warning: list[Block] = [Paragraph(problem, "bold red"), BLANK] if problem else []
            redraw([*warning, *view.blocks(document)])
    return document


def watch_as_json(send_request: _SendRequest) -> PullsDocument:
    """Print each document as one line."""
    for document in _poll_documents(send_request):
        click.echo(json_text(document))
    return document


def watch_in_pipe(send_request: _SendRequest, view: PullsView, terminal: Terminal) -> PullsDocument:
    """Print each document below the one before.

    A list repeats its running pulls, but leaves out the finished pulls that the previous poll had too.
    """
    printed_ids: set[str] = set()
    is_first_list = True
    for document in _poll_documents(send_request):
        if isinstance(document, PullInfo):
            terminal.show([*view.blocks(document), BLANK])
            continue

        # The first list is printed even if it is empty, so that the user sees that the watch works.
        newly_finished = [pull for pull in document.finished if pull.id not in printed_ids]
        if is_first_list or document.running or newly_finished:
            terminal.show([*view.blocks(replace(document, finished=newly_finished)), BLANK])
        printed_ids = {pull.id for pull in document.finished}
        is_first_list = False
    return document


def _poll_documents(send_request: _SendRequest) -> Iterator[PullsDocument]:
    """Yield each document that arrives. A problem goes to stderr, unless the previous request had the same."""
    previous_problem = None
    for document, problem in _poll_updates(send_request):
        if problem is None:
            yield document
        elif problem != previous_problem:
            click.echo(problem, err=True)
        previous_problem = problem


def _poll_updates(send_request: _SendRequest) -> Iterator[_WatchUpdate]:
    """Yield the outcome of one request after another, until a single pull has ended."""
    # If the first request fails, the address is probably wrong, so its error ends the command. Later errors don't.
    update = _WatchUpdate(send_request())
    while True:
        yield update
        if isinstance(update.document, PullInfo) and update.document.is_over:
            return

        time.sleep(_WATCH_INTERVAL_S)
        try:
            update = _WatchUpdate(send_request())
        except (ApiError, KubectlError) as error:
            update = _WatchUpdate(update.document, problem=f"Out of date, trying again: {error.message}")
