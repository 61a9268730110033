"""Tests for when the mirror stops containerd from deleting an image's layers. They drive `retention.py` and
`linker.py`.

The mirror (Rykte on this node) serves layers to other nodes, its *peers*, so their blobs must stay on the disk.
containerd's garbage collector keeps a blob only while a label of a manifest refers to it: a *link*. The labels are in
the manifest's *record*, which containerd creates shortly after it has stored the manifest's file. With
`discard_unpacked_layers`, containerd links only the config, and the layers vanish when the pull ends.

So the mirror adds the missing links, and those layers are *kept*. It does so while the pull's first request for a blob
waits, since the pull can't end meanwhile. A background task finds the pulls that make no such request.
`retention.catch_up()` is one round of that task, and returns the seconds until the next.

The node's steps are for `IMAGE`, with its two `LAYERS`, unless they get another image. `begin_pull` requests and stores
the manifest, creates its record with containerd's link to the config, and requests the config. `node.api.calls` lists
the mirror's calls to containerd.

`tests/integration/test_keeping.py` shows what a real containerd does with the links.
"""

import re
from typing import Any

import gevent
import pytest

from app.oci.admission import Admission
from app.oci.key import Digest, Key
from app.retention.linker import MAX_LAYERS, MAX_TRACKED_LAYERS
from app.source import Kind, Query
from lab.fakes.permissive import make_admission
from lab.images import TestImage, build_image, build_index
from tests.app.retention.keeping_node import DISK_BYTES, IMAGE, LAYERS, REPOSITORY, KeepingNode

ALL_CALLS = ("read_links", "write_links", "collect_garbage")
#: The background task pauses for 0.01 s while it waits for containerd, and for 30 s when it has nothing to do.
SHORT_PAUSE_S = 0.1
LONG_PAUSE_S = 10


def _request_all_layers(node: KeepingNode) -> None:
    for layer in LAYERS:
        node.request(Kind.BLOB, layer)


# -- in a request: a pull's first download of a blob waits until the layers are linked --


def test_the_layers_are_linked_once_during_the_first_request_for_a_blob(
    node: KeepingNode,
) -> None:
    node.begin_pull()
    assert node.kept_layers() == LAYERS

    _request_all_layers(node)
    assert node.api.calls == ["read_links", "write_links"]  # the requests for the layers have added no call


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("first_blob", [IMAGE.config.digest, IMAGE.layers[-1].digest], ids=["config", "layer"])
def test_each_retry_is_linked_again_although_it_downloads_no_manifest(
    node: KeepingNode, is_restarted: bool, first_blob: Digest
) -> None:
    """After a failed attempt, containerd deletes the manifest's record, with our links, before it deletes the file.

    A quick retry finds the file and makes a new record, so no new file tells the mirror that the links are gone.
    """
    node.begin_pull()
    if is_restarted:
        node.start_mirror()

    for _retry in range(2):
        node.begin_retry(first_download=first_blob)
        assert node.kept_layers() == LAYERS


def test_requests_of_peers_and_for_other_images_do_not_wait_for_links(node: KeepingNode) -> None:
    node.request(Kind.MANIFEST, IMAGE.digest)
    node.store_manifest()

    request_of_peer = Query(Kind.BLOB, Key(*REPOSITORY, IMAGE.config.digest), forwarded_by="n2")
    node.retention.hold_until_linked(request_of_peer)
    node.request(Kind.BLOB, Digest.of(b"of another image"))

    assert not node.api.calls  # a request that waited would have read the links


# -- in the background: the mirror looks at each manifest that the store gets, even if it has seen no request --


def test_the_background_task_links_a_manifest_once_containerd_has_linked_the_config(
    node: KeepingNode,
) -> None:
    """Only containerd's own links show which layers it would discard, so the task waits for them in short pauses."""
    node.store_manifest()
    next_round_in_s = node.retention.catch_up()
    assert next_round_in_s < SHORT_PAUSE_S

    node.create_record(linked=[])
    next_round_in_s = node.retention.catch_up()
    assert next_round_in_s < SHORT_PAUSE_S
    assert not node.kept_layers()

    node.create_record(linked=[IMAGE.config.digest])
    node.retention.catch_up()
    assert node.kept_layers() == LAYERS


def test_a_pull_that_requests_no_blob_is_linked_in_the_background(node: KeepingNode) -> None:
    """The pull finds all its blobs, since another image has them too. But that image may be removed at any time."""
    node.request(Kind.MANIFEST, IMAGE.digest)
    node.store_manifest()
    node.create_record()

    node.retention.catch_up()

    assert node.kept_layers() == LAYERS


def test_layers_from_another_namespace_get_a_record_in_ours_each_time(node: KeepingNode) -> None:
    """All namespaces of containerd share the files, but a link protects only a blob that has a record in ours."""
    # The pull finds all files, and downloads nothing. The mirror must "adopt" the layers: give each a record.
    node.store.put_image("registry.test/team/app:1", IMAGE)
    node.create_record()
    node.retention.queue_blob(IMAGE.digest)
    node.retention.catch_up()
    assert node.kept_layers() == LAYERS
    assert node.store.adopted == LAYERS

    # The image is removed and pulled again. The manifest's file has stayed, so the store reports only the new name.
    node.store.adopted.clear()
    node.create_record()
    node.retention.queue_if_tracked(IMAGE.digest)
    node.retention.catch_up()
    assert node.kept_layers() == LAYERS
    assert node.store.adopted == LAYERS


def test_the_mirror_gives_up_on_a_manifest_that_never_gets_a_record(node: KeepingNode) -> None:
    node.store_manifest()

    for _ in range(100):
        next_round_in_s = node.retention.catch_up()
        node.clock.now += next_round_in_s

    # The pauses double from 0.01 s on, and the mirror gives up after a minute. That makes about 15 of the 100 rounds.
    assert len(node.api.calls) < 20


def test_a_record_that_links_only_a_layer_is_read_only_once(node: KeepingNode) -> None:
    """containerd leaves out a config that has the media type of a layer, so waiting for that link would never end."""
    node.store_manifest()
    node.create_record(linked=[IMAGE.layers[0].digest])

    for _ in range(3):
        node.retention.catch_up()

    assert node.api.calls.count("read_links") == 1


# -- which layers are linked: those that containerd would discard and the node may serve, up to a limit --


def test_nothing_is_written_if_containerd_links_the_layers_itself(node: KeepingNode) -> None:
    node.store_manifest()
    node.create_record(linked=[])  # the moment before containerd sets its links
    node.retention.catch_up()

    node.create_record(linked=[IMAGE.config.digest, *LAYERS])
    node.retention.catch_up()
    node.start_mirror(is_on=False)  # removes the mirror's links, but must leave those of containerd alone

    assert set(node.api.calls) == {"read_links"}


@pytest.mark.parametrize("image", [build_image([]), build_index({"linux/amd64": IMAGE})], ids=["no layers", "index"])
def test_a_manifest_without_layers_gets_no_links(node: KeepingNode, image: TestImage) -> None:
    node.store_manifest(image)
    node.create_record(image, linked=image.blobs)

    next_round_in_s = node.retention.catch_up()

    assert next_round_in_s > LONG_PAUSE_S  # the task is done with the manifest
    assert "write_links" not in node.api.calls


@pytest.mark.parametrize(
    "admission",
    [
        pytest.param(make_admission(registries={"registry.test"}), id="its registry is shared"),
        pytest.param(make_admission(strict=("registry.test/",)), id="its registry must authorize each pull"),
    ],
)
def test_layers_stay_kept_if_new_options_still_let_the_node_serve_them(node: KeepingNode, admission: Admission) -> None:
    node.begin_pull()

    node.start_mirror(admission)
    assert node.kept_layers()
    assert "collect_garbage" not in node.api.calls

    node.begin_pull()
    assert node.kept_layers()


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"admission": make_admission(registries={"other.test"})}, id="only another registry is shared"),
        pytest.param({"admission": make_admission(filters=[re.compile("/team/")])}, id="its repository is excluded"),
        pytest.param({"is_on": False}, id="keeping layers is turned off"),
    ],
)
def test_layers_that_new_options_exclude_are_freed_for_good(node: KeepingNode, options: dict[str, Any]) -> None:
    node.begin_pull()

    node.start_mirror(**options)
    assert not node.kept_layers()
    assert "collect_garbage" in node.api.calls

    node.begin_pull()
    assert not node.kept_layers()


def test_a_manifest_gets_a_limited_number_of_links(node: KeepingNode) -> None:
    image = build_image([b"%d" % number for number in range(MAX_LAYERS + 1)])

    node.begin_pull(image)

    assert len(node.kept_layers(image)) == MAX_LAYERS


def test_beyond_the_total_limit_the_manifests_with_most_layers_lose_their_links(node: KeepingNode) -> None:
    """A pod can pull images with a huge number of layers, which must not cost ordinary images their links."""
    # The long manifests alone would fill the fake disk. A negative size of the other files gives it more room.
    node.store.other_bytes = -10 * DISK_BYTES
    earlier_image = node.pull(b"before")
    common_layers = [b"%d" % number for number in range(MAX_LAYERS - 1)]

    # Each long image has `MAX_LAYERS` layers, and there is one image more than the total limit allows.
    for number in range(MAX_TRACKED_LAYERS // MAX_LAYERS + 1):
        long_image = build_image([*common_layers, b"top %d" % number])
        node.store_manifest(long_image)
        node.create_record(long_image)
    node.retention.catch_up()

    assert node.kept_layers(earlier_image)
    later_image = node.pull(b"after")
    assert node.kept_layers(later_image)

    # The limit holds, and no more manifests have lost their links than necessary.
    total_links = sum(len(record.by_mirror) for record in node.api.records.values())
    assert MAX_TRACKED_LAYERS - MAX_LAYERS < total_links <= MAX_TRACKED_LAYERS


def test_the_summary_counts_each_kept_layer_and_each_incomplete_image_once(node: KeepingNode) -> None:
    incomplete = build_image([b"one", b"missing"])  # `IMAGE` has the layers b"one" (3 bytes) and b"three" (5 bytes)
    node.begin_pull(IMAGE)
    node.begin_pull(incomplete)

    # Only the pull of `IMAGE` ends. The other image does not count as incomplete while its pull runs.
    node.store.put_image("registry.test/team/app:1", IMAGE)
    assert node.retention.summary() == {"kept_bytes": 3 + 5, "dropped_layers": 0, "incomplete_images": 0}

    # The other image is stored under two tags, without its second layer.
    for tag in "2", "latest":
        node.store.put_name(f"registry.test/team/app:{tag}", incomplete.target)
    assert node.retention.summary() == {"kept_bytes": 3 + 5, "dropped_layers": 0, "incomplete_images": 1}

    # `IMAGE` is removed, and only the shared layer stays kept.
    node.store.drop_blob(IMAGE.digest)
    assert node.retention.summary() == {"kept_bytes": 3, "dropped_layers": 0, "incomplete_images": 1}


# -- errors of containerd: the pull goes on without links, and the mirror adds them later --


def test_after_an_error_the_background_task_takes_over_the_linking(
    node: KeepingNode,
) -> None:
    node.api.failing_calls = ALL_CALLS
    node.begin_pull()
    _request_all_layers(node)
    assert node.api.calls == ["read_links"]  # only the first request has tried

    # The task keeps trying, even long after the minute for which it would wait for a record.
    node.clock.now += 1000
    node.retention.catch_up()
    assert node.retention.problem  # a text for `rykte doctor`

    node.api.failing_calls = ()
    node.retention.catch_up()
    assert node.kept_layers() == LAYERS
    assert node.retention.problem == ""


def test_the_background_task_also_takes_over_after_an_error_in_a_retry(node: KeepingNode) -> None:
    node.begin_pull()
    node.retention.catch_up()  # the task is now done with this manifest
    node.api.failing_calls = ALL_CALLS
    node.begin_retry(first_download=IMAGE.config.digest)

    node.api.failing_calls = ()
    node.retention.catch_up()

    assert node.kept_layers() == LAYERS


def test_a_containerd_that_hangs_delays_only_the_first_request_of_a_pull(
    node: KeepingNode,
) -> None:
    node.api.is_responding.clear()
    node.begin_pull()
    _request_all_layers(node)
    assert node.api.calls == ["read_links"]  # the requests for the layers have made no call, and so have not waited

    # The call that hung returns, and the links follow.
    node.api.is_responding.set()
    gevent.idle()

    assert node.kept_layers() == LAYERS
