"""The requests of a node reach the right coordinator, or the next one."""

import pytest

from app.herd.messages import AskAgain, ParentRequest, UseRegistry
from app.oci.key import Digest
from lab.fakes.clock import FakeClock
from tests.app.herd.network import NAMES, Network, ask


@pytest.fixture
def network() -> Network:
    return Network(*NAMES)


def test_all_ask_the_same_coordinator(network: Network) -> None:
    """All nodes ask the same coordinator about a digest, so only one of them uses the registry."""
    decisions = [type(network.nodes[name].send(ask(name))) for name in NAMES]
    assert decisions == [UseRegistry, AskAgain, AskAgain, AskAgain]
    assert len({name for name, _ in network.sent}) == 1


def test_dead_coordinators() -> None:
    """If a coordinator does not respond, the next one is asked. After three, the registry is used."""
    network = Network(*"abcdef")
    for name in "abcdef":
        network.nodes[name].send(ask(name))
    (first,) = {name for name, _ in network.sent}
    second, *others = [name for name in "abcdef" if name != first]
    network.down = {first}
    assert type(network.nodes[second].send(ask(second))) is UseRegistry
    assert type(network.nodes[others[0]].send(ask(others[0]))) is AskAgain
    network.down = set("abcdef")
    replies = [network.nodes[name].send(ask(name)) for name in others]
    assert replies.count(None) >= len(others) - 2  # up to two are coordinators, and answer themselves


def test_a_lost_cell_leaves_the_cluster() -> None:
    """A node that has reached none of its cell's coordinators still asks those of the cluster."""
    network = Network(*"abcdef")
    network.down = set("abcdef")
    name = next(each for each in "abcdef" if network.nodes[each].send(ask(each, in_cell=True)) is None)
    network.down = set()
    assert network.nodes[name].send(ask(name, in_cell=True)) is None
    assert network.nodes[name].send(ask(name)) is not None


def test_a_suspected_coordinator_is_not_asked_again() -> None:
    """A coordinator that did not respond is asked again after some seconds, but not while the gossip suspects it."""
    clock = FakeClock()
    network = Network(*NAMES, clock=clock)
    for name in NAMES:
        network.nodes[name].send(ask(name))
    ((dead, _), *_) = network.sent
    own = next(name for name in NAMES if name != dead)
    it = network.nodes[own]
    network.down = {dead}
    for is_suspected in (False, False, True):
        if is_suspected:
            network.members[own].suspect(dead)
        clock.now += 10
        network.sent.clear()
        it.send(ask(own))
        assert ((dead, "ParentRequest") in network.sent) is not is_suspected


def test_coordinators_share_the_work() -> None:
    """Each node is the coordinator of some digests."""
    network = Network(*NAMES)
    for number in range(200):
        network.nodes["a"].send(ParentRequest(Digest.of(bytes([number])), "a", 0, "", (), "", 0, 0))
    counts = [sum(name == each for each, _ in network.sent) for name in "bcd"]
    assert min(counts) > 25
