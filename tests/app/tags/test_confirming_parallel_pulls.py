"""Tests for which of several running pulls confirms a tag. They drive `recorder.py` and `confirmations.py`.

While a registry is down, the cluster resolves a tag to the image that the registry has named most recently. So each
mirror notes the tag's confirmation. The mirror never sees the registry's response, so it takes the beginning of the
pull that has brought the image. But containerd does not say which pull has stored an image, and the wrong one would
make the image look too new or too old.

The node starts with `OLD_IMAGE` under `TAG`, never confirmed. A test plays containerd: a pull begins, by default of
`TAG`, and gets its digest from the registry. It requests the manifest, unless the node has it or another pull is
downloading it. In the end, `store_pulled_image` stores `TAG`.

A pull is over as soon as the test calls `pass_time`, unless it `keeps_running`, as a slow pull always does.
"""

from dataclasses import replace

import gevent
import pytest

from app.oci.key import Key, parse_image_name
from app.source import Kind, Query
from lab.images import TestImage
from tests.app.names.resolving_node import (
    NAME,
    NEW_IMAGE,
    OLD_IMAGE,
    TAG,
    TAG_ON_NO_NODE,
    MakeNode,
    ResolvingNode,
)

#: A second tag in the repository of `TAG`.
OTHER_TAG = TAG_ON_NO_NODE


@pytest.fixture
def node(make_node: MakeNode) -> ResolvingNode:
    return make_node()


def test_the_download_of_another_tag_does_not_prevent_the_confirmation(node: ResolvingNode) -> None:
    node.begin_pull(TAG)
    node.begin_pull(OTHER_TAG)
    node.request_manifest(NEW_IMAGE)  # for `OTHER_TAG`; the pull of `TAG` needs no download
    node.let_all_pulls_run(for_s=1)

    node.store_pulled_image(OLD_IMAGE, by_oldest_pull=True)

    assert node.confirmation_age_s() == 1


def test_the_second_tag_of_one_image_is_confirmed_by_its_own_pull(node: ResolvingNode) -> None:
    node.begin_slow_pull(OTHER_TAG, NEW_IMAGE, run_for_s=10)
    node.begin_slow_pull(TAG, NEW_IMAGE, run_for_s=10)
    node.pass_time(50)

    node.store_pulled_image(NEW_IMAGE)

    assert node.confirmation_age_s() == 10 + 50


def test_a_pull_by_digest_at_the_same_time_does_not_prevent_the_confirmation(node: ResolvingNode) -> None:
    node.begin_pull(keeps_running=True)
    name_with_digest = replace(TAG, reference=NEW_IMAGE.digest)
    node.names.record_request(Query(Kind.MANIFEST, name_with_digest, begins_pull=True))
    node.request_manifest(NEW_IMAGE)
    node.pass_time(10)

    node.store_pulled_image(NEW_IMAGE)

    assert node.confirmation_age_s() == 10


def test_a_pull_that_waits_for_another_pulls_download_confirms_from_its_own_beginning(node: ResolvingNode) -> None:
    node.mark_manifest_as_downloading(NEW_IMAGE)
    node.begin_slow_pull(TAG, image=None, run_for_s=10)  # requests no manifest
    node.pass_time(90)

    # Another pull finishes the download, so the pull of `TAG` never requests the manifest.
    pulled_from = [(TAG.registry, TAG.repository)]
    node.store.put_blob(NEW_IMAGE.manifest.content, pulled_from, committed_at=node.clock.now)

    node.store_pulled_image(NEW_IMAGE)

    assert node.confirmation_age_s() == 10 + 90


def _request_many_other_tags(node: ResolvingNode) -> None:
    """Request more tags than the 1,024 that the mirror remembers. Any pod can do so, and must displace no real pull."""
    queries = [Query(Kind.MANIFEST, parse_image_name(f"{NAME}{number}"), begins_pull=True) for number in range(1100)]
    gevent.joinall([gevent.spawn(node.pulls.record_request, query) for query in queries])


@pytest.mark.parametrize("requested_image", [OLD_IMAGE, None], ids=["waits for layers", "waits for the manifest"])
def test_later_attempts_do_not_make_the_image_of_a_slow_pull_look_recent(
    node: ResolvingNode, requested_image: TestImage | None
) -> None:
    """The tag may have moved since the slow pull began, and the later attempt may have a wrong password.

    So the later attempt does not prove that the registry still names this image.
    """
    # A slow pull begins.
    node.mark_manifest_as_downloading(OLD_IMAGE)
    node.begin_slow_pull(TAG, requested_image, run_for_s=10)

    # It runs for 100 s in all, and the mirror must remember it despite a flood of requests.
    _request_many_other_tags(node)
    node.pass_time(90)

    # A second attempt begins. The image that is stored a second later may be the result of either, for the mirror.
    node.begin_pull()
    node.request_manifest(OLD_IMAGE)
    node.let_all_pulls_run(for_s=1)
    node.store_pulled_image(OLD_IMAGE, by_oldest_pull=True)
    assert node.confirmation_age_s() == 10 + 90 + 1

    # When the slow pull is over, the next attempt confirms the tag anew.
    node.end_all_pulls()
    node.pass_time(1)
    node.begin_pull()
    node.store_pulled_image(OLD_IMAGE)
    assert node.confirmation_age_s() == 0


@pytest.mark.parametrize(
    ("slow_tag", "slow_image"),
    [
        pytest.param(TAG, OLD_IMAGE, id="of the old image"),
        pytest.param(TAG, None, id="that hangs before it requests a manifest"),
        pytest.param(OTHER_TAG, NEW_IMAGE, id="of the new image under another tag"),
    ],
)
def test_an_earlier_slow_pull_does_not_make_a_new_image_look_old(
    node: ResolvingNode, slow_tag: Key, slow_image: TestImage | None
) -> None:
    node.begin_slow_pull(slow_tag, slow_image, run_for_s=10)
    node.pass_time(90)

    # A second pull gets the new image within 3 s, while the slow pull still runs.
    node.begin_pull(keeps_running=True)
    node.request_manifest(NEW_IMAGE)
    node.mark_manifest_as_downloading(NEW_IMAGE)
    node.pass_time(3)

    node.store_pulled_image(NEW_IMAGE)

    assert node.confirmation_age_s() == 3
