from collections.abc import Iterator

import pytest

from tests.app.retention.keeping_node import KeepingNode


@pytest.fixture
def node() -> Iterator[KeepingNode]:
    node = KeepingNode()
    yield node
    node.retention.stop()
