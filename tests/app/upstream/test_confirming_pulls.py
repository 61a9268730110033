"""Tests for which pulls *confirm* a tag, and at what time. They drive `rule.py`, `confirmations.py` and the leases.

In an outage, the image whose tag the registry has resolved most recently wins. The mirror sees only that containerd
stores a tag, which an import does too. So it must find the pull that has led to it, and use that pull's beginning.
`store_tag` returns the age of the confirmation in seconds, or None. `resolving_node.py` explains the other steps.
"""

from dataclasses import replace

import gevent
import pytest

from app.oci.key import Key, parse_image_name
from app.source import Kind, Query
from app.upstream.result import CheckResult
from lab.images import TestImage
from tests.app.upstream.resolving_node import (
    HOLDER_AGE_S,
    NAME,
    NEW_IMAGE,
    OLD_IMAGE,
    TAG,
    UNHELD_TAG,
    MakeNode,
    ResolvingNode,
)


@pytest.fixture
def node(make_node: MakeNode) -> ResolvingNode:
    return make_node()


def test_a_pull_confirms_its_image_from_its_beginning_and_an_import_meanwhile_confirms_nothing(
    node: ResolvingNode,
) -> None:
    node.begin_attempt(is_lasting=True)
    node.request_manifest(NEW_IMAGE)

    node.pass_time(100)

    assert node.store_tag(OLD_IMAGE) is None
    assert node.store_tag(NEW_IMAGE) == 100


def test_a_pull_that_needs_no_download_confirms_the_tag_and_a_later_import_does_not(node: ResolvingNode) -> None:
    node.begin_attempt()
    node.clock.now += 1
    assert node.store_tag(OLD_IMAGE) == 1

    node.pass_time(100)
    assert node.store_tag(OLD_IMAGE) == 101


@pytest.mark.parametrize(
    ("result", "image"),
    [
        pytest.param(CheckResult.LACKS, OLD_IMAGE, id="404, the same image"),
        pytest.param(CheckResult.LACKS, NEW_IMAGE, id="404, a new image"),
        pytest.param(CheckResult.DENIES, OLD_IMAGE, id="a wrong password"),
        pytest.param(CheckResult.WORKS, OLD_IMAGE, id="a single error"),
    ],
)
def test_an_import_after_a_failed_pull_confirms_nothing(
    node: ResolvingNode, result: CheckResult, image: TestImage
) -> None:
    node.upstream.result = result
    node.failing_attempt()

    node.pass_time()

    assert node.store_tag(image) is None


def test_an_import_that_ends_while_a_pull_waits_is_not_taken_for_its_result(node: ResolvingNode) -> None:
    node.begin_attempt()

    node.clock.now += 1

    assert node.store_tag(OLD_IMAGE, is_imported=True) is None


# -- outages --


def test_a_pull_that_the_cluster_resolves_keeps_the_confirmation_of_the_holder(node: ResolvingNode) -> None:
    node.upstream.go_down(TAG)
    assert node.failing_attempt() == "outage"

    node.pass_time(5)

    assert node.store_tag(OLD_IMAGE) == HOLDER_AGE_S + 5


def test_a_slow_download_that_the_cluster_has_resolved_keeps_the_confirmation_of_the_holder(
    node: ResolvingNode,
) -> None:
    node.upstream.go_down(TAG)
    assert node.failing_attempt(is_lasting=True) == "outage"

    node.request_manifest(OLD_IMAGE)
    node.pass_time(10)

    assert node.store_tag(OLD_IMAGE) == HOLDER_AGE_S + 10


# -- several pulls at once. A manifest in `store.locked` is being downloaded, and other pulls wait for it --


def test_a_pull_without_a_download_confirms_its_tag_while_another_tag_is_downloaded(node: ResolvingNode) -> None:
    node.begin_attempt(TAG)
    node.begin_attempt(UNHELD_TAG)
    node.request_manifest(NEW_IMAGE)

    node.clock.now += 1

    assert node.store_tag(OLD_IMAGE) == 1


def test_a_pull_that_waits_for_the_same_image_under_another_tag_confirms_from_its_own_beginning(
    node: ResolvingNode,
) -> None:
    node.begin_slow_pull(UNHELD_TAG, NEW_IMAGE)
    node.begin_slow_pull(TAG, NEW_IMAGE)  # 10 s

    node.pass_time(50)

    assert node.store_tag(NEW_IMAGE) == 10 + 50


def test_a_pull_by_digest_at_the_same_time_does_not_prevent_the_confirmation(node: ResolvingNode) -> None:
    node.begin_attempt(is_lasting=True)
    node.rule.record_request(Query(Kind.MANIFEST, replace(TAG, reference=NEW_IMAGE.digest), begins_pull=True))
    node.request_manifest(NEW_IMAGE)

    node.pass_time(10)

    assert node.store_tag(NEW_IMAGE) == 10


def test_a_pull_whose_manifest_another_pull_brings_late_confirms_from_its_own_beginning(node: ResolvingNode) -> None:
    node.store.locked = {NEW_IMAGE.digest}
    node.begin_slow_pull(TAG)  # 10 s
    node.pass_time(90)

    node.store.put_blob(NEW_IMAGE.manifest.content, [(TAG.registry, TAG.repository)], committed_at=node.clock.now)

    assert node.store_tag(NEW_IMAGE) == 10 + 90


def _flood_with_more_tags_than_the_tables_hold(node: ResolvingNode) -> None:
    queries = [Query(Kind.MANIFEST, parse_image_name(f"{NAME}{number}"), begins_pull=True) for number in range(1100)]
    gevent.joinall([gevent.spawn(node.pulls.record_request, query) for query in queries])


@pytest.mark.parametrize("requested_image", [OLD_IMAGE, None], ids=["waits for layers", "waits for the manifest"])
def test_later_attempts_do_not_make_the_image_of_a_slow_pull_look_recent(
    node: ResolvingNode, requested_image: TestImage | None
) -> None:
    """The tag may have moved meanwhile, and the later attempts may have a wrong password."""
    node.store.locked = {OLD_IMAGE.digest}
    node.begin_slow_pull(TAG, requested_image)  # 10 s
    _flood_with_more_tags_than_the_tables_hold(node)
    node.pass_time(90)

    node.begin_attempt()
    node.request_manifest(OLD_IMAGE)
    node.clock.now += 1
    assert node.store_tag(OLD_IMAGE) == 10 + 90 + 1

    # When the slow pull is over, the next one counts again.
    node.end_all_leases()
    node.pass_time(1)
    node.begin_attempt()
    assert node.store_tag(OLD_IMAGE) == 0


@pytest.mark.parametrize(
    ("slow_tag", "slow_image"),
    [
        pytest.param(TAG, OLD_IMAGE, id="of the old image"),
        pytest.param(TAG, None, id="that hangs"),
        pytest.param(UNHELD_TAG, NEW_IMAGE, id="of the new image under another tag"),
    ],
)
def test_an_earlier_slow_pull_does_not_make_a_new_image_look_old(
    node: ResolvingNode, slow_tag: Key, slow_image: TestImage | None
) -> None:
    node.begin_slow_pull(slow_tag, slow_image)
    node.pass_time(90)

    node.begin_attempt(is_lasting=True)
    node.request_manifest(NEW_IMAGE)
    node.store.locked = {NEW_IMAGE.digest}
    node.pass_time(3)

    assert node.store_tag(NEW_IMAGE) == 3
