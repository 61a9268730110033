"""Runs one real mirror as a simulated process, and reads its admin API as an operator would.

A *mirror* is Rykte's process on one host (`rykte serve`). All of its state is in a `Node`, which has two HTTP
applications: the registry API for containerd and the other mirrors, and the admin API for operators. The first is
served on a simulated socket. The second is usually called directly, so that reading it adds no traffic to the run.

Import this only after `kernel.install` and `network.install`.
"""

import json
import re
import socket
from collections.abc import Callable
from typing import Any

from click.testing import CliRunner
from gevent.event import Event
from gunicorn.config import Config as GunicornConfig
from werkzeug.test import Client

from app.config.config import Config
from app.node.node import Node
from app.plugin.pulls import pulls as pulls_command
from app.server.connection import PARSER_SETTINGS
from app.server.listener import Listener
from lab.simulation.pulls.kernel import Process, wait_for_greenlets
from lab.simulation.pulls.network import Machine
from lab.simulation.pulls.scenario import Listing, Outcome

#: The connections that the registry port and the admin port accept at once.
_MAX_REGISTRY_CONNECTIONS = 1000
_MAX_ADMIN_CONNECTIONS = 10
#: A sample of the metric that counts failed pulls. The group is its value.
_FAILED_PULLS_SAMPLE = re.compile(r'^rykte_pulls_total{.*outcome="failed".*} (\S+)', re.MULTILINE)

#: The settings of the HTTP parser, as in a real mirror.
_HTTP_SETTINGS = GunicornConfig()
for _name, _value in PARSER_SETTINGS.items():
    _HTTP_SETTINGS.set(_name, _value)


class Mirror:
    """One run of `rykte serve`, which starts at once. `listen` builds its registry port."""

    def __init__(self, config: Config, machine: Machine, listen: Callable[..., Listener]) -> None:
        self._listen = listen
        self._is_up = False
        self.process = Process(config.node_name, machine)
        self._stopping = Event()
        self._greenlet = self.process.spawn(self._run, config)

    def _run(self, config: Config) -> None:
        """Start and stop the node in the order of `Worker._run_service`."""
        node = self._node = Node(config)
        gossip_port = socket.create_server(config.gossip_addr)  # only for other mirrors that test their connectivity
        options = self._listener_options(_MAX_REGISTRY_CONNECTIONS)
        port = self._listen(node.registry_addr, node.registry_app, _HTTP_SETTINGS, **options)
        node.start()
        port.open()
        self._is_up = True

        self._stopping.wait()

        self._is_up = False
        node.leave()
        port.drain(node.drain_s)
        port.close()
        node.stop()
        gossip_port.close()

    def _listener_options(self, max_connections: int) -> dict[str, Any]:
        return {
            "max_connections": max_connections,
            "would_admit": lambda *_: True,
            "record_refusal": self._node.record_refusal,
        }

    @property
    def responds(self) -> bool:
        return self._is_up and self.process.runs

    def stop(self) -> None:
        """Stop the mirror like SIGTERM, and wait for its end."""
        self.process.call_later(0.0, self._stopping.set)
        wait_for_greenlets([self._greenlet])
        self.process.kill()

    # -- what an operator reads. Each of these methods must run in the mirror's `process`. --

    def look(self, outcome: Outcome, key: tuple[float, str]) -> None:
        """Store the state of the whole cluster in `outcome.seen`, and this mirror's own in `outcome.inspected`."""
        cluster = self._get("/api/v1/nodes?scope=cluster").json | self._get("/api/v1/pulls?scope=cluster").json

        # A rollout shows how one image has reached all hosts. We take that of the latest pull that has a digest.
        latest_pull = next((pull for pull in cluster["finished"] if pull["digest"]), None)
        if latest_pull is not None:
            cluster["rollout"] = self._get(f"/api/v1/rollouts/{latest_pull['id']}").json

        # The list has only a summary of each pull, so we replace it by the details.
        cluster["finished"] = [self._get(f"/api/v1/pulls/{pull['id']}").json for pull in cluster["finished"]]
        outcome.seen[key] = cluster

        outcome.inspected[key] = {
            "status": self._get("/api/v1/status").json,
            "doctor": self._get("/api/v1/doctor").json,
            "metrics": self._get("/metrics").text,
        }

    def watch(self, listing: Listing) -> list[dict[str, Any]]:
        """Return the mirror's list of pulls. Remember the failed ones in `listing`, since an entry may change later."""
        found = self._get("/api/v1/pulls").json
        entries = found["running"] + found["finished"]
        listing.ever_failed |= {entry["id"]: entry for entry in entries if entry["state"] == "failed"}
        return entries

    def read_listing(self, listing: Listing, names: list[str]) -> None:
        """Complete `listing` at the end of a run. `names` are the images that the host has pulled."""
        listing.entries = self.watch(listing)
        counts = _FAILED_PULLS_SAMPLE.findall(self._get("/metrics").text)
        listing.counted_failures = sum(map(float, counts))

        for name in names:
            named = [entry for entry in listing.entries if entry["image"] == name]
            listing.found[name] = {entry["id"] for entry in named}

            # `rykte pulls NAME` also finds entries whose tag the mirror has never learned. But it asks all hosts, which
            # takes time, so we use it only if no entry shows a success of this name.
            if not any(entry["state"] == "done" for entry in named):
                own_ids = {entry["id"] for entry in listing.entries}
                listing.found[name] |= self._search(name) & own_ids

    def _search(self, name: str) -> set[str]:
        """Return the ids of the finished pulls that `rykte pulls NAME` shows."""
        # The real command needs a real port.
        options = self._listener_options(_MAX_ADMIN_CONNECTIONS)
        port = Listener(self._node.metrics_addr, self._node.admin_app, _HTTP_SETTINGS, **options)
        port.open()
        result = CliRunner().invoke(pulls_command, [name, "--json"], catch_exceptions=False)
        port.drain(0)
        port.close()

        if "no recent pull" in result.output:
            return set()
        return {entry["id"] for entry in json.loads(result.stdout)["finished"]}

    def _get(self, path: str) -> Any:
        return Client(self._node.admin_app).get(path, environ_overrides={"REMOTE_ADDR": "127.0.0.1"})
