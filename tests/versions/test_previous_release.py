"""Today's mirror runs beside the last release with the previous protocol, as it must during an upgrade or a rollback.

A rolling update replaces the mirrors one by one. The two releases have different protocol versions, so they form two
groups that share one gossip, but no images. No pull may suffer from that, and each release must be able to use what the
other has left on a node.

The previous mirror runs from its source in git's history, with today's dependencies. The lab's images are public, so
they get a grant. `test_rc5.py` has the same for a release with today's protocol.
"""

import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from app.outages.health import MIN_OUTAGE_S
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.herd import download_counts, pull_everywhere
from lab.nodes.holders import wait_until_served
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import COMMAND, REGISTRY_PORT
from lab.nodes.upstream import REGISTRY
from lab.previous_release import PREVIOUS_PROTOCOL_COMMIT, make_launcher
from lab.waiting import wait_until, wait_until_equal
from tests.integration.imports import import_image, make_image, try_pull_build
from tests.integration.partial_downloads import wait_for_partial_download
from tests.integration.pushes import push_image
from tests.versions.labels import own_labels, wait_for_new_confirmation

_CLOSED_PORT = 1

pytestmark = pytest.mark.containerd("containerd-2")
in_both_directions = pytest.mark.parametrize(
    ("first", "second"),
    [pytest.param("previous", "today", id="upgrade"), pytest.param("today", "previous", id="rollback")],
)


@dataclass
class Cluster:
    """Four nodes, each of which can run either release."""

    lab: Lab
    #: What to put before a command so that it runs with the source of `previous` or `today`.
    launchers: dict[str, tuple[str, ...]]

    def logs(self) -> dict[str, str]:
        return self.lab.logs()

    def run_command(self, version: str, *arguments: str) -> str:
        return run(*self.launchers[version], str(COMMAND), *arguments)

    def add_blocks(self, version: str, certs_dir: Path) -> None:
        arguments = f"mirror add --registry http://{REGISTRY} --mirror http://127.0.0.1:{REGISTRY_PORT}".split()
        self.run_command(version, *arguments, f"--certs-dir={certs_dir}", f"--key-file={self.lab.key_file}")

    def switch(self, nodes: Sequence[Node], version: str) -> None:
        """Replace the mirrors of these nodes, and wait until they are ready and all running mirrors know each other."""
        _stop_mirrors(nodes)
        for node in nodes:
            node.rykte.launcher = self.launchers[version]
            node.rykte.start()
        for node in nodes:
            wait_until(f"{node.name} is ready with the release `{version}`", node.rykte.is_ready, timeout_s=90)
        self.lab.start_mirrors(*(node.name for node in nodes))  # they run already, so this only waits

    def start(self, **node_counts: int) -> list[list[Node]]:
        """Start a new cluster with this many nodes of each release, the first group first. Return the groups."""
        unused = list(self.lab.nodes.values())
        _stop_mirrors(unused)
        groups = []
        for version, count in node_counts.items():
            groups.append([unused.pop(0) for _ in range(count)])
            self.switch(groups[-1], version)
        return groups


def _stop_mirrors(nodes: Sequence[Node]) -> None:
    for node in nodes:
        node.rykte.process.terminate()  # so that they all shut down at the same time
    for node in nodes:
        node.rykte.stop()


@pytest.fixture(scope="module")
def cluster(release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """No mirror runs yet. In all tests, the key and the hosts.toml files are those of the previous release.

    The argument `release` is that of the containerds.
    """
    launchers = {"previous": make_launcher(PREVIOUS_PROTOCOL_COMMIT, tmp_path_factory.mktemp("previous")), "today": ()}
    with Lab(release, ("n1", "n2", "n3", "n4")) as lab:
        cluster = Cluster(lab, launchers)
        lab.start_upstream()
        lab.start_containerds()
        lab.key_file.write_text(cluster.run_command("previous", "keygen"))
        for node in lab.nodes.values():
            cluster.add_blocks("previous", node.containerd.certs_dir)
        yield cluster


# -- while the registry works --


@in_both_directions
def test_in_a_rollout_each_release_takes_one_copy_and_gives_the_other_no_role(
    cluster: Cluster, first: str, second: str
) -> None:
    """The oldest mirror is the aggregator, and each of the eight layers has a random coordinator."""
    lab = cluster.lab
    first_group, second_group = cluster.start(**{first: 2, second: 2})
    image = Image.of(f"rollout-{first}", *[2 * MEBIBYTE] * 8)
    log_sizes = {node: node.rykte.process.log.stat().st_size for node in lab.nodes.values()}

    # A mirror logs only its failed requests, so we let all requests between the groups fail.
    for senders, receivers in (first_group, second_group), (second_group, first_group):
        for sender in senders:
            for receiver in receivers:
                receiver.namespace.redirect(REGISTRY_PORT, _CLOSED_PORT, source=sender.namespace.address)
    lab.upstream.namespace.slow_down(megabit_per_s=80)  # needs 3 s for two copies, so that the nodes report its rate
    try:
        error_messages = [pull.outcome().message for (pull,) in pull_everywhere(lab, image).values()]
    finally:
        lab.upstream.namespace.full_speed()
        lab.repair_and_start()

    assert error_messages == [""] * 4  # a pull that succeeds has no message
    for node, log_size in log_sizes.items():
        assert node.has_whole(image)
        new_log = node.rykte.process.log.read_bytes()[log_size:].decode()
        assert re.findall(r"(?:coordinator|aggregator) does not respond.*", new_log) == [], node.name
    assert set(download_counts(lab, image).values()) == {2}


@in_both_directions
def test_a_rolling_update_proceeds_and_no_pull_fails(cluster: Cluster, first: str, second: str) -> None:
    (nodes,) = cluster.start(**{first: 3})
    repository = f"rolling-{first}"

    for replaced in nodes:
        during = Image.of(f"{repository}-{replaced.name}", 10 * MEBIBYTE)
        cluster.lab.upstream.push(during, repository, replaced.name)
        cluster.lab.upstream.namespace.slow_down(megabit_per_s=16)  # needs 5 s for one copy
        try:
            pulls = [node.start_pull(f"{repository}:{replaced.name}", 90) for node in nodes]
            wait_for_partial_download(replaced, more_than_bytes=MEBIBYTE, timeout_s=30)
            cluster.switch([replaced], second)  # fails unless the mirror gets ready
        finally:
            cluster.lab.upstream.namespace.full_speed()
        assert [pull.outcome().message for pull in pulls] == [""] * 3
        assert all(node.has_whole(during) for node in nodes)

        image = push_image(cluster.lab, repository, seed=replaced.name)
        for node, reference in zip(nodes, (":main", f"@{image.digest}", ":main"), strict=True):
            node.pull(repository + reference)
            assert node.has_whole(image)


# -- what operators see --


def node_states(at: Node) -> dict[str, str]:
    """Return the states that `rykte status --cluster` shows."""
    return {row["node"]: row["state"] for row in at.rykte.api("nodes?scope=cluster")["nodes"]}


def findings_about_peers(at: Node) -> dict[str, str]:
    findings = at.rykte.diagnose()["findings"]
    return {finding["name"]: finding["what"] for finding in findings if finding["topic"] == "peers"}


def test_the_status_of_each_release_names_the_nodes_that_it_leaves_out(cluster: Cluster) -> None:
    (old,), (new,) = cluster.start(previous=1, today=1)

    for node, other in (old, new), (new, old):
        wait_until(
            f"{node.name} lists {other.name} as a node of another version",
            partial(node_states, node),
            satisfies=lambda states, name=other.name: states.get(name) == "other_version",
        )


def test_the_doctor_reports_the_other_protocol_and_no_other_fault_of_peers(cluster: Cluster) -> None:
    (old,), (new, _) = cluster.start(previous=1, today=2)

    findings = findings_about_peers(at=new)

    assert set(findings) == {"versions-differ"}
    assert f"another protocol version runs on {old.name}" in findings["versions-differ"]
    assert set(findings_about_peers(at=old)) <= {"versions-differ"}  # it sees only the version of the program


# -- in an outage --


def wait_for_grant(reference: str, *, at: Node) -> None:
    """Wait until one of today's mirrors has found out that the image is public, and this node knows that."""
    wait_until_equal(
        f"who could pull {reference} on {at.name} in an outage",
        lambda: at.rykte.api(f"explain?image={REGISTRY}/{reference}")["outage"]["pods"],
        "everybody",
        timeout_s=30,
    )


def test_in_a_mixed_cluster_a_digest_starts_and_a_moved_tag_gives_no_old_image(cluster: Cluster) -> None:
    """Only a node of the previous release has the tag's new image, and today's mirrors can't see that."""
    lab = cluster.lab
    (old,), (holder, puller) = cluster.start(previous=1, today=2)
    outdated = push_image(lab, "moved", "outdated")
    holder.pull("moved:main")
    wait_until_served("moved:main", holder=holder, at=puller)
    wait_for_grant(f"moved@{outdated.digest}", at=puller)
    push_image(lab, "moved", "latest")
    old.pull("moved:main")

    with lab.registry_refusing_connections():
        puller.pull(f"moved@{outdated.digest}")
        assert puller.has_whole(outdated)

        # The second attempt comes when the failures have lasted long enough for an outage.
        assert not puller.try_pull("moved:main").ok
        time.sleep(MIN_OUTAGE_S + 2)
        assert not puller.try_pull("moved:main").ok

        # This shows that nothing but the other version has kept the cluster from resolving the tag.
        old.rykte.stop()
        wait_until_equal("the live members", puller.rykte.alive_members, {holder.name, puller.name})
        puller.pull("moved:main")


# -- what a release has left on the nodes --


@in_both_directions
def test_the_labels_of_one_release_decide_an_outage_of_the_other(cluster: Cluster, first: str, second: str) -> None:
    """The tag moves and returns. Only a label says that the older download is the image that was confirmed last."""
    lab = cluster.lab
    (nodes,) = cluster.start(**{first: 3})
    holder, other_holder, puller = nodes
    repository = f"labels-{first}"
    reference = f"{repository}:main"
    for node, seed in (holder, "restored"), (other_holder, "withdrawn"), (holder, "restored"):
        image = push_image(lab, repository, seed)
        labels_before = own_labels(node)
        node.pull(reference)
        wait_for_new_confirmation(node, labels_before)
    labels = own_labels(holder)

    cluster.start(**{second: 3})
    for node in holder, other_holder:
        wait_until_served(reference, holder=node, at=puller)
    if second == "today":  # the previous release has left no grants
        wait_for_grant(reference, at=puller)
    with lab.registry_refusing_connections():
        puller.pull(reference)

    assert puller.points_to(reference) == image.digest
    assert puller.has_whole(image)
    assert labels <= own_labels(holder)


def test_in_an_air_gap_the_previous_releases_imports_and_copies_keep_their_roles(cluster: Cluster) -> None:
    """An importer must agree to an update, and a copy must not hold it up. The previous release has no such labels."""
    lab = cluster.lab
    importer, copier, updater, puller = nodes = list(lab.nodes.values())
    name = "gap.test/shop/web:stable"
    old = make_image("old web")
    new = make_image("new web")
    arguments = f"mirror add --no-upstream --registry http://gap.test --mirror http://127.0.0.1:{REGISTRY_PORT}".split()
    for node in nodes:
        paths = f"--certs-dir={node.containerd.certs_dir}", f"--key-file={lab.key_file}"
        cluster.run_command("previous", *arguments, *paths)
        node.rykte.options = ("--immutable-tags", "^gap.test/")
    cluster.start(previous=4)
    import_image(lab, importer, name, old)
    for node in importer, copier:  # a pull erases containerd's sign of the import
        assert try_pull_build(node, name) == str(old.config.digest)

    cluster.start(today=4)
    import_image(lab, updater, name, new)

    differences = f"({importer.name} has {old.config.digest.hex[:12]}, {updater.name} has {new.config.digest.hex[:12]})"
    assert f"nodes differ on this tag {differences}" in try_pull_build(puller, name)
    import_image(lab, importer, name, new)
    for node in puller, copier:
        assert try_pull_build(node, name) == str(new.config.digest)


@in_both_directions
def test_one_release_replaces_and_removes_the_blocks_of_the_other(
    cluster: Cluster, tmp_path: Path, first: str, second: str
) -> None:
    hosts_toml = tmp_path / REGISTRY / "hosts.toml"
    hosts_toml.parent.mkdir()
    operators_text = f'# ours\nserver = "http://{REGISTRY}"\n\n[host."http://cache.test"]\ncapabilities = ["pull"]\n'
    hosts_toml.write_text(operators_text)
    cluster.add_blocks(second, tmp_path)
    after_install = hosts_toml.read_text()
    cluster.run_command(first, "mirror", "remove", f"--certs-dir={tmp_path}")
    assert hosts_toml.read_text() == operators_text

    cluster.add_blocks(first, tmp_path)
    cluster.add_blocks(second, tmp_path)

    assert hosts_toml.read_text() == after_install


@in_both_directions
def test_the_settings_behind_a_link_outlast_a_change_of_release(
    cluster: Cluster, tmp_path: Path, first: str, second: str
) -> None:
    """After an upgrade the link comes back. After a rollback, a file with the same text stays in its place."""
    operators_text = f'server = "http://{REGISTRY}"\n\n[host."http://cache.test"]\ncapabilities = ["pull"]\n'
    target = tmp_path / "shared.toml"
    target.write_text(operators_text)
    hosts_toml = tmp_path / REGISTRY / "hosts.toml"
    hosts_toml.parent.mkdir()
    hosts_toml.symlink_to("../shared.toml")

    cluster.add_blocks(first, tmp_path)
    cluster.add_blocks(second, tmp_path)
    assert hosts_toml.read_text().count("http://cache.test") == 1
    cluster.run_command(second, "mirror", "remove", f"--certs-dir={tmp_path}")

    assert hosts_toml.read_text() == target.read_text() == operators_text
    assert hosts_toml.is_symlink() == (second == "today")
