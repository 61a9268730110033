"""The form of the small messages that mirrors send each other by POST: JSON, whose field `type` names the class. Pure.

A client can send anything, so messages that no mirror would send are refused. Unknown fields are ignored, because later
versions may add some. A new field needs a default value, since earlier versions don't send it.
"""

from collections.abc import Callable
from typing import Annotated, Any, TypeAlias

import msgspec

MAX_BYTES = 4096

Name: TypeAlias = Annotated[str, msgspec.Meta(max_length=255)]
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
#: Returns the response to a message. Gets the message's name, its body and the sender's address.
#: That address is only for limits and the log. It does not identify a member, since some networks masquerade it.
MessageHandler: TypeAlias = Callable[[str, bytes, str], bytes]


class BadMessage(ValueError):
    """An invalid message. The text names the field."""


class PeerMessage(msgspec.Struct, frozen=True, tag=True):
    """The base class of requests and replies."""

    def to_json(self) -> bytes:
        return msgspec.json.encode(self)


def parse_message(body: bytes, expected: Any) -> Any:
    """Decode a message. `expected` is its class, or a union of classes. Raises `BadMessage`."""
    if len(body) > MAX_BYTES:
        raise BadMessage(f"a message has at most {MAX_BYTES} bytes")
    try:
        return msgspec.json.decode(body, type=expected)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BadMessage(f"{error!s:.200}") from error
