"""Tests for the requests to a peer, and for evaluating its responses."""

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
)
from app.source import Kind

DIGEST = Digest.of(b"content")
OTHER = Digest.of(b"other")
BLOB = Key("registry.test:5000", "library/app", DIGEST)
TAG = Key.parse("docker.io", "library/app", "1.0")
HEADERS = {"content-length": "7", "docker-content-digest": str(DIGEST), "content-type": "application/x; charset=y"}


def test_paths() -> None:
    """The path has the registry in the parameter `ns`."""
    assert request_path(Kind.BLOB, BLOB) == f"/v2/library/app/blobs/{DIGEST}?ns=registry.test%3A5000"
    assert request_path(Kind.MANIFEST, TAG) == "/v2/library/app/manifests/1.0?ns=docker.io"
    assert request_path(Kind.BLOB, Key.parse("[::1]:80", "a", str(DIGEST))).endswith("?ns=%5B%3A%3A1%5D%3A80")


@pytest.mark.parametrize(
    ("status", "kind"),
    [(404, Miss), (401, Miss), (416, Miss), (503, Full), (500, ProbeFailure), (301, ProbeFailure), (206, ProbeFailure)],
)
def test_other_statuses(status: int, kind: type) -> None:
    """A status other than 200 means that the peer lacks the content, is busy, or is faulty."""
    assert isinstance(read_answer(BLOB, ResponseHead(status, {})), kind)


def test_a_hit_for_a_digest() -> None:
    """For a digest, the size and the media type are read from the headers."""
    answer = read_answer(BLOB, ResponseHead(200, HEADERS))
    assert answer == Hit(Descriptor(DIGEST, 7, "application/x"), None)


@pytest.mark.parametrize(("said", "load"), [("12", 12), ("0", 0), ("-1", 0), ("1e9", 0), ("9999999", 0), ("", 0)])
def test_the_load_of_the_peer(said: str, load: int) -> None:
    """The peer's load is a number, or unknown if the header is invalid."""
    answer = read_answer(BLOB, ResponseHead(200, {**HEADERS, "rykte-load": said}))
    assert isinstance(answer, Hit)
    assert answer.load == load


def test_a_hit_need_not_repeat_the_digest() -> None:
    """The response to a request by digest may lack the digest."""
    answer = read_answer(BLOB, ResponseHead(200, {"content-length": "0"}))
    assert answer == Hit(Descriptor(DIGEST, 0, ""), None)


@pytest.mark.parametrize(
    ("text", "age_s"),
    [("1700.25", 1700.25), ("12", 12.0), ("", None), ("nan", None), ("1e9", None), ("-1", None), ("9" * 400, None)],
)
def test_a_hit_for_a_tag(text: str, age_s: float | None) -> None:
    """For a tag, the response has its digest, and the time since the registry confirmed it."""
    answer = read_answer(TAG, ResponseHead(200, HEADERS | {"rykte-tag-age": text}))
    assert isinstance(answer, Hit)
    assert (answer.descriptor.digest, answer.age_s) == (DIGEST, age_s)


@pytest.mark.parametrize(
    ("key", "headers"),
    [
        (BLOB, {"docker-content-digest": str(DIGEST)}),
        (BLOB, HEADERS | {"docker-content-digest": str(OTHER)}),
        (BLOB, HEADERS | {"docker-content-digest": "sha256:short"}),
        (TAG, {"content-length": "7"}),
        (TAG, HEADERS | {"docker-content-digest": "md5:0"}),
    ],
)
def test_a_contradictory_response_is_a_failure(key: Key, headers: dict[str, str]) -> None:
    """If the headers of a response contradict each other, the peer counts as faulty."""
    assert isinstance(read_answer(key, ResponseHead(200, headers)), ProbeFailure)


@pytest.mark.parametrize("text", ["", "html", "text/", "a/b c", "ü/b", "a/" + "b" * 300])
def test_an_invalid_media_type_is_dropped(text: str) -> None:
    """An invalid media type counts as unknown."""
    answer = read_answer(BLOB, ResponseHead(200, HEADERS | {"content-type": text}))
    assert isinstance(answer, Hit)
    assert answer.descriptor.media_type == ""


def test_range_header() -> None:
    """A request for the complete content has no Range header."""
    assert range_header(0, 10, 10) == {}
    assert range_header(0, 9, 10) == {"Range": "bytes=0-8"}
    assert range_header(3, 10, 10) == {"Range": "bytes=3-9"}


SIZED = Descriptor(DIGEST, 10, "")
WHOLE = ResponseHead(200, {"content-length": "10"})
PART = ResponseHead(206, {"content-length": "7", "content-range": "bytes 3-9/10"})


def test_the_announced_bytes_are_those_requested() -> None:
    """The complete content must have the status 200, and a range 206."""
    raise_unless_expected("a", SIZED, 0, 10, WHOLE)
    raise_unless_expected("a", SIZED, 3, 10, PART)


@pytest.mark.parametrize(
    ("start", "head"),
    [
        (0, replace(WHOLE, headers={"content-length": "11"})),
        (0, replace(WHOLE, headers={})),
        (0, replace(WHOLE, headers={"content-length": "10", "docker-content-digest": str(OTHER)})),
        (0, ResponseHead(206, {"content-length": "10", "content-range": "bytes 0-9/10"})),
        (0, ResponseHead(302, {"content-length": "10"})),
        (3, WHOLE),
        (3, replace(PART, headers={"content-length": "7"})),
        (3, replace(PART, headers={"content-length": "7", "content-range": "bytes 2-8/10"})),
        (3, replace(PART, headers={"content-length": "7", "content-range": "bytes 3-9/11"})),
        (3, replace(PART, headers={"content-length": "7", "content-range": "bytes 3-8/10"})),
        (3, replace(PART, headers={"content-length": "6", "content-range": "bytes 3-8/10"})),
    ],
)
def test_other_announced_bytes_are_an_error(start: int, head: ResponseHead) -> None:
    """A response with another range than requested is refused, because the client would get wrong bytes."""
    with pytest.raises(PeerError) as caught:
        raise_unless_expected("a", SIZED, start, 10, head)
    assert caught.value.reason == "changed"


@pytest.mark.parametrize("status", [404, 416, 500, 503])
def test_declined(status: int) -> None:
    """The error for a refused request contains the status, because a peer with 503 can be asked again."""
    with pytest.raises(Declined) as caught:
        raise_unless_expected("a", SIZED, 0, 10, ResponseHead(status, {}))
    assert caught.value.status == status
