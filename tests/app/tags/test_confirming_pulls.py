"""Tests for which pulls confirm a tag, and at what time. They drive `recorder.py` and `confirmations.py`.

While a registry is down, two nodes may have different images for `nginx:main`. The cluster then picks the image that
the registry has named most recently. So each mirror notes the tag's confirmation. If a pull begins at 12:00 and ends at
12:05, the confirmation is 12:00, because the tag may have moved during the download.

The mirror never sees the registry's response, only that containerd stores the tag. But an import from an archive stores
a tag too. So the mirror must find the pull, if any, that has led to the stored image.

The node starts with `OLD_IMAGE` under `TAG`, never confirmed, and all pulls and imports are of that tag. A test plays
containerd: a pull begins, requests its manifest unless the node has it, and stores the image. A pull is over as soon as
the test calls `pass_time`, unless it `keeps_running`.

`test_confirming_parallel_pulls.py` has the cases with several pulls at once.
"""

from dataclasses import replace

import pytest

from app.content.values import Image
from app.names.decision import TagAction
from app.oci.entry import Entry
from app.oci.key import Digest, Key, Tag
from app.outages.result import CheckResult
from lab.images import TestImage, build_index
from tests.app.names.resolving_node import (
    HOLDERS_CONFIRMATION_AGE_S,
    NAME,
    NEW_IMAGE,
    OLD_IMAGE,
    TAG,
    MakeNode,
    ResolvingNode,
    TagOutcome,
    content_at_holder,
)
from tests.app.outages.check_results import GOT_401, GOT_404, GOT_DIGEST

NEVER_CONFIRMED = None


@pytest.fixture
def node(make_node: MakeNode) -> ResolvingNode:
    return make_node()


# -- a request for a manifest shows which digest the registry has given --


def _watch_given_digests(node: ResolvingNode) -> list[tuple[Key, Digest, float]]:
    given = []
    node.names.digest_given.connect(lambda *event: given.append(event))
    return given


def test_a_digest_is_dated_by_the_beginning_of_its_pull(node: ResolvingNode) -> None:
    given = _watch_given_digests(node)
    began_at = node.clock.now
    node.begin_pull(keeps_running=True)
    node.pass_time(100)

    node.request_manifest(NEW_IMAGE)

    assert given == [(TAG, NEW_IMAGE.digest, began_at)]


@pytest.mark.parametrize(
    ("other_reference", "is_reported"),
    [
        pytest.param(Tag("other"), False, id="another tag"),
        pytest.param(NEW_IMAGE.digest, False, id="this digest"),
        pytest.param(OLD_IMAGE.digest, True, id="another digest"),
        pytest.param(TAG.reference, True, id="the same tag"),
    ],
)
def test_a_digest_is_reported_only_if_no_other_name_fits(
    node: ResolvingNode, other_reference: Tag | Digest, is_reported: bool
) -> None:
    given = _watch_given_digests(node)
    node.begin_pull(keeps_running=True)
    node.request_tag(replace(TAG, reference=other_reference), Entry.PLAIN)

    node.request_manifest(NEW_IMAGE)

    assert bool(given) is is_reported


def test_a_manifest_below_an_index_that_the_node_has_is_not_the_tags_digest(node: ResolvingNode) -> None:
    given = _watch_given_digests(node)
    node.create_lease(build_index({"linux/amd64": NEW_IMAGE}))
    node.request_tag(TAG, Entry.PLAIN)

    node.request_manifest(NEW_IMAGE)

    assert not given


def test_a_digest_from_the_cluster_is_not_reported(node: ResolvingNode) -> None:
    given = _watch_given_digests(node)
    node.begin_pull()
    node.record_resolution(TAG, TagAction.RESOLVE_OUTAGE, content_at_holder(NEW_IMAGE))

    node.request_manifest(NEW_IMAGE)

    assert not given


# -- a stored image is confirmed only if a running pull has brought it --


def test_a_running_pull_confirms_only_its_own_image_and_from_its_beginning(node: ResolvingNode) -> None:
    node.begin_pull(keeps_running=True)
    node.request_manifest(NEW_IMAGE)
    node.pass_time(100)

    node.import_image(OLD_IMAGE)
    assert node.confirmation_age_s() is NEVER_CONFIRMED

    node.store_pulled_image(NEW_IMAGE)
    assert node.confirmation_age_s() == 100


def test_a_later_import_does_not_renew_the_confirmation_by_a_pull(node: ResolvingNode) -> None:
    node.begin_pull()  # needs no download, since the node has the image
    node.let_all_pulls_run(for_s=1)
    node.store_pulled_image(OLD_IMAGE)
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
    node.pull_with_registry_error()
    node.wait_until_kubelet_retries()

    node.import_image(image)

    assert node.confirmation_age_s() is NEVER_CONFIRMED


def test_an_annotated_import_is_not_mistaken_for_the_end_of_a_running_pull(node: ResolvingNode) -> None:
    """An archive usually names its image in an annotation. No pull leaves that, so it shows an import."""
    node.begin_pull()
    node.let_all_pulls_run(for_s=1)

    node.import_image(OLD_IMAGE, has_import_annotation=True)

    assert node.confirmation_age_s() is NEVER_CONFIRMED


def test_an_import_is_not_mistaken_for_a_pull_that_has_just_failed(node: ResolvingNode) -> None:
    """No poll has yet seen that the lease is gone, but a pull would have labelled the manifest."""
    node.begin_pull()
    node.let_all_pulls_run(for_s=0.1)
    node.end_all_pulls()

    node.import_image(OLD_IMAGE)

    assert node.confirmation_age_s() is NEVER_CONFIRMED


def test_the_lease_of_an_import_is_not_mistaken_for_that_of_a_pull(node: ResolvingNode) -> None:
    node.create_lease(OLD_IMAGE, keeps_running=True)  # the import has begun just before the pull
    node.begin_pull(keeps_running=True)
    node.pass_time(20)

    node.import_image(OLD_IMAGE)

    assert node.confirmation_age_s() is NEVER_CONFIRMED


@pytest.mark.parametrize("is_reported_late", [False, True], ids=["reported at once", "reported after the pull's end"])
def test_a_rollback_by_hand_is_not_mistaken_for_a_pull_that_hangs(node: ResolvingNode, is_reported_late: bool) -> None:
    """The node has once pulled the image, so its manifest has a label. But the hanging pull's lease stays empty."""
    node.begin_pull()
    node.store_pulled_image(OLD_IMAGE)
    node.pass_time(100)
    node.begin_pull(keeps_running=True)
    node.pass_time(1)

    record = Image(NAME, OLD_IMAGE.target, updated_at=node.clock.now)
    if is_reported_late:
        node.pass_time(1)
        node.end_all_pulls()
    node.store_record(TAG, record)

    assert node.names.confirmations.age_s(TAG, record) == (102 if is_reported_late else 101)


# -- outages: the cluster takes the digest from a node that has the image (a holder), not from the registry --
# The copy inherits the holder's confirmation. Otherwise an old image would look recent whenever a node copies it.


def test_a_pull_in_an_outage_inherits_the_confirmation_of_the_holder(node: ResolvingNode) -> None:
    """The pull requests no manifest, as when the node has the image already."""
    node.upstream.begin_outage(found_by_pull_of=TAG)
    assert node.pull_with_registry_error() is TagOutcome.RESOLVED_IN_OUTAGE
    node.pass_time(5)

    node.store_pulled_image(OLD_IMAGE)

    assert node.confirmation_age_s() == HOLDERS_CONFIRMATION_AGE_S + 5


def test_a_download_in_an_outage_inherits_the_confirmation_of_the_holder(node: ResolvingNode) -> None:
    """Unlike the pull above, this one goes on to request the manifest, and still runs when the image is stored."""
    node.upstream.begin_outage(found_by_pull_of=TAG)
    assert node.pull_with_registry_error(keeps_running=True) is TagOutcome.RESOLVED_IN_OUTAGE
    node.request_manifest(OLD_IMAGE)
    node.pass_time(10)

    node.store_pulled_image(OLD_IMAGE)

    assert node.confirmation_age_s() == HOLDERS_CONFIRMATION_AGE_S + 10
