"""Gives one real mirror the tasks that it can have in a large cluster, and prints what each of them costs.

The other members are simulated by a `Crowd`, and are called *puppets*. The mirror first joins them, and downloads each
one's *filter*, the summary of its content. Then the puppets become its *clients*, while it has one of these *roles*:

  coordinator      tells each node that needs a new layer where to get it
  aggregator       collects the nodes' reports on the speed of a registry
  holder of a tag  tells the nodes which digest a tag has and who may have it, while the registry is down

A client's requests are encoded in advance, and its *script* is the function that sends them. A client is *lost* if it
gives up the mirror, for example after a timeout.
"""

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from statistics import median

import gevent
import requests

from app.oci.key import Digest, parse_image_name
from app.peers.cells import MAX_CELL_NODES
from app.peers.probe import request_path
from app.source import Kind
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
from bench.roles.reports import image_name
from bench.roles.usage import UsageTable
from lab.loopback.mirrors import LoopbackNode, wait_for

#: A mirror needs minutes to read thousands of images on a busy machine.
_START_TIMEOUT_S = 300.0
#: The clients of a role come within this time.
_CLIENTS_ARRIVE_WITHIN_S = 1.0
#: The cost of a message is the median of this many rounds, each with the clients of a full *cell*. A large cluster
#: is divided into cells, so that no coordinator has to serve all nodes.
_COST_ROUNDS = 3
_COST_CLIENTS = MAX_CELL_NODES
#: The web UI's requests for the cluster, and the seconds between two of them; see `clusterResource` in its `api.js`.
_WEB_UI_INTERVALS_S = {"nodes": 2, "pulls": 1, "images": 5}


class RoleRunner:
    """Gives the mirror one role after another. Each public method prints lines of the table."""

    def __init__(self, node: LoopbackNode, crowd: Crowd, table: UsageTable) -> None:
        self._node = node
        self._crowd = crowd
        self._table = table

    def measure_join(self) -> None:
        """Start the mirror, and wait until its directory has the filters of all members."""
        members = len(self._crowd.puppets)
        count_filters = partial(self._node.read_metric, "rykte_directory_filters ")

        self._table.restart_clock()
        self._node.start()
        _wait_with_pauses("the mirror is ready", self._node.is_ready)
        ready_s = self._table.elapsed_s()
        filters_when_ready = count_filters()

        _wait_with_pauses("the mirror has all filters", lambda: count_filters() >= members)
        self._table.print_line(
            "join", f"ready after {ready_s:.1f} s with {filters_when_ready:.0f} of {members} filters"
        )

    def measure_listing(self, image_count: int) -> None:
        """Wait until the mirror has read its node's images. It is ready before that, but would not find their tags."""
        count_images = partial(self._node.read_metric, "rykte_advertised_images ")
        _wait_with_pauses("the mirror has its images", lambda: count_images() >= image_count)
        self._table.print_line("listing", f"{image_count} images")

    def measure_message_costs(self) -> None:
        """Measure the CPU time of a busy coordinator for a message, and what a new TLS connection adds to it."""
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
        self._table.print_line("costs of a coordinator", result)

    def measure_serving_roles(self, client_count: int) -> None:
        """Make the mirror the coordinator, the aggregator and a tag's holder for this many clients."""
        new_layer = Digest.of(os.urandom(8))  # a digest that the mirror has never seen
        tag_path = request_path(Kind.MANIFEST, parse_image_name(image_name(0)))
        self._measure_role("coordinator", client_count, partial(prepare_layer_download, layer=new_layer))
        self._measure_role("aggregator", client_count, prepare_rate_reports)
        self._measure_role("holder of a tag", client_count, partial(prepare_tag_request, path=tag_path))

    def measure_cluster_command(self, name: str) -> bool:
        """Run a command for the whole cluster, and return whether it has printed a result."""
        command = [sys.executable, "-m", "app", name, "--cluster", "--api", self._node.metrics]
        process = subprocess.run(command, capture_output=True, text=True, check=False)
        lines = (process.stdout + process.stderr).splitlines()
        self._table.print_line(f"{name} --cluster", f"{len(lines)} lines, the last: {lines[-1]}")
        return bool(process.stdout)  # the exit code of `status` also counts findings, such as a missing hosts.toml

    def measure_web_ui(self, seconds: float) -> None:
        """Send the requests of an open web UI for this long."""
        end_at = time.monotonic() + seconds
        pollers = {path: gevent.spawn(self._poll_like_browser, path, end_at) for path in _WEB_UI_INTERVALS_S}
        slowest = [f"{path} {poller.get():.1f} s" for path, poller in pollers.items()]
        self._table.print_line("web UI", "slowest responses: " + ", ".join(slowest))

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
        return [Client(puppet, mirror, self._crowd.http.peers) for puppet in self._crowd.puppets[:count]]

    def _measure_cpu_ms_per_message(self, clients: list[Client], *, reconnects: bool) -> float:
        new_layer = Digest.of(os.urandom(8))
        scripts = [prepare_hurried_layer_messages(client, new_layer, reconnects=reconnects) for client in clients]

        responses_before = sum(client.responses for client in clients)
        cpu_before_s = self._table.mirror_cpu_s()
        gevent.joinall([gevent.spawn(script) for script in scripts], raise_error=True)
        cpu_s = self._table.mirror_cpu_s() - cpu_before_s
        responses = sum(client.responses for client in clients) - responses_before
        return 1000 * cpu_s / responses

    def _measure_role(self, role: str, client_count: int, prepare: Callable[[Client], Script]) -> None:
        """Let the clients come evenly spread, each with the requests that `prepare` has encoded for it."""
        clients = self._make_clients(client_count)
        scripts = [prepare(client) for client in clients]

        self._table.restart_clock()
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
        self._table.print_line(
            f"{role}, {client_count} clients", f"{summary}; {responses} responses, the slowest in {slowest_s:.2f} s"
        )


def _wait_with_pauses(what: str, condition: Callable[[], bool]) -> None:
    """Wait for a condition, but check it rarely. The mirror would otherwise spend much of its time on the checks."""

    def check_after_pause() -> bool:
        time.sleep(0.2)
        return condition()

    wait_for(what, check_after_pause, timeout_s=_START_TIMEOUT_S)


def _run_script(client: Client, script: Script) -> str:
    """Return the client's outcome, in the words of the table."""
    try:
        script()
    except ClientLost as error:
        client.close()
        return f"lost ({error})"
    return "served"
