"""How a node reads its own Node object in Kubernetes. The API server is a fake."""

from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from gevent.pywsgi import WSGIServer
from structlog.testing import capture_logs

from app.config.config import Config
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource
from app.kubernetes.zone import ZonePoller, add_gossip_tags, zone_poller, zone_tag
from lab.fakes.kubernetes import FakeKubernetes, write_account
from lab.fakes.membership import FakeCluster
from tests.contracts.membership import Recorder

_GIVEN = {"gossip_addr": "127.0.0.1:1", "open": "true"}
_NODE = {"metadata": {"name": "n1", "labels": {"topology.kubernetes.io/zone": "a"}}}


class _World:
    """An API server with one node."""

    def __init__(self, folder: Path) -> None:
        self.fake = FakeKubernetes()
        self.fake.answer("POST", "/api/v1/nodes", _NODE)
        self.server = WSGIServer(("127.0.0.1", 0), self.fake.wsgi, log=None)
        self.server.start()
        write_account(folder)
        self.api = KubernetesApi(f"http://127.0.0.1:{self.server.server_port}", folder)
        self.labels: list[Mapping[str, str]] = []

    def follower(self, name: str = "n1") -> ZonePoller:
        return ZonePoller(self.api, Resource("nodes", name), self.labels.append)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[_World]:
    """A running API server whose token has all rights."""
    world = _World(tmp_path)
    yield world
    world.server.stop()


def test_unknown_node(world: _World) -> None:
    """If Kubernetes has no node with this name, the error names `--node-name`."""
    with pytest.raises(KubernetesError, match="nodes n2 does not exist: is --node-name the node's name in Kubernetes"):
        world.follower("n2").update_zone()


def test_missing_rights(world: _World) -> None:
    """A missing right is logged once. The requests are repeated, with longer waits, until they succeed."""
    world.fake.verbs = set()
    follower = world.follower()
    with capture_logs() as lines:
        assert [follower.poll(), follower.poll(), follower.poll()] == [2, 4, 8]
    (warning,) = lines
    assert warning["reason"].endswith('apiGroups: [""], resources: [nodes], resourceNames: [n1], verbs: [get]}')
    world.fake.verbs = {"get"}
    follower.poll()
    assert world.labels == [{"zone": "a"}]


def test_zone_that_comes_late_or_changes(world: _World) -> None:
    """Each new zone is passed on once. The label is read often after the start, and then once a minute."""
    follower = world.follower()
    waits = []
    for zone in ("", "", "b", "b", "", *"c" * 15):
        world.fake.objects["/api/v1/nodes/n1"]["metadata"] = {"labels": {"topology.kubernetes.io/zone": zone}}
        waits.append(follower.poll())
    assert (world.labels, waits[0], waits[-1]) == ([{"zone": "b"}, {"zone": "c"}], 2, 60)


def test_labels_take_precedence_over_options() -> None:
    """The node's label replaces the zone that the pod got at its start.

    Tags that the operator gave the Serf agent (`theirs`) are not passed to `set_tags`, since the agent keeps them.
    """
    membership = FakeCluster().node("n1", {"zone": "given", "http": "5000", "theirs": "x"})
    membership.start(Recorder())
    add_gossip_tags(membership, {"zone": "a"})
    assert membership.local().tags == {"zone": "a", "http": "5000"}
    membership.stop()


def test_labels_beside_large_tags(world: _World) -> None:
    """If a Serf agent's own tags leave no room for the zone, that is logged."""
    membership = FakeCluster().node("n1", {"node": "x" * 600})
    membership.start(Recorder())
    with capture_logs() as logs:
        ZonePoller(world.api, Resource("nodes", "n1"), partial(add_gossip_tags, membership)).update_zone()
    assert [each["event"] for each in logs] == ["the node's zone can't be announced"]
    membership.stop()


def test_outside_of_a_pod_the_options_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Outside of a pod, there is no API server to ask."""
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    config = Config.from_options(_GIVEN)
    with pytest.raises(KubernetesError, match="is this a pod"):
        zone_poller(config, FakeCluster().node("n1"))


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
