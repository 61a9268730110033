"""Tests for `RemoteContents`, which reads blobs through containerd's API if the mirror can't see their files."""

import pytest

from app.content.containerd.remote import RemoteContents
from app.content.values import ContentInfo, NotFound, StoreUnavailable
from app.oci.key import Digest

MIB = 1 << 20
DIGITS = b"0123456789"


class ApiWithBlobs:
    """The two calls of `ContainerdApi` that read blobs."""

    def __init__(self, *contents: bytes) -> None:
        self.contents = {Digest.of(content): content for content in contents}
        self.largest_read_bytes = 0

    def content(self, digest: Digest) -> ContentInfo:
        return ContentInfo(len(self._content_of(digest)))

    def read(self, digest: Digest, count: int, offset: int) -> bytes:
        content = self._content_of(digest)
        assert count > 0, "containerd reads to the end when it is asked for nothing"
        if offset + count > len(content):
            raise StoreUnavailable("containerd refuses a range beyond the end")
        self.largest_read_bytes = max(self.largest_read_bytes, count)
        return content[offset : offset + count]

    def _content_of(self, digest: Digest) -> bytes:
        if digest not in self.contents:
            raise NotFound(str(digest))
        return self.contents[digest]


def test_an_open_blob_can_be_read_in_parts_up_to_its_end() -> None:
    blob = RemoteContents(ApiWithBlobs(DIGITS)).open(Digest.of(DIGITS), len(DIGITS))

    assert blob.size == 10
    assert blob.fileno() is None
    assert blob.pread(3, offset=4) == b"456"
    assert blob.pread(99, offset=8) == b"89"
    assert blob.pread(1, offset=10) == b""
    assert blob.pread(1, offset=99) == b""
    blob.close()
    blob.close()  # a second call is allowed


def test_one_read_returns_at_most_4_mib() -> None:
    content = bytes(9 * MIB)
    api = ApiWithBlobs(content)
    blob = RemoteContents(api).open(Digest.of(content), len(content))

    piece = blob.pread(1 << 40, offset=0)

    assert 0 < len(piece) <= 4 * MIB
    assert api.largest_read_bytes == len(piece)


def test_a_missing_blob_and_one_of_another_size_are_not_opened() -> None:
    reader = RemoteContents(ApiWithBlobs(b"abc"))

    with pytest.raises(NotFound):
        reader.open(Digest.of(b"nowhere"), 3)
    with pytest.raises(NotFound, match="3 bytes"):
        reader.open(Digest.of(b"abc"), 4)


def test_a_deleted_blob_can_not_be_read_even_if_it_is_open() -> None:
    api = ApiWithBlobs(b"abc")
    reader = RemoteContents(api)
    blob = reader.open(Digest.of(b"abc"), 3)

    api.contents.clear()

    with pytest.raises(StoreUnavailable, match="deleted"):
        blob.pread(3, offset=0)
    assert reader.read(Digest.of(b"abc"), limit=10) is None


def test_read_returns_the_whole_blob_up_to_a_limit() -> None:
    reader = RemoteContents(ApiWithBlobs(DIGITS, b""))

    assert reader.read(Digest.of(DIGITS), limit=4) == b"0123"
    assert reader.read(Digest.of(DIGITS), limit=40) == DIGITS
    assert reader.read(Digest.of(b""), limit=40) == b""


@pytest.mark.parametrize(
    ("content", "listed_size", "is_held"),
    [
        pytest.param(b"abc", 3, True, id="complete"),
        pytest.param(b"", 0, True, id="empty"),
        pytest.param(b"abc", 4, False, id="too short"),
        pytest.param(b"gone", 4, False, id="its file is gone"),
    ],
)
def test_a_listed_blob_is_held_only_if_containerd_returns_its_last_byte(
    content: bytes, listed_size: int, is_held: bool
) -> None:
    reader = RemoteContents(ApiWithBlobs(b"abc", b""))

    assert reader.holds(Digest.of(content), listed_size) is is_held
