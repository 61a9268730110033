"""Invalid and unusual images in a real containerd must not hide the node's other images.

Rykte offers a node's images to other nodes, and reads them through `ContainerdStore`. But containerd accepts almost
any name for any content: an attacker or a faulty tool can let a tag point to a layer, or to bytes that are no JSON.
The store must still serve all content by digest, and *resolve* (turn into a digest) exactly the tags with a valid
manifest.

Both tests fill an empty containerd with the same images, one before the store starts and one afterwards. The store
reports what it finds to a *watcher*, which here only records it.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from app.content.containerd.api import ContainerdApi
from app.content.containerd.store import ContainerdStore
from app.content.values import Descriptor, NotFound
from app.oci.key import Digest, Key, parse_image_name
from app.oci.media_types import OCI_INDEX, OCI_MANIFEST
from app.telemetry.metrics import Metrics
from lab.images import TestBlob, build_archive, build_image, build_index, build_manifest
from lab.nodes.containerd import Release
from lab.waiting import wait_until_equal
from tests.contracts.content_store import TIMEOUT_S, RecordingWatcher
from tests.integration.containerd import LocalContainerd, encode

NAMESPACE = "k8s.io"
REPOSITORY = "registry.test:5000/team/app"

#: A built image's `top` is the blob that its name points to: its index if it has one, else its `manifest`. Its `target`
#: is the descriptor (digest, size and media type) of that blob.
NORMAL = build_image([b"good"])
#: containerd has only the amd64 image of this index.
PARTIAL_INDEX = build_index({"linux/amd64": NORMAL, "linux/arm64": build_image([b"absent"], "linux/arm64")})
WITH_EMPTY_LAYER = build_image([b"", b"beside nothing"])
#: containerd has the manifest and the config but no layer, as with a lazy snapshotter.
LAZY = build_image([b"not fetched"])
IMPORTED = build_image([b"from an archive"])
NO_JSON = TestBlob(b"\x00no JSON at all", OCI_MANIFEST)
#: It has `layers` like a manifest and `manifests` like an index, so clients could disagree on what it is.
BOTH_MANIFEST_AND_INDEX = build_manifest(NORMAL.config, NORMAL.layers, manifests=[])
#: containerd does not have this manifest.
ABSENT = TestBlob(b"nowhere", OCI_MANIFEST)

#: Content that is stored without the rest of its image.
LOOSE_BLOBS = (NO_JSON, BOTH_MANIFEST_AND_INDEX, PARTIAL_INDEX.top, LAZY.manifest, LAZY.config)
ALL_DIGESTS = {*NORMAL.blobs, *WITH_EMPTY_LAYER.blobs, *IMPORTED.blobs, *(blob.digest for blob in LOOSE_BLOBS)}

#: The names that the store must resolve, and their digests.
RESOLVED_NAMES = {
    f"{REPOSITORY}:good": NORMAL.digest,
    f"{REPOSITORY}:lies": NORMAL.digest,  # its record has the right digest, but a wrong size and media type
    f"{REPOSITORY}:platforms": PARTIAL_INDEX.digest,
    f"{REPOSITORY}:empty": WITH_EMPTY_LAYER.digest,
    f"{REPOSITORY}:lazy": LAZY.digest,
    f"{REPOSITORY}:imported": IMPORTED.digest,
}
#: Tags of `REPOSITORY` that point to no valid manifest.
BROKEN_TAGS = {
    "no-json": NO_JSON.descriptor,
    "both": BOTH_MANIFEST_AND_INDEX.descriptor,
    "layer": NORMAL.layers[0].descriptor,
    "absent": ABSENT.descriptor,
}
#: Names that containerd accepts, but that the store must leave out.
ODD_NAMES = {
    "app:1": NORMAL.target,
    "app": NORMAL.target,
    "a name with blanks\r\n": NORMAL.target,
    f"{REPOSITORY}/{'long/' * 1000}app:1": NORMAL.target,
    # Other spellings of the normal image's name must not replace that image.
    "REGISTRY.test:5000/team/app:good": NO_JSON.descriptor,
    "Registry.test:5000/team/app:good": ABSENT.descriptor,
}


def add_odd_and_normal_images(containerd: LocalContainerd) -> None:
    """Add the odd images first, so that the store meets them before the normal one."""
    for blob in LOOSE_BLOBS:
        containerd.put_blob(NAMESPACE, blob.content)
    containerd.put_image(NAMESPACE, f"{REPOSITORY}:empty", WITH_EMPTY_LAYER)
    archive = build_archive({f"{REPOSITORY}:imported": IMPORTED})
    containerd.ctr(NAMESPACE, "images", "import", "--no-unpack", "-", stdin=archive)

    for tag, target in BROKEN_TAGS.items():
        containerd.put_name(NAMESPACE, f"{REPOSITORY}:{tag}", target)
    for name, target in ODD_NAMES.items():
        containerd.put_name(NAMESPACE, name, target)
    containerd.put_name(NAMESPACE, f"{REPOSITORY}:lazy", LAZY.target)
    with_wrong_size_and_type = Descriptor(NORMAL.digest, 7, "text/plain\r\nX: y")
    containerd.put_name(NAMESPACE, f"{REPOSITORY}:lies", with_wrong_size_and_type)

    containerd.put_image(NAMESPACE, f"{REPOSITORY}:good", NORMAL)
    containerd.put_name(NAMESPACE, f"{REPOSITORY}:platforms", PARTIAL_INDEX.target)


def assert_invalid_utf8_is_refused(containerd: LocalContainerd) -> None:
    """Try to add two more oddities, a name and a label that are not UTF-8, and assert that containerd refuses them.

    The store could not list either, so it relies on that refusal. `encode` builds a protobuf message from the field
    numbers of containerd's images.proto and content.proto.
    """
    target = encode({1: OCI_MANIFEST, 2: str(NORMAL.digest), 3: NORMAL.target.size})  # media type, digest, size
    image = encode({1: b"registry.test:5000/team/\xff\xfe:1", 3: target})  # name, target
    with pytest.raises(grpc.RpcError, match="invalid UTF-8"):
        containerd.call(NAMESPACE, "images.v1.Images/Create", {1: image})

    label = encode({1: b"\xff", 2: b"\xfe"})  # key, value
    content_info = encode({1: str(NORMAL.layers[0].digest), 5: [label]})  # digest, labels
    update_mask = encode({1: "labels"})
    with pytest.raises(grpc.RpcError, match="invalid UTF-8"):
        containerd.call(NAMESPACE, "content.v1.Content/Update", {1: content_info, 2: update_mask})


def read_content(store: ContainerdStore, digest: Digest) -> bytes:
    with closing(store.open(digest)) as blob:
        return blob.pread(blob.size + 1, 0)  # one byte more, to notice a file that is too long


def assert_only_valid_tags_but_all_content(store: ContainerdStore, watcher: RecordingWatcher) -> None:
    # The store lists exactly the valid names, and reports no problem with containerd.
    watcher.wait(lambda: watcher.tags() == RESOLVED_NAMES and watcher.digests() == ALL_DIGESTS)
    wait_until_equal("the store's problem", lambda: store.problem, None, timeout_s=TIMEOUT_S)
    assert {image.name: image.target.digest for image in store.inventory.images()} == RESOLVED_NAMES

    # The media type is that of the content, whatever containerd's record says.
    for name, digest in RESOLVED_NAMES.items():
        assert store.resolve(parse_image_name(name)).target.digest == digest
        assert store.stat(digest).media_type == (OCI_INDEX if name.endswith(":platforms") else OCI_MANIFEST)
    for tag in BROKEN_TAGS:
        with pytest.raises(NotFound):
            store.resolve(Key.parse("registry.test:5000", "team/app", tag))

    for digest in ALL_DIGESTS:
        assert Digest.of(read_content(store, digest)) == digest


@pytest.fixture
def containerd(release: Release, tmp_path: Path) -> Iterator[LocalContainerd]:
    with closing(LocalContainerd(release, tmp_path / "containerd")) as containerd:
        containerd.start()
        yield containerd


@pytest.fixture
def store(containerd: LocalContainerd) -> Iterator[ContainerdStore]:
    """A store that is not started yet."""
    store = ContainerdStore(ContainerdApi(containerd.socket, NAMESPACE), metrics=Metrics())
    yield store
    store.stop()


def test_odd_images_that_exist_at_the_start_hide_nothing(containerd: LocalContainerd, store: ContainerdStore) -> None:
    watcher = RecordingWatcher()
    add_odd_and_normal_images(containerd)
    assert_invalid_utf8_is_refused(containerd)

    store.start(watcher)

    assert_only_valid_tags_but_all_content(store, watcher)


def test_odd_images_that_arrive_later_hide_nothing(containerd: LocalContainerd, store: ContainerdStore) -> None:
    watcher = RecordingWatcher()
    store.start(watcher)
    assert store.listed.wait(TIMEOUT_S)

    add_odd_and_normal_images(containerd)
    assert_invalid_utf8_is_refused(containerd)

    assert_only_valid_tags_but_all_content(store, watcher)
