"""Lets test clients read a `Body`, which can otherwise be sent only by Rykte's own server."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import gevent
from gevent.socket import socket, socketpair

from app.source import Body, Interrupted
from app.wsgi_contract import WsgiApp


class IterableBody:
    """A `Body` as an iterable for PEP 3333."""

    def __init__(self, body: Body) -> None:
        self._body = body
        self.close = body.close

    def __iter__(self) -> Iterator[bytes]:
        ours, theirs = socketpair()
        sending = gevent.spawn(self._send, ours)
        try:
            yield from iter(partial(theirs.recv, 65536), b"")
        finally:
            theirs.close()
            error = sending.get()
        if error is not None:
            raise error

    def _send(self, client: socket) -> Exception | None:
        with client:
            try:
                self._body.send_to(client)
            except (Interrupted, OSError) as error:
                return error
        return None


def iterable(app: WsgiApp) -> Callable[[dict[str, Any], Any], Iterable[bytes]]:
    """Wrap an app so that all of its bodies are iterables."""

    def wrapped(environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        body: Any = app(environ, start_response)
        return IterableBody(body) if hasattr(body, "send_to") else body

    return wrapped
