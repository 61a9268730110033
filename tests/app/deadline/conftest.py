from collections.abc import Iterator

import pytest

from lab.fakes.peers import silent
from tests.app.deadline.hanging_holder import NodeWithHangingHolder
from tests.app.fetch.relaying_node import relaying_node


@pytest.fixture
def node() -> Iterator[NodeWithHangingHolder]:
    with relaying_node(silent, node_class=NodeWithHangingHolder) as node:
        yield node
        node.end_responses()
