"""Tests for which pulls confirm a tag, and at what time. They drive `rule.py` and `confirmations.py`.

While a registry is down, two nodes may have different images for `nginx:main`. The cluster then picks the image that
the registry has named most recently. So each node's mirror (Rykte) notes when the registry resolved the tag to its
image: the tag's *confirmation*. If a pull begins at 12:00 and ends at 12:05, the confirmation is 12:00, because the tag
may have moved during the download.

The mirror never sees the registry's response. It sees a pull begin, sees its request for the manifest unless the node
has the image already, and sees containerd store the tag. But an import stores a tag too, and not always with a mark. So
the mirror must find the pull, if any, that has led to the stored image.

The node starts with `OLD_IMAGE` under `TAG`, never confirmed. An attempt to pull ends at the next `pass_time`, unless
it is slow or `is_lasting`.
"""

from dataclasses import replace

import gevent
import pytest

from app.oci.key import Key, parse_image_name
from app.source import Kind, Query
from app.upstream.result import CheckResult
from lab.images import TestImage
from tests.app.upstream.check_results import (
    GOT_401,
    GOT_404,
    GOT_DIGEST,
)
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

NEVER_CONFIRMED = None


@pytest.fixture
def node(make_node: MakeNode) -> ResolvingNode:
    return make_node()


# -- one pull: a stored image is confirmed only if a running pull has brought it --


def test_a_running_pull_confirms_only_its_own_image_and_from_its_beginning(
    node: ResolvingNode,
) -> None:
    node.begin_attempt(is_lasting=True)
    node.request_manifest(NEW_IMAGE)

    node.pass_time(100)

    node.import_image(OLD_IMAGE)
    assert node.confirmation_age_s() is NEVER_CONFIRMED

    node.finish_pull(NEW_IMAGE)
    assert node.confirmation_age_s() == 100


def test_a_later_import_does_not_renew_the_confirmation_by_a_pull(node: ResolvingNode) -> None:
    node.begin_attempt()  # needs no download, since the node has the image
    node.clock.now += 1
    node.finish_pull(OLD_IMAGE)
    assert node.confirmation_age_s() == 1

    node.pass_time(100)
    node.import_image(OLD_IMAGE)
    assert node.confirmation_age_s() == 1 + 100


@pytest.mark.parametrize(
    ("result", "image"),
    [
        pytest.param(GOT_404, OLD_IMAGE, id="404, the same image"),
        pytest.param(GOT_404, NEW_IMAGE, id="404, a new image"),
        pytest.param(GOT_401, OLD_IMAGE, id="a wrong password"),
        pytest.param(GOT_DIGEST, OLD_IMAGE, id="only the pull gets an error, and the registry works again"),
    ],
)
def test_an_import_after_a_failed_pull_confirms_nothing(
    node: ResolvingNode, result: CheckResult, image: TestImage
) -> None:
    node.upstream.result = result  # what the mirror finds when it checks the registry after the failed pull
    node.attempt_pull()  # gets no digest

    node.wait_until_kubelet_retries()

    node.import_image(image)
    assert node.confirmation_age_s() is NEVER_CONFIRMED


def test_a_marked_import_is_not_mistaken_for_the_end_of_a_running_pull(node: ResolvingNode) -> None:
    node.begin_attempt()

    node.clock.now += 1

    node.import_image(OLD_IMAGE, is_marked=True)
    assert node.confirmation_age_s() is NEVER_CONFIRMED


# -- outages: the cluster takes the digest from a node that has the image (a holder), not from the registry --
# The copy inherits the holder's confirmation, which is `HOLDER_AGE_S` old. Otherwise copying would rejuvenate an image.


def test_a_pull_in_an_outage_inherits_the_confirmation_of_the_holder(node: ResolvingNode) -> None:
    node.upstream.go_down(TAG)
    assert node.attempt_pull() == "outage"

    node.pass_time(5)

    node.finish_pull(OLD_IMAGE)
    assert node.confirmation_age_s() == HOLDER_AGE_S + 5


def test_a_download_in_an_outage_inherits_the_confirmation_of_the_holder(
    node: ResolvingNode,
) -> None:
    node.upstream.go_down(TAG)
    assert node.attempt_pull(is_lasting=True) == "outage"

    node.request_manifest(OLD_IMAGE)
    node.pass_time(10)

    node.finish_pull(OLD_IMAGE)
    assert node.confirmation_age_s() == HOLDER_AGE_S + 10


# -- several pulls at once: a tag is confirmed from the beginning of the pull that has brought its image --
# containerd downloads each manifest only once. While it does, the manifest is in `store.locked`, and other pulls wait.


def test_the_download_of_another_tag_does_not_prevent_the_confirmation(node: ResolvingNode) -> None:
    node.begin_attempt(TAG)
    node.begin_attempt(UNHELD_TAG)
    node.request_manifest(NEW_IMAGE)  # for `UNHELD_TAG`; the pull of `TAG` needs no download

    node.clock.now += 1

    node.finish_pull(OLD_IMAGE)
    assert node.confirmation_age_s() == 1


def test_the_second_tag_of_one_image_is_confirmed_by_its_own_pull(
    node: ResolvingNode,
) -> None:
    node.begin_slow_pull(UNHELD_TAG, NEW_IMAGE, run_for_s=10)
    node.begin_slow_pull(TAG, NEW_IMAGE, run_for_s=10)

    node.pass_time(50)

    node.finish_pull(NEW_IMAGE)
    assert node.confirmation_age_s() == 10 + 50


def test_a_pull_by_digest_at_the_same_time_does_not_prevent_the_confirmation(node: ResolvingNode) -> None:
    node.begin_attempt(is_lasting=True)
    name_with_digest = replace(TAG, reference=NEW_IMAGE.digest)
    node.rule.record_request(Query(Kind.MANIFEST, name_with_digest, begins_pull=True))
    node.request_manifest(NEW_IMAGE)

    node.pass_time(10)

    node.finish_pull(NEW_IMAGE)
    assert node.confirmation_age_s() == 10


def test_a_pull_that_waits_for_a_locked_manifest_confirms_from_its_own_beginning(node: ResolvingNode) -> None:
    node.store.locked = {NEW_IMAGE.digest}
    node.begin_slow_pull(TAG, run_for_s=10)
    node.pass_time(90)

    # Another pull finishes the download, so the pull of `TAG` never requests the manifest.
    node.store.put_blob(NEW_IMAGE.manifest.content, [(TAG.registry, TAG.repository)], committed_at=node.clock.now)

    node.finish_pull(NEW_IMAGE)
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
    # A slow pull runs for 100 s.
    node.store.locked = {OLD_IMAGE.digest}
    node.begin_slow_pull(TAG, requested_image, run_for_s=10)
    _request_many_other_tags(node)
    node.pass_time(90)

    # A second attempt begins. The image that is stored a second later may be the result of either.
    node.begin_attempt()
    node.request_manifest(OLD_IMAGE)
    node.clock.now += 1
    node.finish_pull(OLD_IMAGE)
    assert node.confirmation_age_s() == 10 + 90 + 1

    # When the slow pull is over, the next attempt confirms the tag anew.
    node.end_all_leases()
    node.pass_time(1)
    node.begin_attempt()
    node.finish_pull(OLD_IMAGE)
    assert node.confirmation_age_s() == 0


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
    node.begin_slow_pull(slow_tag, slow_image, run_for_s=10)
    node.pass_time(90)

    # A second pull gets the new image within 3 s, while the slow pull still runs.
    node.begin_attempt(is_lasting=True)
    node.request_manifest(NEW_IMAGE)
    node.store.locked = {NEW_IMAGE.digest}
    node.pass_time(3)

    node.finish_pull(NEW_IMAGE)
    assert node.confirmation_age_s() == 3
