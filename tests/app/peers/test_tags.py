"""Reading another member's *gossip tags*: short texts about its mirror, which may be missing or invalid.

`node` is the name of its machine, `http` its registry port, and `since` the time at which the mirror has started.
"""

from collections.abc import Mapping
from typing import NamedTuple

import pytest

from app.peers.tags import latest_starts, node_name_of, registry_port, started_at_ms, zone
from gossip.membership import Member, MemberState


def member(tags: Mapping[str, str]) -> Member:
    return Member("node-1-abc123", "10.0.0.1", 7946, MemberState.ALIVE, tags)


def test_the_node_name_is_the_tag_or_else_the_gossip_name() -> None:
    assert node_name_of(member({"node": "node-1"})) == "node-1"
    assert node_name_of(member({})) == "node-1-abc123"


def test_the_zone_is_the_tag_or_else_empty() -> None:
    assert zone(member({"zone": "a"})) == "a"
    assert zone(member({})) == ""


@pytest.mark.parametrize(
    ("text", "port"),
    [("5000", 5000), ("1", 1), ("65535", 65535), ("0", None), ("65536", None), ("", None), ("-1", None), ("5e3", None)],
)
def test_a_port_is_a_decimal_number_from_1_to_65535(text: str, port: int | None) -> None:
    assert registry_port(member({"http": text})) == port


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("\N{ARABIC-INDIC DIGIT FIVE}", id="another script"),
        pytest.param("9" * 5000, id="very long"),
    ],
)
def test_a_port_with_unusual_digits_counts_as_missing(text: str) -> None:
    assert registry_port(member({"http": text})) is None


def test_a_member_without_the_tag_has_no_port() -> None:
    assert registry_port(member({})) is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [("@1798302900000", 1798302900000), ("0", 0), ("", None), ("-1", None), ("1.5", None), ("9" * 5000, None)],
    ids=lambda value: str(value)[:20],
)
def test_the_start_time_is_a_whole_number_of_milliseconds(text: str, expected: int | None) -> None:
    assert started_at_ms(member({"since": text})) == expected


class Start(NamedTuple):
    """One run of a mirror. Each has its own gossip name, so the list of members still has a node's earlier runs."""

    node: str
    host: str
    state: str
    is_kept: bool = False


@pytest.mark.parametrize(
    "starts_oldest_first",
    [
        pytest.param(
            [Start("a", "host1", "failed"), Start("a", "host2", "alive", is_kept=True)], id="moved after a crash"
        ),
        pytest.param(
            [Start("a", "host1", "alive", is_kept=True), Start("a", "host2", "failed")], id="the clock was set back"
        ),
        pytest.param(
            [Start("a", "host1", "suspect"), Start("a", "host1", "alive", is_kept=True)], id="restarted in place"
        ),
        pytest.param(
            [Start("a", "host1", "alive", is_kept=True), Start("a", "host2", "alive", is_kept=True)],
            id="two machines with one name",
        ),
        pytest.param([Start("a", "host1", "failed"), Start("a", "host2", "left", is_kept=True)], id="two have ended"),
        pytest.param(
            [Start("a", "host1", "left"), Start("a", "host2", "failed"), Start("a", "host3", "failed", is_kept=True)],
            id="three have ended",
        ),
        pytest.param(
            [
                Start("a", "host1", "leaving"),
                Start("a", "host2", "alive", is_kept=True),
                Start("b", "host3", "leaving", is_kept=True),
            ],
            id="leaving, with and without a successor",
        ),
        pytest.param(
            [Start("a", "host1", "failed"), Start("b", "host1", "alive", is_kept=True)],
            id="another node has the address now",
        ),
        pytest.param([Start("own", "own-host", "alive")], id="our own predecessor"),
    ],
)
def test_a_start_is_left_out_if_another_has_replaced_it(starts_oldest_first: list[Start]) -> None:
    own = Member("own", "own-host", 7946, MemberState.ALIVE, {"node": "own", "http": "7950"})
    members = [own]
    expected_names = {"own"}
    for since_ms, start in enumerate(starts_oldest_first, start=1):
        tags = {"node": start.node, "http": "7950", "since": str(since_ms)}
        members.append(Member(f"start-{since_ms}", start.host, 7946, MemberState(start.state), tags))
        if start.is_kept:
            expected_names.add(members[-1].name)

    assert {kept.name for kept in latest_starts(members, own)} == expected_names
