"""An immutable tag goes back to the registry if the image that the cluster has resolved it to is incomplete.

This file is about an *index*, which lists one manifest for each platform. See also `test_rule_immutable.py`.
"""

import pytest

from app.source import HolderCounts
from app.upstream.decision import TagAction
from lab.images import TestImage, build_image, build_index
from tests.app.upstream.resolving_node import ALL_TAGS, HOLDER_AGE_S, TAG, MakeNode

AMD64 = build_image([b"amd64"], platform="linux/amd64")
ARM64 = build_image([b"arm64"], platform="linux/arm64")
INDEX = build_index({"linux/amd64": AMD64, "linux/arm64": ARM64})


@pytest.mark.parametrize(
    ("missing", "next_resolver"),
    [
        pytest.param(ARM64, "registry", id="the index lists it"),
        pytest.param(build_image([b"unrelated"]), "immutable", id="it belongs to another image"),
    ],
)
def test_a_second_platform_of_the_index_is_missing(make_node: MakeNode, missing: TestImage, next_resolver: str) -> None:
    """`ctr` requests the manifests of all platforms. Here the one that no node has comes second."""
    node = make_node(immutable=ALL_TAGS)

    # The cluster resolves the tag to the index, and delivers the index and its first manifest.
    node.create_lease()
    node.rule.record_resolution(TAG, TagAction.RESOLVE_IMMUTABLE, INDEX.digest, HOLDER_AGE_S, HolderCounts())
    node.request_manifest(INDEX)
    node.store.put_blob(INDEX.top.content)
    node.request_manifest(AMD64)

    node.miss_manifest(missing)

    assert node.begin_attempt() == next_resolver  # "immutable" if the cluster resolves the tag again
