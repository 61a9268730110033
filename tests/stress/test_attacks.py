"""A pod without any permission floods a node with requests. containerd and the kubelet are served as before."""

import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from app.commands.keygen import new_key
from lab.images import build_image, write_layout
from lab.loopback.mirrors import LoopbackNode
from lab.nodes import leftovers
from lab.nodes.http import ask
from lab.nodes.network import Namespace, Switch
from lab.nodes.process import Process
from lab.nodes.runname import RunName
from lab.nodes.rykte import METRICS_PORT, REGISTRY_PORT
from lab.waiting import wait_until
from tests.stress.attack import ATTACKS

#: The second layer is larger than the buffers of a connection, so that a client that reads nothing keeps the mirror
#: busy.
IMAGE = build_image([b"small", bytes(range(256)) * 4096 * 64])
SMALL, LARGE = (f"/v2/app/blobs/{layer.digest}?ns=registry.example" for layer in IMAGE.layers)
ATTACK_S = 3
#: Pause between two rounds of requests. Without it, they would take as much CPU time as the attack.
PAUSE_S = 0.05
#: During a flood, the mirror waits 0.5 s for the request of a new connection.
_PROMPT_S = 0.25


class AttackedMirror:
    """A mirror, and a pod on another address of its network.

    The closed mirror listens only on loopback and the node's address, as with the chart's `hostNetwork`. The open one
    listens on all interfaces, as in a pod.
    """

    def __init__(self, folder: Path, switch: Switch, *, is_open: bool) -> None:
        self.folder = folder
        self.node, self.pod = switch.plug_in("node", "10.77.0.1"), switch.plug_in("pod", "10.77.0.2")
        self.hosts = folder / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n")
        keys = folder / "keys"
        keys.write_text(f"{new_key()}\n")
        write_layout(folder / "layout", {"registry.example/app:1": IMAGE})
        command = LoopbackNode(
            *(
                "node",
                "" if is_open else self.node.address,
                REGISTRY_PORT,
                METRICS_PORT,
                7946,
                folder / "layout",
                folder / "log",
            ),
            key_file=None if is_open else keys,
        )
        self._token = {"Authorization": command.token} if command.token else {}
        words = [*command.command(None), "--advertise-addr", self.node.address]
        self.mirror = Process(words, self.node, self.hosts, folder / "mirror.log")

    def registry(self, method: str, path: str) -> int:
        """The status that the local containerd gets."""
        return self._status("127.0.0.1", REGISTRY_PORT, method, path, self._token)

    def health(self, path: str) -> int:
        """The status that the kubelet gets."""
        return self._status(self.node.address, METRICS_PORT, "GET", path, {})

    def _status(self, host: str, port: int, method: str, path: str, headers: dict[str, str]) -> int:
        """Return the status of a request. Start again if this process has stalled, and looked like a silent client."""
        while True:
            with closing(HTTPConnection(host, port)) as connection:
                began = time.monotonic()
                connection.sock = self.node.connect(port, host, 30)
                with suppress(ConnectionError):  # `getresponse` fails too
                    connection.request(method, path, headers=headers)
                if time.monotonic() - began < _PROMPT_S:
                    response = connection.getresponse()
                    response.read()
                    return response.status

    def is_ready(self) -> bool:
        try:
            return self.health("/readyz") == 200
        except OSError:
            return False


@pytest.fixture(scope="module", params=["closed", "open"])
def attacked(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[AttackedMirror]:
    name = RunName.own()
    leftovers.remove(name)
    try:
        attacked = AttackedMirror(
            tmp_path_factory.mktemp("attacked"), Switch.create(name), is_open=request.param == "open"
        )
        attacked.mirror.start()
        wait_until("the mirror is ready", attacked.is_ready, timeout_s=30)
        yield attacked
        attacked.mirror.stop()
    finally:
        leftovers.remove(name)


@pytest.mark.parametrize("kind", ATTACKS)
def test_flood_from_a_pod(attacked: AttackedMirror, kind: str) -> None:
    """During a flood, all requests of the local containerd and all health checks succeed."""
    _flood(attacked, attacked.pod, attacked.node.address, kind)


@pytest.mark.parametrize("attacked", ["closed"], indirect=True)
@pytest.mark.parametrize(
    ("kind", "host"),
    [("silent", "127.0.0.1"), ("unread", "127.0.0.1"), ("metrics", "10.77.0.1"), ("unread_metrics", "10.77.0.1")],
)
def test_flood_from_the_nodes_address(attacked: AttackedMirror, kind: str, host: str) -> None:
    """A flood from the node's own address, as with address translation, blocks neither containerd nor the kubelet."""
    _flood(attacked, attacked.node, host, kind)


def _flood(attacked: AttackedMirror, client: Namespace, host: str, kind: str) -> None:
    words = [sys.executable, "-m", "tests.stress.attack", kind, host, LARGE, str(ATTACK_S)]
    attack = Process(words, client, attacked.hosts, attacked.folder / f"{kind}.log")
    attack.start("nice", "-n", "19")  # other tests run at the same time
    try:
        while attack.is_running():
            assert attacked.registry("GET", SMALL) == 200
            assert attacked.registry("HEAD", LARGE) == 200
            assert attacked.health("/livez") == 200
            time.sleep(PAUSE_S)
        assert "attack finished" in attack.tail()
    finally:
        attack.stop()


def test_api_serves_only_the_node(attacked: AttackedMirror) -> None:
    """Clients at other addresses can read the metrics, but not the API. The response says where the API can be used."""

    def ask_from(client: Namespace, path: str) -> tuple[int, bytes]:
        answer = ask(client, METRICS_PORT, "GET", path, host=attacked.node.address)
        return answer.status, answer.body

    assert ask_from(attacked.node, "/api/v1/status")[0] == 200
    assert ask_from(attacked.pod, "/metrics")[0] == 200
    for path in ("/api/v1/status", "/api/v1/explain?image=registry.example/app:1"):
        status, body = ask_from(attacked.pod, path)
        assert status == 403
        assert b"kubectl rykte" in body
