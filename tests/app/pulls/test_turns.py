"""Tests for `Turns`, which lets the pulls of a crowd begin in turn. Time is simulated."""

from collections.abc import Iterator
from dataclasses import replace

import gevent
import pytest
from gevent.hub import Hub, set_hub

from app.oci.entry import Entry
from app.oci.key import Key, Tag
from app.pulls.leases import Leases
from app.pulls.settings import RESOLVE_TIMEOUT_S
from app.pulls.turns import MAX_DOWNLOAD_AGE_S, MAX_PULLS_WITHOUT_TURNS, MAX_QUEUED_DOWNLOADS, MAX_WAIT_S, TURN_S, Turns
from app.source import Kind, Query
from lab.fakes.store import FakeStore
from lab.images import build_image
from tests.app.grants.conftest import simulated_hub as simulated_hub
from tests.app.registry.registry_port import RegistryPort

NAME = Key("registry.test", "app", Tag("v1"))
HEAD = Query(Kind.MANIFEST, NAME, begins_pull=True, containerd_major=2)
CROWD = MAX_PULLS_WITHOUT_TURNS + 1
LONG_QUEUE = MAX_QUEUED_DOWNLOADS + 1


class Node:
    def __init__(self, hub: Hub) -> None:
        self.clock = hub.loop.now
        self.store = FakeStore()
        self.leases = Leases(self.store, self.clock, self.clock, on_image=lambda _name, _image: None)
        self.parts_of_known_pulls = set()
        self.turns = Turns(self.store, self.leases, self.parts_of_known_pulls.__contains__, self.clock)

    def begin_pulls(self, count: int) -> None:
        self.store.pulls.update({str(number): (self.clock(), set()) for number in range(count)})
        self.leases.poll()

    def queue_new_downloads(self, count: int) -> None:
        self.store.downloads.clear()
        for number in range(count):
            self.store.downloads[build_image([b"%d at %f" % (number, self.clock())]).digest] = None

    def wait_s(self, query: Query = HEAD) -> float:
        began_at = self.clock()
        self.turns.await_turn(query)
        return self.clock() - began_at


@pytest.fixture
def node(simulated_hub: Hub) -> Iterator[Node]:
    real_hub = gevent.get_hub()
    set_hub(simulated_hub)
    try:
        yield Node(simulated_hub)
    finally:
        set_hub(real_hub)


def test_the_pulls_of_a_crowd_begin_in_their_order_once_the_queue_is_short(node: Node) -> None:
    node.begin_pulls(CROWD)
    node.queue_new_downloads(LONG_QUEUE)

    gevent.spawn_later(1, node.queue_new_downloads, MAX_QUEUED_DOWNLOADS)
    waits = [gevent.spawn(node.wait_s) for _ in range(3)]

    first_s, second_s, third_s = (wait.get() for wait in waits)
    assert 1 <= first_s < 1 + 2 * TURN_S
    assert [second_s - first_s, third_s - second_s] == pytest.approx([TURN_S, TURN_S], abs=0.001)


def test_no_pull_waits_so_long_that_containerd_would_give_up(node: Node) -> None:
    node.begin_pulls(CROWD)
    for second in range(2 * int(MAX_WAIT_S)):
        gevent.spawn_later(second, node.queue_new_downloads, LONG_QUEUE)

    waits = [gevent.spawn(node.wait_s) for _ in range(CROWD)]

    assert [wait.get() for wait in waits] == pytest.approx([MAX_WAIT_S] * CROWD, abs=0.001)


def test_downloads_that_were_left_behind_delay_only_one_crowd_briefly(node: Node) -> None:
    node.begin_pulls(CROWD)
    node.queue_new_downloads(LONG_QUEUE)

    assert node.wait_s() == pytest.approx(MAX_DOWNLOAD_AGE_S, abs=3 * TURN_S)
    assert node.wait_s() == pytest.approx(TURN_S, abs=0.001)


def test_pulls_with_slots_of_their_own_hold_up_no_other(node: Node) -> None:
    node.begin_pulls(CROWD)
    node.queue_new_downloads(10 * LONG_QUEUE)
    node.parts_of_known_pulls.update(node.store.downloads)

    assert node.wait_s() == pytest.approx(TURN_S, abs=0.001)


def test_a_kubelets_default_burst_is_no_crowd(node: Node) -> None:
    node.begin_pulls(10)
    node.queue_new_downloads(LONG_QUEUE)

    assert node.wait_s() == 0


def test_leases_that_were_left_behind_are_no_crowd(node: Node) -> None:
    node.begin_pulls(CROWD)
    gevent.sleep(RESOLVE_TIMEOUT_S + 1)
    node.queue_new_downloads(LONG_QUEUE)

    assert node.wait_s() == 0


def test_a_pull_of_a_name_that_the_node_has_does_not_wait(node: Node) -> None:
    node.store.put_image(NAME.image_name, build_image([b"layer"]))
    node.begin_pulls(CROWD)
    node.queue_new_downloads(LONG_QUEUE)

    assert node.wait_s() == 0


@pytest.mark.parametrize(
    "query",
    [
        pytest.param(replace(HEAD, containerd_major=1), id="containerd 1.x"),
        pytest.param(replace(HEAD, containerd_major=None), id="another client"),
        pytest.param(replace(HEAD, entry=Entry.LAST), id="the last entry"),
        pytest.param(replace(HEAD, begins_pull=False), id="a later request"),
    ],
)
def test_only_the_first_request_of_containerd_2_waits(node: Node, query: Query) -> None:
    node.begin_pulls(CROWD)
    node.queue_new_downloads(LONG_QUEUE)

    assert node.wait_s(query) == 0


def test_containerds_real_request_waits_for_its_turn() -> None:
    port = RegistryPort()
    port.store.pulls.update({str(number): (port.clock(), set()) for number in range(CROWD)})
    port.names.pulls.leases.poll()
    port.store.downloads.update(dict.fromkeys(build_image([b"%d" % number]).digest for number in range(LONG_QUEUE)))

    request = gevent.spawn(port.request, Entry.PLAIN, "manifests/new")
    request.join(timeout=5 * TURN_S)
    assert not request.ready()

    port.store.downloads.clear()
    assert request.get(timeout=MAX_WAIT_S / 2).status == 307  # it is left to the registry
    port.stop()
