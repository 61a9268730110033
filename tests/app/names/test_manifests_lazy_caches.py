"""Tests for when the mirror leaves a manifest to the registry, although another node (a *peer*) has it.

Some clusters pull through a *lazy cache*, such as zot. It fetches an image only when it is asked for the manifest, and
responds 404 for the layers until then. Suppose that the mirror serves the manifest from a peer, but no peer has the
first layer. containerd asks the cache for that layer and gets a 404, and so would every retry.

So after such an attempt, the mirror declines the manifest, and containerd asks the cache for it. The rule calls all
hosts behind the mirror "the registry". If they fail too, containerd comes back to the mirror, which hosts.toml lists a
second time (`Entry.LAST`), and there the mirror serves the manifest after all.
"""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from app.oci.entry import Entry
from app.pulls.record import Origin
from app.pulls.settings import PULL_RETRY_TIMEOUT_S
from app.source import Client, Kind, Query
from lab.fakes.upstream import FakeUpstream, make_names
from tests.app.pulls.pulling_node import IMAGE, MB, TAG, PullingNode, query

MANIFEST_REQUEST = query(Kind.MANIFEST, IMAGE.manifest.digest)


class NodeBehindCache(PullingNode):
    """A node with the `rule` under test, on which the test plays containerd's pulls of `IMAGE`."""

    def __init__(self) -> None:
        super().__init__()
        self.upstream = FakeUpstream(clock=self.clock)
        self.rule = replace(make_names(self.store, upstream=self.upstream).manifests, pulls=self.pulls)

    def fail_attempt_as_behind_a_lazy_cache(self) -> None:
        self.fail_attempt(manifest_from=Origin.PEERS, layer_from=Origin.REGISTRY, layer_bytes=0)

    def fail_attempt(self, *, manifest_from: Origin, layer_from: Origin, layer_bytes: int) -> None:
        """Let an attempt fail at its first layer, of which it has got `layer_bytes`."""
        pull = self.begin_pull()
        pull.parts[IMAGE.manifest.digest].origin = manifest_from

        layer = IMAGE.layers[0]
        self.request(layer)
        pull.parts[layer.digest].origin = layer_from
        self.set_progress(layer, layer_bytes)
        self.pass_time(1)  # the mirror notices the progress

        self.discard_pulls()
        self.pass_time(10)  # the kubelet's pause before its retry


@pytest.fixture
def node() -> Iterator[NodeBehindCache]:
    node = NodeBehindCache()
    yield node
    node.upstream.stop()


def _assert_manifest_is_served(node: NodeBehindCache) -> None:
    assert not node.rule.needs_registry_first(MANIFEST_REQUEST)
    assert not node.rule.needs_registry_first(replace(MANIFEST_REQUEST, entry=Entry.LAST))


def _assert_manifest_is_served_only_after_the_registry(node: NodeBehindCache) -> None:
    at_last_entry = replace(MANIFEST_REQUEST, entry=Entry.LAST)
    assert node.rule.needs_registry_first(MANIFEST_REQUEST)
    assert not node.rule.needs_registry_first(at_last_entry)
    assert node.rule.needs_search_at_last_entry(at_last_entry)


def test_a_refused_layer_puts_the_registry_first_while_the_kubelet_may_retry(
    node: NodeBehindCache,
) -> None:
    _assert_manifest_is_served(node)

    node.fail_attempt_as_behind_a_lazy_cache()
    _assert_manifest_is_served_only_after_the_registry(node)

    node.clock.now += PULL_RETRY_TIMEOUT_S
    _assert_manifest_is_served(node)


@pytest.mark.parametrize(
    ("manifest_from", "layer_from", "layer_bytes"),
    [
        pytest.param(Origin.REGISTRY, Origin.REGISTRY, 0, id="the cache has seen the manifest"),
        pytest.param(Origin.PEERS, Origin.PEERS, 0, id="the cache was not asked for the layer"),
        pytest.param(Origin.PEERS, Origin.REGISTRY, MB, id="the cache has sent some bytes"),
    ],
)
def test_the_rule_ends_after_an_attempt_without_the_signs_of_a_lazy_cache(
    node: NodeBehindCache, manifest_from: Origin, layer_from: Origin, layer_bytes: int
) -> None:
    node.fail_attempt_as_behind_a_lazy_cache()

    node.fail_attempt(manifest_from=manifest_from, layer_from=layer_from, layer_bytes=layer_bytes)

    _assert_manifest_is_served(node)


def test_the_last_entry_does_not_repeat_the_search_for_an_ordinary_manifest(node: NodeBehindCache) -> None:
    assert not node.rule.needs_search_at_last_entry(replace(MANIFEST_REQUEST, entry=Entry.LAST))


def test_the_rule_does_not_apply_in_an_air_gap(node: NodeBehindCache) -> None:
    """An air gap has no registry, so the declined attempt would fail even if a peer had the layers by then."""
    node.upstream.is_air_gap = True

    node.fail_attempt_as_behind_a_lazy_cache()

    _assert_manifest_is_served(node)


def test_the_rule_does_not_apply_while_the_registry_is_down(node: NodeBehindCache) -> None:
    node.fail_attempt_as_behind_a_lazy_cache()

    node.upstream.begin_outage(found_by_pull_of=TAG)

    _assert_manifest_is_served(node)


@pytest.mark.parametrize(
    "other_request",
    [
        pytest.param(replace(MANIFEST_REQUEST, client=Client()), id="another client, which may have no next host"),
        pytest.param(
            replace(MANIFEST_REQUEST, download_start=None, begins_pull=True), id="the HEAD that begins a pull"
        ),
        pytest.param(query(Kind.MANIFEST, IMAGE.manifest.digest, registry="other.test"), id="another registry"),
        pytest.param(query(Kind.BLOB, IMAGE.layers[0].digest), id="a layer"),
    ],
)
def test_only_containerds_download_of_the_manifest_is_declined(node: NodeBehindCache, other_request: Query) -> None:
    node.fail_attempt_as_behind_a_lazy_cache()

    assert not node.rule.needs_registry_first(other_request)
