"""Tests that an immutable tag goes back to the registry if the cluster's image for it is incomplete.

The mirror resolves a tag that matches `--immutable-tags` with the digest that some node has, and does not ask the
registry. If no node has a part of that image, each retry would get the same digest, and fail at the same part. So the
mirror leaves the next pull to the registry.

Here the digest is that of an index. `test_resolver_immutable.py` has the images with a single manifest.
"""

from dataclasses import replace

import pytest

from app.names.decision import TagAction
from app.names.resolutions import ClusterResolutions
from app.oci.key import Key, Tag
from lab.fakes.clock import FakeClock
from lab.images import TestImage, build_image, build_index
from tests.app.names.resolving_node import (
    ALL_TAGS,
    TAG,
    MakeNode,
    ResolvingNode,
    TagOutcome,
    content_at_holder,
)

AMD64 = build_image([b"amd64"], platform="linux/amd64")
ARM64 = build_image([b"arm64"], platform="linux/arm64")
INDEX = build_index({"linux/amd64": AMD64, "linux/arm64": ARM64})


def _begin_pull_that_gets_the_index_from_the_cluster(node: ResolvingNode) -> None:
    node.create_lease()  # containerd's sign that a pull is running
    node.record_resolution(TAG, TagAction.RESOLVE_IMMUTABLE, content_at_holder(INDEX))
    node.request_manifest(INDEX)
    node.store.put_blob(INDEX.top.content)


@pytest.mark.parametrize(
    ("missing", "next_outcome"),
    [
        pytest.param(ARM64, TagOutcome.LEFT_TO_REGISTRY, id="the index lists it"),
        pytest.param(build_image([b"unrelated"]), TagOutcome.RESOLVED_AS_IMMUTABLE, id="it belongs to another image"),
    ],
)
def test_a_second_platform_of_the_index_is_missing(
    make_node: MakeNode, missing: TestImage, next_outcome: TagOutcome
) -> None:
    """`ctr` requests the manifests of all platforms. Here the one that no node has comes second."""
    node = make_node(immutable=ALL_TAGS)
    _begin_pull_that_gets_the_index_from_the_cluster(node)
    node.request_manifest(AMD64)

    node.request_missing_manifest(missing)

    assert node.begin_pull() is next_outcome


@pytest.mark.parametrize(
    ("resolved_name", "resolved_s_ago", "counts"),
    [
        pytest.param(TAG, 5, True, id="the tag"),
        pytest.param(replace(TAG, reference=Tag("other")), 5, True, id="another tag of the repository"),
        pytest.param(TAG, 15, False, id="before the pull began"),
        pytest.param(replace(TAG, repository="tenant/copy"), 5, False, id="another repository"),
        pytest.param(replace(TAG, reference=INDEX.digest), 5, False, id="the digest, which no tag's pull can get"),
    ],
)
def test_a_pull_may_have_its_digest_from_the_cluster_only_by_a_tag_of_its_repository_since_it_began(
    resolved_name: Key, resolved_s_ago: float, counts: bool
) -> None:
    """The registry has confirmed the tag of any other pull."""
    clock = FakeClock()
    resolutions = ClusterResolutions(clock)
    resolutions.record_resolution(resolved_name, INDEX.digest)
    clock.now += resolved_s_ago

    assert resolutions.has_resolved_since(TAG, INDEX.digest, since=clock.now - 10) is counts
