"""Today's mirrors share images with those of 0.1.0-rc.5, and each release can use what the other has left on a node.

Both have the same protocol version, so a rolling update must cost neither the layers from peers nor the pulls in an
outage. The exception is rc.5's grant for everybody. It may be wrong, so today's mirrors ignore it, and check again.

The owner's pod pulls on `holder`. Other pods then try on `node`, which is in the same pool, or on `outsider`, which is
in another. rc.5 runs from its source in git's history, with today's dependencies.
"""

import shutil
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_granted, wait_until_served
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from lab.previous_release import RC5_COMMIT, make_launcher
from lab.waiting import wait_until
from tests.integration.chart_nodes import chart_lab, finished_pulls, routes_file, try_pull
from tests.integration.owners_cluster import POOLS, OwnersCluster, wait_until_open
from tests.integration.scripted import GUEST, ScriptedRegistry, at_once
from tests.versions.labels import own_labels, wait_for_new_confirmation

RC5 = "rc.5"
TODAY = "today"
NO_SECRET = ""

pytestmark = pytest.mark.containerd("containerd-2")
in_both_directions = pytest.mark.parametrize(
    ("holder", "others"), [pytest.param(RC5, TODAY, id="from rc.5"), pytest.param(TODAY, RC5, id="to rc.5")]
)


@dataclass
class Cluster:
    """An `OwnersCluster` whose nodes can run either release."""

    owners: OwnersCluster
    launchers: dict[str, tuple[str, ...]]

    def logs(self) -> dict[str, str]:
        return self.owners.lab.logs()

    def restart(self, *, holder: str, others: str) -> OwnersCluster:
        """Replace the pods of all nodes by those of these releases. Only what is in containerd and hosts.toml stays."""
        self.stop()
        for node in self.owners.lab.nodes.values():
            shutil.rmtree(routes_file(node).parent, ignore_errors=True)  # an emptyDir ends with its pod
            node.rykte.launcher = self.launchers[holder if node is self.owners.holder else others]
        self.owners.install()
        return self.owners

    def stop(self) -> None:
        nodes = self.owners.lab.nodes.values()
        for node in nodes:
            node.rykte.watch_hosts.kill()  # a stop would restore each of the many files
            node.rykte.process.terminate()  # so that they all shut down at the same time
        for node in nodes:
            node.rykte.stop()


@pytest.fixture(scope="module")
def cluster(release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """No mirror runs yet. The argument `release` is that of the containerds."""
    launchers = {RC5: make_launcher(RC5_COMMIT, tmp_path_factory.mktemp("rc5")), TODAY: ()}
    with chart_lab(release, list(POOLS)) as lab:
        lab.start_containerds()
        cluster = Cluster(OwnersCluster(lab), launchers)
        yield cluster
        cluster.stop()


@pytest.fixture
def registry(cluster: Cluster) -> Iterator[ScriptedRegistry]:
    with cluster.owners.new_registry() as registry:
        yield registry


def begin_outage(registry: ScriptedRegistry) -> None:
    registry.login_faults[""] = 503


def assert_outage_pulls(name: str, image: Image, *, gets: tuple[Node, str], lacks_grant: tuple[Node, str]) -> None:
    """Pull on two nodes, each with its login. They do so at once, since a tag needs 10 s to prove an outage."""
    (granted_node, granted_login), (refused_node, refused_login) = gets, lacks_grant
    granted, refused = at_once(
        lambda pull: try_pull(*pull), [(granted_node, name, granted_login), (refused_node, name, refused_login)]
    )

    assert granted.image_id == image.config.digest, granted
    assert not refused.ok
    wait_for_lack_of_grant(refused_node, name)


def wait_for_lack_of_grant(node: Node, name: str) -> None:
    wait_until(
        f"{node.name} lists a pull of {name} for which nothing but a grant was missing",
        lambda: [str(problem) for _state, problem in finished_pulls(node, name)],
        satisfies=lambda problems: any("grant" in problem for problem in problems),
    )


# -- both releases in one cluster --


@in_both_directions
def test_the_layers_come_from_the_other_release(
    cluster: Cluster, registry: ScriptedRegistry, holder: str, others: str
) -> None:
    owners = cluster.restart(holder=holder, others=others)
    name, image = registry.push("private", layer_bytes=8 * MEBIBYTE)
    owners.hold(name, image)
    registry.faults["/blobs/"] = 404

    outcome = try_pull(owners.node, name)

    assert outcome.ok, outcome
    assert owners.node.has_whole(image)


@in_both_directions
def test_in_an_outage_a_tag_resolves_with_the_other_releases_grant_for_a_secret(
    cluster: Cluster, registry: ScriptedRegistry, holder: str, others: str
) -> None:
    owners = cluster.restart(holder=holder, others=others)
    name, image = registry.push("private")
    owners.hold(name, image)

    begin_outage(registry)

    assert_outage_pulls(name, image, gets=(owners.outsider, LOGIN), lacks_grant=(owners.node, NO_SECRET))


@in_both_directions
def test_in_an_outage_a_tag_resolves_with_the_other_releases_grant_for_a_pool(
    cluster: Cluster, registry: ScriptedRegistry, holder: str, others: str
) -> None:
    """As with ECR, each node has a token of its own, and the kubelet records that all pods may use the image."""
    owners = cluster.restart(holder=holder, others=others)
    registry.tokens["node:holder"] = "member"
    name, image = registry.push("private")
    owners.hold(name, image, "node:holder")
    owners.write_record(name, image)
    wait_until_open(name, to="pool", at=owners.node)

    begin_outage(registry)

    assert_outage_pulls(name, image, gets=(owners.node, "node:node"), lacks_grant=(owners.outsider, "node:outsider"))


def test_rc5_goes_on_sharing_after_todays_mirror_has_seen_a_secret_refused(
    cluster: Cluster, registry: ScriptedRegistry
) -> None:
    """Whatever today's mirror tells its peers about the refusal, rc.5 must ignore it."""
    owners = cluster.restart(holder=RC5, others=TODAY)
    name, image = registry.push("private")
    owners.hold(name, image)
    log = owners.holder.rykte.process.log
    log_size = log.stat().st_size

    registry.tokens = {"puller:rotated": "member"}
    assert not try_pull(owners.node, name, LOGIN).ok

    registry.faults["/blobs/"] = 404
    assert try_pull(owners.outsider, name, "puller:rotated").image_id == image.config.digest
    assert b"Traceback" not in log.read_bytes()[log_size:]


# -- what a release has left on the nodes --


@pytest.mark.parametrize(
    "versions",
    [
        pytest.param([RC5, TODAY], id="upgrade"),
        pytest.param([RC5, TODAY, RC5], id="upgrade and rollback"),
        pytest.param([TODAY, RC5], id="rollback with today's labels"),
    ],
)
def test_confirmations_and_a_secrets_grant_outlast_a_change_of_release(
    cluster: Cluster, registry: ScriptedRegistry, versions: list[str]
) -> None:
    """The tag moves and returns. Only a label says that the older download is the image that was confirmed last."""
    first, *later = versions
    owners = cluster.restart(holder=first, others=first)
    for node, seed in (owners.holder, "restored"), (owners.outsider, "withdrawn"), (owners.holder, "restored"):
        name, image = registry.push("private", seed)
        labels_before = own_labels(node)
        assert try_pull(node, name).ok
        wait_for_new_confirmation(node, labels_before)
        wait_until_granted(image.digest, holder=node)
    begin_outage(registry)

    for version in later:
        cluster.restart(holder=version, others=version)
    owners.wait_until_shared(name, image)
    wait_until_served("private:main", holder=owners.outsider, at=owners.node, registry=registry.name)

    assert_outage_pulls(name, image, gets=(owners.node, LOGIN), lacks_grant=(owners.outsider, NO_SECRET))


# -- rc.5's grant for everybody --


def hold_public_image(owners: OwnersCluster, registry: ScriptedRegistry) -> tuple[str, Image]:
    """Let the holder, which runs rc.5, pull a public image with a secret. Wait until it has a grant for everybody."""
    name, image = registry.push("public")
    owners.hold(name, image)
    wait_until_open(name, to="everybody", at=owners.holder)
    return name, image


def make_private(registry: ScriptedRegistry) -> None:
    registry.login_faults[GUEST] = 403


def test_the_grant_for_everybody_of_a_peer_with_rc5_opens_nothing(cluster: Cluster, registry: ScriptedRegistry) -> None:
    owners = cluster.restart(holder=RC5, others=TODAY)
    name, _image = hold_public_image(owners, registry)
    make_private(registry)

    begin_outage(registry)

    assert not try_pull(owners.outsider, name, NO_SECRET).ok
    wait_for_lack_of_grant(owners.outsider, name)


def test_after_the_upgrade_an_image_that_has_become_private_needs_its_secret(
    cluster: Cluster, registry: ScriptedRegistry
) -> None:
    owners = cluster.restart(holder=RC5, others=RC5)
    name, image = hold_public_image(owners, registry)
    make_private(registry)
    request_count = len(registry.received)

    cluster.restart(holder=TODAY, others=TODAY)
    wait_until(
        "the holder has asked for the image without a secret",
        lambda: [request.headers.get("HTTP_AUTHORIZATION") for request in registry.received[request_count:]],
        satisfies=lambda authorizations: GUEST in authorizations,
        timeout_s=30,
    )
    owners.wait_until_shared(name, image)
    begin_outage(registry)

    assert_outage_pulls(name, image, gets=(owners.node, LOGIN), lacks_grant=(owners.outsider, NO_SECRET))


def test_after_the_upgrade_an_image_that_is_still_public_opens_again(
    cluster: Cluster, registry: ScriptedRegistry
) -> None:
    owners = cluster.restart(holder=RC5, others=RC5)
    name, image = hold_public_image(owners, registry)

    cluster.restart(holder=TODAY, others=TODAY)
    owners.wait_until_shared(name, image)
    wait_until_open(name, to="everybody", at=owners.outsider)
    begin_outage(registry)

    assert try_pull(owners.outsider, name, NO_SECRET).image_id == image.config.digest


def test_after_a_rollback_rc5_finds_its_grant_for_everybody(cluster: Cluster, registry: ScriptedRegistry) -> None:
    """The outage begins before the rollback, so rc.5 can't earn the grant again."""
    owners = cluster.restart(holder=RC5, others=RC5)
    name, image = hold_public_image(owners, registry)
    labels_of_rc5 = own_labels(owners.holder, image.digest)
    assert any(label.endswith(".everybody=1") for label in labels_of_rc5)
    cluster.restart(holder=TODAY, others=TODAY)
    wait_until_open(name, to="everybody", at=owners.holder)
    begin_outage(registry)

    cluster.restart(holder=RC5, others=RC5)
    owners.wait_until_shared(name, image)

    assert labels_of_rc5 <= own_labels(owners.holder, image.digest)
    assert try_pull(owners.outsider, name, NO_SECRET).image_id == image.config.digest
