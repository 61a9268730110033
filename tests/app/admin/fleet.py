"""Helpers for tests that ask the API of a `FakeFleet`."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from lab.fakes.admin import FakeFleet

FleetOf = Callable[..., FakeFleet]
WEB = "docker.io/library/web:1"


def get(fleet: FakeFleet, path: str, **query: object) -> Any:
    return fleet.app.test_client().get(f"/api/v1/{path}", query_string={"wait": 30, **query}).json


def change(fleet: FakeFleet, number: int, **fields: object) -> None:
    fleet.mirrors[number].state = replace(fleet.mirrors[number].state, **fields)
