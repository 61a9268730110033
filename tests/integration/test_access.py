"""Real mirrors with a key file refuse every client that has no credential of their cluster.

A mirror serves the node's images, private ones included, and any pod can reach its port. So it demands one of two
credentials, which are both made from the key. containerd sends the token. Another mirror shows the cluster's
certificate, in a TLS handshake that is valid for one address. A mirror that runs without this check is called *open*.

The tests have no containerd: they send its requests themselves. Most share one `Cluster`, in which the mirrors `holder`
and `victim` have the image, and `third` must get it from them. Each test runs twice, since the fixture `net` lets the
mirrors listen as in a pod, and as in the host's network.
"""

import ssl
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from app.access.access import bearer_header, http_key
from app.access.key_file import read_http_keys
from app.commands.keygen import new_key
from app.directory.antientropy import KINDS
from lab.images import build_image
from lab.nodes.agent import Agent
from lab.nodes.http import Answer, ask
from lab.nodes.process import Process
from lab.nodes.rykte import REGISTRY_PORT
from lab.peer_tls import as_peer
from lab.waiting import wait_until, wait_until_equal
from tests.integration import impostor
from tests.integration.machines import Machine, Network

IMAGE_NAME = "registry.example/app:1"
IMAGE = build_image([b"right"])  # the content of its only layer
STRANGERS_IMAGE = build_image([b"of the stranger"])
TAG_PATH = "/v2/app/manifests/1?ns=registry.example"
LAYER_PATH = f"/v2/app/blobs/{IMAGE.layers[0].digest}?ns=registry.example"
IMPOSTOR_PORT = 5999


class Cluster:
    """Three mirrors with one key: `holder` and `victim` have the image, and `third` has nothing.

    `pod` is a host without a mirror, from which an attacker can send requests.
    """

    def __init__(self, net: Network) -> None:
        self.net = net
        self.keys = net.keys("keys")
        self.token = bearer_header(read_http_keys(self.keys)[0])
        self.holder = Machine(net, "holder", {IMAGE_NAME: IMAGE}, keys=self.keys)
        self.victim = Machine(net, "victim", {IMAGE_NAME: IMAGE}, keys=self.keys)
        self.third = Machine(net, "third", {}, keys=self.keys)
        self.pod = net.plug_in("pod")
        net.start(self.holder, self.victim, self.third)

        for reference in (IMAGE_NAME, str(IMAGE.layers[0].digest)):
            wait_until_equal(
                f"the holders of {reference} that third knows",
                partial(self.third.holders, reference),
                {"holder", "victim"},
                timeout_s=60,
            )

    def ask_from_pod(self, machine: Machine, method: str, path: str, **headers: str) -> Answer:
        return ask(self.pod, REGISTRY_PORT, method, path, headers=headers, host=machine.namespace.address)

    def resolve_tag_at_third(self) -> str | None:
        """Let `third` ask its peers for the tag, and assert that it never accepts a wrong digest.

        Return the digest, or None if no peer has responded in time.
        """
        digest = self.third.get(TAG_PATH, self.token, method="HEAD").headers["Docker-Content-Digest"]
        assert digest in (str(IMAGE.digest), None)
        return digest


@pytest.fixture(scope="module")
def cluster(net: Network) -> Cluster:
    return Cluster(net)


def assert_refused(answer: Answer) -> None:
    assert answer.status == 401
    assert answer.body == b""


def mirror_address(machine: Machine) -> str:
    return f"{machine.namespace.address}:{REGISTRY_PORT}"


def metric_total(machine: Machine, prefix: str) -> float:
    """Return the sum of the mirror's samples whose line starts with this name, or with this name and labels."""
    lines = machine.admin("/metrics").body.decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(prefix))


# A request needs the token or a fitting handshake.


def test_each_request_without_a_credential_gets_an_empty_401(cluster: Cluster) -> None:
    methods = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE")
    paths = ["/", "/v2", "/v2/", TAG_PATH, LAYER_PATH, f"/v2/other/manifests/{IMAGE.digest}", "/v2/a/tags/list"]
    paths += ["/metrics", "/api/v1/status"]
    paths += [f"/_rykte/v1/directory/{kind}" for kind in KINDS]

    for machine, method, path in product((cluster.holder, cluster.third), methods, paths):
        assert_refused(cluster.ask_from_pod(machine, method, path))


def test_a_refusal_has_no_challenge(cluster: Cluster) -> None:
    """A 401 usually has the header `WWW-Authenticate`. containerd would respond to that with the pod's pull secret."""
    for machine in (cluster.holder, cluster.third):
        refusal = cluster.ask_from_pod(machine, "GET", TAG_PATH)

        assert_refused(refusal)
        assert refusal.headers["WWW-Authenticate"] is None


def test_the_token_gets_content_from_the_node_and_from_its_peers(cluster: Cluster) -> None:
    for machine in (cluster.holder, cluster.third):
        answer = cluster.ask_from_pod(machine, "GET", LAYER_PATH, Authorization=cluster.token)

        assert answer.status == 200
        assert answer.body == b"right"


def test_wrong_credentials_and_relayed_handshakes_are_refused(cluster: Cluster) -> None:
    (line_of_key_file,) = cluster.keys.read_text().split()
    (key,) = read_http_keys(cluster.keys)
    other_key = http_key(new_key().encode())
    holder_host = cluster.holder.namespace.address

    pull_secret = "Basic dTpw"  # u:p in base64
    # The token is derived from the key, so the key itself is no credential, in either spelling.
    for credential in bearer_header(other_key), f"Bearer {line_of_key_file}", f"Bearer {key.hex()}", pull_secret:
        assert_refused(cluster.ask_from_pod(cluster.holder, "GET", LAYER_PATH, Authorization=credential))
    with pytest.raises(ssl.SSLError):
        ask(cluster.pod, REGISTRY_PORT, "GET", LAYER_PATH, host=holder_host, peer_key=other_key)

    # The right handshake works, but only at the mirror for which it was made.
    assert ask(cluster.pod, REGISTRY_PORT, "GET", LAYER_PATH, host=holder_host, peer_key=key).body == b"right"
    with cluster.pod.connect(REGISTRY_PORT, cluster.third.namespace.address) as to_third, pytest.raises(ssl.SSLError):
        as_peer(to_third, key, mirror_address(cluster.holder))


# An impostor has no key, but receives the connections to a real mirror, for example after taking over its address. A
# mirror must therefore check the responses of other mirrors too.


@contextmanager
def impostor_in_place_of(machine: Machine, net: Network) -> Iterator[Path]:
    """Lead the connections to this machine's mirror to `impostor.py`. Yield the file in which it logs connections."""
    request_log = net.directory / "impostor-requests"
    request_log.touch()
    command = [sys.executable, "-m", impostor.__name__, str(IMPOSTOR_PORT), str(request_log)]
    attacker = Process(command, machine.namespace, net.hosts, net.directory / "impostor.log")
    try:
        attacker.start()
        wait_until("the impostor listens", partial(machine.namespace.is_listening, IMPOSTOR_PORT), timeout_s=30)
        machine.namespace.redirect(REGISTRY_PORT, IMPOSTOR_PORT)
        yield request_log
    finally:
        attacker.stop()
        machine.namespace.restore_connectivity()


def logged_hellos(request_log: Path) -> list[bytes]:
    """Return the TLS hellos that the impostor has got, and assert that its other requests have told it nothing."""
    first_bytes = [bytes.fromhex(line) for line in request_log.read_text().split()]
    hellos = [each for each in first_bytes if each.startswith(b"\x16")]

    # After a failed handshake, a mirror's doctor asks in plain HTTP whether this is a mirror at all.
    for request in set(first_bytes) - set(hellos):
        assert request.startswith(b"GET /v2/ HTTP/1.1\r\n")
        assert b"authorization" not in request.lower()
    return hellos


def test_an_impostor_at_a_mirrors_address_cannot_change_a_tag(cluster: Cluster) -> None:
    """The impostor has no key, and returns its own image for every tag."""
    with impostor_in_place_of(cluster.victim, cluster.net) as request_log:

        def resolve_and_count_impostors_requests() -> int:
            cluster.resolve_tag_at_third()
            return len(logged_hellos(request_log))

        # Each resolution asserts that `third` has not accepted the impostor's digest. `third` may ask the honest holder
        # instead, so repeat until the impostor has had many chances.
        wait_until(
            "the impostor has got more than ten connections",
            resolve_and_count_impostors_requests,
            satisfies=lambda requests: requests > 10,
            timeout_s=60,
        )
        wait_until("the tag is resolved in spite of the impostor", cluster.resolve_tag_at_third)

        # A hello that the impostor has received is useless at other mirrors.
        for machine in (cluster.holder, cluster.third):
            with cluster.pod.connect(REGISTRY_PORT, machine.namespace.address) as connection:
                connection.sendall(logged_hellos(request_log)[-1])
                assert connection.recv(100).startswith(b"HTTP/1.1 400 ")

        wait_until(
            "third reports the impostor",
            cluster.third.log,
            satisfies=lambda log: "or is another program" in log,
        )
        assert impostor.IMAGE.digest.hex not in cluster.third.log()


# Mirrors find each other by gossip, which is encrypted. The nodes that take part are the members. They learn who has
# which content by exchanging filters over HTTP: compact lists of their digests and tags. A stranger is a mirror that
# lacks the cluster's key file.


@contextmanager
def joined_with_only_the_gossip_key(stranger: Machine, cluster: Cluster) -> Iterator[None]:
    """Run the stranger's mirror with a Serf agent that has the cluster's keys, and wait until it is a member."""
    agent = Agent(stranger.name, stranger.layout, stranger.namespace, cluster.net.hosts)
    try:
        agent.start(cluster.keys)
        wait_until("the stranger's agent listens", agent.is_listening, timeout_s=20)
        cluster.net.start(stranger)
        everybody = {"holder", "victim", "third", stranger.name}
        for machine in (stranger, cluster.third, cluster.holder):
            wait_until(f"{machine.name} sees {everybody}", machine.members, satisfies=everybody.issubset, timeout_s=60)
        yield
    finally:
        stranger.process.stop()
        agent.process.stop()


@pytest.mark.parametrize(
    ("name", "has_own_key"),
    [pytest.param("stranger-0", False, id="no key"), pytest.param("stranger-1", True, id="another key")],
)
def test_the_gossip_key_alone_gives_no_access_to_images(cluster: Cluster, name: str, has_own_key: bool) -> None:
    """Serf agents tell the gossip key to every member. The stranger has another image under our tag, and a new tag."""
    images = {IMAGE_NAME: STRANGERS_IMAGE, f"registry.example/{name}:1": STRANGERS_IMAGE}
    path_of_new_tag = f"/v2/{name}/manifests/1?ns=registry.example"
    own_keys = cluster.net.keys(f"keys of {name}") if has_own_key else None
    stranger = Machine(cluster.net, name, images, "--engine", "serf", keys=own_keys)
    # A stranger without a key is open, and so refuses no request itself.
    refusing_mirror = stranger if has_own_key else cluster.third

    def ask_for_both_tags() -> dict[str, bool]:
        digest = cluster.resolve_tag_at_third()
        assert cluster.third.get(path_of_new_tag, cluster.token).status == 404
        return {
            "the tag is resolved": digest is not None,
            "the stranger was refused": "compare --key-file" in stranger.log(),
            "a refusal is counted": metric_total(refusing_mirror, "rykte_access_refused_total") > 0,
        }

    with joined_with_only_the_gossip_key(stranger, cluster):
        wait_until(
            "the stranger and the cluster have tried to exchange filters",
            ask_for_both_tags,
            satisfies=lambda events: all(events.values()),
            timeout_s=60,
        )

        # No filter has passed in either direction: the stranger knows no holder but itself.
        assert stranger.holders(IMAGE_NAME) <= {name}
        assert metric_total(stranger, "rykte_directory_filters") == 0
        wait_until_equal(
            "third has only the filters of holder and victim",
            lambda: metric_total(cluster.third, "rykte_directory_filters"),
            2,
            timeout_s=30,
        )


def test_a_stranger_cannot_join(net: Network) -> None:
    """The key file also encrypts the gossip, so the messages of a mirror without the key are refused."""
    member = Machine(net, "member", {}, "--bootstrap-peers", "127.0.0.1", keys=net.keys("keys of the member"))
    stranger = Machine(net, "outsider", {}, "--bootstrap-peers", member.namespace.address, keys=None)

    def count_refusals_while_alone() -> float:
        assert member.members() <= {"member"}
        return metric_total(member, 'rykte_gossip_refused_total{reason="foreign"}')

    try:
        member.process.start()
        stranger.process.start()

        wait_until("the member has refused the stranger's gossip", count_refusals_while_alone, timeout_s=60)
    finally:
        member.process.stop()
        stranger.process.stop()


# No output of a mirror reveals a secret.


def send_raw_header(machine: Machine, header_line: str) -> str:
    """Request the layer with a header that an HTTP client might refuse to send. Return the start of the response."""
    with machine.namespace.connect(REGISTRY_PORT) as connection:
        connection.sendall(f"GET {LAYER_PATH} HTTP/1.1\r\nHost: x\r\n{header_line}\r\n\r\n".encode())
        return connection.recv(65536).decode("latin-1")


def test_no_secret_is_in_a_debug_log_a_metric_or_a_response(cluster: Cluster) -> None:
    (key,) = read_http_keys(cluster.keys)
    pull_secret = "cGxhbnRlZDpwbGFudGVk"  # planted:planted in base64
    credentials = (f"Basic {pull_secret}", cluster.token)
    # Two of these names are malformed, because an error message might quote such a line.
    header_names = ("Authorization", "Authorization ", "Author\tization")

    output = ""
    for credential, header_name in product(credentials, header_names):
        output += send_raw_header(cluster.holder, f"{header_name}: {credential}")
    for machine in (cluster.holder, cluster.third):
        output += machine.log()
        for path in ("/metrics", "/readyz", "/api/v1/status", "/api/v1/members", "/api/v1/doctor"):
            output += machine.admin(path).body.decode()

    assert "refused clients" in output  # so the output does cover the refusals
    bare_token = cluster.token.removeprefix("Bearer ")
    secrets = (*cluster.keys.read_text().split(), key.hex(), bare_token, pull_secret)
    assert [secret for secret in secrets if secret in output] == []


# An open cluster can be upgraded node by node to one that demands credentials.

#: Plays a mirror of an older version.
OLDER_PROGRAM = (sys.executable, "-m", "tests.integration.older")


def start_upgraded(node: Machine) -> None:
    """Start a stopped node of `OLDER_PROGRAM` with today's program and without `--open`. Wait until it is ready."""
    arguments = node.process.command[len(OLDER_PROGRAM) :]
    node.process.command = [sys.executable, "-m", "app", *(word for word in arguments if word != "--open")]
    node.process.start()
    wait_until(f"{node.name} is ready again", node.is_ready, timeout_s=60)


def test_no_pull_fails_while_open_nodes_are_upgraded_to_need_a_credential(net: Network) -> None:
    """Old and new mirrors send no requests to each other. They respond with 404, so containerd goes to the registry."""
    keys = net.keys("keys of the upgrade")
    token = bearer_header(read_http_keys(keys)[0])
    holders = [
        Machine(net, f"node-{n}", {IMAGE_NAME: IMAGE}, "--open", keys=keys, program=OLDER_PROGRAM) for n in (1, 2)
    ]
    empty_nodes = [Machine(net, f"node-{n}", {}, "--open", keys=keys, program=OLDER_PROGRAM) for n in (3, 4)]
    nodes = holders + empty_nodes
    seeds = ",".join(holder.namespace.address for holder in holders)
    for node in nodes:
        node.process.command += ["--bootstrap-peers", seeds]
    net.start(*nodes)
    count_by_status: Counter[int] = Counter()

    def get_layer_everywhere() -> set[int]:
        """Request the layer from each running mirror as containerd does, and assert that none returns an error."""
        statuses = [node.get(LAYER_PATH, token).status for node in nodes if node.process.is_running()]
        count_by_status.update(statuses)
        assert set(statuses) <= {200, 404}
        return set(statuses)

    wait_until_equal("all old nodes serve the layer", get_layer_everywhere, {200}, timeout_s=60)

    # An empty node goes first, so for a while it has no holder of its own version.
    for node in (empty_nodes[1], *holders, empty_nodes[0]):
        node.process.stop()
        get_layer_everywhere()
        start_upgraded(node)
        get_layer_everywhere()

    wait_until_equal("all new nodes serve the layer", get_layer_everywhere, {200}, timeout_s=60)
    print(f"pulls during the upgrade: {count_by_status[200]} from mirrors, {count_by_status[404]} from the registry")
    assert count_by_status[404] > 0  # so there was a time when old and new mirrors could not help each other
    answer_without_token = holders[0].get(LAYER_PATH)
    assert answer_without_token.status == 401
