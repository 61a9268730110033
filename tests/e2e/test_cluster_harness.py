"""The test cluster leaves nothing on the machine, even if its process is killed."""

import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from lab.nodes import leftovers
from lab.nodes.runname import RunName

# A process with a cluster. It prints the cluster's name when a node runs a container, and then waits. A control plane
# would only add more containers, and take a minute. The process handles SIGINT itself, because a shell ignores it for
# background processes.
_OWNER = """
import signal, time
from gevent import monkey
monkey.patch_all()
signal.signal(signal.SIGINT, signal.default_int_handler)
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
from lab.kubernetes.registry import SANDBOX_IMAGE
from tests.integration.conftest import pytest_configure
pytest_configure(None)
with Cluster([]) as cluster:
    node = cluster.add("n1", KUBEADM)
    assert node.pull(SANDBOX_IMAGE).outcome().ok
    node.run("ctr", "--namespace=k8s.io", "run", "--detach", "--null-io", SANDBOX_IMAGE, "one")
    node.run("ctr", "--namespace=k8s.io", "tasks", "pause", "one")  # a frozen container is the hardest to remove
    print(cluster.name, flush=True)
    time.sleep(300)
"""


@pytest.fixture
def owner() -> Iterator[subprocess.Popen[str]]:
    """Start a process that runs a cluster."""
    process = subprocess.Popen([sys.executable, "-c", _OWNER], stdout=subprocess.PIPE, text=True)
    yield process
    process.kill()
    process.communicate()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=lambda number: number.name)
def test_nothing_is_left(owner: subprocess.Popen[str], number: signal.Signals) -> None:
    """A cluster leaves no process, namespace, cgroup, mount or file. If its process was killed, the next run removes
    them.
    """
    assert owner.stdout is not None
    name = RunName.of(owner.stdout.readline())
    assert name is not None
    assert set(leftovers.remains(name)) == {"processes", "namespaces", "cgroups", "mounts", "files"}
    owner.send_signal(number)
    owner.wait()
    if number is signal.SIGKILL:
        leftovers.sweep()
    assert leftovers.remains(name) == {}
