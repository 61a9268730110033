"""Servers that stand for a mirror's JSON API, and functions that run a command against them."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
from click.testing import CliRunner, Result
from gevent.pywsgi import WSGIServer

from app.cli import cli
from lab.fakes.admin import FakeFleet

#: An address at which no mirror listens.
CLOSED_PORT = "127.0.0.1:1"
#: A pipe has no width. If a command heeded this one all the same, its output would be garbled.
_MISLEADING_COLUMNS = 20


def run(api: str, *arguments: str, columns: int | None = None) -> Result:
    """Run `rykte` in this process, and have it ask the API at this address.

    The output goes to a pipe, or to a terminal if that is given a width by `columns`.
    """
    environment = {
        "RYKTE_API": api,
        "TTY_COMPATIBLE": "1" if columns else "0",
        "COLUMNS": str(columns or _MISLEADING_COLUMNS),
        "TERM": "xterm",
        "NO_COLOR": None,
    }
    return CliRunner(env=environment).invoke(cli, arguments, catch_exceptions=False)


def without_colours(text: str) -> str:
    return re.sub(r"\x1b\[[0-9;]*m", "", text)


def output_lines(result: Result) -> list[str]:
    """Return the lines of stdout without colours and alignment: one space separates their words."""
    return [" ".join(line.split()) for line in without_colours(result.stdout).splitlines()]


@contextmanager
def serving(fleet: FakeFleet) -> Iterator[str]:
    """Serve the real API of the first of these made-up mirrors, and yield its address."""
    server = WSGIServer(("127.0.0.1", 0), fleet.app, log=None)
    server.start()
    try:
        yield f"127.0.0.1:{server.server_port}"
    finally:
        server.stop(timeout=1)
        fleet.api.stop()


class StubApi:
    """An HTTP server that responds as the test tells it, and records the requests."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        self.headers = [("Content-Type", "application/json"), ("Connection", "close")]
        #: For some paths, the documents for the first request, the second, and so on. They precede `respond_with`.
        self.documents: dict[str, Iterator[object]] = {}
        #: The path and the query of each request so far.
        self.requests: list[tuple[str, str]] = []
        self._status = "200 OK"
        self._body = b"{}"
        self._server = WSGIServer((host, port), self._handle_request, log=None, error_log=None)
        self._server.start()

    @property
    def port(self) -> int:
        return int(self._server.server_port)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def respond_with(self, document: object, status: str = "200 OK") -> None:
        """Set the response to all requests. Bytes are sent as they are, and anything else as JSON."""
        self._status = status
        self._body = document if isinstance(document, bytes) else msgspec.json.encode(document)

    def stop(self) -> None:
        self._server.stop(timeout=1)

    def _handle_request(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        path = environ["PATH_INFO"]
        self.requests.append((path, environ["QUERY_STRING"]))

        start_response(self._status, self.headers)
        if path in self.documents:
            return [msgspec.json.encode(next(self.documents[path]))]
        return [self._body]
