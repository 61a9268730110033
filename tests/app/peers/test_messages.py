"""The form of the small messages between mirrors."""

import pytest

from app.peers.messages import MAX_BYTES, BadMessage, Count, Name, PeerMessage, parse_message


class Hello(PeerMessage, frozen=True):
    node: Name
    added_later: Count = 0


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"null",
        b"{}",
        b"\xff",
        b'{"node": "\xff"}',
        b'{"node": "a", "other": ' + b"[" * 4000,
        b'{"type": "Other", "node": "a"}',
        Hello("a").to_json() + b" " * MAX_BYTES,
    ],
    ids=lambda body: ascii(body[:30]),
)
def test_invalid_message(body: bytes) -> None:
    """A message with missing fields, another type, invalid JSON or too many bytes is refused."""
    with pytest.raises(BadMessage):
        parse_message(body, Hello)


def test_other_versions() -> None:
    """Nodes of different versions understand each other: unknown fields are ignored, and new ones have a default."""
    assert parse_message(b'{"type": "Hello", "node": "a", "new": {"a": 1}}', Hello) == Hello("a")
