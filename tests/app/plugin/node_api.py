"""Metrics ports for the tests of the commands, and a way to run a command."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
from click.testing import CliRunner, Result
from gevent.pywsgi import WSGIServer

from app.cli import cli
from lab.fakes.admin import FakeFleet


def run(api: str, *arguments: str, columns: int = 0) -> Result:
    """Run a command with its output in a pipe, or on a terminal with this number of columns."""
    environ = {"RYKTE_API": api, "TTY_COMPATIBLE": "1" if columns else "0", "COLUMNS": str(columns or 20)}
    return CliRunner(env={**environ, "TERM": "xterm", "NO_COLOR": None}).invoke(cli, arguments, catch_exceptions=False)


def without_colours(text: str) -> str:
    return re.sub(r"\x1b\[[0-9;]*m", "", text)


def words(result: Result) -> list[str]:
    """Return the lines of the output, with one space between their words."""
    return [" ".join(line.split()) for line in without_colours(result.stdout).splitlines()]


@contextmanager
def serving(fleet: FakeFleet) -> Iterator[str]:
    """Serve the real API of made-up nodes. Yields its address."""
    server = WSGIServer(("127.0.0.1", 0), fleet.app, log=None)
    server.start()
    try:
        yield f"127.0.0.1:{server.server_port}"
    finally:
        server.stop(timeout=1)
        fleet.api.stop()


class NodeApi:
    """Gives the same response to every request, except for the paths in `documents`. Records the requests."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        self.status = "200 OK"
        self.body = b"{}"
        self.headers = [("Content-Type", "application/json"), ("Connection", "close")]
        self.documents: dict[str, Iterator[object]] = {}
        self.asked: list[tuple[str, str]] = []
        self._server = WSGIServer((host, port), self._answer, log=None, error_log=None)
        self._server.start()

    @property
    def port(self) -> int:
        return int(self._server.server_port)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def answers(self, document: object, status: str = "200 OK") -> None:
        """Set the response."""
        self.status, self.body = status, document if isinstance(document, bytes) else msgspec.json.encode(document)

    def stop(self) -> None:
        self._server.stop(timeout=1)

    def _answer(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        self.asked.append((environ["PATH_INFO"], environ["QUERY_STRING"]))
        start_response(self.status, self.headers)
        documents = self.documents.get(environ["PATH_INFO"])
        return [self.body if documents is None else msgspec.json.encode(next(documents))]
