"""Tests for what the table of pulls (`table.py`) knows about the repository of a blob while its pull is running.

A node serves a blob only in the repositories that it has it from. But containerd stores the image's name only at the
end of the pull, and other nodes need the blob before that. So the table takes the repository from the requests.

A test plays containerd's pull of `IMAGE` from `APP`. Its blobs have no labels. `OTHER_IMAGE` has `LAYER` too.
"""

import pytest

from app.content.values import Repository
from app.oci.key import Key
from app.source import Client, Kind, Query
from lab.images import TestBlob, build_image
from tests.app.pulls.pulling_node import END_DELAY_S, REGISTRY, PullingNode

APP = (REGISTRY, "app")
OTHER = (REGISTRY, "other")
IMAGE = build_image([b"base", b"app"])
OTHER_IMAGE = build_image([b"base", b"other"])
LAYER = IMAGE.layers[0]

CONTAINERD = Client(acts_like_containerd=True)
BUILDER = Client(acts_like_containerd=True, is_builder=True)
#: These can't read containerd's store, so they would get a blob only from a mirror.
OTHER_CLIENTS = [pytest.param(BUILDER, id="a builder"), pytest.param(Client(), id="another tool")]


def _request(node: PullingNode, repository: Repository, blob: TestBlob, client: Client = CONTAINERD) -> None:
    kind = Kind.MANIFEST if blob == OTHER_IMAGE.manifest else Kind.BLOB
    node.set_progress(blob, 0)
    node.record_request(Query(kind, Key(*repository, blob.digest), download_start=0, client=client))


def _begin_other_pull(node: PullingNode, client: Client = CONTAINERD) -> None:
    """Request the manifest of `OTHER_IMAGE` in `OTHER`, and store it with that label."""
    _request(node, OTHER, OTHER_IMAGE.manifest, client)
    node.commit(OTHER_IMAGE.manifest)
    node.store.put_blob(OTHER_IMAGE.manifest.content, sources=[OTHER])


def _has_layer_in(node: PullingNode, repository: Repository) -> bool:
    return node.pulls.is_in_repository(Key(*repository, LAYER.digest))


# -- the repository of a download, which the node advertises --


@pytest.mark.parametrize("repository", [APP, (f"{REGISTRY}:5000", "app")], ids=["plain", "with a port"])
def test_a_download_has_the_repository_of_its_request(node: PullingNode, repository: Repository) -> None:
    _request(node, repository, LAYER)

    node.commit(LAYER)

    assert node.store.inventory.repositories(LAYER.digest) == {repository}


def test_a_pull_that_only_lists_a_download_does_not_give_it_its_repository(node: PullingNode) -> None:
    node.begin_pull(IMAGE)
    _begin_other_pull(node)

    node.request(LAYER)
    node.commit(LAYER)

    assert node.store.inventory.repositories(LAYER.digest) == {APP}


def test_a_blob_that_nobody_has_requested_gets_no_repository(node: PullingNode) -> None:
    node.begin_pull(IMAGE)
    node.set_progress(LAYER, 0)

    node.commit(LAYER)

    assert not node.store.inventory.repositories(LAYER.digest)


@pytest.mark.parametrize("second", [OTHER, ("tenant.test", "app")], ids=["the same registry", "another registry"])
def test_a_blob_that_was_requested_in_two_repositories_gets_neither(node: PullingNode, second: Repository) -> None:
    node.begin_pull(IMAGE)
    node.request(LAYER)
    _request(node, second, LAYER)
    _request(node, second, LAYER)  # a repetition must not hide the first request

    node.commit(LAYER)

    assert not node.store.inventory.repositories(LAYER.digest)


@pytest.mark.parametrize("client", OTHER_CLIENTS)
def test_the_request_of_another_client_gives_a_blob_no_repository(node: PullingNode, client: Client) -> None:
    """containerd may be downloading the same blob from a private repository, since before the mirror's start."""
    _request(node, OTHER, LAYER, client)

    node.commit(LAYER)

    assert not _has_layer_in(node, OTHER)


def test_a_download_of_dockers_builder_has_the_repository_of_its_request(node: PullingNode) -> None:
    """It stores no name for a base image, so nothing else would tell the repository."""
    node.store.has_builder = True
    _request(node, APP, LAYER, BUILDER)

    node.commit(LAYER)

    assert node.store.inventory.repositories(LAYER.digest) == {APP}


def test_a_request_for_a_shared_layer_goes_to_the_pull_of_its_repository(node: PullingNode) -> None:
    pull = node.begin_pull(IMAGE)
    _begin_other_pull(node)

    node.request(LAYER)

    assert node.pulls.find(LAYER.digest, REGISTRY) is pull


# -- the parts of a running pull, which the node serves --


def test_an_unfinished_layer_is_only_in_the_repository_of_its_manifest(node: PullingNode) -> None:
    node.begin_pull(IMAGE)

    node.request(LAYER)

    assert _has_layer_in(node, APP)
    assert not _has_layer_in(node, OTHER)
    assert not _has_layer_in(node, (f"{REGISTRY}:5000", "app"))


def test_a_layer_from_another_repository_is_in_that_of_a_pull_until_the_pull_fails(node: PullingNode) -> None:
    node.store.put_blob(LAYER.content, sources=[APP])

    _begin_other_pull(node)
    assert _has_layer_in(node, OTHER)

    node.store.downloads.clear()
    node.pass_time(END_DELAY_S)
    assert not _has_layer_in(node, OTHER)


@pytest.mark.parametrize("client", OTHER_CLIENTS)
def test_the_manifest_of_another_client_brings_no_layer_into_its_repository(node: PullingNode, client: Client) -> None:
    node.store.put_blob(LAYER.content, sources=[APP])

    _begin_other_pull(node, client)

    assert not _has_layer_in(node, OTHER)


def test_a_request_for_a_manifest_from_another_repository_brings_none_of_its_layers(node: PullingNode) -> None:
    node.store.put_image(f"{REGISTRY}/app:1", OTHER_IMAGE)

    _request(node, OTHER, OTHER_IMAGE.manifest)

    assert not _has_layer_in(node, OTHER)
