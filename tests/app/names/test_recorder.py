"""Tests for the requests and images from which `NameRecorder` must conclude nothing.

`tests/app/tags/test_confirming_pulls.py` shows what it concludes from the others.
"""

from dataclasses import replace

import pytest

from app.oci.key import DOCTOR_REGISTRY, Key
from app.source import Client, Kind, Query
from tests.app.names.pulling_node import AMD64, ContainerdPull
from tests.app.names.resolving_node import NEW_IMAGE, TAG, TAG_ON_NO_NODE, MakeNode, Pod

DOWNLOAD = Query(
    Kind.MANIFEST, replace(TAG, reference=NEW_IMAGE.digest), download_start=0, client=Client(acts_like_containerd=True)
)


@pytest.mark.parametrize(
    ("tags", "query", "is_reported"),
    [
        pytest.param([TAG], DOWNLOAD, True, id="containerd downloads the manifest"),
        pytest.param([TAG], replace(DOWNLOAD, kind=Kind.BLOB), False, id="it downloads a blob"),
        pytest.param([TAG], replace(DOWNLOAD, client=Client()), False, id="another client downloads it"),
        pytest.param([TAG, TAG_ON_NO_NODE], DOWNLOAD, False, id="two tags fit"),
        pytest.param([TAG_ON_NO_NODE], DOWNLOAD, False, id="no node has an image that could be outdated"),
    ],
)
def test_only_containerds_download_of_a_manifest_shows_the_new_digest_of_a_held_tag(
    make_node: MakeNode, tags: list[Key], query: Query, is_reported: bool
) -> None:
    node = make_node()
    reported = []
    node.names.digest_given.connect(lambda tag, digest, _at: reported.append((tag, digest)))
    node.create_lease(NEW_IMAGE)
    for tag in tags:
        node.pulls.record_request(Query(Kind.MANIFEST, tag, begins_pull=True))

    node.names.record_request(query)

    assert reported == ([(TAG, NEW_IMAGE.digest)] if is_reported else [])


@pytest.mark.parametrize(
    ("name", "is_confirmed"),
    [pytest.param(TAG, True, id="by tag"), pytest.param(replace(TAG, reference=AMD64.digest), False, id="by digest")],
)
def test_only_a_pull_by_tag_confirms_its_name(make_node: MakeNode, name: Key, is_confirmed: bool) -> None:
    node = make_node()
    confirmed = []
    node.names.tag_confirmed.connect(confirmed.append)
    pull = ContainerdPull(node, name, Pod("right"))
    pull.request(AMD64)
    node.store.put_blob(AMD64.top.content, sources=[(TAG.registry, TAG.repository)])

    pull.store(AMD64)

    assert confirmed == ([name] if is_confirmed else [])


@pytest.mark.parametrize(
    ("registry", "is_checked"),
    [pytest.param("a.test", True, id="a pod's pull"), pytest.param(DOCTOR_REGISTRY, False, id="the doctor's")],
)
def test_the_doctors_test_pull_causes_no_check(make_node: MakeNode, registry: str, is_checked: bool) -> None:
    node = make_node()

    node.begin_pull(replace(TAG, registry=registry), keeps_running=True)
    node.pass_time(10)  # a pull without a digest gets its check after 5 s

    assert bool(node.upstream.checked) is is_checked


def test_a_refused_request_that_begins_no_pull_counts_as_no_waiting_name(make_node: MakeNode) -> None:
    node = make_node(shared_prefixes=())
    node.upstream.begin_outage(found_by_pull_of=TAG)
    request = node.names.resolver.request_of(Query(Kind.MANIFEST, TAG), client=None)
    declined = node.names.resolver.resolve(request)
    assert declined.reason == "no grant"

    node.names.record_refusal(request, declined)

    assert not node.names.refused.count_by_repository()
