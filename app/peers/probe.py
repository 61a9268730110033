"""Creates the requests that ask a peer for some content, and evaluates the heads of the peer's responses.

This module does no I/O. Paths and headers contain only parsed values, so no unchecked text of a client reaches a peer.
"""

import re
from dataclasses import dataclass, field
from urllib.parse import quote

from app.access.access import LOAD, TAG_AGE
from app.content.values import Descriptor
from app.oci.key import Digest, InvalidName, Key
from app.peers.errors import Declined, PeerError
from app.peers.http_message import ResponseHead
from app.source import Kind

_MEDIA_TYPE = re.compile(r"[A-Za-z0-9][A-Za-z0-9!#$&^_.+-]{0,126}/[A-Za-z0-9][A-Za-z0-9!#$&^_.+-]{0,126}")
_SECONDS = re.compile(r"[0-9]{1,12}(\.[0-9]{1,9})?")
_COUNT = re.compile(r"[0-9]{1,6}")


@dataclass(frozen=True, slots=True)
class Hit:
    """The peer has the content."""

    descriptor: Descriptor
    age_s: float | None  # how long ago the registry confirmed the tag; None if unknown
    load: int = 0  # how many large bodies the peer is sending to mirrors


@dataclass(frozen=True, slots=True)
class Miss:
    """The peer does not have the content, or does not serve it."""


@dataclass(frozen=True, slots=True)
class Full:
    """The peer has too many connections or uploads, and may serve the content later."""


@dataclass(frozen=True, slots=True)
class ProbeFailure:
    """There was no response, or an invalid one. `detail` is for the log."""

    detail: str
    error: PeerError | None = field(default=None, compare=False)  # why there was no response


Answer = Hit | Miss | Full | ProbeFailure


def path_of(kind: Kind, key: Key) -> str:
    """Return the path and query of a request, as containerd sends them: the parameter `ns` names the registry."""
    return f"/v2/{key.repository}/{kind.value}/{key.reference}?ns={quote(key.registry, safe='')}"


def read_answer(key: Key, head: ResponseHead, offset: int = 0) -> Answer:
    """Evaluate the response to a HEAD, or to a GET of all bytes from `offset` on. A contradiction is a failure."""
    if head.status == 503:
        return Full()
    if 400 <= head.status < 500:
        return Miss()
    if head.status != (206 if offset else 200):
        return ProbeFailure(f"answered with {head.status}")
    digest = _digest(key, head)
    if isinstance(digest, ProbeFailure):
        return digest
    size = head.content_length
    if size is None:
        return ProbeFailure("answered with 200, but without Content-Length")
    age_s = head.headers.get(TAG_AGE.lower(), "")
    load = head.headers.get(LOAD.lower(), "")
    return Hit(
        Descriptor(digest, offset + size, media_type_in(head)),
        float(age_s) if _SECONDS.fullmatch(age_s) else None,
        int(load) if _COUNT.fullmatch(load) else 0,
    )


def _digest(key: Key, head: ResponseHead) -> Digest | ProbeFailure:
    text = head.headers.get("docker-content-digest")
    wanted = key.reference
    if text is None:
        if isinstance(wanted, Digest):
            return wanted
        return ProbeFailure("answered with 200 for a tag, but without Docker-Content-Digest")
    try:
        said = Digest.parse(text)
    except InvalidName as error:
        return ProbeFailure(f"sent Docker-Content-Digest: {error}")
    if isinstance(wanted, Digest) and said != wanted:
        return ProbeFailure(f"answered for {said} when asked for {wanted}")
    return said


def media_type_in(head: ResponseHead) -> str:
    """Return the media type that a peer claims, without parameters. Empty if it is invalid."""
    text = head.headers.get("content-type", "").partition(";")[0].strip()
    return text if _MEDIA_TYPE.fullmatch(text) else ""


def range_header(start: int, stop: int, size: int) -> dict[str, str]:
    """Return the Range header for the bytes `start` to `stop` (exclusive) of `size`, or no header for all bytes."""
    return {} if (start, stop) == (0, size) else {"Range": f"bytes={start}-{stop - 1}"}


def check_announced(peer: str, descriptor: Descriptor, start: int, stop: int, head: ResponseHead) -> None:
    """Raise `PeerError` unless this response to a GET announces exactly these bytes of the content.

    If a range was requested, a 200 is wrong too, because it would repeat bytes that the client already has.
    """
    if head.status >= 400:
        raise Declined(peer, head.status, "refused the request")
    whole = (start, stop) == (0, descriptor.size)
    wrong = None
    if head.status != (200 if whole else 206):
        wrong = f"{head.status} to a GET of bytes {start}-{stop - 1}"
    elif head.headers.get("docker-content-digest", str(descriptor.digest)) != str(descriptor.digest):
        wrong = f"with content {head.headers['docker-content-digest'][:80]}"
    elif head.content_length != stop - start:
        wrong = f"with {head.content_length} bytes instead of {stop - start}"
    elif not whole and head.headers.get("content-range") != f"bytes {start}-{stop - 1}/{descriptor.size}":
        wrong = f"with Content-Range {head.headers.get('content-range', '')[:60]!r}"
    if wrong is not None:
        raise PeerError("changed", peer, f"answered {wrong}")
