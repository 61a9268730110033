"""The requests for a peer's content, and what its responses mean.

A *probe* is a HEAD request that asks whether a peer has a blob or a tag. The result is a `Hit`, a `Miss`, `Full` (the
peer is busy), or a `ProbeFailure`. A download follows, whose response must announce exactly the requested bytes.
"""

from dataclasses import replace

import pytest

from app.content.values import Descriptor
from app.oci.key import Digest, Key
from app.peers.errors import Declined, PeerError
from app.peers.http_message import ResponseHead
from app.peers.probe import (
    Full,
    Hit,
    Miss,
    ProbeFailure,
    raise_unless_expected,
    range_header,
    read_answer,
    request_path,
    tag_state_header,
)
from app.source import Kind, TagState

DIGEST = Digest.of(b"content")
OTHER_DIGEST = Digest.of(b"other")
BLOB_KEY = Key("registry.test:5000", "library/app", DIGEST)
TAG_KEY = Key.parse("docker.io", "library/app", "1.0")
HIT_HEADERS = {"content-length": "7", "docker-content-digest": str(DIGEST), "content-type": "application/x; charset=y"}


def test_a_path_has_the_escaped_registry_in_the_parameter_ns() -> None:
    assert request_path(Kind.BLOB, BLOB_KEY) == f"/v2/library/app/blobs/{DIGEST}?ns=registry.test%3A5000"
    assert request_path(Kind.MANIFEST, TAG_KEY) == "/v2/library/app/manifests/1.0?ns=docker.io"
    assert request_path(Kind.BLOB, Key.parse("[::1]:80", "a", str(DIGEST))).endswith("?ns=%5B%3A%3A1%5D%3A80")


@pytest.mark.parametrize(
    ("status", "result_type"),
    [(404, Miss), (401, Miss), (416, Miss), (503, Full), (500, ProbeFailure), (301, ProbeFailure), (206, ProbeFailure)],
)
def test_a_status_other_than_200_means_missing_busy_or_faulty(status: int, result_type: type) -> None:
    assert isinstance(read_answer(BLOB_KEY, ResponseHead(status, {})), result_type)


def test_a_hit_has_the_size_and_the_media_type() -> None:
    answer = read_answer(BLOB_KEY, ResponseHead(200, HIT_HEADERS))
    assert answer == Hit(Descriptor(DIGEST, 7, "application/x"), age_s=None)


@pytest.mark.parametrize(
    "state", [TagState(outdated_s=12.5), TagState(is_import=True), TagState(0.0, is_import=True, is_native=True)]
)
def test_a_hit_has_the_state_that_its_peer_has_sent(state: TagState) -> None:
    answer = read_answer(TAG_KEY, ResponseHead(200, {**HIT_HEADERS, "rykte-tag-state": tag_state_header(state)}))

    assert answer.tag_state == state


@pytest.mark.parametrize(
    ("header", "state"),
    [
        pytest.param('outdated=5, import, platform="linux/riscv64"', TagState(is_import=True), id="another platform"),
        pytest.param("outdated=5, later=1", TagState(outdated_s=5), id="a field of a later version"),
        pytest.param("outdated=nan", TagState(), id="no number"),
        pytest.param('outdated, =,"', TagState(), id="nonsense"),
    ],
)
def test_a_mark_counts_only_if_it_is_valid_and_for_this_platform(header: str, state: TagState) -> None:
    answer = read_answer(TAG_KEY, ResponseHead(200, {**HIT_HEADERS, "rykte-tag-state": header}))

    assert answer.tag_state == state


@pytest.mark.parametrize(("header", "load"), [("12", 12), ("0", 0), ("-1", 0), ("1e9", 0), ("9999999", 0), ("", 0)])
def test_a_hit_has_the_peers_load_or_zero_if_that_is_invalid(header: str, load: int) -> None:
    answer = read_answer(BLOB_KEY, ResponseHead(200, {**HIT_HEADERS, "rykte-load": header}))

    assert isinstance(answer, Hit)
    assert answer.load == load


def test_a_hit_need_not_repeat_the_digest() -> None:
    answer = read_answer(BLOB_KEY, ResponseHead(200, {"content-length": "0"}))
    assert answer == Hit(Descriptor(DIGEST, 0, ""), age_s=None)


@pytest.mark.parametrize(
    ("text", "age_s"),
    [("1700.25", 1700.25), ("12", 12.0), ("", None), ("nan", None), ("1e9", None), ("-1", None), ("9" * 400, None)],
)
def test_a_hit_for_a_tag_has_its_digest_and_the_time_since_the_registry_confirmed_it(
    text: str, age_s: float | None
) -> None:
    answer = read_answer(TAG_KEY, ResponseHead(200, HIT_HEADERS | {"rykte-tag-age": text}))

    assert isinstance(answer, Hit)
    assert answer.descriptor.digest == DIGEST
    assert answer.age_s == age_s


@pytest.mark.parametrize(
    ("key", "headers"),
    [
        pytest.param(BLOB_KEY, {"docker-content-digest": str(DIGEST)}, id="no length"),
        pytest.param(BLOB_KEY, HIT_HEADERS | {"docker-content-digest": str(OTHER_DIGEST)}, id="other digest"),
        pytest.param(BLOB_KEY, HIT_HEADERS | {"docker-content-digest": "sha256:short"}, id="invalid digest"),
        pytest.param(TAG_KEY, {"content-length": "7"}, id="tag without a digest"),
        pytest.param(TAG_KEY, HIT_HEADERS | {"docker-content-digest": "md5:0"}, id="tag with an unknown algorithm"),
    ],
)
def test_an_incomplete_or_contradictory_hit_is_a_failure(key: Key, headers: dict[str, str]) -> None:
    assert isinstance(read_answer(key, ResponseHead(200, headers)), ProbeFailure)


@pytest.mark.parametrize("text", ["", "html", "text/", "a/b c", "ü/b", "a/" + "b" * 300])
def test_an_invalid_media_type_is_dropped(text: str) -> None:
    answer = read_answer(BLOB_KEY, ResponseHead(200, HIT_HEADERS | {"content-type": text}))

    assert isinstance(answer, Hit)
    assert answer.descriptor.media_type == ""


# -- downloads --


def test_only_a_part_of_the_content_needs_a_range_header() -> None:
    assert range_header(start=0, stop=10, size=10) == {}
    assert range_header(start=0, stop=9, size=10) == {"Range": "bytes=0-8"}
    assert range_header(start=3, stop=10, size=10) == {"Range": "bytes=3-9"}


TEN_BYTES = Descriptor(DIGEST, 10, "")
WHOLE_RESPONSE = ResponseHead(200, {"content-length": "10"})
RESPONSE_FROM_BYTE_3 = ResponseHead(206, {"content-length": "7", "content-range": "bytes 3-9/10"})


def test_a_200_for_everything_and_a_206_for_a_part_are_accepted() -> None:
    raise_unless_expected("a", TEN_BYTES, start=0, stop=10, head=WHOLE_RESPONSE)
    raise_unless_expected("a", TEN_BYTES, start=3, stop=10, head=RESPONSE_FROM_BYTE_3)


@pytest.mark.parametrize(
    ("start", "head"),
    [
        pytest.param(0, replace(WHOLE_RESPONSE, headers={"content-length": "11"}), id="other length"),
        pytest.param(0, replace(WHOLE_RESPONSE, headers={}), id="no length"),
        pytest.param(
            0,
            replace(WHOLE_RESPONSE, headers={"content-length": "10", "docker-content-digest": str(OTHER_DIGEST)}),
            id="other digest",
        ),
        pytest.param(
            0, ResponseHead(206, {"content-length": "10", "content-range": "bytes 0-9/10"}), id="206 for everything"
        ),
        pytest.param(0, ResponseHead(302, {"content-length": "10"}), id="redirect"),
        pytest.param(3, WHOLE_RESPONSE, id="range ignored"),
        pytest.param(3, replace(RESPONSE_FROM_BYTE_3, headers={"content-length": "7"}), id="no Content-Range"),
        pytest.param(
            3,
            replace(RESPONSE_FROM_BYTE_3, headers={"content-length": "7", "content-range": "bytes 2-8/10"}),
            id="other start",
        ),
        pytest.param(
            3,
            replace(RESPONSE_FROM_BYTE_3, headers={"content-length": "7", "content-range": "bytes 3-9/11"}),
            id="other size",
        ),
        pytest.param(
            3,
            replace(RESPONSE_FROM_BYTE_3, headers={"content-length": "7", "content-range": "bytes 3-8/10"}),
            id="range shorter than the length",
        ),
        pytest.param(
            3,
            replace(RESPONSE_FROM_BYTE_3, headers={"content-length": "6", "content-range": "bytes 3-8/10"}),
            id="other end",
        ),
    ],
)
def test_a_response_that_announces_other_bytes_is_refused(start: int, head: ResponseHead) -> None:
    with pytest.raises(PeerError) as caught:
        raise_unless_expected("a", TEN_BYTES, start=start, stop=10, head=head)
    assert caught.value.reason == "changed"


@pytest.mark.parametrize("status", [404, 416, 500, 503])
def test_the_error_for_a_declined_download_has_the_status(status: int) -> None:
    """The caller needs it, because a peer with 503 can be asked again."""
    with pytest.raises(Declined) as caught:
        raise_unless_expected("a", TEN_BYTES, start=0, stop=10, head=ResponseHead(status, {}))
    assert caught.value.status == status
