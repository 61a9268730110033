from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from tests.app.upstream.resolving_node import MakeNode, ResolvingNode


@pytest.fixture
def make_node() -> Iterator[MakeNode]:
    """Yield a function that makes a `ResolvingNode` with the given options. The node is stopped after the test."""
    with ExitStack() as stack:

        def make(**options: Any) -> ResolvingNode:
            node = ResolvingNode(**options)
            stack.callback(node.stop)
            return node

        yield make
