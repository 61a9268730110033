"""How a node reads and changes its own Node object in Kubernetes. The API server is a fake."""

from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import gevent
import pytest
from gevent.pywsgi import WSGIServer
from structlog.testing import capture_logs

from app.config.config import Config
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource
from app.kubernetes.node import NodeSetup, add_tags, node_setup, without_taint, zone_tag
from tests.contracts.membership import Recorder
from tests.fake_kubernetes import FakeKubernetes
from tests.fake_membership import FakeCluster

_TAINT = "rykte.test/not-ready"
_GIVEN = {"gossip_addr": "127.0.0.1:1", "open": "true"}
_OTHER = {"key": "other", "effect": "NoExecute"}
_NODE: dict[str, Any] = {
    "metadata": {"name": "n1", "labels": {"topology.kubernetes.io/zone": "a"}},
    "spec": {"taints": [{"key": _TAINT, "effect": "NoSchedule"}, _OTHER]},
}


class _World:
    """An API server with one node."""

    def __init__(self, folder: Path) -> None:
        self.fake = FakeKubernetes()
        self.fake.answer("POST", "/api/v1/nodes", _NODE)
        self.server = WSGIServer(("127.0.0.1", 0), self.fake.wsgi, log=None)
        self.server.start()
        (folder / "token").write_text("good")
        self.api = KubernetesApi(f"http://127.0.0.1:{self.server.server_port}", folder)
        self.ready = False
        self.labels: list[Mapping[str, str]] = []

    def setup(self, *, labels: bool = True, taint: str | None = _TAINT, name: str = "n1") -> NodeSetup:
        use_tags = self.labels.append if labels else None
        return NodeSetup(
            self.api, Resource("nodes", name), use_tags=use_tags, taint=taint, is_ready=lambda: self.ready, wait_s=0.001
        )

    @property
    def taints(self) -> list[dict[str, str]]:
        found: list[dict[str, str]] = self.fake.objects["/api/v1/nodes/n1"]["spec"]["taints"]
        return found


@pytest.fixture
def world(tmp_path: Path) -> Iterator[_World]:
    """A running API server whose token has all rights."""
    world = _World(tmp_path)
    yield world
    world.api.close()
    world.server.stop()


def test_labels_and_taint(world: _World) -> None:
    """The labels are read at once. The start-up taint is removed when the mirror is ready. Other taints stay."""
    setup = world.setup()
    assert (setup.step(), world.labels, len(world.taints)) == (False, [{"zone": "a"}], 2)
    assert not setup.step()
    world.ready = True
    assert setup.step()
    assert (world.taints, world.labels) == ([_OTHER], [{"zone": "a"}])


def test_no_request_before_the_mirror_is_ready(world: _World) -> None:
    """If only the taint is to be removed, no request is sent before the mirror is ready."""
    assert not world.setup(labels=False).step()
    assert "GET" not in world.fake.asked


def test_missing_taint(world: _World) -> None:
    """A node without the taint needs no patch."""
    world.ready = True
    assert world.setup(labels=False, taint="another").run() is None
    assert "PATCH" not in world.fake.asked


def test_unknown_node(world: _World) -> None:
    """If Kubernetes has no node with this name, the error names `--node-name`."""
    with pytest.raises(KubernetesError, match="nodes n2 does not exist: is --node-name the node's name in Kubernetes"):
        world.setup(name="n2").step()


def test_missing_rights(world: _World) -> None:
    """Missing rights are logged once. The task repeats its requests until they succeed."""
    world.fake.verbs = {"get"}
    world.ready = True
    setup = world.setup()
    with capture_logs() as lines:
        setup.start()
        while world.fake.asked.get("PATCH", 0) < 3:
            gevent.sleep(0.001)
        world.fake.verbs = {"get", "patch"}
        while world.taints != [_OTHER]:
            gevent.sleep(0.001)
        setup.stop()
        setup.stop()
    warnings = [line["reason"] for line in lines if line["log_level"] == "warning"]
    assert len(warnings) == 1
    assert warnings[0].endswith('apiGroups: [""], resources: [nodes], resourceNames: [n1], verbs: [patch]}')


def test_wait_after_errors(world: _World) -> None:
    """Each further error doubles the wait. A success makes it short again, since pods wait for the taint's removal."""
    setup = world.setup()
    world.fake.verbs = set()
    assert [setup.run(), setup.run(), setup.run()] == [0.002, 0.004, 0.008]
    world.fake.verbs = {"get"}
    assert setup.run() == 0.001  # the labels are read, and the mirror is not ready yet
    world.ready = True
    assert setup.run() == 0.002  # the taint can't be removed


def test_zone_that_comes_late_or_changes(world: _World) -> None:
    """Each new zone is passed on once. The label is read often after the start, and then once a minute."""
    setup = world.setup(taint=None)
    waits = []
    for zone in ("", "", "b", "b", "", *"c" * 15):
        world.fake.objects["/api/v1/nodes/n1"]["metadata"] = {"labels": {"topology.kubernetes.io/zone": zone}}
        waits.append(setup.run())
    assert (world.labels, waits[0], waits[-1]) == ([{"zone": "b"}, {"zone": "c"}], 0.002, 60)


def test_labels_take_precedence_over_options() -> None:
    """The node's label replaces the zone that the pod got at its start.

    Tags that the operator gave the Serf agent (`theirs`) are not passed to `set_tags`, since the agent keeps them.
    """
    membership = FakeCluster().node("n1", {"zone": "given", "http": "5000", "theirs": "x"})
    membership.start(Recorder())
    add_tags(membership, {"zone": "a"})
    assert membership.local().tags == {"zone": "a", "http": "5000"}
    membership.stop()


def test_labels_beside_large_tags(world: _World) -> None:
    """If a Serf agent's own tags leave no room for the zone, the start-up taint is still removed."""
    membership = FakeCluster().node("n1", {"node": "x" * 600})
    membership.start(Recorder())
    setup = world.setup()
    setup.use_tags = partial(add_tags, membership)
    world.ready = True
    with capture_logs() as logs:
        assert setup.step()
    assert (world.taints, len(logs)) == ([_OTHER], 2)
    membership.stop()


def test_outside_of_a_pod_the_options_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Outside of a pod, there is no API server to ask."""
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    config = Config.from_options({**_GIVEN, "startup_taint": _TAINT})
    with pytest.raises(KubernetesError, match="is this a pod"):
        node_setup(config, FakeCluster().node("n1"), lambda: True)


@pytest.mark.parametrize(
    ("node", "tags"),
    [
        ({"metadata": {}}, {}),
        ({"metadata": {"labels": {"topology.kubernetes.io/zone": "", "zone": "x"}}}, {}),
        ({"metadata": {"labels": {"topology.kubernetes.io/zone": "a"}}}, {"zone": "a"}),
    ],
)
def test_labels_become_tags(node: dict[str, Any], tags: dict[str, str]) -> None:
    """The label for the zone becomes a tag, unless it is empty."""
    assert zone_tag(node) == tags


def test_only_taints_with_the_key_are_removed() -> None:
    """The patch removes all taints with the key, last one first, and only if they are unchanged."""
    ours = [{"key": "k", "effect": "NoSchedule"}, {"key": "k", "effect": "NoExecute"}]
    assert without_taint({"spec": {"taints": [ours[0], {"key": "other"}, ours[1]]}}, "k") == [
        {"op": "test", "path": "/spec/taints/2", "value": ours[1]},
        {"op": "remove", "path": "/spec/taints/2"},
        {"op": "test", "path": "/spec/taints/0", "value": ours[0]},
        {"op": "remove", "path": "/spec/taints/0"},
    ]


@pytest.mark.parametrize("node", [{"spec": {}}, {"spec": {"taints": []}}])
def test_node_without_taints(node: dict[str, Any]) -> None:
    """A node without taints needs no patch."""
    assert without_taint(node, "k") == []
