"""HTTP requests to servers that are not mirrors. Each returns a whole response within a deadline, or a readable error.

Import this module only where it is needed: `requests` takes 6 MB.
"""

from collections.abc import Iterator
from typing import Any

import gevent
import requests

_CHUNK_BYTES = 256 * 1024
_HTTP_CONNECT_TIMEOUT_S = 1.0
_HTTP_READ_TIMEOUT_S = 3.0
#: Time limit for the whole response. `_HTTP_READ_TIMEOUT_S` is the limit for each piece of it.
_HTTP_TIMEOUT_S = 5.0
_REASON_CHARACTERS = 300


class NoResponse(Exception):
    """There was no usable response. The text says why, and continues a sentence that begins with the server's name."""


def fetch(
    session: requests.Session, method: str, url: str, *, limit: int, deadline_s: float = _HTTP_TIMEOUT_S, **more: Any
) -> tuple[int, bytes]:
    """Call `session.request`. Return the status and the body. Raises `NoResponse`, also for more than `limit` bytes."""
    deadline = gevent.Timeout(deadline_s, NoResponse(f"did not respond within {deadline_s:g} s"))
    timeout = _HTTP_CONNECT_TIMEOUT_S, _HTTP_READ_TIMEOUT_S
    try:
        with deadline, session.request(method, url, timeout=timeout, stream=True, **more) as response:
            return response.status_code, b"".join(body_of(response, limit))
    except (requests.exceptions.RequestException, OSError, ValueError) as error:
        raise NoResponse(f"can't be reached ({reason_of(error)})") from error


def body_of(response: requests.Response, limit: int) -> Iterator[bytes]:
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
