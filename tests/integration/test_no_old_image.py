"""A request can fail although the registry works. The pod must then not get the image that a peer has."""

import shutil
import time
from collections.abc import Iterator
from itertools import product

import pytest

from app.upstream.decision import MIN_RETRY_DELAY_S
from app.upstream.health import MIN_OUTAGE_S
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration.chart_nodes import (
    chart_lab,
    finished_pulls,
    install_mirrors,
    move_tag,
    pull_and_share,
    pull_and_share_blobs,
    try_pull,
)
from tests.integration.scripted import GUEST, HOST, MEMBER, STALE, ScriptedRegistry, at_once

#: A public repository gives every check a digest, and a private one only a check with the right secret.
REPOSITORIES = "public", "private", f"public-{STALE}", f"private-{STALE}"
#: After this pause, an earlier failure counts for `--stale-tags`.
_PAUSE_S = MIN_RETRY_DELAY_S + 1
_PROXY_PORT = 5999
#: This repository is in `--strict-registry`, with all below it. The registry demands a login for it.
_STRICT = "private-strict"
#: containerd reaches these registries only by their hosts.toml: Docker Hub through a proxy, and the other without TLS.
_SERVERS = {"docker.io": f"https://{HOST}:{_PROXY_PORT}", HOST: f"http://{HOST}"}


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with chart_lab(release, ("holder", "node")) as lab:
        for node in lab.nodes.values():
            node.rykte.options = *node.rykte.options, *(f"--strict-registry={each}/{_STRICT}" for each in _SERVERS)
            for name, server in _SERVERS.items():
                directory = node.containerd.certs / name
                directory.mkdir()
                (directory / "hosts.toml").write_text(f'server = "{server}"\n[host."{server}"]\n')
        install_mirrors(lab)
        yield lab


def test_failed_requests_of_a_healthy_registry(shared_lab: Lab) -> None:
    """Several secrets, a single 503, and a strict registry's closed port or failing login give no peer's image."""
    scenarios = [(each, repository) for each in (several_secrets, a_single_503) for repository in REPOSITORIES]
    scenarios += [(a_closed_port, _STRICT), (an_outage_behind_the_login, _STRICT)]

    def play(number: int) -> None:
        scenario, repository = scenarios[number]
        with ScriptedRegistry(shared_lab) as registry:
            scenario(shared_lab, registry, repository)

    at_once(play, range(len(scenarios)))


def test_checks_that_always_fail(shared_lab: Lab) -> None:
    """Each check fails, since the registry responds 503 to guests. Pods with the right secret get the new image."""
    holder, node = shared_lab.nodes.values()

    def play(case: tuple[str, bool]) -> None:
        repository, has_own_file = case
        with ScriptedRegistry(shared_lab) as registry:
            if not has_own_file:
                shutil.rmtree(node.containerd.certs / registry.name)
            name, words = move_tag(registry, repository, holder, node)
            registry.login_faults[GUEST] = 503
            try_pull(node, name, "")
            is_down = lambda: node.rykte.api("status")["registries"].get(registry.name) == "down"  # noqa: E731
            wait_until("the checks prove an outage", is_down, timeout_s=60)
            assert words[try_pull(node, name).image_id] == "new", case

    at_once(play, list(product(("private", f"private-{STALE}"), (True, False))))


def test_other_spellings_of_a_strict_registry(shared_lab: Lab) -> None:
    """Another spelling of the host reaches nothing, but that outage opens no image to a tenant without a secret."""
    holder, node = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab, port=_PROXY_PORT) as proxy, ScriptedRegistry(shared_lab, None, 80) as plain:
        cases = [(proxy, "docker.io", each) for each in ("DOCKER.IO", "docker.io:443", "registry-1.docker.io")]
        cases += [(plain, HOST, each) for each in (HOST.upper(), f"{HOST}:443")]

        def play(number: int) -> None:
            registry, own, spelling = cases[number]
            repository = f"{_STRICT}/private-{number}"
            _, image = registry.push(repository)
            if own == HOST:  # as `watch-hosts` would. For Docker Hub, each check would wait for a name server
                node.rykte.add_to_containerd(spelling)
            pull_and_share_blobs(holder, f"{own}/{repository}:main", image, with_node=node)
            for pause_s in 0, MIN_OUTAGE_S + 2:
                time.sleep(pause_s)
                for reference in f"@{image.digest}", ":main":
                    assert not try_pull(node, f"{spelling}/{repository}{reference}", "").ok, spelling
            assert not node.has_file(image.digest)
            assert try_pull(node, f"{own}/{repository}@{image.digest}").image_id == image.config.digest

        at_once(play, range(len(cases)))


def test_a_strict_registry_sees_each_pull(shared_lab: Lab) -> None:
    """Under each name, by tag and by digest, the registry can block a pull. Otherwise a peer sends the layers."""
    holder, node = shared_lab.nodes.values()
    behind_mirror = f"127.0.0.1:{REGISTRY_PORT}/{HOST}"
    with ScriptedRegistry(shared_lab, port=443) as registry:
        cases = list(product((registry.name, HOST.upper(), behind_mirror), (True, False)))

        def play(number: int) -> None:
            spelling, is_by_tag = cases[number]
            repository = f"{_STRICT}/seen-{number}"
            own_name, image = registry.push(repository)
            pull_and_share_blobs(holder, own_name, image, with_node=node)
            name = f"{spelling}/{repository}" + (":main" if is_by_tag else f"@{image.digest}")

            def pull() -> tuple[bool, set[tuple[str, str]]]:
                """Return whether the pull works, and the method and kind of its requests to the registry."""
                before = len(registry.received)
                is_ok = try_pull(node, name).ok
                requests = (each for each in registry.received[before:] if f"/v2/{repository}/" in each.path)
                return is_ok, {(each.method, each.path.split("/")[-2]) for each in requests}

            registry.faults[f"/{repository}/manifests/"] = 412
            is_ok, blocked = pull()
            assert not is_ok, name
            assert not node.has_file(image.digest), name
            del registry.faults[f"/{repository}/manifests/"]
            is_ok, allowed = pull()
            if spelling != behind_mirror:  # there, the mirror is containerd's only host, so the pull may fail
                assert ("HEAD", "manifests") in blocked, name
                assert is_ok, name
            assert not is_ok or ("GET", "manifests") in allowed, name
            assert ("GET", "blobs") not in allowed, name

        at_once(play, range(len(cases)))

        # Without the option, the mirror's own address does lead past the registry.
        name, image = registry.push("private-lenient")
        pull_and_share(holder, name, image, with_node=node)
        registry.faults["/manifests/"] = 412
        assert try_pull(node, f"{behind_mirror}/private-lenient@{image.digest}").image_id == image.config.digest


def several_secrets(lab: Lab, registry: ScriptedRegistry, repository: str) -> None:
    """Three pods start one after another. The kubelet tries their secrets in turn, and only the last one is right."""
    holder, node = lab.nodes.values()
    pull_and_share(holder, *registry.push(repository, "old"), with_node=node)
    for number, pause_s in enumerate((0, _PAUSE_S, _PAUSE_S)):
        time.sleep(pause_s)
        name, new = registry.push(repository, f"new-{number}")
        images = [try_pull(node, name, login).image_id for login in ("team-a:other", "team-b:expired", LOGIN)]
        assert images == ["", "", new.config.digest], name
    assert {state for state, _ in finished_pulls(node, name)} == {"done"}, name


def a_single_503(lab: Lab, registry: ScriptedRegistry, repository: str) -> None:
    """The registry fails one request of each pull. containerd then repeats it at its last host."""
    holder, node = lab.nodes.values()
    pull_and_share(holder, *registry.push(repository, "old"), with_node=node)
    for number, pause_s in enumerate((0, _PAUSE_S)):
        time.sleep(pause_s)
        name, new = registry.push(repository, f"new-{number}")
        registry.single_faults["/manifests/main"] = 503
        assert try_pull(node, name).image_id == new.config.digest, name
        assert not registry.single_faults


def a_closed_port(lab: Lab, registry: ScriptedRegistry, repository: str) -> None:
    """A tenant without a secret names a port at which the registry's host refuses connections, as in an outage."""
    holder, node = lab.nodes.values()
    name, image = registry.push(repository)
    pull_and_share_blobs(holder, name, image, with_node=node)
    node.rykte.add_to_containerd(f"{HOST}:1")  # as `watch-hosts` would
    for pause_s in 0, MIN_OUTAGE_S + 2:
        time.sleep(pause_s)
        for reference in f"@{image.digest}", ":main":
            assert not try_pull(node, f"{HOST}:1/{repository}{reference}", "").ok
    assert not node.has_file(image.digest)


def an_outage_behind_the_login(lab: Lab, registry: ScriptedRegistry, repository: str) -> None:
    """The registry responds 503 to a right secret, which may be its way to block an image."""
    holder, node = lab.nodes.values()
    name, image = registry.push(repository)
    pull_and_share_blobs(holder, name, image, with_node=node)
    registry.login_faults[MEMBER] = 503
    for pause_s in 0, MIN_OUTAGE_S + 2:
        time.sleep(pause_s)
        assert not try_pull(node, name).ok
