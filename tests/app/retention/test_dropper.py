"""Tests for which kept layers the mirror drops when the disk fills up. `keeping_node.py` explains the terms.

The mirror keeps a *reserve* of 25.5 % of the disk free, and a layer takes 10 % unless a test says otherwise. So with
20 % free, exactly one layer must go. An image is *replaced* if a later one was pulled from the same repository.
"""

import pytest

from app.content.values import Image
from app.oci.key import Key
from lab.images import TestImage, build_image
from tests.app.retention.keeping_node import PERCENT, REPOSITORY, KeepingNode


def _layer(letter: bytes, percent_of_disk: float = 10) -> bytes:
    return letter * int(percent_of_disk * PERCENT)


def _fill_disk_and_catch_up(node: KeepingNode, *, free_percent: int) -> None:
    node.store.fill_disk(free_percent=free_percent)
    node.retention.catch_up()


def _remaining(node: KeepingNode, *images: TestImage) -> list[TestImage]:
    return [image for image in images if node.has_layer_of(image)]


# -- the order --


def test_only_as_many_layers_go_as_the_reserve_needs_and_those_with_the_most_holders_first(node: KeepingNode) -> None:
    rare = node.pull(_layer(b"a"), other_holders=1)
    common = node.pull(_layer(b"b"), other_holders=5)
    last_copy = node.pull(_layer(b"c"), other_holders=0)

    _fill_disk_and_catch_up(node, free_percent=26)
    assert _remaining(node, rare, common, last_copy) == [rare, common, last_copy]

    _fill_disk_and_catch_up(node, free_percent=24)
    assert _remaining(node, rare, common, last_copy) == [rare, last_copy]

    _fill_disk_and_catch_up(node, free_percent=16)
    assert _remaining(node, rare, common, last_copy) == [last_copy]

    _fill_disk_and_catch_up(node, free_percent=0)
    assert _remaining(node, rare, common, last_copy) == []


def test_a_replaced_image_goes_before_an_older_one_with_more_holders_and_is_not_reported(node: KeepingNode) -> None:
    without_successor = node.pull(_layer(b"a"), other_holders=5)
    replaced = node.pull(_layer(b"b"), repository="shop")
    latest = node.pull(_layer(b"c"), repository="shop")

    _fill_disk_and_catch_up(node, free_percent=20)
    assert _remaining(node, without_successor, replaced, latest) == [without_successor, latest]
    assert node.retention.summary()["dropped_layers"] == 0

    _fill_disk_and_catch_up(node, free_percent=20)
    assert _remaining(node, without_successor, replaced, latest) == [latest]
    assert node.retention.summary()["dropped_layers"] == 1


def test_an_old_release_that_is_pulled_again_is_no_longer_replaced(node: KeepingNode) -> None:
    old_release = node.pull(_layer(b"a"), repository="shop")
    rolled_back = node.pull(_layer(b"b"), repository="shop")
    node.pull(_layer(b"a"), repository="shop")

    _fill_disk_and_catch_up(node, free_percent=20)

    assert _remaining(node, old_release, rolled_back) == [old_release]


def test_a_small_layer_goes_first_if_the_disk_then_stays_full_enough_for_the_kubelet_to_clean_up(
    node: KeepingNode,
) -> None:
    """The kubelet removes unused images only below 26 % free. Without the large layer, 35 % would be free."""
    large = node.pull(_layer(b"a"), other_holders=5, repository="shop")
    small = node.pull(_layer(b"b", percent_of_disk=0.7), repository="shop")
    latest = node.pull(_layer(b"c", percent_of_disk=0.7), repository="shop")

    _fill_disk_and_catch_up(node, free_percent=25)

    assert _remaining(node, large, small, latest) == [large, latest]


# -- running pulls. A download needs room for twice its size, because of the unpacked files --


def test_concurrent_pulls_get_their_room_before_they_download_a_layer(node: KeepingNode) -> None:
    old_image = node.pull(_layer(b"a"))
    node.store.fill_disk(free_percent=60)

    node.begin_pull(build_image([_layer(b"b")]))  # leaves 40 %
    assert node.has_layer_of(old_image)

    node.begin_pull(build_image([_layer(b"c")]))  # would leave 20 %
    assert not node.has_layer_of(old_image)


def test_an_unpacked_base_needs_no_room_although_its_blob_was_dropped(node: KeepingNode) -> None:
    base_layer = _layer(b"a", percent_of_disk=20)
    base = node.pull(base_layer, other_holders=1)
    other = node.pull(_layer(b"b"))
    _fill_disk_and_catch_up(node, free_percent=24)  # drops the base

    node.begin_pull(build_image([base_layer, b"new"]))

    assert _remaining(node, base, other) == [other]


def test_no_layer_of_a_running_pull_is_dropped_to_make_room_for_its_downloads(node: KeepingNode) -> None:
    """containerd would free the layer only when the pull ends."""
    image = build_image([_layer(b"a"), _layer(b"b", percent_of_disk=50)])
    node.begin_pull(image)
    node.store_layer(_layer(b"a"))

    node.retention.catch_up()

    assert len(node.kept_layers(image)) == 2


def test_the_layer_of_a_running_pull_goes_last_even_if_it_has_more_holders(node: KeepingNode) -> None:
    finished = node.pull(_layer(b"a"))
    running = build_image([_layer(b"b")])
    node.set_other_holders(running, 5)
    node.begin_pull(running)
    node.store_layer(_layer(b"b"))

    _fill_disk_and_catch_up(node, free_percent=20)
    assert not node.kept_layers(finished)
    assert len(node.kept_layers(running)) == 1

    _fill_disk_and_catch_up(node, free_percent=20)
    assert not node.kept_layers(finished)
    assert not node.kept_layers(running)


@pytest.mark.parametrize("is_image_stored", [False, True], ids=["the pull runs", "the pull is just ending"])
def test_a_drop_that_frees_nothing_yet_is_not_followed_by_more(node: KeepingNode, is_image_stored: bool) -> None:
    node.api.collect_garbage = lambda: None  # the pull's lease still protects all layers
    layers = [_layer(b"a"), _layer(b"b"), _layer(b"c")]
    image = build_image(layers)
    node.begin_pull(image)
    for layer in layers:
        node.store_layer(layer)
    if is_image_stored:
        node.pulls.record_image(Key(*REPOSITORY, image.digest), Image("", image.target, node.clock.now))
    node.store.fill_disk(free_percent=20)

    for _ in range(3):
        node.retention.catch_up()

    assert len(node.kept_layers(image)) == 2


# -- the report of dropped layers --


def test_a_shared_layer_counts_as_dropped_across_a_restart_until_its_images_are_removed(node: KeepingNode) -> None:
    images = [node.pull(_layer(b"a"), top_layer) for top_layer in (b"1", b"2")]
    _fill_disk_and_catch_up(node, free_percent=20)

    node.start_mirror()
    assert node.retention.summary() == {"kept_bytes": 2, "dropped_layers": 1, "incomplete_images": 2}

    for image in images:
        node.store.drop_blob(image.digest)
    assert node.retention.summary()["dropped_layers"] == 0


def test_a_dropped_base_is_still_reported_for_a_new_release_after_the_old_one_is_removed(node: KeepingNode) -> None:
    """containerd does not download an unpacked layer again."""
    old_release = node.pull(_layer(b"a"))
    new_release = build_image([_layer(b"a"), b"new"])
    node.store.fill_disk(free_percent=20)
    node.begin_pull(new_release)
    node.store.put_name("registry.test/team/app:2", new_release.target)
    node.retention.catch_up()

    node.store.drop_blob(old_release.digest)
    node.start_mirror()

    assert node.retention.summary()["dropped_layers"] == 1


# -- measuring the disk, and errors --


def test_a_small_disk_is_measured_often_but_only_while_there_is_something_to_drop(node: KeepingNode) -> None:
    node.pull(_layer(b"a"))
    next_round_in_s = node.retention.catch_up()
    assert next_round_in_s < 0.1

    _fill_disk_and_catch_up(node, free_percent=0)
    next_round_in_s = node.retention.catch_up()
    assert next_round_in_s > 10


def test_no_layer_is_kept_on_a_disk_that_cannot_be_measured(node: KeepingNode) -> None:
    node.store.other_bytes = None

    image = node.pull(b"one")

    assert not node.has_layer_of(image)


@pytest.mark.parametrize("failing_call", ["link", "collect_garbage"])
def test_a_drop_that_containerd_refuses_is_tried_again_within_a_second(node: KeepingNode, failing_call: str) -> None:
    image = node.pull(_layer(b"a"))
    node.store.fill_disk(free_percent=0)
    node.api.failing_calls = [failing_call]
    next_round_in_s = node.retention.catch_up()
    assert next_round_in_s <= 1

    node.api.failing_calls = ()
    node.retention.catch_up()

    assert not node.has_layer_of(image)
