"""Tests for what becomes of a tag that the cluster has resolved in an outage. Most show when it must not be deleted."""

from collections.abc import Iterator
from dataclasses import replace
from math import inf

import gevent
import pytest

from app.content.values import StoreUnavailable, TagEvent
from app.oci.key import Key, parse_image_name
from app.tags.unconfirmed import UNCONFIRMED_TTL_S
from lab.images import build_image, build_index
from tests.app.tags.outage_node import HOUR_S, NEW, OLD, TAG, OutageNode

OLD_BY_DIGEST = replace(TAG, reference=OLD.digest)
OTHER_IMAGE = build_image([b"other"])


@pytest.fixture
def node() -> OutageNode:
    return OutageNode()


def _outdated_containers(node: OutageNode) -> list[str]:
    (metric,) = node.metrics.outdated_containers.collect()
    return [sample.labels["container_id"] for sample in metric.samples]


# -- the label --


def test_a_tag_from_an_outage_has_the_label_until_the_registry_confirms_it(node: OutageNode) -> None:
    node.pull_in_outage()
    assert node.has_label()

    node.pull_from_registry(OLD)

    assert not node.has_label()


def test_a_confirmation_to_an_earlier_version_of_the_mirror_ends_the_label_too(node: OutageNode) -> None:
    node.pull_in_outage()

    node.store.save_tag_time(TagEvent.CONFIRMED, TAG.fingerprint, OLD.digest, node.clock())
    node.restart()
    node.pass_time()

    assert not node.has_label()


def test_a_second_outage_labels_a_confirmed_tag_again(node: OutageNode) -> None:
    node.pull_in_outage()
    node.pull_from_registry(OLD)

    node.pull_in_outage()

    assert node.has_label()


def test_a_second_outage_renews_a_confirmed_label_that_no_review_has_ended_yet(node: OutageNode) -> None:
    node.pull_in_outage()
    node.confirmations.record_confirmation(TAG, OLD.digest, age_s=0)
    node.clock.now += 1

    node.tags.record_resolution(TAG, OLD.digest)
    node.pass_time()

    assert node.has_label()


def test_the_label_begins_anew_if_an_outage_moves_the_tag_back_to_its_image(node: OutageNode) -> None:
    node.pull_in_outage()
    node.pull_from_registry(NEW)
    node.pass_time(120)

    node.pull_in_outage()
    node.restart()  # only the label now tells when the day has begun
    node.pass_time(UNCONFIRMED_TTL_S - 60)

    assert node.has_label()


def test_an_image_that_the_registry_has_never_confirmed_keeps_its_label(node: OutageNode) -> None:
    node.pull_in_outage()

    node.confirmations.record_confirmation(TAG, OLD.digest, age_s=None)
    node.pass_time()

    assert node.has_label()


@pytest.mark.parametrize("has_restarted", [False, True], ids=["the mirror runs", "it has restarted"])
def test_the_label_ends_after_a_day_and_the_tag_stays(node: OutageNode, has_restarted: bool) -> None:
    node.pull_in_outage()
    if has_restarted:
        node.restart()

    node.pass_time(UNCONFIRMED_TTL_S - 60)
    assert node.has_label()
    node.pass_time(60)

    assert not node.has_label()
    assert node.has(TAG)


@pytest.mark.parametrize(
    ("later_name", "has_label"),
    [
        pytest.param("reg.test/other:1", True, id="a tag of its registry"),
        pytest.param(f"reg.test/other@{OTHER_IMAGE.digest}", True, id="a digest of its registry"),
        pytest.param("elsewhere.test/other:1", False, id="another registry"),
    ],
)
def test_the_day_begins_with_the_registrys_last_resolution(node: OutageNode, later_name: str, has_label: bool) -> None:
    node.pull_in_outage()

    node.pass_time(20 * HOUR_S)
    node.pull_in_outage(parse_image_name(later_name), OTHER_IMAGE)
    node.pass_time(20 * HOUR_S)

    assert node.has_label() is has_label


def test_a_label_ends_if_the_clock_was_set_back_by_more_than_a_day(node: OutageNode) -> None:
    node.pull_in_outage()

    node.pass_time(-2 * UNCONFIRMED_TTL_S)

    assert not node.has_label()


def test_the_label_of_a_deleted_tag_ends_too_and_then_the_reviews(node: OutageNode) -> None:
    node.pull_in_outage()
    node.hear_that_a_peer_has_stored_a_new_image()
    node.restart()

    node.pass_time(UNCONFIRMED_TTL_S)

    assert not node.has_label()
    assert node.tags.review() == inf


# -- the tag is deleted --


@pytest.mark.parametrize("has_restarted", [False, True], ids=["the mirror runs", "it has restarted"])
def test_the_tag_goes_when_a_peer_has_stored_its_new_image(node: OutageNode, has_restarted: bool) -> None:
    node.pull_in_outage()
    if has_restarted:
        node.restart()

    node.hear_that_a_peer_has_stored_a_new_image()

    assert not node.has(TAG)
    assert node.has(OLD_BY_DIGEST)


def test_the_tag_goes_although_a_second_pod_has_resolved_it_again(node: OutageNode) -> None:
    node.pull_in_outage()
    node.pull_in_outage()

    node.hear_that_a_peer_has_stored_a_new_image()

    assert not node.has(TAG)


def test_the_tag_goes_if_the_outage_has_moved_it_from_an_even_older_image(node: OutageNode) -> None:
    node.pull_from_registry(OTHER_IMAGE)
    node.pull_in_outage()

    node.hear_that_a_peer_has_stored_a_new_image()

    assert not node.has(TAG)


def test_other_tags_of_the_image_stay(node: OutageNode) -> None:
    release = parse_image_name("reg.test/app:1.0")
    node.pull_in_outage(release)
    node.pull_in_outage(TAG)

    node.hear_that_a_peer_has_stored_a_new_image()

    assert not node.has(TAG)
    assert node.has(release)


def test_a_failed_deletion_is_repeated(node: OutageNode) -> None:
    def refuse(*_arguments: object) -> None:
        raise StoreUnavailable("containerd is restarting")

    node.pull_in_outage()
    node.store.delete_name = refuse
    node.hear_that_a_peer_has_stored_a_new_image()
    assert node.has(TAG)

    del node.store.delete_name
    node.pass_time()

    assert not node.has(TAG)


@pytest.fixture
def started_node(node: OutageNode) -> Iterator[OutageNode]:
    node.pull_in_outage()
    node.tags.start()
    gevent.idle()
    yield node
    node.tags.stop()


def test_the_news_deletes_the_tag_before_the_next_regular_review(started_node: OutageNode) -> None:
    for event in TagEvent.OUTDATED, TagEvent.SUPERSEDED:
        started_node.confirmations.record_time(event, TAG, OLD.digest, started_node.clock())

    started_node.tags.record_successor(TAG, OLD.digest)
    gevent.idle()

    assert not started_node.has(TAG)


# -- the tag stays --


def test_the_tag_stays_if_a_peer_has_only_requested_a_new_image(node: OutageNode) -> None:
    """The push may be broken. The pod's restart would then fail, although it works without Rykte."""
    node.pull_in_outage()

    node.hear_that_a_peer_has_requested_a_new_image()

    assert node.has(TAG)


def test_a_tag_from_the_registry_stays(node: OutageNode) -> None:
    node.pull_from_registry(OLD)

    node.hear_that_a_peer_has_stored_a_new_image()

    assert node.has(TAG)


def test_a_tag_from_the_registry_stays_although_a_pod_with_always_has_resolved_it_in_an_outage(
    node: OutageNode,
) -> None:
    node.pull_from_registry(OLD)
    node.pull_in_outage()

    node.hear_that_a_peer_has_stored_a_new_image()

    assert node.has_label()
    assert node.has(TAG)


def test_a_tag_stays_if_it_moves_after_its_confirmation(node: OutageNode) -> None:
    node.pull_in_outage()
    node.pull_from_registry(OLD)

    node.hear_that_a_peer_has_stored_a_new_image()

    assert node.has(TAG)


def test_a_tag_stays_if_it_moves_after_a_day_even_if_no_review_has_ended_its_label(node: OutageNode) -> None:
    node.pull_in_outage()
    node.clock.now += UNCONFIRMED_TTL_S

    node.hear_that_a_peer_has_stored_a_new_image()

    assert node.has(TAG)


@pytest.mark.parametrize("pinned_name", [TAG.image_name, OLD_BY_DIGEST.image_name, "pinned.invalid/app:1"])
def test_the_tag_of_a_pinned_image_stays(node: OutageNode, pinned_name: str) -> None:
    node.pull_in_outage()
    node.set_name(parse_image_name(pinned_name), OLD, is_pinned=True)

    node.hear_that_a_peer_has_stored_a_new_image()

    assert node.has(TAG)


def test_an_images_last_name_stays(node: OutageNode) -> None:
    """A pull by `ctr` gives the image no name by digest."""
    node.resolve_in_outage()
    node.set_name(TAG, OLD)

    node.hear_that_a_peer_has_stored_a_new_image()

    assert node.has_label()
    assert node.has(TAG)


def test_a_tag_stays_if_its_images_name_by_digest_points_to_another_image(node: OutageNode) -> None:
    """That name would not keep containerd from deleting the image."""
    node.pull_in_outage()
    node.set_name(OLD_BY_DIGEST, OTHER_IMAGE)

    node.hear_that_a_peer_has_stored_a_new_image()

    assert node.has(TAG)


def test_a_tag_stays_if_the_operator_has_imported_it_since(node: OutageNode) -> None:
    node.pull_in_outage()
    node.set_name(TAG, OLD, is_imported=True)

    node.hear_that_a_peer_has_stored_a_new_image()

    assert node.has(TAG)


def test_a_tag_stays_if_the_operator_sets_it_again_after_its_deletion(node: OutageNode) -> None:
    node.pull_in_outage()
    node.hear_that_a_peer_has_stored_a_new_image()

    node.set_name(TAG, OLD)
    node.pass_time()

    assert node.has(TAG)


def test_a_tag_stays_if_the_cluster_gives_its_old_image_on_purpose(node: OutageNode) -> None:
    """That happens with `--stale-tags` when the new image is gone. The pod's restart may find no holder."""
    node.hear_that_a_peer_has_stored_a_new_image()

    node.pull_in_outage()

    assert node.has(TAG)


def test_a_tag_stays_if_a_pull_sets_it_to_the_new_image_just_before_the_deletion(node: OutageNode) -> None:
    delete_name = node.store.delete_name

    def pull_and_delete(*arguments: object) -> None:
        node.set_name(TAG, NEW)
        delete_name(*arguments)

    node.pull_in_outage()
    node.store.delete_name = pull_and_delete

    node.hear_that_a_peer_has_stored_a_new_image()

    assert node.store.resolve(TAG).target.digest == NEW.digest


# -- the metric --


def test_the_metric_has_a_container_from_the_news_until_its_end(node: OutageNode) -> None:
    node.pull_in_outage()
    node.run_pod("shop/web-0", OLD)
    node.hear_that_a_peer_has_requested_a_new_image()
    assert _outdated_containers(node) == []

    node.hear_that_a_peer_has_stored_a_new_image()
    assert _outdated_containers(node) == ["containerd://id-of-shop/web-0"]

    node.store.pods.clear()
    node.pass_time()
    assert _outdated_containers(node) == []


def test_a_container_is_not_outdated_if_the_new_index_has_the_same_image_for_its_platform(node: OutageNode) -> None:
    node.pull_in_outage()
    node.run_pod("shop/web-0", OLD)

    node.pull_from_registry(build_index({"linux/amd64": OLD, "linux/riscv64": OTHER_IMAGE}))

    assert _outdated_containers(node) == []


# -- the pods that the doctor names --


@pytest.mark.parametrize(
    ("asks_for", "image_names"),
    [
        pytest.param(TAG, [TAG.image_name], id="the tag"),
        pytest.param(None, [TAG.image_name], id="an unknown name"),
        pytest.param(OLD_BY_DIGEST, [], id="the digest"),
        pytest.param(parse_image_name("reg.test/app:1.0"), [], id="another tag"),
    ],
)
def test_a_container_uses_an_unconfirmed_image_unless_it_has_asked_for_another_name(
    node: OutageNode, asks_for: Key | None, image_names: list[str]
) -> None:
    node.pull_in_outage()

    node.run_pod("shop/web-0", OLD, asks_for=asks_for)

    assert [use.image_name for use in node.tags.uses()] == image_names
