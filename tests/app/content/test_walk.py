"""Tests for finding the parts of an image, and for invalid and hostile manifests."""

import json
from dataclasses import replace

import pytest

from app.content.values import Descriptor
from app.content.walk import (
    MAX_MANIFEST_BYTES,
    MalformedManifest,
    Manifest,
    manifests_for,
    media_type_of,
    parse_manifest,
    to_manifest,
    walk,
)
from app.oci.key import ALGORITHMS, Digest
from app.oci.media_types import DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST
from lab.images import OCI_LAYER, TestBlob, TestImage, build_image, build_index, build_manifest, parsing


def _walk(top: TestBlob, *blobs: TestBlob) -> dict[Digest, str]:
    contents = {blob.digest: blob.content for blob in (top, *blobs)}
    return {found.digest: found.media_type for found in walk(top.descriptor, parsing(contents)).parts.values()}


def _top(**document: object) -> TestBlob:
    return TestBlob(json.dumps(document).encode(), "")


def test_manifest() -> None:
    """A manifest refers to its config and layers. The result begins with the manifest itself."""
    image = build_image([b"one", b"two"])
    found = tuple(walk(image.target, parsing({image.digest: image.manifest.content})).parts.values())
    assert found == (image.target, image.config.descriptor, *(layer.descriptor for layer in image.layers))


def test_index() -> None:
    """An index refers to its manifests, and to the content of those that exist."""
    here, absent = build_image([b"here"]), build_image([b"absent"], "linux/arm64")
    index = build_index({"linux/amd64": here, "linux/arm64": absent})
    assert _walk(index.top, here.manifest).keys() == {index.digest, absent.digest, *here.blobs}


@pytest.mark.parametrize("present", [False, True])
def test_attestations(present: bool) -> None:
    """Attestations in an index, as from BuildKit, are content of the image."""
    image = build_image()
    statement = TestBlob(b'{"_type": "https://in-toto.io/Statement/v0.1"}', "application/vnd.in-toto+json")
    attestation = build_manifest(image.config, [statement])
    about = {"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": str(image.digest)}
    unknown = {"os": "unknown", "architecture": "unknown"}
    top = _top(manifests=[image.top.as_json(), attestation.as_json(platform=unknown, annotations=about)])
    named = _walk(top, image.manifest, *[attestation] * present).keys()
    assert named == {top.digest, *image.blobs, attestation.digest, *[statement.digest] * present}


def test_docker_types() -> None:
    """Docker's manifest lists and manifests are read like those of OCI."""
    image = build_image()
    manifest = replace(
        build_manifest(image.config, image.layers, mediaType=DOCKER_MANIFEST), media_type=DOCKER_MANIFEST
    )
    top = _top(mediaType=DOCKER_LIST, manifests=[manifest.as_json()])
    found = _walk(top, manifest)
    assert (found[top.digest], found[manifest.digest]) == (DOCKER_LIST, DOCKER_MANIFEST)
    assert found.keys() == {top.digest, manifest.digest, image.config.digest, image.layers[0].digest}


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_algorithms(algorithm: str) -> None:
    """Content can have a digest of each algorithm that containerd knows."""
    layer = Digest.of(b"layer", algorithm)
    top = _top(
        config=build_image().config.as_json(), layers=[{"digest": str(layer), "size": 5, "mediaType": OCI_LAYER}]
    )
    assert layer in _walk(top)


def test_shared_layers() -> None:
    """Content that several manifests refer to is returned once."""
    one, two = build_image([b"base", b"one"]), build_image([b"base", b"two"], "linux/arm64")
    index = build_index({"linux/amd64": one, "linux/arm64": two})
    named = walk(index.target, parsing(holding(index))).parts.values()
    assert len(named) == len({found.digest for found in named}) == len(index.blobs)


@pytest.mark.parametrize("levels", [1, 4, 20])
def test_nested_indexes(levels: int) -> None:
    """Indexes within indexes are read too, as containerd does."""
    image = build_image([b"deep"])
    for _ in range(levels):
        image = build_index({"linux/amd64": image})
    assert _walk(image.top, *image.blobs.values()).keys() == image.blobs.keys()


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ({"manifests": []}, OCI_INDEX),
        ({"manifests": None}, OCI_INDEX),
        ({"manifests": [], "mediaType": OCI_INDEX}, OCI_INDEX),
        ({"manifests": [], "mediaType": DOCKER_LIST}, DOCKER_LIST),
        ({"config": build_image().config.as_json(), "layers": []}, OCI_MANIFEST),
        ({"config": build_image().config.as_json(), "layers": None}, OCI_MANIFEST),
        ({"config": build_image().config.as_json(), "layers": [], "mediaType": DOCKER_MANIFEST}, DOCKER_MANIFEST),
        (
            {"config": build_image().config.as_json(), "layers": [], "mediaType": "application/x-own"},
            "application/x-own",
        ),
        ({"manifests": [], "layers": []}, ""),
        ({"manifests": None, "config": build_image().config.as_json(), "layers": []}, ""),
        ({"layers": []}, ""),
        ({"some": "signature payload"}, ""),
        ([], ""),
    ],
)
def test_media_type(document: object, expected: str) -> None:
    """The media type is the one in the manifest, or else follows from its fields. Other content has none."""
    assert media_type_of(json.dumps(document).encode()) == expected


@pytest.mark.parametrize("content", [b"", b"\x1f\x8b\x08", b"{", b"null", b"[" * 100_000, b"\xff\xfe"])
def test_media_type_of_anything(content: bytes) -> None:
    """Arbitrary bytes have an empty media type, and raise no error."""
    assert media_type_of(content) == ""


def test_media_type_in_the_manifest_takes_precedence() -> None:
    """The media type in the manifest takes precedence over the one in the index."""
    image = build_image()
    top = _top(manifests=[{**image.manifest.as_json(), "mediaType": ""}])
    assert _walk(top, image.manifest)[image.digest] == OCI_MANIFEST


def test_children_of_other_types_are_not_read() -> None:
    """An entry of an index is not read if its media type is not that of a manifest."""
    artifact = TestBlob(b"no JSON at all", "application/x-artifact")
    assert _walk(_top(manifests=[artifact.as_json()]), artifact)[artifact.digest] == "application/x-artifact"


def test_subject_is_not_followed() -> None:
    """The image that an attestation refers to as its subject is not part of the attestation."""
    subject = build_image([b"subject"])
    config = TestBlob(b"{}", "application/vnd.oci.empty.v1+json")
    attestation = build_manifest(config, [], subject=subject.top.as_json())
    assert _walk(attestation, subject.top).keys() == {attestation.digest, config.digest}


def _config() -> dict[str, object]:
    return build_image().config.as_json()


@pytest.mark.parametrize(
    ("document", "reason"),
    [
        ([], "not a JSON object"),
        ({}, "neither an index nor a manifest"),
        ({"layers": 7, "config": _config()}, "neither an index nor a manifest"),
        ({"layers": []}, "neither an index nor a manifest"),
        ({"manifests": [], "config": _config(), "layers": []}, "both an index and a manifest"),
        ({"manifests": [], "mediaType": OCI_MANIFEST}, "does not fit its shape"),
        ({"config": _config(), "layers": [], "mediaType": OCI_INDEX}, "does not fit its shape"),
        ({"manifests": [], "mediaType": 7}, "does not fit its shape"),
        ({"manifests": ["x"]}, "not a descriptor"),
        ({"manifests": [{"size": 1}]}, "without digest"),
        ({"manifests": [{**_config(), "mediaType": 1}]}, "without digest or media type"),
        ({"manifests": [{**_config(), "size": -1}]}, "without a valid size"),
        ({"manifests": [{**_config(), "size": 2**63}]}, "without a valid size"),
        ({"manifests": [{**_config(), "size": True}]}, "without a valid size"),
        ({"manifests": [{**_config(), "size": "1"}]}, "without a valid size"),
        ({"manifests": [{**_config(), "digest": "sha256:../../etc/passwd"}]}, "is not a valid digest"),
        ({"manifests": [{**_config(), "digest": "md5:00"}]}, "is not a valid digest"),
    ],
)
def test_malformed(document: object, reason: str) -> None:
    """Each kind of invalid manifest raises `MalformedManifest` with a specific text."""
    top = TestBlob(json.dumps(document).encode(), OCI_INDEX)
    with pytest.raises(MalformedManifest, match=reason):
        parse_manifest(top.content, "it")


def test_too_large() -> None:
    """A manifest that exceeds the size limit is not parsed."""
    top = TestBlob(b" " * (MAX_MANIFEST_BYTES + 1), OCI_INDEX)
    with pytest.raises(MalformedManifest, match="bytes"):
        parse_manifest(top.content, "it")


@pytest.mark.parametrize("count", [127, 1_001, 2_000])
@pytest.mark.parametrize("is_index", [False, True], ids=["layers", "manifests"])
def test_many_children(count: int, is_index: bool) -> None:
    """A manifest can have thousands of layers, since artifacts have one for each file."""
    children = [{"digest": f"sha256:{number:064x}", "size": 1, "mediaType": OCI_LAYER} for number in range(count)]
    top = _top(manifests=children) if is_index else _top(config=_config(), layers=children)
    assert len(_walk(top)) == 1 + count + (not is_index)


def test_too_many_contents() -> None:
    """When the budget is used up, no more manifests of an index are read."""

    def manifest(number: int) -> TestBlob:
        layers = [TestBlob(b"%d/%d" % (number, layer), OCI_LAYER) for layer in range(999)]
        return build_manifest(TestBlob(b"%d" % number, ""), layers)

    manifests = [manifest(number) for number in range(11)]
    named = _walk(_top(manifests=[blob.as_json() for blob in manifests]), *manifests)
    assert len(named) == 1 + 11 + 2 * 1_000


def test_invalid_child() -> None:
    """An invalid manifest in an index counts as content, and does not hide the others."""
    child, image = TestBlob(b"garbage", OCI_MANIFEST), build_image([b"sound"])
    top = _top(manifests=[child.as_json(), image.top.as_json()])
    assert _walk(top, child, *image.blobs.values()).keys() == {top.digest, child.digest, *image.blobs}


def test_an_index_cannot_make_a_layer_a_manifest() -> None:
    """A tenant's index lists another image's layer as a manifest. With that type, no peer would accept the layer."""
    layer = TestBlob(b"layer", OCI_MANIFEST)
    assert _walk(_top(manifests=[layer.as_json()]), layer)[layer.digest] == ""


def test_reader_errors_pass() -> None:
    """An error of the function that reads content is passed to the caller."""

    def read(digest: Digest) -> Manifest | None:
        raise ConnectionError("the daemon is gone")

    with pytest.raises(ConnectionError):
        walk(Descriptor(Digest.of(b"x"), 1, OCI_MANIFEST), read)


AMD, ARM = build_image([b"a1", b"a2"]), build_image([b"b1"], "linux/arm64")
BOTH = build_index({"linux/amd64": AMD, "linux/arm64": ARM})


def holding(*images: TestImage, without: bytes = b"") -> dict[Digest, bytes]:
    blobs = (blob for image in images for blob in image.blobs.values())
    return {blob.digest: blob.content for blob in blobs if not without or blob.content != without}


def is_usable(contents: dict[Digest, bytes], digest: Digest, platform: str) -> bool:
    return any(manifests_for(digest, platform, parsing(contents)))


def index(*children: TestBlob, **more: object) -> TestBlob:
    """Return an index. Its entries have no platform unless `more` gives one."""
    return TestBlob(json.dumps({"manifests": [child.as_json(**more) for child in children]}).encode(), OCI_INDEX)


@pytest.mark.parametrize(
    ("without", "amd", "arm"),
    [
        (b"", True, True),
        (b"a2", True, True),
        (b"b1", True, True),
        (ARM.manifest.content, True, False),
        (AMD.manifest.content, False, True),
        (BOTH.top.content, False, False),
    ],
)
def test_an_image_for_two_platforms(without: bytes, amd: bool, arm: bool) -> None:
    """An image counts for a platform if its manifest exists, also without layers."""
    contents = holding(BOTH, without=without)
    found = [is_usable(contents, BOTH.digest, platform) for platform in ("linux/amd64", "linux/arm64", "linux/s390x")]
    assert found == [amd, arm, False]


def test_manifest_without_an_index() -> None:
    """A manifest outside an index names no platform, so it counts for every platform."""
    assert is_usable(holding(AMD), AMD.digest, "linux/arm64")


def test_index_without_platforms() -> None:
    """If an index names no platforms, one manifest is enough."""
    contents = holding(AMD, ARM, without=AMD.manifest.content)
    plain = index(AMD.manifest, ARM.manifest)
    nested = index(plain)
    for blob in (plain, nested):
        contents[blob.digest] = blob.content
        assert is_usable(contents, blob.digest, "linux/amd64")
        assert not is_usable(holding(AMD, without=b"a1"), blob.digest, "linux/amd64")


def test_invalid_manifest_fits_no_platform() -> None:
    """Content that is not a valid manifest never counts."""
    odd = index(AMD.config)
    contents = holding(AMD) | {odd.digest: odd.content}
    assert not is_usable(contents, odd.digest, "linux/amd64")
    assert not is_usable(contents, Digest.of(b"a1"), "linux/amd64")


def test_the_number_of_manifests_to_read_is_limited() -> None:
    """At most 64 manifests are read to find those of a platform."""
    manifests = {Digest.of(str(number).encode()): None for number in range(500)}
    document = {"manifests": [{"digest": str(digest), "size": 1} for digest in manifests]}
    read: list[Digest] = []

    def read_manifest(digest: Digest) -> Manifest | None:
        read.append(digest)
        return to_manifest(json.dumps(document).encode())

    assert not any(manifests_for(Digest.of(b"top"), "linux/amd64", read_manifest))
    assert len(read) < 100
