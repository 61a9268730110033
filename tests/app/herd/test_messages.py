"""The messages between mirrors about shared downloads."""

import json

import pytest

from app.herd.messages import (
    MAX_NAMES,
    Advice,
    AskAgain,
    CurrentRoot,
    ParentRequest,
    ReplaceRoot,
    Report,
    ReportReply,
    RootLost,
    RootQuery,
    RootQueryReply,
    ToCoordinator,
    UseParent,
    UseRegistry,
)
from app.oci.key import Digest
from app.peers.messages import BadMessage, PeerMessage, parse_message

DIGEST = Digest.of(b"layer")
ASK = ParentRequest(DIGEST, "n1", 1, "n2", ("n3", "n4"), "n5", 10, 2000)
MESSAGES = [
    ASK,
    Report(DIGEST, "n1", 5, 10, upstream=True, received=2, complete=False, ended=True),
    ReplaceRoot(DIGEST, "n1", "n2"),
    RootQuery(DIGEST),
    UseRegistry(),
    UseParent("n1", "n2", 2, may_refuse=True, max_gap_ms=300),
    AskAgain("n1", 10),
    RootLost("n1"),
    CurrentRoot("n1"),
    ReportReply(leave="n3", waiting=("n2",)),
    RootQueryReply(is_pulled=True, size=0),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_round_trip(message: PeerMessage) -> None:
    """A message that is encoded and decoded is unchanged."""
    assert (
        parse_message(
            message.to_json(), ToCoordinator | RootQuery | Advice | CurrentRoot | ReportReply | RootQueryReply
        )
        == message
    )


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("digest", {"algorithm": "sha256", "hex": "1"}),
        ("digest", {"algorithm": "..", "hex": DIGEST.hex}),
        ("digest", 1),
        ("node", "n" * 256),
        ("node", None),
        ("offset", -1),
        ("offset", 2**63),
        ("offset", ASK.total + 1),
        ("offset", True),
        ("offset", 1.5),
        ("avoid", ["n"] * (MAX_NAMES + 1)),
        ("avoid", [1]),
        ("avoid", "n1"),
    ],
)
def test_a_wrong_value(field: str, value: object) -> None:
    """If a field has an invalid value, the error names the field."""
    document = json.loads(ASK.to_json()) | {field: value}
    with pytest.raises(BadMessage, match=field):
        parse_message(json.dumps(document).encode(), ParentRequest)


def test_each_registry_has_its_own_herd() -> None:
    """The herds of a digest differ by registry. Without a registry, the herd is the digest."""
    assert len({RootQuery(DIGEST, registry=name).herd_key for name in ("a.example", "b.example", "a.example", "")}) == 3
    assert RootQuery(DIGEST).herd_key == DIGEST


def test_a_cell_has_its_own_herd() -> None:
    """A mirror that coordinates a digest both for its cell and for the cluster keeps the two herds apart."""
    assert (
        RootQuery(DIGEST, registry="a.example", in_cell=True).herd_key
        != RootQuery(DIGEST, registry="a.example").herd_key
    )
