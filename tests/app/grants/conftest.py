from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import gevent
import pytest
from gevent import monkey
from gevent.hub import Hub, set_hub

from lab.simulation.pulls.kernel import LOOP
from tests.app.grants.granting_cluster import GrantingCluster
from tests.app.names.resolving_node import make_node as make_node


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
