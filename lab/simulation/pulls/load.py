"""What the requests of other mirrors cost a mirror in a fleet: CPU time, the kernel's backlog, and connections.

A mirror has one thread, so its requests wait in one queue. A new connection stays in the backlog until its turn, and
the kernel drops further SYNs while that is full.

Whole nodes are too costly beyond about a thousand, so each host can stand for `weight` nodes. Its requests then cost
the receiver as much as those of all these nodes, and the product's limits that count nodes shrink by that factor.
"""

from collections.abc import Iterable
from io import BytesIO
from socket import MSG_PEEK
from typing import Any

import gevent
from gevent.socket import socket, wait_read
from msgspec.structs import replace

from app.access.access import PLACED
from app.deadline.aggregator import RateAggregator
from app.herd import settings
from app.peers.messages import Backpressure
from app.server.listener import Listener
from lab.simulation.pulls.kernel import LOOP

#: The CPU time of a message to a coordinator on an open connection, and what a new connection adds to that.
#: `make bench NAME=roles` measures both.
REQUEST_S = 0.00075
CONNECTION_S = 0.00085
_PLACED_KEY = "HTTP_" + PLACED.upper().replace("-", "_")
_PEEK_BYTES = 8192


class StandIns:
    """Decides for how many nodes a request stands, if each host stands for `weight` nodes."""

    def __init__(self, weight: float, *, has_cells: bool) -> None:
        self._weight = weight
        self._has_cells = has_cells

    def shrink_limits(self) -> None:
        """Change the product's limits that count nodes. Call it once, before the mirrors start."""
        settings.MIN_HOP_BYTES *= self._weight
        if not self._has_cells:  # no cell has so many nodes, and gates stand only for themselves
            settings.MAX_LONG_POLLS = round(settings.MAX_LONG_POLLS / self._weight)
        assign_pause_s, report = Backpressure.assign_pause_s, RateAggregator.report

        def assign_pauses_s(backpressure: Backpressure, now: float) -> float:
            return max(assign_pause_s(backpressure, now) for _ in range(round(_current_weight())))

        def count_all_nodes(aggregator: RateAggregator, *args: Any) -> Any:
            rate = report(aggregator, *args)
            return replace(rate, nodes=round(rate.nodes * _current_weight()))

        Backpressure.assign_pause_s = assign_pauses_s
        RateAggregator.report = count_all_nodes

    def weight_of(self, body: bytes, *, is_message: bool, is_placed: bool) -> float:
        """Return for how many nodes a request stands.

        A parent has as many children in the small fleet as in the large one, and both have the same number of cells. So
        requests to a parent or a root count once, and so do the messages that leave a cell.
        """
        leaves_cell = self._has_cells and is_message and b'"in_cell":true' not in body
        return 1.0 if is_placed or leaves_cell or b"RootQuery" in body else self._weight


def _current_weight() -> float:
    return getattr(gevent.getcurrent(), "weight", 1.0)


class LoadedListener(Listener):
    """The real registry port, on a machine whose CPU and backlog are limited."""

    def __init__(self, stand_ins: StandIns, address: tuple[Any, ...], app: Any, *args: Any, **limits: Any) -> None:
        self._stand_ins = stand_ins
        self._application = app
        self._machine = LOOP.process.machine
        self._free_at = 0.0
        super().__init__(address, self._serve, *args, **limits)

    def _handle(self, client: socket, address: tuple[Any, ...]) -> None:
        weight = 1.0
        if not address[0].startswith("127."):
            wait_read(client.fileno())
            head, _, body = _peek(client).partition(b"\r\n\r\n")
            weight = self._stand_ins.weight_of(
                body, is_message=head.startswith(b"POST"), is_placed=PLACED.encode() in head
            )
            self._machine.unaccepted += weight
            self._spend(CONNECTION_S, weight)
            self._machine.unaccepted -= weight
        self.max_connections -= weight - 1
        try:
            super()._handle(client, address)
        finally:
            self.max_connections += weight - 1

    def _serve(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        if not environ["REMOTE_ADDR"].startswith("127."):
            body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            environ["wsgi.input"] = BytesIO(body)
            weight = self._stand_ins.weight_of(body, is_message=bool(body), is_placed=_PLACED_KEY in environ)
            gevent.getcurrent().weight = weight
            self._spend(REQUEST_S, weight)
        return self._application(environ, start_response)

    def _spend(self, cpu_s: float, weight: float) -> None:
        """Wait for the earlier work and for this one. The other nodes for which it stands delay only later work."""
        begins_at = max(self._free_at, LOOP.time)
        self._free_at = begins_at + weight * cpu_s
        gevent.sleep(begins_at + cpu_s - LOOP.time)


def _peek(client: socket) -> bytes:
    try:
        return client.recv(_PEEK_BYTES, MSG_PEEK)
    except OSError:
        return b""
