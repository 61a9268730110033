"""Builds the requests that ask a peer for a blob or manifest, and interprets the heads of its responses. Pure.

Mirrors ask each other with the same requests that containerd sends to a registry. There are two situations:

- We don't know yet whether the peer has the content, so the request is a *probe*. `read_answer` turns the response into
  an `Answer`, which for a hit includes the content's digest and size.
- We know the content, and download a range of it. `raise_unless_expected` makes sure that the peer is about to send
  exactly that range, before we pass any of it on to our client.

Paths and headers are built from parsed values, so no unchecked text of a client reaches a peer.
"""

import re
from dataclasses import dataclass, field, replace
from urllib.parse import quote

from werkzeug.http import dump_header, parse_dict_header

from app.access.headers import LOAD, TAG_AGE, TAG_STATE
from app.content.values import Descriptor
from app.oci.key import Digest, InvalidName, Key
from app.oci.platform import own_platform
from app.peers.errors import Declined, PeerError
from app.peers.http_message import ResponseHead
from app.source import NO_TAG_STATE, Kind, TagState, older

_VALID_MEDIA_TYPE = re.compile(r"[A-Za-z0-9][A-Za-z0-9!#$&^_.+-]{0,126}/[A-Za-z0-9][A-Za-z0-9!#$&^_.+-]{0,126}")
_VALID_TAG_AGE = re.compile(r"[0-9]{1,12}(\.[0-9]{1,9})?")
_VALID_LOAD = re.compile(r"[0-9]{1,6}")


@dataclass(frozen=True, slots=True)
class Hit:
    """The peer has the content."""

    descriptor: Descriptor
    #: For a tag, how long ago the registry confirmed that it points to this content. None if that is unknown.
    age_s: float | None
    #: How many large bodies the peer is sending to mirrors.
    load: int = 0
    tag_state: TagState = NO_TAG_STATE

    def after(self, seconds: float) -> Hit:
        """Return what the peer would say this much later."""
        tag_state = self.tag_state._replace(outdated_s=older(self.tag_state.outdated_s, seconds))
        return replace(self, age_s=older(self.age_s, seconds), tag_state=tag_state)


@dataclass(frozen=True, slots=True)
class Miss:
    """The peer does not have the content, or does not serve it."""


@dataclass(frozen=True, slots=True)
class Full:
    """The peer is busy: it has too many connections or uploads, and may serve the content later."""


@dataclass(frozen=True, slots=True)
class ProbeFailure:
    """There was no response, or an invalid one."""

    #: What has happened, for the log.
    detail: str
    #: Why there was no response. None if there was one.
    error: PeerError | None = field(default=None, compare=False)


Answer = Hit | Miss | Full | ProbeFailure


# -- requests --


def request_path(kind: Kind, key: Key) -> str:
    """Return the path and query that ask for this content, such as `/v2/shop/web/manifests/2.0?ns=registry.example`."""
    return f"/v2/{key.repository}/{kind.value}/{key.reference}?ns={quote(key.registry, safe='')}"


def range_header(start: int, stop: int, size: int) -> dict[str, str]:
    """Return the header that asks for the bytes from `start` up to `stop` (exclusive). Empty for the whole content."""
    if start == 0 and stop == size:
        return {}
    return {"Range": f"bytes={start}-{stop - 1}"}


# -- the response to a probe --


def read_answer(key: Key, head: ResponseHead, offset: int = 0) -> Answer:
    """Interpret the response to a HEAD for `key`, or to a GET of all its bytes from `offset` on."""
    if head.status == 503:
        return Full()
    if 400 <= head.status < 500:
        return Miss()

    expected_status = 206 if offset else 200
    if head.status != expected_status:
        return ProbeFailure(f"answered with {head.status}")

    digest = _digest_in(head, key)
    if isinstance(digest, ProbeFailure):
        return digest

    length = head.content_length
    if length is None:
        return ProbeFailure("answered with 200, but without Content-Length")

    descriptor = Descriptor(digest, offset + length, _media_type_in(head))
    return Hit(descriptor, _parse_age(head.headers.get(TAG_AGE.lower())), _load_in(head), _tag_state_in(head))


def _digest_in(head: ResponseHead, key: Key) -> Digest | ProbeFailure:
    """Return the digest of the content that the peer offers for `key`."""
    requested = key.reference  # a digest or a tag

    field_value = head.headers.get("docker-content-digest")
    if field_value is None:
        if isinstance(requested, Digest):
            return requested
        return ProbeFailure("answered with 200 for a tag, but without Docker-Content-Digest")

    try:
        offered = Digest.parse(field_value)
    except InvalidName as error:
        return ProbeFailure(f"sent Docker-Content-Digest: {error}")

    if isinstance(requested, Digest) and offered != requested:
        return ProbeFailure(f"answered for {offered} when asked for {requested}")
    return offered


def _media_type_in(head: ResponseHead) -> str:
    """Return the media type that the peer claims, without parameters. Empty if it is missing or invalid."""
    with_parameters = head.headers.get("content-type", "")
    media_type = with_parameters.partition(";")[0].strip()
    return media_type if _VALID_MEDIA_TYPE.fullmatch(media_type) else ""


def _parse_age(text: str | None) -> float | None:
    return float(text) if text and _VALID_TAG_AGE.fullmatch(text) else None


def tag_state_header(state: TagState) -> str:
    """Return the value of the header `TAG_STATE`, which is empty for the usual state."""
    fields: dict[str, str | None] = {}
    if state.outdated_s is not None:
        fields["outdated"] = f"{state.outdated_s:.3f}"
    if state.is_import:
        fields["import"] = None
    if state.is_native:
        fields["platform"] = own_platform()
    return dump_header(fields)


def _tag_state_in(head: ResponseHead) -> TagState:
    text = head.headers.get(TAG_STATE.lower())
    if text is None:
        return NO_TAG_STATE
    fields = parse_dict_header(text)

    # In an air gap, a node's mark is about its own platform. Its index may still have the latest build for ours.
    is_foreign = fields.get("platform", own_platform()) != own_platform()
    return TagState(
        outdated_s=None if is_foreign else _parse_age(fields.get("outdated")),
        is_import="import" in fields,
        is_native="platform" in fields and not is_foreign,
    )


def _load_in(head: ResponseHead) -> int:
    text = head.headers.get(LOAD.lower(), "")
    return int(text) if _VALID_LOAD.fullmatch(text) else 0


# -- the response to a download --


def raise_unless_expected(peer: str, descriptor: Descriptor, start: int, stop: int, head: ResponseHead) -> None:
    """Raise `PeerError` unless this response to a GET announces exactly the content's bytes from `start` to `stop`."""
    if head.status >= 400:
        raise Declined(peer, head.status, "refused the request")

    mismatch = _describe_mismatch(descriptor, start, stop, head)
    if mismatch is not None:
        raise PeerError("changed", peer, f"answered {mismatch}")


def _describe_mismatch(descriptor: Descriptor, start: int, stop: int, head: ResponseHead) -> str | None:
    # A server may ignore a range and respond with 200. We can't accept that, since it would repeat bytes that our
    # client already has.
    is_range = start != 0 or stop != descriptor.size
    expected_status = 206 if is_range else 200
    if head.status != expected_status:
        return f"{head.status} to a GET of bytes {start}-{stop - 1}"

    offered_digest = head.headers.get("docker-content-digest")
    if offered_digest is not None and offered_digest != str(descriptor.digest):
        return f"with content {offered_digest[:80]}"

    if head.content_length != stop - start:
        return f"with {head.content_length} bytes instead of {stop - start}"

    content_range = head.headers.get("content-range", "")
    if is_range and content_range != f"bytes {start}-{stop - 1}/{descriptor.size}":
        return f"with Content-Range {content_range[:60]!r}"
    return None
