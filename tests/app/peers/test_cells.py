"""The cells of a large cluster."""

import pytest

from app.peers.cells import MAX_CELL_NODES, cell_of
from gossip.membership import Member, MemberState


def members(count: int, zones: int = 1, name: str = "node-{0}", start: str = "a") -> list[Member]:
    tags = [{"node": name.format(n, *divmod(n, 250)), "zone": f"zone{n % zones}"} for n in range(count)]
    return [Member(f"{each['node']}-{start}", "10.0.0.1", 7946, MemberState.ALIVE, each) for each in tags]


def cells_of(cluster: list[Member]) -> list[set[str]]:
    """Return the node names of each cell."""
    cells: list[set[str]] = []
    for member in cluster:
        if not any(member.tags["node"] in each for each in cells):
            cells.append({each.tags["node"] for each in cell_of(member, cluster)})
    return cells


def test_a_small_cluster_is_not_divided() -> None:
    """Up to 512 members have no cells, not even by their zones."""
    cluster = members(513, zones=3)
    assert cell_of(cluster[0], cluster[:512]) == []
    assert cell_of(cluster[0], cluster) == cluster[::3]


@pytest.mark.parametrize("name", ["node-{0}", "ip-10-77-{1}-{2}.eu-west-1.compute.internal", "aks-pool-vmss{0:06x}"])
@pytest.mark.parametrize(("count", "zones"), [(513, 1), (1024, 1), (3072, 3), (5000, 1), (5000, 3)])
def test_cells_are_bounded(name: str, count: int, zones: int) -> None:
    """Each node is in one cell, within its zone. Similar names spread evenly, so cells are few and none is large."""
    cluster = members(count, zones, name)
    cells = cells_of(cluster)
    zone_of = {each.tags["node"]: each.tags["zone"] for each in cluster}
    assert sum(map(len, cells)) == len(set().union(*cells)) == count
    assert all(len({zone_of[node] for node in cell}) == 1 for cell in cells)
    assert max(map(len, cells)) < 1.25 * MAX_CELL_NODES
    assert len(cells) <= 32


def test_growth_only_splits_cells() -> None:
    """Nodes that have seen more members join have a part of the same cell. A restart changes no cell."""
    before, after = cells_of(members(1000)), cells_of(members(1100, start="b"))
    old = set().union(*before)
    assert len(after) == 2 * len(before)
    assert all(any(new & old <= cell for cell in before) for new in after)
