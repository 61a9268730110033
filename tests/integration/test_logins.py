"""Checks with the pod's pull secret: which image a pod gets from a registry with a login, and where its secret goes."""

import re
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field

import gevent
import pytest

from app.upstream.decision import MIN_RETRY_DELAY_S
from app.upstream.health import MIN_OUTAGE_S
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_known
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import LOGIN
from tests.integration.chart_nodes import (
    chart_lab,
    configure_registries,
    install_mirrors,
    move_tag,
    start_pod,
    try_pull,
)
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
_TOKEN_FALLBACK, _BASIC_FALLBACK = f"private-{STALE}", f"basic-{STALE}"
# Texts for a registry's hosts.toml; see `write_hosts`.
_OWN_CA = 'ca = "{ca}"\n[host]\n'
_DEAD_CACHE = f'[host."https://{HOST}:1"]\n'
_HTTP_HOST = '[host."http://{registry}/v2"]\n'
_K3S = 'server = "https://{registry}/v2"\n' + _HTTP_HOST
#: containerd's configuration has the login for the registry at this port.
_NODE_LOGIN_PORT = 5998
# From Linux's headers.
_ETH_P_ALL, _SO_RCVBUFFORCE = 3, 33


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with chart_lab(release, ("holder", "node")) as lab:
        login = 'username = "{}"\npassword = "{}"'.format(*LOGIN.split(":"))
        configure_registries(lab.nodes["node"], release, f'configs."{HOST}:{_NODE_LOGIN_PORT}".auth', login)
        install_mirrors(lab)
        yield lab


def write_hosts(lab: Lab, registry: ScriptedRegistry, text: str) -> None:
    """Give the registry this hosts.toml on all nodes, unless the text is empty. It does not name the mirror yet."""
    for node in lab.nodes.values() if text else ():
        directory = node.containerd.certs / registry.name
        directory.mkdir()
        (directory / "hosts.toml").write_text(
            text.format(registry=registry.name, ca=lab.directory / f"{UNTRUSTED}.crt")
        )


# -- which image a pod gets -----------------------------------------------------


@dataclass(frozen=True)
class Incident:
    """A peer has the old image of a tag that has moved, and then a pod starts."""

    repository: str
    login_faults: Mapping[str, int]  # see `ScriptedRegistry`
    logins: Sequence[str]  # the pod's secrets
    results: str  # of the kubelet's attempts
    single_faults: Mapping[str, int] = field(default_factory=dict)
    hosts: str = ""
    certificate: str | None = TRUSTED
    port: int | None = None


_ONE_503 = {"/manifests/main": 503}
INCIDENTS = {
    # an outage behind the login
    "token": Incident("private", {MEMBER: 503}, [LOGIN], "old"),
    "basic": Incident("basic", {basic(LOGIN): 500}, [LOGIN], "old"),
    "identity token": Incident("private", {MEMBER: 503}, [IDENTITY_TOKEN], "old"),
    "second secret": Incident("private", {MEMBER: 502}, [WRONG, LOGIN], "old"),
    "dead cache": Incident("private", {MEMBER: 503}, [LOGIN], "old", hosts=_DEAD_CACHE),
    "own CA": Incident("private", {MEMBER: 503}, [LOGIN], "old", hosts=_OWN_CA, certificate=UNTRUSTED),
    "the node's login": Incident("basic", {basic(LOGIN): 500}, [""], "old", port=_NODE_LOGIN_PORT),
    # no outage
    "dead cache, revoked secret": Incident("private", {}, [WRONG], "error error", hosts=_DEAD_CACHE),
    "deleted tag": Incident("private", {MEMBER: 404}, [LOGIN], "error error"),
    "rate limit": Incident("private", {MEMBER: 429}, [LOGIN], "error error"),
    "the token service refuses by 500": Incident("private", {basic(WRONG): 500}, [WRONG, LOGIN], "new"),
    # stale tags
    "fallback, deleted tag": Incident(_TOKEN_FALLBACK, {MEMBER: 404}, [LOGIN], "error old"),
    "fallback, rate limit": Incident(_TOKEN_FALLBACK, {MEMBER: 429}, [LOGIN], "error old"),
    "fallback, no login works": Incident(_TOKEN_FALLBACK, {basic(LOGIN): 500}, [LOGIN], "error old"),
    "fallback, no secret": Incident(_BASIC_FALLBACK, {}, [""], "error old"),
    "fallback, revoked secret": Incident(_TOKEN_FALLBACK, {}, [WRONG], "error error"),
    "fallback, revoked secret, guests get 404": Incident(_TOKEN_FALLBACK, {GUEST: 404}, [WRONG], "error error"),
    "fallback, one 503, guests get 429": Incident(_TOKEN_FALLBACK, {GUEST: 429}, [LOGIN], "new", _ONE_503),
    "fallback, first secret gets 404": Incident(_BASIC_FALLBACK, {basic(WRONG): 404}, [WRONG, LOGIN], "new new"),
    "fallback, own CA, revoked secret": Incident(
        _TOKEN_FALLBACK, {}, [WRONG], "error error", hosts=_OWN_CA, certificate=UNTRUSTED
    ),
    # an outage of a registry without TLS, which the `https://` server behind it must not hide
    "k3s": Incident("public", {"": 503}, [""], "old", hosts=_K3S, certificate=None),
    "no server": Incident("public", {"": 503}, [""], "old", hosts=_HTTP_HOST, certificate=None),
}
#: containerd 1.x can't check the hosts of a file separately.
_LOST_WITH_1 = dict.fromkeys(("dead cache", "k3s", "no server"), "error")


def test_incidents(shared_lab: Lab, release: Release) -> None:
    """Each attempt of a pod gets the new image, the old one or an error, as `INCIDENTS` says."""
    holder, node = shared_lab.nodes.values()
    registries = {label: ScriptedRegistry(shared_lab, each.certificate, each.port) for label, each in INCIDENTS.items()}
    for label, registry in registries.items():
        write_hosts(shared_lab, registry, INCIDENTS[label].hosts)
    node.rykte.add_to_containerd("_default")

    def play(label: str) -> tuple[str, str]:
        incident = INCIDENTS[label]
        results: list[str] = []
        with registries[label] as registry:
            name, words = move_tag(registry, incident.repository, holder, node)
            registry.login_faults |= incident.login_faults
            registry.single_faults |= incident.single_faults
            for _ in incident.results.split():
                if results:
                    time.sleep(MIN_RETRY_DELAY_S + 1)
                results.append(words[start_pod(node, name, incident.logins).image_id])
        assert node.rykte.token.removeprefix("Bearer ") not in str(registry.received), label
        return label, " ".join(results)

    expected = {label: each.results for label, each in INCIDENTS.items()}
    if release.config_version() == 2:
        expected |= _LOST_WITH_1
    assert dict(at_once(play, list(INCIDENTS))) == expected


def test_the_limits_of_a_proof(shared_lab: Lab) -> None:
    """An outage behind the login shows in the status, but counts neither for other secrets nor for a later error."""
    holder, node = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        name, words = move_tag(registry, "private", holder, node)
        registry.login_faults[MEMBER] = 503
        assert [words[try_pull(node, name, login).image_id] for login in (LOGIN, WRONG, "")] == [
            "old",
            "error",
            "error",
        ]
        assert node.rykte.api("status")["registries"][registry.name] == "down"
        # No request arrives in this pause, so for all that the mirror knows, the registry has worked meanwhile.
        time.sleep(MIN_OUTAGE_S)
        gevent.spawn_later(3, registry.login_faults.clear)
        assert words[try_pull(node, name).image_id] == "new"


# -- what a login at the mirror is good for -------------------------------------


@pytest.mark.parametrize("login", ["", WRONG])
def test_a_pods_error_opens_no_login(shared_lab: Lab, release: Release, login: str) -> None:
    """A tenant whose login at the mirror has failed on its way gets no token by the URL in their pod's error."""
    holder, node = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry, ScriptedRegistry(shared_lab) as thief:
        name, _ = move_tag(registry, "private", holder, node)
        # A 404 for the pull's own requests, so that the pod shows the error of the login.
        registry.login_faults[""] = 404
        registry.on_request = lambda request: "/rykte-check-" in request.path and registry.login_faults.clear()
        node.namespace.reset_local(" /login/")
        try:
            error = try_pull(node, name, login).message
        finally:
            node.namespace.mend()
        shown = error if release.config_version() == 2 else node.containerd.process.log.read_text()
        thief.realm = re.findall(r"http://[^\"]*/login/\w+", shown)[-1]
        refusal = try_pull(node, thief.push("public")[0], login).message
    assert "401" in refusal
    assert "rykte" not in str([each.headers.get("HTTP_AUTHORIZATION") for each in thief.received])


def test_a_restart_after_a_login(shared_lab: Lab, release: Release) -> None:
    """The pull still gets its layers from a peer, although 1.x now sends the login token instead of its own."""
    holder, node = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        name, words = move_tag(registry, "private", holder, node)
        _, image = registry.push("private", "old")
        registry.single_faults |= _ONE_503
        registry.faults["/blobs/"] = 503
        requests: list[Received] = []
        # The pull asks for the tag before the login and after it. Only a check of containerd 2 asks for it in between.
        expected_requests = 2 if release.config_version() == 2 else 3

        def restart(request: Received) -> None:
            if request.headers.get("HTTP_AUTHORIZATION") == MEMBER and request.path.endswith("/main"):
                requests.append(request)
                if len(requests) == expected_requests:
                    node.rykte.stop()
                    shared_lab.start_mirrors(node.name)
                    wait_until_known(*image.digests, holder=holder, at=node)

        registry.on_request = restart
        with sniffing(node, LOGIN) as interfaces:
            assert words[try_pull(node, name).image_id] == "old"
    assert (interfaces, len(requests)) == ({"lo"}, expected_requests)


# -- where the secret goes ------------------------------------------------------


@contextmanager
def sniffing(node: Node, login: str) -> Iterator[set[str]]:
    """Yield a set that, after the block, has the node's interfaces on which the secret has travelled unencrypted."""
    forms = f"password={login.partition(':')[2]}".encode(), basic(login).encode()
    interfaces: set[str] = set()
    with node.namespace.entered():
        sniffer = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
    with closing(sniffer):
        sniffer.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 27)  # it must hold all packets of the block
        sniffer.setblocking(False)
        yield interfaces
        with suppress(BlockingIOError):
            while True:
                packet, (interface, *_) = sniffer.recvfrom(1 << 17)
                if any(form in packet for form in forms):
                    interfaces.add(interface)


@pytest.mark.parametrize("repository", ["private", _BASIC_FALLBACK])
def test_a_healthy_pull_shows_no_secret(shared_lab: Lab, repository: str) -> None:
    """The mirror gets the secret only after a request has failed, even if a peer has the tag."""
    holder, node = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        name, words = move_tag(registry, repository, holder, node)
        with sniffing(node, LOGIN) as while_healthy:
            assert words[try_pull(node, name).image_id] == "new"
        registry.single_faults |= _ONE_503
        with sniffing(node, LOGIN) as after_a_failure:
            assert words[try_pull(node, name).image_id] == "new"
    assert (while_healthy, after_a_failure) == (set(), {"lo"})


@dataclass(frozen=True)
class SecretPath:
    """How a node reaches its mirror and the registry, and whether the mirror may then ask for a secret."""

    hosts: str = "[host]\n"
    certificate: str = TRUSTED
    is_shared: bool = False  # another registry's directory is a link to this one, so the mirror gets a single entry
    mirror_node: str = ""  # containerd uses the address of this node instead of loopback
    may_ask: bool = False


SECRET_PATHS = {
    "usual": SecretPath(may_ask=True),
    "a cache": SecretPath('[host."https://{registry}/cache"]\n', may_ask=True),
    "skip_verify": SecretPath("skip_verify = true\n[host]\n", may_ask=True),
    "an own CA": SecretPath(_OWN_CA, UNTRUSTED, may_ask=True),
    "single": SecretPath("skip_verify = true\n[host]\n", is_shared=True),
    "the node's address": SecretPath(mirror_node="node"),
    "another node's mirror": SecretPath(mirror_node="holder"),
}


@pytest.mark.parametrize("path", SECRET_PATHS.values(), ids=list(SECRET_PATHS))
def test_no_secret_leaves_without_tls(shared_lab: Lab, release: Release, path: SecretPath) -> None:
    """A refused secret is unencrypted at most on loopback, also if an impostor without TLS has the registry's port."""
    holder, node = shared_lab.nodes.values()
    registry = ScriptedRegistry(shared_lab, path.certificate)
    write_hosts(shared_lab, registry, path.hosts)
    if path.is_shared:
        (node.containerd.certs / "other.test").symlink_to(registry.name)
    address = shared_lab.nodes[path.mirror_node].namespace.address if path.mirror_node else "127.0.0.1"
    mirror = f"http://{address}:{REGISTRY_PORT}"
    node.rykte.mirror_add("--mirror", mirror, "--key-file", shared_lab.key_file, registry="_default")
    try:
        with sniffing(node, WRONG) as at_the_node, sniffing(holder, WRONG) as at_the_peer:
            with registry:
                name, _ = move_tag(registry, "basic", holder, node)
                assert not try_pull(node, name, WRONG).ok
            with ScriptedRegistry(shared_lab, None, registry.port) as impostor:
                assert not try_pull(node, name, WRONG).ok
    finally:
        node.rykte.add_to_containerd("_default")
    has_check = release.config_version() > 2 or "/cache" not in path.hosts
    assert at_the_node == ({"lo"} if path.may_ask and has_check else set())
    assert at_the_peer == set()
    shown = f"{impostor.received} {node.rykte.process.log.read_text()} {node.rykte.api('pulls')}"
    assert [form for form in (WRONG.partition(":")[2], basic(WRONG)) if form in shown] == []
