"""A slow registry still decides what a tag means and who may pull, while the peers bridge a silent one.

In each scenario, a *holder* has a tag's old image, and the tag has since moved. A pod on another node then gets the new
image if the registry has resolved the tag, and the old one if its mirror has found an outage. To find out, the mirror
lets containerd send a request of its own, a *check*.

Only containerd's own time limits tell a slow registry from a silent one, so each scenario has to wait for them. To save
time, all scenarios run at once, each with a registry of its own.
"""

import time
from collections.abc import Callable, Iterator

import pytest

from app.upstream.decision import MIN_RETRY_DELAY_S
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
#: This repository is in `--strict-registry`, so the mirrors never resolve its tags.
_STRICT_REPOSITORY = "public-strict"
_NO_LOGIN = ""
_WRONG_LOGIN = "puller:wrong"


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
    """The holder, the node `usual`, and three nodes that are slow to reach the registry, each in another way."""
    with chart_lab(release, ("holder", "usual", "two-addresses", "dead-dns", "slow-dns")) as lab:
        registry_host = lab.upstream.namespace
        run("ip", "-n", registry_host.name, "address", "add", f"{_DEAD_ADDRESS}/24", "dev", "eth0")
        registry_host.drop_incoming("udp", 53)  # DNS

        usual_hosts = (lab.directory / "hosts").read_text()
        replace_etc_file(lab, lab.nodes["two-addresses"], "hosts", f"{_DEAD_ADDRESS} {HOST}\n{usual_hosts}")
        ask_dead_name_server_first(lab, lab.nodes["dead-dns"], options="attempts:1")
        ask_dead_name_server_first(lab, lab.nodes["slow-dns"], options="timeout:8 attempts:1")

        for node in lab.nodes.values():
            node.rykte.options += (f"--strict-registry={HOST}/{_STRICT_REPOSITORY}",)
        install_mirrors(lab)
        yield lab


class MovedTag:
    """A tag whose old image the holder has, and a node whose pods use that tag."""

    def __init__(self, lab: Lab, registry: ScriptedRegistry, *, node: str, repository: str = "private") -> None:
        self._node = lab.nodes[node]
        self._name, self._versions_by_image_id = move_tag(registry, repository, lab.nodes["holder"], self._node)

    def start_pod(self, *logins: str) -> str:
        """Start a pod with these secrets, and return what it gets: `new`, `old` or `error`."""
        outcome = start_pod(self._node, self._name, logins, _PULL_TIMEOUT_S)
        return self._versions_by_image_id[outcome.image_id]


def a_dead_first_address_is_no_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    """Each connection takes 15 s, after which Go tries the second address."""
    tag = MovedTag(lab, registry, node="two-addresses")

    assert tag.start_pod(LOGIN) == "new"


def a_dead_first_address_lets_no_pod_without_a_secret_in(lab: Lab, registry: ScriptedRegistry) -> None:
    tag = MovedTag(lab, registry, node="two-addresses")

    assert tag.start_pod(_NO_LOGIN) == "error"


def a_dead_name_server_is_no_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    """The lookup takes the resolver's usual 5 s. That is no failure, so no check gets the pod's secret."""
    tag = MovedTag(lab, registry, node="dead-dns")

    assert tag.start_pod(LOGIN) == "new"

    address = lab.nodes["dead-dns"].namespace.address
    heads = [request for request in registry.received if request.client == address and request.method == "HEAD"]
    heads_with_secret = [request for request in heads if request.headers.get("HTTP_AUTHORIZATION") == MEMBER]
    assert len(heads_with_secret) == 1  # that of the pod's own pull


def a_slow_name_server_is_no_outage_even_with_stale_tags(lab: Lab, registry: ScriptedRegistry) -> None:
    """The mirror has added a copy of the registry's entry to hosts.toml, with a `dial_timeout`.

    The lookup takes longer than that, so even the right secret fails at the copy.
    """
    tag = MovedTag(lab, registry, node="slow-dns", repository=f"basic-{STALE}")

    assert tag.start_pod(_WRONG_LOGIN, LOGIN) == "new"

    time.sleep(MIN_RETRY_DELAY_S)  # so that the mirror takes the next pull for the kubelet's retry
    assert tag.start_pod(_WRONG_LOGIN, LOGIN) == "new"


def dropped_packets_are_an_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    tag = MovedTag(lab, registry, node="usual")
    lab.upstream.namespace.drop_incoming("tcp", registry.port)

    for ordinal in ("first", "second"):
        began_at = time.monotonic()
        assert tag.start_pod(LOGIN) == "old"
        print(f"dropped packets: the {ordinal} pull took {time.monotonic() - began_at:.0f} s")


def a_hang_is_an_outage_until_it_ends(lab: Lab, registry: ScriptedRegistry) -> None:
    """The check outlasts containerd's wait for the mirror, so the request survives only by the mirror's redirects."""
    tag = MovedTag(lab, registry, node="usual")

    registry.login_faults[_NO_LOGIN] = HANG
    assert tag.start_pod(LOGIN) == "old"

    registry.login_faults.clear()
    assert tag.start_pod(LOGIN) == "new"


def a_hang_after_the_login_is_an_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    tag = MovedTag(lab, registry, node="usual")
    registry.login_faults[MEMBER] = HANG

    assert tag.start_pod(LOGIN) == "old"


def a_long_sync_is_an_outage(lab: Lab, registry: ScriptedRegistry) -> None:
    """A cache like zot responds for a tag only when it has synced the image. By default, that counts as a hang."""
    tag = MovedTag(lab, registry, node="usual", repository="public")
    registry.faults["/manifests/main"] = HANG

    assert tag.start_pod(_NO_LOGIN) == "old"


def a_long_sync_fails_the_pull_of_a_strict_repository(lab: Lab, registry: ScriptedRegistry) -> None:
    """tags.md recommends `--strict-registry` for such a cache, so that a retry after the sync gets the new image."""
    node = lab.nodes["usual"]
    name, old = registry.push(_STRICT_REPOSITORY, "old")
    pull_and_share_blobs(lab.nodes["holder"], name, old, with_node=node)
    _, new = registry.push(_STRICT_REPOSITORY, "new")

    # The short check for the pod's error can't tell one hanging tag from a slow verifier, so only the hint is left.
    registry.faults["/manifests/main"] = HANG
    assert "proxy or timeout" in try_pull(node, name, _NO_LOGIN, _PULL_TIMEOUT_S).message

    registry.faults.clear()
    assert try_pull(node, name, _NO_LOGIN).image_id == new.config.digest


@pytest.mark.containerd("containerd-1.7", "containerd-2.4")
def test_slow_and_silent_registries(shared_lab: Lab, release: Release) -> None:
    scenarios = [
        a_dead_first_address_is_no_outage,
        a_dead_first_address_lets_no_pod_without_a_secret_in,
        a_dead_name_server_is_no_outage,
        a_slow_name_server_is_no_outage_even_with_stale_tags,
        dropped_packets_are_an_outage,
    ]
    if release.label == "containerd-2.4":  # before 2.3, the pod's own request would wait for ever
        scenarios += [
            a_hang_is_an_outage_until_it_ends,
            a_hang_after_the_login_is_an_outage,
            a_long_sync_is_an_outage,
            a_long_sync_fails_the_pull_of_a_strict_repository,
        ]

    def run_with_own_registry(scenario: Callable[[Lab, ScriptedRegistry], None]) -> None:
        with ScriptedRegistry(shared_lab) as registry:
            shared_lab.upstream.namespace.drop_incoming("tcp", registry.port, "-d", _DEAD_ADDRESS)
            scenario(shared_lab, registry)

    at_once(run_with_own_registry, scenarios)
