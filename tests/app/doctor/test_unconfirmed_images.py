"""Tests for the findings that name the pods whose image the cluster has chosen in an outage."""

from dataclasses import replace

import pytest

from app.doctor.unconfirmed_images import PodsWithUnconfirmedImage
from app.oci.key import Key, parse_image_name
from tests.app.doctor.assertions import assert_fault
from tests.app.doctor.fake_node import FakeNode
from tests.app.tags.outage_node import NEW, OLD, TAG, OutageNode

THE_POD = "pod/shop/web-0 runs reg.test/app:main"


@pytest.fixture
def after_outage() -> OutageNode:
    node = OutageNode()
    node.pull_in_outage()
    node.run_pod("shop/web-0", OLD)
    return node


def _problems_of(node: OutageNode) -> dict[str, str]:
    problems = {
        "image-outdated": PodsWithUnconfirmedImage(node.tags, is_outdated=True).problem,
        "image-unconfirmed": PodsWithUnconfirmedImage(node.tags, is_outdated=False).problem,
    }
    return {fault: problem for fault, problem in problems.items() if problem}


def test_a_pod_with_an_image_from_an_outage_is_named(after_outage: OutageNode, node: FakeNode) -> None:
    node.facts["problems"] = _problems_of(after_outage)

    assert_fault(node, "image-unconfirmed", text=THE_POD)


def test_its_image_is_outdated_when_a_peer_has_stored_the_new_one(after_outage: OutageNode, node: FakeNode) -> None:
    after_outage.hear_that_a_peer_has_stored_a_new_image()
    after_outage.restart()

    node.facts["problems"] = _problems_of(after_outage)

    assert_fault(node, "image-outdated", text=THE_POD)


def test_its_image_is_only_unconfirmed_when_a_peer_has_requested_a_new_one(after_outage: OutageNode) -> None:
    after_outage.hear_that_a_peer_has_requested_a_new_image()

    assert _problems_of(after_outage) == {"image-unconfirmed": THE_POD}


def test_only_the_old_pod_is_named_when_this_node_has_pulled_the_new_image(after_outage: OutageNode) -> None:
    after_outage.pull_from_registry(NEW)
    after_outage.run_pod("shop/web-1", NEW)

    assert _problems_of(after_outage) == {"image-outdated": THE_POD}


def test_the_finding_says_if_a_restart_would_get_the_old_image_again(after_outage: OutageNode) -> None:
    after_outage.set_name(TAG, OLD, is_pinned=True)

    after_outage.hear_that_a_peer_has_stored_a_new_image()

    assert _problems_of(after_outage) == {
        "image-outdated": f"{THE_POD}; the node still has the old tag {TAG.image_name}"
    }


def test_a_confirmation_ends_the_notice(after_outage: OutageNode) -> None:
    after_outage.pull_from_registry(OLD)

    assert _problems_of(after_outage) == {}


@pytest.mark.parametrize(
    "name", [replace(TAG, reference=OLD.digest), parse_image_name("reg.test/app:1.0")], ids=["digest", "another tag"]
)
def test_a_pod_that_asks_for_the_old_image_by_another_name_is_not_named(after_outage: OutageNode, name: Key) -> None:
    after_outage.run_pod("blog/web-0", OLD, asks_for=name)

    after_outage.hear_that_a_peer_has_stored_a_new_image()

    assert _problems_of(after_outage) == {"image-outdated": THE_POD}


def test_a_pod_is_named_by_its_image_if_the_kubelet_does_not_say_what_it_asks_for(after_outage: OutageNode) -> None:
    after_outage.store.pods.clear()
    after_outage.run_pod("shop/web-0", OLD, asks_for=None)

    after_outage.hear_that_a_peer_has_stored_a_new_image()

    assert _problems_of(after_outage) == {"image-outdated": "pod/shop/web-0 runs reg.test/app"}
