"""The messages between mirrors about shared downloads."""

import json

import pytest

from app.herd.messages import MAX_BYTES, BadMessage, HerdReply, ParentRequest, Progress, ReplaceRoot, Report, Wants
from app.key import Digest

DIGEST = Digest.of(b"layer")
ASK = ParentRequest(DIGEST, "n1", 1, "n2", ("n3", "n4"), "n5", 10, 2000)
MESSAGES = [
    ASK,
    Report(DIGEST, "n1", 5, 10, upstream=True, received=2, complete=False, ended=True),
    ReplaceRoot(DIGEST, "n1", "n2"),
    Progress(DIGEST, "n1", 1, 2, 3, 4, 5),
    Wants(DIGEST),
    HerdReply("parent", "n1", "n2", 10, 300),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_round_trip(message: ParentRequest) -> None:
    """A message that is encoded and decoded is unchanged."""
    assert type(message).parse(message.to_json()) == message


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("digest", "sha256:1"),
        ("digest", 1),
        ("node", "n" * 256),
        ("node", None),
        ("offset", -1),
        ("offset", 2**63),
        ("offset", ASK.total + 1),
        ("offset", True),
        ("offset", 1.5),
        ("avoid", ["n"] * 17),
        ("avoid", [1]),
        ("avoid", "n1"),
    ],
)
def test_a_wrong_value(field: str, value: object) -> None:
    """If a field has an invalid value, the error names the field."""
    document = json.loads(ASK.to_json()) | {field: value}
    with pytest.raises(BadMessage, match=field if field != "avoid" or value != [1] else "avoid"):
        ParentRequest.parse(json.dumps(document).encode())


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"null",
        b"{}",
        b"\xff",
        b"[" * 2000,
        ASK.to_json().replace(b'"node"', b'"nodes"'),
        ASK.to_json() + b" " * MAX_BYTES,
    ],
)
def test_invalid_message(body: bytes) -> None:
    """A message with missing fields, invalid JSON or too many bytes is refused."""
    with pytest.raises(BadMessage, match="fields"):
        ParentRequest.parse(body)


def test_other_versions() -> None:
    """Nodes of different versions understand each other: unknown fields are ignored, and new ones have a default."""
    document = json.loads(ASK.to_json())
    assert ParentRequest.parse(json.dumps(document | {"new": {"a": 1}}).encode()) == ASK
    del document["registry"]
    assert ParentRequest.parse(json.dumps(document).encode()) == ASK
