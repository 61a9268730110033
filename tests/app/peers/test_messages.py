"""Parsing the small JSON messages that mirrors send each other. `Hello` stands for any type of message."""

import pytest

from app.peers.messages import MAX_BYTES, BadMessage, Count, Name, PeerMessage, parse_message


class Hello(PeerMessage, frozen=True):
    node: Name
    added_later: Count = 0


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"[]", id="list"),
        pytest.param(b"null", id="null"),
        pytest.param(b"{}", id="no fields"),
        pytest.param(b"\xff", id="not UTF-8"),
        pytest.param(b'{"node": "\xff"}', id="not UTF-8 in a field"),
        pytest.param(b'{"node": "a", "other": ' + b"[" * 4000, id="deep nesting"),
        pytest.param(b'{"type": "Other", "node": "a"}', id="other type"),
        pytest.param(Hello("a").to_json() + b" " * MAX_BYTES, id="too long"),
    ],
)
def test_an_invalid_message_is_refused(body: bytes) -> None:
    with pytest.raises(BadMessage):
        parse_message(body, Hello)


def test_unknown_fields_are_ignored_and_new_ones_have_a_default() -> None:
    """So nodes of different versions understand each other."""
    assert parse_message(b'{"type": "Hello", "node": "a", "new": {"a": 1}}', Hello) == Hello("a")
