"""`rykte pulls --watch`."""

import time
from collections.abc import Callable, Iterable, Iterator

import click
from msgspec.structs import replace

from app.admin.documents import PullInfo, PullList
from app.plugin.api import ApiError
from app.plugin.pulls.list_view import _text
from app.plugin.terminal import (
    BLANK,
    Block,
    Paragraph,
    Terminal,
)

#: Time between two requests of `--watch`. The node caches the reports of its peers for as long.
_WATCH_INTERVAL_S = 0.5


#: The latest answer, and the error of the latest request if that has failed.
_Update = tuple[PullInfo | PullList, str | None]


def _poll(ask: Callable[[], PullInfo | PullList]) -> Iterator[_Update]:
    """Ask again and again, until a single pull has ended. Only the first request can raise `ApiError`."""
    answer, problem = ask(), None
    while True:
        yield answer, problem
        if isinstance(answer, PullInfo) and answer.is_over:
            return
        time.sleep(_WATCH_INTERVAL_S)
        try:
            answer, problem = ask(), None
        except ApiError as error:
            problem = f"Out of date, trying again: {error.message}"


def _redraw(
    updates: Iterable[_Update], text: Callable[[PullInfo | PullList], Iterable[Block]], terminal: Terminal
) -> PullInfo | PullList:
    """Show each answer in the place of the one before. Returns the last one."""
    with terminal.live() as show:
        for answer, problem in updates:
            show([*([Paragraph(problem, "bold red"), BLANK] if problem else []), *text(answer)])
    return answer


def _append(updates: Iterable[_Update], show: Callable[[PullInfo | PullList], None]) -> PullInfo | PullList:
    """Show each answer below the one before, and each new problem on stderr. Returns the last answer."""
    known = None
    for answer, problem in updates:
        if problem is None:
            show(answer)
        elif problem != known:
            click.echo(problem, err=True)
        known = problem
    return answer


def _printer(cluster: bool) -> Callable[[PullInfo | PullList], None]:
    """Return a function that prints the running pulls, and each finished pull once."""
    terminal = Terminal()
    printed: set[str] | None = None

    def show(answer: PullInfo | PullList) -> None:
        nonlocal printed
        if isinstance(answer, PullList):
            before = printed
            printed = {each.id for each in answer.finished}
            answer = replace(answer, finished=[each for each in answer.finished if each.id not in (before or ())])
            if before is not None and not (answer.running or answer.finished):
                return
        terminal.show([*_text(answer, cluster=cluster, latest=None), BLANK])

    return show
