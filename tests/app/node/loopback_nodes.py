"""Starts whole Rykte nodes in this process, each on a loopback address of its own, and sends requests to them.

These nodes have no containerd. They read images from a *layout*: a folder in the OCI image layout format. By default, a
node is called `node`, has `IMAGE`, is alone, and is *open*, which means that it demands no credential. For example:

    node = nodes.start({"layout_path": "{folder}/empty"})
    assert registry_get(node, LAYER_PATH).status == 404

A node has two HTTP ports. The *registry port* serves images to containerd and to other nodes (`registry_get`). The
*metrics port* has the metrics, Kubernetes' probes and a JSON API for operators (`admin_get`, `api_document`).
"""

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
from lab.waiting import strict_wait_until_equal
from tests.app.server.parser_config import parser_config
from tests.gossip.wire.encryption import KEYS
from tests.http_client import Answer, Client

Options = Mapping[str, Any]

IMAGE_NAME = "registry.example/team/app:1.0"
#: A node limits how many large layers it sends to other nodes at once. With 5 MiB, the second layer counts as large.
IMAGE = build_image(layers=[b"small", bytes(5 << 20)])
TAG_PATH = "/v2/team/app/manifests/1.0?ns=registry.example"
MANIFEST_PATH = f"/v2/team/app/manifests/{IMAGE.digest}?ns=registry.example"
LAYER_PATH = f"/v2/team/app/blobs/{IMAGE.layers[0].digest}?ns=registry.example"
LARGE_LAYER_PATH = f"/v2/team/app/blobs/{IMAGE.layers[1].digest}?ns=registry.example"
#: The credential that containerd sends to a node whose key file is `{folder}/key`.
TOKEN = bearer_header(http_key(KEYS[0].text().encode()))
TOKEN_HEADER = f"Authorization: {TOKEN}"

#: The options of a node that has `IMAGE`, and serves it to clients without a credential.
_DEFAULT_OPTIONS = {
    "node_name": "node",
    "registry_addr": "{host}:5000",
    "metrics_addr": "{host}:9090",
    "gossip_addr": "{host}:7946",
    "store": "layout",
    "layout_path": "{folder}/full",
    "open": "true",
}


class LoopbackNodes:
    """Builds and starts nodes, and stops them in `close`.

    A test gives only the options that differ from `_DEFAULT_OPTIONS`. The value None removes an option, and a text may
    have these placeholders:

    - `{host}` is the node's own address, and `{other_host}` is the address for a second node.
    - `{folder}` has the layouts `full` (with `IMAGE`) and `empty`, and the key files `key` and `other-key`.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.host = fresh_host()
        self.other_host = fresh_host()
        self.cleanup = ExitStack()
        self.serf_agents = FakeAgents()
        self.cleanup.callback(self.serf_agents.stop)

        write_layout(folder / "full", {IMAGE_NAME: IMAGE})
        write_layout(folder / "empty", {})
        (folder / "key").write_text(KEYS[0].text())
        (folder / "other-key").write_text(KEYS[1].text())

    def close(self) -> None:
        self.cleanup.close()

    def complete_options(self, options: Options, *, host: str = "") -> dict[str, Any]:
        """Add the defaults, and fill in the placeholders."""
        placeholders = {"host": host or self.host, "other_host": self.other_host, "folder": self.folder}
        completed = {}
        for name, value in {**_DEFAULT_OPTIONS, **options}.items():
            if value is not None:
                completed[name] = value.format(**placeholders) if isinstance(value, str) else value
        return completed

    def build(self, options: Options, *, host: str = "") -> Node:
        """Return a node that has not started. Its address is `host`, or by default `self.host`."""
        node = Node(Config.from_options(self.complete_options(options, host=host)))
        self.cleanup.callback(node.stop)
        return node

    def start(self, options: Options, *, host: str = "") -> Node:
        """Build a node, start it, and open its two HTTP ports, in the same order as the worker does."""
        node = self.build(options, host=host)
        ports = [bind_metrics_port(node, parser_config()), bind_registry_port(node, parser_config())]
        for port in ports:
            self.cleanup.callback(port.close)

        node.start()
        for port in ports:
            port.open()
        return node

    def pretend_to_be_in_pod(self) -> FakeKubernetes:
        """Give this process the files and variables of a pod in the namespace `ours`. Return its API server."""
        api_server = FakeKubernetes()
        real_read_text = Path.read_text

        def read_text(path: Path, *args: Any, **kwargs: Any) -> str:
            is_service_account_file = path.parent == ACCOUNT
            return "ours" if is_service_account_file else real_read_text(path, *args, **kwargs)

        def send_to_api_server(_transport: httpx2.HTTPTransport, request: httpx2.Request) -> httpx2.Response:
            body = json.loads(request.content or "0")  # a GET has no body, and any JSON value will do for it
            status, document = api_server.answer(request.method, request.url.path, body)
            return httpx2.Response(status, json=document)

        # The Kubernetes client reads the server's address from the environment, and its namespace, token and CA
        # certificate from files. Its requests go straight to the fake, so only the namespace has to be right.
        patch = self.cleanup.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        patch.setenv("KUBERNETES_SERVICE_PORT", "1")
        patch.setattr(Path, "read_text", read_text)
        patch.setattr(ssl, "create_default_context", lambda cafile: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        patch.setattr(httpx2.HTTPTransport, "handle_request", send_to_api_server)
        return api_server


def registry_get(node: Node, path: str, *headers: str) -> Answer:
    """Send a GET request to the node's registry port."""
    with Client(node.registry_addr) as client:
        return client.get(path, *headers)


def admin_get(node: Node, path: str, **query: str) -> Any:
    """Return Flask's response to a request for the metrics, a probe or the JSON API."""
    client = node.admin_app.test_client()  # type: ignore[attr-defined]  # it is a Flask app
    return client.get(path, query_string=query)


def api_document(node: Node, path: str, **query: str) -> Any:
    """Return a document of the JSON API, such as `status`."""
    return admin_get(node, f"/api/v1/{path}", **query).json


def member_names(node: Node) -> list[str]:
    """Return the node names in the node's list of members, which includes the node itself."""
    return [member["node"] for member in api_document(node, "members")["members"]]


def wait_until_ready(node: Node) -> None:
    strict_wait_until_equal("why the node is not ready", node.why_not_ready, None)
