"""Tests for how `NameResolver` treats *immutable* tags: those that match the pattern of `--immutable-tags`.

The operator promises that such a tag never moves. So the mirror resolves it at once, with the digest that some node of
the cluster has, and containerd never asks the registry.

The node has `OLD_IMAGE` under `TAG` (`nginx:main`), which a test pulls by default. `pull_with_registry_error` gets its
error only if the mirror leaves the tag to the registry. `PullPredictor` tells an operator what the next pull would do.
"""

import pytest

from app.oci.entry import Entry
from app.oci.key import parse_image_name
from tests.app.names.resolving_node import (
    ALL_TAGS,
    NEW_IMAGE,
    OLD_IMAGE,
    TAG_ON_NO_NODE,
    MakeNode,
    TagOutcome,
)
from tests.app.outages.check_results import GOT_404


@pytest.mark.parametrize(
    ("pattern", "outcome"),
    [
        pytest.param(ALL_TAGS, TagOutcome.RESOLVED_AS_IMMUTABLE, id="all tags"),
        pytest.param("nginx:m", TagOutcome.RESOLVED_AS_IMMUTABLE, id="a part of the name"),
        pytest.param("v[0-9]", TagOutcome.LEFT_TO_REGISTRY, id="no match"),
    ],
)
def test_the_cluster_resolves_a_matching_immutable_tag_without_the_registry(
    make_node: MakeNode, pattern: str, outcome: TagOutcome
) -> None:
    node = make_node(immutable=pattern)

    assert node.is_predicted_to_resolve() is (outcome is TagOutcome.RESOLVED_AS_IMMUTABLE)
    assert node.request_tag(entry=Entry.PLAIN) is outcome  # containerd's first request
    assert node.upstream.checked == []  # the mirror has not asked the registry either


# -- an image of which the cluster lacks a part --


def test_an_immutable_tag_with_an_incomplete_image_counts_as_stale_for_ten_minutes(make_node: MakeNode) -> None:
    """Each retry would otherwise get the same digest from the cluster, and fail at the same missing part.

    A *stale* tag goes to the registry first, and the cluster resolves only the retry of an attempt that failed there.
    """
    node = make_node(immutable=ALL_TAGS)
    node.upstream.result = GOT_404  # the registry's error, which is no outage
    assert node.pull_with_registry_error() is TagOutcome.RESOLVED_AS_IMMUTABLE

    node.request_missing_manifest(OLD_IMAGE)
    assert node.pull_with_registry_error() is TagOutcome.LEFT_TO_REGISTRY
    node.wait_until_kubelet_retries()
    assert node.pull_with_registry_error() is TagOutcome.RESOLVED_AS_STALE

    # Other tags stay immutable.
    other_tag = parse_image_name("docker.io/library/nginx:other")
    node.store.put_image(other_tag.image_name, NEW_IMAGE)
    assert node.pull_with_registry_error(other_tag) is TagOutcome.RESOLVED_AS_IMMUTABLE

    node.pass_time(10 * 60)
    assert node.pull_with_registry_error() is TagOutcome.RESOLVED_AS_IMMUTABLE


def test_an_incomplete_image_in_an_air_gap(make_node: MakeNode) -> None:
    """The tag stays immutable, since an air gap has no registry, and the missing part's node may soon be back."""
    node = make_node(immutable=ALL_TAGS, is_air_gap=True)
    assert node.pull_with_registry_error() is TagOutcome.RESOLVED_AS_IMMUTABLE

    node.request_missing_manifest(OLD_IMAGE)

    assert node.pull_with_registry_error() is TagOutcome.RESOLVED_AS_IMMUTABLE


def test_a_part_of_another_image_is_missing(make_node: MakeNode) -> None:
    """A pod that pulls a new image from the same repository does not send an immutable tag to the registry."""
    node = make_node(immutable="nginx:main")
    assert node.pull_with_registry_error() is TagOutcome.RESOLVED_AS_IMMUTABLE
    node.request_manifest(OLD_IMAGE)

    assert node.begin_pull(TAG_ON_NO_NODE) is TagOutcome.LEFT_TO_REGISTRY
    node.request_missing_manifest(NEW_IMAGE)

    assert node.pull_with_registry_error() is TagOutcome.RESOLVED_AS_IMMUTABLE


# -- images of `localhost` --


@pytest.mark.parametrize(
    ("is_air_gap", "outcome"),
    [
        pytest.param(True, TagOutcome.RESOLVED_AS_IMMUTABLE, id="air gap"),
        pytest.param(False, TagOutcome.LEFT_TO_REGISTRY, id="with registries"),
    ],
)
def test_the_cluster_resolves_a_localhost_tag_only_in_an_air_gap(
    make_node: MakeNode, is_air_gap: bool, outcome: TagOutcome
) -> None:
    """podman names its images `localhost/…`, and operators import such images into clusters without a registry.

    Outside such an air gap, `localhost` may be a different registry on each node, so not even an outage counts.
    """
    node = make_node(immutable=ALL_TAGS, is_air_gap=is_air_gap)
    tag = parse_image_name("localhost/app:1")
    node.store.put_image(tag.image_name, NEW_IMAGE)

    node.upstream.begin_outage(found_by_pull_of=tag)

    assert node.pull_with_registry_error(tag) is outcome
    assert node.is_predicted_to_resolve(tag) is is_air_gap
