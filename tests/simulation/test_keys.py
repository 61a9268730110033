"""Clusters with encryption keys work like those without. The keys can be replaced without errors."""

from collections.abc import Callable
from pathlib import Path

from app.access.access import Access
from app.access.key_file import KeyFile, read_gossip_keys
from gossip.wire.keyring import ClusterKey, Keyring
from tests.contracts.membership import Recorder
from tests.gossip.wire.encryption import KEYS
from tests.mounted_secret import MountedSecret
from tests.simulation.cluster import Cluster

OLD, NEW, OTHER = KEYS[:3]
#: Delay from one node to the next in each step of a key rotation, because files and Secrets don't arrive everywhere at
#: the same time.
STEP_S = 0.5
#: Time for the last broadcast to reach all nodes.
SETTLE_S = 2.0


def formed(size: int, key: ClusterKey = OLD) -> Cluster:
    cluster = Cluster(size, spread_s=1.0, keys=[key])
    cluster.until(cluster.complete, 30)
    cluster.simulation.run(10)
    return cluster


def untroubled(cluster: Cluster) -> bool:
    """Return whether all nodes are alive and healthy, and none ever saw another one as suspect, failed or left."""
    told = {what for recorder in cluster.recorders.values() for what, _ in recorder.told}
    unhealthy = [node for node in cluster.nodes.values() if node.swim._view.health]
    return cluster.complete() and told == {"joined"} and not unhealthy


def step(cluster: Cluster, change: Callable[[Keyring], None]) -> None:
    """Change the keyring of one node after the other, while each node in turn sends a broadcast.

    One missed broadcast is allowed. Among twenty nodes, about 1 of 600 broadcasts does not reach all, with or without
    keys, because each node sends it to only 8 random members. A node that can't decrypt messages would miss many.
    """
    payloads = [b"%d" % number for number in range(len(cluster.nodes))]
    for name, payload in zip(list(cluster.nodes), payloads, strict=True):
        change(cluster.keyrings[name])
        cluster.nodes[name].broadcast("rotation", payload)
        cluster.simulation.run(STEP_S)
    cluster.simulation.run(SETTLE_S)
    heard = sum(map(cluster.heard, payloads))
    assert heard >= len(payloads) * (len(payloads) - 1) - 1
    for recorder in cluster.recorders.values():
        recorder.payloads.clear()


def follows(*keys: ClusterKey) -> Callable[[Keyring], None]:
    """Return a function that replaces the keys of a keyring with these, as after a change of the key file."""
    return lambda ring: ring.use(keys)


def test_a_large_cluster_with_keys() -> None:
    """A hundred nodes with a key find each other and receive a broadcast. The last few of them may take longer."""
    cluster = Cluster(100, keys=[OLD])
    assert cluster.until(cluster.complete, 10) < 5
    cluster.simulation.run(5)
    cluster.nodes["n7"].broadcast("topic", b"news")
    assert cluster.until(lambda: cluster.heard(b"news") >= 95, 5) < 0.5
    assert cluster.until(lambda: cluster.heard(b"news") == 99, 5) < 2


def test_rotation_by_files() -> None:
    """Key files can change in three steps: add the new key, put it first, remove the old one. No node is suspected."""
    cluster = formed(20)
    for change in (follows(OLD, NEW), follows(NEW, OLD), follows(NEW)):
        step(cluster, change)
        assert untroubled(cluster)
    assert all(ring.keys == (NEW,) for ring in cluster.keyrings.values())
    cluster.keys = [NEW]
    cluster.add("late")
    cluster.until(cluster.complete, 10)


def test_rotation_by_a_mounted_secret(tmp_path: Path) -> None:
    """The keys can be replaced in a mounted Secret, which changes on each node at a different time."""
    secrets, files = {}, {}
    (tmp_path / "keys").write_text(OLD.text())
    cluster = formed(3, read_gossip_keys(tmp_path / "keys")[0])
    for name, ring in cluster.keyrings.items():
        secrets[name] = MountedSecret(tmp_path / name, {"keys": OLD.text()})
        files[name] = KeyFile(tmp_path / name / "keys", Access((), float), encrypts_gossip=True)
        files[name].load()
        files[name].keyring = ring
    names = {id(ring): name for name, ring in cluster.keyrings.items()}
    for wanted in ((OLD, NEW), (NEW, OLD), (NEW,)):
        text = "\n".join(key.text() for key in wanted)

        def arrive(ring: Keyring, text: str = text) -> None:
            secrets[names[id(ring)]].write({"keys": text})
            files[names[id(ring)]].reload()

        step(cluster, arrive)
        assert untroubled(cluster)
        assert all(
            ring.keys == read_gossip_keys(tmp_path / names[id(ring)] / "keys") for ring in cluster.keyrings.values()
        )


def test_keys_exchanged_in_the_wrong_order() -> None:
    """A node that encrypts with an unknown key counts as failed. It returns when it uses the old key again."""
    cluster = formed(8)
    cluster.keyrings["n3"].use([NEW])
    others = [recorder for name, recorder in cluster.recorders.items() if name != "n3"]
    cluster.until(lambda: all(recorder.count("failed", "n3") for recorder in others), 60)
    cluster.keyrings["n3"].use([OLD, NEW])
    cluster.until(cluster.complete, 60)


def test_nodes_without_the_key_are_ignored() -> None:
    """A node with another key or without one reaches nobody, and no other node lists it."""
    cluster = formed(5)
    seeds = [node.address for node in cluster.nodes.values()]
    notices: list[str] = []
    for name, keyring in (("plain", None), ("other", Keyring([OTHER]))):
        stranger = cluster.simulation.node(name, keyring=keyring, notify=lambda notice: notices.append(notice.event))
        stranger.start(Recorder())
        assert stranger.join(seeds) == 0
        assert [member.name for member in stranger.members()] == [name]
        stranger.stop()
    assert "gossip of another cluster refused" in notices
    assert untroubled(cluster)
    assert {len(node.members()) for node in cluster.nodes.values()} == {5}
