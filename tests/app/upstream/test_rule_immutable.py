"""Tests for how `TagRule` treats *immutable* tags: those that match `--immutable-tags`.

The operator promises that such a tag never moves. So the mirror (Rykte on this node) resolves it at once, with the
digest that some node of the cluster has, and containerd never asks the registry.

`node.attempt_pull()` plays a pull of `TAG` (`nginx:main`), under which the node has `OLD_IMAGE`. It returns "immutable"
if the cluster resolves the tag for that reason, and "registry" if the mirror declines. In an *air gap*, the cluster has
no registry at all. `rule.predict` tells an operator what the next pull would do.
"""

from math import inf

import pytest

from app.content.values import Image
from app.oci.entry import Entry
from app.oci.key import parse_image_name
from lab.fakes.upstream import NO_TAG
from tests.app.upstream.check_results import GOT_404
from tests.app.upstream.resolving_node import (
    ALL_TAGS,
    NAME,
    NEW_IMAGE,
    OLD_IMAGE,
    TAG,
    UNHELD_TAG,
    MakeNode,
    ResolvingNode,
)


@pytest.mark.parametrize(
    ("pattern", "resolver"), [(ALL_TAGS, "immutable"), ("nginx:m", "immutable"), ("v[0-9]", "registry")]
)
def test_the_cluster_resolves_a_matching_immutable_tag_without_the_registry(
    make_node: MakeNode, pattern: str, resolver: str
) -> None:
    node = make_node(immutable=pattern)

    assert node.rule.predict(TAG, has_holder=True).cluster_resolves is (resolver == "immutable")
    assert node.request_tag(entry=Entry.PLAIN) == resolver  # containerd's first request
    assert node.upstream.checked == []


# -- an image of which the cluster lacks a part --


def test_an_immutable_tag_with_an_incomplete_image_counts_as_stale_for_ten_minutes(make_node: MakeNode) -> None:
    """Each retry would otherwise get the same digest from the cluster, and fail at the same missing part.

    A *stale* tag goes to the registry first, and the cluster resolves only the retry of an attempt that failed there.
    """
    node = make_node(immutable=ALL_TAGS)
    node.upstream.result = GOT_404
    assert node.attempt_pull() == "immutable"

    node.miss_manifest(OLD_IMAGE)
    assert node.attempt_pull() == "registry"
    node.wait_until_kubelet_retries()
    assert node.attempt_pull() == "stale"
    assert node.attempt_pull(UNHELD_TAG) == "immutable"  # other tags are not affected

    node.pass_time(10 * 60)
    assert node.attempt_pull() == "immutable"


def test_an_incomplete_image_in_an_air_gap(make_node: MakeNode) -> None:
    """The tag stays immutable, since an air gap has no registry, and the missing part's node may soon be back."""
    node = make_node(immutable=ALL_TAGS, is_air_gap=True)
    assert node.attempt_pull() == "immutable"

    node.miss_manifest(OLD_IMAGE)

    assert node.attempt_pull() == "immutable"


def test_a_part_of_another_image_is_missing(make_node: MakeNode) -> None:
    """A pod that pulls a new image from the same repository does not send an immutable tag to the registry."""
    node = make_node(immutable="nginx:main")
    assert node.attempt_pull() == "immutable"
    node.request_manifest(OLD_IMAGE)

    assert node.begin_attempt(UNHELD_TAG) == "registry"
    node.miss_manifest(NEW_IMAGE)

    assert node.attempt_pull() == "immutable"


# -- imported images --
# An archive usually names its image in an annotation. No pull leaves that, so it *marks* an import.


@pytest.mark.parametrize(
    ("is_air_gap", "resolver"), [(True, "immutable"), (False, "registry")], ids=["air gap", "with registries"]
)
def test_the_cluster_resolves_a_localhost_tag_only_in_an_air_gap(
    make_node: MakeNode, is_air_gap: bool, resolver: str
) -> None:
    """podman names its images `localhost/…`, and operators import such images into clusters without a registry.

    Outside such an air gap, `localhost` may be a different registry on each node, so not even an outage counts.
    """
    node = make_node(immutable=ALL_TAGS, is_air_gap=is_air_gap)
    tag = parse_image_name("localhost/app:1")
    node.store.put_image(tag.image_name, NEW_IMAGE)

    node.upstream.go_down(tag)

    assert node.attempt_pull(tag) == resolver
    assert node.rule.predict(tag, has_holder=True).cluster_resolves is is_air_gap


STORED_S_AGO = 5
NEVER = None
NO_IMPORT = inf


def _store_tag(node: ResolvingNode, *, is_marked_as_import: bool, confirmed_s_ago: float | None) -> None:
    """Store `TAG` as of `STORED_S_AGO`. `confirmed_s_ago` is when the registry last resolved the tag to this image."""
    record = Image(NAME, OLD_IMAGE.target, updated_at=node.clock.now - STORED_S_AGO, is_imported=is_marked_as_import)
    node.store.inventory.put_image(record)
    node.rule.confirmations.record_confirmation(TAG, OLD_IMAGE.digest, confirmed_s_ago)


@pytest.mark.parametrize(
    ("is_marked", "confirmed_s_ago", "import_age_s"),
    [
        pytest.param(True, 50.0, STORED_S_AGO, id="marked, although confirmed"),
        pytest.param(False, NEVER, STORED_S_AGO, id="not marked, but never confirmed"),
        pytest.param(False, 50.0, NO_IMPORT, id="not marked, and confirmed"),
    ],
)
def test_a_tag_counts_as_imported_if_it_is_marked_or_was_never_confirmed(
    make_node: MakeNode, is_marked: bool, confirmed_s_ago: float | None, import_age_s: float
) -> None:
    """The import's age matters, since another node's image replaces it only if the registry has named that since."""
    node = make_node(immutable=ALL_TAGS)

    _store_tag(node, is_marked_as_import=is_marked, confirmed_s_ago=confirmed_s_ago)

    assert node.rule.import_age_s(TAG) == import_age_s
    assert node.rule.import_age_s(UNHELD_TAG) == NO_IMPORT


def test_a_tag_that_is_not_immutable_has_no_import_age(make_node: MakeNode) -> None:
    node = make_node(immutable=NO_TAG)

    _store_tag(node, is_marked_as_import=True, confirmed_s_ago=NEVER)

    assert node.rule.import_age_s(TAG) == NO_IMPORT
    assert node.rule.import_age_s(UNHELD_TAG) == NO_IMPORT
