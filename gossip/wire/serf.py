"""Converts between Serf's messages and bytes.

memberlist sends tags in the meta of a node, `SerfState` in a push/pull, and intents, events and queries as user
messages. Source: Serf `messages.go`, `delegate.go`, `query.go`, `internal_query.go`, `serf.go` (`encodeTags`), protocol
versions 2 to 5.
"""

from collections.abc import Mapping
from itertools import islice
from typing import get_args

from gossip.errors import UsageError, WireError
from gossip.wire.fields import Fields, MessageTable, names, pack, raw, shown, unpack, unpack_fields, unpack_table
from gossip.wire.messages import MAX_META_BYTES, SerfMessage

#: memberlist's `MetaMaxSize`.
MAX_TAGS_BYTES = 512
#: Each tag takes 200 bytes in memory, however short it is. A node of our application sets seven.
MAX_TAGS = 32
_TAGS_MAGIC = b"\xff"
_NAME_FILTER = b"\x00"

_MESSAGES = MessageTable(dict(enumerate(get_args(SerfMessage))))
_STATE = b"\x02"
#: The type byte of a message that asks the receiver to forward another one.
RELAY = b"\x09"


def encode_serf(message: SerfMessage) -> bytes:
    return _MESSAGES.encode(message)


def decode_serf(data: bytes) -> SerfMessage:
    """Decode the payload of a user message or the user state of a push/pull. Raises `WireError`."""
    message: SerfMessage = _MESSAGES.decode(data, unpack_table if data[:1] == _STATE else unpack_fields)
    return message


def filter_names(condition: bytes) -> tuple[str, ...]:
    """Return the node names in one filter of a query. Raises `WireError` for tag filters and malformed filters."""
    if condition[:1] != _NAME_FILTER:
        raise WireError(f"the filter {shown(condition)} is not a list of node names")
    return names(unpack(memoryview(condition)[1:]))


def encode_tags(tags: Mapping[str, str]) -> bytes:
    """Encode tags as a node's meta. Raises `UsageError` if they take more than 512 bytes."""
    meta = _TAGS_MAGIC + pack(dict(tags))
    if len(meta) > MAX_TAGS_BYTES:
        raise UsageError(f"the tags take {len(meta)} bytes, more than {MAX_TAGS_BYTES}; shorten or remove some")
    return meta


def decode_tags(meta: bytes) -> dict[str, str]:
    """Decode a node's meta. Raises `WireError`.

    The first versions of Serf sent only the tag `role`, without a map. Bytes that are not UTF-8 become replacement
    characters in the result. Other members still get the original bytes, since the gossip forwards `meta` itself.
    """
    if not meta:
        return {}
    if not meta.startswith(_TAGS_MAGIC):
        return {"role": meta.decode("utf-8", "replace")}
    return tag_map(unpack_fields(memoryview(meta)[1:]))


def tag_map(fields: Fields) -> dict[str, str]:
    """Return the first `MAX_TAGS` tags in a decoded map. Raises `WireError`."""
    return {_tag_text(name): _tag_text(value) for name, value in islice(fields.items(), MAX_TAGS)}


def _tag_text(value: object) -> str:
    return raw(value, MAX_META_BYTES).decode("utf-8", "replace")
