from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import gevent
import pytest
from gevent import monkey
from gevent.hub import Hub, set_hub

from lab.simulation.pulls.kernel import LOOP
from tests.app.upstream.granting_cluster import GrantingCluster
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


@pytest.fixture(scope="session")
def simulated_hub() -> Hub:
    """A hub on the simulation's event loop, which jumps to the next timer instead of waiting for it."""
    LOOP.poll = monkey.get_original("select", "poll")()  # gevent's own would wait, which a loop must not do
    return Hub(loop=LOOP)


@pytest.fixture
def cluster(simulated_hub: Hub, tmp_path: Path) -> Iterator[GrantingCluster]:
    """Yield a cluster without nodes. During the test, `gevent.sleep` takes no real time."""
    real_hub = gevent.get_hub()
    set_hub(simulated_hub)
    try:
        with closing(GrantingCluster(LOOP.now, tmp_path)) as cluster:
            yield cluster
    finally:
        set_hub(real_hub)
