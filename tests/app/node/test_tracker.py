"""Tests for the tracker: the node advertises exactly what it can serve."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.content.values import Descriptor, Image
from app.node.tracker import Tracker
from app.oci.admission import Admission
from app.oci.key import Digest, parse_image_name
from app.oci.media_types import OCI_MANIFEST
from app.telemetry.metrics import Metrics
from lab.fakes.permissive import make_admission
from lab.fakes.store import FakeStore
from lab.images import TestBlob, TestImage, build_image

NAME = "docker.io/library/nginx:1.27"
ONLY_LIBRARY = make_admission(filters=[re.compile("^[^/]*/(?!library/)")])


class Told:
    """A directory that records announced keys. Fails if a known key is announced, or an unknown one is withdrawn."""

    def __init__(self) -> None:
        self.announced: set[int] = set()
        self._with_digests: set[int] = set()

    @property
    def keys(self) -> set[int]:
        """The keys of digests and tags, without those that combine the two."""
        return self.announced - self._with_digests

    def announce(self, fingerprint: int, popularity_key: int | None = None) -> None:
        assert fingerprint not in self.announced
        if any(fingerprint ^ each in self.announced for each in self.announced):
            self._with_digests.add(fingerprint)
        self.announced.add(fingerprint)

    def withdraw(self, fingerprint: int) -> None:
        assert fingerprint not in self._with_digests, "each moved tag would cause a rebuild"
        self.announced.remove(fingerprint)

    def revoke(self, fingerprint: int) -> None:
        self._with_digests.remove(fingerprint)
        self.announced.remove(fingerprint)


class Bench:
    """A tracker between a fake store and a fake directory."""

    def __init__(self, admission: Admission | None = None, store: FakeStore | None = None) -> None:
        self.store = store or FakeStore()
        self.told = Told()
        self.metrics = Metrics()
        self.tracker = Tracker(
            self.store,
            self.told,
            admission=admission or make_admission(),
            metrics=self.metrics,
        )

    def start(self) -> "Bench":
        self.store.start(self.tracker)
        return self

    def gauges(self) -> tuple[float | None, float | None]:
        value = self.metrics.registry.get_sample_value
        return value("rykte_advertised_images"), value("rykte_advertised_keys")


def fingerprint(name: str) -> int:
    return parse_image_name(name).fingerprint


def test_existing_content_is_advertised_at_the_start() -> None:
    """Existing images are advertised with their tag and all digests, and counted."""
    bench = Bench()
    image = build_image(layers=[b"one", b"two"])
    bench.store.put_image(NAME, image)

    bench.start()

    assert bench.told.keys == {digest.fingerprint for digest in image.blobs} | {fingerprint(NAME)}
    assert bench.gauges() == (1.0, len(image.blobs) + 1.0)


def test_a_blob_is_advertised_while_it_is_present() -> None:
    """A blob is advertised as soon as the store has it, and no longer when it is deleted."""
    bench = Bench().start()

    digest = bench.store.put_blob(b"content")
    assert bench.told.keys == {digest.fingerprint}

    bench.store.drop_blob(digest)
    assert bench.told.keys == set()
    assert bench.gauges() == (0.0, 0.0)


def test_a_tag_is_advertised_with_its_present_digest() -> None:
    """When a tag moves, the key for its old digest is revoked, although the node keeps that image."""
    bench = Bench().start()
    for image in build_image([b"old"]), build_image([b"new"]):
        bench.store.put_image(NAME, image)
        assert bench.told.announced - bench.told.keys == {parse_image_name(NAME).fingerprint_with(image.digest)}


def test_removed_image() -> None:
    """If an image is removed, its tag is withdrawn. Its digests stay advertised until their content is deleted."""
    bench = Bench().start()
    image = build_image(layers=[b"one"])
    bench.store.put_image(NAME, image)

    bench.store.drop_image(NAME)

    assert bench.told.keys == {digest.fingerprint for digest in image.blobs}


def test_a_name_with_a_digest_has_no_key_of_its_own() -> None:
    """If an image's name has a digest, no key is advertised for the name, only the digests of the image's blobs."""
    bench = Bench().start()
    image = build_image()

    bench.store.put_image(f"docker.io/library/nginx@sha256:{'0' * 64}", image)

    assert bench.told.keys == {digest.fingerprint for digest in image.blobs}
    assert bench.gauges()[0] == 0.0


def test_tags_are_not_advertised_if_nodes_do_not_resolve_them() -> None:
    """With `--no-resolve-tags`, no tags are advertised."""
    bench = Bench(make_admission(resolve_tags=False)).start()
    image = build_image()

    bench.store.put_image(NAME, image)

    assert bench.told.keys == {digest.fingerprint for digest in image.blobs}


def test_a_tag_is_advertised_while_its_manifest_is_present() -> None:
    """A tag is advertised only while its manifest exists. Other blobs of the image make no difference."""
    bench, image = Bench().start(), build_image()
    bench.store.put_name(NAME, image.target)
    assert bench.told.keys == set()

    bench.store.put_blob(image.manifest.content)
    assert bench.told.keys == {image.digest.fingerprint, fingerprint(NAME)}

    bench.store.drop_blob(image.digest)
    assert bench.told.keys == set()

    bench.store.put_blob(image.manifest.content)
    assert fingerprint(NAME) in bench.told.keys


def test_moved_tag() -> None:
    """If a tag moves to another existing manifest, it stays advertised."""
    bench = Bench().start()
    bench.store.put_image(NAME, build_image(layers=[b"old"]))
    new = build_image(layers=[b"new"])

    bench.store.put_image(NAME, new)
    bench.store.drop_blob(build_image(layers=[b"old"]).digest)

    assert fingerprint(NAME) in bench.told.keys
    assert bench.gauges()[0] == 1.0


def test_a_tag_with_a_missing_target_is_withdrawn() -> None:
    """If a tag moves to a missing manifest, it is no longer advertised."""
    bench, old, new = Bench().start(), build_image(layers=[b"old"]), build_image(layers=[b"new"])
    bench.store.put_blob(old.manifest.content)
    bench.store.put_name(NAME, old.target)

    bench.store.put_name(NAME, new.target)
    assert bench.told.keys == {old.digest.fingerprint}

    bench.store.put_blob(new.manifest.content)
    assert fingerprint(NAME) in bench.told.keys


def test_two_names_can_have_the_same_key() -> None:
    """Names that differ only in the case of the host are advertised as one, until the last one is deleted."""
    bench, image = Bench().start(), build_image()
    bench.store.put_blob(image.manifest.content)
    bench.store.put_name("Reg.test/app:1", image.target)
    bench.store.put_name("reg.test/app:1", image.target)

    bench.store.drop_image("Reg.test/app:1")
    assert fingerprint("reg.test/app:1") in bench.told.keys

    bench.store.drop_image("reg.test/app:1")
    assert bench.told.keys == {image.digest.fingerprint}


def test_repeated_reports_change_nothing() -> None:
    """If the store reports the same content again, nothing changes."""
    bench, image = Bench().start(), build_image()
    bench.store.put_blob(image.manifest.content)
    bench.store.put_name(NAME, image.target)
    for _ in range(2):
        bench.tracker.on_added(image.digest)
        bench.tracker.on_tagged(NAME, Image(NAME, image.target, 0.0))
    assert len(bench.told.keys) == 2

    bench.store.drop_blob(image.digest)
    bench.tracker.on_removed(image.digest)
    assert bench.told.keys == set()


MANIFESTS = [build_image([b"one"]).manifest, build_image([b"two"]).manifest, TestBlob(b"no manifest", OCI_MANIFEST)]


@given(st.lists(st.tuples(st.sampled_from(["", NAME, "quay.io/app:1"]), st.integers(0, 3)), max_size=20))
def test_the_keys_are_those_of_the_store(steps: list[tuple[str, int]]) -> None:
    """After each change, the node advertises exactly the blobs and tags of its store."""
    bench = Bench().start()
    for name, number in steps:
        if number == len(MANIFESTS):
            bench.store.drop_image(name)
        elif name:
            bench.store.put_name(name, MANIFESTS[number].descriptor)
        elif MANIFESTS[number].digest in bench.store.contents:
            bench.store.drop_blob(MANIFESTS[number].digest)
        else:
            bench.store.put_blob(MANIFESTS[number].content)
        tags = {fingerprint(image.name) for image in bench.store.inventory.images()}
        assert bench.told.keys == tags | {digest.fingerprint for digest in bench.store.contents}


def test_with_a_filter_the_repository_must_be_known() -> None:
    """With a `--registry-filter`, content is advertised once an admitted image contains it."""
    bench = Bench(ONLY_LIBRARY).start()
    image = build_image()
    for blob in image.blobs.values():
        bench.store.put_blob(blob.content)
    assert bench.told.keys == set()

    bench.store.put_name(NAME, image.target)

    assert bench.told.keys == {digest.fingerprint for digest in image.blobs} | {fingerprint(NAME)}


def test_excluded_repositories_are_not_advertised() -> None:
    """Images that a `--registry-filter` excludes are never advertised."""
    bench = Bench(ONLY_LIBRARY).start()
    bench.store.put_image("docker.io/secret/app:1", build_image())

    assert bench.told.keys == set()


def test_blobs_of_excluded_images_are_withdrawn() -> None:
    """If the last admitted image with some content is deleted, the content is no longer advertised."""
    bench = Bench(ONLY_LIBRARY).start()
    image = build_image()
    bench.store.put_image(NAME, image)
    bench.store.put_image("docker.io/secret/app:1", image)
    assert len(bench.told.keys) == len(image.blobs) + 1

    bench.store.drop_image(NAME)

    assert bench.told.keys == set()


def test_a_label_admits_a_digest() -> None:
    """Content that no image contains is advertised if its containerd label names an admitted repository."""
    bench = Bench(ONLY_LIBRARY).start()
    digest = bench.store.put_blob(b"layer")
    assert bench.told.keys == set()
    bench.store.put_blob(b"layer", [("docker.io", "library/nginx")])
    assert bench.told.keys == {digest.fingerprint}


def test_a_label_without_the_port_admits_a_digest() -> None:
    """containerd's labels lack the registry's port, so they also match a `--mirrored-registry` that has one."""
    bench = Bench(make_admission(frozenset({"reg.test:5000"}))).start()
    digest = bench.store.put_blob(b"layer", [("reg.test", "app")])
    assert bench.told.keys == {digest.fingerprint}


@pytest.mark.parametrize(
    "admission",
    [make_admission(filters=[re.compile("^reg.test:5000/")]), make_admission(registries={"reg.test", "reg.test:6000"})],
)
def test_the_port_of_an_image_name_counts(admission: Admission) -> None:
    """If an option excludes a registry by its port, a label without the port does not admit the content again."""
    bench, image = Bench(admission).start(), build_image()
    bench.store.put_image("reg.test:5000/app:1", image)
    for blob in image.blobs.values():
        bench.store.put_blob(blob.content, [("reg.test", "app")])
    assert bench.told.keys == set()

    bench.store.put_blob(image.manifest.content, [("reg.test", "another")])
    assert bench.told.keys == {image.digest.fingerprint}


class NamedMeanwhile(FakeStore):
    """A store where a blob gets an image name while its media type is requested."""

    def __init__(self, image: TestImage) -> None:
        super().__init__()
        self._image: TestImage | None = image

    def stat(self, digest: Digest) -> Descriptor:
        found = super().stat(digest)
        image, self._image = self._image, None
        if image is not None:
            self.put_name("quay.io/app:1", image.target)
        return found


def test_the_latest_repositories_count() -> None:
    """A manifest is advertised if it gets the name of a public image while the tracker checks it."""
    image = build_image()
    bench = Bench(make_admission(strict=("docker.io/library/",)), NamedMeanwhile(image)).start()
    bench.store.put_blob(image.manifest.content)
    assert bench.told.keys == {image.digest.fingerprint, fingerprint("quay.io/app:1")}


def test_strict_manifests_and_tags_are_not_advertised() -> None:
    """Manifests and tags of strict images are never advertised. Layers and configs are."""
    bench = Bench(make_admission(strict=("docker.io/library/",))).start()
    image, public = build_image([b"secret"]), build_image([b"public"])
    for blob in (*image.blobs.values(), *public.blobs.values()):
        bench.store.put_blob(blob.content)
    content = {each.digest.fingerprint for each in (image.config, *image.layers, public.config, *public.layers)}
    assert bench.told.keys == content

    bench.store.put_name(NAME, image.target)
    bench.store.put_name("quay.io/app:1", public.target)
    assert bench.told.keys == content | {public.digest.fingerprint, fingerprint("quay.io/app:1")}

    bench.store.put_name("docker.io/library/copy:1", public.target)
    assert bench.told.keys == content, "the manifest is strict now, so its tag can't be served either"
