"""Lets a test client read a `Body`.

A WSGI app normally returns an iterable of bytes. Rykte's apps return a `Body`, which writes itself to the client's
socket, and which only Rykte's own server understands. Here it writes to a socket pair, whose other end is iterated.
"""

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
        server_end, client_end = socketpair()
        sending = gevent.spawn(self._send, server_end)
        try:
            yield from iter(partial(client_end.recv, 65536), b"")
        finally:
            client_end.close()
            error = sending.get()
        if error is not None:
            raise error

    def _send(self, client: socket) -> Exception | None:
        """Send the body, and return its error, so that the reader can raise it."""
        with client:
            try:
                self._body.send_to(client)
            except (Interrupted, OSError) as error:
                return error
        return None


def with_iterable_bodies(app: WsgiApp) -> Callable[[dict[str, Any], Any], Iterable[bytes]]:
    """Wrap an app so that all of its bodies are iterables."""

    def wrapped(environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        body: Any = app(environ, start_response)
        return IterableBody(body) if hasattr(body, "send_to") else body

    return wrapped
