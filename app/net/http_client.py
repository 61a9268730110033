"""Helps with HTTP requests to servers that are not mirrors: limits the size of a response, and words an error."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import requests  # it takes 6 MB, and a mirror does not need it

_CHUNK_BYTES = 256 * 1024
_REASON_CHARACTERS = 300


class NoResponse(Exception):
    """There was no usable response. The text says why, and continues a sentence that begins with the server's name."""


def body_of(response: "requests.Response", limit: int) -> Iterator[bytes]:
    """Yield the body in pieces. Raises `NoResponse` if it has more than `limit` bytes."""
    received = 0
    for chunk in response.iter_content(_CHUNK_BYTES):
        received += len(chunk)
        if received > limit:
            raise NoResponse(f"responds with more than {limit} bytes: is it another program?")
        yield chunk


def reason_of(error: BaseException) -> str:
    """Return the message of the first error in a chain, which is usually the system's: `connection refused`."""
    while cause := error.__cause__ or error.__context__:
        error = cause
    words = error.strerror.lower() if isinstance(error, OSError) and error.strerror else str(error).strip()
    # http.client quotes the first line of a response that is not HTTP: up to 64 KiB, with control characters
    return "".join(filter(str.isprintable, (words or type(error).__name__)[:_REASON_CHARACTERS]))
