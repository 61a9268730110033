"""`ContainerdStore` with a real containerd that has invalid and unusual images.

containerd accepts almost any name for any content, and an attacker or a faulty tool can make use of that. Such images
must not hide the others. The store serves all content by digest, but resolves only the tags with a valid manifest.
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
NAME = "registry.test:5000/team/app"

NORMAL = build_image([b"good"])
#: containerd has only the amd64 image of this index.
PARTIAL_INDEX = build_index({"linux/amd64": NORMAL, "linux/arm64": build_image([b"absent"], "linux/arm64")})
WITH_EMPTY_LAYER = build_image([b"", b"beside nothing"])
#: containerd has the manifest and the config but no layer, as with a lazy snapshotter.
LAZY = build_image([b"not fetched"])
IMPORTED = build_image([b"from an archive"])
NO_JSON = TestBlob(b"\x00no JSON at all", OCI_MANIFEST)
BOTH_MANIFEST_AND_INDEX = build_manifest(NORMAL.config, NORMAL.layers, manifests=[])
#: containerd does not have this manifest.
ABSENT = TestBlob(b"nowhere", OCI_MANIFEST)

#: Content that is stored without the rest of its image.
LOOSE_BLOBS = (NO_JSON, BOTH_MANIFEST_AND_INDEX, PARTIAL_INDEX.top, LAZY.manifest, LAZY.config)
ALL_DIGESTS = {*NORMAL.blobs, *WITH_EMPTY_LAYER.blobs, *IMPORTED.blobs, *(blob.digest for blob in LOOSE_BLOBS)}

#: The names that the store must resolve, and their digests.
RESOLVED_NAMES = {
    f"{NAME}:good": NORMAL.digest,
    f"{NAME}:lies": NORMAL.digest,
    f"{NAME}:platforms": PARTIAL_INDEX.digest,
    f"{NAME}:empty": WITH_EMPTY_LAYER.digest,
    f"{NAME}:lazy": LAZY.digest,
    f"{NAME}:imported": IMPORTED.digest,
}
#: Tags of `NAME` that point to no valid manifest.
BROKEN_TAGS = {
    "no-json": NO_JSON.descriptor,
    "both": BOTH_MANIFEST_AND_INDEX.descriptor,
    "layer": NORMAL.layers[0].descriptor,
    "absent": ABSENT.descriptor,
}
ODD_NAMES = {
    "app:1": NORMAL.target,
    "app": NORMAL.target,
    "a name with blanks\r\n": NORMAL.target,
    f"{NAME}/{'long/' * 1000}app:1": NORMAL.target,
    # other spellings of the normal image's name
    "REGISTRY.test:5000/team/app:good": NO_JSON.descriptor,
    "Registry.test:5000/team/app:good": ABSENT.descriptor,
}


def add_images(containerd: LocalContainerd) -> None:
    """Add the odd images first, so that the store meets them before the normal one."""
    for blob in LOOSE_BLOBS:
        containerd.put_blob(NAMESPACE, blob.content)
    containerd.put_image(NAMESPACE, f"{NAME}:empty", WITH_EMPTY_LAYER)
    archive = build_archive({f"{NAME}:imported": IMPORTED})
    containerd.ctr(NAMESPACE, "images", "import", "--no-unpack", "-", stdin=archive)

    for tag, target in BROKEN_TAGS.items():
        containerd.put_name(NAMESPACE, f"{NAME}:{tag}", target)
    for name, target in ODD_NAMES.items():
        containerd.put_name(NAMESPACE, name, target)
    containerd.put_name(NAMESPACE, f"{NAME}:lazy", LAZY.target)
    with_wrong_size_and_type = Descriptor(NORMAL.digest, 7, "text/plain\r\nX: y")
    containerd.put_name(NAMESPACE, f"{NAME}:lies", with_wrong_size_and_type)

    containerd.put_image(NAMESPACE, f"{NAME}:good", NORMAL)
    containerd.put_name(NAMESPACE, f"{NAME}:platforms", PARTIAL_INDEX.target)


def assert_invalid_utf8_is_refused(containerd: LocalContainerd) -> None:
    """The store could not list a name or a label that is not UTF-8, so it relies on containerd to refuse them.

    The keys of the messages are the field numbers of containerd's images.proto and content.proto.
    """
    target = encode({1: OCI_MANIFEST, 2: str(NORMAL.digest), 3: NORMAL.target.size})
    image = encode({1: b"registry.test:5000/team/\xff\xfe:1", 3: target})
    with pytest.raises(grpc.RpcError, match="invalid UTF-8"):
        containerd.call(NAMESPACE, "images.v1.Images/Create", {1: image})

    label = encode({1: b"\xff", 2: b"\xfe"})
    content_info = encode({1: str(NORMAL.layers[0].digest), 5: [label]})
    update_mask = encode({1: "labels"})
    with pytest.raises(grpc.RpcError, match="invalid UTF-8"):
        containerd.call(NAMESPACE, "content.v1.Content/Update", {1: content_info, 2: update_mask})


def read_content(store: ContainerdStore, digest: Digest) -> bytes:
    with closing(store.open(digest)) as blob:
        return blob.pread(blob.size + 1, 0)  # one byte more, to notice a file that is too long


def assert_only_valid_tags_but_all_content(store: ContainerdStore, watcher: RecordingWatcher) -> None:
    watcher.wait(lambda: watcher.tags() == RESOLVED_NAMES and watcher.digests() == ALL_DIGESTS)
    wait_until_equal("the store's problem", lambda: store.problem, None, timeout_s=TIMEOUT_S)
    assert {image.name: image.target.digest for image in store.inventory.images()} == RESOLVED_NAMES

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
    add_images(containerd)
    assert_invalid_utf8_is_refused(containerd)

    store.start(watcher)

    assert_only_valid_tags_but_all_content(store, watcher)


def test_odd_images_that_arrive_later_hide_nothing(containerd: LocalContainerd, store: ContainerdStore) -> None:
    watcher = RecordingWatcher()
    store.start(watcher)
    assert store.listed.wait(TIMEOUT_S)

    add_images(containerd)
    assert_invalid_utf8_is_refused(containerd)

    assert_only_valid_tags_but_all_content(store, watcher)
