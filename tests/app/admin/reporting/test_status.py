"""The documents about the node and the members, from a store in memory and fake members."""

from contextlib import closing
from typing import Any

import msgspec

from app.directory.directory import FilterStatus, MissCause
from app.doctor.diagnosis import Diagnosis, Finding
from lab.images import build_image
from tests.app.admin.scene import NAME, Scene
from tests.contracts.membership import Recorder


def status_of(scene: Scene) -> Any:
    return msgspec.to_builtins(scene.status.status())


def test_status() -> None:
    """The status contains the addresses and counts. Further names and earlier starts are not counted."""
    scene = Scene()
    image = build_image(layers=[b"one", b"two"])
    scene.store.put_image(NAME, image)
    scene.store.put_image(f"docker.io/library/nginx@{image.digest}", image)
    scene.cluster.started("node-2-earlier", {"node": "node-2"}, Recorder()).leave(1.0)
    scene.store.problem = "containerd is not there"
    scene.node.suspect("node-2-b")

    document = status_of(scene)

    assert document.pop("uptime_s") >= 0.0
    assert document.pop("version")
    assert document == {
        "node": "node-1",
        "open": True,
        "ready": True,
        "reason": None,
        "store": {
            "kind": "containerd",
            "images": 1,
            "keys": len(image.blobs),
            "problem": "containerd is not there",
            "files_problem": None,
            "watch_problem": None,
            "damaged": 0,
            "keeps_layers": True,
            "kept_bytes": 0,
            "dropped_layers": 0,
            "over_budget": (),
            "incomplete_images": 0,
            "verified": {"done": 3, "total": 7},
        },
        "sharing": {"parents": ["node-2"], "children": []},
        "traffic": {
            "from_peers": 0,
            "from_registries": 0,
            "to_peers": 0,
            "across_zones": 0,
            "zone_unknown": 0,
            "saved_share": None,
        },
        "from_peers_at": None,
        "requests_running": 0,
        "findings": None,
        "registry_errors": {},
        "registries": {"docker.io": "up"},
        "members": {"alive": 2, "suspect": 1},
        "engine": "swim",
        "gossip": {"encrypted": False, "keys": 0},
        "addresses": {"registry": "[::]:7950", "metrics": "[::]:7951", "gossip": "[::]:7946"},
    }


def test_traffic() -> None:
    """The saved share is the part of containerd's bytes that came from peers."""
    scene = Scene()
    scene.diagnosis = Diagnosis((Finding("mirror-open", "open"), Finding("not-ready", "not ready")))
    scene.metrics.peer_bytes.inc(3000)
    scene.metrics.registry_bytes.inc(1000)
    scene.metrics.requests_inflight.inc(4)
    scene.metrics.last_success.set(1234.5)

    document = status_of(scene)

    assert (document["traffic"]["from_peers"], document["traffic"]["saved_share"]) == (3000, 0.75)
    assert (document["from_peers_at"], document["requests_running"], document["findings"]) == (1234.5, 4, 2)


def test_damaged_content_is_counted() -> None:
    """Damaged blobs are counted."""
    scene = Scene()
    digest = scene.store.put_blob(b"content")
    with closing(scene.store.open(digest)) as blob:
        scene.store.quarantine(digest, blob.state, "a trial")
    store = status_of(scene)["store"]
    assert (store["keys"], store["damaged"]) == (0, 1)


def test_problem_has_no_whole_digest() -> None:
    """An error of the store may name a private layer, and the doctor repeats it to other nodes."""
    scene = Scene()
    scene.store.problem = f"can't open sha256:{'ab' * 32} or /blobs/sha512/{'c' * 128}"
    assert status_of(scene)["store"]["problem"] == "can't open sha256:abababababab or /blobs/sha512/cccccccccccc"


def test_keys() -> None:
    """The document has the number of keys, but not the keys."""
    document = status_of(Scene(keys=2))
    assert document["gossip"] == {"encrypted": True, "keys": 2}


def test_serf_agent() -> None:
    """With a Serf agent, the document has the agent's address instead of the gossip address."""
    document = status_of(Scene(engine="serf", serf_rpc_addr="127.0.0.1:7374"))
    assert document["engine"] == "serf"
    assert document["gossip"] is None
    assert document["addresses"] == {"registry": "[::]:7950", "metrics": "[::]:7951", "agent": "127.0.0.1:7374"}


def test_node_is_not_ready() -> None:
    """A node that is not ready has a reason."""
    document = status_of(Scene(reason="looking for members"))
    assert (document["ready"], document["reason"]) == (False, "looking for members")


def test_members() -> None:
    """Members are sorted by node name, with the state of their filters if they have one."""
    scene = Scene()
    row = FilterStatus(keys=165, age_s=3.14159, misses={MissCause.STALE: 2})
    scene.directory.rows[scene.other.name] = row

    agent, first, second = msgspec.to_builtins(scene.status.members().members)

    assert (agent["node"], agent["http"], agent["keys"], agent["age_s"]) == ("agent", None, None, None)
    assert first["node"] == "node-1"
    assert second == {
        "name": "node-2-b",
        "node": "node-2",
        "host": scene.other.host,
        "port": 7946,
        "http": "5000",
        "state": "alive",
        "zone": "zone-a",
        "keys": 165,
        "age_s": 3.1,
        "misses": {"false_positive": 0, "stale": 2},
    }
