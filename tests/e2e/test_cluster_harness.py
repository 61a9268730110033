"""The test cluster does not touch the machine's containerd, and leaves nothing on the machine."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
from lab.nodes import leftovers
from lab.nodes.command import CommandFailed, run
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

# Lets the machine look as if it ran Docker, for one command: it has containerd's socket, and a `ctr` that succeeds.
_BESIDE_DOCKER = """
mount -t tmpfs none /run && mkdir /run/containerd /run/bin && touch /run/containerd/containerd.sock &&
ln -s /bin/echo /run/bin/ctr && mount -t overlay -o lowerdir=/run/bin:/usr/local/bin none /usr/local/bin && exec "$@"
"""
_FIRST_COMMAND = """
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
print(Cluster([]).add("n1", KUBEADM).run("cat", "/etc/hostname"), end="")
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


def test_a_node_boots_beside_docker() -> None:
    """A booting node does not take the machine's containerd for its own, so its first command runs on the node."""
    alone = "unshare", "--mount", "--propagation", "private", "sh", "-c", _BESIDE_DOCKER, "sh"
    assert run(*alone, sys.executable, "-c", _FIRST_COMMAND, timeout_s=240) == "n1\n"


def test_nothing_leads_out_of_a_node(tmp_path: Path) -> None:
    """If a process of the machine has got the PID of a node, the node's commands and paths lead nowhere."""
    with Cluster([]) as cluster:
        node = cluster.add("n1", KUBEADM)
        login = [str(os.getpid()) if word.isdigit() else word for word in node.login()]
        with pytest.raises(CommandFailed, match="No such file"):
            run(*login, "touch", str(tmp_path / "escaped"))
        run_directory = re.sub(r"^/proc/\d+", "/proc/self", str(node.socket.parents[1]))
        assert not Path(run_directory).exists()
        assert (node.root / "var/run").resolve().is_relative_to(node.root.resolve())
