"""Whole nodes for tests of options and wiring: on loopback with a layout, or in the simulation with a containerd."""

import json
import ssl
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx2
import pytest

from app.access.access import bearer_header, http_key
from app.config.config import Config
from app.kubernetes.api import ACCOUNT
from app.node.node import Node
from app.server.worker import bind_metrics_port, bind_registry_port
from lab.fakes.agent import FakeAgents
from lab.fakes.kubernetes import FakeKubernetes
from lab.images import build_image, write_layout
from lab.loopback.engines import fresh_host
from lab.simulation.pulls import Simulator
from lab.simulation.pulls.scenario import Outcome, Scenario
from tests.app.server.parser_config import parser_config
from tests.gossip.wire.encryption import KEYS
from tests.http_client import Answer, Client

Options = Mapping[str, Any]

NAME = "registry.example/team/app:1.0"
#: The second layer is large enough to need an upload slot.
IMAGE = build_image(layers=[b"small", bytes(5 << 20)])
TAG = "/v2/team/app/manifests/1.0?ns=registry.example"
MANIFEST = f"/v2/team/app/manifests/{IMAGE.digest}?ns=registry.example"
LAYER, LARGE_LAYER = (f"/v2/team/app/blobs/{each.digest}?ns=registry.example" for each in IMAGE.layers)
#: The credential of containerd for the file `key`.
TOKEN = bearer_header(http_key(KEYS[0].text().encode()))


class Scene:
    """Starts nodes as the worker does, and stops them in `close`.

    In the value of an option, `{host}` is the node's address, `{other}` is a second address, and `{folder}` has the
    files: the layouts `full` and `empty`, and the key files `key` and `other-key`.
    """

    def __init__(self, folder: Path, simulator: Simulator) -> None:
        self.folder = folder
        self.host = fresh_host()
        self.other = fresh_host()
        self.cleanup = ExitStack()
        self.agents = FakeAgents()
        self.cleanup.callback(self.agents.stop)
        self._simulator = simulator
        write_layout(folder / "full", {NAME: IMAGE})
        write_layout(folder / "empty", {})
        (folder / "key").write_text(KEYS[0].text())
        (folder / "other-key").write_text(KEYS[1].text())

    def close(self) -> None:
        self.cleanup.close()

    def options(self, given: Options, host: str = "") -> dict[str, Any]:
        """Return all options of an open node that has `IMAGE`. The value None removes an option."""
        usual = {
            "node_name": "node",
            "registry_addr": "{host}:5000",
            "metrics_addr": "{host}:9090",
            "gossip_addr": "{host}:7946",
            "store": "layout",
            "layout_path": "{folder}/full",
            "open": "true",
        }
        names = {"host": host or self.host, "other": self.other, "folder": self.folder}
        chosen = {name: value for name, value in {**usual, **given}.items() if value is not None}
        return {name: value.format(**names) if isinstance(value, str) else value for name, value in chosen.items()}

    def build(self, options: Options, host: str = "") -> Node:
        node = Node(Config.from_options(self.options(options, host)))
        self.cleanup.callback(node.stop)
        return node

    def start(self, options: Options, host: str = "") -> Node:
        node = self.build(options, host)
        ports = bind_metrics_port(node, parser_config()), bind_registry_port(node, parser_config())
        for port in ports:
            self.cleanup.callback(port.close)
        node.start()
        for port in ports:
            port.open()
        return node

    def simulate(self, scenario: Scenario) -> Outcome:
        outcome = self._simulator.run(scenario)
        print(*outcome.log, sep="\n")  # pytest shows it if the test fails
        assert not outcome.errors, outcome.errors
        return outcome

    def enter_pod(self) -> FakeKubernetes:
        """Give this process the files and variables of a pod in the namespace `ours`. Return its API server."""
        server = FakeKubernetes()
        read_text = Path.read_text

        def read(path: Path, *args: Any, **more: Any) -> str:
            return "ours" if path.parent == ACCOUNT else read_text(path, *args, **more)

        def send(_transport: httpx2.HTTPTransport, request: httpx2.Request) -> httpx2.Response:
            status, found = server.answer(request.method, request.url.path, json.loads(request.content or "0"))
            return httpx2.Response(status, json=found)

        patch = self.cleanup.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        patch.setenv("KUBERNETES_SERVICE_PORT", "1")
        patch.setattr(Path, "read_text", read)
        patch.setattr(ssl, "create_default_context", lambda cafile: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        patch.setattr(httpx2.HTTPTransport, "handle_request", send)
        return server


def ask(node: Node, path: str, *headers: str) -> Answer:
    """Send a request to the registry port."""
    with Client(node.registry_addr) as client:
        return client.get(path, *headers)


def api(node: Node, path: str) -> Any:
    """Return a document of the JSON API."""
    return node.admin_app.test_client().get(f"/api/v1/{path}").json  # type: ignore[attr-defined]  # it is a Flask app
