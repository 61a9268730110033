"""Asks the API of a `FakeFleet`: the real API of `node-0`, which collects the reports of made-up nodes.

The nodes are called `node-0`, `node-1` and so on. Each begins with some traffic, one finished pull, and no images.
"""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from lab.fakes.admin import FakeFleet

FleetOf = Callable[..., FakeFleet]
WEB = "docker.io/library/web:1"


def get_json(fleet: FakeFleet, path: str, **query: object) -> Any:
    """Return the response to `GET /api/v1/<path>`. By default, the API waits until it has the reports of all nodes."""
    return fleet.app.test_client().get(f"/api/v1/{path}", query_string={"wait": 30, **query}).json


def set_report(fleet: FakeFleet, node: int, **fields: object) -> None:
    """Replace these fields in the `StateReport` of the node with this number."""
    mirror = fleet.mirrors[node]
    mirror.state = replace(mirror.state, **fields)


def frozen_clock() -> float:
    """A clock for a fleet whose collected reports never get old."""
    return 0.0
