"""Tests for the image name under which users see a pull in a node's table of pulls.

containerd first *resolves* a tag such as `app:v1` to a digest, and then requests the manifest by that digest. We see
both requests, but not the registry's response, so nothing links the two. The table therefore guesses the tag from
containerd's *leases*. A pull creates its lease just before it resolves the tag, and adds the manifest's digest to it
later. So a lease that was empty at the request for `app:v1`, and now holds the digest, suggests that tag.

If several tags fit, the table calls the pull `app@sha256:…`, until containerd stores the image under its true name.

With the fixture `node`, a test plays containerd. `resolve` creates the given lease and asks for the tag. `begin_pull`
downloads the manifest and the config of `IMAGE`, and returns the table's record. `store_image` completes a pull. The
table reads the leases only during `pass_time`.
"""

from dataclasses import replace

import pytest

from app.oci.key import Digest, Key, Tag, parse_image_name
from app.source import Kind, Query
from lab.images import build_image, build_index
from tests.app.pulls.pulling_node import IMAGE, REGISTRY, TAG, PullingNode

OTHER_TAG = replace(TAG, reference=Tag("v2"))
OTHER_IMAGE = build_image([b"other"])
NAME_BY_DIGEST = f"{REGISTRY}/app@{IMAGE.digest}"


# -- Two tags of one repository are pulled at about the same time. `TAG` leads to `IMAGE`. --


def _finish_both_pulls_and_check_their_names(node: PullingNode) -> None:
    node.begin_pull(OTHER_IMAGE)
    node.store_image(OTHER_IMAGE, OTHER_TAG)
    node.store_image(IMAGE, TAG)
    node.pass_time(1)

    finished = sorted((each.name, each.state) for each in node.pulls.finished)
    assert finished == [(TAG.image_name, "done"), (OTHER_TAG.image_name, "done")]


def test_a_pull_gets_its_tag_if_the_leases_tell_the_tags_apart(node: PullingNode) -> None:
    node.resolve(TAG, lease="first")
    node.add_to_lease("first", IMAGE.digest)
    node.pass_time(1)  # the table sees that the lease is in use, so it can't belong to the next request
    node.resolve(OTHER_TAG, lease="second")

    pull = node.begin_pull(IMAGE)
    node.pass_time(1)

    assert pull.name == TAG.image_name
    _finish_both_pulls_and_check_their_names(node)


def test_a_pull_that_fits_both_tags_is_named_by_digest_until_it_ends(node: PullingNode) -> None:
    node.resolve(TAG, lease="first")
    node.add_to_lease("first", IMAGE.digest)
    node.resolve(OTHER_TAG, lease="second")  # to the table, the first lease still looks empty

    pull = node.begin_pull(IMAGE)
    node.pass_time(1)

    assert pull.name == NAME_BY_DIGEST
    _finish_both_pulls_and_check_their_names(node)


def test_a_second_pod_with_the_same_tag_does_not_cause_a_wrong_guess(node: PullingNode) -> None:
    """Both tags fit the first pod's pull, so its name must remain the digest.

    The second pod's request for `TAG` is too late to belong to that pull. If the table let it replace the first pod's
    request, `OTHER_TAG` would seem to be the only tag that fits.
    """
    node.resolve(TAG, lease="first pod")
    node.resolve(OTHER_TAG, lease="other")
    node.add_to_lease("first pod", IMAGE.digest)
    pull = node.begin_pull()
    node.pass_time(1)

    node.resolve(TAG, lease="second pod")
    node.add_to_lease("second pod", IMAGE.digest)
    node.pass_time(1)

    assert pull.name == NAME_BY_DIGEST


@pytest.mark.parametrize("had_image", [True, False], ids=["the node had its image", "the registry refused it"])
def test_a_tag_whose_pull_ended_without_a_download_is_no_candidate(node: PullingNode, had_image: bool) -> None:
    node.resolve(OTHER_TAG, lease="earlier")
    if had_image:
        node.store_image(OTHER_IMAGE, OTHER_TAG)
    node.end_all_leases()

    node.resolve(TAG, lease="own")
    pull = node.begin_pull()

    assert pull.name == TAG.image_name


# -- One image is pulled under several names. --


@pytest.mark.parametrize("second_name", [OTHER_TAG, replace(TAG, repository="other")], ids=["tag", "repository"])
def test_each_concurrent_name_of_an_image_gets_exactly_one_record(node: PullingNode, second_name: Key) -> None:
    """containerd downloads the image only once, so the second record has no bytes. Users still look for both names."""
    node.resolve(TAG, lease="first")
    pull = node.begin_pull()
    node.resolve(second_name, lease="second")

    # containerd also stores the image under its digest, and may report a name twice. Neither must add a record.
    for name in TAG, replace(TAG, reference=IMAGE.digest), second_name, second_name:
        node.store_image(IMAGE, name)
        node.pass_time(1)

    # Nor must a pull that begins only when the node has the image.
    later_name = replace(TAG, reference=Tag("later"))
    node.resolve(later_name, lease="third")
    node.store_image(IMAGE, later_name)

    bytes_by_name = [(each.name, each.received) for each in node.pulls.finished]
    assert bytes_by_name == [(TAG.image_name, pull.received), (second_name.image_name, 0)]


# -- A pod names its image by a digest. --


def test_a_pull_by_digest_is_not_named_after_an_earlier_tag(node: PullingNode) -> None:
    """`resolve_s` counts from the request that names the pull. With the tag's, the registry would seem to take 30 s."""
    tag = parse_image_name("registry.example/app:1")
    by_digest = replace(tag, reference=Digest.of(b"manifest"))
    node.resolve(tag)
    node.clock.now += 30

    node.resolve(by_digest)
    node.record_request(Query(Kind.MANIFEST, by_digest, download_start=0))

    (pull,) = node.pulls.running
    assert pull.name == by_digest.image_name
    assert pull.resolve_s == 0


def test_a_retry_is_named_by_the_digest_of_the_index_like_its_pod(node: PullingNode) -> None:
    """containerd has the index and the manifest from the failed attempt, so the retry requests only a layer.

    The layer leads the table to the manifest, but users know the image only by the digest of the index.
    """
    image = build_index({"linux/amd64": IMAGE})
    name = Key(REGISTRY, "app", image.digest)
    node.begin_pull(image)
    node.end_all_leases()
    node.pass_time(10)  # the first attempt has failed, and the kubelet backs off
    node.resolve(name, lease="retry")

    node.request(IMAGE.layers[0])

    assert [pull.name for pull in node.pulls.running] == [name.image_name]


# -- Which tags may be on their way. --


def test_the_requested_tags_of_a_repository_leave_out_digests_and_other_repositories(node: PullingNode) -> None:
    for name in TAG, replace(TAG, reference=IMAGE.digest), replace(TAG, repository="other"):
        node.resolve(name)

    assert node.pulls.names.requested_tags(TAG.repository_name) == [TAG]
