"""Tests for the image name that the table gives to a pull.

containerd first resolves a tag, and then requests the manifest by its digest. Nothing links the two requests, so the
table guesses the tag from the recent resolve requests and their leases. If it can't tell, it uses the digest until
containerd stores the image under its name.
"""

from dataclasses import replace

import pytest

from app.oci.key import Digest, Key, Tag, parse_image_name
from app.source import Kind, Query
from lab.images import build_image, build_index
from tests.app.pulls.pulling_node import IMAGE, REGISTRY, TAG, PullingNode

OTHER_TAG = replace(TAG, reference=Tag("v2"))
OTHER_IMAGE = build_image([b"other"])


@pytest.mark.parametrize(
    ("seconds_between_tags", "name_while_running"),
    [
        pytest.param(1, TAG.image_name, id="a poll of the leases tells the tags apart"),
        pytest.param(0, f"{REGISTRY}/app@{IMAGE.digest}", id="both at the same moment"),
    ],
)
def test_a_pull_that_may_be_of_either_tag_is_named_by_its_digest_until_it_ends(
    node: PullingNode, seconds_between_tags: float, name_while_running: str
) -> None:
    node.resolve(TAG, lease="first")
    node.add_to_lease("first", IMAGE.digest)
    node.pass_time(seconds_between_tags)
    node.resolve(OTHER_TAG, lease="second")

    pull = node.begin_pull(IMAGE)
    node.pass_time(1)
    assert pull.name == name_while_running

    node.begin_pull(OTHER_IMAGE)
    node.store_image(OTHER_IMAGE, OTHER_TAG)
    node.store_image(IMAGE, TAG)
    node.pass_time(1)
    finished = sorted((each.name, each.state) for each in node.pulls.finished)
    assert finished == [(TAG.image_name, "done"), (OTHER_TAG.image_name, "done")]


def test_a_pull_does_not_get_the_other_tag_when_a_second_pod_resolves_its_own(node: PullingNode) -> None:
    node.resolve(TAG, lease="first pod")
    node.resolve(OTHER_TAG, lease="other")
    node.add_to_lease("first pod", IMAGE.digest)
    pull = node.begin_pull()
    node.pass_time(1)

    node.resolve(TAG, lease="second pod")
    node.add_to_lease("second pod", IMAGE.digest)
    node.pass_time(1)

    assert pull.name == f"{REGISTRY}/app@{IMAGE.digest}"


@pytest.mark.parametrize("had_image", [True, False], ids=["the node had its image", "the registry refused it"])
def test_an_earlier_tag_that_led_to_no_download_does_not_hide_the_next_name(node: PullingNode, had_image: bool) -> None:
    node.resolve(OTHER_TAG, lease="earlier")
    if had_image:
        node.store_image(OTHER_IMAGE, OTHER_TAG)
    node.end_all_leases()

    node.resolve(TAG, lease="own")
    pull = node.begin_pull()

    assert pull.name == TAG.image_name


@pytest.mark.parametrize("second_name", [OTHER_TAG, replace(TAG, repository="other")], ids=["tag", "repository"])
def test_two_concurrent_names_of_one_image_get_a_record_each_and_the_bytes_count_once(
    node: PullingNode, second_name: Key
) -> None:
    node.resolve(TAG, lease="first")
    pull = node.begin_pull()
    node.resolve(second_name, lease="second")

    # containerd also stores the image under its digest, and the store may report a name twice.
    for name in TAG, replace(TAG, reference=IMAGE.digest), second_name, second_name:
        node.store_image(IMAGE, name)
        node.pass_time(1)

    # A pull that begins when the node has the image gets no record.
    later_name = replace(TAG, reference=Tag("later"))
    node.resolve(later_name, lease="third")
    node.store_image(IMAGE, later_name)

    bytes_by_name = [(each.name, each.received) for each in node.pulls.finished]
    assert bytes_by_name == [(TAG.image_name, pull.received), (second_name.image_name, 0)]


def test_a_pull_by_digest_ignores_an_earlier_request_for_a_tag_of_its_repository(node: PullingNode) -> None:
    """The time since that request would make the registry look slow at resolving."""
    tag = parse_image_name("registry.example/app:1")
    by_digest = replace(tag, reference=Digest.of(b"manifest"))
    node.resolve(tag)
    node.clock.now += 30

    node.resolve(by_digest)
    node.record_request(Query(Kind.MANIFEST, by_digest, download_start=0))

    (pull,) = node.pulls.running
    assert pull.name == by_digest.image_name
    assert pull.resolve_s == 0


def test_a_retry_by_the_digest_of_an_index_keeps_the_name_that_the_pod_has(node: PullingNode) -> None:
    """containerd still has the index and the manifest, and so the retry requests only a layer."""
    image = build_index({"linux/amd64": IMAGE})
    name = Key(REGISTRY, "app", image.digest)
    node.begin_pull(image)
    node.end_all_leases()
    node.pass_time(10)
    node.resolve(name, lease="retry")

    node.request(IMAGE.layers[0])

    assert [pull.name for pull in node.pulls.running] == [name.image_name]
