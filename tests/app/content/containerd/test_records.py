"""Tests for the conversion of containerd's protobuf messages into our values."""

import pytest

from app.content.containerd import containerd_pb2 as pb
from app.content.containerd.records import (
    is_image_id,
    to_content,
    to_image,
    to_links,
    to_remote_snapshotter,
    to_sandbox,
)
from app.content.values import Descriptor
from app.oci.key import Digest

DIGEST = Digest.of(b"x")


def _label_messages(labels: dict[str, str]) -> list[pb.Label]:
    return [pb.Label(key=key, value=value) for key, value in labels.items()]


def test_our_list_of_labels_has_the_same_encoding_as_a_map_of_protobuf() -> None:
    entry = pb.Label(key="a", value="b").SerializeToString()

    message_with_map = pb.Plugin(exports={"a": "b"}).SerializeToString()

    assert message_with_map[1:] == bytes([len(entry)]) + entry  # the first byte has the number of the field


def test_an_image_has_its_name_target_and_time() -> None:
    message = pb.Image(name="r.test/x:1", target=pb.Descriptor(media_type="t", digest=str(DIGEST), size=7))
    message.updated_at.seconds = 12
    message.updated_at.nanos = 500_000_000

    image = to_image(message)

    assert image is not None
    assert image.name == "r.test/x:1"
    assert image.target == Descriptor(DIGEST, size=7, media_type="t")
    assert image.updated_at == 12.5


def test_an_image_with_an_unusable_digest_is_ignored() -> None:
    message = pb.Image(name="r.test/x:1", target=pb.Descriptor(media_type="t", digest="sha384:00", size=7))

    assert to_image(message) is None


@pytest.mark.parametrize(
    ("key", "is_imported"),
    [("io.containerd.image.name", True), ("org.opencontainers.image.ref.name", True), ("other", False)],
)
def test_only_the_key_of_a_name_annotation_marks_an_import(key: str, is_imported: bool) -> None:
    annotation = pb.Label(key=key, value="io.containerd.image.name")  # as a value, the name must not count
    message = pb.Image(name="r.test/x:1", target=pb.Descriptor(digest=str(DIGEST), annotations=[annotation]))

    image = to_image(pb.Image.FromString(message.SerializeToString()))

    assert image is not None
    assert image.is_imported is is_imported


@pytest.mark.parametrize(
    ("key", "value", "is_pinned"),
    [
        pytest.param("io.cri-containerd.pinned", "pinned", True, id="CRI's pin"),
        pytest.param("io.cri-containerd.pinned", "true", False, id="another value"),
        pytest.param("io.cattle.k3s.pinned", "pinned", False, id="another label"),
    ],
)
def test_only_the_label_that_cri_honours_is_a_pin(key: str, value: str, is_pinned: bool) -> None:
    target = pb.Descriptor(digest=str(DIGEST))

    image = to_image(pb.Image(name="r.test/x:1", target=target, labels=[pb.Label(key=key, value=value)]))

    assert image is not None
    assert image.is_pinned is is_pinned


@pytest.mark.parametrize(
    ("label", "updated_at", "is_new_from_cri"),
    [
        pytest.param("io.cri-containerd.image", 10, True, id="created by CRI"),
        pytest.param("io.cri-containerd.image", 11, False, id="labelled by CRI afterwards"),
        pytest.param("other", 10, False, id="created by another client"),
    ],
)
def test_an_image_is_new_from_cri_only_if_it_was_created_with_its_label(
    label: str, updated_at: int, is_new_from_cri: bool
) -> None:
    message = pb.Image(
        name="r.test/x:1",
        target=pb.Descriptor(digest=str(DIGEST)),
        labels=_label_messages({label: "managed"}),
        created_at={"seconds": 10},
        updated_at={"seconds": updated_at},
    )

    image = to_image(message)

    assert image is not None
    assert image.is_new_from_cri is is_new_from_cri


def test_only_a_bare_digest_is_an_image_id_of_cri() -> None:
    assert is_image_id(str(DIGEST))
    assert not is_image_id(f"r.test/x@{DIGEST}")
    assert not is_image_id("r.test/x:1")


def test_the_labels_of_a_blob_name_the_repositories_that_it_was_pulled_from() -> None:
    labels = {
        "containerd.io/distribution.source.r.test": "a/b,c",
        "containerd.io/distribution.source.s.test": "d",
        "containerd.io/distribution.source.fd00::1": "e",
        "containerd.io/uncompressed": str(DIGEST),
        "containerd.io/distribution.source.empty.test": "",
    }

    content = to_content(pb.Info(digest=str(DIGEST), size=7, labels=_label_messages(labels)))

    assert content.size == 7
    assert content.sources == {("r.test", "a/b"), ("r.test", "c"), ("s.test", "d"), ("[fd00::1]", "e")}


def test_only_the_labels_of_grants_are_grants() -> None:
    labels = {"rykte.grant.first": "1", "rykte.grant.a.b": "1", "rykte.confirmed.0": "1", "other": "rykte.grant.x"}

    assert to_content(pb.Info(labels=_label_messages(labels))).grants == {"first", "a.b"}


def test_the_mirrors_links_are_told_apart_from_those_of_containerd() -> None:
    """A *link* is a label that keeps another blob from containerd's garbage collection."""
    config = Digest.of(b"config")
    layer = Digest.of(b"layer")
    labels = {
        "containerd.io/gc.ref.content.config": str(config),
        "containerd.io/gc.ref.content.rykte.0": str(layer),
        "containerd.io/gc.ref.content.l.0": "no digest",
        "containerd.io/uncompressed": str(DIGEST),
    }

    links = to_links(pb.Info(labels=_label_messages(labels)))

    assert links.by_containerd == {config}
    assert links.by_mirror == {layer}


OVERLAYFS = "/c/io.containerd.snapshotter.v1.overlayfs"
STARGZ = "/c/io.containerd.snapshotter.v1.stargz"


@pytest.mark.parametrize(
    ("directories_of_cri", "expected"),
    [
        pytest.param([OVERLAYFS], None, id="only a local snapshotter"),
        pytest.param([STARGZ], "stargz", id="the usual directory"),
        pytest.param(["/var/lib/soci-snapshotter-grpc"], "soci", id="a directory that the plugin exports"),
        pytest.param([OVERLAYFS, STARGZ], "stargz", id="beside a local snapshotter"),
        pytest.param([""], None, id="no directory"),
    ],
)
def test_a_remote_snapshotter_counts_only_if_cri_uses_its_directory(
    directories_of_cri: list[str], expected: str | None
) -> None:
    filesystems = pb.CriFilesystemsResponse(
        image_filesystems=[{"fs_id": {"value": each}} for each in directories_of_cri]
    )
    soci = pb.Plugin(id="soci", exports={"root": "/var/lib/soci-snapshotter-grpc/"})

    assert to_remote_snapshotter(filesystems, [pb.Plugin(id="overlayfs"), pb.Plugin(id="stargz"), soci]) == expected


def test_a_container_that_has_ended_has_an_image_but_does_not_run() -> None:
    containers = [pb.CriContainer(id="ended", image_ref=str(DIGEST), state=2)]

    pod = to_sandbox(pb.CriSandbox(), containers)

    assert pod.images == {DIGEST}
    assert pod.running == ()


@pytest.mark.parametrize(
    ("in_spec", "expected"),
    [
        pytest.param(b"redis", "docker.io/library/redis:latest", id="a short name"),
        pytest.param(f"r.test/x:1@{DIGEST}".encode(), f"r.test/x@{DIGEST}", id="a digest wins over its tag"),
        pytest.param(b"", None, id="an old kubelet"),
        pytest.param(b"\xff", None, id="no UTF-8"),
    ],
)
def test_a_running_container_has_the_full_name_that_its_pod_asks_for(in_spec: bytes, expected: str | None) -> None:
    spec = pb.CriImageSpec(user_specified_image=in_spec)

    pod = to_sandbox(pb.CriSandbox(), [pb.CriContainer(id="c", image=spec, image_ref=str(DIGEST), state=1)])

    (container,) = pod.running
    assert container.image == DIGEST
    assert (container.image_name and container.image_name.image_name) == expected
