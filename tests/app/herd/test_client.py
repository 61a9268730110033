"""Tests that the requests of a node reach the right coordinator, or the next one. `network.py` explains the terms."""

from collections import Counter

from app.herd.messages import AskAgain, UseRegistry
from app.oci.key import Digest
from lab.fakes.clock import FakeClock
from tests.app.herd.network import NAMES, Network

#: More nodes than the three coordinators that a request tries.
SIX_NAMES = ("a", "b", "c", "d", "e", "f")


def _let_all_ask_and_find_their_coordinator(network: Network) -> str:
    for name in network.nodes:
        network.ask(name)
    (coordinator,) = {message.receiver for message in network.sent}
    return coordinator


def test_all_nodes_ask_the_same_coordinator_so_that_only_one_uses_the_registry() -> None:
    network = Network(*NAMES)

    replies = [network.ask(name) for name in NAMES]

    assert [type(reply) for reply in replies] == [UseRegistry, AskAgain, AskAgain, AskAgain]
    assert len({message.receiver for message in network.sent}) == 1


def test_each_node_is_the_coordinator_of_some_digests() -> None:
    network = Network(*NAMES)

    for number in range(200):
        network.ask("a", digest=Digest.of(bytes([number])))

    requests_to = Counter(message.receiver for message in network.sent)
    for other_node in "b", "c", "d":
        assert requests_to[other_node] > 25  # half of an equal share


def test_dead_coordinators() -> None:
    """If a coordinator does not respond, the next one is asked. After three, a node goes on without any."""
    network = Network(*SIX_NAMES)
    coordinator = _let_all_ask_and_find_their_coordinator(network)
    first_to_ask, *others = (name for name in SIX_NAMES if name != coordinator)

    network.down = {coordinator}
    assert type(network.ask(first_to_ask)) is UseRegistry
    assert type(network.ask(others[0])) is AskAgain

    network.down = set(SIX_NAMES)
    replies = [network.ask(name) for name in others]
    assert replies.count(None) >= len(others) - 2  # up to two are the next coordinators, and answer themselves


def test_a_node_that_has_reached_no_coordinator_of_its_cell_still_asks_those_of_the_cluster() -> None:
    network = Network(*SIX_NAMES)
    network.down = set(SIX_NAMES)
    for name in SIX_NAMES:
        if network.ask(name, in_cell=True) is None:  # this node is not one of the coordinators itself
            break

    network.down = set()

    assert network.ask(name, in_cell=True) is None
    assert network.ask(name) is not None


def test_a_silent_coordinator_is_asked_again_after_some_seconds_unless_the_gossip_suspects_it() -> None:
    clock = FakeClock()
    network = Network(*NAMES, clock=clock)
    coordinator = _let_all_ask_and_find_their_coordinator(network)
    node = next(name for name in NAMES if name != coordinator)
    network.down = {coordinator}

    def ask_later_and_list_the_asked() -> list[str]:
        clock.now += 10
        network.sent.clear()
        network.ask(node)
        return [message.receiver for message in network.sent if message.kind == "ParentRequest"]

    assert coordinator in ask_later_and_list_the_asked()  # the first request that gets no response
    assert coordinator in ask_later_and_list_the_asked()

    network.nodes[node].membership.suspect(coordinator)
    assert coordinator not in ask_later_and_list_the_asked()
