"""Measures one real mirror in each role that it can have in a large cluster. The other members are simulated.

The mirror has a key, and a real containerd with 60 images. Each other member has as many, and gets a new one every
hour. The mirror joins them, and is then the coordinator of a layer, the aggregator and the only holder of a tag, for
clients that all come within one second. It also collects the reports for `status --cluster`, `images --cluster` and the
web UI. Each line has the mirror's CPU time in that role, and the peak of the pod's memory, in which `watch-hosts` is
included and each page counts once. The last figure leaves out the pages of files, which the kernel can drop.

Lost clients are a result. The benchmark fails if a command prints nothing, or if the mirror refuses a request.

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
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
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
from bench.roles.clients import Client, ClientLost, hurry_layer, report_rate, resolve_tag, share_layer
from bench.roles.reports import HANDLERS, LAYERS, image_name
from lab.images import build_image, write_archive
from lab.loopback.mirrors import LoopbackNode, wait_for
from lab.programs import program

_MB_PER_MIB = 2**20 / 1e6
_HELD_IMAGES = 60
_IMAGE_EVERY_S = 3600.0
#: The clients of a role come within this time.
_ARRIVAL_S = 1.0
#: The cost of a message is the median of this many rounds, each with the clients of a full cell.
_COST_ROUNDS = 3
_COST_CLIENTS = 256
#: The web UI's requests for the cluster, and the seconds between two of them; see `clusterResource` in its `api.js`.
_FEEDS = {"nodes": 2, "pulls": 1, "images": 5}

#: Signs the requests of a client, and returns the function that sends them.
Script = Callable[[Client], Callable[[], None]]


@contextmanager
def containerd(root: Path) -> Iterator[tuple[str, ...]]:
    """Run a containerd that has the mirror's images, and yield the mirror's options for it."""
    address = root / "containerd.sock"
    config = root / "containerd.toml"
    config.write_text(
        f'version = 3\nroot = "{root}/root"\nstate = "{root}/state"\n'
        'disabled_plugins = ["io.containerd.nri.v1.nri", "io.containerd.internal.v1.opt"]\n'
        f'[grpc]\naddress = "{address}"\n'
    )
    images = {
        image_name(number): build_image(b"%d %d" % (number, layer) for layer in range(LAYERS))
        for number in range(_HELD_IMAGES)
    }
    with subprocess.Popen([program("containerd-2.4", "containerd"), "-c", config], stderr=subprocess.DEVNULL) as daemon:
        try:
            wait_for("containerd listens", address.exists)
            ctr = [str(program("containerd-2.4", "ctr")), "-a", str(address), "-n", "k8s.io"]
            command = [*ctr, "images", "import", "--local", "--no-unpack", "-"]
            quiet = {"CONTAINERD_SUPPRESS_DEPRECATION_WARNINGS": "true"}
            subprocess.run(command, input=write_archive(images), stdout=subprocess.DEVNULL, env=quiet, check=True)
            content = f"{root}/root/io.containerd.content.v1.content"
            yield "--store", "containerd", "--containerd-socket", str(address), "--containerd-content-path", content
        finally:
            daemon.kill()


@contextmanager
def watch_hosts(root: Path, key_file: Path) -> Iterator[tuple[int, tuple[str, ...]]]:
    """Run the second container of the chart's pod. Yield its process id, and the mirror's options for it."""
    exchange = root / "exchange"
    exchange.mkdir()
    shared = "--certs-dir", str(root / "certs.d"), "--exchange-dir", str(exchange)
    words = ["mirror", "add", "--watch", "--replace", "--registry", "_default", "--mirror", "http://127.0.0.1:7950"]
    command = [sys.executable, "-m", "app", *words, "--key-file", str(key_file), *shared]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as watch:
        try:
            wait_for("hosts.toml is written", (root / "certs.d/_default/hosts.toml").exists)
            yield watch.pid, shared
        finally:
            watch.kill()


class Roles:
    """Gives the mirror one role after another, and prints a line for each."""

    def __init__(self, node: LoopbackNode, crowd: Crowd, watch_pid: int) -> None:
        self._node = node
        self._watch_pid = watch_pid
        self._crowd = crowd
        self._began_at = time.monotonic()
        self._cpu_before_s = 0.0

    def join(self) -> None:
        """Start the mirror, and wait until it has the filters of all members."""
        others = len(self._crowd.puppets)
        filters = partial(self._node.sample, "rykte_directory_filters ")
        self._began_at = time.monotonic()
        self._node.start()
        wait_for("the mirror is ready", partial(_after_pause, self._node.is_ready))
        ready = f"ready after {time.monotonic() - self._began_at:.1f} s with {filters():.0f} of {others} filters"
        wait_for("the mirror has all filters", partial(_after_pause, lambda: filters() >= others))
        self._show("join", ready)

    def costs(self) -> None:
        """Measure the CPU time of a busy coordinator for a message, and what a new connection adds to it."""
        clients = self._clients(_COST_CLIENTS)
        self._message_ms(clients, reconnects=False)  # opens the connections
        rounds = [
            (self._message_ms(clients, reconnects=False), self._message_ms(clients, reconnects=True))
            for _ in range(_COST_ROUNDS)
        ]
        for client in clients:
            client.close()
        kept_ms, new_ms = map(median, zip(*rounds, strict=True))
        result = f"a message on an open connection takes {kept_ms:.2f} ms, a new one adds {new_ms - kept_ms:.2f} ms"
        self._show("costs of a coordinator", result)

    def serve(self, count: int) -> None:
        """Be the coordinator, the aggregator and a tag's holder for this many clients."""
        tag = request_path(Kind.MANIFEST, parse_image_name(image_name(0)))
        self._flood("coordinator", count, partial(share_layer, layer=Digest.of(os.urandom(8))))
        self._flood("aggregator", count, report_rate)
        self._flood("holder of a tag", count, partial(resolve_tag, path=tag))

    def command(self, name: str) -> bool:
        """Run a command for the whole cluster, and return whether it has printed a result."""
        command = [sys.executable, "-m", "app", name, "--cluster", "--api", self._node.metrics]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        lines = (done.stdout + done.stderr).splitlines()
        self._show(f"{name} --cluster", f"{len(lines)} lines, the last: {lines[-1]}")
        return bool(done.stdout)  # the exit code of `status` also counts findings, such as a missing hosts.toml

    def web_ui(self, seconds: float) -> None:
        """Poll all feeds of the web UI for this long."""
        feeds = {path: gevent.spawn(self._poll, path, time.monotonic() + seconds) for path in _FEEDS}
        self._show(
            "web UI", "slowest responses: " + ", ".join(f"{path} {it.get():.1f} s" for path, it in feeds.items())
        )

    def _poll(self, path: str, end: float) -> float:
        """Request a feed as the browser does, and return the seconds of the slowest response."""
        slowest_s = 0.0
        while (began_at := time.monotonic()) < end:
            requests.get(f"{self._node.metrics}/api/v1/{path}?scope=cluster&wait=1", timeout=120).raise_for_status()
            took_s = time.monotonic() - began_at
            slowest_s = max(slowest_s, took_s)
            time.sleep(max(0, min(max(_FEEDS[path] - took_s, took_s), end - time.monotonic())))
        return slowest_s

    def _clients(self, count: int) -> list[Client]:
        mirror = (self._node.host, self._node.registry_port)
        return [Client(puppet, mirror, self._crowd.peers) for puppet in self._crowd.puppets[:count]]

    def _message_ms(self, clients: list[Client], *, reconnects: bool) -> float:
        layer = Digest.of(os.urandom(8))
        runs = [hurry_layer(client, layer, reconnects=reconnects) for client in clients]
        responses_before = sum(client.responses for client in clients)
        cpu_before_s = self._cpu_s()
        gevent.joinall([gevent.spawn(run) for run in runs], raise_error=True)
        return 1000 * (self._cpu_s() - cpu_before_s) / (sum(client.responses for client in clients) - responses_before)

    def _flood(self, role: str, count: int, script: Script) -> None:
        clients = self._clients(count)
        runs = [script(client) for client in clients]
        self._began_at = time.monotonic()
        greenlets = [
            gevent.spawn_later(_ARRIVAL_S * number / count, _outcome, client, run)
            for number, (client, run) in enumerate(zip(clients, runs, strict=True))
        ]
        outcomes = Counter(each.get() for each in greenlets)
        for client in clients:  # only now, since a node keeps its connection after a response
            client.close()
        # The mirror may still work on the requests of lost clients, which must not delay those of the next role.
        requests.head(f"{self._node.registry}/v2/", headers={"Authorization": self._node.token}, timeout=60)
        result = ", ".join(f"{number} {outcome}" for outcome, number in outcomes.most_common())
        responses = sum(client.responses for client in clients)
        slowest_s = max(client.longest_s for client in clients)
        self._show(f"{role}, {count} clients", f"{result}; {responses} responses, the slowest in {slowest_s:.2f} s")

    def _cpu_s(self) -> float:
        return cpu_seconds(self._node.processes()[0])

    def _show(self, role: str, result: str) -> None:
        """Print the figures since the previous line."""
        cpu_s = self._cpu_s()
        now = time.monotonic()

        # The kernel records a peak only for each process, so add what they have freed since then to the present pages.
        pids = [*self._node.processes(), self._watch_pid]
        freed_mib = sum(map(_take_freed_mib, pids))
        peak_mib = freed_mib + distinct_megabytes(pids) / _MB_PER_MIB
        anonymous_mib = freed_mib + distinct_megabytes(pids, with_files=False) / _MB_PER_MIB

        times = f"{now - self._began_at:8.1f}{cpu_s - self._cpu_before_s:7.1f}"
        print(f"{role:30}{times}{peak_mib:6.0f}{anonymous_mib:10.0f}  {result}", flush=True)
        self._cpu_before_s = cpu_s
        self._began_at = time.monotonic()


def _after_pause(condition: Callable[[], bool]) -> bool:
    """Check a condition after a pause, since the mirror would otherwise spend much of its time on these checks."""
    time.sleep(0.2)
    return condition()


def _outcome(client: Client, run: Callable[[], None]) -> str:
    try:
        run()
    except ClientLost as error:
        client.close()
        return f"lost ({error})"
    return "served"


def _take_freed_mib(pid: int) -> float:
    """Return how far a process's resident memory is below its peak since the previous call."""
    peak_kib, present_kib = re.findall(r"Vm(?:HWM|RSS):\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return (int(peak_kib) - int(present_kib)) / 1024


def measure(node: LoopbackNode, crowd: Crowd, watch_pid: int, counts: list[int], seconds: float) -> bool:
    """Print the figures of all roles, and return whether the commands have succeeded."""
    print(f"{f'{len(crowd.puppets) + 1} members':30}{'seconds':>8}{'CPU s':>7}{'MiB':>6}{'no files':>10}")
    roles = Roles(node, crowd, watch_pid)
    roles.join()
    crowd.talk()
    roles.costs()
    # The larger numbers come last, because a mirror keeps much of the memory that an overload has taken.
    fewest, *more = sorted({min(count, len(crowd.puppets)) for count in counts})
    roles.serve(fewest)
    succeeded = [roles.command(name) for name in ("status", "images")]
    roles.web_ui(seconds)
    for count in more:
        roles.serve(count)
    return all(succeeded)


def main() -> str | None:
    """Run the benchmark. Return what has failed, or None."""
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
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack:
        # In memory, because containerd syncs each of the many blobs to the disk, which can take half a minute.
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rykte-bench-", dir="/dev/shm")))
        node = LoopbackNode.make(1, root, host="127.76.0.1")
        node.key_file = root / "key"
        node.key_file.touch(0o600)
        node.key_file.write_bytes(base64.b64encode(os.urandom(32)))
        crowd = Crowd(options.members - 1, node, _IMAGE_EVERY_S / options.members, _HELD_IMAGES)
        crowd.handlers.update(HANDLERS)
        stack.callback(crowd.stop)
        crowd.start()
        store = stack.enter_context(containerd(root))
        watch_pid, hosts = stack.enter_context(watch_hosts(root, node.key_file))
        node.options = (*store, *hosts, "--zone", "zone-0", "--bootstrap", "static", "--bootstrap-peers", crowd.seed)
        stack.callback(node.stop)
        gc.disable()  # a collection would stop all clients for a moment, and their requests would then come in a burst
        has_passed = measure(node, crowd, watch_pid, options.clients, options.seconds)
        node.kill()  # an orderly end would only take time
    return None if has_passed else "a command has printed no result"


if __name__ == "__main__":
    sys.exit(main())
