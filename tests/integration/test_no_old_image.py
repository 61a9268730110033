"""A request can fail although the registry works. The pod must then not get an outdated image from another node.

The mirror normally leaves tags to the registry. By default, only in an outage does it answer with the image that a peer
has under the tag. To be sure of an outage, it runs registry checks until the failures have lasted for `MIN_OUTAGE_S`.
These tests cause failures that only resemble an outage, such as a single 503 or a wrong pull secret.

Two options matter here. For a tag in `--stale-tags`, the kubelet's retry of a failed pull may get the peer's image
without an outage. A strict registry (`--strict-registry`) must decide each pull even in a real outage, however a tenant
spells its name.

The node `holder` has the images, and `node` pulls. `try_pull` sends the right secret by default, and its `image_id`
is the digest of the image's config. A test's cases mostly wait, so they run at the same time.
"""

import shutil
import time
from collections.abc import Iterator, Sequence
from itertools import product

import pytest

from app.names.decision import MIN_RETRY_DELAY_S
from app.outages.health import MIN_OUTAGE_S
from lab.nodes.containerd import Release
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until_equal
from tests.integration.chart_nodes import (
    chart_lab,
    finished_pulls,
    install_mirrors,
    move_tag,
    pull_and_share,
    pull_and_share_blobs,
    try_pull,
)
from tests.integration.scripted import GUEST, HOST, MEMBER, STALE, Received, ScriptedRegistry, at_once

#: A public repository gives every check a digest, and a private one only a check with the right secret. The last two
#: are in `--stale-tags`.
REPOSITORIES = "public", "private", f"public-{STALE}", f"private-{STALE}"
#: This repository is in `--strict-registry`, with all below it. The registry demands a login for it.
_STRICT = "private-strict"
#: After this pause, the mirror takes a pull for the kubelet's retry, which `--stale-tags` allows it to resolve.
_BACK_OFF_S = MIN_RETRY_DELAY_S + 1
#: After this pause, failures have lasted long enough for an outage.
_LONGER_THAN_AN_OUTAGE_S = MIN_OUTAGE_S + 2
_PROXY_PORT = 5999
#: containerd reaches these registries only by their hosts.toml: Docker Hub through a proxy, and the other without TLS.
_SERVERS = {"docker.io": f"https://{HOST}:{_PROXY_PORT}", HOST: f"http://{HOST}"}
#: Harbor responds with this status if a policy blocks an image.
_BLOCKED = 412
#: The `image_id` of a pull that has failed.
_NO_IMAGE = ""
_NO_SECRET = ""


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Two running nodes, for which the repository `_STRICT` is strict at Docker Hub and at `HOST`."""
    with chart_lab(release, ("holder", "node")) as lab:
        # Nobody listens at this address. Without it, each request to Docker Hub would wait for a name server.
        with (lab.directory / "hosts").open("a") as etc_hosts:
            etc_hosts.write("127.0.0.2 docker.io registry-1.docker.io\n")
        for node in lab.nodes.values():
            for name, server in _SERVERS.items():
                node.rykte.options += (f"--strict-registry={name}/{_STRICT}",)
                directory = node.containerd.certs_dir / name
                directory.mkdir()
                (directory / "hosts.toml").write_text(f'server = "{server}"\n[host."{server}"]\n')
        install_mirrors(lab)
        yield lab


def assert_refused_without_secret(node: Node, full_repository: str, image: Image) -> None:
    """Assert that pulls by digest and by tag fail, at first and also when the failures amount to an outage."""
    for pause_s in 0, _LONGER_THAN_AN_OUTAGE_S:
        time.sleep(pause_s)
        for name in f"{full_repository}@{image.digest}", f"{full_repository}:main":
            assert not try_pull(node, name, login=_NO_SECRET).ok, name
    assert not node.has_file(image.digest)


def check_wrong_secrets_before_the_right_one(lab: Lab, registry: ScriptedRegistry, repository: str) -> None:
    """Three pods start one after another. The kubelet tries their secrets in turn, and only the last one is right."""
    holder, node = lab.nodes.values()
    name, old = registry.push(repository, "old")
    pull_and_share(holder, name, old, with_node=node)

    for pod, pause_s in enumerate((0, _BACK_OFF_S, _BACK_OFF_S)):
        time.sleep(pause_s)
        _, new = registry.push(repository, f"new-{pod}")
        assert try_pull(node, name, "team-a:other").image_id == _NO_IMAGE, name
        assert try_pull(node, name, "team-b:expired").image_id == _NO_IMAGE, name
        assert try_pull(node, name, LOGIN).image_id == new.config.digest, name

    # The mirror does not count the refused secrets as failed pulls.
    assert {state for state, _problem in finished_pulls(node, name)} == {"done"}, name


def check_a_single_503(lab: Lab, registry: ScriptedRegistry, repository: str) -> None:
    """The registry fails one request of each of two pulls. containerd then repeats the request at its last host."""
    holder, node = lab.nodes.values()
    name, old = registry.push(repository, "old")
    pull_and_share(holder, name, old, with_node=node)

    for pod, pause_s in enumerate((0, _BACK_OFF_S)):
        time.sleep(pause_s)
        _, new = registry.push(repository, f"new-{pod}")
        registry.single_faults["/manifests/main"] = 503
        assert try_pull(node, name).image_id == new.config.digest, name
        assert not registry.single_faults, "the pull has met the fault"


def check_a_closed_port(lab: Lab, registry: ScriptedRegistry, repository: str) -> None:
    """A tenant without a secret names a port at which the registry's host refuses connections, as in an outage."""
    holder, node = lab.nodes.values()
    name, image = registry.push(repository)
    pull_and_share_blobs(holder, name, image, with_node=node)
    closed_port = f"{HOST}:1"
    node.rykte.add_to_containerd(closed_port)  # as in production, each registry that is used gets a hosts.toml

    assert_refused_without_secret(node, f"{closed_port}/{repository}", image)


def check_an_outage_behind_the_login(lab: Lab, registry: ScriptedRegistry, repository: str) -> None:
    """The registry responds 503 to a right secret, which may be its way to block an image."""
    holder, node = lab.nodes.values()
    name, image = registry.push(repository)
    pull_and_share_blobs(holder, name, image, with_node=node)
    # `MEMBER` is the token that the registry gives for the right secret.
    registry.login_faults[MEMBER] = 503

    assert not try_pull(node, name).ok
    time.sleep(_LONGER_THAN_AN_OUTAGE_S)
    assert not try_pull(node, name).ok


def test_a_failure_that_only_resembles_an_outage_gives_no_image_from_a_peer(shared_lab: Lab) -> None:
    """Each `check_` function above is a scenario. Each case has a registry of its own, so their faults don't mix."""
    cases = [
        *product([check_wrong_secrets_before_the_right_one, check_a_single_503], REPOSITORIES),
        (check_a_closed_port, _STRICT),
        (check_an_outage_behind_the_login, _STRICT),
    ]

    def run_case(number: int) -> None:
        check_scenario, repository = cases[number]
        with ScriptedRegistry(shared_lab) as registry:
            check_scenario(shared_lab, registry, repository)

    at_once(run_case, range(len(cases)))


def test_checks_that_always_fail(shared_lab: Lab) -> None:
    """Each check fails, since the registry responds 503 to guests. Pods with the right secret get the new image."""
    holder, node = shared_lab.nodes.values()
    cases = list(product(("private", f"private-{STALE}"), ("own hosts.toml", "only _default")))

    def run_case(case: tuple[str, str]) -> None:
        repository, layout = case
        with ScriptedRegistry(shared_lab) as registry:
            if layout == "only _default":
                shutil.rmtree(node.containerd.certs_dir / registry.name)
            name, result_by_id = move_tag(registry, repository, holder, node)

            # A guest is a client without a secret. The mirror checks as a guest first, and takes the registry for down.
            registry.login_faults[GUEST] = 503
            try_pull(node, name, login=_NO_SECRET)  # this failure starts the checks
            wait_until_equal(
                f"the state of the registry with {case}",
                lambda: node.rykte.api("status")["registries"].get(registry.name),
                "down",
                timeout_s=60,
            )

            # This pull has the right secret, so the registry answers it, whatever the checks have found.
            assert result_by_id[try_pull(node, name).image_id] == "new", case

    at_once(run_case, cases)


def test_other_spellings_of_a_strict_registry(shared_lab: Lab) -> None:
    """Another spelling of the host reaches nothing, but that outage opens no image to a tenant without a secret."""
    holder, node = shared_lab.nodes.values()
    with (
        ScriptedRegistry(shared_lab, port=_PROXY_PORT) as hub_proxy,
        ScriptedRegistry(shared_lab, certificate=None, port=80) as without_tls,
    ):
        registries = {"docker.io": hub_proxy, HOST: without_tls}
        hosts_and_spellings = [
            ("docker.io", "DOCKER.IO"),
            ("docker.io", "docker.io:443"),
            ("docker.io", "registry-1.docker.io"),
            (HOST, HOST.upper()),
            (HOST, f"{HOST}:443"),
        ]

        def run_case(number: int) -> None:
            host, spelling = hosts_and_spellings[number]
            repository = f"{_STRICT}/private-{number}"
            _, image = registries[host].push(repository)
            node.rykte.add_to_containerd(spelling)  # `watch-hosts` gives each spelling a file
            pull_and_share_blobs(holder, f"{host}/{repository}:main", image, with_node=node)

            # Under the other spelling, the pulls fail. Under the usual name and with the secret, the image is there.
            assert_refused_without_secret(node, f"{spelling}/{repository}", image)
            assert try_pull(node, f"{host}/{repository}@{image.digest}").image_id == image.config.digest

        at_once(run_case, range(len(hosts_and_spellings)))


def request_kinds(requests: Sequence[Received], repository: str) -> set[str]:
    """Return the kinds of the requests for this repository, such as `HEAD manifests` and `GET blobs`."""
    own_requests = [request for request in requests if f"/v2/{repository}/" in request.path]
    return {f"{request.method} {request.path.split('/')[-2]}" for request in own_requests}


def test_a_strict_registry_sees_each_pull(shared_lab: Lab) -> None:
    """Under each name, by tag and by digest, the registry can block a pull. An allowed pull gets a peer's layers."""
    holder, node = shared_lab.nodes.values()
    via_mirror_address = f"127.0.0.1:{REGISTRY_PORT}/{HOST}"
    with ScriptedRegistry(shared_lab, port=443) as registry:
        cases = list(product((registry.name, HOST.upper(), via_mirror_address), ("by tag", "by digest")))

        def run_case(number: int) -> None:
            spelling, how = cases[number]
            repository = f"{_STRICT}/seen-{number}"
            usual_name, image = registry.push(repository)
            pull_and_share_blobs(holder, usual_name, image, with_node=node)
            name = f"{spelling}/{repository}:main" if how == "by tag" else f"{spelling}/{repository}@{image.digest}"

            start = len(registry.received)
            registry.faults[f"/{repository}/manifests/"] = _BLOCKED
            assert not try_pull(node, name).ok, name
            requests_while_blocked = request_kinds(registry.received[start:], repository)
            assert not node.has_file(image.digest), name

            start = len(registry.received)
            del registry.faults[f"/{repository}/manifests/"]
            allowed_pull = try_pull(node, name)
            requests_while_allowed = request_kinds(registry.received[start:], repository)

            # Under the mirror's address, the mirror is containerd's only host, so both pulls may fail there.
            if spelling != via_mirror_address:
                assert "HEAD manifests" in requests_while_blocked, name
                assert allowed_pull.ok, name
            if allowed_pull.ok:
                assert "GET manifests" in requests_while_allowed, name
            # A peer sends layers only under the spelling that it has them from.
            assert ("GET blobs" in requests_while_allowed) == (spelling == HOST.upper()), name

        at_once(run_case, range(len(cases)))
