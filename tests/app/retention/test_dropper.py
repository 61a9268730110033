"""Tests for which layers the mirror gives up when the disk fills.

The mirror *keeps* layers that containerd would delete after unpacking, so that it can serve them to other nodes. These
layers must not make the kubelet evict pods, which it does below 25 % free in these tests. So below 25.5 % free, the
*reserve*, the mirror *drops* kept layers: it lets containerd delete them. It drops them in this order:

- First the layers of *replaced* images: no container uses them, and their repository has a later image.
- Then the layers of the other images, and last the layers of running pulls.
- Within each group, first the layers with the most other holders. Of a layer's repositories, the one with the fewest
  counts.

Unless a test says otherwise, an image has a repository of its own and one layer, which takes 10 % of the disk and has
no other holder. So with 20 % free, exactly one layer must go. `fill_disk` adds other files until only so much is free,
so a second call with 20 % takes away the room that the first drop has made.
"""

import re

import pytest

from app.content.values import Image, Sandbox
from app.oci.key import Key
from lab.fakes.permissive import make_admission
from lab.images import TestImage, build_image
from tests.app.retention.keeping_node import PERCENT, REPOSITORY, KeepingNode


def _layer(letter: bytes, percent_of_disk: float = 10) -> bytes:
    return letter * int(percent_of_disk * PERCENT)


def _fill_disk_and_let_mirror_drop(node: KeepingNode, *, free_percent: int) -> None:
    node.store.fill_disk(free_percent=free_percent)
    node.run_background_task()


def _still_on_disk(node: KeepingNode, *images: TestImage) -> list[TestImage]:
    """Return those of the images whose layer is still on the disk."""
    return [image for image in images if node.has_layer_on_disk(image)]


# -- the order --


def test_layers_with_more_holders_go_first_until_the_reserve_is_free(node: KeepingNode) -> None:
    rare = node.pull(_layer(b"a"), other_holders=1)
    common = node.pull(_layer(b"b"), other_holders=5)
    last_copy = node.pull(_layer(b"c"), other_holders=0)

    _fill_disk_and_let_mirror_drop(node, free_percent=26)  # above the reserve
    assert _still_on_disk(node, rare, common, last_copy) == [rare, common, last_copy]

    _fill_disk_and_let_mirror_drop(node, free_percent=24)  # one layer makes that 34 %
    assert _still_on_disk(node, rare, common, last_copy) == [rare, last_copy]

    _fill_disk_and_let_mirror_drop(node, free_percent=16)  # one layer makes that 26 %
    assert _still_on_disk(node, rare, common, last_copy) == [last_copy]

    _fill_disk_and_let_mirror_drop(node, free_percent=0)
    assert _still_on_disk(node, rare, common, last_copy) == []


def test_the_last_copy_in_one_repository_stays_although_another_repository_has_many(node: KeepingNode) -> None:
    rare = node.pull(_layer(b"a"), other_holders=1)
    base = node.pull(_layer(b"b"), other_holders=5, repository="common")
    node.pull(_layer(b"b"), other_holders=0, repository="only-here")

    _fill_disk_and_let_mirror_drop(node, free_percent=20)

    assert _still_on_disk(node, rare, base) == [base]


def test_a_repository_that_is_not_shared_needs_no_last_copy(node: KeepingNode) -> None:
    node.restart_mirror(make_admission(filters=[re.compile("/excluded$")]))
    rare = node.pull(_layer(b"a"), other_holders=1)
    base = node.pull(_layer(b"b"), other_holders=5, repository="common")
    node.pull(_layer(b"b"), other_holders=0, repository="excluded")

    _fill_disk_and_let_mirror_drop(node, free_percent=20)

    assert _still_on_disk(node, rare, base) == [rare]


def test_a_replaced_image_goes_before_an_older_image_with_more_holders(node: KeepingNode) -> None:
    """A replaced image is meant to lose its layers, so the metric `dropped_layers` does not count them."""
    without_successor = node.pull(_layer(b"a"), other_holders=5)
    replaced = node.pull(_layer(b"b"), repository="shop")
    latest = node.pull(_layer(b"c"), repository="shop")

    _fill_disk_and_let_mirror_drop(node, free_percent=20)
    assert _still_on_disk(node, without_successor, replaced, latest) == [without_successor, latest]
    assert node.metric_values()["dropped_layers"] == 0

    _fill_disk_and_let_mirror_drop(node, free_percent=20)
    assert _still_on_disk(node, without_successor, replaced, latest) == [latest]
    assert node.metric_values()["dropped_layers"] == 1


@pytest.mark.parametrize("is_named_by_config", [True, False], ids=["CRI names its config", "CRI names its manifest"])
def test_an_older_image_that_a_container_uses_is_not_replaced(node: KeepingNode, is_named_by_config: bool) -> None:
    last_copy = node.pull(_layer(b"a"), repository="db")
    spare = node.pull(_layer(b"b"), other_holders=1, repository="db")
    image_ref = last_copy.config.digest if is_named_by_config else last_copy.digest
    node.store.pods.append(Sandbox(created_at=0.0, is_workload=True, images=frozenset({image_ref})))

    _fill_disk_and_let_mirror_drop(node, free_percent=20)

    assert _still_on_disk(node, last_copy, spare) == [last_copy]


@pytest.mark.parametrize("pods", [None, []], ids=["the call fails", "CRI runs nothing on this node"])
def test_no_image_is_replaced_if_cri_cannot_tell_which_are_used(node: KeepingNode, pods: list[Sandbox] | None) -> None:
    last_copy = node.pull(_layer(b"a"), repository="db")
    spare = node.pull(_layer(b"b"), other_holders=1, repository="db")
    node.store.pods = pods

    _fill_disk_and_let_mirror_drop(node, free_percent=20)

    assert _still_on_disk(node, last_copy, spare) == [last_copy]


def test_an_old_release_that_is_pulled_again_is_no_longer_replaced(node: KeepingNode) -> None:
    old_release = node.pull(_layer(b"a"), repository="shop")
    rolled_back = node.pull(_layer(b"b"), repository="shop")
    node.pull(_layer(b"a"), repository="shop")  # the old release again

    _fill_disk_and_let_mirror_drop(node, free_percent=20)

    assert _still_on_disk(node, old_release, rolled_back) == [old_release]


def test_a_small_layer_goes_first_so_that_the_kubelet_still_removes_unused_images(
    node: KeepingNode,
) -> None:
    """The kubelet removes unused images only below 26 % free, so a drop should leave less than that.

    From 25 %, dropping the small layer leads to 25.7 %, which is enough for the reserve. Dropping the large layer,
    although it has more holders, would lead to 35 %. Both belong to replaced images.
    """
    large = node.pull(_layer(b"a"), other_holders=5, repository="shop")
    small = node.pull(_layer(b"b", percent_of_disk=0.7), repository="shop")
    latest = node.pull(_layer(b"c", percent_of_disk=0.7), repository="shop")

    _fill_disk_and_let_mirror_drop(node, free_percent=25)

    assert _still_on_disk(node, large, small, latest) == [large, latest]


# -- running pulls: the mirror makes room for their downloads in advance --
# A download needs twice its size because of the unpacked files, so a layer of 10 % needs 20 % of the disk.
# containerd deletes nothing of a running pull. So a drop shows only in `protected_layers`: those that the mirror would
# keep, even if they have not arrived yet.


def test_concurrent_pulls_get_their_room_before_they_download_a_layer(node: KeepingNode) -> None:
    old_image = node.pull(_layer(b"a"))
    node.store.fill_disk(free_percent=60)

    node.begin_pull(build_image([_layer(b"b")]))  # leaves 40 %
    assert node.has_layer_on_disk(old_image)

    node.begin_pull(build_image([_layer(b"c")]))  # would leave 20 %
    assert not node.has_layer_on_disk(old_image)


def test_a_base_layer_that_is_unpacked_already_needs_no_room(node: KeepingNode) -> None:
    """containerd does not download an unpacked layer again, even if the layer's blob was dropped."""
    base_layer = _layer(b"a", percent_of_disk=20)
    base = node.pull(base_layer, other_holders=1)
    other = node.pull(_layer(b"b"))
    _fill_disk_and_let_mirror_drop(node, free_percent=24)  # drops the base, which leaves 44 % free

    node.begin_pull(build_image([base_layer, b"new"]))

    # A download of the base would need 40 %, and so the other layer would have gone too.
    assert _still_on_disk(node, base, other) == [other]


def test_a_running_pull_loses_no_layer_to_make_room_for_its_downloads(node: KeepingNode) -> None:
    """containerd would free the layer only when the pull ends, which is too late for the downloads."""
    image = build_image([_layer(b"a"), _layer(b"b", percent_of_disk=50)])  # the second layer needs the whole disk
    node.begin_pull(image)
    node.store_layer(_layer(b"a"))

    node.run_background_task()

    assert len(node.protected_layers(image)) == len(image.layers)


def test_the_layer_of_a_running_pull_goes_last_despite_more_holders(node: KeepingNode) -> None:
    finished = node.pull(_layer(b"a"))
    running = build_image([_layer(b"b")])
    node.set_other_holders(running, count=5)
    node.begin_pull(running)
    node.store_layer(_layer(b"b"))

    _fill_disk_and_let_mirror_drop(node, free_percent=20)
    assert not node.protected_layers(finished)
    assert len(node.protected_layers(running)) == len(running.layers)

    _fill_disk_and_let_mirror_drop(node, free_percent=20)
    assert not node.protected_layers(finished)
    assert not node.protected_layers(running)


@pytest.mark.parametrize("is_image_stored", [False, True], ids=["the pull runs", "the pull is just ending"])
def test_a_drop_that_frees_nothing_yet_causes_no_further_drops(node: KeepingNode, is_image_stored: bool) -> None:
    """containerd deletes no layer of a pull until it has ended, so each round still measures only 20 % free."""
    node.containerd.collect_garbage = lambda: None  # frees nothing
    layers = [_layer(b"a"), _layer(b"b"), _layer(b"c")]
    image = build_image(layers)
    node.begin_pull(image)
    for layer in layers:
        node.store_layer(layer)
    if is_image_stored:
        record = Image(name="", target=image.target, updated_at=node.clock.now)
        node.pulls.record_image(Key(*REPOSITORY, image.digest), record)
    node.store.fill_disk(free_percent=20)

    for _ in range(3):
        node.run_background_task()

    assert len(node.protected_layers(image)) == len(layers) - 1  # three rounds have dropped only one layer


# -- the metrics tell the operator of a dropped layer for as long as an image lacks it --


def test_a_dropped_layer_is_reported_across_restarts_until_its_images_are_removed(node: KeepingNode) -> None:
    images = [node.pull(_layer(b"a"), top_layer) for top_layer in (b"1", b"2")]
    # This drops the shared layer, and keeps the two top layers of 1 byte.
    _fill_disk_and_let_mirror_drop(node, free_percent=20)

    node.restart_mirror()
    assert node.metric_values() == {"kept_bytes": 2, "dropped_layers": 1, "incomplete_images": 2}

    for image in images:
        node.remove_image(image)
    assert node.metric_values()["dropped_layers"] == 0


def test_a_dropped_base_layer_is_still_reported_after_the_old_release_is_removed(node: KeepingNode) -> None:
    """containerd does not download an unpacked layer again, so the new release lacks the base layer too."""
    old_release = node.pull(_layer(b"a"))
    new_release = build_image([_layer(b"a"), b"new"])
    node.store.fill_disk(free_percent=20)
    node.begin_pull(new_release)  # the mirror makes room, and drops the base layer
    node.store.put_name("registry.test/team/app:2", new_release.target)  # the pull ends
    node.run_background_task()

    node.remove_image(old_release)  # the drop was recorded in the labels of its manifest
    node.restart_mirror()

    assert node.metric_values()["dropped_layers"] == 1


# -- measuring the disk, and errors --


def test_a_small_disk_is_measured_often_only_while_some_layer_is_kept(node: KeepingNode) -> None:
    """The fake disk has 1 MB, and could be full at any moment. With nothing left to drop, the task pauses for 30 s."""
    node.pull(_layer(b"a"))
    pause_s = node.run_background_task()
    assert pause_s < 0.1

    _fill_disk_and_let_mirror_drop(node, free_percent=0)
    pause_s = node.run_background_task()
    assert pause_s > 10


def test_no_layer_is_kept_on_a_disk_that_cannot_be_measured(node: KeepingNode) -> None:
    """Any kept layer might be the one that fills the disk."""
    node.store.is_disk_measurable = False

    image = node.pull(b"one")

    assert not node.has_layer_on_disk(image)


@pytest.mark.parametrize("failing_call", ["write_links", "collect_garbage"])
def test_a_drop_that_containerd_refuses_is_tried_again_within_a_second(node: KeepingNode, failing_call: str) -> None:
    image = node.pull(_layer(b"a"))
    node.store.fill_disk(free_percent=0)
    node.containerd.failing_calls = [failing_call]
    pause_s = node.run_background_task()
    assert pause_s <= 1

    node.containerd.failing_calls = ()
    node.run_background_task()

    assert not node.has_layer_on_disk(image)
