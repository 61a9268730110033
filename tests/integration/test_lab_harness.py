"""The lab (`lab/nodes`) works without Rykte, and leaves nothing on the machine.

Other tests trust that the lab's pulls, faults and measurements do what they say. These tests check that, with no mirror
in between. The last ones start a second lab in a process of its own, and end that process in different ways.
"""

import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from lab.nodes import leftovers
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.runname import RunName
from lab.nodes.upstream import UPSTREAM_PORT
from lab.waiting import wait_until, wait_until_equal

# This program prints a line when its lab runs, and then waits. It handles SIGINT itself, because a shell
# ignores it for background processes.
_PROGRAM_WITH_LAB = """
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
    shared_lab.repair_and_start()
    shared_lab.bypass_mirrors()
    return shared_lab


@pytest.fixture
def lab_process() -> Iterator[subprocess.Popen[str]]:
    """Another process, with a running lab of its own."""
    process = subprocess.Popen([sys.executable, "-c", _PROGRAM_WITH_LAB], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "up\n"
    yield process
    process.kill()
    process.communicate()


def run_name_of(process: subprocess.Popen[str]) -> RunName:
    """Return the name by which this process's lab marks all that it creates."""
    names = filter(None, (RunName.of(entry.name) for entry in Path("/run/netns").iterdir()))
    (name,) = {name for name in names if name.pid == process.pid}
    return name


def push_v1(lab: Lab, repository: str, *, layer_sizes: Sequence[int] = (1000,)) -> Image:
    image = Image.of(repository, *layer_sizes)
    lab.upstream.push(image, repository, "v1")
    return image


def test_a_pull_by_cri_gets_the_image_and_shows_in_the_registrys_log(lab: Lab):
    node = lab.nodes["n1"]
    image = push_v1(lab, "harness/cri", layer_sizes=[1000, 2 * MEBIBYTE])

    requests = lab.upstream.requests_during(lambda: node.pull("harness/cri:v1"))

    assert node.has_whole(image)
    assert node.points_to("harness/cri:v1") == image.digest
    assert {request.client for request in requests} == {node.namespace.address}
    assert sum(request.sent_bytes for request in requests if request.method == "GET") > 2 * MEBIBYTE


def congestion_control(connection: socket.socket) -> bytes:
    max_name_length = 16
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, max_name_length).rstrip(b"\0")


@pytest.mark.parametrize("server_name", [pytest.param("n1", id="loopback"), pytest.param("n2", id="link")])
def test_connections_use_cubic_also_after_a_link_was_down(lab: Lab, server_name: str):
    """The lab's speeds must not depend on the congestion control that the machine happens to use."""
    client = lab.nodes["n1"].namespace
    server = lab.nodes[server_name].namespace
    client.unplug()
    client.restore_connectivity()
    with server.entered():
        listener = socket.create_server(("", 0))
    address = "127.0.0.1" if server is client else server.address
    port = listener.getsockname()[1]

    with listener, client.connect(port, address) as clients_end, listener.accept()[0] as servers_end:
        assert congestion_control(clients_end) == b"cubic"
        assert congestion_control(servers_end) == b"cubic"


def test_a_pull_by_ctr_gets_the_image(lab: Lab):
    image = push_v1(lab, "harness/ctr")

    lab.nodes["n1"].pull_by_ctr("harness/ctr:v1")

    assert lab.nodes["n1"].has_whole(image)


def test_an_unknown_image_is_not_found(lab: Lab):
    outcome = lab.nodes["n1"].try_pull("harness/nothing:v1")

    assert not outcome.ok
    assert "not found" in outcome.message


def test_a_removed_image_loses_its_name_and_then_its_files(lab: Lab):
    image = push_v1(lab, "harness/remove")
    node = lab.nodes["n2"]
    node.pull("harness/remove:v1")

    node.remove("harness/remove:v1")

    with pytest.raises(RuntimeError, match="no image"):
        node.points_to("harness/remove:v1")
    wait_until_equal("the files that are left", lambda: list(filter(node.has_file, image.digests)), [], timeout_s=30)


def test_pulls_fail_while_the_registry_is_stopped_and_it_keeps_its_images(lab: Lab):
    push_v1(lab, "harness/stopped")

    lab.upstream.process.stop()
    assert not lab.nodes["n1"].try_pull("harness/stopped:v1", timeout_s=5).ok

    lab.start_upstream()
    lab.nodes["n1"].pull("harness/stopped:v1")


def test_a_cut_link_stops_only_its_own_node_until_it_is_mended(lab: Lab):
    push_v1(lab, "harness/cut")

    lab.nodes["n1"].namespace.cut()
    outcome = lab.nodes["n1"].try_pull("harness/cut:v1", timeout_s=2)
    # The client, containerd or its connection can reach the deadline first.
    assert outcome.status in {"DEADLINE_EXCEEDED", "CANCELLED"} or "i/o timeout" in outcome.message, outcome
    lab.nodes["n2"].pull("harness/cut:v1")

    lab.nodes["n1"].namespace.restore_connectivity()
    lab.nodes["n1"].pull("harness/cut:v1")


def test_a_slow_link_delays_a_layer_without_breaking_the_pull(lab: Lab):
    image = push_v1(lab, "harness/slow", layer_sizes=[16 * MEBIBYTE])
    node = lab.nodes["n1"]
    registry_host = lab.upstream.namespace

    registry_host.slow_down(megabit_per_s=8)  # needs 17 s for the layer
    try:
        call = node.start_pull("harness/slow:v1")
        sent_before = registry_host.sent_bytes()
        wait_until(
            "the registry has sent a MiB",
            lambda: registry_host.sent_bytes() - sent_before,
            satisfies=lambda sent: sent > MEBIBYTE,
        )
        assert not node.has_file(image.layers[0].digest)
        assert not call.is_done()

        registry_host.slow_down(megabit_per_s=10_000)  # `full_speed` would drop the waiting packets
        assert call.outcome().ok
    finally:
        registry_host.full_speed()
    assert node.has_whole(image)


def test_a_connection_to_a_distant_registry_takes_a_round_trip(lab: Lab):
    with lab.upstream.adding_latency(round_trip_ms=50):
        began = time.monotonic()
        lab.nodes["n1"].namespace.connect(UPSTREAM_PORT, lab.upstream.namespace.address).close()
        assert time.monotonic() - began >= 0.05


def test_a_killed_containerd_keeps_its_images(lab: Lab):
    image = push_v1(lab, "harness/restart")
    node = lab.nodes["n1"]
    node.pull("harness/restart:v1")

    node.containerd.process.kill()
    lab.start_containerds("n1")

    assert node.points_to("harness/restart:v1") == image.digest


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
def test_an_interrupted_lab_removes_all_that_it_has_created(lab_process: subprocess.Popen[str], signum: signal.Signals):
    name = run_name_of(lab_process)
    assert leftovers.remains(name).keys() == {"namespaces", "processes", "mounts", "files"}

    lab_process.send_signal(signum)
    lab_process.wait(60)

    assert leftovers.remains(name) == {}


def test_a_killed_labs_programs_end_and_a_sweep_removes_the_rest(lab_process: subprocess.Popen[str]):
    name = run_name_of(lab_process)

    lab_process.kill()
    lab_process.wait()

    wait_until_equal("the processes of the killed lab", lambda: leftovers.processes_of(name), [])

    leftovers.sweep()  # does nothing if another lab has just cleaned up

    assert leftovers.remains(name) == {}


def test_a_sweep_spares_a_running_lab(lab_process: subprocess.Popen[str]):
    name = run_name_of(lab_process)
    before = leftovers.remains(name)

    leftovers.sweep()

    assert leftovers.remains(name) == before
