"""The directories of a whole cluster become equal in spite of losses. A failure prints the seed."""

import random
from functools import partial

import pytest

from app.directory.announcer import SUPPRESS_HOLDERS
from app.directory.directory import Directory
from app.directory.sync_schedule import FIRST_SYNC_DELAY_S
from app.directory.tombstones import find_peers_with_valid_key, tombstone_of
from app.telemetry.metrics import sum_series
from lab.simulation.gossip.directory_cluster import DirectoryCluster

SEEDS = [1, 2, 3]


def keys(rng: random.Random, count: int) -> list[int]:
    return [rng.getrandbits(64) for _ in range(count)]


def candidate_names(directory: Directory, fingerprint: int) -> set[str]:
    return {member.name for member in directory.candidates(fingerprint)}


def cluster_of(size: int, seed: int, loss: float) -> DirectoryCluster:
    cluster = DirectoryCluster(seed, loss)
    for number in range(size):
        cluster.add(f"node-{number}")
    return cluster


@pytest.mark.parametrize("seed", SEEDS)
def test_all_directories_are_equal_after_changes_with_loss(seed: int) -> None:
    """After a minute of changes with 5 % loss, twenty nodes have equal directories."""
    cluster = cluster_of(20, seed, loss=0.05)
    rng = random.Random(seed)
    pool = keys(rng, 500)
    held: dict[str, list[int]] = {name: [] for name in cluster.nodes}
    for _ in range(60):
        for name in rng.sample(sorted(held), 5):
            for key in rng.sample(pool, 6):
                cluster.add_key(name, key)
                held[name].append(key)
            if rng.random() < 0.3:
                cluster.remove_key(name, held[name].pop(rng.randrange(len(held[name]))))
        cluster.run(1.0)

    cluster.run(180.0)

    assert cluster.differences() == []
    assert sum_series(cluster.metrics.directory_gaps) > 0
    assert sum_series(cluster.metrics.directory_syncs, result="failed") > 0


@pytest.mark.parametrize("seed", SEEDS)
def test_new_node_needs_one_request(seed: int) -> None:
    """A new node needs only one request to one member to get the complete directory."""
    cluster = cluster_of(10, seed, loss=0.0)
    rng = random.Random(seed)
    for name in cluster.nodes:
        for key in keys(rng, 100):
            cluster.add_key(name, key)
    cluster.run(60.0)
    assert cluster.differences() == []

    joiner = cluster.add("joiner")
    cluster.run(FIRST_SYNC_DELAY_S + 2 * cluster.latency_s)

    assert joiner.fetches == 1
    assert joiner.protocol.schedule.is_synchronised
    assert not [line for line in cluster.differences() if line.startswith("joiner")]


def test_a_cold_start_of_all_nodes_at_once() -> None:
    """If all nodes start at the same time with many keys, all directories are complete within half a minute."""
    cluster = DirectoryCluster(seed=5, loss=0.02)
    rng = random.Random(5)
    for number in range(15):
        cluster.add(f"node-{number}", listens_after_s=2.0)
        for key in keys(rng, 600):
            cluster.add_key(f"node-{number}", key)

    cluster.run(30.0)

    assert cluster.differences() == []


def test_a_pull_of_one_image_by_all_does_not_flood_the_gossip() -> None:
    """If all nodes pull one image, keys with 16 holders are no longer gossiped. So there are few broadcasts."""
    cluster = cluster_of(60, seed=7, loss=0.0)
    cluster.run(20.0)
    image = keys(random.Random(7), 15)
    before = sum_series(cluster.metrics.directory_deltas, direction="sent")
    for number in range(60):
        for key in image:
            cluster.at(cluster.now + number * 0.5, partial(cluster.add_key, f"node-{number}", key))

    cluster.run(30.0)
    told = sum_series(cluster.metrics.directory_deltas, direction="sent") - before
    cluster.run(90.0)

    assert SUPPRESS_HOLDERS <= told <= SUPPRESS_HOLDERS + 8
    assert cluster.differences() == []


@pytest.mark.parametrize("earlier_moves", [0, 2], ids=["the first tombstone", "after a move back"])
def test_a_late_tombstone_is_broadcast(earlier_moves: int) -> None:
    """A tombstone without any other key, as for a deleted tag, spreads at once although all peers have it already."""
    cluster = cluster_of(SUPPRESS_HOLDERS + 2, seed=8, loss=0.0)
    (key,) = keys(random.Random(8), 1)
    for name in cluster.nodes:
        cluster.add_key(name, key)
        for change in (cluster.revoke_key, cluster.add_key)[:earlier_moves]:
            change(name, key)
    late, *others = cluster.nodes
    for name in others:
        cluster.revoke_key(name, key)
    cluster.run(60.0)

    cluster.revoke_key(late, key)
    cluster.run(0.2)

    for name in others:
        directory = cluster.nodes[name].protocol.directory
        assert find_peers_with_valid_key(key, partial(candidate_names, directory)) == {}


def test_a_new_digest_takes_its_tombstone_along() -> None:
    """If a tag moves twice within seconds, the first node with the latest digest no longer seems to have the oldest."""
    cluster = cluster_of(SUPPRESS_HOLDERS + 2, seed=8, loss=0.0)
    old_pair, new_pair = keys(random.Random(8), 2)
    for name in cluster.nodes:
        cluster.add_key(name, old_pair)
    cluster.run(20.0)
    late, *others = cluster.nodes
    for name in others:
        cluster.revoke_key(name, old_pair)
    cluster.run(3.0)

    cluster.revoke_key(late, old_pair)
    cluster.add_key(late, new_pair)
    cluster.run(0.2)

    for name in others:
        directory = cluster.nodes[name].protocol.directory
        assert find_peers_with_valid_key(old_pair, partial(candidate_names, directory)) == {}


def test_a_moved_tag_needs_few_broadcasts() -> None:
    """If a tag moves on all nodes within seconds, only the first ones broadcast their tombstone."""
    cluster = cluster_of(60, seed=7, loss=0.0)
    (key,) = keys(random.Random(7), 1)
    for name in cluster.nodes:
        cluster.add_key(name, key)
    cluster.run(20.0)
    before = sum_series(cluster.metrics.directory_deltas, direction="sent")

    for number, name in enumerate(cluster.nodes):
        cluster.at(cluster.now + number * 0.1, partial(cluster.revoke_key, name, key))
    cluster.run(20.0)

    told = sum_series(cluster.metrics.directory_deltas, direction="sent") - before
    assert SUPPRESS_HOLDERS <= told <= SUPPRESS_HOLDERS + 8


def test_a_revoked_key_needs_no_new_filter() -> None:
    """The peers see a tombstone within a second. The filter keeps its epoch, and the next rebuild drops both keys."""
    cluster = cluster_of(3, seed=9, loss=0.0)
    revoked, removed = keys(random.Random(9), 2)
    for key in (revoked, removed):
        cluster.add_key("node-0", key)
    cluster.run(20.0)
    own, index = cluster.nodes["node-0"].protocol.own, cluster.nodes["node-1"].protocol.directory.index
    epoch = own.epoch

    cluster.revoke_key("node-0", revoked)
    for seconds in (1.0, 120.0):
        cluster.run(seconds)
        assert (index.count(tombstone_of(revoked)), own.epoch) == (1, epoch)

    cluster.remove_key("node-0", removed)
    cluster.run(90.0)
    assert (index.count(revoked), index.count(tombstone_of(revoked))) == (0, 0)


def test_removed_content_is_out_of_all_filters_within_ninety_seconds() -> None:
    """Removed content disappears from all filters within ninety seconds, also if broadcasts are lost."""
    cluster = cluster_of(10, seed=11, loss=0.05)
    first, second, third = keys(random.Random(11), 3)
    for key in (first, second, third):
        cluster.add_key("node-0", key)
    cluster.run(20.0)
    cluster.remove_key("node-0", first)
    cluster.run(6.0)
    cluster.remove_key("node-0", second)

    cluster.run(90.0)

    for node in cluster.nodes.values():
        assert node.protocol.directory.index.count(second) == 0
    assert cluster.nodes["node-1"].protocol.directory.index.count(third) == 1


def test_idle_traffic() -> None:
    """During ten minutes without changes, each node only sends about one delta, to say that its filter is valid."""
    cluster = cluster_of(10, seed=13, loss=0.0)
    cluster.add_key("node-0", 42)
    cluster.run(60.0)
    told, answered = (
        sum_series(cluster.metrics.directory_deltas, direction="sent"),
        sum(node.answered_bytes for node in cluster.nodes.values()),
    )

    cluster.run(600.0)

    assert sum_series(cluster.metrics.directory_deltas, direction="sent") - told <= 15
    assert sum(node.answered_bytes for node in cluster.nodes.values()) - answered < 10 * 600 * 5
    assert all(node.protocol.directory.index.live_count() == 9 for node in cluster.nodes.values())
    assert cluster.differences() == []


def test_members_that_fail_and_return_are_found_again() -> None:
    """After a node was disconnected for a minute, it gets the changes of the others, and they get its changes."""
    cluster = cluster_of(8, seed=17, loss=0.0)
    for name in cluster.nodes:
        cluster.add_key(name, 1)
    cluster.run(30.0)
    cluster.cut("node-3")
    cluster.add_key("node-3", 2)
    cluster.add_key("node-4", 3)
    cluster.run(60.0)
    assert cluster.nodes["node-0"].protocol.directory.index.count(1) == 6

    cluster.heal("node-3")
    cluster.run(30.0)

    assert cluster.differences() == []
    assert cluster.nodes["node-0"].protocol.directory.index.count(2) == 1
    assert cluster.nodes["node-3"].protocol.directory.index.count(3) == 1


def test_the_same_seed_gives_the_same_run() -> None:
    """The same seed gives the same run, so a failure can be repeated."""

    def run() -> list[tuple[str, int, int]]:
        cluster = cluster_of(6, seed=19, loss=0.1)
        for key in range(50):
            cluster.add_key(f"node-{key % 6}", key)
            cluster.run(0.3)
        return [(name, node.fetches, node.answered_bytes) for name, node in cluster.nodes.items()]

    assert run() == run()
