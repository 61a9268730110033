"""The fixture `render`, which runs `helm template`. `manifests.py` finds things in its result."""

from collections.abc import Mapping
from typing import Any

import pytest
import yaml

from lab.kubernetes.helm import NEWEST, rendered
from tests.chart.manifests import Objects, Render


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests that render the chart. `make unit` skips them, because it has no Helm."""
    for item in items:
        if "render" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.helm)


@pytest.fixture(scope="session")
def render() -> Render:
    """Return a function that renders the chart. Its values have paths as their keys: `{"image.tag": "v1"}`."""

    def render(values: Mapping[str, Any] | None = None, kubernetes: str = NEWEST) -> Objects:
        text = rendered(values or {}, kubernetes)
        documents = yaml.load_all(text, yaml.CSafeLoader)  # several times faster than `safe_load_all`
        return [document for document in documents if document]

    return render
