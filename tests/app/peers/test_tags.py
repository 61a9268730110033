"""Reading the gossip tags of other members, which may be invalid."""

from collections.abc import Mapping

import pytest

from app.peers.tags import latest_starts, node_name_of, registry_port, started_at_ms, zone
from gossip.membership import Member, MemberState


def member(tags: Mapping[str, str]) -> Member:
    return Member("node-1-abc123", "10.0.0.1", 7946, MemberState.ALIVE, tags)


def test_member_without_a_node_name() -> None:
    """If a member has no tag `node`, its gossip name is used as the name of the node."""
    assert (node_name_of(member({})), zone(member({}))) == ("node-1-abc123", "")
    assert (node_name_of(member({"node": "node-1"})), zone(member({"zone": "a"}))) == ("node-1", "a")


@pytest.mark.parametrize(
    ("text", "port"),
    [("5000", 5000), ("1", 1), ("65535", 65535), ("0", None), ("65536", None), ("", None), ("-1", None), ("5e3", None)],
)
def test_ports(text: str, port: int | None) -> None:
    """A port is a decimal number from 1 to 65535. Other values count as missing."""
    assert registry_port(member({"http": text})) == port


@pytest.mark.parametrize("text", ["\N{ARABIC-INDIC DIGIT FIVE}", "9" * 5000])
def test_unusual_digits(text: str) -> None:
    """A port with digits of other scripts, or with very many digits, counts as missing."""
    assert registry_port(member({"http": text})) is None


def test_member_without_a_port() -> None:
    """A member without the tag `http` is not a mirror."""
    assert registry_port(member({})) is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [("1798302900000", 1798302900000), ("0", 0), ("", None), ("-1", None), ("1.5", None), ("9" * 5000, None)],
    ids=lambda value: str(value)[:20],
)
def test_start_time(text: str, expected: int | None) -> None:
    """The tag `since` is a Unix time in milliseconds. Other values count as missing."""
    assert started_at_ms(member({"since": text})) == expected


@pytest.mark.parametrize(
    ("starts", "kept"),
    [
        (["a 1 failed", "a 2 alive"], [1]),
        (["a 1 alive", "a 2 failed"], [0]),  # the clock was set back
        (["a 1 suspect", "a 1 alive"], [1]),
        (["a 1 alive", "a 2 alive"], [0, 1]),
        (["a 1 failed", "a 2 left"], [1]),
        (["a 1 left", "a 2 failed", "a 3 failed"], [2]),
        (["a 1 leaving", "a 2 alive", "b 3 leaving"], [1, 2]),
        (["a 1 failed", "b 1 alive"], [1]),
        (["own 0 alive"], []),
    ],
    ids=str,
)
def test_latest_starts(starts: list[str], kept: list[int]) -> None:
    """Of the starts, given as node, host and state, those are left out that a later one has replaced."""
    own = Member("own", "0", 7946, MemberState.ALIVE, {"node": "own", "http": "7950"})
    members = [
        Member(str(number), host, 7946, MemberState(state), {"node": node, "http": "7950", "since": str(number + 1)})
        for number, (node, host, state) in enumerate(map(str.split, starts))
    ]
    assert {each.name for each in latest_starts([own, *members], own)} == {"own", *map(str, kept)}
