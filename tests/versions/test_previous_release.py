"""Today's mirror works beside the mirror of Rykte's previous release, as it must during an upgrade.

A *mirror* is Rykte's process on a node. It serves images to the node's containerd and to the mirrors of other nodes. A
rolling upgrade replaces the mirrors one by one, so for a while the two releases must exchange layers, tags and status.
The tests have one node of each release, and let each node be the sender of an image once, and the receiver once.

The previous mirror runs from its source in git's history, with today's dependencies. Set `RYKTE_TEST_PREVIOUS` to test
against another commit.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.herd import download_counts
from lab.nodes.holders import wait_until_served
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import COMMAND, PYTHON, REGISTRY_PORT
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until, wait_until_equal
from tests.integration.pushes import push_image

#: The oldest commit that today's mirror must work with. It stands in for the previous release until a release includes
#: this commit.
_FIRST_COMPATIBLE = "a14acdd0b572ca9d368c88a125961a0352b2f36e"
_GIT = "git", "-C", str(Path(__file__).parents[2])

pytestmark = pytest.mark.containerd("containerd-2")
in_both_directions = pytest.mark.parametrize(
    ("sender_name", "receiver_name"),
    [
        pytest.param("previous", "today", id="previous-to-today"),
        pytest.param("today", "previous", id="today-to-previous"),
    ],
)


def find_previous_release() -> str:
    """Return the tag of the newest compatible release before the current commit, or else `_FIRST_COMPATIBLE`."""
    is_shallow = run(*_GIT, "rev-parse", "--is-shallow-repository").strip() == "true"
    assert not is_shallow, "this test needs the history: run `git fetch --unshallow --tags`"

    # The current commit may have a tag itself, which does not count.
    filters = ("--merged=HEAD", "--no-contains=HEAD", f"--contains={_FIRST_COMPATIBLE}")
    # Without `versionsort.suffix`, git would take v1.0.0-rc.1 for newer than v1.0.0.
    list_newest_first = ("-c", "versionsort.suffix=-", "tag", "--list", "--sort=-version:refname")
    tags = run(*_GIT, *list_newest_first, *filters, "v*").split()
    return tags[0] if tags else _FIRST_COMPATIBLE


def export_previous_source(folder: Path) -> None:
    commit = os.environ.get("RYKTE_TEST_PREVIOUS") or find_previous_release()
    run(*_GIT, "archive", f"--output={folder}/source.tar", commit, "app", "gossip")
    run("tar", "-xf", f"{folder}/source.tar", "-C", str(folder))


def start_previous_mirror(lab: Lab, source: Path) -> None:
    """Start the mirror of the node `previous` from this source. It writes its own hosts.toml, as in the chart."""
    with_previous_source = ("env", f"PYTHONPATH={source}")
    # `-P` keeps the current directory, which has today's code, off Python's path.
    imported_file = run(*with_previous_source, str(PYTHON), "-Pc", "import app; print(app.__file__)")
    assert imported_file.startswith(str(source)), "Python still imports today's code"

    node = lab.nodes["previous"]
    add_mirror = f"mirror add --registry http://{REGISTRY} --mirror http://127.0.0.1:{REGISTRY_PORT}".split()
    add_mirror += [f"--certs-dir={node.containerd.certs_dir}", f"--key-file={lab.key_file}"]
    run(*with_previous_source, str(COMMAND), *add_mirror)

    node.rykte.launcher = with_previous_source
    node.rykte.start()
    wait_until("the previous release is compiled and ready", node.rykte.is_ready, timeout_s=60)


@pytest.fixture(scope="module")
def shared_lab(release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """The running nodes `previous` and `today`. The argument `release` is that of their containerds."""
    source = tmp_path_factory.mktemp("previous")
    export_previous_source(source)
    with Lab(release, ("previous", "today")) as lab:
        lab.start_upstream()
        lab.start_containerds()
        start_previous_mirror(lab, source)
        lab.start_mirrors()
        yield lab


def nodes_with_report(at: Node) -> set[str]:
    """Return the nodes whose status report this node's mirror has read, as it does for `rykte status`.

    A node is listed even if its report is unreadable, but then without a version.
    """
    rows = at.rykte.api("nodes?scope=cluster")["nodes"]
    return {row["node"] for row in rows if row["version"]}


@in_both_directions
def test_a_node_joins_the_running_download_of_the_other_release(
    shared_lab: Lab, sender_name: str, receiver_name: str
) -> None:
    sender = shared_lab.nodes[sender_name]
    receiver = shared_lab.nodes[receiver_name]
    repository = f"team/rollout-{sender.name}"
    image = Image.of(repository, 40 * MEBIBYTE)
    shared_lab.upstream.push(image, repository, "v1")

    shared_lab.upstream.namespace.slow_down(megabit_per_s=40)  # needs 8 s for the layer
    try:
        senders_pull = sender.start_pull(f"{repository}:v1", timeout_s=240)
        wait_until("the sender has the image's config", lambda: sender.has_file(image.config.digest), timeout_s=60)
        receivers_pull = receiver.start_pull(f"{repository}:v1", timeout_s=240)
        error_messages = [senders_pull.outcome().message, receivers_pull.outcome().message]
    finally:
        shared_lab.upstream.namespace.full_speed()

    assert error_messages == ["", ""]  # a pull that succeeds has no message
    assert receiver.has_whole(image)
    # The registry has sent the layer only once, so the receiver has got it from the sender.
    assert download_counts(shared_lab, image) == {image.layers[0].digest: 1}


@in_both_directions
def test_in_an_outage_a_moved_tag_comes_from_the_other_release(
    shared_lab: Lab, sender_name: str, receiver_name: str
) -> None:
    sender = shared_lab.nodes[sender_name]
    receiver = shared_lab.nodes[receiver_name]
    repository = f"team/outage-{sender.name}"
    reference = f"{repository}:main"

    # The receiver pulls the tag. Then the tag moves, and only the sender pulls the new image.
    push_image(shared_lab, repository, "old")
    receiver.pull(reference)
    new_image = push_image(shared_lab, repository, "new")
    sender.pull(reference)
    wait_until_served(reference, *new_image.digests, holder=sender, at=receiver)

    with shared_lab.registry_refusing_connections():
        receiver.pull(reference)

    assert receiver.points_to(reference) == new_image.digest
    assert receiver.has_whole(new_image)


def test_each_release_reads_the_status_report_of_the_other_release(shared_lab: Lab) -> None:
    wait_until_equal(
        "the reports that each node has",
        lambda: {name: nodes_with_report(at=node) for name, node in shared_lab.nodes.items()},
        {"previous": {"previous", "today"}, "today": {"previous", "today"}},
        timeout_s=30,
    )
