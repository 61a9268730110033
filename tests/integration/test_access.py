"""Mirrors with credentials: which requests they refuse, and what attackers in the cluster can do."""

import json
import sys
import time
from collections import Counter
from itertools import product

import pytest

from app.access.access import CLOCK_TOLERANCE_S, Access, bearer_header, http_key
from app.access.key_file import read_http_keys
from app.commands.keygen import new_key
from app.directory.antientropy import KINDS
from lab.images import build_image
from lab.nodes.agent import Agent
from lab.nodes.http import Answer, ask
from lab.nodes.network import Namespace
from lab.nodes.process import Process
from lab.nodes.rykte import REGISTRY_PORT
from lab.waiting import wait_until, wait_until_equal
from tests.integration import impostor
from tests.integration.machines import Machine, Network

NAME = "registry.example/app:1"
IMAGE, OTHER = build_image([b"right"]), build_image([b"of the stranger"])
TAG, LAYER = "/v2/app/manifests/1?ns=registry.example", f"/v2/app/blobs/{IMAGE.layers[0].digest}?ns=registry.example"
DIRECTORY = [f"/_rykte/v1/directory/{what}" for what in KINDS]
_IMPOSTOR_PORT = 5999


class Cluster:
    """`holder` and `victim` have the image, `third` has nothing. `pod` is a host without a mirror."""

    def __init__(self, net: Network) -> None:
        self.net = net
        self.keys = net.keys("keys")
        self.holder, self.victim, self.third = (
            Machine(net, name, images, keys=self.keys)
            for name, images in (("holder", {NAME: IMAGE}), ("victim", {NAME: IMAGE}), ("third", {}))
        )
        self.pod = net.plug_in("pod")
        net.start(self.holder, self.victim, self.third)
        wait_until_equal(
            "third knows who has the image", lambda: self.third.holders(NAME), {"holder", "victim"}, timeout_s=60
        )
        wait_until_equal(
            "and who has the layer", lambda: len(self.third.holders(str(IMAGE.layers[0].digest))), 2, timeout_s=60
        )

    @property
    def token(self) -> str:
        return bearer_header(read_http_keys(self.keys)[0])

    def is_tag_resolved(self) -> bool:
        """Return whether `third` gets the tag's digest from the others, maybe too late. It must be right."""
        digest = self.third.get(TAG, self.token, "HEAD").headers["Docker-Content-Digest"]
        assert digest in (str(IMAGE.digest), None)
        return digest is not None


@pytest.fixture(scope="module")
def cluster(net: Network) -> Cluster:
    return Cluster(net)


def from_pod(cluster: Cluster, machine: Machine, method: str, path: str, **headers: str) -> Answer:
    host = machine.namespace.address
    return ask(cluster.pod, REGISTRY_PORT, method, path, headers=headers, host=host)


def assert_refused(answer: Answer) -> None:
    assert (answer.status, answer.body) == (401, b"")


def test_no_credential(cluster: Cluster) -> None:
    """Without a credential, all paths and methods return 401 and nothing else. With the token, they work."""
    methods = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE")
    by_digest = f"/v2/other/manifests/{IMAGE.digest}"
    paths = ("/", "/v2", "/v2/", TAG, LAYER, by_digest, "/v2/a/tags/list", "/metrics", "/api/v1/status", *DIRECTORY)
    for machine in (cluster.holder, cluster.third):
        for method, path in product(methods, paths):
            assert_refused(from_pod(cluster, machine, method, path))
        # a challenge would make containerd send a pull secret
        assert from_pod(cluster, machine, "GET", TAG).headers["WWW-Authenticate"] is None
        answer = from_pod(cluster, machine, "GET", LAYER, Authorization=cluster.token)
        assert (answer.status, answer.body) == (200, b"right")


def test_wrong_credentials(cluster: Cluster) -> None:
    """A token of another key, the key itself, a pull secret, and the recorded request of another mirror are refused."""
    (line,) = cluster.keys.read_text().split()
    (key,) = read_http_keys(cluster.keys)
    host = f"{cluster.holder.namespace.address}:{REGISTRY_PORT}"
    now = time.time()

    def signed(path: str = LAYER, host: str = host, sent_at: float = now) -> str:
        return Access([key], lambda: sent_at).sign("GET", host, path, {})

    foreign = bearer_header(http_key(new_key().encode()))
    late = signed(sent_at=now - CLOCK_TOLERANCE_S - 60)
    for wrong in (foreign, f"Bearer {line}", f"Bearer {key.hex()}", "Basic dTpw", signed(TAG), late):
        assert_refused(from_pod(cluster, cluster.holder, "GET", LAYER, Authorization=wrong, Host=host))
    assert from_pod(cluster, cluster.holder, "GET", LAYER, Authorization=signed(), Host=host).status == 200
    assert_refused(from_pod(cluster, cluster.third, "GET", LAYER, Authorization=signed(), Host=host))


def test_attacker_at_a_mirrors_address(cluster: Cluster) -> None:
    """An attacker at a mirror's address returns its own image for every tag. No node accepts it."""
    notes = cluster.net.directory / "notes"
    notes.touch()
    namespace = cluster.victim.namespace
    command = [sys.executable, "-m", "tests.integration.impostor", str(_IMPOSTOR_PORT), notes]
    attacker = Process(command, namespace, cluster.net.hosts, cluster.net.directory / "impostor.log")
    try:
        attacker.start()
        wait_until("the attacker listens", lambda: _listens(namespace, _IMPOSTOR_PORT), timeout_s=30)
        namespace.redirect(REGISTRY_PORT, _IMPOSTOR_PORT)

        def heads() -> list[tuple[str, str, dict[str, str]]]:
            cluster.is_tag_resolved()
            return [line for line in map(json.loads, notes.read_text().splitlines()) if line[0] == "HEAD"]

        wait_until("the attacker was asked for the tag", lambda: len(heads()) > 10, timeout_s=60)
        wait_until("the tag is resolved in spite of the attacker", cluster.is_tag_resolved)
        method, path, headers = heads()[-1]
        for machine in (cluster.holder, cluster.third):
            for host in (headers["Host"], f"{machine.namespace.address}:{REGISTRY_PORT}"):
                assert_refused(from_pod(cluster, machine, method, path, **{**headers, "Host": host}))
        wait_until("the attacker is reported", lambda: "can't prove that it has a key" in cluster.third.log())
        assert impostor.IMAGE.digest.hex not in cluster.third.log()
    finally:
        attacker.stop()
        namespace.mend()


@pytest.mark.parametrize("has_key", [False, True], ids=["no key", "another key"])
def test_a_member_without_the_key(cluster: Cluster, has_key: bool) -> None:
    """An attacker has only the gossip key, which Serf agents tell to every member. It announces another image.

    The tag does not change, no node downloads from the attacker, and the attacker does not learn which node has what.
    """
    name = f"stranger-{has_key:d}"
    only = f"registry.example/{name}:1"
    keys = cluster.net.keys(f"keys of {name}") if has_key else None
    stranger = Machine(cluster.net, name, {NAME: OTHER, only: OTHER}, "--engine", "serf", keys=keys)
    agent = Agent(name, stranger.layout, stranger.namespace, cluster.net.hosts)
    try:
        agent.start(cluster.keys)
        wait_until("the agent listens", agent.is_listening, timeout_s=20)
        cluster.net.start(stranger)
        everybody = {"holder", "victim", "third", name}
        for machine in (stranger, cluster.third, cluster.holder):
            wait_until(f"{machine.name} sees all", lambda machine=machine: machine.members() >= everybody, timeout_s=60)
        token = cluster.token

        def was_asked() -> bool:
            """Return whether the attacker and the cluster's nodes have tried to exchange filters."""
            is_resolved = cluster.is_tag_resolved()
            assert cluster.third.get(f"/v2/{name}/manifests/1?ns=registry.example", token).status == 404
            has_tried = "HTTP 401" in stranger.log() and _refused(stranger if has_key else cluster.third) > 0
            return has_tried and is_resolved

        wait_until("the nodes have tried to exchange filters", was_asked, timeout_s=60)
        assert stranger.holders(NAME) <= {name}
        assert _metric(stranger, "rykte_directory_filters") == 0
        wait_until_equal(
            "third has only two filters", lambda: _metric(cluster.third, "rykte_directory_filters"), 2, timeout_s=30
        )
    finally:
        stranger.process.stop()
        agent.process.stop()


def test_a_stranger_cannot_join(net: Network) -> None:
    """The key file encrypts the gossip. A mirror without the key is refused, and becomes no member."""
    member = Machine(net, "member", {}, "--bootstrap-peers", "127.0.0.1", keys=net.keys("keys of the member"))
    stranger = Machine(net, "outsider", {}, "--bootstrap-peers", member.namespace.address, keys=None)
    try:
        for machine in (member, stranger):
            machine.process.start()

        def is_refused() -> bool:
            assert member.members() <= {"member"}
            return _metric(member, 'rykte_gossip_refused_total{reason="foreign"}') > 0

        wait_until("the stranger has tried to join", is_refused, timeout_s=60)
    finally:
        for machine in (member, stranger):
            machine.process.stop()


def test_secrets_are_not_shown(cluster: Cluster) -> None:
    """Keys, tokens, signatures and pull secrets are in no log line at debug level, no metric and no response."""
    (key,) = read_http_keys(cluster.keys)
    signature = Access([key], time.time).sign("GET", "x", LAYER, {})
    planted = "cGxhbnRlZDpwbGFudGVk"
    said = ""
    for credential in (f"Basic {planted}", signature, cluster.token):
        for header in ("Authorization", "Authorization ", "Author\tization"):
            with cluster.holder.namespace.connect(REGISTRY_PORT) as connection:
                connection.sendall(f"GET {LAYER} HTTP/1.1\r\nHost: x\r\n{header}: {credential}\r\n\r\n".encode())
                said += connection.recv(65536).decode("latin-1")
    for machine in (cluster.holder, cluster.third):
        said += machine.log()
        for path in ("/metrics", "/readyz", *(f"/api/v1/{what}" for what in ("status", "members", "doctor"))):
            said += machine.admin(path).body.decode()
    assert "refused clients" in said
    secrets = (*cluster.keys.read_text().split(), key.hex(), cluster.token[7:], signature[-64:], planted)
    assert [secret for secret in secrets if secret in said] == []


def test_an_upgrade_from_open_nodes(net: Network) -> None:
    """Nodes without credentials are upgraded one by one, and no pull fails in the meantime.

    Upgraded and not yet upgraded mirrors don't send requests to each other. If a mirror responds with 404, containerd
    goes to the registry.
    """
    keys = net.keys("keys of the upgrade")
    images = ({NAME: IMAGE}, {NAME: IMAGE}, {}, {})
    nodes = [
        Machine(
            net, f"node-{number}", held, "--open", keys=keys, program=(sys.executable, "-m", "tests.integration.older")
        )
        for number, held in enumerate(images, 1)
    ]
    seeds = ",".join(node.namespace.address for node in nodes[:2])
    for node in nodes:
        node.process.command += ["--bootstrap-peers", seeds]
    net.start(*nodes)
    pulls: Counter[int] = Counter()

    def pull_everywhere() -> set[int]:
        """Request the layer from each running mirror with containerd's token, and return the statuses."""
        token = bearer_header(read_http_keys(keys)[0])
        statuses = [node.get(LAYER, token).status for node in nodes if node.process.is_running()]
        pulls.update(statuses)
        assert set(statuses) <= {200, 404}
        return set(statuses)

    wait_until_equal("all old nodes serve the image", lambda: pull_everywhere(), {200}, timeout_s=60)
    for node in (nodes[3], *nodes[:3]):
        node.process.stop()
        pull_everywhere()
        options = [word for word in node.process.command[3:] if word != "--open"]
        node.process.command = [sys.executable, "-m", "app", *options]
        node.process.start()
        wait_until(f"{node.name} is ready again", node.is_ready, timeout_s=60)
        pull_everywhere()
    wait_until_equal("all new nodes serve the image", lambda: pull_everywhere(), {200}, timeout_s=60)
    print(f"pulls during the upgrade: {pulls[200]} from mirrors, {pulls[404]} from the registry")
    assert pulls[404] > 0
    assert nodes[0].get(LAYER).status == 401


def _listens(namespace: Namespace, port: int) -> bool:
    try:
        namespace.connect(port).close()
    except OSError:
        return False
    return True


def _metric(machine: Machine, name: str) -> float:
    lines = machine.admin("/metrics").body.decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name))


def _refused(machine: Machine) -> float:
    return _metric(machine, "rykte_access_refused_total")
