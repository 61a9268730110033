"""After which attempts the registry gets a manifest's request first."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from app.oci.entry import Entry
from app.pulls.record import Origin
from app.pulls.settings import PULL_RETRY_TIMEOUT_S
from app.source import Client, Kind
from app.upstream.lazy_caches import LazyCacheRule
from lab.fakes.permissive import NoPeers
from lab.fakes.upstream import FakeUpstream
from tests.app.pulls.scene import IMAGE, MB, TAG, PullScene, query

MANIFEST_REQUEST = query(Kind.MANIFEST, IMAGE.manifest.digest)


class Scene(PullScene):
    def __init__(self) -> None:
        super().__init__()
        self.upstream = FakeUpstream(clock=self.clock)
        self.rule = LazyCacheRule(self.pulls, self.upstream.registries, NoPeers())

    def fail_attempt(
        self, *, manifest_from: Origin = Origin.PEERS, layer_from: Origin = Origin.REGISTRY, layer_bytes: int = 0
    ) -> None:
        """Let an attempt get the manifest, the config and the start of a layer, and then fail."""
        pull = self.begin()
        pull.parts[IMAGE.manifest.digest].origin = manifest_from

        layer = IMAGE.layers[0]
        self.request(layer)
        pull.parts[layer.digest].origin = layer_from
        self.grow(layer, layer_bytes)
        self.wait(1)

        self.cancel()
        self.wait(10)

    def asks_registry_first(self) -> bool:
        is_declined = self.rule.needs_registry_first(MANIFEST_REQUEST)
        at_last_entry = replace(MANIFEST_REQUEST, entry=Entry.LAST)
        assert not self.rule.needs_registry_first(at_last_entry)
        assert self.rule.needs_search_at_last_entry(at_last_entry) or not is_declined, (
            "no entry would serve the manifest"
        )
        return is_declined


@pytest.fixture
def scene() -> Iterator[Scene]:
    scene = Scene()
    yield scene
    scene.upstream.stop()


def test_after_a_refused_layer(scene: Scene) -> None:
    """The rule applies for as long as the kubelet may retry the attempt."""
    assert not scene.asks_registry_first()
    scene.fail_attempt()
    assert scene.asks_registry_first()
    scene.clock.now += PULL_RETRY_TIMEOUT_S
    assert not scene.asks_registry_first()


@pytest.mark.parametrize(
    "attempt", [{"manifest_from": Origin.REGISTRY}, {"layer_from": Origin.PEERS}, {"layer_bytes": MB}]
)
def test_other_failures(scene: Scene, attempt: dict) -> None:
    """A lazy cache is not the cause if it has seen the manifest, was not asked for a layer, or has sent some bytes."""
    scene.fail_attempt()
    scene.fail_attempt(**attempt)
    assert not scene.asks_registry_first()


def test_an_air_gap(scene: Scene) -> None:
    """No host would follow the mirror, so each second attempt would fail even if a peer had the layers by then."""
    scene.upstream.is_air_gap = True
    scene.fail_attempt()
    assert not scene.asks_registry_first()


def test_an_outage(scene: Scene) -> None:
    """The pull does not wait for a registry that is known to be down."""
    scene.fail_attempt()
    scene.upstream.go_down(TAG)
    assert not scene.asks_registry_first()


def test_other_requests(scene: Scene) -> None:
    """Only containerd's download is declined, since another client may have no next host."""
    scene.fail_attempt()
    requests = [
        replace(MANIFEST_REQUEST, client=Client()),
        replace(MANIFEST_REQUEST, download_start=None, begins_pull=True),
        query(Kind.MANIFEST, IMAGE.manifest.digest, registry="other.test"),
        query(Kind.BLOB, IMAGE.layers[0].digest),
    ]
    assert not any(map(scene.rule.needs_registry_first, requests))
