"""Tests for simulated clusters whose gossip is encrypted, and for the replacement of their key.

The nodes `n0`, `n1` and so on ping each other, and take a node whose messages they can't decrypt for dead. A node's
*keyring* encrypts with its first key, and decrypts with any of them. A change of the Secret never reaches all nodes at
the same time, so simply replacing the key would split the cluster. Therefore a *rotation* has three steps: add the new
key, put it first, and remove the old key.

A cluster is *complete* when every node sees every other one alive. Time is virtual. Each `wait_…` method fails the test
at its timeout, and otherwise returns the seconds that it took.
"""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from app.access.access import Access
from app.access.key_file import KeyFile, read_gossip_keys
from gossip.membership import MemberState
from gossip.swim.effects import Notice
from gossip.wire.keyring import ClusterKey, Keyring
from tests.contracts.membership import Recorder
from tests.gossip.wire.encryption import KEYS
from tests.mounted_secret import MountedSecret
from tests.simulation.cluster import Cluster

OLD_KEY, NEW_KEY, FOREIGN_KEY = KEYS[:3]
ROTATION_STEPS = [(OLD_KEY, NEW_KEY), (NEW_KEY, OLD_KEY), (NEW_KEY,)]
#: In each step of a rotation, the change reaches one node this much later than the previous node.
NODE_TO_NODE_DELAY_S = 0.5
#: A broadcast reaches all nodes within this time.
BROADCAST_S = 2.0


def complete_cluster(size: int, key: ClusterKey = OLD_KEY) -> Cluster:
    """Return a cluster in which all nodes know each other, and have finished gossiping about that."""
    cluster = Cluster(size, spread_s=1.0, keys=[key])
    cluster.wait_until_complete(timeout_s=30)
    cluster.simulation.run(10)
    return cluster


def assert_no_node_was_disturbed(cluster: Cluster) -> None:
    """Check that no node ever saw another one as suspect, failed or left, and that none thinks it is slow itself."""
    assert cluster.is_complete()
    reported_events = {event for recorder in cluster.recorders.values() for event, _name in recorder.told}
    assert reported_events == {"joined"}
    for node in cluster.nodes.values():
        assert node.swim._view.health == 0, node.name


def change_each_node_and_check_broadcasts(cluster: Cluster, change_node: Callable[[str], None]) -> None:
    """Call `change_node(name)` for one node after the other. Each node then sends a broadcast, which must arrive."""
    for name, node in cluster.nodes.items():
        change_node(name)
        node.broadcast("rotation", name.removeprefix("n").encode())
        cluster.simulation.run(NODE_TO_NODE_DELAY_S)
    cluster.simulation.run(BROADCAST_S)

    # One miss is allowed. Among twenty nodes, about 1 of 600 broadcasts does not reach all, with or without keys,
    # because each node sends it to only 8 random members. A node that can't decrypt messages would miss many.
    size = len(cluster.nodes)
    delivery_count = sum(cluster.count_receivers(b"%d" % number) for number in range(size))
    assert delivery_count >= size * (size - 1) - 1

    for recorder in cluster.recorders.values():
        recorder.payloads.clear()


def test_an_encrypted_broadcast_reaches_a_hundred_nodes_quickly() -> None:
    cluster = Cluster(100, keys=[OLD_KEY])
    assert cluster.wait_until_complete(timeout_s=10) < 5
    cluster.simulation.run(5)

    cluster.nodes["n7"].broadcast("topic", b"news")

    assert cluster.wait_for_receivers(b"news", at_least=95, timeout_s=5) < 0.5
    assert cluster.wait_for_receivers(b"news", at_least=99, timeout_s=5) < 2
    assert cluster.recorders["n7"].payloads == []


def test_a_rotation_replaces_the_key_without_disturbing_any_node() -> None:
    cluster = complete_cluster(20)

    def use_keys(keys: Sequence[ClusterKey], name: str) -> None:
        cluster.keyrings[name].use(keys)

    for keys in ROTATION_STEPS:
        change_each_node_and_check_broadcasts(cluster, partial(use_keys, keys))
        assert_no_node_was_disturbed(cluster)
    assert {keyring.keys for keyring in cluster.keyrings.values()} == {(NEW_KEY,)}

    cluster.keys = [NEW_KEY]
    cluster.start_node("late")
    cluster.wait_until_complete(timeout_s=10)


def test_a_rotation_through_a_mounted_secret_disturbs_no_node(tmp_path: Path) -> None:
    # A node does not use the keys in its file directly, but derives the gossip's keys from them.
    (tmp_path / "keys").write_text(OLD_KEY.text())
    (derived_key,) = read_gossip_keys(tmp_path / "keys")
    cluster = complete_cluster(3, derived_key)

    # Each node has its own copy of the Secret, and a `KeyFile` that updates the node's keyring from it.
    secrets: dict[str, MountedSecret] = {}
    key_files: dict[str, KeyFile] = {}
    for name, keyring in cluster.keyrings.items():
        secrets[name] = MountedSecret(tmp_path / name, {"keys": OLD_KEY.text()})
        key_files[name] = KeyFile(tmp_path / name / "keys", Access((), lambda: 0.0), encrypts_gossip=True)
        key_files[name].load()
        key_files[name].keyring = keyring

    def update_secret(keys: Sequence[ClusterKey], name: str) -> None:
        secrets[name].write({"keys": "\n".join(key.text() for key in keys)})
        key_files[name].reload()

    for keys in ROTATION_STEPS:
        change_each_node_and_check_broadcasts(cluster, partial(update_secret, keys))

        assert_no_node_was_disturbed(cluster)
        for name, keyring in cluster.keyrings.items():
            assert keyring.keys == read_gossip_keys(tmp_path / name / "keys")


def test_a_node_that_switched_too_early_returns_with_the_old_key() -> None:
    cluster = complete_cluster(8)
    others = [name for name in cluster.nodes if name != "n3"]

    cluster.keyrings["n3"].use([NEW_KEY])
    cluster.wait_until_all_see(["n3"], MemberState.FAILED, seen_by=others, timeout_s=60)

    cluster.keyrings["n3"].use([OLD_KEY, NEW_KEY])
    cluster.wait_until_complete(timeout_s=60)


def test_a_node_without_the_clusters_key_cannot_join() -> None:
    cluster = complete_cluster(5)
    addresses = [node.address for node in cluster.nodes.values()]
    strangers_log: list[Notice] = []

    for name, keyring in (("plain", None), ("other", Keyring([FOREIGN_KEY]))):
        stranger = cluster.simulation.node(name, keyring=keyring, notify=strangers_log.append)
        stranger.start(Recorder())
        assert stranger.join(addresses) == 0  # the number of nodes that it has reached
        assert [member.name for member in stranger.members()] == [name]
        stranger.stop()

    assert "gossip of another cluster refused" in [notice.event for notice in strangers_log]
    assert_no_node_was_disturbed(cluster)
    assert {len(node.members()) for node in cluster.nodes.values()} == {5}
