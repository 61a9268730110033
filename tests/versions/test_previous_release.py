"""Today's mirror works beside that of the previous release, as it must during an upgrade.

The previous mirror runs from its source in git's history, with today's dependencies. `RYKTE_TEST_PREVIOUS` names
another commit for it.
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
from lab.nodes.rykte import COMMAND, PYTHON, REGISTRY_PORT
from lab.nodes.upstream import NAME
from lab.waiting import wait_until, wait_until_equal
from tests.integration.pushes import push_image

#: The oldest commit that today's mirror must work with. It stands in until a release contains it.
_FIRST_COMPATIBLE = "a14acdd0b572ca9d368c88a125961a0352b2f36e"
_GIT = "git", "-C", str(Path(__file__).parents[2])

pytestmark = pytest.mark.containerd("containerd-2")
in_both_directions = pytest.mark.parametrize("names", [("previous", "today"), ("today", "previous")], ids="-to-".join)


def previous_release() -> str:
    """Return the newest tag of a release before this commit, which may have a tag itself."""
    is_shallow = run(*_GIT, "rev-parse", "--is-shallow-repository").strip() == "true"
    assert not is_shallow, "this test needs the history: run `git fetch --unshallow --tags`"
    earlier = "--merged=HEAD", "--no-contains=HEAD", f"--contains={_FIRST_COMPATIBLE}"
    # Without the suffix, git would take v1.0.0-rc.1 for newer than v1.0.0.
    tags = run(*_GIT, "-c", "versionsort.suffix=-", "tag", "--list", "--sort=-version:refname", *earlier, "v*").split()
    return tags[0] if tags else _FIRST_COMPATIBLE


@pytest.fixture(scope="module")
def shared_lab(release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Two nodes. Each release writes its own hosts.toml, as in the chart."""
    source = tmp_path_factory.mktemp("previous")
    commit = os.environ.get("RYKTE_TEST_PREVIOUS") or previous_release()
    run(*_GIT, "archive", f"--output={source}/source.tar", commit, "app", "gossip")
    run("tar", "-xf", f"{source}/source.tar", "-C", str(source))
    launcher = "env", f"PYTHONPATH={source}"
    assert run(*launcher, str(PYTHON), "-Pc", "import app; print(app.__file__)").startswith(str(source))
    with Lab(release, ("previous", "today")) as lab:
        lab.start_upstream()
        lab.start_containerds()
        previous = lab.nodes["previous"]
        words = f"mirror add --registry http://{NAME} --mirror http://127.0.0.1:{REGISTRY_PORT}".split()
        run(*launcher, str(COMMAND), *words, f"--certs-dir={previous.containerd.certs}", f"--key-file={lab.key_file}")
        previous.rykte.launcher = launcher
        previous.rykte.start()
        wait_until("the previous release is compiled and ready", previous.rykte.is_ready, timeout_s=60)
        lab.start_mirrors()
        yield lab


@in_both_directions
def test_one_download(shared_lab: Lab, names: tuple[str, str]) -> None:
    """A node joins the running download of the other release, so the registry sends the layer once."""
    first, second = (shared_lab.nodes[name] for name in names)
    repository = f"team/rollout-{first.name}"
    image = Image.of(repository, 40 * MEBIBYTE)
    shared_lab.upstream.push(image, repository, "v1")
    shared_lab.upstream.namespace.slow_down(40)
    try:
        pulls = [first.start_pull(f"{repository}:v1", timeout_s=240)]
        wait_until("the first node has begun", lambda: first.has_file(image.config.digest), timeout_s=60)
        pulls.append(second.start_pull(f"{repository}:v1", timeout_s=240))
        assert [pull.outcome().message for pull in pulls] == ["", ""]
    finally:
        shared_lab.upstream.namespace.full_speed()
    assert second.has_whole(image)
    assert download_counts(shared_lab, image) == {image.layers[0].digest: 1}


@in_both_directions
def test_the_latest_image_in_an_outage(shared_lab: Lab, names: tuple[str, str]) -> None:
    """A node with a tag's old image gets the new one from the other release."""
    holder, node = (shared_lab.nodes[name] for name in names)
    repository = f"team/outage-{holder.name}"
    reference = f"{repository}:main"
    push_image(shared_lab, repository, "old")
    node.pull(reference)
    new = push_image(shared_lab, repository, "new")
    holder.pull(reference)
    wait_until_served(reference, *new.digests, holder=holder, at=node)
    with shared_lab.registry_refusing_connections():
        node.pull(reference)
    assert node.points_to(reference) == new.digest
    assert node.has_whole(new)


def test_reports(shared_lab: Lab) -> None:
    """Each release can read the other one's report, so that `rykte status` shows all nodes."""

    def reporting() -> list[set[str]]:
        lists = [node.rykte.api("nodes?scope=cluster")["nodes"] for node in shared_lab.nodes.values()]
        return [{each["node"] for each in nodes if each["version"]} for nodes in lists]

    wait_until_equal("both nodes have both reports", lambda: reporting(), [{"previous", "today"}] * 2, timeout_s=30)
