"""Tests for the faults between the node n1 and its peers n2 and n3: their ports, keys, versions, names and clocks.

The doctor runs on n1, the fixture `node`. It takes the peers from the gossip's list (`node.members`), and contacts both
ports of each: the *registry port* 5000 (`http` in the list), which serves images, and the gossip port 7946 (`port`).
`node.network.identities` says which program responds at each registry port.

A fault that only one peer shows is `about` that peer. A fault that all peers show is probably n1's own.
"""

import pytest

from app.doctor.network import Identity
from tests.app.doctor.assertions import assert_fault, assert_healthy
from tests.app.doctor.fake_node import (
    GOSSIP_ADDRESSES,
    REGISTRY_ADDRESSES,
    FakeNode,
    mirror_identity,
)


def _shut_down(node: FakeNode, peer: str) -> None:
    """Close both ports of the peer. The gossip has not noticed that yet, and still lists the peer as alive."""
    del node.network.identities[REGISTRY_ADDRESSES[peer]]
    node.network.open_gossip_addresses.remove(GOSSIP_ADDRESSES[peer])


def _rename_peer(node: FakeNode, peer: str, *, new_name: str) -> None:
    node.members[peer]["node"] = new_name
    node.network.identities[REGISTRY_ADDRESSES[peer]] = mirror_identity(new_name)


def _set_clock(node: FakeNode, peer: str, *, ahead_of_n1_s: float) -> None:
    node.network.identities[REGISTRY_ADDRESSES[peer]] = mirror_identity(peer, our_clock_ahead_s=-ahead_of_n1_s)


def _blamed_peers_by_fault(node: FakeNode) -> dict[str, tuple[str, ...]]:
    return {finding.name: finding.about for finding in node.diagnose().findings}


# -- members --


def test_a_node_without_peers_is_healthy(node: FakeNode) -> None:
    del node.members["n2"]
    del node.members["n3"]

    assert_healthy(node)


def test_a_member_that_is_no_mirror_is_ignored(node: FakeNode) -> None:
    node.members["n2"]["http"] = None

    assert_healthy(node)


@pytest.mark.parametrize("earlier_state", ["alive", "failed"])
def test_a_restarted_peer_is_healthy_although_the_gossip_still_lists_its_earlier_start(
    node: FakeNode, earlier_state: str
) -> None:
    node.members["n2 before its restart"] = node.members["n2"] | {"name": "n2-before", "state": earlier_state}

    assert_healthy(node)


def test_a_peer_that_the_gossip_lists_as_failed_is_reported(node: FakeNode) -> None:
    node.members["n2"]["state"] = "failed"

    assert_fault(node, "peer-failed", text="n2", about=("n2",))


def test_a_peer_with_both_ports_closed_counts_as_failed_before_the_gossip_knows(node: FakeNode) -> None:
    _shut_down(node, "n2")

    assert _blamed_peers_by_fault(node) == {"peer-failed": ("n2",)}


def test_if_all_peers_seem_down_the_node_itself_is_cut_off(node: FakeNode) -> None:
    _shut_down(node, "n2")
    _shut_down(node, "n3")

    assert _blamed_peers_by_fault(node) == {"peer-registry-unreachable": (), "peer-gossip-unreachable": ()}


# -- connections --


def test_a_closed_registry_port_is_reported(node: FakeNode) -> None:
    node.members["n2"]["http"] = "5001"

    assert_fault(node, "peer-registry-unreachable", text="n2 (port 5001: Connection refused)", about=("n2",))


def test_another_program_at_the_registry_port_is_reported(node: FakeNode) -> None:
    node.network.identities[REGISTRY_ADDRESSES["n2"]] = Identity(node=None)

    assert_fault(node, "peer-registry-unreachable", text="n2 (port 5000: another program responds)", about=("n2",))


def test_large_responses_that_get_lost_are_reported(node: FakeNode) -> None:
    node.network.losing_large_responses.add(REGISTRY_ADDRESSES["n2"])

    assert_fault(node, "peer-downloads-lost", text="n2 (0 bytes of a large response", about=("n2",))


def test_a_closed_gossip_port_is_reported(node: FakeNode) -> None:
    node.members["n2"]["port"] = 7947

    assert_fault(node, "peer-gossip-unreachable", text="n2 (port 7947: timed out)", about=("n2",))


def test_a_peer_that_udp_does_not_reach_is_reported_unless_it_is_gone(node: FakeNode) -> None:
    node.members_without_udp = ["n3-a", "n9-gone"]  # in the gossip, n3 has the name n3-a

    assert_fault(node, "peer-datagrams-lost", text="n3, of 2", about=("n3",))


# -- keys, versions and names --


def test_a_peer_that_refuses_our_requests_has_other_keys(node: FakeNode) -> None:
    node.network.identities[REGISTRY_ADDRESSES["n2"]] = Identity(has_refused=True, our_clock_ahead_s=0.4)

    assert_fault(node, "peer-keys-differ", text="n2, of 2", about=("n2",))


def test_a_peer_with_another_version_is_reported(node: FakeNode) -> None:
    node.network.identities[REGISTRY_ADDRESSES["n2"]] = mirror_identity("n2", version="0.0.9")

    assert_fault(node, "versions-differ", text="n2 (0.0.9)", about=("n2",))


def test_a_peer_with_only_another_protocol_is_reported_as_that_and_not_for_its_missing_filter(node: FakeNode) -> None:
    node.members["n2"] |= {"has_other_protocol": True, "keys": None, "age_s": None}

    assert node.find_faults() == ["versions-differ"]
    assert_fault(node, "versions-differ", text="another protocol version runs on n2", about=("n2",))


def test_a_peer_with_the_name_of_this_node_is_reported(node: FakeNode) -> None:
    _rename_peer(node, "n3", new_name="n1")

    assert_fault(node, "name-shared", text="n1 is the name of the nodes at 10.0.0.1:5000, 10.0.0.3:5000")


def test_two_peers_with_the_same_name_are_reported(node: FakeNode) -> None:
    _rename_peer(node, "n3", new_name="n2")

    assert_fault(node, "name-shared", text="n2 is the name of the nodes at 10.0.0.2:5000, 10.0.0.3", about=("n2",))


# -- clocks --


@pytest.mark.parametrize(
    ("peers_ahead_s", "text"),
    [
        pytest.param(-61.0, "n1 is 61 s ahead, by the clocks of n2, n3", id="n1 is ahead"),
        pytest.param(61.0, "n1 is 61 s behind, by the clocks of n2, n3", id="n1 is behind"),
    ],
)
def test_the_own_clock_is_wrong_if_both_peers_agree_on_another_time(
    node: FakeNode, peers_ahead_s: float, text: str
) -> None:
    _set_clock(node, "n2", ahead_of_n1_s=peers_ahead_s)
    _set_clock(node, "n3", ahead_of_n1_s=peers_ahead_s)

    assert_fault(node, "clock-differs", text=text)


@pytest.mark.parametrize(
    ("peer", "ahead_s", "text"),
    [
        pytest.param("n2", 61.0, "n2 is 61 s ahead, by the clocks of n1, n3", id="ahead"),
        pytest.param("n3", -3600.0, "n3 is 3600 s behind, by the clocks of n1, n2", id="behind"),
    ],
)
def test_the_clock_of_a_peer_is_wrong_if_it_alone_differs(node: FakeNode, peer: str, ahead_s: float, text: str) -> None:
    _set_clock(node, peer, ahead_of_n1_s=ahead_s)

    assert_fault(node, "clock-differs", text=text, about=(peer,))


def test_with_only_two_clocks_the_finding_says_that_either_may_be_wrong(node: FakeNode) -> None:
    del node.members["n3"]
    _set_clock(node, "n2", ahead_of_n1_s=-99.0)

    text = "n2 is 99 s behind, by the clocks of n1, which may be the wrong"
    assert_fault(node, "clock-differs", text=text, about=("n2",))
