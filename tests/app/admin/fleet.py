"""Asks the JSON API of a made-up cluster, a *fleet* (`FakeFleet`).

Each Rykte node has a JSON API for operators. To describe the whole cluster, the asked node collects a *report* from
each other node, and merges them. In a fleet, only `node-0` runs that real code. The nodes' reports are plain data,
which a test can change:

    fleet = fleet_of(3)  # node-0, node-1 and node-2
    set_report(fleet, node=1, outages=["docker.io"])
    assert get_json(fleet, "nodes", scope="cluster")["outages"]

Each node begins healthy, with some traffic, one finished pull, and no images.
"""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from app.admin.documents import PullInfo
from lab.fakes.admin import FakeFleet, fake_pull

FleetOf = Callable[..., FakeFleet]
WEB = "docker.io/library/web:1"


def get_json(fleet: FakeFleet, path: str, **query: object) -> Any:
    """Return the response to `GET /api/v1/<path>`. By default, the API waits until it has the reports of all nodes."""
    return fleet.app.test_client().get(f"/api/v1/{path}", query_string={"wait": 30, **query}).json


def set_report(fleet: FakeFleet, node: int, **fields: object) -> None:
    """Replace these fields in the `StateReport` of the node with this number."""
    mirror = fleet.mirrors[node]
    mirror.state = replace(mirror.state, **fields)


def finished_pull(node: str, image: str, **options: Any) -> PullInfo:
    """Return a made-up pull from the registry that ended a minute ago. `options` are those of `fake_pull`."""
    return fake_pull(node, image, share=1, **options)


def running_pull(node: str, image: str) -> PullInfo:
    """Return a made-up pull from the registry that has received half of its bytes."""
    return fake_pull(node, image, share=0.5)


def refuse_connections(fleet: FakeFleet, *, node: int) -> None:
    """Make this node unreachable, although the gossip still lists it as alive."""
    fleet.mirrors[node].fault = "refuses"


def run_old_version(fleet: FakeFleet, *, node: int) -> None:
    """Make this node respond as a version of Rykte that has no reports."""
    fleet.mirrors[node].fault = "old"


def frozen_clock() -> float:
    """A clock for a fleet whose collected reports never get old."""
    return 0.0
