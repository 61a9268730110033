"""While a pod without any permission floods a mirror with requests, its real clients are served as before.

`attack.py` has the kinds of floods. The test itself sends the requests of containerd, a peer and the kubelet.
"""

import ssl
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

import pytest

from app.access.access import server_name
from app.access.client_tls import client_context, trusted_certificates
from app.access.key_file import read_http_keys
from app.access.tls import context_for
from app.commands.keygen import new_key
from lab.images import build_image, write_layout
from lab.loopback.mirrors import LoopbackNode
from lab.nodes.http import ask
from lab.nodes.network import Namespace, Switch
from lab.nodes.process import Process
from lab.nodes.rykte import GOSSIP_PORT, METRICS_PORT, REGISTRY_PORT
from lab.waiting import wait_until_equal
from tests.stress.attack import ATTACKS
from tests.stress.isolated_network import isolated_network, write_etc_hosts

LOOPBACK = "127.0.0.1"
NODE_ADDRESS = "10.77.0.1"
POD_ADDRESS = "10.77.0.2"
OTHER_NODE_ADDRESS = "10.77.0.3"
#: The second layer has 64 MiB. That is more than the buffers of a connection hold, so that a client that reads nothing
#: keeps the mirror busy.
IMAGE = build_image([b"small", bytes(range(256)) * 4096 * 64])
SMALL_BLOB, LARGE_BLOB = (f"/v2/app/blobs/{layer.digest}?ns=registry.example" for layer in IMAGE.layers)
ATTACK_S = 3
#: Pause between two rounds of the test's own requests. Without it, they would take as much CPU time as the attack.
PAUSE_S = 0.05
#: During a flood, the mirror closes a new connection that sends no request for 0.5 s. Half of that is safe.
MAX_SEND_DELAY_S = 0.25


class Tls(NamedTuple):
    """How a client shakes hands."""

    context: ssl.SSLContext
    server_name: str | None


class AttackedMirror:
    """A mirror on a node, and a pod at another address of its network. The mirror is not started yet.

    A *closed* mirror demands a credential, and listens only on loopback and on the node's address, as with the chart's
    `hostNetwork`. An *open* one serves everybody, and listens on all interfaces, as in a pod.
    """

    def __init__(self, folder: Path, switch: Switch, *, is_open: bool) -> None:
        self._folder = folder
        self._etc_hosts = write_etc_hosts(folder)
        self.node = switch.plug_in("node", NODE_ADDRESS)
        self.pod = switch.plug_in("pod", POD_ADDRESS)
        self.other_node = switch.plug_in("other", OTHER_NODE_ADDRESS)
        self.is_open = is_open

        key_file = folder / "keys"
        key_file.write_text(f"{new_key()}\n")
        # This object only supplies the command line and the token. It can't start a process in a network namespace.
        settings = LoopbackNode(
            name="node",
            host="" if is_open else NODE_ADDRESS,
            registry_port=REGISTRY_PORT,
            metrics_port=METRICS_PORT,
            gossip_port=GOSSIP_PORT,
            layout=folder / "layout",
            log=folder / "mirror.log",
            options=("--advertise-addr", NODE_ADDRESS),
            key_file=None if is_open else key_file,
        )
        write_layout(settings.layout, {"registry.example/app:1": IMAGE})
        self._token_header = {} if is_open else {"Authorization": settings.token}
        self._containerds_tls = self._peers_tls = None
        if not is_open:
            (key,) = read_http_keys(key_file)
            self._containerds_tls = Tls(client_context(trusted_certificates([key], settings.name)), server_name=None)
            self._peers_tls = Tls(
                context_for(key, is_server=False), server_name(key, f"{NODE_ADDRESS}:{REGISTRY_PORT}")
            )
        self.process = Process(settings.command(seed=None), self.node, self._etc_hosts, settings.log)

    def start_attack(self, kind: str, *, source: Namespace, target_address: str) -> Process:
        command = [sys.executable, "-m", "tests.stress.attack", kind, target_address, LARGE_BLOB, str(ATTACK_S)]
        attack = Process(command, source, self._etc_hosts, self._folder / f"{kind}.log")
        attack.start("nice", "-n", "19")  # other tests run at the same time
        return attack

    def status_for_containerd(self, path: str, **headers: str) -> int:
        headers |= self._token_header
        return self._request_status(self.node, LOOPBACK, REGISTRY_PORT, path, headers, self._containerds_tls)

    def status_for_plain_client(self, path: str) -> int:
        return self._request_status(self.node, LOOPBACK, REGISTRY_PORT, path, self._token_header)

    def status_for_peer(self, path: str, source: Namespace) -> int:
        return self._request_status(source, NODE_ADDRESS, REGISTRY_PORT, path, headers={}, tls=self._peers_tls)

    def status_for_kubelet(self, path: str) -> int:
        return self._request_status(self.node, NODE_ADDRESS, METRICS_PORT, path, headers={})

    def _request_status(
        self, source: Namespace, host: str, port: int, path: str, headers: dict[str, str], tls: Tls | None = None
    ) -> int:
        """Send a request on a new connection, and return the status of the response.

        On a busy machine, this process may stall between connecting and sending. The mirror then rightly takes it for
        an attacker, so such an attempt does not count, and is repeated.
        """
        while True:
            with closing(HTTPConnection(host, port)) as connection:
                began_at = time.monotonic()
                connection.sock = source.connect(port, host, timeout_s=30)
                with suppress(ConnectionError):  # if the attempt counts, its rest fails too
                    if tls is None:
                        connection.request("GET", path, headers=headers)
                    else:
                        _send_hello(connection, tls)
                if time.monotonic() - began_at >= MAX_SEND_DELAY_S:
                    continue

                if tls is not None:
                    connection.sock.settimeout(30)
                    connection.sock.do_handshake()
                    connection.request("GET", path, headers=headers)
                response = connection.getresponse()
                response.read()
                return response.status


def _send_hello(connection: HTTPConnection, tls: Tls) -> None:
    """Begin the handshake, without waiting for the mirror."""
    connection.sock = tls.context.wrap_socket(
        connection.sock, server_hostname=tls.server_name, do_handshake_on_connect=False
    )
    connection.sock.setblocking(False)
    with suppress(ssl.SSLWantReadError):
        connection.sock.do_handshake()


@pytest.fixture(scope="module", params=["closed", "open"])
def mirror(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[AttackedMirror]:
    with isolated_network() as switch:
        mirror = AttackedMirror(tmp_path_factory.mktemp("attacked"), switch, is_open=request.param == "open")
        mirror.process.start()
        wait_until_equal("the status of /readyz", lambda: mirror.status_for_kubelet("/readyz"), 200, timeout_s=30)
        yield mirror
        mirror.process.stop()


def assert_node_is_served_during(attack: Process, mirror: AttackedMirror, *, peer: Namespace) -> None:
    """Check that all requests of the real clients and all health checks succeed, until the attack ends."""
    try:
        while attack.is_running():
            assert mirror.status_for_containerd(SMALL_BLOB) == 200
            assert mirror.status_for_containerd(LARGE_BLOB, Range="bytes=0-999") == 206
            assert mirror.status_for_plain_client(SMALL_BLOB) == 200
            assert mirror.status_for_peer(SMALL_BLOB, peer) == 200
            assert mirror.status_for_kubelet("/livez") == 200
            time.sleep(PAUSE_S)
        assert "attack finished" in attack.tail(), "the attacker has crashed"
    finally:
        attack.stop()


@pytest.mark.parametrize("kind", ATTACKS)
def test_flood_from_a_pod(mirror: AttackedMirror, kind: str) -> None:
    """The peer has the pod's address, as if both were behind the NAT of another node."""
    # An open mirror serves the layers that the pod leaves unread, so this address fills the port with running
    # responses. Nothing tells a peer from the pod there, so it may be turned away (rule 5 of listener.py).
    fills_its_share = mirror.is_open and kind == "unread"
    peer = mirror.other_node if fills_its_share else mirror.pod

    attack = mirror.start_attack(kind, source=mirror.pod, target_address=NODE_ADDRESS)

    assert_node_is_served_during(attack, mirror, peer=peer)


@pytest.mark.parametrize("mirror", ["closed"], indirect=True)
@pytest.mark.parametrize(
    ("kind", "target_address"),
    [
        pytest.param("silent", LOOPBACK, id="silent connections from containerd's address"),
        pytest.param("unread", LOOPBACK, id="unread layers from containerd's address"),
        pytest.param("hellos", LOOPBACK, id="hellos from containerd's address"),
        pytest.param("unfinished_handshakes", LOOPBACK, id="unfinished handshakes from containerd's address"),
        pytest.param("unfinished_hellos", LOOPBACK, id="unfinished hellos from containerd's address"),
        pytest.param("hellos_to_metrics", NODE_ADDRESS, id="hellos from the kubelet's address"),
        pytest.param("metrics", NODE_ADDRESS, id="requests for metrics from the kubelet's address"),
        pytest.param("unread_metrics", NODE_ADDRESS, id="unread metrics from the kubelet's address"),
    ],
)
def test_flood_from_the_nodes_address(mirror: AttackedMirror, kind: str, target_address: str) -> None:
    """With address translation, a pod's requests seem to come from the node, so a limit by address does not help."""
    attack = mirror.start_attack(kind, source=mirror.node, target_address=target_address)

    assert_node_is_served_during(attack, mirror, peer=mirror.pod)


def test_api_serves_only_the_node(mirror: AttackedMirror) -> None:
    """A pod can read the metrics, but not the API on the same port. The refusal says where the API can be used."""
    get_from_node = partial(ask, mirror.node, METRICS_PORT, "GET", host=NODE_ADDRESS)
    get_from_pod = partial(ask, mirror.pod, METRICS_PORT, "GET", host=NODE_ADDRESS)

    assert get_from_node("/api/v1/status").status == 200
    assert get_from_pod("/metrics").status == 200
    for path in ("/api/v1/status", "/api/v1/explain?image=registry.example/app:1"):
        refusal = get_from_pod(path)
        assert refusal.status == 403
        assert b"kubectl rykte" in refusal.body
