"""Tests for following the zone label of the mirror's Node in Kubernetes, and announcing it as the gossip tag `zone`."""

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

ZONE_LABEL = "topology.kubernetes.io/zone"
NODE = Resource("nodes", "n1")


def _set_zone_label(server: FakeKubernetes, zone: str) -> None:
    server.objects["/api/v1/nodes/n1"] = {"metadata": {"name": "n1", "labels": {ZONE_LABEL: zone}}}


@pytest.fixture
def server() -> FakeKubernetes:
    """An API server whose only node is n1, in zone `a`."""
    server = FakeKubernetes()
    _set_zone_label(server, "a")
    return server


@pytest.fixture
def api(server: FakeKubernetes, tmp_path: Path) -> Iterator[KubernetesApi]:
    write_account(tmp_path)
    http_server = WSGIServer(("127.0.0.1", 0), server.wsgi, log=None)
    http_server.start()
    yield KubernetesApi(f"http://127.0.0.1:{http_server.server_port}", account=tmp_path)
    http_server.stop()


@pytest.mark.parametrize(
    ("metadata", "tags"),
    [
        pytest.param({"labels": {ZONE_LABEL: "a"}}, {"zone": "a"}, id="a zone"),
        pytest.param({"labels": {ZONE_LABEL: "", "zone": "x"}}, {}, id="empty, beside another label"),
        pytest.param({}, {}, id="no labels"),
    ],
)
def test_the_zone_label_becomes_a_tag_unless_it_is_empty(metadata: dict[str, Any], tags: dict[str, str]) -> None:
    assert zone_tag({"metadata": metadata}) == tags


# -- polling --


def test_each_new_zone_is_announced_once_and_a_missing_label_changes_nothing(
    api: KubernetesApi, server: FakeKubernetes
) -> None:
    announced_tags: list[Mapping[str, str]] = []
    poller = ZonePoller(api, NODE, announce_tags=announced_tags.append)

    for zone in ("", "", "b", "b", "", "c", "c"):
        _set_zone_label(server, zone)
        poller.poll()

    assert announced_tags == [{"zone": "b"}, {"zone": "c"}]


@pytest.mark.parametrize(
    "zones",
    [
        pytest.param(["a"] * 8, id="the zone stays"),
        pytest.param(["", "", "b", "b", "", "c", "c", "c"], id="it comes late and changes"),
    ],
)
def test_the_pause_between_polls_grows_from_two_seconds_to_a_minute(
    api: KubernetesApi, server: FakeKubernetes, zones: list[str]
) -> None:
    poller = ZonePoller(api, NODE, announce_tags=lambda _tags: None)

    pauses_s = []
    for zone in zones:
        _set_zone_label(server, zone)
        pauses_s.append(poller.poll())

    assert pauses_s == [2, 4, 8, 16, 32, 60, 60, 60]


def test_a_missing_permission_is_logged_once_and_polls_go_on_until_it_is_granted(
    api: KubernetesApi, server: FakeKubernetes
) -> None:
    announced_tags: list[Mapping[str, str]] = []
    poller = ZonePoller(api, NODE, announce_tags=announced_tags.append)

    server.verbs = set()
    with capture_logs() as logs:
        pauses_s = [poller.poll() for _ in range(3)]
    server.verbs = {"get"}
    poller.poll()

    (warning,) = logs
    assert warning["reason"].endswith('apiGroups: [""], resources: [nodes], resourceNames: [n1], verbs: [get]}')
    assert pauses_s == [2, 4, 8]
    assert announced_tags == [{"zone": "a"}]


def test_the_error_for_an_unknown_node_points_to_the_option_node_name(api: KubernetesApi) -> None:
    poller = ZonePoller(api, Resource("nodes", "n2"), announce_tags=lambda _tags: None)

    with pytest.raises(KubernetesError, match="nodes n2 does not exist: is --node-name the node's name in Kubernetes"):
        poller.update_zone()


def test_a_poller_cannot_be_made_outside_of_a_pod(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    config = Config.from_options({"gossip_addr": "127.0.0.1:1", "open": "true"})

    with pytest.raises(KubernetesError, match="is this a pod"):
        zone_poller(config, FakeCluster().node("n1"))


# -- announcing --


def test_the_label_replaces_the_zone_of_the_options_and_only_our_own_tags_are_set_again() -> None:
    """A real Serf agent keeps the tags that the operator gave it. The fake has only those that were last set."""
    membership = FakeCluster().node("n1", {"zone": "from-options", "http": "5000", "tag-of-operator": "x"})
    membership.start(Recorder())

    add_gossip_tags(membership, {"zone": "a"})

    assert membership.local().tags == {"zone": "a", "http": "5000"}
    membership.stop()


def test_a_zone_that_does_not_fit_beside_the_other_tags_is_logged(api: KubernetesApi) -> None:
    membership = FakeCluster().node("n1", {"node": "x" * 600})  # all tags together may have 512 bytes
    membership.start(Recorder())
    poller = ZonePoller(api, NODE, announce_tags=partial(add_gossip_tags, membership))

    with capture_logs() as logs:
        poller.update_zone()

    assert [log["event"] for log in logs] == ["the node's zone can't be announced"]
    membership.stop()
