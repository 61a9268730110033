"""Invalid and unusual images in real containerds don't hide other images. All their content is served by digest, but
only tags with a valid manifest are resolved.
"""

from pathlib import Path

import grpc
import pytest

from app.content.containerd.api import ContainerdApi
from app.content.containerd.store import ContainerdStore
from app.content.values import Descriptor, NotFound
from app.oci.key import Digest, Key, parse_image_name
from app.oci.media_types import OCI_INDEX, OCI_MANIFEST
from app.telemetry.metrics import Metrics
from lab.images import TestBlob, build_image, build_index, build_manifest, write_archive
from lab.nodes.containerd import Release
from lab.waiting import wait_until
from tests.contracts.content_store import TIMEOUT_S, RecordingWatcher
from tests.integration.containerd import LocalContainerd, encode

NAMESPACE = "k8s.io"
NAME = "registry.test:5000/team/app"
_NO_UTF8 = b"registry.test:5000/team/\xff\xfe:1"


class _Oddities:
    """Unusual and invalid images, as an attacker or a faulty tool could create them, and a normal one."""

    def __init__(self, containerd: LocalContainerd) -> None:
        self.containerd = containerd
        self.good = build_image([b"good"])
        self.platforms = build_index({"linux/amd64": self.good, "linux/arm64": build_image([b"absent"], "linux/arm64")})
        self.empty = build_image([b"", b"beside nothing"])
        self.lazy = build_image([b"not fetched"])
        self.imported = build_image([b"from an archive"])
        self.no_json = TestBlob(b"\x00no JSON at all", OCI_MANIFEST)
        self.both = build_manifest(self.good.config, self.good.layers, manifests=[])

    def put(self) -> None:
        """Add all images. The normal one comes last."""
        for blob in (self.no_json, self.both, self.platforms.top, self.lazy.manifest, self.lazy.config):
            self.containerd.put_blob(NAMESPACE, blob.content)
        self.containerd.put_image(NAMESPACE, f"{NAME}:empty", self.empty)
        archive = write_archive({f"{NAME}:imported": self.imported})
        self.containerd.ctr(NAMESPACE, "images", "import", "--no-unpack", "-", stdin=archive)
        layer = self.good.layers[0].descriptor
        odd: dict[str, Descriptor] = {
            f"{NAME}:no-json": self.no_json.descriptor,
            f"{NAME}:both": self.both.descriptor,
            f"{NAME}:layer": layer,
            f"{NAME}:absent": TestBlob(b"nowhere", OCI_MANIFEST).descriptor,
            "app:1": self.good.target,
            "app": self.good.target,
            "a name with blanks\r\n": self.good.target,
            f"{NAME}/{'long/' * 1000}app:1": self.good.target,
            # other spellings of the normal image's name
            "REGISTRY.test:5000/team/app:good": self.no_json.descriptor,
            "Registry.test:5000/team/app:good": TestBlob(b"nowhere", OCI_MANIFEST).descriptor,
        }
        for name, target in odd.items():
            self.containerd.put_name(NAMESPACE, name, target)
        self.containerd.put_name(NAMESPACE, f"{NAME}:lazy", self.lazy.target)
        self.containerd.put_name(NAMESPACE, f"{NAME}:lies", Descriptor(self.good.digest, 7, "text/plain\r\nX: y"))
        self.containerd.put_image(NAMESPACE, f"{NAME}:good", self.good)
        self.containerd.put_name(NAMESPACE, f"{NAME}:platforms", self.platforms.target)

    def try_no_utf8(self) -> None:
        """Check that containerd refuses a name and a label that are not UTF-8, since the store could not list them."""
        target = {1: OCI_MANIFEST, 2: str(self.good.digest), 3: self.good.target.size}
        with pytest.raises(grpc.RpcError, match="invalid UTF-8"):
            self.containerd.call(NAMESPACE, "images.v1.Images/Create", {1: encode({1: _NO_UTF8, 3: encode(target)})})
        info = encode({1: str(self.good.layers[0].digest), 5: [encode({1: b"\xff", 2: b"\xfe"})]})
        with pytest.raises(grpc.RpcError, match="invalid UTF-8"):
            self.containerd.call(NAMESPACE, "content.v1.Content/Update", {1: info, 2: encode({1: "labels"})})

    @property
    def served(self) -> dict[str, Digest]:
        """Return the digests of the tags that the mirror resolves."""
        return {
            f"{NAME}:good": self.good.digest,
            f"{NAME}:lies": self.good.digest,
            f"{NAME}:platforms": self.platforms.digest,
            f"{NAME}:empty": self.empty.digest,
            f"{NAME}:lazy": self.lazy.digest,
            f"{NAME}:imported": self.imported.digest,
        }

    @property
    def content(self) -> set[Digest]:
        """Return the digests of all content that exists in containerd."""
        images = (self.good, self.empty, self.imported)
        alone = (self.no_json, self.both, self.platforms.top, self.lazy.manifest, self.lazy.config)
        return {digest for image in images for digest in image.blobs} | {blob.digest for blob in alone}


@pytest.mark.parametrize("when", ["before the store", "while it runs"])
def test_odd_images(release: Release, tmp_path: Path, when: str) -> None:
    """Only tags with a valid manifest are resolved, and all content is served."""
    containerd, watcher = LocalContainerd(release, tmp_path / "containerd"), RecordingWatcher()
    store = ContainerdStore(ContainerdApi(containerd.socket, NAMESPACE), metrics=Metrics())
    oddities = _Oddities(containerd)
    try:
        containerd.start()
        if when == "while it runs":
            store.start(watcher)
            assert store.listed.wait(TIMEOUT_S)
        oddities.put()
        oddities.try_no_utf8()
        if when == "before the store":
            store.start(watcher)
        watcher.wait(lambda: watcher.tags() == oddities.served and watcher.digests() == oddities.content)
        wait_until("the store has no problem", lambda: store.problem is None, timeout_s=TIMEOUT_S)
        assert {found.name: found.target.digest for found in store.inventory.images()} == oddities.served
        for name, digest in oddities.served.items():
            assert store.resolve(parse_image_name(name)).target.digest == digest
            assert store.stat(digest).media_type == (OCI_INDEX if name.endswith(":platforms") else OCI_MANIFEST)
        for tag in ("no-json", "both", "layer", "absent"):
            with pytest.raises(NotFound):
                store.resolve(Key.parse("registry.test:5000", "team/app", tag))
        for digest in oddities.content:
            assert _digest_of(store, digest) == digest
    finally:
        store.stop()
        containerd.close()


def _digest_of(store: ContainerdStore, digest: Digest) -> Digest:
    blob = store.open(digest)
    try:
        return Digest.of(blob.pread(blob.size + 1, 0))
    finally:
        blob.close()
