"""Real containerds without any registry: imported images reach all nodes, and errors say what to import."""

from collections.abc import Iterator

import pytest

from lab.images import TestImage, build_image, build_index, tar_layer, write_archive
from lab.nodes.containerd import Release
from lab.nodes.cri import Call, Outcome
from lab.nodes.holders import wait_until_known
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import NAME

LAST_YEAR, THIS_YEAR = "2025-01-01T00:00:00Z", "2026-01-01T00:00:00Z"
#: containerd asks this cache for digests after the mirror. Nobody listens there.
DEAD_CACHE = "127.0.0.2:5001"


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Three nodes with the settings of the chart's `containerd.hosts.upstream: false`. The registry never starts."""
    with Lab(release, ("first", "second", "empty"), immutable_tags=".") as lab:
        lab.start_containerds()
        mirrors = "--mirror", f"http://127.0.0.1:{REGISTRY_PORT}", "--mirror", f"http://{DEAD_CACHE}"
        for node in lab.nodes.values():
            node.rykte.mirror_add("--no-upstream", *mirrors, "--key-file", lab.key_file, registry="_default")
            node.rykte.start()
        lab.start_mirrors()
        yield lab


def make_image(content: str, created: str = THIS_YEAR, platform: str = "linux/amd64") -> TestImage:
    return build_image([tar_layer({"data": content.encode()})], platform, created=created)


def import_image(lab: Lab, node: Node, name: str, image: TestImage) -> None:
    """Import all platforms of the image, and wait until the node `empty` knows of it."""
    archive = lab.directory / "archive.tar"
    archive.write_bytes(write_archive({name: image}))
    local = () if lab.release.label.startswith("containerd-1") else ("--local",)  # the transfer service skips platforms
    node.containerd.ctr("images", "import", *local, "--all-platforms", "--no-unpack", str(archive))
    wait_until_known(name, *map(str, image.blobs), holder=node, at=lab.nodes["empty"], timeout_s=20)


def pull(node: Node, name: str) -> Outcome:
    return node.finish_pull(Call(node.containerd.socket, "PullImage", name, 60))


def test_an_old_archive_does_not_replace_a_newer_build(shared_lab: Lab) -> None:
    """Even the node that has imported the old archive last gets the newer build at its next pull."""
    first, second, empty = shared_lab.nodes.values()
    name = f"{NAME}/shop/web:stable"
    new = make_image("new web")
    import_image(shared_lab, first, name, new)
    import_image(shared_lab, second, name, make_image("old web", LAST_YEAR))

    image_ids = [pull(node, name).image_id for node in (empty, second, first)]

    assert image_ids == [str(new.config.digest)] * 3


def test_one_archive_for_each_architecture(shared_lab: Lab) -> None:
    """The own platform wins against a later build, even if the index spells it as the kernel does."""
    first, second, empty = shared_lab.nodes.values()
    name = f"{NAME}/shop/agent:1"
    own = build_index({"linux/x86_64": make_image("own agent", LAST_YEAR)})
    import_image(shared_lab, first, name, own)
    import_image(shared_lab, second, name, build_index({"linux/arm64": make_image("agent", platform="linux/arm64")}))

    assert pull(empty, name).image_id == str(own.config.digest)


def test_a_build_of_podman(shared_lab: Lab) -> None:
    """podman names each build `localhost/…`."""
    first, _, empty = shared_lab.nodes.values()
    image = make_image("podman")
    import_image(shared_lab, first, "localhost/app:1", image)

    assert pull(empty, "localhost/app:1").image_id == str(image.config.digest)


def test_a_missing_tag(shared_lab: Lab) -> None:
    """The pod learns what to do, and the cache is not blamed, since it resolves no tags."""
    message = pull(shared_lab.nodes["empty"], f"{NAME}/shop/missing:1").message

    assert "no node has delivered this tag; import the image on a node" in message
    assert DEAD_CACHE not in message


def test_a_missing_platform(shared_lab: Lab) -> None:
    """containerd would take this manifest, and the pod would crash with `exec format error`."""
    first, _, empty = shared_lab.nodes.values()
    name = f"{NAME}/shop/foreign:1"
    import_image(shared_lab, first, name, make_image("foreign", platform="linux/arm64"))

    assert "no manifest for the platform linux/amd64; import it" in pull(empty, name).message


def test_a_missing_layer(shared_lab: Lab) -> None:
    """The error names the cache too. As soon as a node has the layer, the next attempt works."""
    first, second, empty = shared_lab.nodes.values()
    name = f"{NAME}/shop/holed:1"
    image = make_image("holed")
    import_image(shared_lab, first, name, image)
    first.containerd.ctr("content", "delete", str(image.layers[0].digest))
    first.collect_garbage()

    message = pull(empty, name).message
    import_image(shared_lab, second, name, image)

    assert "no node has delivered this layer or config; import the image on a node" in message
    assert f"{DEAD_CACHE} failed too" in message
    assert pull(empty, name).image_id == str(image.config.digest)
