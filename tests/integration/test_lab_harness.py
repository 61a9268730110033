"""The lab itself works without Rykte, and leaves nothing on the machine."""

import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.nodes import leftovers
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.runname import RunName
from lab.nodes.upstream import PORT
from lab.waiting import wait_until, wait_until_equal

# A process with a lab. It prints a line when the lab runs, and then waits. It handles SIGINT itself, because a shell
# ignores it for background processes.
_OWNER = """
import signal, sys, time
signal.signal(signal.SIGINT, signal.default_int_handler)
from tests.integration.conftest import pytest_configure
from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.lab import Lab
pytest_configure(None)
with Lab(DEFAULT_RELEASE, ["a", "b"]) as lab:
    lab.start_upstream()
    lab.start_containerds()
    print("up", flush=True)
    time.sleep(300)
"""


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """A lab in which the registry and all containerds run and all links work. containerd uses the registry directly."""
    shared_lab.heal()
    shared_lab.without_mirrors()
    return shared_lab


@pytest.fixture
def owner() -> Iterator[subprocess.Popen[str]]:
    """A process with a running lab."""
    process = subprocess.Popen([sys.executable, "-c", _OWNER], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "up\n"
    yield process
    process.kill()
    process.communicate()


def run_of(process: subprocess.Popen[str]) -> RunName:
    """Return the name of the lab run that this process started."""
    names = filter(None, (RunName.of(entry.name) for entry in Path("/run/netns").iterdir()))
    (name,) = {name for name in names if name.pid == process.pid}
    return name


def test_pull_by_cri(lab: Lab):
    """A pull by CRI gets all content from the registry, and the registry's log has the requests."""
    image = Image.of("harness-cri", 1000, 2 * MEBIBYTE)
    lab.upstream.push(image, "harness/cri", "v1")
    before = len(lab.upstream.requests())
    node = lab.nodes["n1"]
    node.pull("harness/cri:v1")
    assert node.has_whole(image)
    assert node.points_to("harness/cri:v1") == image.digest
    requests = lab.upstream.requests()[before:]
    assert {request.client for request in requests} == {node.namespace.address}
    assert sum(request.sent_bytes for request in requests if request.method == "GET") > 2 * MEBIBYTE


@pytest.mark.parametrize("server", ["n1", "n2"], ids=["loopback", "link"])
def test_hosts_use_cubic(lab: Lab, server: str):
    """Both ends of a connection use CUBIC, whatever the machine uses, also after a link was down."""
    client, host = lab.nodes["n1"].namespace, lab.nodes[server].namespace
    client.unplug()
    client.mend()
    with host.entered():
        listener = socket.create_server(("", 0))
    address = "127.0.0.1" if host is client else host.address
    with listener, client.connect(listener.getsockname()[1], address) as near, listener.accept()[0] as far:
        for end in (near, far):
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") == b"cubic"


def test_pull_by_ctr(lab: Lab):
    """A pull by `ctr` also gets all content from the registry."""
    image = Image.of("harness-ctr", 1000)
    lab.upstream.push(image, "harness/ctr", "v1")
    lab.nodes["n1"].pull_by_ctr("harness/ctr:v1")
    assert lab.nodes["n1"].has_whole(image)


def test_unknown_image(lab: Lab):
    """A pull of an unknown image ends with `NOT_FOUND`."""
    outcome = lab.nodes["n1"].try_pull("harness/nothing:v1")
    assert not outcome.ok
    assert "not found" in outcome.message


def test_remove(lab: Lab):
    """RemoveImage deletes the name, and the garbage collection deletes the files."""
    image = Image.of("harness-remove", 1000)
    lab.upstream.push(image, "harness/remove", "v1")
    node = lab.nodes["n2"]
    node.pull("harness/remove:v1")
    node.remove("harness/remove:v1")
    with pytest.raises(RuntimeError, match="no image"):
        node.points_to("harness/remove:v1")
    wait_until(
        "garbage collection has taken all files", lambda: not any(map(node.has_file, image.digests)), timeout_s=30
    )


def test_upstream_stopped(lab: Lab):
    """A pull fails while the registry is stopped. After a restart, the registry still has its images."""
    image = Image.of("harness-stopped", 1000)
    lab.upstream.push(image, "harness/stopped", "v1")
    lab.upstream.process.stop()
    assert not lab.nodes["n1"].try_pull("harness/stopped:v1", timeout_s=5).ok
    lab.start_upstream()
    lab.nodes["n1"].pull("harness/stopped:v1")


def test_cut_link(lab: Lab):
    """A node with a cut link reaches nobody until it is repaired. The other nodes are not affected."""
    image = Image.of("harness-cut", 1000)
    lab.upstream.push(image, "harness/cut", "v1")
    lab.nodes["n1"].namespace.cut()
    outcome = lab.nodes["n1"].try_pull("harness/cut:v1", timeout_s=2)
    # the client, containerd or its connection can reach the deadline first
    assert outcome.status in {"DEADLINE_EXCEEDED", "CANCELLED"} or "i/o timeout" in outcome.message, outcome
    lab.nodes["n2"].pull("harness/cut:v1")
    lab.nodes["n1"].namespace.mend()
    lab.nodes["n1"].pull("harness/cut:v1")


def test_slow_link(lab: Lab):
    """With a slow link, a host sends a large layer slowly, and the pull succeeds."""
    image = Image.of("harness-slow", 16 * MEBIBYTE)
    lab.upstream.push(image, "harness/slow", "v1")
    lab.upstream.namespace.slow_down(megabit_per_s=8)  # needs 17 s for the layer
    try:
        call = lab.nodes["n1"].start_pull("harness/slow:v1")
        first = lab.upstream.namespace.sent_bytes()
        wait_until("the layer is on its way", lambda: lab.upstream.namespace.sent_bytes() > first + MEBIBYTE)
        assert not lab.nodes["n1"].has_file(image.layers[0].digest)
        assert not call.is_done()
        lab.upstream.namespace.slow_down(megabit_per_s=10_000)  # `full_speed` would drop the waiting packets
        assert call.outcome().ok
    finally:
        lab.upstream.namespace.full_speed()
    assert lab.nodes["n1"].has_whole(image)


def test_latency(lab: Lab):
    """If the registry is far away, a connection to it takes a round trip."""
    with lab.upstream.far_away(round_trip_ms=50):
        began = time.monotonic()
        lab.nodes["n1"].namespace.connect(PORT, lab.upstream.namespace.address).close()
        assert time.monotonic() - began >= 0.05


def test_containerd_restarts(lab: Lab):
    """After a kill and restart, containerd has the same content."""
    image = Image.of("harness-restart", 1000)
    lab.upstream.push(image, "harness/restart", "v1")
    node = lab.nodes["n1"]
    node.pull("harness/restart:v1")
    node.containerd.process.kill()
    lab.start_containerds("n1")
    assert node.points_to("harness/restart:v1") == image.digest


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
def test_interrupted(owner: subprocess.Popen[str], signum: signal.Signals):
    """After SIGTERM or SIGINT, a run removes its namespaces, processes, mounts and files."""
    name = run_of(owner)
    assert leftovers.remains(name).keys() == {"namespaces", "processes", "mounts", "files"}
    owner.send_signal(signum)
    owner.wait(60)
    assert leftovers.remains(name) == {}


def test_killed(owner: subprocess.Popen[str]):
    """If a run is killed, its programs end too, and the next run removes everything else."""
    name = run_of(owner)
    owner.kill()
    owner.wait()
    wait_until_equal("the programs of the killed run are gone", lambda: leftovers.processes_of(name), [])
    leftovers.sweep()  # does nothing if another lab has just cleaned up
    assert leftovers.remains(name) == {}


def test_running_labs_are_not_removed(owner: subprocess.Popen[str]):
    """Cleaning up does not affect runs whose process lives."""
    name = run_of(owner)
    before = leftovers.remains(name)
    leftovers.sweep()
    assert leftovers.remains(name) == before
