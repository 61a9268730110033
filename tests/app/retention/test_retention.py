"""Tests for when the mirror links the layers of an image, so that containerd keeps them, and which layers it links.

They drive `retention.py` and `linker.py`; `keeping_node.py` explains the terms. `tests/integration/test_keeping.py`
shows what a real containerd does with the links.
"""

import re

import gevent
import pytest

from app.oci.admission import Admission
from app.oci.key import Digest, Key
from app.retention.linker import MAX_LAYERS, MAX_TRACKED_LAYERS
from app.source import Kind, Query
from lab.fakes.permissive import make_admission
from lab.images import TestImage, build_image, build_index
from tests.app.retention.keeping_node import DISK_BYTES, IMAGE, LAYERS, REPOSITORY, KeepingNode

ALL_CALLS = ("links", "link", "collect_garbage")


def _request_all_layers(node: KeepingNode) -> None:
    for layer in LAYERS:
        node.request(Kind.BLOB, layer)


# -- in a request --


def test_the_layers_are_linked_before_the_first_blob_is_served_and_later_requests_make_no_call(
    node: KeepingNode,
) -> None:
    node.begin_pull()
    assert node.kept_layers() == LAYERS

    _request_all_layers(node)
    assert node.api.calls == ["links", "link"]


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("first_blob", [IMAGE.config.digest, IMAGE.layers[-1].digest], ids=["config", "layer"])
def test_each_retry_is_linked_although_it_downloads_no_manifest(
    node: KeepingNode, is_restarted: bool, first_blob: Digest
) -> None:
    """The retry gives the manifest a new record without links, and no file changes."""
    node.begin_pull()
    if is_restarted:
        node.start_mirror()

    for _retry in range(2):
        node.begin_retry(first_download=first_blob)
        assert node.kept_layers() == LAYERS


def test_neither_the_request_of_a_peer_nor_that_for_another_image_waits_for_the_links(node: KeepingNode) -> None:
    node.request(Kind.MANIFEST, IMAGE.digest)
    node.store_manifest()

    node.retention.hold_until_linked(Query(Kind.BLOB, Key(*REPOSITORY, IMAGE.config.digest), forwarded_by="n2"))
    node.request(Kind.BLOB, Digest.of(b"of another image"))

    assert not node.api.calls


# -- in the background --


def test_a_manifest_that_appears_without_a_request_is_linked_as_soon_as_containerd_has_linked_its_config(
    node: KeepingNode,
) -> None:
    node.store_manifest()
    next_round_in_s = node.retention.catch_up()
    assert next_round_in_s < 0.1

    node.create_record(linked=[])
    next_round_in_s = node.retention.catch_up()
    assert next_round_in_s < 0.1
    assert not node.kept_layers()

    node.create_record(linked=[IMAGE.config.digest])
    node.retention.catch_up()
    assert node.kept_layers() == LAYERS


def test_a_pull_that_requests_no_blob_is_linked_in_the_background(node: KeepingNode) -> None:
    """Another image has the same config and layers, and may be removed at any time."""
    node.request(Kind.MANIFEST, IMAGE.digest)
    node.store_manifest()
    node.create_record()

    node.retention.catch_up()

    assert node.kept_layers() == LAYERS


def test_layers_from_another_namespace_get_records_also_if_the_image_comes_a_second_time(node: KeepingNode) -> None:
    """All namespaces of containerd share the files, but a link protects only a blob with a record in ours."""
    node.store.put_image("registry.test/team/app:1", IMAGE)
    node.create_record()
    node.retention.queue_blob(IMAGE.digest)
    node.retention.catch_up()
    assert node.kept_layers() == LAYERS
    assert node.store.adopted == LAYERS

    # The image is removed and pulled again. The manifest's file has stayed, so the store reports no new blob.
    node.store.adopted.clear()
    node.create_record()
    node.retention.queue_if_tracked(IMAGE.digest)
    node.retention.catch_up()
    assert node.kept_layers() == LAYERS
    assert node.store.adopted == LAYERS


def test_the_mirror_soon_stops_asking_about_a_manifest_that_never_gets_a_record(node: KeepingNode) -> None:
    node.store_manifest()

    for _ in range(100):
        next_round_in_s = node.retention.catch_up()
        node.clock.now += next_round_in_s

    assert len(node.api.calls) < 20


def test_a_record_that_links_a_layer_but_not_the_config_is_read_only_once(node: KeepingNode) -> None:
    """That happens if the config has the media type of a layer."""
    node.store_manifest()
    node.create_record(linked=[IMAGE.layers[0].digest])

    for _ in range(3):
        node.retention.catch_up()

    assert node.api.calls.count("links") == 1


# -- which layers are linked --


def test_nothing_is_written_if_containerd_links_the_layers_itself(node: KeepingNode) -> None:
    node.store_manifest()
    node.create_record(linked=[])  # the moment before containerd sets its links
    node.retention.catch_up()

    node.create_record(linked=[IMAGE.config.digest, *LAYERS])
    node.retention.catch_up()
    node.start_mirror(is_on=False)

    assert set(node.api.calls) == {"links"}


@pytest.mark.parametrize("image", [build_image([]), build_index({"linux/amd64": IMAGE})], ids=["no layers", "index"])
def test_a_manifest_without_layers_gets_no_links(node: KeepingNode, image: TestImage) -> None:
    node.store_manifest(image)
    node.create_record(image, linked=image.blobs)

    next_round_in_s = node.retention.catch_up()

    assert next_round_in_s > 10
    assert "link" not in node.api.calls


@pytest.mark.parametrize(
    ("admission", "is_on", "is_kept"),
    [
        pytest.param(make_admission(registries={"registry.test"}), True, True, id="its registry is shared"),
        pytest.param(make_admission(strict=("registry.test/",)), True, True, id="its registry is strict"),
        pytest.param(make_admission(registries={"other.test"}), True, False, id="only another registry is shared"),
        pytest.param(make_admission(filters=[re.compile("/team/")]), True, False, id="its repository is excluded"),
        pytest.param(make_admission(), False, False, id="retention is turned off"),
    ],
)
def test_layers_that_the_node_may_no_longer_serve_are_freed_and_not_kept_again(
    node: KeepingNode, admission: Admission, is_on: bool, is_kept: bool
) -> None:
    node.begin_pull()

    node.start_mirror(admission, is_on=is_on)
    assert bool(node.kept_layers()) is is_kept
    assert ("collect_garbage" in node.api.calls) is not is_kept

    node.begin_pull()
    assert bool(node.kept_layers()) is is_kept


def test_a_manifest_gets_a_limited_number_of_links(node: KeepingNode) -> None:
    image = build_image([b"%d" % number for number in range(MAX_LAYERS + 1)])

    node.begin_pull(image)

    assert len(node.kept_layers(image)) == MAX_LAYERS


def test_all_manifests_together_get_a_limited_number_of_links_and_the_longest_lose_theirs(node: KeepingNode) -> None:
    node.store.other_bytes = -10 * DISK_BYTES  # enlarges the disk, since the manifests alone would fill it
    earlier_image = node.pull(b"before")
    common_layers = [b"%d" % number for number in range(MAX_LAYERS - 1)]

    for number in range(MAX_TRACKED_LAYERS // MAX_LAYERS + 1):
        long_image = build_image([*common_layers, b"top %d" % number])
        node.store_manifest(long_image)
        node.create_record(long_image)
    node.retention.catch_up()

    assert node.kept_layers(earlier_image)
    later_image = node.pull(b"after")
    assert node.kept_layers(later_image)
    total_links = sum(len(record.by_mirror) for record in node.api.records.values())
    assert MAX_TRACKED_LAYERS - MAX_LAYERS < total_links <= MAX_TRACKED_LAYERS


def test_the_summary_counts_a_shared_layer_once_and_each_stored_image_that_lacks_a_layer(node: KeepingNode) -> None:
    incomplete = build_image([b"one", b"missing"])  # `IMAGE` has the layers b"one" and b"three"
    node.begin_pull(IMAGE)
    node.begin_pull(incomplete)
    node.store.put_image("registry.test/team/app:1", IMAGE)
    assert node.retention.summary() == {"kept_bytes": 3 + 5, "dropped_layers": 0, "incomplete_images": 0}

    for tag in "2", "latest":
        node.store.put_name(f"registry.test/team/app:{tag}", incomplete.target)
    assert node.retention.summary() == {"kept_bytes": 3 + 5, "dropped_layers": 0, "incomplete_images": 1}

    node.store.drop_blob(IMAGE.digest)
    assert node.retention.summary() == {"kept_bytes": 3, "dropped_layers": 0, "incomplete_images": 1}


# -- errors of containerd --


def test_after_an_error_the_pull_goes_on_without_further_calls_and_is_linked_in_the_background(
    node: KeepingNode,
) -> None:
    node.api.failing_calls = ALL_CALLS
    node.begin_pull()
    _request_all_layers(node)
    assert node.api.calls == ["links"]

    node.clock.now += 1000
    node.retention.catch_up()
    assert node.retention.problem

    node.api.failing_calls = ()
    node.retention.catch_up()
    assert node.kept_layers() == LAYERS
    assert node.retention.problem == ""


def test_after_an_error_in_a_retry_a_manifest_that_was_finished_is_linked_again(node: KeepingNode) -> None:
    node.begin_pull()
    node.retention.catch_up()
    node.api.failing_calls = ALL_CALLS
    node.begin_retry(first_download=IMAGE.config.digest)

    node.api.failing_calls = ()
    node.retention.catch_up()

    assert node.kept_layers() == LAYERS


def test_only_one_request_waits_for_a_containerd_that_hangs_and_the_links_follow_when_it_responds(
    node: KeepingNode,
) -> None:
    node.api.is_responding.clear()
    node.begin_pull()
    _request_all_layers(node)
    assert node.api.calls == ["links"]

    node.api.is_responding.set()
    gevent.idle()

    assert node.kept_layers() == LAYERS
