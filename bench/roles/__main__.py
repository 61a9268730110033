"""Measures one real mirror in each role that it can have in a large cluster. The other members are simulated.

In these roles, many nodes turn to one mirror at the same time:

  coordinator      tells each node that needs a new layer where to get it
  aggregator       collects the nodes' reports on the speed of a registry
  holder of a tag  tells the nodes which digest a tag has, while the registry is down

Method: the mirror has a cluster key, and a real containerd with 60 images. Each other member has as many, and gets a
new one every hour. Those members are *puppets*: one `Crowd` in this process sends the traffic of all of them. The
mirror joins them, and downloads each one's *filter*, the summary of its content. Then it takes each role for clients
that all come within one second. It also collects the reports for `status --cluster`, `images --cluster` and the web UI.

Each line has the mirror's CPU time in that role, and the peak of the pod's memory. That includes the pod's second
container, `watch-hosts`, and counts each page once. `no files` leaves out the pages of files, which the kernel can
drop.

A client is *lost* if it gives up the mirror, for example after a timeout. That is a result, and no failure. The
benchmark fails if a command prints nothing, or if the mirror refuses a request.

Run it: `make bench NAME=roles`.
"""

# ruff: noqa: E402 - gevent first
from gevent import monkey

monkey.patch_all()

import argparse
import base64
import gc
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import gevent
import requests

from app.oci.key import Digest, parse_image_name
from app.peers.probe import request_path
from app.source import Kind
from bench.dataplane.measure import cpu_seconds, distinct_megabytes
from bench.overhead.crowd import Crowd
from bench.roles.clients import (
    Client,
    ClientLost,
    Script,
    prepare_hurried_layer_messages,
    prepare_layer_download,
    prepare_rate_reports,
    prepare_tag_request,
)
from bench.roles.pod import running_containerd, running_watch_hosts
from bench.roles.reports import HANDLERS, image_name
from lab.loopback.mirrors import LoopbackNode, wait_for

_MB_PER_MIB = 2**20 / 1e6
_HELD_IMAGES = 60
_NEW_IMAGE_INTERVAL_S = 3600.0
#: The clients of a role come within this time.
_CLIENTS_ARRIVE_WITHIN_S = 1.0
#: The cost of a message is the median of this many rounds, each with the clients of a full *cell*. A large cluster
#: is divided into cells, so that no coordinator has to serve all nodes.
_COST_ROUNDS = 3
_COST_CLIENTS = 256
#: The web UI's requests for the cluster, and the seconds between two of them; see `clusterResource` in its `api.js`.
_WEB_UI_INTERVALS_S = {"nodes": 2, "pulls": 1, "images": 5}


class RoleRunner:
    """Gives the mirror one role after another. Each public method prints lines of the table."""

    def __init__(self, node: LoopbackNode, crowd: Crowd, watch_hosts_pid: int) -> None:
        self._node = node
        self._watch_hosts_pid = watch_hosts_pid
        self._crowd = crowd
        # Each line of the table has the time and the CPU time since these.
        self._line_began_at = time.monotonic()
        self._cpu_before_line_s = 0.0

    def measure_join(self) -> None:
        """Start the mirror, and wait until its directory has the filters of all members."""
        members = len(self._crowd.puppets)
        count_filters = partial(self._node.read_metric, "rykte_directory_filters ")

        self._line_began_at = time.monotonic()
        self._node.start()
        _wait_with_pauses("the mirror is ready", self._node.is_ready)
        ready_s = time.monotonic() - self._line_began_at
        filters_when_ready = count_filters()

        _wait_with_pauses("the mirror has all filters", lambda: count_filters() >= members)
        self._finish_line("join", f"ready after {ready_s:.1f} s with {filters_when_ready:.0f} of {members} filters")

    def measure_message_costs(self) -> None:
        """Measure the CPU time of a busy coordinator for a message, and what a new connection adds to it."""
        clients = self._make_clients(_COST_CLIENTS)
        self._measure_cpu_ms_per_message(clients, reconnects=False)  # opens the connections

        on_open_connection_ms = []
        on_new_connection_ms = []
        for _ in range(_COST_ROUNDS):
            on_open_connection_ms.append(self._measure_cpu_ms_per_message(clients, reconnects=False))
            on_new_connection_ms.append(self._measure_cpu_ms_per_message(clients, reconnects=True))
        for client in clients:
            client.close()

        message_ms = median(on_open_connection_ms)
        connection_ms = median(on_new_connection_ms) - message_ms
        result = f"a message on an open connection takes {message_ms:.2f} ms, a new one adds {connection_ms:.2f} ms"
        self._finish_line("costs of a coordinator", result)

    def measure_serving_roles(self, client_count: int) -> None:
        """Make the mirror the coordinator, the aggregator and a tag's holder for this many clients."""
        new_layer = Digest.of(os.urandom(8))
        tag_path = request_path(Kind.MANIFEST, parse_image_name(image_name(0)))
        self._measure_role("coordinator", client_count, partial(prepare_layer_download, layer=new_layer))
        self._measure_role("aggregator", client_count, prepare_rate_reports)
        self._measure_role("holder of a tag", client_count, partial(prepare_tag_request, path=tag_path))

    def measure_cluster_command(self, name: str) -> bool:
        """Run a command for the whole cluster, and return whether it has printed a result."""
        command = [sys.executable, "-m", "app", name, "--cluster", "--api", self._node.metrics]
        process = subprocess.run(command, capture_output=True, text=True, check=False)
        lines = (process.stdout + process.stderr).splitlines()
        self._finish_line(f"{name} --cluster", f"{len(lines)} lines, the last: {lines[-1]}")
        return bool(process.stdout)  # the exit code of `status` also counts findings, such as a missing hosts.toml

    def measure_web_ui(self, seconds: float) -> None:
        """Send the requests of an open web UI for this long."""
        end_at = time.monotonic() + seconds
        pollers = {path: gevent.spawn(self._poll_like_browser, path, end_at) for path in _WEB_UI_INTERVALS_S}
        slowest = [f"{path} {poller.get():.1f} s" for path, poller in pollers.items()]
        self._finish_line("web UI", "slowest responses: " + ", ".join(slowest))

    def _poll_like_browser(self, path: str, end_at: float) -> float:
        """Request a path of the API again and again. Return the seconds of the slowest response."""
        slowest_s = 0.0
        while (began_at := time.monotonic()) < end_at:
            requests.get(f"{self._node.metrics}/api/v1/{path}?scope=cluster&wait=1", timeout=120).raise_for_status()
            took_s = time.monotonic() - began_at
            slowest_s = max(slowest_s, took_s)

            # The web UI keeps its interval, but pauses at least as long as the response took.
            pause_s = max(_WEB_UI_INTERVALS_S[path] - took_s, took_s)
            time.sleep(max(0, min(pause_s, end_at - time.monotonic())))
        return slowest_s

    def _make_clients(self, count: int) -> list[Client]:
        mirror = (self._node.host, self._node.registry_port)
        return [Client(puppet, mirror, self._crowd.peers) for puppet in self._crowd.puppets[:count]]

    def _measure_cpu_ms_per_message(self, clients: list[Client], *, reconnects: bool) -> float:
        new_layer = Digest.of(os.urandom(8))
        scripts = [prepare_hurried_layer_messages(client, new_layer, reconnects=reconnects) for client in clients]

        responses_before = sum(client.responses for client in clients)
        cpu_before_s = self._mirror_cpu_s()
        gevent.joinall([gevent.spawn(script) for script in scripts], raise_error=True)
        cpu_s = self._mirror_cpu_s() - cpu_before_s
        responses = sum(client.responses for client in clients) - responses_before
        return 1000 * cpu_s / responses

    def _measure_role(self, role: str, client_count: int, prepare: Callable[[Client], Script]) -> None:
        """Let the clients come evenly spread, each with the requests that `prepare` has signed for it."""
        clients = self._make_clients(client_count)
        scripts = [prepare(client) for client in clients]

        self._line_began_at = time.monotonic()
        greenlets = []
        for number, (client, script) in enumerate(zip(clients, scripts, strict=True)):
            delay_s = _CLIENTS_ARRIVE_WITHIN_S * number / client_count
            greenlets.append(gevent.spawn_later(delay_s, _run_script, client, script))
        outcomes = Counter(greenlet.get() for greenlet in greenlets)

        for client in clients:  # only now, since a node keeps its connection after a response
            client.close()
        # The mirror may still work on the requests of lost clients, which must not delay those of the next role.
        requests.head(f"{self._node.registry}/v2/", headers={"Authorization": self._node.token}, timeout=60)

        summary = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common())
        responses = sum(client.responses for client in clients)
        slowest_s = max(client.slowest_response_s for client in clients)
        self._finish_line(
            f"{role}, {client_count} clients", f"{summary}; {responses} responses, the slowest in {slowest_s:.2f} s"
        )

    def _mirror_cpu_s(self) -> float:
        master, _worker = self._node.processes()
        return cpu_seconds(master)  # includes its child

    def _finish_line(self, role: str, result: str) -> None:
        """Print a line with the time, CPU time and peak memory since the previous line, and begin to count anew."""
        cpu_s = self._mirror_cpu_s()
        now = time.monotonic()

        # The kernel records a peak only for each process, so add what they have freed since then to the present pages.
        pids = [*self._node.processes(), self._watch_hosts_pid]
        freed_mib = sum(map(_read_and_reset_freed_mib, pids))
        peak_mib = freed_mib + distinct_megabytes(pids) / _MB_PER_MIB
        anonymous_mib = freed_mib + distinct_megabytes(pids, with_files=False) / _MB_PER_MIB

        times = f"{now - self._line_began_at:8.1f}{cpu_s - self._cpu_before_line_s:7.1f}"
        print(f"{role:30}{times}{peak_mib:6.0f}{anonymous_mib:10.0f}  {result}", flush=True)
        self._cpu_before_line_s = cpu_s
        self._line_began_at = time.monotonic()


def _wait_with_pauses(what: str, condition: Callable[[], bool]) -> None:
    """Wait for a condition, but check it rarely. The mirror would otherwise spend much of its time on the checks."""

    def check_after_pause() -> bool:
        time.sleep(0.2)
        return condition()

    wait_for(what, check_after_pause)


def _run_script(client: Client, script: Script) -> str:
    """Return the client's outcome, in the words of the table."""
    try:
        script()
    except ClientLost as error:
        client.close()
        return f"lost ({error})"
    return "served"


def _read_and_reset_freed_mib(pid: int) -> float:
    """Return how far a process's resident memory is below its peak since the previous call."""
    peak_kib, present_kib = re.findall(r"Vm(?:HWM|RSS):\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak; see proc_pid_clear_refs(5)
    return (int(peak_kib) - int(present_kib)) / 1024


def _measure_all_roles(
    node: LoopbackNode, crowd: Crowd, watch_hosts_pid: int, client_counts: list[int], web_ui_s: float
) -> bool:
    """Print the table, and return whether the commands have succeeded."""
    title = f"{len(crowd.puppets) + 1} members"
    print(f"{title:30}{'seconds':>8}{'CPU s':>7}{'MiB':>6}{'no files':>10}")
    runner = RoleRunner(node, crowd, watch_hosts_pid)
    runner.measure_join()
    crowd.start_traffic()
    runner.measure_message_costs()

    # The larger numbers come last, because a mirror keeps much of the memory that an overload has taken.
    smallest_count, *larger_counts = sorted({min(count, len(crowd.puppets)) for count in client_counts})
    runner.measure_serving_roles(smallest_count)
    status_has_printed = runner.measure_cluster_command("status")
    images_has_printed = runner.measure_cluster_command("images")
    runner.measure_web_ui(web_ui_s)
    for count in larger_counts:
        runner.measure_serving_roles(count)
    return status_has_printed and images_has_printed


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.roles", description=__doc__.partition("\n")[0])
    parser.add_argument("--members", type=int, default=5000, help="size of the cluster (default: 5000)")
    parser.add_argument(
        "--clients",
        type=int,
        nargs="+",
        default=[512, 4999],
        help="numbers of clients (default: 512, the most that a coordinator has, and 4999, which it had without cells)",
    )
    parser.add_argument("--seconds", type=float, default=30, help="how long the web UI is open (default: 30)")
    options = parser.parse_args()
    if min(options.members - 1, *options.clients) < 1:
        parser.error(f"--members {options.members} must be at least 2, and --clients {options.clients} at least 1")
    return options


def main() -> str | None:
    """Run the benchmark. Return what has failed, or None."""
    options = _parse_options()
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))  # each client has a socket

    with ExitStack() as stack:
        # In memory, because containerd syncs each of the many blobs to the disk, which can take half a minute.
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rykte-bench-", dir="/dev/shm")))
        node = LoopbackNode.make(1, root, host="127.76.0.1")
        node.key_file = root / "key"
        node.key_file.touch(0o600)
        node.key_file.write_bytes(base64.b64encode(os.urandom(32)))

        new_image_interval_s = _NEW_IMAGE_INTERVAL_S / options.members
        crowd = Crowd(options.members - 1, node, new_image_interval_s=new_image_interval_s, images_each=_HELD_IMAGES)
        crowd.handlers.update(HANDLERS)
        stack.callback(crowd.stop)
        crowd.start()

        store_options = stack.enter_context(running_containerd(root, _HELD_IMAGES))
        watch_hosts_pid, hosts_options = stack.enter_context(running_watch_hosts(root, node.key_file))
        bootstrap_options = "--bootstrap", "static", "--bootstrap-peers", crowd.seed
        node.options = (*store_options, *hosts_options, "--zone", "zone-0", *bootstrap_options)
        stack.callback(node.stop)

        gc.disable()  # a collection would stop all clients for a moment, and their requests would then come in a burst
        has_passed = _measure_all_roles(node, crowd, watch_hosts_pid, options.clients, web_ui_s=options.seconds)
        node.kill()  # an orderly end would only take time
    return None if has_passed else "a command has printed no result"


if __name__ == "__main__":
    sys.exit(main())
