"""Tests of `lab/kubernetes` itself: a cluster leaves nothing on the machine, and never uses the machine's containerd.

These clusters have no control plane, which would only add more containers and take a minute.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
from lab.nodes import leftovers
from lab.nodes.command import CommandFailed, run
from lab.nodes.runname import RunName

#: Stands for a run of the tests. It prints its cluster's name when a node runs a container, and then waits.
TEST_RUN_SCRIPT = """
import signal, time
from gevent import monkey
monkey.patch_all()

from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
from lab.kubernetes.registry import SANDBOX_IMAGE
from tests.integration.conftest import pytest_configure

signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell lets its background processes ignore SIGINT
pytest_configure(None)

with Cluster([]) as cluster:
    node = cluster.add("n1", KUBEADM)
    assert node.pull(SANDBOX_IMAGE).outcome().ok
    node.ctr("run", "--detach", "--null-io", SANDBOX_IMAGE, "one")
    node.ctr("tasks", "pause", "one")  # a frozen container is the hardest to remove
    print(cluster.name, flush=True)
    time.sleep(300)
"""


class OtherRun(NamedTuple):
    process: subprocess.Popen[str]
    cluster_name: RunName


@pytest.fixture
def other_run() -> Iterator[OtherRun]:
    """Another process with a cluster, which has something of each kind that can be left on the machine."""
    with subprocess.Popen([sys.executable, "-c", TEST_RUN_SCRIPT], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            cluster_name = RunName.of(process.stdout.readline())
            assert cluster_name is not None
            assert set(leftovers.remains(cluster_name)) == {"processes", "namespaces", "cgroups", "mounts", "files"}
            yield OtherRun(process, cluster_name)
        finally:
            process.kill()


def test_an_interrupted_run_leaves_nothing(other_run: OtherRun) -> None:
    other_run.process.send_signal(signal.SIGINT)
    other_run.process.wait()

    assert leftovers.remains(other_run.cluster_name) == {}


def test_the_next_run_removes_what_a_killed_run_has_left(other_run: OtherRun) -> None:
    other_run.process.kill()
    other_run.process.wait()

    leftovers.sweep()  # each new cluster begins with this

    assert leftovers.remains(other_run.cluster_name) == {}


#: Runs its arguments on a machine that seems to run Docker: it has containerd's socket, and a `ctr` that succeeds.
BESIDE_DOCKER_SCRIPT = """
mount -t tmpfs none /run
mkdir /run/containerd /run/bin
touch /run/containerd/containerd.sock
ln -s /bin/echo /run/bin/ctr
mount -t overlay -o lowerdir=/run/bin:/usr/local/bin none /usr/local/bin
exec "$@"
"""
PRINT_NEW_NODES_NAME_SCRIPT = """
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
print(Cluster([]).add("n1", KUBEADM).run("cat", "/etc/hostname"), end="")
"""


def test_a_booting_node_does_not_take_the_machines_containerd_for_its_own() -> None:
    """If it did, `add` would return too early, and the node's first command would run on the machine."""
    beside_docker = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", BESIDE_DOCKER_SCRIPT, "sh"]

    output = run(*beside_docker, sys.executable, "-c", PRINT_NEW_NODES_NAME_SCRIPT, timeout_s=240)

    assert output == "n1\n"


def test_a_nodes_commands_and_paths_never_lead_to_the_machine(tmp_path: Path) -> None:
    """After a node's end, a process of the machine can get the node's PID. The test's own process plays that part."""
    with Cluster([]) as cluster:
        node = cluster.add("n1", KUBEADM)

        prefix_with_our_pid = [str(os.getpid()) if word.isdigit() else word for word in node.command_prefix()]
        with pytest.raises(CommandFailed, match="No such file"):
            run(*prefix_with_our_pid, "touch", str(tmp_path / "escaped"))

        # The socket is in /run/containerd. Unlike that directory, /run exists on every machine.
        nodes_run_directory = str(node.socket.parents[1])
        assert not Path(re.sub(r"^/proc/\d+", "/proc/self", nodes_run_directory)).exists()

        # The link /var/run stays inside the node, even if the machine follows it.
        assert (node.root / "var/run").resolve().is_relative_to(node.root.resolve())
