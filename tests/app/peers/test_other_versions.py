"""Which nodes run a mirror of another protocol version. This node is `own`, with version 3."""

from dataclasses import replace

import pytest

from app.peers.other_versions import OtherVersions
from gossip.membership import Member, MemberState


def mirror(node: str, *, protocol: str, since: str = "1") -> Member:
    tags = {"node": node, "v": protocol, "http": "7950", "since": since}
    return Member(f"{node}-{since}", "10.0.0.1", 7946, MemberState.ALIVE, tags)


OLD = mirror("n", protocol="2", since="10")
UPGRADED = mirror("n", protocol="3", since="@20")
ROLLED_BACK = mirror("n", protocol="2", since="30")


@pytest.mark.parametrize(
    ("events", "nodes"),
    [
        pytest.param([UPGRADED], set(), id="the same version"),
        pytest.param([OLD], {"n"}, id="an older version"),
        pytest.param([mirror("n", protocol="4")], {"n"}, id="a newer version"),
        pytest.param([OLD, replace(OLD, state=MemberState.SUSPECT)], {"n"}, id="suspect"),
        pytest.param([OLD, replace(OLD, state=MemberState.FAILED)], set(), id="failed"),
        pytest.param([OLD, replace(OLD, state=MemberState.LEFT)], set(), id="left"),
        pytest.param([OLD, replace(OLD, tags={})], set(), id="only its Serf agent still runs"),
        pytest.param([OLD, replace(UPGRADED, name=OLD.name)], set(), id="upgraded behind the same Serf agent"),
        pytest.param([OLD, UPGRADED], set(), id="replaced by a later start"),
        pytest.param([UPGRADED, OLD], set(), id="we hear of the earlier start last"),
        pytest.param([OLD, UPGRADED, replace(UPGRADED, state=MemberState.FAILED)], {"n"}, id="the later start fails"),
        pytest.param([UPGRADED, ROLLED_BACK], {"n"}, id="rolled back"),
        pytest.param([mirror("own", protocol="2")], set(), id="the earlier start of this node"),
    ],
)
def test_a_node_counts_if_its_latest_live_mirror_has_another_version(events: list[Member], nodes: set[str]) -> None:
    other_versions = OtherVersions(mirror("own", protocol="3", since="@20"))

    for member in events:
        other_versions.update(member)

    assert other_versions.nodes == nodes
