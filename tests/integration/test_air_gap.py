"""A cluster without any registry: images that are imported on one node reach all nodes, and errors say what to import.

Operators import archives with `ctr` on the nodes `first` and `second`. The node `empty` gets images only by pulls. All
nodes are linux/amd64, and have real containerds.

A pull's `image_id` is the digest of the image's config, and so shows which build the node has got.
"""

from collections.abc import Iterator
from functools import partial

import pytest

from lab.images import build_index
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_forgotten, wait_until_marked
from lab.nodes.lab import Lab
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import REGISTRY
from tests.integration.imports import import_image, make_image, try_pull, try_pull_build

LAST_YEAR = "2025-01-01T00:00:00Z"
#: containerd asks this cache for digests after the mirror. Nobody listens there.
DEAD_CACHE = "127.0.0.2:5001"


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Three nodes with the settings of the chart's `containerd.hosts.upstream: false`. The registry never starts."""
    every_tag = "."  # a regular expression; the mirrors resolve immutable tags without a registry
    with Lab(release, ("first", "second", "empty"), immutable_tags=every_tag) as lab:
        lab.start_containerds()
        mirrors = ("--mirror", f"http://127.0.0.1:{REGISTRY_PORT}", "--mirror", f"http://{DEAD_CACHE}")
        for node in lab.nodes.values():
            node.rykte.mirror_add("--no-upstream", *mirrors, "--key-file", lab.key_file, registry="_default")
            node.rykte.start()
        lab.start_mirrors()  # they run already, so this only waits until they know each other
        yield lab


# If two nodes have different images under one tag, no registry can decide. So the mirrors prefer a build for the node's
# platform, and then the latest import. They refuse the tag while a running importer has another build.


def test_importers_must_agree_whatever_the_dates_of_their_builds(shared_lab: Lab) -> None:
    first, second, empty = shared_lab.nodes.values()
    name = f"{REGISTRY}/shop/web:stable"
    old = make_image("old web")
    new = make_image("new web", created=LAST_YEAR)
    for node in first, second:
        import_image(shared_lab, node, name, old)
    for node in empty, second:  # a pull erases containerd's sign of the import
        assert try_pull_build(node, name) == str(old.config.digest)
    second.rykte.stop()
    second.rykte.start()
    shared_lab.start_mirrors()

    import_image(shared_lab, first, name, new)
    differences = f"(first has {new.config.digest.hex[:12]}, second has {old.config.digest.hex[:12]})"
    assert f"nodes differ on this tag {differences}; import the build" in try_pull_build(empty, name)
    assert differences in empty.rykte.api(f"explain?image={name}")["problem"]

    import_image(shared_lab, second, name, new)
    assert try_pull_build(empty, name) == str(new.config.digest)


def test_a_tag_that_is_set_by_hand_to_an_earlier_copy_is_an_import(shared_lab: Lab) -> None:
    first, second, empty = shared_lab.nodes.values()
    name = f"{REGISTRY}/shop/retagged:stable"
    old = make_image("old retagged")
    for image in old, make_image("new retagged"):
        import_image(shared_lab, first, name, image)
        assert try_pull_build(second, name) == str(image.config.digest)

    second.containerd.ctr("images", "tag", "--force", f"{REGISTRY}/shop/retagged@{old.digest}", name)
    wait_until_marked(first, name)

    assert f"second has {old.config.digest.hex[:12]}" in try_pull_build(empty, name)


def test_a_copy_is_refused_if_a_later_import_is_gone_and_works_again_after_a_rollback(shared_lab: Lab) -> None:
    first, second, empty = shared_lab.nodes.values()
    name = f"{REGISTRY}/shop/gone:stable"
    old = make_image("old gone")
    import_image(shared_lab, first, name, old)
    assert try_pull_build(second, name) == str(old.config.digest)

    import_image(shared_lab, first, name, make_image("new gone"))
    wait_until_marked(second, name)
    first.containerd.ctr("images", "rm", name)
    wait_until_forgotten(name, holder=first, at=empty, timeout_s=90)  # a filter is rebuilt once a minute
    assert "another build was imported later" in try_pull_build(empty, name)

    import_image(shared_lab, first, name, old)
    wait_until_marked(second, name, is_marked=False)
    first.containerd.ctr("images", "rm", name)
    assert try_pull_build(empty, name) == str(old.config.digest)


def test_the_right_platform_wins_against_a_later_import(shared_lab: Lab) -> None:
    first, second, empty = shared_lab.nodes.values()
    name = f"{REGISTRY}/shop/agent:1"
    # This index spells amd64 as the kernel does.
    for_own_platform = build_index({"linux/x86_64": make_image("own agent", created=LAST_YEAR)})
    for_arm = build_index({"linux/arm64": make_image("agent", platform="linux/arm64")})
    import_image(shared_lab, first, name, for_own_platform)
    import_image(shared_lab, second, name, for_arm)

    outcome = try_pull(empty, name)

    assert outcome.image_id == str(for_own_platform.config.digest)


def test_resolving_a_tag_costs_a_lone_importer_two_requests(shared_lab: Lab) -> None:
    """Each further request would be multiplied by the thousands of nodes that may pull a new import at once."""
    first, _, empty = shared_lab.nodes.values()
    name = f"{REGISTRY}/shop/lone:1"
    image = make_image("lone")
    import_image(shared_lab, first, name, image)
    count_requests = partial(first.rykte.read_metric, "rykte_mirror_requests_total")
    before = {kind: count_requests(kind=kind) for kind in ("tag", "manifest", "blob")}

    assert try_pull_build(empty, name) == str(image.config.digest)

    added = {kind: count_requests(kind=kind) - count for kind, count in before.items()}
    # The resolution takes the tag and its manifest. The rest is containerd's download, with one request for each part.
    assert added == {"tag": 1, "manifest": 1 + 1, "blob": len([image.config, *image.layers])}


def test_an_image_of_the_registry_localhost_reaches_other_nodes(shared_lab: Lab) -> None:
    """podman names each build `localhost/…`. Only in an air gap do the mirrors resolve such a tag."""
    first, _, empty = shared_lab.nodes.values()
    image = make_image("podman")
    import_image(shared_lab, first, "localhost/app:1", image)

    outcome = try_pull(empty, "localhost/app:1")

    assert outcome.image_id == str(image.config.digest)


# If no node can deliver, the pod's error tells the operator what to import.


def test_the_error_for_a_missing_tag_says_to_import_the_image(shared_lab: Lab) -> None:
    error = try_pull(shared_lab.nodes["empty"], f"{REGISTRY}/shop/missing:1").message

    assert "no node has delivered this tag; import the image on a node" in error
    assert DEAD_CACHE not in error  # the cache is not to blame, since containerd does not ask it for tags


def test_an_image_for_another_platform_is_refused(shared_lab: Lab) -> None:
    """containerd would take this manifest, and the pod would crash with `exec format error`."""
    first, _, empty = shared_lab.nodes.values()
    name = f"{REGISTRY}/shop/foreign:1"
    import_image(shared_lab, first, name, make_image("foreign", platform="linux/arm64"))

    error = try_pull(empty, name).message

    assert "no manifest for the platform linux/amd64; import it" in error


def test_a_missing_layer_fails_the_pull_until_the_next_import(shared_lab: Lab) -> None:
    first, second, empty = shared_lab.nodes.values()
    name = f"{REGISTRY}/shop/holed:1"
    image = make_image("holed")
    import_image(shared_lab, first, name, image)
    first.containerd.ctr("content", "delete", str(image.layers[0].digest))
    first.collect_garbage()

    error = try_pull(empty, name).message
    assert "no node has delivered this layer or config; import the image on a node" in error
    assert f"{DEAD_CACHE} failed too" in error

    import_image(shared_lab, second, name, image)
    assert try_pull(empty, name).image_id == str(image.config.digest)
