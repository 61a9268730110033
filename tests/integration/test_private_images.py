"""A pod gets an image from other nodes only if the registry gives it to that pod, or has done so before an outage.

While the registry works, it approves each pull, and the peers only carry the layers. While it fails, a pod needs a
grant for this very image.

The owner's pod pulls on the node `holder`, by default with the secret `LOGIN`. Then another pod tries on `node`, or on
`outsider`, which is in another node pool. A repository with `private` in its name needs the token `MEMBER`.

Each test has a registry of its own. When that fails, a node's first pull waits 10 s for the proof of the outage.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import gevent
import pytest
from gevent.event import Event

from app.oci.platform import own_platform
from lab.nodes.containerd import Release
from lab.nodes.cri import Call
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration.chart_nodes import chart_lab, finished_pulls, is_containerd_1, try_pull
from tests.integration.owners_cluster import (
    POOLS,
    OwnersCluster,
    by_digest,
    wait_until_open,
    wait_until_some_secret_is_granted,
)
from tests.integration.partial_downloads import wait_for_partial_download
from tests.integration.scripted import CLOSE, HOST, MEMBER, Received, ScriptedRegistry, at_once

NO_SECRET = ""
WRONG = "puller:wrong"
#: The registry knows this secret, but gives it no private image.
TENANT = "tenant:right"
#: The tag of this repository is in `--immutable-tags`.
IMMUTABLE = "private-immutable"
ARCHITECTURE = own_platform().partition("/")[2]
#: Harbor responds with this status if a policy blocks an image.
BLOCKED = 412


@dataclass(frozen=True)
class EarlierImage:
    """An image that the holder has pulled before the install. Its registry refuses connections by now."""

    name: str
    image: Image

    @property
    def by_digest(self) -> str:
        return by_digest(self.name, self.image.digest)


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with chart_lab(release, list(POOLS)) as lab:
        for node in lab.nodes.values():
            node.rykte.options += ("--immutable-tags", f"/{IMMUTABLE}:main$")
        lab.start_containerds()
        yield lab

        for node in lab.nodes.values():
            node.rykte.watch_hosts.kill()  # a stop would restore each of the many files


@pytest.fixture(scope="module")
def unstarted_cluster(shared_lab: Lab) -> OwnersCluster:
    return OwnersCluster(shared_lab)


@pytest.fixture(scope="module")
def earlier_images(unstarted_cluster: OwnersCluster, release: Release) -> dict[str, EarlierImage]:
    """Let the holder pull three images, and then install Rykte. Wait until the mirrors have checked the images."""
    cluster = unstarted_cluster
    with cluster.new_registry() as registry, cluster.new_registry() as behind_header:
        # The nodes of one pool send a header, for which this registry gives them all images.
        for node in cluster.holder, cluster.node:
            directory = node.containerd.certs_dir / behind_header.name
            directory.mkdir()
            (directory / "hosts.toml").write_text(f'header.Authorization = "{MEMBER}"\n[host]\n')

        images = {
            "public": EarlierImage(*registry.push("public")),
            "private": EarlierImage(*registry.push("private")),
            "behind a header": EarlierImage(*behind_header.push("private")),
        }
        for label, earlier in images.items():
            assert try_pull(cluster.holder, earlier.name, LOGIN if label == "private" else NO_SECRET).ok

        cluster.install()
        for earlier in images.values():
            cluster.wait_until_shared(earlier.name, earlier.image)
        if not is_containerd_1(release):
            wait_until_open(images["public"].name, to="everybody", at=cluster.outsider)
            wait_until_open(images["behind a header"].name, to="pool", at=cluster.node)
    return images


@pytest.fixture
def owners(unstarted_cluster: OwnersCluster, earlier_images: dict[str, EarlierImage]) -> OwnersCluster:
    """The cluster after the install."""
    return unstarted_cluster


@pytest.fixture
def registry(owners: OwnersCluster) -> Iterator[ScriptedRegistry]:
    with owners.new_registry() as registry:
        registry.tokens[TENANT] = "tenant"
        yield registry


def assert_gets(node: Node, name: str, image: Image, login: str) -> None:
    outcome = try_pull(node, name, login)
    assert outcome.image_id == image.config.digest, (node.name, name, outcome)


def assert_refused(node: Node, name: str, image: Image, login: str) -> None:
    """Assert that the pull fails, and leaves no layer of the image on the node."""
    outcome = Call(node.containerd.socket, "PullImage", name, timeout_s=60, login=login).outcome()
    assert not outcome.ok, (node.name, name, login)
    assert not node.has_file(image.layers[0].digest), (node.name, name, login)


def assert_lacks_grant(node: Node, name: str, image: Image, login: str) -> None:
    """Assert that the pull is refused, and that nothing but a grant was missing."""
    assert_refused(node, name, image, login)
    wait_until(
        f"{node.name} lists a pull of {name} that lacked a grant",
        lambda: finished_pulls(node, name),
        satisfies=lambda pulls: any("grant" in str(problem) for _state, problem in pulls),
    )


def requests_of(node: Node, registry: ScriptedRegistry) -> set[str]:
    """Return the node's requests with the owner's token, such as `GET sha256:…`."""
    own = [request for request in registry.received if request.client == node.namespace.address]
    approved = [request for request in own if request.headers.get("HTTP_AUTHORIZATION") == MEMBER]
    return {f"{request.method} {request.path.rpartition('/')[2]}" for request in approved}


# -- the registry works: it approves each pull ----------------------------------


@pytest.mark.parametrize("by_tag", [True, False], ids=["by tag", "by digest"])
def test_the_registry_sends_the_manifest_and_a_peer_the_rest(
    owners: OwnersCluster, registry: ScriptedRegistry, by_tag: bool
) -> None:
    name, image = registry.push("private")
    owners.hold(name, image)

    assert_gets(owners.node, name if by_tag else by_digest(name, image.digest), image, LOGIN)

    reference = "main" if by_tag else image.digest
    assert requests_of(owners.node, registry) == {f"HEAD {reference}", f"GET {image.digest}"}


def test_a_digest_needs_the_right_secret_also_on_the_holder(owners: OwnersCluster, registry: ScriptedRegistry) -> None:
    tag, image = registry.push("private")
    name = by_digest(tag, image.digest)
    owners.hold(tag, image)

    for login in NO_SECRET, WRONG, TENANT:
        assert_refused(owners.node, name, image, login)
        assert not try_pull(owners.holder, name, login).ok


@pytest.mark.parametrize("status", [pytest.param(404, id="deleted"), pytest.param(BLOCKED, id="blocked")])
def test_the_owner_gets_no_digest_that_the_registry_refuses(
    owners: OwnersCluster, registry: ScriptedRegistry, status: int
) -> None:
    name, image = registry.push("private")
    owners.hold(name, image)

    registry.faults[image.digest] = status

    assert_refused(owners.node, by_digest(name, image.digest), image, LOGIN)


@pytest.mark.parametrize("status", [pytest.param(BLOCKED, id="blocked"), pytest.param(429, id="rate limit")])
def test_a_pull_fails_if_the_registry_refuses_the_manifest_below_an_index(
    owners: OwnersCluster, registry: ScriptedRegistry, status: int
) -> None:
    name, image = registry.push("private", only_for=ARCHITECTURE)
    owners.hold(name, image)

    registry.faults[image.digest] = status

    assert_refused(owners.node, name, image, LOGIN)


def test_a_rate_limit_opens_no_digest(owners: OwnersCluster, registry: ScriptedRegistry) -> None:
    """The owner's secret may be revoked by now, and Docker Hub responds 429 after failed logins."""
    name, image = registry.push("private")
    owners.hold(name, image)

    registry.login_faults[""] = 429

    for login in NO_SECRET, WRONG, TENANT, LOGIN:
        assert_refused(owners.node, by_digest(name, image.digest), image, login)


def test_a_tenant_gets_nothing_by_naming_another_host(owners: OwnersCluster, registry: ScriptedRegistry) -> None:
    """Neither the mirror's own address leads past the registry, nor a closed port, which looks like an outage."""
    name, image = registry.push("private")
    owners.hold(name, image)
    closed_port = owners.new_registry().name

    for host in f"127.0.0.1:{REGISTRY_PORT}/{registry.name}", closed_port, HOST:
        assert_refused(owners.node, f"{host}/private@{image.digest}", image, NO_SECRET)


# -- the registry works: content stays in its repository ------------------------
# A tenant who knows a private image's digests can list them in a manifest of its own, without having the layers.


def test_a_tenants_repository_gets_no_private_layer(owners: OwnersCluster, registry: ScriptedRegistry) -> None:
    name, image = registry.push("private")
    owners.hold(name, image)

    tenants_name = registry.push_manifest("tenant", image.manifest)

    assert_refused(owners.node, tenants_name, image, TENANT)


def test_the_same_path_at_a_tenants_port_gets_no_private_layer(
    owners: OwnersCluster, registry: ScriptedRegistry
) -> None:
    """containerd's own labels leave out the port, so they take both repositories for one."""
    name, image = registry.push("private")
    owners.hold(name, image)

    with owners.new_registry() as tenants_registry:
        tenants_registry.tokens[TENANT] = "member"
        tenants_name = tenants_registry.push_manifest("private", image.manifest)

        assert_refused(owners.node, tenants_name, image, TENANT)


def test_an_index_that_was_planted_on_the_holder_opens_no_later_image(
    owners: OwnersCluster, registry: ScriptedRegistry
) -> None:
    """The tenant's index lists the private manifest for a platform that nobody downloads."""
    name, image = registry.push("private")
    _, decoy = registry.push("tenant")
    tenants_name = registry.push_index("tenant", {ARCHITECTURE: decoy.manifest, "s390x": image.manifest})
    owners.hold(tenants_name, decoy, TENANT)
    owners.hold(name, image)

    registry.push_manifest("tenant", image.manifest)

    assert_refused(owners.node, tenants_name, image, TENANT)


def test_a_tenant_gets_no_layer_that_is_still_being_downloaded(
    owners: OwnersCluster, registry: ScriptedRegistry
) -> None:
    name, image = registry.push("private", layer_bytes=16 * MEBIBYTE)
    # The tenant can write the config itself, from the layer's digest.
    tenants_name = registry.push_manifest("tenant", image.manifest)
    registry.push_blob("tenant", image.config)
    link = owners.lab.upstream.namespace
    link.slow_down(megabit_per_s=4)  # the layer would take more than 30 s
    owners_pull = Call(owners.holder.containerd.socket, "PullImage", name, timeout_s=120, login=LOGIN)
    try:
        wait_for_partial_download(owners.holder, more_than_bytes=MEBIBYTE, timeout_s=30)

        assert_refused(owners.node, tenants_name, image, TENANT)
        assert not owners_pull.is_done()
    finally:
        link.full_speed()
        owners_pull.outcome()


# -- the registry fails: a pod needs a grant ------------------------------------


def fail_before_the_login(registry: ScriptedRegistry) -> None:
    registry.login_faults[""] = 503


def fail_behind_the_login(registry: ScriptedRegistry) -> None:
    registry.login_faults[MEMBER] = 503


def close_connections(registry: ScriptedRegistry) -> None:
    registry.login_faults[""] = CLOSE


@pytest.mark.parametrize("fail", [fail_before_the_login, fail_behind_the_login, close_connections])
def test_in_an_outage_only_the_secret_that_has_pulled_the_digest_gets_it(
    owners: OwnersCluster, registry: ScriptedRegistry, fail: Callable[[ScriptedRegistry], None]
) -> None:
    tag, image = registry.push("private")
    name = by_digest(tag, image.digest)
    owners.hold(tag, image)
    assert not try_pull(owners.holder, tag, TENANT).ok  # an attempt on the holder must earn nothing

    fail(registry)

    for login in NO_SECRET, WRONG, TENANT:
        assert_refused(owners.node, name, image, login)
    assert_gets(owners.node, name, image, LOGIN)


def test_in_an_outage_a_tag_needs_a_grant_for_its_latest_image(
    owners: OwnersCluster, registry: ScriptedRegistry
) -> None:
    """The owner has replaced its secret. The old one has a grant for the old image, which another node still has."""
    replaced = "puller:replaced"
    registry.tokens[replaced] = "member"
    name, old = registry.push("private", "old")
    assert_gets(owners.outsider, name, old, replaced)
    _, new = registry.push("private", "new")
    owners.hold(name, new)

    fail_before_the_login(registry)

    at_once(lambda login: assert_lacks_grant(owners.node, name, new, login), [NO_SECRET, replaced])
    assert_gets(owners.node, name, new, LOGIN)


def test_a_grant_outlasts_a_restart_of_the_holders_mirror(owners: OwnersCluster, registry: ScriptedRegistry) -> None:
    name, image = registry.push("private")
    owners.hold(name, image)
    fail_before_the_login(registry)

    owners.holder.rykte.stop()
    owners.lab.start_mirrors()
    wait_until_some_secret_is_granted(name, holder=owners.holder)
    owners.wait_until_shared(name, image)

    assert_gets(owners.node, by_digest(name, image.digest), image, LOGIN)


def test_a_pull_without_a_secret_opens_the_image_to_its_pool(owners: OwnersCluster, registry: ScriptedRegistry) -> None:
    """This needs no check, so it also works with containerd 1.x."""
    name, image = registry.push("public")
    owners.hold(name, image, NO_SECRET)

    fail_before_the_login(registry)

    assert_gets(owners.node, by_digest(name, image.digest), image, NO_SECRET)


# -- grants from checks ---------------------------------------------------------
# A *check* lets containerd ask the registry for an image without a secret. containerd 1.x can't make it.


def test_a_public_image_from_before_the_install_starts_in_every_pool(
    owners: OwnersCluster, earlier_images: dict[str, EarlierImage], release: Release
) -> None:
    public = earlier_images["public"]

    assert_result = assert_lacks_grant if is_containerd_1(release) else assert_gets
    assert_result(owners.outsider, public.by_digest, public.image, NO_SECRET)


def test_a_check_with_the_nodes_header_opens_the_image_only_to_its_pool(
    owners: OwnersCluster, earlier_images: dict[str, EarlierImage], release: Release
) -> None:
    private = earlier_images["behind a header"]

    assert_lacks_grant(owners.outsider, private.by_digest, private.image, NO_SECRET)
    assert_result = assert_lacks_grant if is_containerd_1(release) else assert_gets
    assert_result(owners.node, private.by_digest, private.image, NO_SECRET)


# -- grants from the kubelet's records ------------------------------------------


def test_only_a_record_opens_a_private_image_from_before_the_install(
    owners: OwnersCluster, earlier_images: dict[str, EarlierImage]
) -> None:
    private = earlier_images["private"]
    assert_lacks_grant(owners.node, private.by_digest, private.image, LOGIN)

    owners.write_record(private.name, private.image, secrets=[LOGIN])
    wait_until_some_secret_is_granted(private.name, holder=owners.holder)

    assert_refused(owners.node, private.by_digest, private.image, NO_SECRET)
    assert_refused(owners.node, private.by_digest, private.image, WRONG)
    assert_gets(owners.node, private.by_digest, private.image, LOGIN)


def test_a_record_of_a_nodes_token_opens_the_image_only_to_its_pool(
    owners: OwnersCluster, registry: ScriptedRegistry
) -> None:
    """As with ECR, the kubelet gets another token on each node."""
    registry.tokens["node:holder"] = "member"
    tag, image = registry.push("private")
    name = by_digest(tag, image.digest)
    owners.hold(tag, image, "node:holder")
    owners.write_record(tag, image)
    wait_until_open(name, to="pool", at=owners.node)

    fail_before_the_login(registry)

    assert_lacks_grant(owners.outsider, name, image, "node:outsider")
    assert_gets(owners.node, name, image, "node:node")


# -- logins that earn no grant --------------------------------------------------


def test_a_secret_that_is_too_long_to_read_does_not_count_as_none(
    owners: OwnersCluster, registry: ScriptedRegistry
) -> None:
    overlong = f"puller:{'x' * 7000}"
    registry.tokens[overlong] = "member"
    name, image = registry.push("private")
    assert_gets(owners.holder, name, image, overlong)
    owners.wait_until_shared(name, image)

    fail_before_the_login(registry)

    assert_lacks_grant(owners.node, by_digest(name, image.digest), image, NO_SECRET)


def test_a_pull_that_an_option_has_opened_earns_nothing(owners: OwnersCluster, registry: ScriptedRegistry) -> None:
    """`--immutable-tags` gives the tag to every pod, but does not cover the digest."""
    name, image = registry.push(IMMUTABLE)
    assert_gets(owners.holder, name, image, LOGIN)
    owners.wait_until_shared(name, image)
    assert_gets(owners.outsider, name, image, TENANT)

    fail_before_the_login(registry)

    assert_lacks_grant(owners.node, by_digest(name, image.digest), image, TENANT)


def test_a_secret_that_may_read_only_the_index_earns_nothing_beside_the_owners_pull(
    owners: OwnersCluster, registry: ScriptedRegistry
) -> None:
    """The tenant's pull downloads the index, and fails at the manifest. The owner's pull then stores the image."""
    registry.tokens[TENANT] = "member-for-indexes"
    name, image = registry.push("private", only_for=ARCHITECTURE)
    tenant_has_index = Event()
    owner_has_begun = Event()

    def refuse_the_tenants_manifest_when_the_owner_has_begun(request: Received) -> None:
        authorization = request.headers.get("HTTP_AUTHORIZATION")
        if authorization == MEMBER:
            owner_has_begun.set()
        elif authorization == f"{MEMBER}-for-indexes" and request.path.endswith(image.digest):
            tenant_has_index.set()
            owner_has_begun.wait()
            registry.single_faults[image.digest] = 403

    registry.on_request = refuse_the_tenants_manifest_when_the_owner_has_begun
    tenants_pull = Call(owners.holder.containerd.socket, "PullImage", name, timeout_s=60, login=TENANT)
    wait_until("the tenant's pull asks for the manifest", tenant_has_index.is_set)
    # Both pulls may hold the manifest when the owner's requests it. Then the owner earns no grant either.
    assert_gets(owners.holder, name, image, LOGIN)
    assert not tenants_pull.outcome().ok
    owners.wait_until_shared(name, image)

    fail_before_the_login(registry)

    assert_lacks_grant(owners.node, by_digest(name, registry.digest_of("private")), image, TENANT)


def pull_with_hidden_secret(node: Node, registry: ScriptedRegistry, name: str) -> None:
    """Pull as nerdctl does, which gives its secret only to the registry, and so logs in at the mirror without one."""
    directory = node.containerd.certs_dir.with_name("ctr.d") / registry.name
    directory.mkdir(parents=True)
    (directory / "hosts.toml").write_text(
        f'[host."http://127.0.0.1:{REGISTRY_PORT}"]\nheader.Authorization = "{node.rykte.token}"\n'
        f'[host."https://{registry.name}"]\nheader.Authorization = "{MEMBER}"\nskip_verify = true\n'
    )
    snapshotter = node.containerd.snapshotter
    node.containerd.ctr("images", "pull", "--snapshotter", snapshotter, "--hosts-dir", str(directory.parent), name)


def test_the_empty_login_of_another_client_earns_nothing(owners: OwnersCluster, registry: ScriptedRegistry) -> None:
    name, image = registry.push("private")
    pull_with_hidden_secret(owners.holder, registry, name)
    owners.wait_until_shared(name, image)

    fail_before_the_login(registry)

    assert_lacks_grant(owners.node, by_digest(name, image.digest), image, NO_SECRET)


def test_the_empty_login_of_another_client_earns_nothing_beside_the_kubelets_pull(
    owners: OwnersCluster, registry: ScriptedRegistry
) -> None:
    """The other client downloads the manifest, so the only login is empty. The kubelet's pull stores the image too."""
    name, image = registry.push("private")
    client_has_manifest = Event()
    kubelet_has_begun = Event()

    def delay_the_config_until_the_kubelet_has_begun(request: Received) -> None:
        if request.path.startswith("/token"):  # the other client has its token already
            kubelet_has_begun.set()
        elif request.path.endswith(image.config.digest):
            client_has_manifest.set()
            kubelet_has_begun.wait()

    registry.on_request = delay_the_config_until_the_kubelet_has_begun
    clients_pull = gevent.spawn(pull_with_hidden_secret, owners.holder, registry, name)
    wait_until("the other client asks for the config", client_has_manifest.is_set)
    assert_gets(owners.holder, name, image, LOGIN)
    clients_pull.get()
    owners.wait_until_shared(name, image)

    fail_before_the_login(registry)

    assert_lacks_grant(owners.node, by_digest(name, image.digest), image, NO_SECRET)
