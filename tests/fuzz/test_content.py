"""Manifests and layout indexes with any bytes give a result of limited size, or `MalformedManifest`."""

import json

from hypothesis import given
from hypothesis import strategies as st

from app.content.layout import REF_NAME, parse_index
from app.content.values import Descriptor
from app.content.walk import MalformedManifest, media_type_of, to_manifest, walk
from app.oci.key import Digest
from lab.images import build_image

TARGET = Descriptor(Digest.of(b"target"), 1, "")
_DIGESTS = [str(Digest.of(b"target")), str(Digest.of(b"other")), "sha256:short", "", 7]
_TYPES = ["application/vnd.oci.image.index.v1+json", "application/vnd.oci.image.manifest.v1+json", "", "x", None]

_anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)
_descriptor = _anything | st.fixed_dictionaries(
    {
        "digest": st.sampled_from(_DIGESTS),
        "size": st.integers(-1, 10) | _anything,
        "mediaType": st.sampled_from(_TYPES),
        "annotations": _anything | st.dictionaries(st.just(REF_NAME), st.text(max_size=20) | _anything),
    }
)
_document = _anything | st.fixed_dictionaries(
    {},
    optional={
        "mediaType": st.sampled_from(_TYPES) | _anything,
        "manifests": st.lists(_descriptor, max_size=4) | _anything,
        "config": _descriptor,
        "layers": st.lists(_descriptor, max_size=4) | _anything,
        "subject": _anything,
    },
)
_content = st.binary(max_size=200) | _document.map(lambda document: json.dumps(document).encode())


@given(_content, _content)
def test_walk(content: bytes, child: bytes) -> None:
    """`walk` begins with the manifest itself, whatever its bytes are."""
    manifests = {Digest.of(b"target"): to_manifest(content), Digest.of(b"other"): to_manifest(child)}
    assert next(iter(walk(TARGET, manifests.get).parts)) == TARGET.digest


@given(_content)
def test_media_type(content: bytes) -> None:
    """The media type of any content is a text."""
    assert isinstance(media_type_of(content), str)


@given(_content)
def test_index(content: bytes) -> None:
    """Each name with a valid descriptor is returned as a complete image name, or the index is refused."""
    try:
        names = parse_index(content)
    except MalformedManifest:
        return
    assert all("/" in full for full, target in names.items() if isinstance(target, Descriptor))


@given(st.integers(0, 400))
def test_cut_manifest(length: int) -> None:
    """A truncated manifest has no media type."""
    content = build_image([b"a", b"b"]).manifest.content
    assert media_type_of(content[: min(length, len(content) - 1)]) == ""
