"""Registries that need a login: which image a pod gets if a request fails, and where the pod's pull secret goes.

containerd asks the mirror for a tag, then the registry, and after a failure the mirror again. If the registry is down,
the mirror answers with the image that a peer has under the tag. To learn whether it is down, the mirror runs a registry
check.

A private registry may answer a check with 401, and fail only behind the login: with 503 for a client that has logged
in. To see that outage, the mirror needs the pod's secret. So it demands a login itself, and containerd sends it the
secret, by TLS and on loopback. It does the same when a pull downloads a manifest, so that the secret earns a grant.

In each test, `move_tag` leaves the node `holder` with the *old* image of a tag and the registry with a *new* one,
and `node` pulls, by default with the right secret `LOGIN`. The old image is right only in an outage, or at the
kubelet's retry if the tag is in `--stale-tags`.

The registry's `login_faults` map an `Authorization` header to an error status. `MEMBER` is the token for a right
secret, `GUEST` the token for no secret, and `""` a request without the header.
"""

import re
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field

import gevent
import pytest

from app.names.decision import MIN_RETRY_DELAY_S
from app.outages.health import MIN_OUTAGE_S
from app.plugin.api import direct_session
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_known
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import LOGIN
from tests.integration.chart_nodes import (
    chart_lab,
    configure_login,
    install_mirrors,
    is_containerd_1,
    move_tag,
    start_pod,
    try_pull,
)
from tests.integration.plain_entries import entries_without_tls
from tests.integration.scripted import (
    GUEST,
    HOST,
    IDENTITY_TOKEN,
    MEMBER,
    STALE,
    TRUSTED,
    UNTRUSTED,
    Received,
    ScriptedRegistry,
    at_once,
    basic,
)

WRONG = "puller:revoked-password"
NO_SECRET = ""
#: Repositories in `--stale-tags`. The first needs a token, and the second the login with each request.
_STALE_WITH_TOKEN = f"private-{STALE}"
_STALE_WITH_BASIC = f"basic-{STALE}"
_ONE_503_FOR_THE_TAG = {"/manifests/main": 503}
#: containerd's configuration has the login for the registry at this port.
_NODE_LOGIN_PORT = 5998

# Templates for the hosts.toml that an operator has written for a registry; see `write_hosts_toml`.
#: The registry's certificate comes from a private CA.
_OWN_CA = 'ca = "{ca}"\n[host]\n'
#: A cache stands before the registry, and refuses connections.
_DEAD_CACHE = f'[host."https://{HOST}:1"]\n'
_HTTP_HOST = '[host."http://{registry}/v2"]\n'
_AS_K3S_WRITES_IT = 'server = "https://{registry}/v2"\n' + _HTTP_HOST

# From Linux's headers.
_ETH_P_ALL = 3
_SO_RCVBUFFORCE = 33
#: The sniffer reads only at its end, so its buffer must hold all packets until then.
_SNIFFER_BUFFER_BYTES = 128 << 20
_MAX_PACKET_BYTES = 128 << 10


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with chart_lab(release, ("holder", "node")) as lab:
        for node in lab.nodes.values():
            configure_login(node, release, registry=f"{HOST}:{_NODE_LOGIN_PORT}")
        install_mirrors(lab)
        yield lab


def write_hosts_toml(lab: Lab, registry: ScriptedRegistry, template: str) -> None:
    """Give the registry a hosts.toml on all nodes, to which the caller must add the mirror."""
    text = template.format(registry=registry.name, ca=lab.directory / f"{UNTRUSTED}.crt")
    for node in lab.nodes.values():
        directory = node.containerd.certs_dir / registry.name
        directory.mkdir()
        (directory / "hosts.toml").write_text(text)


@contextmanager
def sniffing_for_secret(node: Node, login: str) -> Iterator[set[str]]:
    """Yield a set that, after the block, has the node's interfaces on which the secret has travelled unencrypted."""
    password = login.partition(":")[2]
    encodings = f"password={password}".encode(), basic(login).encode()
    interfaces: set[str] = set()
    with node.namespace.entered():
        sniffer = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))

    with closing(sniffer):
        sniffer.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _SNIFFER_BUFFER_BYTES)
        sniffer.setblocking(False)
        yield interfaces

        with suppress(BlockingIOError):  # raised when all packets are read
            while True:
                packet, (interface, *_) = sniffer.recvfrom(_MAX_PACKET_BYTES)
                if any(encoding in packet for encoding in encodings):
                    interfaces.add(interface)


@contextmanager
def tracing_secret(node: Node, login: str) -> Iterator[set[str]]:
    """Like `sniffing_for_secret`, but containerd talks to the mirror without TLS, so that a login there shows too."""
    with entries_without_tls(node), sniffing_for_secret(node, login) as interfaces:
        yield interfaces


# -- which image a pod gets -----------------------------------------------------


@dataclass(frozen=True)
class Incident:
    """A fault of the registry, and what a pod gets that starts meanwhile."""

    #: With `basic` in the name, each request needs the login. With `private`, it needs a token for the login.
    repository: str
    #: For each attempt of the kubelet: `old`, `new` or `error`.
    gets: Sequence[str]
    #: Replaces `gets` with containerd 1.x, which can't check the hosts of a hosts.toml separately.
    gets_with_containerd_1: Sequence[str] = ()
    #: The pod's pull secrets, which the kubelet tries in turn.
    secrets: Sequence[str] = (LOGIN,)
    #: The secret with which the holder has pulled the old image.
    held_with: str = LOGIN
    login_faults: Mapping[str, int] = field(default_factory=dict)
    #: The status for the next request whose path matches the pattern.
    single_faults: Mapping[str, int] = field(default_factory=dict)
    hosts_toml: str = ""
    certificate: str | None = TRUSTED
    port: int | None = None


#: The registry accepts the secret and then fails. That is an outage, so the first attempt gets the holder's image.
_OUTAGES_BEHIND_THE_LOGIN = {
    "token": Incident("private", login_faults={MEMBER: 503}, gets=["old"]),
    "basic": Incident("basic", login_faults={basic(LOGIN): 500}, gets=["old"]),
    "identity token": Incident(
        "private", login_faults={MEMBER: 503}, secrets=[IDENTITY_TOKEN], held_with=IDENTITY_TOKEN, gets=["old"]
    ),
    "second secret": Incident("private", login_faults={MEMBER: 502}, secrets=[WRONG, LOGIN], gets=["old"]),
    "dead cache": Incident(
        "private", login_faults={MEMBER: 503}, hosts_toml=_DEAD_CACHE, gets=["old"], gets_with_containerd_1=["error"]
    ),
    "own CA": Incident("private", login_faults={MEMBER: 503}, hosts_toml=_OWN_CA, certificate=UNTRUSTED, gets=["old"]),
    "the node's login": Incident(
        "basic",
        login_faults={basic(LOGIN): 500},
        secrets=[NO_SECRET],
        held_with=NO_SECRET,
        port=_NODE_LOGIN_PORT,
        gets=["old"],
    ),
}
#: The registry works, but refuses the secret, lacks the tag or limits the rate. No attempt may get the holder's image.
_FAULTS_THAT_ARE_NO_OUTAGE = {
    "dead cache, revoked secret": Incident("private", secrets=[WRONG], hosts_toml=_DEAD_CACHE, gets=["error", "error"]),
    "deleted tag": Incident("private", login_faults={MEMBER: 404}, gets=["error", "error"]),
    "rate limit": Incident("private", login_faults={MEMBER: 429}, gets=["error", "error"]),
    "the token service refuses by 500": Incident(
        "private", login_faults={basic(WRONG): 500}, secrets=[WRONG, LOGIN], gets=["new"]
    ),
}
#: With `--stale-tags`, the retry of a failed pull gets the holder's image, if its secret has a grant, and the
#: registry has not refused that secret.
_FAULTS_WITH_STALE_TAGS = {
    "stale, deleted tag": Incident(_STALE_WITH_TOKEN, login_faults={MEMBER: 404}, gets=["error", "old"]),
    "stale, rate limit": Incident(_STALE_WITH_TOKEN, login_faults={MEMBER: 429}, gets=["error", "old"]),
    "stale, no login works": Incident(_STALE_WITH_TOKEN, login_faults={basic(LOGIN): 500}, gets=["error", "old"]),
    "stale, no secret": Incident(_STALE_WITH_BASIC, secrets=[NO_SECRET], gets=["error", "error"]),
    "stale, revoked secret": Incident(_STALE_WITH_TOKEN, secrets=[WRONG], gets=["error", "error"]),
    "stale, revoked secret, guests get 404": Incident(
        _STALE_WITH_TOKEN, login_faults={GUEST: 404}, secrets=[WRONG], gets=["error", "error"]
    ),
    "stale, one 503, guests get 429": Incident(
        _STALE_WITH_TOKEN, login_faults={GUEST: 429}, single_faults=_ONE_503_FOR_THE_TAG, gets=["new"]
    ),
    "stale, first secret gets 404": Incident(
        _STALE_WITH_BASIC, login_faults={basic(WRONG): 404}, secrets=[WRONG, LOGIN], gets=["new", "new"]
    ),
    "stale, own CA, revoked secret": Incident(
        _STALE_WITH_TOKEN, secrets=[WRONG], hosts_toml=_OWN_CA, certificate=UNTRUSTED, gets=["error", "error"]
    ),
}
#: containerd tries the `https://` server after the `http://` host. The TLS error of that try must not hide the outage.
_OUTAGES_WITHOUT_TLS = {
    label: Incident(
        "public",
        login_faults={"": 503},
        secrets=[NO_SECRET],
        held_with=NO_SECRET,
        hosts_toml=hosts_toml,
        certificate=None,
        gets=["old"],
        gets_with_containerd_1=["error"],
    )
    for label, hosts_toml in {"k3s": _AS_K3S_WRITES_IT, "no server": _HTTP_HOST}.items()
}
INCIDENTS = _OUTAGES_BEHIND_THE_LOGIN | _FAULTS_THAT_ARE_NO_OUTAGE | _FAULTS_WITH_STALE_TAGS | _OUTAGES_WITHOUT_TLS


def test_incidents(shared_lab: Lab, release: Release) -> None:
    """Each attempt gets what `INCIDENTS` says. The incidents mostly wait, so they all run at the same time."""
    holder, node = shared_lab.nodes.values()
    registries = {}
    expected = {}
    for label, incident in INCIDENTS.items():
        registries[label] = ScriptedRegistry(shared_lab, incident.certificate, incident.port)
        if incident.hosts_toml:
            write_hosts_toml(shared_lab, registries[label], incident.hosts_toml)
        has_own_result = incident.gets_with_containerd_1 and is_containerd_1(release)
        expected[label] = incident.gets_with_containerd_1 if has_own_result else incident.gets
    for each in holder, node:
        each.rykte.add_to_containerd("_default")  # this also adds the mirror to the files that exist
    results: dict[str, list[str]] = {label: [] for label in INCIDENTS}

    def start_pod_during_incident(label: str) -> None:
        incident = INCIDENTS[label]
        with registries[label] as registry:
            name, result_by_id = move_tag(registry, incident.repository, holder, node, login=incident.held_with)
            registry.login_faults |= incident.login_faults
            registry.single_faults |= incident.single_faults
            for attempt in range(len(incident.gets)):
                if attempt > 0:
                    time.sleep(MIN_RETRY_DELAY_S + 1)  # the kubelet's back-off
                outcome = start_pod(node, name, incident.secrets)
                results[label].append(result_by_id[outcome.image_id])
        mirror_token = node.rykte.token.removeprefix("Bearer ")
        assert mirror_token not in str(registry.received), label

    at_once(start_pod_during_incident, list(INCIDENTS))

    assert results == expected


def test_an_outage_behind_the_login_counts_only_for_its_secret_and_only_briefly(shared_lab: Lab) -> None:
    holder, node = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        name, result_by_id = move_tag(registry, "private", holder, node)
        registry.login_faults[MEMBER] = 503

        assert result_by_id[try_pull(node, name, LOGIN).image_id] == "old"
        assert result_by_id[try_pull(node, name, WRONG).image_id] == "error"
        assert result_by_id[try_pull(node, name, NO_SECRET).image_id] == "error"
        assert node.rykte.api("status")["registries"][registry.name] == "down"

        # No request arrives in this pause, so for all that the mirror knows, the registry has worked meanwhile. The
        # next pull then meets errors for only 3 s, which is too short for a new outage.
        time.sleep(MIN_OUTAGE_S)
        gevent.spawn_later(3, registry.login_faults.clear)
        assert result_by_id[try_pull(node, name).image_id] == "new"


# -- what a login at the mirror is good for -------------------------------------


@pytest.mark.parametrize("login", [pytest.param(NO_SECRET, id="no secret"), pytest.param(WRONG, id="wrong secret")])
def test_a_pods_error_opens_no_login(shared_lab: Lab, release: Release, login: str) -> None:
    """A tenant finds the URL of the mirror's login in a pod's error, and makes it the token service of an own registry.

    That registry must not get a token of the mirror.
    """
    holder, node = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry, ScriptedRegistry(shared_lab) as tenants_registry:
        name, _ = move_tag(registry, "private", holder, node)

        def end_fault_at_the_first_check(request: Received) -> None:
            if "/rykte-check-" in request.path:
                registry.login_faults.clear()

        # The login at the mirror fails on its way. The pull's own requests get a 404, so that the pod shows the error
        # of that login.
        registry.login_faults[""] = 404
        registry.on_request = end_fault_at_the_first_check
        node.namespace.reset_local(" /login/")
        try:
            with entries_without_tls(node):  # or the filter could not tell the login from other requests
                pods_error = try_pull(node, name, login).message
        finally:
            node.namespace.restore_connectivity()
        text_with_url = pods_error if is_containerd_1(release) else node.containerd.process.log.read_text()
        login_url = re.findall(r"http://[^\"]*/login/\w+", text_with_url)[-1]

        tenants_registry.realm = login_url
        tenants_image, _ = tenants_registry.push("public")
        tenants_pull = try_pull(node, tenants_image, login)

        # Since 2.3.9, containerd's destination policy stops that login on its way, so we also send it ourselves.
        with node.namespace.entered(), direct_session() as session:
            response = session.get(login_url, timeout=30)

    # The mirror has refused the login, and none of its tokens has reached the tenant's registry.
    assert response.status_code == 401
    assert not tenants_pull.ok
    authorizations = [request.headers.get("HTTP_AUTHORIZATION") for request in tenants_registry.received]
    assert "rykte" not in str(authorizations)


def test_a_pull_gets_its_layers_from_a_peer_if_the_mirror_restarts_after_the_login(
    shared_lab: Lab, release: Release
) -> None:
    """After the login, containerd 1.x sends the login's token instead of its own. The new mirror must accept it."""
    holder, node = shared_lab.nodes.values()
    # The pull asks for the tag before the login and after it. Only a check of containerd 2 asks for it in between.
    expected_tag_requests = 2 if is_containerd_1(release) else 3
    tag_requests: list[Received] = []
    with ScriptedRegistry(shared_lab) as registry:
        name, result_by_id = move_tag(registry, "private", holder, node)
        _, image = registry.push("private", "old")  # the tag means the holder's image again
        registry.single_faults |= _ONE_503_FOR_THE_TAG  # this leads to the login
        # The registry sends no layer, so the pull can only succeed through the mirror.
        registry.faults["/blobs/"] = 503

        def restart_mirror_at_the_last_tag_request(request: Received) -> None:
            if request.headers.get("HTTP_AUTHORIZATION") == MEMBER and request.path.endswith("/main"):
                tag_requests.append(request)
                if len(tag_requests) == expected_tag_requests:
                    node.rykte.stop()
                    shared_lab.start_mirrors(node.name)
                    wait_until_known(*image.digests, holder=holder, at=node)

        registry.on_request = restart_mirror_at_the_last_tag_request
        with tracing_secret(node, LOGIN) as interfaces:
            outcome = try_pull(node, name)

    assert result_by_id[outcome.image_id] == "old"
    assert interfaces == {"lo"}, "the pull has logged in at the mirror"
    assert len(tag_requests) == expected_tag_requests


# -- where the secret goes ------------------------------------------------------
# The registry speaks TLS, and with `tracing_secret`, the mirror plain HTTP. So a secret that is readable on the
# loopback interface `lo` has gone to the node's own mirror. On any other interface, it would be a leak.


def test_with_the_files_of_mirror_add_the_secret_is_readable_nowhere(shared_lab: Lab) -> None:
    """The next test shows that this pull logs in at the mirror."""
    node = shared_lab.nodes["node"]
    with ScriptedRegistry(shared_lab) as registry:
        name, _ = registry.push("private")

        with sniffing_for_secret(node, LOGIN) as interfaces:
            assert try_pull(node, name).ok

    assert interfaces == set()


def test_a_healthy_pull_shows_its_secret_only_if_it_downloads_a_manifest(shared_lab: Lab) -> None:
    node = shared_lab.nodes["node"]
    with ScriptedRegistry(shared_lab) as registry:
        name, _ = registry.push("private")

        with tracing_secret(node, LOGIN) as at_the_download:
            assert try_pull(node, name).ok
        with tracing_secret(node, LOGIN) as with_the_image:
            assert try_pull(node, name).ok

    assert at_the_download == {"lo"}
    assert with_the_image == set()


def test_without_check_with_secret_no_pull_shows_its_secret(shared_lab: Lab) -> None:
    holder, node = shared_lab.nodes.values()
    usual_options = node.rykte.options
    node.rykte.stop()
    node.rykte.options += ("--check-with-secret", "false")
    try:
        shared_lab.start_mirrors()
        with ScriptedRegistry(shared_lab) as registry, tracing_secret(node, LOGIN) as interfaces:
            name, result_by_id = move_tag(registry, "private", holder, node)
            registry.single_faults |= _ONE_503_FOR_THE_TAG
            outcome = try_pull(node, name)
    finally:
        node.rykte.stop()
        node.rykte.options = usual_options
        shared_lab.start_mirrors()

    assert result_by_id[outcome.image_id] == "new"
    assert interfaces == set()


@dataclass(frozen=True, kw_only=True)
class Route:
    """How a node reaches its mirror and the registry, and whether the mirror asks for a secret to check with it."""

    hosts_toml: str = "[host]\n"
    certificate: str = TRUSTED
    #: Another registry's directory is a link to this one, so the mirror gets only a single entry in hosts.toml.
    is_directory_shared: bool = False
    #: containerd reaches the mirror at the address of this node, instead of on loopback.
    mirror_node: str = ""
    asks_for_secret: bool
    #: containerd 1.x can't check the hosts of a file separately, so the mirror has no use for the secret.
    needs_containerd_2: bool = False


ROUTES = {
    "usual": Route(asks_for_secret=True),
    "a cache": Route(hosts_toml='[host."https://{registry}/cache"]\n', asks_for_secret=True, needs_containerd_2=True),
    "skip_verify": Route(hosts_toml="skip_verify = true\n[host]\n", asks_for_secret=True),
    "an own CA": Route(hosts_toml=_OWN_CA, certificate=UNTRUSTED, asks_for_secret=True),
    "single": Route(hosts_toml="skip_verify = true\n[host]\n", is_directory_shared=True, asks_for_secret=False),
    "the node's address": Route(mirror_node="node", asks_for_secret=False),
    "another node's mirror": Route(mirror_node="holder", asks_for_secret=False),
}


@pytest.mark.parametrize("route", ROUTES.values(), ids=list(ROUTES))
def test_no_secret_leaves_without_tls(shared_lab: Lab, release: Release, route: Route) -> None:
    """A secret is unencrypted at most on loopback, also if an impostor without TLS has the registry's port."""
    holder, node = shared_lab.nodes.values()
    registry = ScriptedRegistry(shared_lab, route.certificate)
    write_hosts_toml(shared_lab, registry, route.hosts_toml)
    if route.is_directory_shared:
        (node.containerd.certs_dir / "other.test").symlink_to(registry.name)
    holder.rykte.add_to_containerd("_default")
    address = shared_lab.nodes[route.mirror_node].namespace.address if route.mirror_node else "127.0.0.1"
    mirror_url = f"http://{address}:{REGISTRY_PORT}"
    node.rykte.mirror_add("--mirror", mirror_url, "--key-file", shared_lab.key_file, registry="_default")

    try:
        with tracing_secret(node, WRONG) as at_the_node, tracing_secret(holder, WRONG) as at_the_peer:
            with registry:
                name, _ = move_tag(registry, "basic", holder, node)
                assert not try_pull(node, name, WRONG).ok
                with tracing_secret(node, LOGIN) as at_the_download:
                    assert try_pull(node, name, LOGIN).ok
            with ScriptedRegistry(shared_lab, certificate=None, port=registry.port) as impostor:
                assert not try_pull(node, name, WRONG).ok
    finally:
        node.rykte.add_to_containerd("_default")

    can_check = not (route.needs_containerd_2 and is_containerd_1(release))
    assert at_the_node == ({"lo"} if route.asks_for_secret and can_check else set())
    assert at_the_peer == set()
    assert at_the_download == (set() if route.mirror_node else {"lo"})
    password = WRONG.partition(":")[2]
    for text in str(impostor.received), node.rykte.process.log.read_text(), str(node.rykte.api("pulls")):
        assert password not in text
        assert basic(WRONG) not in text
