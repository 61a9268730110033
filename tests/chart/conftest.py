"""Renders the chart with Helm."""

import re
from collections.abc import Callable, Mapping
from typing import Any

import pytest
import yaml

from lab.kubernetes.helm import CHART, NEWEST, helm, rendered

__all__ = ["CHART", "NEWEST", "Objects", "Render", "helm", "only"]

Objects = list[dict[str, Any]]
Render = Callable[..., Objects]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests that render the chart. `make unit` skips them, because it has no Helm."""
    for item in items:
        if "render" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.helm)


@pytest.fixture(scope="session")
def render() -> Render:
    """Return a function that renders the chart; see `rendered`."""

    def render(values: Mapping[str, Any] | None = None, kubernetes: str = NEWEST) -> Objects:
        # several times faster than `safe_load_all`
        documents = yaml.load_all(rendered(values or {}, kubernetes), yaml.CSafeLoader)
        return [document for document in documents if document]

    return render


def only(objects: Objects, kind: str, suffix: str = "") -> dict[str, Any]:
    """Return the only object of this kind whose name is `rykte` with this suffix. Ignores the hash of a Pod or Job."""
    name = re.compile(f"rykte{suffix}(-[0-9a-f]{{8}})?")
    (found,) = (each for each in objects if each["kind"] == kind and name.fullmatch(each["metadata"]["name"]))
    return found
