"""Tests for how `NameResolver` finds out whether a registry works.

It decides who tells containerd the digest of a tag: normally the registry, and in an outage the cluster. But the
mirror never sees the registry's responses, so it *watches* each pull that it has left to the registry. If containerd
stores the image, the registry is up. If the pull still has no digest after 5 s, the mirror checks the registry in the
background, to see the error.

The node has `OLD_IMAGE` under `TAG`, and lacks `NEW_IMAGE`. `node.upstream.checked` lists the checked names.
"""

from dataclasses import replace

import pytest

from app.oci.key import Key
from app.source import Kind, Query
from lab.images import TestImage
from tests.app.names.resolving_node import (
    NEW_IMAGE,
    OLD_IMAGE,
    TAG,
    TAG_ON_NO_NODE,
    MakeNode,
    ResolvingNode,
)

#: Twice the 5 s after which a pull without a digest gets its check.
LONG_ENOUGH_FOR_A_CHECK_S = 10


def _begin_unwatched_pull(node: ResolvingNode, image: TestImage) -> None:
    """Begin a pull of `TAG` without telling `node.rule`, as can happen on a busy node."""
    # containerd holds a lease for each running pull. This one has the manifest already, so the pull has its digest.
    node.create_lease(image, keeps_running=True)
    node.pulls.record_request(Query(Kind.MANIFEST, TAG, begins_pull=True))


def test_an_unwatched_pull_counts(make_node: MakeNode) -> None:
    """Even an unwatched pull counts as proof that its registry is up, once containerd has stored the image."""
    node = make_node()
    _begin_unwatched_pull(node, NEW_IMAGE)
    node.pass_time(LONG_ENOUGH_FOR_A_CHECK_S)
    assert node.upstream.registries.summary() == {}

    node.store_pulled_image(NEW_IMAGE)

    assert node.upstream.registries.summary() == {TAG.registry: "up"}


@pytest.mark.parametrize(
    ("is_open", "checked"),
    [pytest.param(False, [TAG, TAG_ON_NO_NODE], id="with a token"), pytest.param(True, [TAG], id="open")],
)
def test_an_open_mirror_checks_only_tags_that_some_node_has(
    make_node: MakeNode, is_open: bool, checked: list[Key]
) -> None:
    """An open mirror needs no token, so any client could otherwise make containerd send requests to any host."""
    node = make_node(is_open=is_open)

    node.pull_with_registry_error(TAG)
    node.pull_with_registry_error(TAG_ON_NO_NODE)
    node.pass_time(LONG_ENOUGH_FOR_A_CHECK_S)

    assert node.upstream.checked == checked


def test_an_open_mirror_checks_a_waiting_pull_of_a_tag_that_some_node_has(make_node: MakeNode) -> None:
    node = make_node(is_open=True)

    node.begin_pull(TAG, keeps_running=True)
    node.pass_time(LONG_ENOUGH_FOR_A_CHECK_S)

    assert node.upstream.checked == [TAG]


def _leave_pull_by_digest_to_registry(node: ResolvingNode, image: TestImage) -> None:
    """Begin a pull of `nginx@sha256:…`, and tell the rule that the mirror has left it to the registry."""
    query = Query(Kind.MANIFEST, replace(TAG, reference=image.digest), begins_pull=True)
    node.create_lease(keeps_running=True)  # it has no manifest, so the pull seems to wait for the registry
    node.pulls.record_request(query)
    node.names.record_decline(query)


@pytest.mark.parametrize(
    "image",
    [pytest.param(OLD_IMAGE, id="the node has the manifest"), pytest.param(NEW_IMAGE, id="the node lacks it")],
)
def test_a_pull_by_digest_that_waits_for_the_registry_causes_a_check(make_node: MakeNode, image: TestImage) -> None:
    """The registry must approve the pull even if the node has the image, so it can hang there in both cases."""
    node = make_node()

    _leave_pull_by_digest_to_registry(node, image)
    node.pass_time(LONG_ENOUGH_FOR_A_CHECK_S)

    assert [name.reference for name in node.upstream.checked] == [image.digest]
