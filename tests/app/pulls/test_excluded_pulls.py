"""Tests for how the table of pulls (`table.py`) treats content that the operator excludes from sharing between nodes.

containerd asks the *mirror*, our process on its node, for each *part* of an image: the manifest, the config and the
layers. The mirror gets the part from another node, a *peer*, or lets containerd *fall back* to the registry. The table
records why a part fell back, and knows which unfinished downloads the peers may copy.

A test plays containerd's pull of `IMAGE` from `REGISTRY`. `node.begin_pull` gets the manifest and the config, and
`node.request` begins the download of a layer.
"""

import pytest

from app.pulls.record import FallbackReason
from app.source import Kind
from lab.fakes.permissive import make_admission
from tests.app.pulls.pulling_node import IMAGE, REGISTRY, PullingNode, query

FIRST_LAYER = IMAGE.layers[0]


def test_a_part_from_an_excluded_registry_is_recorded_as_not_shared(node: PullingNode) -> None:
    """In the fixture, `private.test` is a `--strict-registry`, which must see each request for a manifest itself."""
    node.record_request(query(Kind.MANIFEST, IMAGE.digest, registry="private.test"))

    assert node.pulls.running[0].parts[IMAGE.digest].fallback_reason is FallbackReason.NOT_SHARED


@pytest.mark.parametrize(
    ("shared_registry", "is_served"),
    [pytest.param(REGISTRY, True, id="the registry of the pull"), pytest.param("other.test", False, id="another")],
)
def test_an_unfinished_layer_is_served_to_peers_only_if_its_manifest_is_shared(
    shared_registry: str, is_served: bool
) -> None:
    """containerd records a layer's repository only after the download. Until then, the manifest's repository counts."""
    node = PullingNode(admission=make_admission(registries=[shared_registry]))
    node.begin_pull()
    node.store.put_blob(IMAGE.manifest.content, [(REGISTRY, "app")])  # records the manifest's repository

    node.request(FIRST_LAYER)

    assert node.pulls.may_serve(FIRST_LAYER.digest) is is_served
