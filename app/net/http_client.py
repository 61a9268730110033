"""Reads the responses and errors of HTTP requests that Rykte's commands make with a library such as `requests`.

A wrong port can lead to any program, so neither the size of a response nor the text of an error can be trusted.
Requests between mirrors don't come here: they have a client of their own, in `app/peers`.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import requests  # only for the type: it takes 6 MB, and a running mirror does not need it

_CHUNK_BYTES = 256 * 1024
_MAX_REASON_CHARS = 300


class NoResponse(Exception):
    """There was no usable response. The text says why, and is printed after the server's name: `responds with …`."""


def iter_limited_body(response: requests.Response, limit: int) -> Iterator[bytes]:
    """Yield the body in pieces. Raises `NoResponse` if it has more than `limit` bytes."""
    received = 0
    for chunk in response.iter_content(_CHUNK_BYTES):
        received += len(chunk)
        if received > limit:
            raise NoResponse(f"responds with more than {limit} bytes: is it another program?")
        yield chunk


def root_cause(error: BaseException) -> BaseException:
    """HTTP libraries wrap the system's error several times, in messages that are of no use to an operator."""
    while cause := error.__cause__ or error.__context__:
        error = cause
    return error


def describe_root_cause(error: BaseException) -> str:
    """Return the message of an error's root cause, such as `connection refused`, in a form that is safe to print."""
    error = root_cause(error)
    if isinstance(error, OSError) and error.strerror:
        reason = error.strerror.lower()
    else:
        reason = str(error).strip() or type(error).__name__

    # If a response is not HTTP, http.client quotes its first line: up to 64 KiB, with control characters.
    return "".join(char for char in reason[:_MAX_REASON_CHARS] if char.isprintable())
