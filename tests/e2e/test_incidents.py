"""The table of incidents in docs/explanation/tags.md, with real pods and the chart on a cluster with two nodes.

Each incident has a registry of its own, so all of them happen at once. Each column has a repository in that registry,
and the chart's values select it by its name. n1 has all images, and n2 runs one pod for each cell.

All tags move when the incidents begin. So a pod that starts with n1's image has got it from the cluster, and not from
a registry that works by mistake.
"""

import json
import re
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from http.client import responses
from pathlib import Path
from typing import Any

import pytest
from gevent.event import Event
from gevent.pool import Pool
from gevent.pywsgi import WSGIServer

from lab.built_image import build_image
from lab.docs.blocks import ROOT
from lab.images import TestImage
from lab.kubernetes.api import CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import EKS
from lab.kubernetes.images import pause_image
from lab.kubernetes.node import Node
from lab.kubernetes.release import Release
from lab.nodes import leftovers
from lab.nodes.command import run
from lab.nodes.cri import Call
from lab.nodes.network import Namespace
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration.scripted import GUEST, HANG, MEMBER, basic

pytestmark = pytest.mark.timeout(900)  # includes the cluster, the image and the install

#: The table's columns, and their repositories.
COLUMNS = {"Default": "default", "`staleTags`": "stale", "`immutableTags`": "immutable"}
VALUES = {"staleTags": "/stale:", "immutableTags": "/immutable:"}
#: A pod "fails" after this many attempts. That is one more than a pod needs that starts "on retry".
MAX_ATTEMPTS = 3
#: For this long, Go's resolver goes on using an /etc/hosts that has changed.
HOSTS_CACHE_S = 5
DOMAIN = "incidents.test"
LOOPBACK = ("localhost", "127.0.0.1")


@dataclass(frozen=True, slots=True)
class Incident:
    """What goes wrong. By default nothing does, the registry is private, and the pod has the right secret."""

    #: The first label of the registry's host name, or one of `LOOPBACK`.
    name: str
    #: A regular expression for the error of each failed attempt, so that a pod does not fail for another reason.
    error: str = ""
    #: The status for all requests, for those to the token service, and for those with a valid token.
    status: int | None = None
    token_status: int | None = None
    status_behind_login: int | None = None
    certificate: str = "valid"
    is_listening: bool = True
    has_dns_record: bool = True
    is_public: bool = False
    #: The pod's secret, as USER:PASSWORD.
    login: str = LOGIN


#: The incidents of each row of the table.
ROWS = {
    "The registry or its token service (which checks logins) responds 5xx to everybody": [
        Incident("server-error", status=503),
        Incident("token-error", token_status=502),
    ],
    "No connection, no DNS record, or an expired certificate": [
        Incident("no-connection", is_listening=False),
        Incident("no-record", has_dns_record=False),
        Incident("expired", certificate="expired"),
    ],
    "The login works, and then the registry responds 5xx (conditions)": [
        Incident("error-behind-login", status_behind_login=500)
    ],
    "The registry hangs, with containerd 2.3 or later": [Incident("hang", status=HANG)],
    "The same, but only behind its login": [Incident("hang-behind-login", status_behind_login=HANG)],
    "A rate limit that responds 429 (not 503), a deleted tag (404), or an unknown CA": [
        Incident("rate-limit", "429 Too Many Requests", status=429),
        Incident("deleted", "not found", status_behind_login=404),
        Incident("unknown-ca", "unknown authority", certificate="unknown"),
    ],
    "A public registry responds 403 to one node's address": [
        Incident("blocked", "403 Forbidden", status=403, is_public=True, login="")
    ],
    "The node's credential provider fails too, as on a new node while ECR's token API is down, so the pod has no "
    "secret": [Incident("no-provider", "pull access denied", status_behind_login=500, login="")],
    "The registry wrongly refuses good secrets": [Incident("good-secret", "401 Unauthorized", token_status=401)],
    "Any outage of a registry that is named `localhost` or `127.0.0.1`, as with Zarf": [
        # The mirror does not check such a registry, so its hint can't name the cause.
        Incident(name, f"fell back to {name}", is_listening=False)
        for name in LOOPBACK
    ],
    "No incident: the pod's secret is wrong or revoked": [
        Incident("wrong-secret", "401 Unauthorized", login="puller:wrong")
    ],
    "No incident: the pod has no secret for a private image": [Incident("no-secret", "pull access denied", login="")],
    "No incident: the tag has moved": [Incident("moved")],
}
#: The clusters' containerd can't show this row. tests/simulation/test_outages.py has the hang with an older one.
OTHER_ROWS = {"The registry hangs, with an older containerd": ["hangs for 5 min or more"] * 2 + ["starts"]}
#: The table's other words for an outcome. All tags have moved, so a pod that "starts" always has the old image.
SYNONYMS = {"refused": "fails", "refused (conditions)": "fails", "old image": "starts"}


class _Server(WSGIServer):
    def wrap_socket_and_handle(self, client_socket: Any, address: Any) -> None:
        with client_socket, suppress(OSError):  # containerd refuses some certificates
            super().wrap_socket_and_handle(client_socket, address)


class IncidentRegistry:
    """A registry with TLS and a token service. It works until `begin_incident`."""

    def __init__(self, incident: Incident, port: int, certificates: Path) -> None:
        self.incident = incident
        self.is_local = incident.name in LOOPBACK
        self.host = incident.name if self.is_local else f"{incident.name}.{DOMAIN}"
        self.name = f"{self.host}:{port}"
        #: The images that the tag `1` of each repository has at first, and during the incident.
        self.old = {each: pause_image(f"{self.name} {each}".encode()) for each in (*COLUMNS.values(), "other")}
        self.new = {each: pause_image(f"{self.name} {each} new".encode()) for each in COLUMNS.values()}
        #: The repositories of the requests that it has left without a response.
        self.hanging: set[str] = set()
        self._port = port
        self._certificates = certificates
        self._images: Mapping[str, TestImage] = self.old
        self._state = Incident(incident.name, is_public=incident.is_public)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._servers: list[WSGIServer] = []

    def listen(self, namespace: Namespace) -> None:
        self._load_certificate()
        with namespace.entered():
            listener = socket.create_server(("0.0.0.0", self._port))
        environ = {"SERVER_NAME": self.host}  # or the server would look up its name
        server = _Server(listener, self._respond, spawn=Pool(), log=None, environ=environ, ssl_context=self._context)
        server.start()
        self._servers.append(server)

    def begin_incident(self) -> None:
        self._state = self.incident
        self._images = self.new
        self._load_certificate()
        if not self.incident.is_listening:
            self.stop()

    def stop(self) -> None:
        """Close all connections, and refuse new ones."""
        while self._servers:
            self._servers.pop().stop(0)

    def _load_certificate(self) -> None:
        self._context.load_cert_chain(self._certificates / self._state.certificate, self._certificates / "key")

    def _respond(self, environ: Mapping[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        path = environ["PATH_INFO"]
        status, headers, body = self._reply(environ["REQUEST_METHOD"], path, environ.get("HTTP_AUTHORIZATION", ""))
        if status == HANG:
            self.hanging.add(path.split("/")[2])
            Event().wait()
        start_response(f"{status} {responses[status]}", [*headers.items(), ("Content-Length", str(len(body)))])
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]

    def _reply(self, method: str, path: str, authorization: str) -> tuple[int, dict[str, str], bytes]:
        state = self._state
        if state.status is not None:
            return state.status, {}, b""
        if path == "/token":
            return self._token_reply(method, authorization)
        if authorization != MEMBER and not (state.is_public and authorization == GUEST):
            error = ',error="insufficient_scope"' if authorization else ""
            return 401, {"WWW-Authenticate": f'Bearer realm="https://{self.name}/token",service="test"{error}'}, b""
        if state.status_behind_login is not None:
            return state.status_behind_login, {}, b""
        *_, repository, _, reference = path.split("/")
        image = self._images[repository]
        blobs = {"1": image.top} | {str(digest): blob for digest, blob in image.blobs.items()}
        if reference not in blobs:
            return 404, {}, b""
        blob = blobs[reference]
        return 200, {"Content-Type": blob.media_type, "Docker-Content-Digest": str(blob.digest)}, blob.content

    def _token_reply(self, method: str, authorization: str) -> tuple[int, dict[str, str], bytes]:
        if self._state.token_status is not None:
            return self._state.token_status, {}, b""
        if method == "POST":  # containerd then sends its secret with a GET
            return 404, {}, b""
        if authorization not in ("", basic(LOGIN)):
            return 401, {}, b""
        token = MEMBER if authorization else GUEST
        return 200, {}, json.dumps({"token": token.removeprefix("Bearer ")}).encode()


def read_table() -> dict[str, list[str]]:
    """Return the cells of each line of the table by its first cell, without links and emphasis."""
    page = (ROOT / "docs/explanation/tags.md").read_text()
    (table,) = re.findall(r"(?:^\|.*\n)+", page.partition("\n## Outages\n")[2].partition("\n## ")[0], re.MULTILINE)
    plain = re.sub(r"\[(.*?)]\(.*?\)", r"\1", table).replace("*", "")
    header, _rule, *rows = (line.strip("| ").split(" | ") for line in plain.splitlines())
    return {first: cells for first, *cells in (header, *rows)}


def create_certificates(directory: Path, authority: Path) -> None:
    """Write the file `key`, and three certificates for it: `valid`, `expired`, and `unknown`, which is self-signed."""
    directory.mkdir()
    key, request = str(directory / "key"), str(directory / "request")
    run(
        *("openssl", "req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", f"/CN={DOMAIN}"),
        *("-addext", f"subjectAltName=DNS:*.{DOMAIN},DNS:localhost,IP:127.0.0.1", "-keyout", key, "-out", request),
    )
    sign = ("openssl", "x509", "-req", "-in", request, "-copy_extensions", "copy")
    by_authority = ("-CA", str(authority), "-CAkey", str(authority.with_suffix(".key")))
    run(*sign, *by_authority, "-days", "1", "-out", str(directory / "valid"))
    run(*sign, *by_authority, "-days", "0", "-out", str(directory / "expired"))
    run(*sign, "-key", key, "-days", "1", "-out", str(directory / "unknown"))


def publish_names(cluster: Cluster, registries: list[IncidentRegistry]) -> None:
    """Let the nodes resolve the names of these registries, and of no others. The DNS server knows none of them."""
    records = [f"{cluster.system.namespace.address} {each.host}\n" for each in registries if not each.is_local]
    for node in cluster.nodes.values():
        (node.root / "etc/hosts").write_text("".join(["127.0.0.1 localhost\n", *records]))
    time.sleep(HOSTS_CACHE_S)


def pull(node: Node, image: str) -> None:
    outcome = Call(node.socket, "PullImage", image, 180, LOGIN).outcome()
    assert outcome.ok, f"{node.name}: {image}: {outcome}"


def prepare_nodes(cluster: Cluster, mirrors: Release, registries: list[IncidentRegistry]) -> None:
    """Give n1 the images of all cells. n2 gets another one of each registry, since a new registry costs an attempt."""
    holder, node = cluster.nodes.values()
    for registry in registries:
        pull(node, f"{registry.name}/other:1")
    images = [f"{registry.name}/{repository}:1" for registry in registries for repository in COLUMNS.values()]
    for image in images:
        pull(holder, image)
    wait_until("n2 knows the last of the images of n1", partial(mirrors.knows, node.name, images[-1]), timeout_s=60)
    for registry in registries:
        if not registry.is_local:
            wait_until(
                f"n2 has a file for {registry.name}", (node.certs / registry.name / "hosts.toml").exists, timeout_s=60
            )


def create_pods(cluster: Cluster, registry: IncidentRegistry) -> None:
    """Create a pod on n2 for each column, with the incident's secret, and wait until their pulls have begun.

    If the pods of all incidents started at once, they would overload the machine. containerd has only 200 ms to connect
    to the mirror, and a pod could lose an attempt by that.
    """
    name, secrets = registry.incident.name, []
    if registry.incident.login:
        user, _, password = registry.incident.login.partition(":")
        config = json.dumps({"auths": {registry.name: {"username": user, "password": password}}})
        secret = {"type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": config}}
        cluster.api.post(f"{CORE}/namespaces/default/secrets", {"metadata": {"name": name}, **secret})
        secrets.append({"name": name})
    # A network and a volume for each pod would only take time.
    spec = {"imagePullSecrets": secrets, "hostNetwork": True, "automountServiceAccountToken": False}
    pods = {f"{name}-{repository}": f"{registry.name}/{repository}:1" for repository in COLUMNS.values()}
    for pod, image in pods.items():
        cluster.run_pod(pod, "n2", image, **spec)
    for pod in pods:
        wait_until(f"the kubelet pulls the image of {pod}", partial(read_events, cluster, pod, "Pulling"), timeout_s=60)


def read_events(cluster: Cluster, pod: str, reason: str) -> list[dict[str, Any]]:
    selector = f"involvedObject.name={pod},reason={reason}"
    return cluster.api.items(f"{CORE}/namespaces/default/events?fieldSelector={selector}")


def read_outcome(cluster: Cluster, registry: IncidentRegistry, repository: str) -> str:
    """Return what has become of a cell's pod, in the words of the table. Empty if it is too early to say."""
    pod = f"{registry.incident.name}-{repository}"
    # The kubelet reports events in order, so after this one no failure is still on its way.
    pulled = [each["message"] for each in read_events(cluster, pod, "Pulled")]
    errors = [each for each in read_events(cluster, pod, "Failed") if each["message"].startswith("Failed to pull")]
    for each in errors:
        assert re.search(registry.incident.error, each["message"]), each["message"]
    failures = sum(each["count"] for each in errors)
    if not pulled and failures < MAX_ATTEMPTS:
        return ""
    if pulled and not cluster.pod_runs(pod):
        return ""
    print(pod, *(each["message"] for each in errors), *pulled, sep="\n  ")
    if not pulled:
        return "fails"
    (container,) = cluster.api.get(f"{CORE}/namespaces/default/pods/{pod}")["status"]["containerStatuses"]
    digest = container["imageID"].partition("@")[2]
    is_new = {str(registry.old[repository].digest): False, str(registry.new[repository].digest): True}[digest]
    # A limit in seconds would fail on a busy machine. So "after 1 min" only means that containerd had to give up on a
    # registry that hangs, while the output shows the time.
    has_waited = repository in registry.hanging
    words = {
        (0, False, False): "starts",
        (1, False, False): "on retry",
        (0, True, False): "after 1 min",
        (0, False, True): "new image",
    }
    return words.get((failures, has_waited, is_new), f"starts with {failures=}, {has_waited=}, {is_new=}")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    # By default, the kubelet fails an attempt by itself if more than ten pulls begin at once.
    with Cluster(("n1", "n2"), replace(EKS, kubelet={**EKS.kubelet, "registryPullQPS": 0})) as cluster:
        yield cluster
    assert leftovers.remains(cluster.name) == {}


@pytest.fixture
def registries(cluster: Cluster) -> Iterator[list[IncidentRegistry]]:
    """A registry for each incident. They all work, and the nodes can resolve their names."""
    certificates = cluster.directory / "certificates"
    create_certificates(certificates, cluster.system.certificate)
    incidents = [incident for row in ROWS.values() for incident in row]
    registries = [IncidentRegistry(each, port, certificates) for port, each in enumerate(incidents, 6000)]
    try:
        for registry in registries:
            for host in cluster.nodes.values() if registry.is_local else [cluster.system]:
                registry.listen(host.namespace)
        publish_names(cluster, registries)
        yield registries
    finally:
        for registry in registries:
            registry.stop()


def test_the_table_has_these_rows() -> None:
    """The table has the columns and rows of this file, so a new one can't stay without a test."""
    table = read_table()
    assert table.pop("Incident") == list(COLUMNS)
    assert table.keys() == ROWS.keys() | OTHER_ROWS.keys()
    assert {row: table[row] for row in OTHER_ROWS} == OTHER_ROWS


def test_pods_do_what_the_table_says(cluster: Cluster, registries: list[IncidentRegistry]) -> None:
    """In each incident, the pod of each column starts or fails as its cell says."""
    table = read_table()
    promised = {each.name: [SYNONYMS.get(cell, cell) for cell in table[row]] for row in ROWS for each in ROWS[row]}
    mirrors = Release(cluster, build_image(cluster.directory))
    mirrors.install_plain(**VALUES)
    prepare_nodes(cluster, mirrors, registries)

    publish_names(cluster, [each for each in registries if each.incident.has_dns_record])
    for registry in registries:
        registry.begin_incident()
        create_pods(cluster, registry)

    found: dict[str, list[str]] = {name: [] for name in promised}
    for registry in registries:
        name = registry.incident.name
        for repository in COLUMNS.values():
            outcome = partial(read_outcome, cluster, registry, repository)
            found[name].append(wait_until(f"the pod {name}-{repository} runs, or keeps failing", outcome, timeout_s=90))
    assert found == promised
