"""A registry that is merely slow still resolves its tags. For a silent registry, the nodes step in.

While a registry is down, the mirror resolves a tag to the image that another node has. If it did that for a slow
registry too, pods would get outdated images, or private images without a secret. So it first makes a registry check.

In each scenario, the node `holder` has pulled a tag, and the registry has since moved that tag to a new image. Then a
pod starts on another node. If the pod gets the "new" image, the registry has resolved the tag. If it gets the "old"
one, the mirror has found an outage. The repository is private unless a scenario names another, and `LOGIN` is the right
secret.

Each scenario has to wait for containerd's real time limits. To save time, the single test at the end runs all scenarios
at once, each with a registry of its own.
"""

import time
from collections.abc import Callable, Iterator

import pytest

from app.names.decision import MIN_RETRY_DELAY_S
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from tests.integration.chart_nodes import (
    chart_lab,
    install_mirrors,
    move_tag,
    pull_and_share_blobs,
    start_pod,
    try_pull,
)
from tests.integration.scripted import HANG, HOST, MEMBER, STALE, ScriptedRegistry, at_once

#: A second address of the registry's machine, at which all packets are dropped.
_DEAD_ADDRESS = "10.77.0.251"
_PULL_TIMEOUT_S = 240
#: The option `--strict-registry` names this repository, which forbids the mirrors to resolve its tags.
_STRICT_REPOSITORY = "public-strict"
_NO_LOGIN = ""
_WRONG_LOGIN = "puller:wrong"
#: The `Authorization` header of a request that has none.
_NO_AUTHORIZATION = ""
_DNS_PORT = 53


def replace_etc_file(lab: Lab, node: Node, name: str, text: str) -> None:
    """Let only this node's containerd see this text in `/etc/NAME`."""
    file = lab.directory / node.name / name
    file.write_text(text)
    mount_and_run = ["sh", "-c", f'mount --bind {file} /etc/{name} && exec "$@"', "sh"]
    node.containerd.process.command = [*mount_and_run, *node.containerd.process.command]


def ask_dead_name_server_first(lab: Lab, node: Node, *, options: str) -> None:
    """Let each lookup of the node's containerd wait for a timeout, before it finds the name in /etc/hosts."""
    replace_etc_file(lab, node, "resolv.conf", f"nameserver {_DEAD_ADDRESS}\nsearch .\noptions {options}\n")
    replace_etc_file(lab, node, "nsswitch.conf", "hosts: dns files\n")


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Five nodes with mirrors. `holder` and `usual` reach the registry at once, and the others only after a delay:

    - `two-addresses` tries `_DEAD_ADDRESS` first, which costs 15 s for each connection.
    - `dead-dns` waits the resolver's usual 5 s for a dead name server.
    - `slow-dns` waits 8 s for that server.
    """
    with chart_lab(release, ("holder", "usual", "two-addresses", "dead-dns", "slow-dns")) as lab:
        registry_host = lab.upstream.namespace
        run("ip", "-n", registry_host.name, "address", "add", f"{_DEAD_ADDRESS}/24", "dev", "eth0")
        registry_host.drop_incoming("udp", _DNS_PORT)

        usual_hosts = (lab.directory / "hosts").read_text()
        replace_etc_file(lab, lab.nodes["two-addresses"], "hosts", f"{_DEAD_ADDRESS} {HOST}\n{usual_hosts}")
        ask_dead_name_server_first(lab, lab.nodes["dead-dns"], options="attempts:1")
        ask_dead_name_server_first(lab, lab.nodes["slow-dns"], options="timeout:8 attempts:1")

        for node in lab.nodes.values():
            node.rykte.options += (f"--strict-registry={HOST}/{_STRICT_REPOSITORY}",)
        install_mirrors(lab)
        yield lab


class PodsOfMovedTag:
    """A tag whose old image the holder has, and a node whose pods use that tag."""

    def __init__(self, lab: Lab, registry: ScriptedRegistry, *, node: str, repository: str = "private") -> None:
        self._node = lab.nodes[node]
        self._name, self._versions_by_image_id = move_tag(registry, repository, lab.nodes["holder"], self._node)

    def start_pod(self, *logins: str) -> str:
        """Start a pod with these secrets, and return what it gets: `new`, `old` or `error`."""
        outcome = start_pod(self._node, self._name, logins, _PULL_TIMEOUT_S)
        return self._versions_by_image_id[outcome.image_id]


# --- A slow connection is no outage, so the registry resolves the tag and decides who may pull


def a_dead_first_address_is_no_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    """Each connection takes 15 s, after which Go tries the second address."""
    tag = PodsOfMovedTag(lab, registry, node="two-addresses")

    assert tag.start_pod(LOGIN) == "new"


def a_slow_connection_admits_no_pod_without_a_secret(lab: Lab, registry: ScriptedRegistry) -> None:
    tag = PodsOfMovedTag(lab, registry, node="two-addresses")

    assert tag.start_pod(_NO_LOGIN) == "error"


def a_dead_name_server_is_no_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    tag = PodsOfMovedTag(lab, registry, node="dead-dns")

    assert tag.start_pod(LOGIN) == "new"

    # The 5 s are no failure, so the request does not come back to the mirror, and no check gets the pod's secret. Such
    # a check would be another request with `MEMBER`, the header of a client that has logged in.
    address = lab.nodes["dead-dns"].namespace.address
    heads = [request for request in registry.received if request.client == address and request.method == "HEAD"]
    heads_with_secret = [request for request in heads if request.headers.get("HTTP_AUTHORIZATION") == MEMBER]
    assert len(heads_with_secret) == 1  # the pod's own pull


def a_slow_name_server_is_no_outage_even_with_stale_tags(lab: Lab, registry: ScriptedRegistry) -> None:
    """For a tag in `--stale-tags`, the mirror serves the old image when the kubelet retries a failed pull.

    The hosts.toml lists the registry with a `dial_timeout` of 7 s, then the mirror again, and then the registry without
    that limit. Here the lookup takes 8 s, so even a pull with the right secret comes back to the mirror, as if it had
    failed. The pull must still go on to the registry.
    """
    # With `basic` in its name, the repository demands the password. `STALE` puts its tags into `--stale-tags`.
    tag = PodsOfMovedTag(lab, registry, node="slow-dns", repository=f"basic-{STALE}")

    assert tag.start_pod(_WRONG_LOGIN, LOGIN) == "new"

    time.sleep(MIN_RETRY_DELAY_S)  # so that the mirror takes the next pull for the kubelet's retry
    assert tag.start_pod(_WRONG_LOGIN, LOGIN) == "new"


# --- A registry that never responds is down, so the pod gets the holder's old image


def dropped_packets_are_an_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    tag = PodsOfMovedTag(lab, registry, node="usual")
    lab.upstream.namespace.drop_incoming("tcp", registry.port)

    # The first pull discovers the outage, and the second begins while the outage is known.
    for ordinal in ("first", "second"):
        began_at = time.monotonic()
        assert tag.start_pod(LOGIN) == "old"
        print(f"dropped packets: the {ordinal} pull took {time.monotonic() - began_at:.0f} s")


def a_hang_is_an_outage_until_it_ends(lab: Lab, registry: ScriptedRegistry) -> None:
    """A check of a hanging registry takes longer than containerd waits for the mirror's response.

    So the mirror keeps the pod's request alive with redirects until the check has ended.
    """
    tag = PodsOfMovedTag(lab, registry, node="usual")

    registry.login_faults[_NO_AUTHORIZATION] = HANG
    assert tag.start_pod(LOGIN) == "old"

    registry.login_faults.clear()
    assert tag.start_pod(LOGIN) == "new"


def a_hang_after_the_login_is_an_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    tag = PodsOfMovedTag(lab, registry, node="usual")
    registry.login_faults[MEMBER] = HANG  # only requests with the token of a successful login hang

    assert tag.start_pod(LOGIN) == "old"


def a_caches_long_sync_is_an_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    """A pull-through cache like zot responds for a tag only after it has copied the image, which looks like a hang."""
    tag = PodsOfMovedTag(lab, registry, node="usual", repository="public")
    registry.faults["/manifests/main"] = HANG

    assert tag.start_pod(_NO_LOGIN) == "old"


# --- In a strict repository, a hang fails the pull instead


def a_long_sync_fails_the_pull_of_a_strict_repository(lab: Lab, registry: ScriptedRegistry) -> None:
    """The docs recommend `--strict-registry` for such a cache, so that a retry after the sync gets the new image."""
    node = lab.nodes["usual"]
    name, old = registry.push(_STRICT_REPOSITORY, "old")
    pull_and_share_blobs(lab.nodes["holder"], name, old, with_node=node)
    _, new = registry.push(_STRICT_REPOSITORY, "new")

    # The mirror makes a short check to explain the pod's error. That check times out, but a slow image verifier in
    # containerd would have the same effect. So the error only lists possible causes.
    registry.faults["/manifests/main"] = HANG
    assert "proxy or timeout" in try_pull(node, name, _NO_LOGIN, _PULL_TIMEOUT_S).message

    # The cache has finished its copy.
    registry.faults.clear()
    assert try_pull(node, name, _NO_LOGIN).image_id == new.config.digest


# --- The test, which must list each scenario


@pytest.mark.containerd("containerd-1.7", "containerd-2.4")
def test_slow_and_silent_registries(shared_lab: Lab, release: Release) -> None:
    scenarios = [
        a_dead_first_address_is_no_outage,
        a_slow_connection_admits_no_pod_without_a_secret,
        a_dead_name_server_is_no_outage,
        a_slow_name_server_is_no_outage_even_with_stale_tags,
        dropped_packets_are_an_outage,
    ]
    if release.label == "containerd-2.4":  # before 2.3, the pod's own request would wait for ever
        scenarios += [
            a_hang_is_an_outage_until_it_ends,
            a_hang_after_the_login_is_an_outage,
            a_caches_long_sync_is_an_outage,
            a_long_sync_fails_the_pull_of_a_strict_repository,
        ]

    def run_with_own_registry(scenario: Callable[[Lab, ScriptedRegistry], None]) -> None:
        with ScriptedRegistry(shared_lab) as registry:
            # `-d` is the option of iptables for the destination, so the registry's usual address still works.
            shared_lab.upstream.namespace.drop_incoming("tcp", registry.port, "-d", _DEAD_ADDRESS)
            scenario(shared_lab, registry)

    at_once(run_with_own_registry, scenarios)
