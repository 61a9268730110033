"""Tests for finding the *downloader*, the lease of the pull that is requesting a manifest, and the tag of that pull.

A wrong lease would give a pull the grant of another one's login, and a wrong tag would tell all nodes that it has
moved. `tests/app/grants/test_crowd.py` has the searches that end in the background.
"""

from dataclasses import replace

import pytest

from app.oci.key import Digest, Key, Tag
from app.pulls.downloaders import DownloaderSearch
from tests.app.pulls.pulling_node import IMAGE, TAG, PullingNode

MANIFEST = replace(TAG, reference=IMAGE.digest)
OTHER_TAG = replace(TAG, reference=Tag("v2"))
OTHER_DIGEST = Digest.of(b"another manifest, or an index")


@pytest.mark.parametrize(
    ("held_by_lease", "downloader"),
    [
        pytest.param({"a": [], "b": [IMAGE.digest]}, "b", id="the other pull waits"),
        pytest.param({"a": [IMAGE.digest], "b": [OTHER_DIGEST]}, "a", id="the other pull has another manifest"),
        pytest.param({"a": [IMAGE.digest], "b": [IMAGE.digest]}, None, id="both hold it"),
        pytest.param({"a": [], "b": []}, None, id="none holds it"),
    ],
)
def test_the_downloader_is_the_only_lease_that_holds_the_manifest(
    node: PullingNode, held_by_lease: dict[str, list[Digest]], downloader: str | None
) -> None:
    for lease in held_by_lease:
        node.resolve(TAG, lease=lease)
    for lease, digests in held_by_lease.items():
        for digest in digests:
            node.add_to_lease(lease, digest)

    search = node.pulls.downloaders.search(MANIFEST)
    found = []
    search.when_found(lambda lease: found.append(lease.id))

    assert found == ([downloader] if downloader else [])
    assert search.resolved_tag() == (TAG if downloader else None)


def test_a_pull_that_has_just_ended_does_not_hide_the_downloader(node: PullingNode) -> None:
    node.resolve(TAG, lease="ended")
    node.resolve(TAG, lease="own")
    node.end_lease("ended")
    node.add_to_lease("own", IMAGE.digest)

    search = node.pulls.downloaders.search(MANIFEST)

    assert search.downloader.id == "own"


def test_a_late_search_finds_nothing_if_the_only_holder_has_begun_unseen(node: PullingNode) -> None:
    (suspect,) = node.resolve(TAG, lease="own").leases
    stranger = node.resolve(replace(TAG, repository="other"), lease="unseen").leases[-1]
    search = DownloaderSearch(MANIFEST, suspects=[suspect], strangers=[stranger])

    search.conclude({suspect: set(), stranger: {IMAGE.digest}})

    assert search.downloader is None


def test_pulls_of_one_manifest_from_two_repositories_are_told_apart(node: PullingNode) -> None:
    node.create_lease("first")
    node.create_lease("second")
    node.resolve(TAG)
    node.resolve(replace(TAG, repository="other"))
    node.add_to_lease("first", IMAGE.digest)
    node.pulls.downloaders.search(MANIFEST)
    node.add_to_lease("second", IMAGE.digest)

    search = node.pulls.downloaders.search(replace(MANIFEST, repository="other"))

    assert search.downloader.id == "second"


def test_a_pull_that_has_begun_in_another_repository_is_not_the_downloader(node: PullingNode) -> None:
    node.resolve(replace(TAG, repository="other"), lease="other")
    node.add_to_lease("other", IMAGE.digest)

    search = node.pulls.downloaders.search(MANIFEST)

    assert search.downloader is None


@pytest.mark.parametrize(
    ("names", "other_held", "tag"),
    [
        pytest.param([TAG], [], TAG, id="one tag"),
        pytest.param([TAG, replace(TAG, reference=OTHER_DIGEST)], [], TAG, id="beside a pull by another digest"),
        pytest.param([TAG, MANIFEST], [], None, id="beside a pull by this digest"),
        pytest.param([TAG, OTHER_TAG], [], None, id="two tags at once"),
        pytest.param([MANIFEST], [], None, id="a pull by digest has no tag"),
        pytest.param([TAG], [OTHER_DIGEST], None, id="the tag may point to an index"),
    ],
)
def test_a_tag_counts_as_resolved_to_the_manifest_only_if_nothing_else_explains_the_download(
    node: PullingNode, names: list[Key], other_held: list[Digest], tag: Key | None
) -> None:
    node.create_lease("own")
    for name in names:
        node.resolve(name)
    for digest in *other_held, IMAGE.digest:
        node.add_to_lease("own", digest)

    search = node.pulls.downloaders.search(MANIFEST)

    assert search.downloader is not None
    assert search.resolved_tag() == tag
