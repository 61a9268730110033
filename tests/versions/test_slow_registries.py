"""Only containerd's own time limits tell a slow registry from a silent one. Each scenario waits for those limits."""

import time
from collections.abc import Iterator

import pytest

from app.upstream.decision import MIN_RETRY_DELAY_S
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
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
_DEAD = "10.77.0.251"
_PULL_TIMEOUT_S = 240
#: This repository is in `--strict-registry`.
_STRICT = "public-strict"


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """One node finds the dead address first for the registry, and two others have it as their name server."""
    with chart_lab(release, ("holder", "usual", "two-addresses", "dead-dns", "slow-dns")) as lab:
        machine = lab.upstream.namespace
        run("ip", "-n", machine.name, "address", "add", f"{_DEAD}/24", "dev", "eth0")
        machine.drop_incoming("udp", 53)
        for node, name, text in (
            ("two-addresses", "hosts", f"{_DEAD} {HOST}\n{(lab.directory / 'hosts').read_text()}"),
            ("dead-dns", "resolv.conf", f"nameserver {_DEAD}\nsearch .\noptions attempts:1\n"),
            ("dead-dns", "nsswitch.conf", "hosts: dns files\n"),
            ("slow-dns", "resolv.conf", f"nameserver {_DEAD}\nsearch .\noptions timeout:8 attempts:1\n"),
            ("slow-dns", "nsswitch.conf", "hosts: dns files\n"),
        ):
            file = lab.directory / node / name
            file.write_text(text)
            mount = ["sh", "-c", f'mount --bind {file} /etc/{name} && exec "$@"', "sh"]
            lab.nodes[node].containerd.process.command[:0] = mount
        for each in lab.nodes.values():
            each.rykte.options = *each.rykte.options, f"--strict-registry={HOST}/{_STRICT}"
        install_mirrors(lab)
        yield lab


@pytest.mark.containerd("containerd-1.7", "containerd-2.4")
def test_slow_and_silent_registries(shared_lab: Lab, release: Release) -> None:
    """A slow registry still resolves its tags and refuses strangers, while a peer's image bridges a silent one."""
    scenarios = [a_dead_address, a_dead_address_and_no_secret, a_dead_name_server, a_slow_name_server]
    scenarios += [dropped_packets]
    if release.label == "containerd-2.4":  # before 2.3, the pod's own request would wait for ever
        scenarios += [a_hang, a_hang_behind_the_login, a_long_sync, a_long_sync_of_a_strict_repository]

    def play(number: int) -> None:
        with ScriptedRegistry(shared_lab) as registry:
            shared_lab.upstream.namespace.drop_incoming("tcp", registry.port, "-d", _DEAD)
            scenarios[number](shared_lab, registry)

    at_once(play, range(len(scenarios)))


class Workload:
    """Pods with a private image whose tag has moved since the holder has pulled it."""

    def __init__(self, lab: Lab, registry: ScriptedRegistry, node: str, repository: str = "private") -> None:
        self._node = lab.nodes[node]
        self._name, self._words = move_tag(registry, repository, lab.nodes["holder"], self._node)

    def start(self, *logins: str) -> str:
        """Start a pod with these secrets, and return what it gets: `new`, `old` or `error`."""
        return self._words[start_pod(self._node, self._name, logins, _PULL_TIMEOUT_S).image_id]


def a_dead_address(lab: Lab, registry: ScriptedRegistry) -> None:
    """Each connection takes 15 s, after which Go tries the second address."""
    assert Workload(lab, registry, "two-addresses").start(LOGIN) == "new"


def a_dead_address_and_no_secret(lab: Lab, registry: ScriptedRegistry) -> None:
    assert Workload(lab, registry, "two-addresses").start("") == "error"


def a_dead_name_server(lab: Lab, registry: ScriptedRegistry) -> None:
    """The lookup takes the resolver's usual 5 s. That is no failure, so no check gets the pod's secret."""
    assert Workload(lab, registry, "dead-dns").start(LOGIN) == "new"
    own = [each for each in registry.received if each.client == lab.nodes["dead-dns"].namespace.address]
    assert [each.headers.get("HTTP_AUTHORIZATION") for each in own if each.method == "HEAD"].count(MEMBER) == 1


def a_slow_name_server(lab: Lab, registry: ScriptedRegistry) -> None:
    """The lookup outlasts the `dial_timeout` of the registry's copy, so even the right secret fails there."""
    workload = Workload(lab, registry, "slow-dns", f"basic-{STALE}")
    for pause_s in 0, MIN_RETRY_DELAY_S:
        time.sleep(pause_s)
        assert workload.start("puller:wrong", LOGIN) == "new"


def dropped_packets(lab: Lab, registry: ScriptedRegistry) -> None:
    workload = Workload(lab, registry, "usual")
    lab.upstream.namespace.drop_incoming("tcp", registry.port)
    for pull in "first", "second":
        began_at = time.monotonic()
        assert workload.start(LOGIN) == "old"
        print(f"dropped packets: the {pull} pull took {time.monotonic() - began_at:.0f} s")


def a_hang(lab: Lab, registry: ScriptedRegistry) -> None:
    """The check outlasts containerd's wait for the mirror, so the request survives only by the mirror's redirects."""
    workload = Workload(lab, registry, "usual")
    registry.login_faults[""] = HANG
    assert workload.start(LOGIN) == "old"
    registry.login_faults.clear()
    assert workload.start(LOGIN) == "new"


def a_hang_behind_the_login(lab: Lab, registry: ScriptedRegistry) -> None:
    workload = Workload(lab, registry, "usual")
    registry.login_faults[MEMBER] = HANG
    assert workload.start(LOGIN) == "old"


def a_long_sync(lab: Lab, registry: ScriptedRegistry) -> None:
    """A cache like zot responds for a tag only when it has synced the image. By default, that counts as a hang."""
    workload = Workload(lab, registry, "usual", "public")
    registry.faults["/manifests/main"] = HANG
    assert workload.start("") == "old"


def a_long_sync_of_a_strict_repository(lab: Lab, registry: ScriptedRegistry) -> None:
    """With the value that tags.md recommends, the pull fails instead, and a retry after the sync gets the new image."""
    node = lab.nodes["usual"]
    pull_and_share_blobs(lab.nodes["holder"], *registry.push(_STRICT, "old"), with_node=node)
    name, new = registry.push(_STRICT, "new")
    registry.faults["/manifests/main"] = HANG
    # The short check for the pod's error can't tell one hanging tag from a slow verifier, so only the hint is left.
    assert "proxy or timeout" in try_pull(node, name, "", _PULL_TIMEOUT_S).message
    registry.faults.clear()
    assert try_pull(node, name, "").image_id == new.config.digest
