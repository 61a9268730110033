"""Many nodes pull the same new images in a simulation. The tests check the traffic from the registry and the time."""

from functools import partial
from math import log2
from statistics import mean

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from app.herd.coordinator import LEASE_S, OVERDUE_S, PIECE_BYTES
from tests.clusters.herd import Faults, HerdModel

MB = 1_000_000
_UPLINK = 25 * MB
_LINK = 125 * MB
_IMAGE = [25 * MB] * 12
_SMALL_IMAGE = [5 * MB] * 6
_UNEVEN_IMAGE = [int(size * MB) for size in (30, 0.1, 5, 120, 0.1, 0.1, 60, 2, 0.1, 80, 3, 0.1)]


of_all_releases = pytest.mark.parametrize(
    "shared_slots", [[False], [True], [False, True]], ids=["containerd 1.x", "containerd 2.1", "both"]
)


@of_all_releases
@pytest.mark.parametrize(("nodes", "most"), [(2, 1.25), (100, 1.3)])
def test_one_image(nodes: int, most: float, shared_slots: list[bool]) -> None:
    """The registry sends an image once. The last node has it only a little later than a node that pulls alone."""
    model = HerdModel(nodes, [_IMAGE], uplink=_UPLINK, link=_LINK, shared_slots=shared_slots)
    seconds = model.run(limit_s=60)
    assert model.from_registry == pytest.approx(sum(_IMAGE), rel=0.02)
    assert seconds < most * sum(_IMAGE) / _UPLINK
    assert model.depth <= 16


@of_all_releases
def test_layers_of_different_sizes(shared_slots: list[bool]) -> None:
    """If layers begin at different times, most nodes already have children for other layers. The trees stay flat."""
    model = HerdModel(100, [_UNEVEN_IMAGE], uplink=_UPLINK, link=_LINK, shared_slots=shared_slots)
    assert model.run(limit_s=60) < 1.1 * sum(_UNEVEN_IMAGE) / _UPLINK
    assert model.depth <= 14


@pytest.mark.parametrize(("nodes", "images"), [(100, 3), (1000, 2)])
def test_many_nodes(nodes: int, images: int) -> None:
    """Many nodes with both kinds of containerd pull several images. The registry sends each once.

    In theory, the last node is later than the root by the time in which one piece passes all levels of the tree, and
    in which it copies the layers that it has requested in another order than the root: at most all of them.
    """
    model = HerdModel(nodes, [_IMAGE[:6]] * images, uplink=_UPLINK, link=_LINK, shared_slots=[False, True])
    seconds, size = model.run(limit_s=60), images * sum(_IMAGE[:6])
    assert model.from_registry == pytest.approx(size, rel=0.02)
    assert model.depth <= 3 * log2(nodes)
    assert seconds < size / _UPLINK + model.depth * PIECE_BYTES / (_UPLINK / 3) + size / _LINK
    assert seconds < 1.2 * size / _UPLINK


@of_all_releases
def test_zones(shared_slots: list[bool]) -> None:
    """Most nodes copy from their own zone. With parents chosen at random, two thirds would copy from another one."""
    model = HerdModel(48, [_IMAGE], uplink=_UPLINK, link=_LINK, shared_slots=shared_slots, zones=3)
    model.run(limit_s=60)
    assert 1.99 < model.between_zones / sum(_IMAGE) < 48 / 3


def test_a_fast_registry() -> None:
    """If only the nodes' links limit the speed, each node sends a layer to one other, and all are done soon."""
    model = HerdModel(8, [_IMAGE], uplink=100 * _LINK, link=_LINK, shared_slots=[False])
    seconds = model.run(limit_s=60)
    assert model.from_registry == pytest.approx(sum(_IMAGE))
    assert seconds < 1.3 * sum(_IMAGE) / _LINK


@pytest.mark.parametrize(
    ("nodes", "image", "most"), [(4, _IMAGE, 1.6), (4, _UNEVEN_IMAGE, 1.35), (24, _IMAGE, 1.9), (100, _IMAGE, 2.1)]
)
def test_a_fast_registry_and_random_orders(nodes: int, image: list[int], most: float) -> None:
    """Nodes that request the layers in another order than the root still get most of them while the root downloads."""
    models = [
        HerdModel(nodes, [image], uplink=100 * _UPLINK, link=_UPLINK, shared_slots=[True], seed=seed)
        for seed in range(40 // nodes + 1)
    ]
    assert mean(model.run(limit_s=60) for model in models) < most * sum(image) / _UPLINK


@of_all_releases
@pytest.mark.parametrize("after_s", [0.5, 6])
def test_the_root_dies(after_s: float, shared_slots: list[bool]) -> None:
    """If the node that downloads the image from the registry dies, another one continues the download."""
    model = HerdModel(8, [_IMAGE], uplink=_UPLINK, link=_LINK, shared_slots=shared_slots)
    seconds = model.run(limit_s=60, root_dies_after_s=after_s)
    assert model.from_registry < 1.1 * sum(_IMAGE)
    assert seconds < 1.25 * sum(_IMAGE) / _UPLINK + 6


@of_all_releases
@pytest.mark.parametrize("images", [2, 5])
def test_several_images_at_once(images: int, shared_slots: list[bool]) -> None:
    """If all nodes pull several images at once, the waiting requests never occupy all download slots."""
    model = HerdModel(8, [_IMAGE] * images, uplink=_UPLINK, link=_LINK, shared_slots=shared_slots)
    seconds = model.run(limit_s=300)
    assert model.from_registry == pytest.approx(images * sum(_IMAGE), rel=0.05)
    assert seconds < 1.5 * images * sum(_IMAGE) / _UPLINK


@of_all_releases
@pytest.mark.parametrize("seed", range(3))
def test_images_with_the_same_base(seed: int, shared_slots: list[bool]) -> None:
    """If images have common base layers, the nodes expect these from different roots. Still, no node waits in vain."""
    base = [10 * MB] * 6
    model = HerdModel(
        8, [_SMALL_IMAGE] * 4, uplink=_UPLINK, link=_LINK, shared_slots=shared_slots, base=base, seed=seed
    )
    seconds = model.run(limit_s=60)
    size = sum(base) + 4 * sum(_SMALL_IMAGE)
    assert model.from_registry == pytest.approx(size, rel=0.05)
    assert seconds < 1.5 * size / _UPLINK


@of_all_releases
def test_a_slow_node(shared_slots: list[bool]) -> None:
    """A slow node delays no other node, although it is the first one that gets bytes from the root."""
    slow = {1: _UPLINK / 5}
    model = HerdModel(8, [_IMAGE], uplink=_UPLINK, link=_LINK, shared_slots=shared_slots, slow=slow, spread_s=0)
    model.run(limit_s=120)
    times = sorted(node.done_at - model.start for node in model.nodes.values())
    assert times[-2] < 1.35 * sum(_IMAGE) / _UPLINK


@of_all_releases
def test_a_node_becomes_slow(shared_slots: list[bool]) -> None:
    """If a node in the middle of a chain becomes slow, the nodes behind it soon get another parent."""
    image = [100 * MB] * 3
    model = HerdModel(6, [image], uplink=_UPLINK, link=_LINK, shared_slots=shared_slots, spread_s=0)

    def slow_down() -> None:
        if model.clock.now - model.start > 2:
            model.nodes["n2"].link = _UPLINK / 10

    model.run(limit_s=150, check=slow_down)
    times = sorted(node.done_at - model.start for node in model.nodes.values())
    assert times[-2] < 1.25 * sum(image) / _UPLINK


@of_all_releases
def test_a_slow_root(shared_slots: list[bool]) -> None:
    """If the root is much slower than usual, another node replaces it. The other nodes lose only some seconds."""
    make = partial(HerdModel, 8, [_IMAGE], uplink=_UPLINK, link=_LINK, shared_slots=shared_slots, spread_s=0)
    calm_s, model = make().run(limit_s=60), make(slow={0: _UPLINK / 10}, usual=_UPLINK)
    model.run(limit_s=150)
    times = sorted(node.done_at - model.start for node in model.nodes.values())
    assert times[-2] < calm_s + 6


@of_all_releases
def test_a_busy_uplink(shared_slots: list[bool]) -> None:
    """If three layers share an uplink that has become a little slower, no other node replaces the root."""
    image = [300 * MB] * 3
    model = HerdModel(8, [image], uplink=_UPLINK, link=_LINK, shared_slots=shared_slots, usual=1.5 * _UPLINK)
    model.run(limit_s=60)
    assert model.from_registry == pytest.approx(sum(image), rel=0.02)


_SHARES = st.sampled_from([0.0, 0.05, 0.3])


@settings(max_examples=100, deadline=None)
@given(
    nodes=st.integers(2, 12),
    images=st.lists(
        st.lists(st.sampled_from([MB // 10, 3 * MB, 20 * MB]), min_size=1, max_size=5), min_size=1, max_size=3
    ),
    shared_slots=st.lists(st.booleans(), min_size=1, max_size=2),
    faults=st.builds(Faults, _SHARES, _SHARES, st.lists(st.floats(0, 4), max_size=2), st.integers(1, 3)),
    seed=st.integers(0, 1000),
)
def test_invariants(nodes: int, images: list[list[int]], shared_slots: list[bool], faults: Faults, seed: int) -> None:
    """All nodes get all layers although messages are lost or repeated, and coordinators restart or disagree.

    Parents never form a cycle. While a node waits, some node soon gets a byte.
    The registry sends a layer at most once for each view and restart, or after a response was lost.
    """
    model = HerdModel(nodes, images, uplink=_UPLINK, link=_LINK, shared_slots=shared_slots, faults=faults, seed=seed)

    def check() -> None:
        for node in model.nodes.values():
            for layer in node.running:
                path = [node]
                while (parent := path[-1].layers[layer.digest].source) not in (None, path[-1]):
                    assert parent.name not in [each.name for each in path], "parents form a cycle"
                    assert parent.layers[layer.digest].on_disk >= path[-1].layers[layer.digest].on_disk
                    path.append(parent)

    model.run(limit_s=300, check=check)
    assert model.standstill_s < LEASE_S + OVERDUE_S
    if not faults.lost:
        assert model.from_registry < (faults.views * (1 + len(faults.restarts_s)) + 0.01) * sum(map(sum, images))
