"""Tests for which manifests the registry must send itself, although a node has them.

A registry may refuse a manifest after it has accepted the pull's HEAD, so it normally gets each manifest's GET. But if
the cluster has resolved the name, as in an outage, it *opens* that image's manifests, and the mirror serves them.
"""

from dataclasses import replace

import pytest

from app.names.decision import TagAction
from app.oci.entry import Entry
from app.oci.key import Key, parse_image_name
from app.outages.result import CheckResult
from app.source import Kind, Query
from lab.fakes.permissive import make_admission
from lab.images import TestImage, build_index
from tests.app.names.pulling_node import AMD64, ARM64, INDEX
from tests.app.names.resolving_node import (
    NEW_IMAGE,
    OLD_IMAGE,
    TAG,
    MakeNode,
    ResolvingNode,
    content_at_holder,
)

NAME = parse_image_name("a.test/shop/web:v1")
NESTED_INDEX = build_index({"linux/amd64": INDEX})
#: Longer than a manifest stays open without a running pull.
LONG_WAIT_S = 600.0


def _manifest(image: TestImage, name: Key = NAME) -> Key:
    return replace(name, reference=image.digest)


def _begin_pull_that_the_cluster_resolves(node: ResolvingNode, image: TestImage) -> None:
    node.create_lease(keeps_running=True)
    node.pulls.record_request(Query(Kind.MANIFEST, NAME, begins_pull=True, entry=Entry.LAST))
    node.record_resolution(NAME, TagAction.RESOLVE_OUTAGE, content_at_holder(image))


# -- while the registry works --


@pytest.mark.parametrize(
    ("name", "is_only_host", "needs_registry"),
    [
        pytest.param("a.test/shop/web:v1", True, True, id="a usual registry"),
        pytest.param("docker.io/library/redis:7", True, False, id="Docker Hub, which counts each GET"),
        pytest.param("docker.io/library/redis:7", False, True, id="Docker Hub behind a cache"),
    ],
)
def test_a_registry_gets_the_download_of_a_manifest_unless_it_is_docker_hub(
    make_node: MakeNode, name: str, is_only_host: bool, needs_registry: bool
) -> None:
    node = make_node()
    node.upstream.is_only_host = is_only_host

    assert node.names.manifests.needs_registry(_manifest(AMD64, parse_image_name(name))) is needs_registry


@pytest.mark.parametrize(
    ("options", "needs_registry"),
    [
        pytest.param({"immutable": "@"}, False, id="immutable digests"),
        pytest.param({"is_air_gap": True}, False, id="an air gap"),
        pytest.param({"immutable": "[0-9a-f]{40}$"}, True, id="immutable commit hashes"),
        pytest.param({"stale": "."}, True, id="stale tags"),
        pytest.param({"shared_prefixes": ("",)}, True, id="shared registries, which count only in an outage"),
    ],
)
def test_only_immutable_digests_and_air_gaps_spare_the_registry_all_manifests(
    make_node: MakeNode, options: dict[str, object], needs_registry: bool
) -> None:
    assert make_node(**options).names.manifests.needs_registry(_manifest(AMD64)) is needs_registry


def test_an_index_that_the_mirror_serves_opens_nothing_unless_it_is_open_itself(make_node: MakeNode) -> None:
    node = make_node()

    node.names.manifests.open_children(_manifest(INDEX), content_at_holder(INDEX))

    assert node.names.manifests.needs_registry(_manifest(AMD64))


# -- after all hosts have failed the download, as at Docker Hub's rate limit --


@pytest.mark.parametrize(
    ("options", "image", "head_result", "is_approved"),
    [
        pytest.param({}, OLD_IMAGE, CheckResult.WORKS, True, id="Docker Hub approves the HEAD"),
        pytest.param({}, OLD_IMAGE, CheckResult.DENIES, False, id="Docker Hub denies it"),
        pytest.param({}, NEW_IMAGE, CheckResult.WORKS, False, id="no node has the manifest"),
        pytest.param(
            {"admission": make_admission(strict=("docker.io/",))}, OLD_IMAGE, CheckResult.WORKS, False, id="strict"
        ),
        pytest.param({"immutable": "@"}, OLD_IMAGE, CheckResult.WORKS, False, id="the plain entry has searched for it"),
    ],
)
def test_docker_hubs_head_stands_in_only_for_a_download_that_the_mirror_has_left_to_it_and_can_serve(
    make_node: MakeNode, options: dict[str, object], image: TestImage, head_result: CheckResult, is_approved: bool
) -> None:
    node = make_node(**options)
    node.upstream.is_only_host = False  # behind a cache
    node.upstream.result = head_result

    assert node.names.manifests.check_approval_by_head(_manifest(image, TAG)) is is_approved


# -- what a resolution by the cluster opens --


@pytest.mark.parametrize(
    ("manifest", "is_open"),
    [
        pytest.param(_manifest(INDEX), True, id="the index"),
        pytest.param(_manifest(AMD64), True, id="its first manifest"),
        pytest.param(_manifest(ARM64), True, id="its second manifest"),
        pytest.param(_manifest(NEW_IMAGE), False, id="another image of the repository"),
        pytest.param(_manifest(AMD64, replace(NAME, repository="shop/admin")), False, id="another repository"),
        pytest.param(_manifest(AMD64, replace(NAME, registry="a.test:5000")), False, id="another port"),
    ],
)
def test_the_cluster_opens_only_the_image_that_it_has_chosen(make_node: MakeNode, manifest: Key, is_open: bool) -> None:
    node = make_node()

    _begin_pull_that_the_cluster_resolves(node, INDEX)

    assert node.names.manifests.needs_registry(manifest) is not is_open


def test_the_manifests_of_an_index_in_the_nodes_own_store_are_opened(make_node: MakeNode) -> None:
    """containerd does not request an index that the node has."""
    node = make_node()
    node.store.put_blob(INDEX.top.content)
    own = replace(content_at_holder(INDEX), manifest=b"")

    node.record_resolution(NAME, TagAction.RESOLVE_OUTAGE, own)

    assert not node.names.manifests.needs_registry(_manifest(AMD64))


def test_the_manifests_of_a_nested_index_are_opened_when_the_mirror_serves_it(make_node: MakeNode) -> None:
    node = make_node()
    _begin_pull_that_the_cluster_resolves(node, NESTED_INDEX)
    assert not node.names.manifests.needs_registry(_manifest(INDEX))

    node.names.manifests.open_children(_manifest(INDEX), content_at_holder(INDEX))

    assert not node.names.manifests.needs_registry(_manifest(AMD64))


# -- how long they stay open --


def test_a_manifest_stays_open_while_its_pull_waits_for_a_download_slot(make_node: MakeNode) -> None:
    node = make_node()
    _begin_pull_that_the_cluster_resolves(node, INDEX)

    node.pass_time(LONG_WAIT_S)

    assert not node.names.manifests.needs_registry(_manifest(AMD64))


def test_a_waiting_pull_keeps_its_manifest_when_the_next_one_gets_another_image(make_node: MakeNode) -> None:
    node = make_node()
    _begin_pull_that_the_cluster_resolves(node, INDEX)
    node.pass_time(LONG_WAIT_S)

    _begin_pull_that_the_cluster_resolves(node, NEW_IMAGE)

    assert not node.names.manifests.needs_registry(_manifest(AMD64))
    assert not node.names.manifests.needs_registry(_manifest(NEW_IMAGE))


def test_the_registry_gets_the_manifests_again_after_the_pull_has_ended(make_node: MakeNode) -> None:
    node = make_node()
    _begin_pull_that_the_cluster_resolves(node, INDEX)
    node.end_all_pulls()
    node.pass_time(LONG_WAIT_S)

    node.begin_pull(NAME, keeps_running=True)  # the registry resolves this one

    assert node.names.manifests.needs_registry(_manifest(AMD64))


def test_a_later_resolution_does_not_open_the_image_of_an_ended_pull_again(make_node: MakeNode) -> None:
    node = make_node()
    _begin_pull_that_the_cluster_resolves(node, INDEX)
    node.end_all_pulls()
    node.pass_time(LONG_WAIT_S)

    _begin_pull_that_the_cluster_resolves(node, NEW_IMAGE)

    assert node.names.manifests.needs_registry(_manifest(AMD64))


def test_an_earlier_pull_that_the_registry_has_resolved_keeps_no_manifest_open(make_node: MakeNode) -> None:
    node = make_node()
    node.create_lease(NEW_IMAGE, keeps_running=True)  # it has its digest
    node.request_tag(NAME, Entry.PLAIN)
    node.pass_time(10)
    node.create_lease()
    node.pulls.record_request(Query(Kind.MANIFEST, NAME, begins_pull=True))
    node.record_resolution(NAME, TagAction.RESOLVE_OUTAGE, content_at_holder(INDEX))

    node.pass_time(LONG_WAIT_S)  # the second pull ends

    assert node.names.manifests.needs_registry(_manifest(AMD64))
